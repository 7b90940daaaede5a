// The Keyspaces page: size, request rate, share of time, throttling and state of each named keyspace.

import * as api from "/console/api.js";
import { count, rate, size } from "/console/bytes.js";
import { button, fill, h, redraw } from "/console/dom.js";
import { gauge, table } from "/console/tables.js";
import { boundToUrl } from "/console/url.js";

const EVERY_MS = 5000;
const FIRST_MS = 1000; // a rate needs two samples
const PAGE = 200;

const THROTTLING = { parked: "parked", rejected: "rejected by this member", rate_limited: "over a rate limit" };

const quotaShare = (one) => (one.quota_bytes ? one.used_bytes / one.quota_bytes : 0);

const ORDERS = {
  name: (one, other) => one.name.localeCompare(other.name, "en", { numeric: true }),
  size: (one, other) => other.used_bytes - one.used_bytes,
  quota: (one, other) => quotaShare(other) - quotaShare(one),
  rate: (one, other) => other.writeRate + other.readRate - one.writeRate - one.readRate,
  time: (one, other) => other.busy - one.busy,
  throttling: (one, other) => other.throttled - one.throttled,
};

export async function open(main, signal) {
  let keyspaces = null;
  let mostRows = PAGE;
  const place = h("div", {}, h("p", { className: "notice" }, "Querying the member …"));
  const filter = h("input", { type: "search", placeholder: "Name, identity, state or alarm", "aria-label": "Filter", oninput: draw });
  const order = h("select", { "aria-label": "Order", onchange: draw }, Object.keys(ORDERS).map((one) => h("option", { value: one }, `Sort by ${one}`)));
  main.append(h("h1", {}, "Keyspaces"), h("p", { className: "toolbar" }, boundToUrl("filter", filter), boundToUrl("sort", order)), place);

  function draw() {
    if (!keyspaces) return;
    if (!keyspaces.size) {
      fill(place, h("p", { className: "empty" }, "This cluster has only the default keyspace. Add one with ", h("code", {}, "kvorumctl keyspace create NAME"), "."));
      return;
    }
    const wanted = filter.value.trim().toLowerCase();
    const found = [...keyspaces.values()].filter((one) => `${one.name} ${one.identities} ${one.state} ${one.alarms}`.toLowerCase().includes(wanted));
    const shown = found.sort(ORDERS[order.value]).slice(0, mostRows);
    const busy = [...keyspaces.values()].reduce((sum, one) => sum + one.busy, 0);
    const list = table(["Name", "State", "Size", "Quota", "Limits", "Retention", "Keys", "Revision", "Writes/s", "Reads/s", "Share of time", "Throttled/s"], shown.map((one) => row(one, busy)));
    list.classList.replace("narrow", "dense");
    list.classList.add("tall");
    const more = found.length > shown.length && h("p", {}, button("More", () => ((mostRows += PAGE), draw())));
    redraw(place, list, more, h("p", { className: "empty" }, `Showing ${count(shown.length)} of ${count(keyspaces.size)}. Reads and time are summed over all members${omitted(keyspaces.missing)}; parked requests are those of this member. A share is of the time spent on all named keyspaces, which is ${percent(busy)} of one core. Select a name to switch into the keyspace.`, api.local && " Throttled/s omits the requests that a member rejects when it is busy."));
  }

  while (!signal.aborted) {
    const isFirst = !keyspaces;
    try {
      if (isFirst || !document.hidden) keyspaces = await load(keyspaces, signal);
      draw();
    } catch (error) {
      if (signal.aborted) return;
      const isDenied = /permission denied/.test(error.message);
      fill(place, h("p", { className: isDenied ? "notice" : "alarm" }, isDenied ? "This page requires the root role." : error.message));
      if (isDenied) return;
    }
    await api.pause(isFirst ? FIRST_MS : EVERY_MS, signal);
  }
}

/** All keyspaces by ID, with their rates since `before`. Its `missing` has the errors of the members that did not respond. */
async function load(before, signal) {
  const all = new Map();
  let page = { more: true, keyspaces: [{ id: "0" }] };
  while (page.more) {
    page = await api.get(`keyspaces?after=${page.keyspaces.at(-1).id}`, signal);
    all.missing = { ...all.missing, ...page.missing };
    for (const one of page.keyspaces) {
      const old = before?.get(one.id);
      // A restart resets the counters.
      const rateBetween = (first, last) => (first != null && last >= first ? (last - first) / (page.at - old.at) : null);
      const rateOf = (name) => (old?.member === page.member ? rateBetween(old[name], one[name]) : null); // each member has its own
      const ratesOf = (name) => Object.entries(one.load).map(([member, counters]) => rateBetween(old?.load[member]?.[name], counters[name])).filter((value) => value !== null);
      const sumOf = (name) => ratesOf(name).reduce((sum, value) => sum + value, null);
      const writeRates = ratesOf("writes"); // every member executes each write
      const throttling = Object.keys(THROTTLING).map((name) => [name, rateOf(name)]).filter(([, value]) => value);
      const throttled = throttling.reduce((sum, [, value]) => sum + value, 0);
      all.set(one.id, { ...one, at: page.at, member: page.member, writeRate: writeRates.length ? Math.max(...writeRates) : null, readRate: sumOf("reads"), busy: sumOf("busy_seconds"), throttling, throttled });
    }
  }
  return all;
}

const omitted = (missing) => Object.entries(missing).map(([member, error]) => `, except ${member}: ${error}`).join("");

const percent = (part) => `${(100 * part).toFixed(part > 0 && part < 0.1 ? 1 : 0)} %`;

function limits({ requests_per_second: requests, write_bytes_per_second: written, read_bytes_per_second: read, watches }) {
  const lines = [requests && `${count(requests)} requests/s`, written && `${size(written)}/s written`, read && `${size(read)}/s read`, watches && `${count(watches)} watches per proxy`].filter(Boolean);
  return lines.length ? lines.map((line) => h("div", {}, line)) : "none";
}

function retention({ retention_seconds: seconds, retention_revisions: revisions }) {
  if (revisions) return `${count(revisions)} revisions`;
  if (!seconds) return ["unlimited", h("small", { className: "id" }, "no auto-compaction")];
  const [unit, length] = [["h", 3600], ["min", 60], ["s", 1]].find(([, length]) => seconds % length === 0);
  return `${count(seconds / length)} ${unit}`;
}

function row(one, busy) {
  const number = (...content) => h("td", { className: "number" }, content);
  return h(
    "tr",
    {},
    h("th", { scope: "row", title: one.identities.join(", ") }, one.state === "active" ? h("button", { type: "button", className: "link", onclick: () => api.enterKeyspace(one.name) }, one.name) : one.name),
    h("td", {}, one.state, one.alarms.map((alarm) => h("strong", { className: "problem" }, ` ${alarm}`)), h("small", { className: "id" }, `epoch ${one.epoch}`)),
    number(size(one.used_bytes)),
    number(one.quota_bytes ? [size(one.quota_bytes), gauge(one.name, one.used_bytes, one.quota_bytes)] : "none"),
    number(limits(one.limits)),
    number(retention(one)),
    [one.keys, one.revision].map((value) => number(count(value))),
    [one.writeRate, one.readRate].map((value) => number(value === null ? "" : rate(value))),
    number(one.busy !== null && percent(busy ? one.busy / busy : 0), h("small", { className: "id" }, `weight ${one.weight}`)),
    number(one.busy !== null && rate(one.throttled), one.throttling.map(([name, value]) => h("small", { className: "id" }, `${rate(value)} ${THROTTLING[name]}`))),
  );
}
