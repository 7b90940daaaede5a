// The Clients page: the proxies that report to the cluster, and the connections of all members and these proxies.

import * as api from "/console/api.js";
import { count, encode, rate, show, size } from "/console/bytes.js";
import { fill, h } from "/console/dom.js";
import { table } from "/console/tables.js";

const EVERY_MS = 5000;
const ORDERS = ["calls", "bytes", "lag", "unsent", "watches", "leases", "expiry"];

export async function open(main, signal) {
  const place = h("div", {}, h("p", { className: "notice" }, "Measuring the clients …"));
  let refresh = new AbortController();
  const onchange = () => refresh.abort();
  const user = h("input", { type: "search", placeholder: "User, or prefix*", "aria-label": "User", onchange });
  const key = h("input", { type: "search", placeholder: "Watched key", "aria-label": "Watched key", onchange });
  const order = h("select", { "aria-label": "Order", onchange }, ORDERS.map((one) => h("option", { value: one }, `Sort by ${one}`)));
  main.append(h("h1", {}, "Clients"), h("p", { className: "toolbar" }, user, key, order), place);
  signal.addEventListener("abort", onchange);

  for (let isFirst = true; !signal.aborted; isFirst = false) {
    refresh = new AbortController();
    try {
      const query = new URLSearchParams({ sort: order.value, user: user.value.trim(), key: key.value });
      if (isFirst || !document.hidden) draw(place, await api.get(`clients?${query}`, signal));
    } catch (error) {
      if (signal.aborted) return;
      const isDenied = /permission denied/.test(error.message);
      fill(place, h("p", { className: isDenied ? "notice" : "alarm" }, isDenied ? "This page requires the root role." : error.message));
      if (isDenied) return;
    }
    if (!refresh.signal.aborted) await api.pause(EVERY_MS, refresh.signal);
  }
}

/** A client chooses its user agent, and possibly its name, so control characters are shown as escapes. */
const text = (value) => show(encode(value));
const date = (seconds) => (seconds ? new Date(seconds * 1000).toISOString().slice(0, 10) : "");
const line = (...cells) => h("tr", {}, cells.map((cell) => h("td", {}, cell)));

function wide(id, heads, lines) {
  const list = table(heads, lines);
  list.classList.remove("narrow");
  list.id = id;
  return list;
}

function draw(place, { proxies, clients, matches, unreachable }) {
  fill(
    place,
    unreachable.map((one) => h("p", { className: "alarm" }, `The clients of ${one.server} are missing: ${one.error}`)),
    h("h2", {}, "Proxies"),
    proxies.length
      ? wide("proxies", ["Name", "Address", "Release", "Clients", "Certificate expires", "Health"], proxies.map((one) => line(text(one.name), one.address, one.release, one.clients === null ? "" : count(one.clients), date(one.certificate_expires_at), one.health)))
      : h("p", { className: "empty" }, "No proxy reports to this cluster. Those that run with ", h("code", {}, "--credentials"), " do."),
    h("h2", {}, "Connections"),
    wide("clients", ["Server", "Address", "User", "Keyspace", "Calls/s", "Bytes/s", "Watches", "Leases", "Unsent", "Lag", "Certificate expires", "User agent"], clients.map(clientLine)),
    h("p", { className: "empty" }, `Showing ${count(clients.length)} of ${count(matches)}. Rates are measured over one second. Lag is the number of revisions by which a client's slowest watch is behind.`),
  );
}

function clientLine(one) {
  const user = one.proxy ? `(proxy ${text(one.proxy)})` : text(one.user);
  return line(text(one.server), one.address, user, one.keyspace, rate(one.calls_per_second), size(one.bytes_per_second), count(one.watches), count(one.leases), size(one.unsent_bytes), count(one.lag_revisions), date(one.certificate_expires_at), text(one.user_agent));
}
