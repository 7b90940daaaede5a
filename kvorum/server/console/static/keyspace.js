// Describes a cluster's replication. The summary reports its problems.

import { count } from "/console/bytes.js";
import { h } from "/console/dom.js";

const STATES = {
  active: "This cluster has taken over from its source and serves clients.",
  replica: "This cluster is a replica. It rejects client calls until it is promoted.",
  frozen: "This cluster is frozen. It rejects client calls during a cutover; if that was interrupted, repeat or abort it.",
  retired: "This cluster is retired. It rejects client calls, because another cluster may have newer data.",
};

const age = (at) => Math.max(0, Date.now() / 1000 - at);

const ago = (at) => (at ? `${duration(age(at))} ago` : "never");

export function duration(seconds) {
  const [unit, length] = seconds < 120 ? ["s", 1] : seconds < 5400 ? ["min", 60] : seconds < 172800 ? ["h", 3600] : ["days", 86400];
  return `${count(Math.round(seconds / length))} ${unit}`;
}

/** State and lag according to the most up-to-date member; nothing for a cluster that has always been active. */
export function banner(members) {
  const keyspace = [...members].sort((one, other) => other.applied - one.applied)[0]?.keyspace;
  if (!keyspace || (keyspace.state === "active" && !keyspace.epoch)) return null;
  const { state, epoch, error, lag_revisions: lag, caught_up_at: caughtUp, verified_at: verified } = keyspace;
  return h(
    "div",
    { className: "notice" },
    h("strong", {}, `${state[0].toUpperCase()}${state.slice(1)}, epoch ${epoch}.`),
    ` ${STATES[state]}`,
    state === "replica" && h("div", {}, `Lag: ${caughtUp || lag ? `${count(lag)} revision${lag === 1 ? "" : "s"}` : "unknown"}. Last caught up: ${ago(caughtUp)}. Hash verified: ${ago(verified)}.`),
    error && h("div", {}, `Replication has stopped: ${error}`),
  );
}

/** An explanation if the error is the rejection of an inactive cluster; otherwise null. */
export function inactive(error) {
  const [, state] = /request not applied: the keyspace is (?:a )?(replica|frozen|retired)/.exec(error.message) ?? [];
  return state ? h("p", { className: "notice" }, `${STATES[state]} This page works only on the active cluster.`) : null;
}
