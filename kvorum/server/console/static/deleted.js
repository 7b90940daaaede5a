// Lists the recently deleted keys of a range. It replays their deletions, as `kvorumctl watch --rev` does.

import * as api from "/console/api.js";
import { count, show } from "/console/bytes.js";
import { button, fill, h } from "/console/dom.js";

const FIRST_REVISIONS = 100_000;
const MAX_LISTED = 200;
const SILENCE_MS = 10_000;
const LAST_SILENCE_MS = 60_000; // the search holds one of the browser's few connections
const UNCONFIRMED = "The server has not confirmed that it has read the whole history, which etcd before 3.5.8 never does.";

const folded = (bytes) => bytes.replace(/[A-Z]/g, (letter) => letter.toLowerCase());

/** Lists the keys from `from` to `end` whose name has `part`. `linkTo` gives the URL of a key's history. */
export async function showDeleted(place, search, signal, revisions = FIRST_REVISIONS) {
  const { from, end, part, linkTo } = search;
  const progress = h("p", { role: "status" }, "Searching the history…");
  const list = h("ul", { className: "deleted-keys" });
  fill(place, h("h2", {}, "Recently deleted"), progress, list);
  const deletions = new Map(); // key -> revision, oldest first
  let hasDropped = false;
  let start = 1;
  let isCompacted = false;

  function add(events) {
    const matching = events.filter(({ key }) => folded(key).includes(folded(part)));
    if (!matching.length) return;
    hasDropped ||= matching.length > MAX_LISTED;
    for (const { key, modified } of matching.slice(-MAX_LISTED)) {
      deletions.delete(key);
      deletions.set(key, modified);
    }
    for (const key of [...deletions.keys()].slice(0, -MAX_LISTED)) {
      deletions.delete(key);
      hasDropped = true;
    }
    fill(list, [...deletions].reverse().map(([key, revision]) => h("li", {}, h("a", { href: linkTo(key) }, h("bdi", {}, show(key))), " ", h("small", {}, `deleted at revision ${revision}`))));
  }

  /** Returns when the server has confirmed that no deletion up to the search's revision is missing. */
  async function replay() {
    const stop = new AbortController();
    const stopped = AbortSignal.any([signal, stop.signal]);
    try {
      const next = await api.deletions(from, end, start, stopped);
      for (;;) {
        const reading = next();
        let found = await Promise.race([reading, api.pause(SILENCE_MS, stopped)]);
        if (found === undefined) {
          fill(progress, `Still searching, so deletions may be missing. ${UNCONFIRMED}`);
          found = await Promise.race([reading, api.pause(LAST_SILENCE_MS - SILENCE_MS, stopped)]);
        }
        if (found === undefined) throw new Error(UNCONFIRMED);
        if (found === null) throw new Error("The connection was lost while the history was read.");
        add(found.events);
        if (found.reached >= search.revision) return;
        if (found.reached) fill(progress, `Searching the history… It has passed revision ${found.reached} of ${search.revision}.`);
      }
    } finally {
      stop.abort();
    }
  }

  const again = (text, further) => button(text, () => void showDeleted(place, search, signal, further));
  try {
    search.revision = (await api.range(from, "", { count_only: true }, signal)).revision;
    start = Math.max(1, search.revision - revisions);
    for (;;) {
      try {
        await replay();
        break;
      } catch (error) {
        if (!(error.compacted > start)) throw error;
        start = error.compacted;
        isCompacted = true;
      }
    }
  } catch (error) {
    if (!signal.aborted) fill(progress, `The search is incomplete: ${error.message} `, again("Look again", revisions), " ", start > 1 && !isCompacted && again("Look further back", 10 * revisions));
    return;
  }
  fill(
    progress,
    `${deletions.size ? "These were" : "None was"} deleted in revisions ${start} to ${search.revision}${isCompacted ? "; older changes were compacted" : ""}. `,
    hasDropped && `Only the last ${count(MAX_LISTED)} are listed: narrow the search, or restore many keys with kvorumctl revert. `,
    start > 1 && !isCompacted ? again("Look further back", 10 * revisions) : again("Look again", revisions),
  );
}
