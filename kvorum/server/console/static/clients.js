// The Clients page: the proxies that report to the cluster, and the connections of all members and these proxies.

import * as api from "/console/api.js";
import { count, encode, lasting, rate, show, size } from "/console/bytes.js";
import { fill, h, redraw } from "/console/dom.js";
import { table } from "/console/tables.js";
import { boundToUrl } from "/console/url.js";

const EVERY_MS = 5000;
const ORDERS = ["calls", "bytes", "lag", "ping", "unsent", "watches", "leases", "expiry"];
const HEADINGS = ["Server", "Address and user agent", "User", "Keyspace", "Calls/s", "Bytes/s", "Watches", "Leases", "Unsent", "Lag", "PING", "Certificate expires"];

export async function open(main, signal, parameters) {
  const address = parameters.get("address");
  const place = h("div", {}, h("p", { className: "notice" }, "Measuring the clients …"));
  let refresh = new AbortController();
  const onchange = () => refresh.abort();
  const user = h("input", { type: "search", placeholder: "User, or prefix*", "aria-label": "User", onchange });
  const key = h("input", { type: "search", placeholder: "Watched key", "aria-label": "Watched key", onchange });
  const keyspace = h("input", { type: "search", placeholder: "Keyspace", "aria-label": "Keyspace", onchange });
  const order = h("select", { "aria-label": "Order", onchange }, ORDERS.map((one) => h("option", { value: one }, `Sort by ${one}`)));
  if (address) main.append(h("h1", {}, `Client ${text(address)}`), h("p", {}, h("a", { href: "#/clients" }, "All clients")), place);
  else main.append(h("h1", {}, "Clients"), h("p", { className: "toolbar" }, boundToUrl("user", user), boundToUrl("key", key), boundToUrl("keyspace", keyspace), boundToUrl("sort", order)), place);
  signal.addEventListener("abort", onchange);

  for (let isFirst = true; !signal.aborted; isFirst = false) {
    refresh = new AbortController();
    try {
      const query = new URLSearchParams(address ? { address, server: parameters.get("server") ?? "" } : { sort: order.value, user: user.value.trim(), key: key.value, keyspace: keyspace.value.trim() });
      if (isFirst || !document.hidden) draw(place, await api.get(`clients?${query}`, signal), address ? details : overview);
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
  list.classList.replace("narrow", "dense");
  list.id = id;
  return list;
}

function draw(place, result, view) {
  redraw(place, result.unreachable.map((one) => h("p", { className: "alarm" }, `The clients of ${one.server} are missing: ${one.error}`)), view(result));
}

export function proxyTable(proxies) {
  return wide("proxies", ["Name", "Address", "Release", "Clients", "Certificate expires", "Health"], proxies.map((one) => line(text(one.name), one.address, one.release, one.clients === null ? "" : count(one.clients), date(one.certificate_expires_at), one.health)));
}

function overview({ proxies, clients, matches }) {
  return [
    h("h2", {}, "Proxies"),
    proxies.length
      ? proxyTable(proxies)
      : h("p", { className: "empty" }, "No proxy reports to this cluster. Those that run with ", h("code", {}, "--credentials"), " do."),
    h("h2", {}, "Connections"),
    wide("clients", HEADINGS, clients.map((one) => clientLine(one, !!one.address))),
    h("p", { className: "empty" }, `Showing ${count(clients.length)} of ${count(matches)}. Select a row for its watches. Lag is the number of revisions by which a client's slowest watch is behind. A client with an unanswered PING does not read its connection. This console's own connections are hidden.`),
  ];
}

/** The server has escaped the keys. */
function details({ clients }) {
  if (!clients.length) return h("p", { className: "notice" }, "No client is connected from this address.");
  return clients.map((one) => {
    const watches = one.watch_details.map((watch) => line(h("bdi", {}, watch.key), h("bdi", {}, watch.range_end), watch.keyspace, count(watch.watches), count(watch.lag_revisions)));
    const omitted = one.watch_details.reduce((rest, watch) => rest - watch.watches, one.watches);
    return [
      wide("clients", HEADINGS, clientLine(one, false)),
      h("h2", {}, "Watches"),
      one.watches ? wide("watches", ["Key", "Range end", "Keyspace", "Watches", "Lag"], [watches, omitted > 0 && line("(others)", "", "", count(omitted), "")]) : h("p", { className: "empty" }, "None."),
      h("h2", {}, "Leases that it renews"),
      h("p", { className: one.leases ? "" : "empty" }, one.lease_ids.join(", ") || "None.", one.leases > one.lease_ids.length && ` and ${count(one.leases - one.lease_ids.length)} more`),
    ];
  });
}

export const clientLink = (one) => `#/clients?${new URLSearchParams({ address: one.address, server: one.server_address || one.server })}`;

function clientLine(one, opens) {
  const user = one.proxy ? `(proxy ${text(one.proxy)})` : text(one.user);
  const seconds = one.unanswered_ping_seconds;
  const ping = seconds ? h("span", { className: "state bad" }, `unanswered ${lasting(seconds)}`) : seconds === 0 && "ok";
  const numbers = [rate(one.calls_per_second), size(one.bytes_per_second), count(one.watches), count(one.leases), size(one.unsent_bytes), count(one.lag_revisions), ping, date(one.certificate_expires_at)];
  const row = line(text(one.server), [opens ? h("a", { href: clientLink(one) }, one.address) : one.address, h("small", { className: "id" }, text(one.user_agent))], user, one.keyspace);
  row.append(...numbers.map((cell) => h("td", { className: "number" }, cell)));
  if (opens) {
    row.className = "opens";
    row.onclick = (event) => {
      if (!event.target.closest("a") && getSelection().isCollapsed) location.hash = clientLink(one);
    };
  }
  return row;
}
