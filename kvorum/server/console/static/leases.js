// The Leases page: leases with their keys, locks and elections.

import * as api from "/console/api.js";
import { count, encode, fromBase64, lasting, leaseId, show, toBase64 } from "/console/bytes.js";
import { clientLink } from "/console/clients.js";
import { abridged, ask, button, doing, fill, h, inBatches, redraw, say } from "/console/dom.js";
import { link } from "/console/keys.js";
import { keepCurrent, oneAtATime } from "/console/refresh.js";
import { inParallel, PAGE, PERMISSION_DENIED, Survey } from "/console/survey.js";

const EVERY_MS = 5000;
const OUT_OF_RANGE = 11; // also the code for a compacted revision

export async function open(main, signal, parameters) {
  const isTenant = !(await api.hasOwnKeyspace(signal)); // a prefix tenant cannot list the cluster's leases
  main.append(h("h1", {}, "Leases"));
  const chosen = parameters.get("id");
  const survey = new Survey(isTenant, chosen, signal);
  const loading = h("p", { className: "empty" }, "Loading …");
  main.append(loading);
  await survey.refresh().finally(() => loading.remove());
  const contests = h("div", {}, loading);
  const table = h("tbody", {});
  const total = h("output", { className: "total" });
  const foot = h("p", {});
  const extent = h("p", {});
  const warning = h("div", {});
  const wanted = h("input", { type: "search", id: "lease", value: chosen ? leaseId(chosen) : "", placeholder: "in hex, as kvorumctl prints it", spellcheck: false, autocapitalize: "off" });
  const find = () => (location.hash = wanted.value.trim() ? `#/leases?${new URLSearchParams({ id: decimalId(wanted.value.trim()) })}` : "#/leases");
  const missing = h("div", {});
  main.append(
    warning,
    h("p", {}, button("Refresh", () => window.dispatchEvent(new HashChangeEvent("hashchange")))),
    h("section", {}, h("h2", {}, "Locks and elections"), contests, extent),
    h(
      "section",
      {},
      h("h2", {}, isTenant ? "Leases of locks and elections" : "All leases"),
      h("form", { className: "toolbar", role: "search", onsubmit: (event) => (event.preventDefault(), doing(find)({})) }, h("label", { htmlFor: "lease" }, "Lease ID"), wanted, h("button", { type: "submit" }, "Find")),
      missing,
      total,
      h("div", { className: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, ["Lease", "Remaining TTL", "Granted TTL", "Keys", ""].map((one) => h("th", { scope: "col" }, one)))), table)),
      foot,
    ),
  );
  let mostNames = PAGE;
  let drawnContests = null;
  let refreshHolders = null;
  let rows = new Map(); // by lease ID
  const inTurn = oneAtATime();

  /** Changes the survey, and draws the result. */
  const update = (change) =>
    inTurn(async () => {
      await change();
      drawLeases();
      await drawContests();
    });
  const moreLeases = button("", () => update(() => survey.readMoreLeases()));
  const moreLocks = button("", () => update(() => (mostNames += PAGE)));
  const moreKeys = button("Search more keys", () => update(() => survey.searchMoreKeys()));

  async function drawContests() {
    const names = [...survey.names].sort().slice(0, mostNames);
    const held = await readContests(names, signal);
    for (const name of names) if (!held.some((one) => one.name === name)) survey.names.delete(name);
    const hiddenNames = survey.names.size - held.length;
    drawExtent(hiddenNames);
    const isComplete = survey.hasFoundAllLocks && !hiddenNames;
    const state = JSON.stringify([held.map((one) => [one.holder, one.blocker?.key, one.waiters, one.waiting, one.is_complete]), isComplete]);
    if (state === drawnContests) return refreshHolders?.();
    drawnContests = null;
    refreshHolders = held.length ? await showContests(contests, held, signal) : null;
    if (!held.length) fill(contests, h("p", { className: "empty" }, isComplete ? "No active locks or elections." : "None found so far."));
    drawnContests = state;
  }

  function drawExtent(hiddenNames) {
    const { ids, leases, searchedKeys, searchError } = survey;
    const searched = [!isTenant && `${count(leases.length)} of ${count(ids.length)} leases`, !searchError && `the first ${count(searchedKeys)} keys`].filter(Boolean).join(" and ");
    const focused = extent.contains(document.activeElement) && document.activeElement;
    moreLocks.textContent = `Show more locks (${count(hiddenNames)} left)`;
    fill(
      extent,
      hiddenNames > 0 && [moreLocks, " "],
      !survey.hasFoundAllLocks && [`There may be others: only ${searched} were searched. `, searchError ? `The keys cannot be searched: ${searchError}` : moreKeys],
    );
    if (focused) focused.focus({ preventScroll: true });
  }

  /** Leaves the rows of unchanged leases in place, with their focus, selection and expanded keys. */
  function drawLeases() {
    const { ids, leases, unreadable } = survey;
    const onRevoked = (id) => update(() => survey.forget(id));
    const before = rows;
    const absence = ids.includes(chosen) ? "exists, but you may not read its keys" : "does not exist: it may have expired or been revoked";
    fill(missing, chosen && !leases.some(({ id }) => id === chosen) && h("p", { className: "notice" }, `The lease ${leaseId(chosen)} ${absence}.`));
    rows = new Map(leases.map(({ id }) => [id, before.get(id) ?? new LeaseRow(id, id === chosen, onRevoked)]));
    for (const [id, row] of before) if (!rows.has(id)) row.element.remove();
    leases.forEach((lease, at) => {
      const row = rows.get(lease.id);
      row.show(lease);
      if (table.rows[at] !== row.element) table.insertBefore(row.element, table.rows[at] ?? null);
    });
    if (isTenant) fill(total, `Searched ${survey.hasSearchedAllKeys ? "all" : "the first"} ${count(survey.searchedKeys)} keys. Other leases are shown with their keys on the Keys page.`);
    else fill(total, `${count(ids.length)} ${ids.length === 1 ? "lease" : "leases"}`, unreadable > 0 && `; ${count(unreadable)} are not shown, because you may not read their keys`);
    moreLeases.textContent = `More (${count(ids.length)} in total)`;
    if (!survey.hasMoreLeases) moreLeases.remove();
    else if (!moreLeases.isConnected) foot.append(moreLeases);
  }

  await update(() => {});
  keepCurrent(warning, EVERY_MS, signal, () => update(() => survey.refresh()));
}

/** The inverse of `leaseId`. Throws on other text. */
function decimalId(text) {
  const [, minus, digits] = /^(-?)(?:0x)?([0-9a-f]{1,16})$/i.exec(text) ?? [];
  if (!digits) throw new Error("A lease ID has up to 16 hex digits, as in 694d7a1c3e5b0f21.");
  return BigInt.asIntN(64, BigInt(`0x${digits}`) * (minus ? -1n : 1n)).toString();
}

class LeaseRow {
  #keys = null;
  #ttlCell = h("td", { className: "number" });
  #grantedCell = h("td", { className: "number" });
  #keysCell = h("td", {});

  constructor(id, isChosen, onRevoked) {
    const revoke = async () => {
      const { keys = [] } = await api.call("lease/timetolive", { ID: id, keys: true }); // the row may be out of date
      const text = keys.length ? `Its ${count(keys.length)} ${keys.length === 1 ? "key is" : "keys are"} deleted with it. Locks held with this lease are released.` : "It has no keys.";
      if (!(await ask(`Revoke lease ${leaseId(id)}?`, { text, yes: "Revoke", danger: true }))) return;
      await api.call("lease/revoke", { ID: id });
      say("Lease revoked.", "good");
      await onRevoked(id);
    };
    this.element = h(
      "tr",
      { className: isChosen ? "chosen" : "" },
      h("th", { scope: "row", className: "number" }, leaseId(id)),
      this.#ttlCell,
      this.#grantedCell,
      this.#keysCell,
      h("td", {}, button("Revoke", revoke, { className: "danger" })),
    );
  }

  show({ ttl, grantedTtl, keys }) {
    fill(this.#ttlCell, `${ttl} s`);
    fill(this.#grantedCell, `${grantedTtl} s`);
    if (this.#keys?.length === keys.length && keys.every((key, at) => key === this.#keys[at])) return;
    this.#keys = keys;
    fill(this.#keysCell, inBatches(keys, (key) => h("div", {}, h("a", { href: link(key) }, h("bdi", {}, show(key)))), 5));
  }
}

/** The server finds each lock's holder and waiters (locks.py). A lock without either is left out. */
async function readContests(names, signal) {
  const decoded = (kv) => kv && { ...kv, key: fromBase64(kv.key), value: fromBase64(kv.value) };
  const contests = await inParallel(names, async (name) => {
    const lock = await api.query("lock", { name: toBase64(name) }, signal);
    return { ...lock, name, holder: decoded(lock.holder), blocker: decoded(lock.blocker), waiters: lock.waiters.map(decoded), duration: h("td", {}, lock.holder && "…"), client: h("div", {}) };
  });
  return contests.filter((one) => one && (one.holder || one.waiting || !one.is_complete));
}

const valueOf = (kv) => [abridged(kv.value, 100), kv.is_cut && [" ", h("a", { href: link(kv.key) }, "whole value")]];

/** Returns a function that updates what changes while the holders stay: their connections, and the time that has passed. */
async function showContests(place, contests, signal) {
  const held = contests.filter((one) => one.holder);
  redraw(
    place,
    h(
      "div",
      { className: "scroll" },
      h(
        "table",
        {},
        h("thead", {}, h("tr", {}, ["Name", "Held by", "Value", "Held for", "Waiting"].map((one) => h("th", { scope: "col" }, one)))),
        h(
          "tbody",
          {},
          contests.map(({ name, holder, blocker, waiters: next, waiting, is_complete: isComplete, duration, client }) =>
            h(
              "tr",
              {},
              h("th", { scope: "row" }, h("bdi", {}, show(name))),
              h("td", {}, holder ? [client, h("small", {}, "lease ", h("a", { href: link(holder.key) }, leaseId(holder.lease)))] : ["No holder. It waits for the older key ", h("a", { href: link(blocker.key) }, h("bdi", {}, show(blocker.key)))]),
              h("td", {}, holder && valueOf(holder)),
              duration,
              h(
                "td",
                {},
                !isComplete ? `at least ${count(waiting)}` : waiting ? count(waiting) : "none",
                next.length > 0 && h("ol", {}, next.map((kv) => h("li", {}, h("a", { href: link(kv.key) }, leaseId(kv.lease)), " ", valueOf(kv)))),
                waiting > next.length && h("a", { href: `#/keys?${new URLSearchParams({ in: show(`${name}/`) })}` }, `and ${count(waiting - next.length)} more`),
              ),
            ),
          ),
        ),
      ),
    ),
  );
  const note = place.appendChild(h("div", {}));
  const findClients = () => document.documentElement.dataset.served === "member" && held.length > 0 && showHolders(note, held, signal);
  findClients();
  const sampledAt = Date.now();
  const sampling = sampled(signal).catch(() => []); // without samples, the revision is shown
  const starts = await inParallel(held, ({ name, holder, revision }) => heldSince(name, holder, revision, signal));
  const samples = await sampling;
  const showDurations = () =>
    held.forEach(({ duration }, at) => {
      if (!starts[at]) return;
      duration.title = `since revision ${starts[at].revision}`;
      fill(duration, heldFor(starts[at], samples, (Date.now() - sampledAt) / 1000));
    });
  showDurations();
  return async () => {
    showDurations();
    await findClients();
  };
}

/** Names the clients that hold the leases. Only members list clients, and only for root. */
async function showHolders(note, held, signal) {
  const query = new URLSearchParams([["keyspace", api.keyspace], ...held.map((one) => ["lease", one.holder.lease])]);
  try {
    const { clients, unreachable } = await api.get(`clients?${query}`, signal);
    fill(note);
    for (const { holder: { lease }, client } of held) {
      const isLease = (id) => BigInt(`0x${id.replace("-", "")}`) * (id[0] === "-" ? -1n : 1n) === BigInt(lease);
      const holders = clients.filter((one) => one.matched_leases?.some(isLease));
      const line = (one) => h("div", {}, h("a", { href: clientLink(one) }, one.user && `${show(encode(one.user))} at `, one.address), one.unanswered_ping_seconds > 0 && [" ", h("span", { className: "state bad" }, "unanswered PING")]);
      fill(client, holders.length ? holders.map(line) : unreachable.length ? `unknown: the clients of ${unreachable[0].server} are missing` : "no connection found");
    }
  } catch (error) {
    if (!signal.aborted) fill(note, h("p", { className: "empty" }, `The clients that hold them are not shown: ${error.code === PERMISSION_DENIED ? "that requires the root role." : error.message}`));
  }
}

/**
 * The revision at which the holder acquired the lock: {revision, isEarlier}. Older keys never return, so a binary
 * search finds the first revision without them. `isEarlier` means that it may have been compacted.
 */
async function heldSince(name, holder, now, signal) {
  const others = { max_create_revision: holder.created - 1, keys_only: true, limit: 1 };
  let isEarlier = false;
  const isHolders = async (revision) => {
    try {
      const { kvs } = await api.range(`${name}/`, `${name}0`, { ...others, revision }, signal);
      if (kvs.length) isEarlier = false;
      return !kvs.length;
    } catch (error) {
      if (error.code !== OUT_OF_RANGE) throw error;
      isEarlier = true;
      return false;
    }
  };
  if (await isHolders(holder.created)) return { revision: holder.created, isEarlier };
  let [before, since] = [holder.created, now];
  while (since - before > 1) {
    const between = Math.floor((before + since) / 2);
    if (await isHolders(between)) since = between;
    else before = between;
  }
  return { revision: since, isEarlier };
}

/** The members' samples of time and revision for the last 30 minutes. Proxies and named keyspaces have none. */
async function sampled(signal) {
  if (document.documentElement.dataset.served !== "member" || api.keyspace) return [];
  const { members } = await api.get("cluster?since=0", signal);
  return members.flatMap((one) => one.samples.filter((sample) => sample.revision)).sort((one, other) => one.at - other.at);
}

function heldFor({ revision, isEarlier }, samples, secondsSinceSamples) {
  const first = samples.findIndex((one) => one.revision >= revision);
  const isLonger = isEarlier || first === 0 || !samples.length;
  const age = (first < 0 ? 0 : samples.at(-1).at - samples[first].at) + secondsSinceSamples;
  if (age < 10 || !samples.length) return isLonger ? `since revision ${revision}` : "a few seconds";
  return `${isLonger ? "more than " : ""}${lasting(age)}`;
}
