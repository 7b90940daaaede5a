// The proxy's Usage page: a tenant's usage and limits, or totals for all clients.

import * as api from "/console/api.js";
import { count, rate, size } from "/console/bytes.js";
import { fill, h, redraw } from "/console/dom.js";
import { plot } from "/console/plots.js";
import { gauge, table } from "/console/tables.js";

const EVERY_MS = 5000;
const FIRST_MS = 1000; // a rate needs two samples
const MAX_SAMPLES = 360; // 30 minutes
const wholeBytes = (number) => size(Math.round(number));

let samples = []; // they outlast a visit to another page

export async function open(main, signal) {
  const heading = h("h1", {}, "Usage");
  const place = h("div", {}, h("p", { className: "notice" }, "Querying the proxy …"));
  main.append(heading, place);
  let before = null;
  while (!signal.aborted) {
    let wait = EVERY_MS;
    try {
      if (api.local?.notice) fill(place, await sizeOnly(signal));
      else if (!document.hidden || !before) {
        const [use, status] = await Promise.all([api.get("use", signal), api.call("maintenance/status", {}, signal)]);
        // A restarted worker resets its counters.
        const passed = before && use.requests >= before.requests ? use.at - before.at : 0;
        const [requests, written, read] = ["requests", "written_bytes", "read_bytes"].map((name) => (passed > 0 ? Math.max(0, use[name] - before[name]) / passed : null));
        if (!before) wait = FIRST_MS;
        before = use;
        if (use.keyspace) [use.bytes, use.limits.bytes] = [Number(status.dbSize ?? 0), Number(status.dbSizeQuota ?? 0) || null];
        samples = samples.filter((one) => one.tenant === use.tenant).slice(1 - MAX_SAMPLES);
        samples.push({ ...use, at: Date.now() / 1000, requests, written, read });
        fill(heading, use.tenant === null ? "Proxy" : ["Usage of ", h("bdi", {}, use.tenant)]);
        redraw(place, alarms(status, use), use.tenant === null ? ofProxy(use, requests) : [ofTenant(use, requests, written, read), history()]);
      }
    } catch (error) {
      if (signal.aborted) return;
      fill(place, h("p", { className: "alarm" }, error.message));
    }
    await api.pause(wait, signal);
  }
}

/** For `kvorumctl console`, if the proxy does not give it the usage. */
async function sizeOnly(signal) {
  const show = (status) => [alarms(status, {}), h("p", {}, `Database size, with history: ${size(Number(status.dbSize ?? 0))}`, status.dbSizeQuota > 0 && ` of ${size(Number(status.dbSizeQuota))}`)];
  const shown = await api.call("maintenance/status", {}, signal).then(show, (error) => h("p", {}, `The size is not available: ${error.message}`));
  return [shown, h("p", { className: "notice" }, api.local.notice)];
}

function history() {
  const chart = (title, name, format, base) => {
    const points = samples.map((one) => [one.at, one[name] ?? null]);
    return points.some(([, value]) => value !== null) && plot(title, [{ name: "", points }], format, base);
  };
  return [
    h("h2", {}, "Since this page was opened"),
    h(
      "div",
      { className: "plots" },
      chart("Requests per second", "requests", rate),
      chart("Written per second", "written", wholeBytes, 1024),
      chart("Read per second", "read", wholeBytes, 1024),
      chart("Open watches", "watches", count),
      chart("Keys", "keys", count),
      chart("Size", "bytes", wholeBytes, 1024),
    ),
  ];
}

function alarms({ leader = "0", errors = [] }, { keyspace }) {
  const full = errors.some((one) => one.includes("NOSPACE"));
  const corrupt = errors.some((one) => one.includes("CORRUPT"));
  return [
    leader === "0" && h("p", { className: "alarm" }, "The cluster has no leader: writes fail until a quorum of members is connected."),
    full && keyspace && h("p", { className: "alarm" }, "The keyspace is out of space: delete keys, compact and disarm the alarm, or ask an operator for more."),
    full && !keyspace && h("p", { className: "alarm" }, "The cluster's storage quota is exceeded: only reads and deletes succeed until an operator frees space."),
    corrupt && h("p", { className: "alarm" }, "The members' data is inconsistent: writes fail until an operator resolves the CORRUPT alarm."),
  ];
}

function ofTenant({ keyspace, watches, keys, bytes, leases, limits, refused }, requests, written, read) {
  const line = (name, used, most, refusals, format) =>
    h(
      "tr",
      {},
      h("th", { scope: "row" }, name),
      h("td", { className: "number" }, used === null || used === undefined ? "unknown" : format(used)),
      h("td", { className: "number" }, most === null ? "none" : (format === rate ? count : format)(most), most !== null && gauge(name, used ?? 0, most), refusals > 0 && h("small", { className: "id" }, `${count(refusals)} rejected`)),
    );
  return [
    table(
      ["", "Current", "Limit"],
      line("Requests per second", requests, limits.requests_per_second, refused.requests_per_second, rate),
      line("Open watches", watches, limits.watches, refused.watches, count),
      line("Keys", keys, limits.keys, refused.keys, count),
      // Storage is tracked only for tenants with a key or byte limit.
      (bytes !== null || limits.bytes !== null) && line(keyspace ? "Size, with history" : "Size of keys and values", bytes, limits.bytes, refused.bytes, size),
      limits.write_bytes_per_second !== null && line("Written per second", written, limits.write_bytes_per_second, refused.write_bytes_per_second, wholeBytes),
      limits.read_bytes_per_second !== null && line("Read per second", read, limits.read_bytes_per_second, refused.read_bytes_per_second, wholeBytes),
      limits.leases !== null && line("Leases", leases, limits.leases, refused.leases, count),
    ),
    h("p", { className: "empty" }, "Requests over a limit are rejected. Requests and watches are counted on this proxy, rejections since it started. A rate limit may be shared with other proxies."),
  ];
}

function ofProxy(use, requests) {
  const line = (name, ...value) => h("tr", {}, h("th", { scope: "row" }, name), h("td", { className: "number" }, value));
  const reads = use.cache_hits + use.cache_misses;
  return [
    table(
      ["", "Current"],
      line("Keys", use.keys === undefined ? "permission denied" : count(use.keys)),
      line("Calls per second", requests === null ? "" : rate(requests)),
      line("Client connections", count(use.clients)),
      line("Coalesced watches", count(use.shared_watches)),
      line("Serializable reads served from the cache", reads ? `${Math.round((100 * use.cache_hits) / reads)} % of ${count(reads)}` : "none yet"),
      use.workers > 1 && line("Worker processes", count(use.workers)),
    ),
    h("p", { className: "empty" }, "Open a member's console to see the leader and member health."),
  ];
}
