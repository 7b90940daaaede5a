// The Live page: a stream of watch events. Pausing applies backpressure to the server, so no event is lost.

import * as api from "/console/api.js";
import { after, count, decode, read as unescape, show, size } from "/console/bytes.js";
import { abridged, button, fill, h } from "/console/dom.js";
import { link } from "/console/keys.js";
import { inactive } from "/console/keyspace.js";
import { Slot, SLOTS } from "/console/slots.js";
import { boundToUrl } from "/console/url.js";

const KEPT = 5000;
const SHOWN = 300;
const SHOWN_CHARACTERS = 200;
const PERMISSION_DENIED = 7;
const RESOURCE_EXHAUSTED = 8;
const RETRY_MS = 1000;
const PROBE_EVERY_MS = 2000;
const PROBE_TIMEOUT_MS = 5000;

/** The last view's events, and the revision at which it resumes. They outlast a visit to another page and a new login. */
let retained = null;

export async function open(main, signal, parameters) {
  const text = parameters.get("in") ?? "";
  const input = h("input", { type: "search", id: "watched", value: text, placeholder: "all keys", spellcheck: false, autocapitalize: "off" });
  const filter = boundToUrl("search", h("input", { type: "search", id: "wanted", placeholder: "in key or value", spellcheck: false, oninput: draw }));
  const viewOf = (watched) => `#/live?${new URLSearchParams({ in: watched, ...(filter.value && { search: filter.value }) })}`;
  const connection = h("div", { role: "alert" });
  const state = h("output", { className: "total" });
  const list = h("ol", { className: "events" });
  const id = JSON.stringify([api.target(), api.user(), text]);
  if (retained?.id !== id) retained = { id, events: [], start: 0, seen: 0 };
  const kept = retained;
  let { events, start, seen } = kept; // the events are oldest first, with the gaps between them
  signal.addEventListener("abort", () => Object.assign(kept, { events, start, seen }), { once: true });
  let mostShown = SHOWN;
  let resume = null;
  let pausing = null;
  const pause = button("Pause", () => {
    if (pausing) {
      resume();
      pausing = null;
    } else pausing = new Promise((resolve) => (resume = resolve));
    pause.textContent = pausing ? "Resume" : "Pause";
    tell();
  }, { "aria-pressed": null });

  main.append(
    h("h1", {}, "Live"),
    h(
      "form",
      { className: "toolbar", onsubmit: (event) => (event.preventDefault(), (location.hash = viewOf(input.value))) },
      h("label", { htmlFor: "watched" }, "Prefix"),
      input,
      h("button", { type: "submit" }, "Watch"),
      pause,
      h("label", { htmlFor: "wanted" }, "Search"),
      filter,
      button("Clear", () => ((events.length = 0), draw())),
    ),
    connection,
    state,
    list,
  );

  const problems = { watch: "", probe: "" };
  function report(source, problem) {
    if (problems[source] === problem) return;
    problems[source] = problem;
    const cause = problems.probe || problems.watch;
    fill(connection, cause && h("p", { className: "alarm" }, `Disconnected, so new events are not shown. Retrying … ${cause}`));
  }
  const tell = () => fill(state, pausing ? "Paused. New events are delivered when you resume." : `${count(seen)} events${events.length >= KEPT ? `, the last ${count(KEPT)} retained` : ""}`);
  function markGap(text) {
    events.push({ isGap: true, row: h("li", { className: "alarm" }, text) });
    draw();
  }
  const older = h("li", {}, button("Show older events", () => ((mostShown += SHOWN), draw())));
  let drawing = false;
  function draw() {
    if (drawing) return;
    drawing = true;
    requestAnimationFrame(() => {
      drawing = false;
      const wanted = filter.value.toLowerCase();
      const matching = events.filter((event) => event.isGap || !wanted || searchedText(event).includes(wanted)).reverse();
      const rows = matching.slice(0, mostShown).map((event) => (event.row ??= row(event)));
      const hidden = matching.slice(mostShown);
      const hiddenGaps = hidden.filter((event) => event.isGap).map((gap) => gap.row);
      const focused = list.contains(document.activeElement) && document.activeElement;
      fill(list, rows, hidden.length > hiddenGaps.length && older, hiddenGaps, !rows.length && h("li", { className: "empty" }, events.length ? "No matching events." : "No events yet."));
      if (focused) focused.focus({ preventScroll: true });
      tell();
    });
  }

  const prefix = unescape(text); // if it throws, the form stays for a correction
  draw();

  /** Watches from `start`, until the server ends the watch or `held` aborts. */
  async function watch(held) {
    const { revision } = await api.range(prefix || "\0", "", { count_only: true }, signal);
    // A cluster that was restored from a backup is below the revision at which the watch would resume.
    if (start > revision + 1) markGap(`The cluster went back from revision ${start - 1} to ${revision}, as after a restore. Events may have been missed or undone.`);
    if (!start || start > revision + 1) start = revision + 1;
    const next = await api.watch(prefix || "\0", prefix ? after(prefix) : "\0", start, held);
    report("watch", "");
    for (let batch = await next(); batch; batch = await next()) {
      while (pausing && !held.aborted) await Promise.race([pausing, aborted(held)]);
      if (held.aborted) return;
      if (!batch.length) continue;
      start = batch.at(-1).modified + 1;
      seen += batch.length;
      const time = `received ${new Date().toLocaleTimeString("en-GB")}`; // a server does not record when a key has changed
      for (const event of batch) events.push({ ...event, time });
      if (events.length > KEPT) events = events.filter((event, at) => event.isGap || at >= events.length - KEPT);
      draw();
    }
    report("watch", "The server has ended the watch.");
  }

  /** Resumes the watch after each interruption. Throws if the user lacks permission. */
  async function keepWatching(held) {
    probe(prefix, held, (problem) => report("probe", problem));
    while (!held.aborted) {
      try {
        await watch(held);
      } catch (error) {
        if (held.aborted) return;
        if (error.code === PERMISSION_DENIED) throw error;
        if (error.compacted) {
          markGap(`Events may have been missed: revisions ${start} to ${error.compacted - 1} were compacted before they were read.`);
          start = error.compacted;
        } else report("watch", inactive(error)?.textContent ?? error.message);
      }
      await api.pause(RETRY_MS, held);
    }
  }

  if (signal.aborted) return;
  const denied = new AbortController();
  const slot = new Slot(AbortSignal.any([signal, denied.signal]));
  try {
    while (!signal.aborted) {
      await keepWatching(slot.signal);
      if (signal.aborted || !slot.signal.aborted) continue;
      Object.assign(problems, { watch: "", probe: "" });
      fill(connection, h("p", { className: "notice" }, `Suspended, because only ${SLOTS} tabs can watch at a time. New events are delivered when you return to this one. `, button("Watch here", () => slot.claim())));
      await slot.regained();
      fill(connection);
    }
  } catch (error) {
    denied.abort();
    fill(connection);
    fill(state);
    fill(list);
    throw error;
  }
}

const aborted = (signal) => new Promise((resolve) => signal.addEventListener("abort", resolve, { once: true }));

/** Reads a key now and then, because a watch stays silent without a quorum, and while a proxy or kvorumctl reconnects. */
async function probe(prefix, signal, report) {
  for (;;) {
    await api.pause(PROBE_EVERY_MS, signal);
    if (signal.aborted) return;
    const timeout = AbortSignal.timeout(PROBE_TIMEOUT_MS);
    try {
      await api.range(prefix || "\0", "", { count_only: true }, AbortSignal.any([signal, timeout]));
      report("");
    } catch (error) {
      // The watch itself reports an inactive cluster, and a tenant over its rate limit is still connected.
      if (signal.aborted) return;
      if (inactive(error) || error.code === RESOURCE_EXHAUSTED) report("");
      else report(timeout.aborted ? "The cluster is not responding." : error.message);
    }
  }
}

const searchedText = (event) => (event.text ??= `${show(event.key)} ${decode(event.value) ?? ""}`.toLowerCase());

function row(event) {
  const what = event.kind === "delete" ? "deleted" : event.before || event.version > 1 ? "changed" : "created";
  return h(
    "li",
    { className: what },
    h("span", { className: "when" }, event.time),
    h("span", { className: "what" }, what),
    h("a", { href: link(event.key) }, h("bdi", {}, show(event.key))),
    h("small", {}, `revision ${event.modified}${event.kind === "put" ? `, ${size(event.value.length)}` : ""}`),
    event.kind === "put" && h("code", {}, abridged(event.value, SHOWN_CHARACTERS)),
  );
}
