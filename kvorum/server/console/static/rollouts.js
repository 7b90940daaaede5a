// The Rollouts page. The server evaluates the agents' reports, with the same code as `kvorumctl rollout status`.

import * as api from "/console/api.js";
import { count, fromBase64, read as unescape, show, toBase64 } from "/console/bytes.js";
import { fill, h, redraw } from "/console/dom.js";
import { keepCurrent } from "/console/refresh.js";
import { table } from "/console/tables.js";

const EVERY_MS = 5000;
const PERMISSION_DENIED = 7;
const STATES = { failed: "failed", behind: "is behind", lost: "has stopped reporting" };

const viewOf = (prefix, expect) => `#/rollouts?${new URLSearchParams({ in: prefix, ...(expect && { expect }) })}`;

export async function open(main, signal, parameters) {
  const text = parameters.get("in") ?? "";
  const expect = parameters.get("expect") ?? "";
  const prefix = h("input", { type: "search", id: "prefix", value: text, placeholder: "/config/", spellcheck: false, autocapitalize: "off" });
  const expected = h("input", { type: "number", id: "expect", value: expect, min: 0, placeholder: "optional" });
  const warning = h("div", {});
  const place = h("div", {}, h("p", { className: "empty" }, "Reading the reports …"));
  main.append(
    h("h1", {}, "Rollouts"),
    h(
      "form",
      { className: "toolbar", onsubmit: (event) => (event.preventDefault(), (location.hash = viewOf(prefix.value, expected.value))) },
      h("label", { htmlFor: "prefix" }, "Prefix"),
      prefix,
      h("label", { htmlFor: "expect" }, "Expected agents"),
      expected,
      h("button", { type: "submit" }, "Show"),
    ),
    warning,
    place,
  );

  let drawn = "";
  async function refresh() {
    const { revision: _, ...result } = await api.query("rollout", { prefix: toBase64(unescape(text)), expect }, signal);
    const state = JSON.stringify(result);
    if (state !== drawn) redraw(place, result.status && status(result.status), prefixes(result));
    drawn = state;
  }

  try {
    await refresh();
  } catch (error) {
    if (signal.aborted) return;
    fill(place);
    fill(warning, h("p", { className: "alarm" }, error.message, error.code === PERMISSION_DENIED && ". This page requires permission to read /agents/ and the prefix."));
  }
  keepCurrent(warning, EVERY_MS, signal, refresh);
}

function status({ arrived, headline, failed, agents, current, expected, pending }) {
  const unlisted = agents - current - pending.length;
  const row = ({ agent, state, error }) => h("tr", {}, h("th", { scope: "row" }, h("bdi", {}, agent)), h("td", {}, h("span", { className: state === "failed" ? "state bad" : "state" }, STATES[state])), h("td", { className: "text" }, h("bdi", {}, error)));
  const list = table(["Agent", "State", "Error"], pending.map(row));
  list.classList.remove("narrow");
  return [
    h("p", { id: "headline", className: arrived ? "alarm good" : failed ? "alarm" : "alarm mild" }, headline),
    pending.length > 0 && list,
    unlisted > 0 && h("p", {}, `${count(unlisted)} more are listed by `, h("code", {}, "kvorumctl rollout status PREFIX -w json"), "."),
    !expected && agents > 0 && h("p", { className: "empty" }, "An agent that is down has no report. To count those, enter the number of expected agents."),
  ];
}

function prefixes({ prefixes: offered, has_more_prefixes: hasMore }) {
  if (!offered.length) return h("p", { className: "empty" }, "There are no reports. Agents report with ", h("code", {}, "kvorumctl render --report"), ".");
  const row = ({ prefix, reports }) => {
    const name = show(fromBase64(prefix));
    return h("tr", {}, h("th", { scope: "row" }, h("a", { href: viewOf(name) }, h("bdi", {}, name))), h("td", { className: "number" }, count(reports)));
  };
  return [h("h2", {}, "Prefixes on which agents report"), table(["Prefix", "Reports"], offered.map(row)), hasMore && h("p", { className: "empty" }, "There are others. Type a prefix to see its rollout.")];
}
