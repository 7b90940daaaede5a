// Keeps a view current by polling. A watch would hold one of the six connections that a browser's tabs share.

import * as api from "/console/api.js";
import { fill, h } from "/console/dom.js";

const IDLE_FACTOR = 10; // a costly refresh takes at most about a tenth of the time

/** Calls `refresh` while `warning` is on a visible page, and reports there when it fails. */
export async function keepCurrent(warning, everyMs, signal, refresh) {
  for (let wait = everyMs; ; ) {
    await api.pause(wait, signal);
    if (signal.aborted || !warning.isConnected) return;
    if (document.hidden) continue;
    const started = performance.now();
    try {
      await refresh();
      fill(warning);
      wait = Math.max(everyMs, IDLE_FACTOR * (performance.now() - started));
    } catch (error) {
      if (!signal.aborted) fill(warning, h("p", { className: "alarm mild" }, `This may be out of date: ${error.message}`));
    }
  }
}

/** Returns a function that runs each piece of work after the previous one, so that a refresh and a click cannot mix. */
export function oneAtATime() {
  let turn = Promise.resolve();
  return (work) => (turn = turn.then(work, work));
}
