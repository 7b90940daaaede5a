// A key's history: its versions with their differences, and its deletions, newest first.

import * as api from "/console/api.js";
import { decode, size } from "/console/bytes.js";
import { button, doing, fill, h } from "/console/dom.js";
import { hex } from "/console/values.js";
import { compared, copyButton, restore, textOf } from "/console/versions.js";

const PAGE = 20;
const SILENCE_MS = 1500;
const LAST_SILENCE_MS = 60_000;

/** `newest` is the current version, or null if the key does not exist. After a restore, `place` gets the event "restored". */
export async function showHistory(place, key, newest, signal) {
  const [progress, found] = [h("p", { role: "status" }), h("div", {})];
  fill(place, h("h3", {}, "History"), !newest && progress, found);
  if (newest) return timelineIn(found, key, signal).showVersions(newest);
  doing(() => showLastDeletion(progress, found, key, signal))(); // It may last a minute, for which no button should wait.
}

const extent = (compacted) => (compacted ? `since revision ${compacted}; older changes were compacted` : "in the whole history");

/** Shows each deletion as the newest so far, and says how far the search has got. */
async function showLastDeletion(progress, found, key, signal) {
  const { revision } = await api.range(key, "", { count_only: true }, signal);
  fill(progress, "Searching the history…");
  let state = "";
  for await (const { deleted, compacted, reached } of searchDeletions(key, Infinity, signal)) {
    if (!found.isConnected) return;
    state = reached ? `The search has reached revision ${reached} of ${Math.max(reached, revision)}.` : `So far, the server has reported no deletion ${extent(compacted)}.`;
    fill(progress, reached < revision && `${state} A later deletion will appear here if the server finds one.`);
    // Each result gets elements of its own, so that a search for an earlier deletion cannot add to a later result.
    if (deleted) await timelineIn(found, key, signal).showDeletion(deleted);
    else fill(found);
    if (deleted >= revision) return;
  }
  fill(progress, `${state} The server has reported nothing more for ${LAST_SILENCE_MS / 1000} s. `, button("Look again", () => showLastDeletion(progress, found, key, signal)));
}

/** Replaces the content of `place` with an empty list of versions. Returns the functions that extend it. */
function timelineIn(place, key, signal) {
  const list = h("ol", { className: "versions" });
  const foot = h("p", {});
  fill(place, list, foot);

  async function showVersions(kv) {
    for (let shown = 0; shown < PAGE; shown++) {
      const before = kv.version === 1 ? null : await versionBefore(key, kv.modified);
      list.append(version(kv, before));
      if (kv.version === 1) return fill(foot, "The key was created here. ", button("Look for an earlier deletion", () => showEarlierDeletion(kv.modified)));
      if (!before) return fill(foot, "The history ends here: older versions were compacted.");
      kv = before;
      fill(foot, button("Older", () => showVersions(before)));
    }
  }

  async function showDeletion(deleted) {
    list.append(h("li", {}, h("p", {}, h("strong", {}, `Revision ${deleted}`), " deleted")));
    const before = await versionBefore(key, deleted);
    return before ? showVersions(before) : fill(foot, "The history ends here: older versions were compacted.");
  }

  async function showEarlierDeletion(below) {
    for await (const { deleted, compacted } of searchDeletions(key, below, signal)) {
      await (deleted ? showDeletion(deleted) : fill(foot, `The history ends here: there is no earlier deletion ${extent(compacted)}.`));
    }
  }

  return { showVersions, showDeletion };
}

/** Returns null if it was compacted. */
async function versionBefore(key, revision) {
  try {
    return await api.read(key, revision - 1);
  } catch (error) {
    if (!/compacted/.test(error.message)) throw error;
    return null;
  }
}

function version(kv, before) {
  const body = h("div", {}, compared(before?.value ?? "", kv.value));
  const text = decode(kv.value);
  let isWhole = false;
  const toggle = button("Whole value", () => {
    isWhole = !isWhole;
    fill(toggle, isWhole ? "Differences" : "Whole value");
    fill(body, isWhole ? textOf(text ?? hex(kv.value), text === null) : compared(before?.value ?? "", kv.value));
  });
  const restoreThis = async () => (await restore(kv)) && body.dispatchEvent(new Event("restored", { bubbles: true }));
  return h(
    "li",
    {},
    h("p", {}, h("strong", {}, `Revision ${kv.modified}`), ` version ${kv.version}, ${size(kv.value.length)}`, kv.version === 1 && "; created"),
    h("p", { className: "toolbar" }, toggle, copyButton(kv.value, () => text, { "aria-label": `Copy revision ${kv.modified}` }), button("Restore", restoreThis, { "aria-label": `Restore revision ${kv.modified}` })),
    body,
  );
}

/**
 * Watches the retained history of a key up to revision `below`, and yields {deleted, compacted, reached}.
 * These are revisions, or 0. A key that does not exist has no event at `below` to wait for, and a server does
 * not say how far it has read. So each silence yields a provisional result, and only a long one ends the search.
 */
async function* searchDeletions(key, below, signal) {
  let found = { deleted: 0, compacted: 0, reached: 0 };
  const stop = new AbortController();
  const stopped = AbortSignal.any([signal, stop.signal]);
  try {
    while (found.compacted < below) {
      try {
        const next = await api.watch(key, "", found.compacted || 1, stopped);
        for (;;) {
          const reading = next();
          let events = await (below === Infinity ? Promise.race([reading, api.pause(SILENCE_MS)]) : reading);
          if (events === undefined) {
            yield found;
            events = await Promise.race([reading, api.pause(LAST_SILENCE_MS, stopped)]);
          }
          if (events === undefined) return;
          if (events === null) throw new Error("The connection was lost while the history was read.");
          for (const event of events) {
            if (event.modified >= below) return yield found;
            found = { ...found, reached: event.modified, deleted: event.kind === "delete" ? event.modified : 0 };
          }
        }
      } catch (error) {
        if (signal.aborted) return;
        if (!(error.compacted > found.compacted)) throw error;
        found = { ...found, deleted: 0, compacted: error.compacted };
      }
    }
    yield found;
  } finally {
    stop.abort();
  }
}
