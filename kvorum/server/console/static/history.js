// A key's history: its versions with their differences, and its deletions, newest first.

import * as api from "/console/api.js";
import { decode, size } from "/console/bytes.js";
import { differences } from "/console/diff.js";
import { button, fill, h } from "/console/dom.js";
import { hex } from "/console/values.js";

const PAGE = 20;
const SILENCE_MS = 1500;

/** `newest` is the current version, or null if the key does not exist. */
export async function showHistory(place, key, newest, signal) {
  const list = h("ol", { className: "versions" });
  const foot = h("p", {});
  fill(place, h("h3", {}, "History"), list, foot);

  async function showVersions(kv) {
    for (let shown = 0; shown < PAGE; shown++) {
      const before = kv.version === 1 ? null : await versionBefore(key, kv.modified);
      list.append(version(kv, before));
      if (kv.version === 1) return fill(foot, "The key was created here. ", button("Look for an earlier deletion", () => showDeletion(kv.modified)));
      if (!before) return fill(foot, "The history ends here: older versions were compacted.");
      kv = before;
      fill(foot, button("Older", () => showVersions(before)));
    }
  }

  async function showDeletion(below) {
    const { deleted, compacted } = await lastDeletion(key, below, signal);
    if (!deleted) {
      const extent = compacted ? `since revision ${compacted}; older changes were compacted` : "in the whole history";
      if (below === Infinity) return fill(foot, `The server has reported no deletion ${extent}. A busy one may need longer. `, button("Look again", () => showDeletion(below)));
      return fill(foot, `The history ends here: there is no earlier deletion ${extent}.`);
    }
    list.append(h("li", {}, h("p", {}, h("strong", {}, `Revision ${deleted}`), " deleted")));
    const before = await versionBefore(key, deleted);
    return before ? showVersions(before) : fill(foot, "The history ends here: older versions were compacted.");
  }

  await (newest ? showVersions(newest) : showDeletion(Infinity));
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
  const values = [before?.value ?? "", kv.value];
  const texts = values.map(decode);
  return h(
    "li",
    {},
    h("p", {}, h("strong", {}, `Revision ${kv.modified}`), ` version ${kv.version}, ${size(kv.value.length)}`, kv.version === 1 && "; created"),
    differences(...(texts.includes(null) ? values.map(hex) : texts)),
  );
}

/**
 * Watches the retained history for the key's last deletion before it was created at revision `below`. A key that does
 * not exist has no such event to wait for, so silence ends the search. Returns {deleted, compacted}: revisions, or 0.
 */
async function lastDeletion(key, below, signal) {
  const found = { deleted: 0, compacted: 0 };
  const stop = new AbortController();
  try {
    while (found.compacted < below) {
      try {
        const next = await api.watch(key, "", found.compacted || 1, AbortSignal.any([signal, stop.signal]));
        for (;;) {
          const events = await (below === Infinity ? Promise.race([next(), api.pause(SILENCE_MS)]) : next());
          if (events === undefined) return found;
          if (events === null) throw new Error("The connection was lost while the history was read.");
          for (const event of events) {
            if (event.modified >= below) return found;
            if (event.kind === "delete") found.deleted = event.modified;
          }
        }
      } catch (error) {
        if (!(error.compacted > found.compacted)) throw error;
        Object.assign(found, { deleted: 0, compacted: error.compacted });
      }
    }
    return found;
  } finally {
    stop.abort();
  }
}
