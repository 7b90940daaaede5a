// Typed text that has not been saved. It outlasts a visit to another view and a new login, and stays in memory only.

import * as api from "/console/api.js";

const drafts = new Map();

/** The current user's draft of this name, in the current cluster and keyspace. */
export function draftOf(name) {
  const id = JSON.stringify([...api.target(), api.user(), name]);
  return { get: () => drafts.get(id), set: (draft) => drafts.set(id, draft), discard: () => drafts.delete(id) };
}

window.addEventListener("beforeunload", (event) => {
  if (drafts.size) event.preventDefault();
});
