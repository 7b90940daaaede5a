// What a proxy does: for a tenant its use against its limits, else for all clients. Members are not known here.

import * as api from "/console/api.js";
import { count, rate, size } from "/console/bytes.js";
import { fill, h } from "/console/dom.js";

const EVERY_MS = 5000;
const FIRST_MS = 1000; // the second answer gives the first rate

export async function open(main, signal) {
  const heading = h("h1", {}, "Use");
  const place = h("div", {}, h("p", { className: "notice" }, "Asking the proxy …"));
  main.append(heading, place);
  let before = null;
  while (!signal.aborted) {
    let wait = EVERY_MS;
    try {
      if (!document.hidden || !before) {
        const [use, status] = await Promise.all([api.get("use", signal), api.call("maintenance/status", {}, signal)]);
        // A worker that began anew counts from zero.
        const passed = before && use.requests >= before.requests ? use.at - before.at : 0;
        const [requests, written, read] = ["requests", "written_bytes", "read_bytes"].map((name) => (passed > 0 ? Math.max(0, use[name] - before[name]) / passed : null));
        if (!before) wait = FIRST_MS;
        before = use;
        fill(heading, use.tenant === null ? "Proxy" : ["Use of ", h("bdi", {}, use.tenant)]);
        fill(place, troubles(status), use.tenant === null ? ofProxy(use, requests) : ofTenant(use, requests, written, read));
      }
    } catch (error) {
      if (signal.aborted) return;
      fill(place, h("p", { className: "alarm" }, error.message));
    }
    await api.pause(wait, signal);
  }
}

function troubles({ leader = "0", errors = [] }) {
  const full = errors.some((one) => one.includes("NOSPACE"));
  const corrupt = errors.some((one) => one.includes("CORRUPT"));
  return [
    leader === "0" && h("p", { className: "alarm" }, "The cluster has no leader: nothing can be written until most of its members reach each other."),
    full && h("p", { className: "alarm" }, "The cluster's store is full: only reads and deletes go on until those who run it have made room."),
    corrupt && h("p", { className: "alarm" }, "The data of the cluster's members differ: nothing can be written until those who run it have looked."),
  ];
}

function ofTenant({ watches, keys, bytes, leases, limits, refused }, requests, written, read) {
  const wholeBytes = (number) => size(Math.round(number));
  const line = (name, used, most, refusals, format) =>
    h(
      "tr",
      {},
      h("th", { scope: "row" }, name),
      h("td", { className: "number" }, used === null || used === undefined ? "not known" : format(used)),
      h("td", { className: "number" }, most === null ? "none" : (format === rate ? count : format)(most), most !== null && gauge(name, used ?? 0, most), refusals > 0 && h("small", { className: "id" }, `${count(refusals)} refused`)),
    );
  return [
    table(
      ["", "Now", "Limit"],
      line("Requests per second", requests, limits.requests_per_second, refused.requests_per_second, rate),
      line("Open watches", watches, limits.watches, refused.watches, count),
      line("Keys", keys, limits.keys, refused.keys, count),
      // They are counted for those alone whose keys or bytes are limited.
      (bytes !== null || limits.bytes !== null) && line("Size of keys and values", bytes, limits.bytes, refused.bytes, size),
      limits.write_bytes_per_second !== null && line("Written per second", written, limits.write_bytes_per_second, refused.write_bytes_per_second, wholeBytes),
      limits.read_bytes_per_second !== null && line("Read per second", read, limits.read_bytes_per_second, refused.read_bytes_per_second, wholeBytes),
      limits.leases !== null && line("Leases", leases, limits.leases, refused.leases, count),
    ),
    h("p", { className: "empty" }, "What is over a limit is refused. Requests and watches are those at this proxy, refusals those since it began."),
  ];
}

function gauge(name, used, most) {
  const part = most ? used / most : 1;
  const text = `${Math.round(100 * part)} %`;
  return h("meter", { min: 0, max: 1, low: 0.8, high: 0.95, optimum: 0, value: part, title: text, "aria-label": `${name}: ${text} of the limit` });
}

function ofProxy(use, requests) {
  const line = (name, ...value) => h("tr", {}, h("th", { scope: "row" }, name), h("td", { className: "number" }, value));
  const reads = use.cache_hits + use.cache_misses;
  return [
    table(
      ["", "Now"],
      line("Keys", use.keys === undefined ? "not for this user" : count(use.keys)),
      line("Calls per second", requests === null ? "" : rate(requests)),
      line("Clients connected", count(use.clients)),
      line("Watches that cost the members nothing", count(use.shared_watches)),
      line("Serializable reads answered from the cache", reads ? `${Math.round((100 * use.cache_hits) / reads)} % of ${count(reads)}` : "none yet"),
      use.workers > 1 && line("Worker processes", count(use.workers)),
    ),
    h("p", { className: "empty" }, "Who leads and how the members fare is shown by their own consoles."),
  ];
}

function table(heads, ...lines) {
  return h(
    "div",
    { className: "scroll narrow" },
    h("table", {}, h("thead", {}, h("tr", {}, heads.map((one) => h("th", { scope: "col" }, one)))), h("tbody", {}, lines)),
  );
}
