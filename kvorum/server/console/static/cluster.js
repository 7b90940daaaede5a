// The Cluster page: the summary with its problems, the members and their metrics.

import * as api from "/console/api.js";
import { count, rate, size } from "/console/bytes.js";
import { proxyTable } from "/console/clients.js";
import { ask, button, fill, h, redraw, say } from "/console/dom.js";
import { banner, duration } from "/console/keyspace.js";
import { plot } from "/console/plots.js";

const EVERY_MS = 5000;
const SOON_MS = 1000; // until every member has responded or failed
const KEPT = 180;
const SKEW_ENTRIES = 100; // members report at different moments, so even the leader may seem to be behind
const SEVERE = ["no_leader", "alarm", "storage", "state"]; // the problems that make client calls fail
const FULL_KEYSPACES = "keyspaces_no_space";
const NAMES_EVERY_MS = 60_000; // listing all keyspaces costs far more than a refresh
const MAX_NAMED = 10;

/** The members' reports omit these names, because only root may list keyspaces. */
async function nameFullKeyspaces(place, signal) {
  const names = [];
  try {
    for (let page = { more: true, keyspaces: [{ id: "0" }] }; page.more && names.length <= MAX_NAMED; ) {
      page = await api.get(`keyspaces?after=${page.keyspaces.at(-1).id}`, signal);
      names.push(...page.keyspaces.filter((one) => one.alarms.includes("NOSPACE")).map((one) => one.name));
    }
  } catch (error) {
    fill(place, /permission denied/.test(error.message) ? "Only the root role sees the names. " : `The names are not available: ${error.message} `);
    return;
  }
  const listed = `${names.slice(0, MAX_NAMED).join(", ")}${names.length > MAX_NAMED ? " and others" : ""}`;
  fill(place, names.length > 0 && ["Full: ", h("a", { href: "#/catalog?filter=NOSPACE" }, listed), ". "]);
}

export async function open(main, signal) {
  const samples = new Map();
  const place = h("div", {}, h("p", { className: "notice" }, "Querying the members …"));
  main.append(h("h1", {}, "Cluster"), place);
  let since = 0;
  const fullKeyspaces = h("span", {});
  let named = { text: "", at: 0 }; // the notice for which they were listed

  async function refresh() {
    const cluster = await api.get(`cluster?since=${since}`);
    cluster.members.sort((one, other) => !one.name - !other.name || one.name.localeCompare(other.name, "en", { numeric: true }));
    for (const member of cluster.members) {
      const known = samples.get(member.id) ?? [];
      const last = known.at(-1)?.at ?? 0;
      // A member that has responded later than the others stays empty, so that the next request gets its whole history.
      samples.set(member.id, since && !last ? [] : known.concat(member.samples.filter((one) => one.at > last)).slice(-KEPT));
    }
    // Member clocks differ, so some samples arrive twice.
    since = Math.max(0, Math.min(...cluster.members.filter((one) => !one.error).map((one) => samples.get(one.id).at(-1)?.at ?? 0)));
    if (!Number.isFinite(since)) since = 0;
    draw(cluster);
    const text = cluster.summary.notices?.find(({ kind }) => kind === FULL_KEYSPACES)?.text ?? "";
    if (text !== named.text || performance.now() > named.at + NAMES_EVERY_MS) {
      named = { text, at: performance.now() };
      if (text) void nameFullKeyspaces(fullKeyspaces, signal);
      else fill(fullKeyspaces);
    }
    return !cluster.is_refreshing && cluster.members.every((one) => one.error !== null);
  }

  function draw(cluster) {
    const members = cluster.members;
    const answering = members.filter((one) => one.error === "");
    const leader = cluster.summary.members.find((one) => one.role === "leader")?.id ?? "";
    const names = new Map(members.map((one) => [one.id, one.name || one.id]));
    const line = (name) =>
      members.map((one) => ({ name: names.get(one.id), points: samples.get(one.id).map((sample) => [sample.at, sample[name]]), isDown: !!one.error }));
    const partial = answering.filter((one) => one.partial).map((one) => names.get(one.id));
    const overdue = members.filter((one) => one.is_overdue).map((one) => names.get(one.id));
    redraw(
      place,
      overdue.length > 0 && h("p", { className: "notice mild" }, h("strong", {}, `Waiting for a response from ${overdue.join(", ")}.`), " The cluster's health is unknown until then. The numbers below are from the last response."),
      // The summary would count an overdue member as healthy, by its previous report.
      !overdue.length && members.every((one) => one.error !== null) && summary(cluster.summary, partial.length > 0),
      banner(answering),
      partial.length > 0 && h("p", { className: "notice" }, `Only the basic status of ${partial.join(", ")} is shown. Plots, disk latency, certificates, proxies and backups need a kvorum member with the console enabled.`),
      h(
        "div",
        { className: "scroll" },
        h(
          "table",
          {},
          h("thead", {}, h("tr", {}, ["Member", "State", "Version", "Round trip", "WAL fsync", "Applied index", "DB in use", "Watchers", "Requests/s", ""].map((one) => h("th", { scope: "col" }, one)))),
          h("tbody", {}, members.map((one) => row(one, leader, cluster, names))),
        ),
      ),
      cluster.summary.proxies.length > 0 && h("section", {}, h("h2", {}, "Proxies"), proxyTable(cluster.summary.proxies)),
      partial.length < members.length && h(
        "div",
        { className: "plots" },
        plot("Requests per second", line("requests"), rate),
        plot("Request latency, p99", line("p99_ms"), (number) => `${number < 10 ? number.toFixed(1) : Math.round(number)} ms`),
        plot("Request latency, p50", line("p50_ms"), (number) => `${number < 10 ? number.toFixed(2) : Math.round(number)} ms`),
        plot("Writes per second", line("writes"), rate),
        plot("Watchers", line("watchers"), count),
        plot("Events sent per second", line("events"), rate),
        plot("DB size on disk", line("db_size"), size, 1024),
        plot("Keys", line("keys"), count),
      ),
    );
  }

  function row(member, leader, cluster, names) {
    const last = (member.error ? undefined : samples.get(member.id).at(-1)) ?? {};
    const isLeader = member.id === leader;
    const judged = cluster.summary.members.find((one) => one.id === member.id);
    const here = cluster.members.find((one) => one.id === cluster.self);
    // Only the member that opened the peer connection measures its round-trip time.
    const trip = member.error ? undefined : (here?.round_trips_ms?.[member.id] ?? member.round_trips_ms?.[here?.id]);
    const [stateName, kind] =
      member.error === null ? ["querying …", ""]
      : member.error ? [judged.role, "bad"]
      : member.is_overdue ? ["unknown", ""]
      : isLeader ? ["leader", "lead"]
      : [member.learner ? "learner" : "follower", ""];
    const state = h("span", { className: `state ${kind}` }, stateName);
    const full = member.quota ? judged.used_bytes / member.quota : 0; // kvorum counts the data in use, and etcd its whole file
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, h("span", { className: `dot dot-${cluster.members.indexOf(member) % 8}` }), member.name || "(not started)", member.id === cluster.self && h("small", {}, " this member"), h("small", { className: "id" }, member.id), h("small", { className: "id" }, member.client_urls.join(" "))),
      h("td", {}, state, member.is_overdue && h("small", { className: "id" }, "its response is overdue"), member.error && judged.role !== "waiting" && h("small", { className: "id" }, member.error)),
      h("td", {}, member.release ? `${member.release} (API ${member.version})` : member.version ? `API ${member.version}` : ""),
      h("td", { className: "number" }, trip === undefined ? "" : `${trip.toFixed(1)} ms`),
      h("td", { className: "number" }, judged.fsync_ms === null ? "" : `${judged.fsync_ms.toFixed(1)} ms`),
      h("td", { className: "number" }, member.applied === undefined ? "" : count(member.applied), judged.lag_entries > (isLeader ? SKEW_ENTRIES : 0) && h("small", { className: "id" }, `${count(judged.lag_entries)} behind`)),
      h("td", { className: "number" }, member.db_in_use === undefined ? "" : size(member.db_in_use), member.quota > 0 && h("meter", { min: 0, max: 1, low: 0.8, high: 0.95, optimum: 0, value: full, "aria-label": `${Math.round(full * 100)} % of the quota`, title: `${Math.round(full * 100)} % of ${size(member.quota)}` }), member.db_size > 0 && h("small", { className: "id" }, `${size(member.db_size)} on disk`)),
      h("td", { className: "number" }, last.watchers === undefined ? "" : count(last.watchers)),
      h("td", { className: "number" }, last.requests === undefined ? "" : rate(last.requests)),
      h("td", {}, !isLeader && member.error === "" && !member.is_overdue && !member.learner && (api.local ? !!leader : leader === cluster.self) && button("Make leader", () => moveLeader(member, names), { "data-act": `lead-${member.id}` })),
    );
  }

  /** The member computes the summary, with the same code as `kvorumctl cluster status`. */
  function summary({ healthy, headline, readiness, problems, notices = [], certificates_expire_in_s: expiry }, isPartial) {
    const certificates = expiry > 0 ? ` The first certificate expires in ${duration(expiry)}.` : "";
    const answers = Object.values(readiness);
    const isWell = healthy && !isPartial && !notices.length && answers.every((one) => one.answer !== "unknown");
    return [
      h("p", { className: healthy ? "notice" : problems.some(({ kind }) => SEVERE.includes(kind)) ? "notice bad" : "notice mild" }, isWell && h("strong", {}, "All is well. "), !healthy && h("strong", {}, "The cluster has problems. "), headline, certificates),
      h("div", { className: "notice" }, answers.map((one) => h("div", {}, h("strong", {}, `${one.question}: `), withCode(one.text)))),
      ...[...problems, ...notices].map(problem),
    ];
  }

  function withCode(text) {
    return text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));
  }

  function problem({ kind, text, next_step: nextStep, member_id: id, alarm }) {
    const disarm = async () => {
      await api.call("maintenance/alarm", { action: "DEACTIVATE", memberID: BigInt(`0x${id}`).toString(), alarm });
      await refresh();
    };
    return h(
      "div",
      { className: SEVERE.includes(kind) ? "alarm" : "alarm mild" },
      h("strong", {}, `${text}.`),
      " ",
      kind === FULL_KEYSPACES && fullKeyspaces,
      withCode(nextStep),
      alarm && [" ", button("Disarm", disarm, { "data-act": `alarm-${alarm}` })],
    );
  }

  async function moveLeader(member, names) {
    const yes = await ask("Transfer leadership", { text: `${names.get(member.id)} will become the leader. Writes pause for a few milliseconds.`, yes: "Transfer" });
    if (!yes) return;
    await api.call("maintenance/transfer-leadership", { targetID: BigInt(`0x${member.id}`).toString() });
    say("Leadership transferred.");
    await refresh();
  }

  let isWhole = true;
  for (;;) {
    try {
      if (!document.hidden || !since) isWhole = await refresh();
    } catch (error) {
      if (signal.aborted) return;
      fill(place, h("p", { className: "alarm" }, error.message));
    }
    await api.pause(isWhole ? EVERY_MS : SOON_MS, signal);
    if (signal.aborted) return;
  }
}
