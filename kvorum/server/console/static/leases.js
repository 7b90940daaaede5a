// The Leases page: leases with their keys, locks and elections.

import * as api from "/console/api.js";
import { count, encode, fromBase64, lasting, show } from "/console/bytes.js";
import { clientLink } from "/console/clients.js";
import { abridged, ask, button, fill, h, inBatches, say } from "/console/dom.js";
import { link } from "/console/keys.js";
import { keepCurrent } from "/console/refresh.js";

const PAGE = 100;
const AT_ONCE = 8;
const KEYS_A_CALL = 1000;
const MOST_CALLS = 10;
const EVERY_MS = 5000;
const OF_LEASE = /\/([0-9a-f]{1,16})$/;
const MIN_GENERATED_DIGITS = 8; // of a lease ID that a server has chosen
const NOT_FOUND = 5;
const PERMISSION_DENIED = 7;
const OUT_OF_RANGE = 11; // also the code for a compacted revision

const hex = (id) => BigInt.asUintN(64, BigInt(id)).toString(16);

export async function open(main, signal, parameters) {
  const isTenant = !(await api.hasOwnKeyspace(signal)); // a prefix tenant cannot list the cluster's leases
  main.append(h("h1", {}, "Leases"));
  const chosen = parameters.get("id");
  const all = new Set(chosen ? [chosen] : []);
  if (!isTenant) for (const { ID } of (await api.call("lease/leases", {}, signal)).leases ?? []) all.add(ID);
  const contests = h("div", {}, h("p", { className: "empty" }, "Loading …"));
  const table = h("tbody", {});
  const total = h("output", { className: "total" });
  const foot = h("p", {});
  const extent = h("p", {});
  const warning = h("div", {});
  main.append(
    h("p", { className: "empty" }, `Listed at ${new Date().toLocaleTimeString("en-GB")}. `, button("Refresh", () => window.dispatchEvent(new HashChangeEvent("hashchange")))),
    h("section", {}, h("h2", {}, "Locks and elections"), warning, contests, extent),
    h(
      "section",
      {},
      h("h2", {}, isTenant ? "Leases of locks and elections" : "All leases"),
      total,
      h("div", { className: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, ["Lease", "Remaining TTL", "Granted TTL", "Keys", ""].map((one) => h("th", { scope: "col" }, one)))), table)),
      foot,
    ),
  );
  const names = new Set(); // of locks and elections
  let mostNames = PAGE;
  let at = 0;
  let unreadable = 0; // leases with keys that the user may not read
  let revoked = 0;
  let unseen = "\0"; // the key at which the search resumes; null at the end
  let seen = 0;
  let searchError = "";
  let drawn = null;

  /** Finds locks without a call for each lease: their keys end in their lease ID. */
  async function search() {
    for (let calls = 0; unseen !== null && calls < MOST_CALLS; calls++) {
      const { kvs, more } = await api.range(unseen, "\0", { limit: KEYS_A_CALL, keys_only: true }, signal);
      for (const { key, lease } of kvs) {
        const [, digits] = OF_LEASE.exec(key) ?? [];
        if (!digits) continue;
        const id = BigInt.asIntN(64, BigInt(`0x${digits}`)).toString();
        if (lease === id || all.has(id)) names.add(key.slice(0, key.lastIndexOf("/")));
        if (isTenant && (lease === id || digits.length >= MIN_GENERATED_DIGITS)) all.add(id);
      }
      seen += kvs.length;
      unseen = more ? `${kvs.at(-1).key}\0` : null;
    }
  }

  const hasReadAllLeases = () => !isTenant && at >= all.size && !unreadable;

  async function drawContests() {
    const held = await readContests([...names].slice(0, mostNames), signal);
    const isComplete = unseen === null || hasReadAllLeases();
    const state = JSON.stringify([held.map(({ claimants, waiting }) => [claimants, waiting]), isComplete, at, seen, names.size, mostNames]);
    if (state === drawn) return;
    drawn = state;
    const searched = [!isTenant && `${count(at - unreadable)} of ${count(all.size)} leases`, !searchError && `the first ${count(seen)} keys`].filter(Boolean).join(" and ");
    const hiddenNames = names.size - mostNames;
    fill(
      extent,
      hiddenNames > 0 && [button(`Show more locks (${count(hiddenNames)} left)`, () => ((mostNames += PAGE), drawContests())), " "],
      !isComplete && [`There may be others: only ${searched} were searched. `, searchError || button("Search more keys", searchMore)],
    );
    if (held.length) await showContests(contests, held, signal);
    else fill(contests, h("p", { className: "empty" }, isComplete && hiddenNames <= 0 ? "No active locks or elections." : "None found so far."));
  }

  async function searchMore() {
    await search();
    await (isTenant ? load() : drawContests());
  }

  function drawTotal() {
    const number = all.size - revoked;
    if (isTenant) fill(total, `Searched ${unseen === null ? "all" : "the first"} ${count(seen)} keys. Other leases are shown with their keys on the Keys page.`);
    else fill(total, `${count(number)} ${number === 1 ? "lease" : "leases"}`, unreadable > 0 && `; ${count(unreadable)} are not shown, because you may not read their keys`);
  }

  async function onRevoked() {
    revoked++;
    drawTotal();
    await drawContests();
  }

  async function loadLeases() {
    const ids = [...all].slice(at, at + PAGE);
    const found = await inParallel(ids, (id) => api.call("lease/timetolive", { ID: id, keys: true }, signal));
    at += ids.length;
    for (const lease of found) {
      if (lease === null) unreadable++;
      if (!lease || Number(lease.TTL ?? 0) < 0) continue; // expired since it was listed
      const keys = (lease.keys ?? []).map(fromBase64).sort();
      for (const key of keys) {
        const name = key.slice(0, key.lastIndexOf("/"));
        if (key === `${name}/${hex(lease.ID)}`) names.add(name);
      }
      table.append(row(lease, keys, chosen, onRevoked));
    }
    drawTotal();
    fill(foot, at < all.size && button(`More (${count(all.size)} in total)`, load));
  }

  async function load() {
    await loadLeases();
    await drawContests();
  }

  if (isTenant) await search();
  await loadLeases();
  if (!isTenant && !hasReadAllLeases()) {
    try {
      await search();
    } catch (error) {
      if (signal.aborted) return;
      searchError = `The keys cannot be searched: ${error.message}`;
    }
  }
  await drawContests();
  keepCurrent(warning, EVERY_MS, signal, drawContests);
}

function row(lease, keys, chosen, onRevoked) {
  const line = h(
    "tr",
    { className: lease.ID === chosen ? "chosen" : "" },
    h("th", { scope: "row", className: "number" }, hex(lease.ID)),
    h("td", { className: "number" }, `${lease.TTL ?? 0} s`),
    h("td", { className: "number" }, `${lease.grantedTTL ?? 0} s`),
    h("td", {}, inBatches(keys, (key) => h("div", {}, h("a", { href: link(key) }, h("bdi", {}, show(key)))), 5)),
    h(
      "td",
      {},
      button("Revoke", async () => {
        const text = keys.length ? `Its ${count(keys.length)} ${keys.length === 1 ? "key is" : "keys are"} deleted with it. Locks held with this lease are released.` : "It has no keys.";
        if (!(await ask(`Revoke lease ${hex(lease.ID)}?`, { text, yes: "Revoke", danger: true }))) return;
        await api.call("lease/revoke", { ID: lease.ID });
        line.remove();
        say("Lease revoked.", "good");
        await onRevoked();
      }, { className: "danger" }),
    ),
  );
  return line;
}

/** Each contender for a lock or election puts the key NAME/LEASE. The oldest key wins. */
async function readContests(names, signal) {
  const contests = await inParallel(names, async (name) => {
    const { kvs, count: all, revision } = await api.range(`${name}/`, `${name}0`, { sort_target: "CREATE", sort_order: "ASCEND", limit: 20 }, signal);
    const claimants = kvs.filter((kv) => kv.lease && kv.key === `${name}/${hex(kv.lease)}`);
    return { name, claimants, waiting: all - (kvs.length - claimants.length) - 1, revision, duration: h("td", {}, "…"), client: h("div", {}) };
  });
  return contests.filter((one) => one?.claimants.length);
}

async function showContests(place, held, signal) {
  fill(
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
          held.map(({ name, claimants: [holder, ...next], waiting, duration, client }) =>
            h(
              "tr",
              {},
              h("th", { scope: "row" }, h("bdi", {}, show(name))),
              h("td", {}, client, h("small", {}, "lease ", h("a", { href: link(holder.key) }, hex(holder.lease)))),
              h("td", {}, abridged(holder.value, 100)),
              duration,
              h(
                "td",
                {},
                waiting ? count(waiting) : "none",
                next.length > 0 && h("ol", {}, next.map((kv) => h("li", {}, h("a", { href: link(kv.key) }, hex(kv.lease)), " ", abridged(kv.value, 100)))),
                waiting > next.length && h("a", { href: `#/keys?${new URLSearchParams({ in: show(`${name}/`) })}` }, `and ${count(waiting - next.length)} more`),
              ),
            ),
          ),
        ),
      ),
    ),
  );
  if (held.length && document.documentElement.dataset.served === "member") showHolders(place, held, signal);
  const sampling = sampled(signal).catch(() => []); // without samples, the revision is shown
  await inParallel(held, async ({ name, claimants: [holder], revision, duration }) => {
    const since = await heldSince(name, holder, revision, signal);
    duration.title = `since revision ${since.revision}`;
    fill(duration, heldFor(since, await sampling));
  });
}

/** Names the clients that hold the leases. Only members list clients, and only for root. */
async function showHolders(place, held, signal) {
  const query = new URLSearchParams([["keyspace", api.keyspace], ...held.map((one) => ["lease", one.claimants[0].lease])]);
  try {
    const { clients, unreachable } = await api.get(`clients?${query}`, signal);
    for (const { claimants: [{ lease }], client } of held) {
      const isLease = (id) => BigInt(`0x${id.replace("-", "")}`) * (id[0] === "-" ? -1n : 1n) === BigInt(lease);
      const holders = clients.filter((one) => one.matched_leases?.some(isLease));
      const line = (one) => h("div", {}, h("a", { href: clientLink(one) }, one.user && `${show(encode(one.user))} at `, one.address), one.unanswered_ping_seconds > 0 && [" ", h("span", { className: "state bad" }, "unanswered PING")]);
      fill(client, holders.length ? holders.map(line) : unreachable.length ? `unknown: the clients of ${unreachable[0].server} are missing` : "no connection found");
    }
  } catch (error) {
    if (!signal.aborted) place.append(h("p", { className: "empty" }, `The clients that hold them are not shown: ${error.code === PERMISSION_DENIED ? "that requires the root role." : error.message}`));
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

function heldFor({ revision, isEarlier }, samples) {
  const first = samples.findIndex((one) => one.revision >= revision);
  const isLonger = isEarlier || first === 0 || !samples.length;
  const age = first < 0 ? 0 : samples.at(-1).at - samples[first].at;
  if (age < 10) return isLonger ? `since revision ${revision}` : "a few seconds";
  return `${isLonger ? "more than " : ""}${lasting(age)}`;
}

/** A result is null if the user lacks permission, and undefined if the item no longer exists. */
async function inParallel(items, work) {
  const results = new Array(items.length);
  let next = 0;
  const worker = async () => {
    while (next < items.length) {
      const at = next++;
      try {
        results[at] = await work(items[at]);
      } catch (error) {
        if (error.code !== NOT_FOUND && error.code !== PERMISSION_DENIED) throw error;
        results[at] = error.code === PERMISSION_DENIED ? null : undefined;
      }
    }
  };
  await Promise.all(Array.from({ length: AT_ONCE }, worker));
  return results;
}
