// Calls to the server, a member or a proxy, as JSON; keys and values are strings with one character a byte (see bytes.js).

import { after, fromBase64, toBase64 } from "/console/bytes.js";

const TOKEN = "kvorum-token";
const USER = "kvorum-user";
const MOST_TRIES = 6;
const NEEDS_LOGIN = /user name is empty|invalid auth token|revision (of auth store|in header) is old|no namespace is served/;

export class ApiError extends Error {
  constructor(code, text) {
    super(text);
    this.code = code;
  }
}

/** Set by the app: called when the server wants a login, with what it says of the one there was. */
export const on = { login: () => {} };

export const user = () => sessionStorage.getItem(USER);

/** What a refused call says; `token` is the one that it was made with. */
async function refused(reply, token) {
  let text = await reply.text();
  let code = reply.status;
  try {
    const said = JSON.parse(text);
    text = said.message ?? said.error ?? text;
    code = said.code ?? code;
  } catch {
    // plain text, as the pages answer
  }
  return checkLogin(new ApiError(code, text.trim() || `HTTP ${reply.status}`), token);
}

/** Returns the error, and shows the login form if it means that `token` is missing or no longer valid. */
function checkLogin(error, token) {
  if (NEEDS_LOGIN.test(error.message) && token === sessionStorage.getItem(TOKEN)) {
    const before = user();
    signOut();
    on.login(before ? `${before}: ${error.message}` : "");
  }
  return error;
}

/** The reply to a request that was granted; else throws an ApiError. */
async function ask(path, options) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = { "Content-Type": "application/json", ...(token && { Authorization: token }) };
  for (let tries = 1; ; tries++) {
    let reply;
    try {
      reply = await fetch(path, { headers, ...options });
    } catch (error) {
      if (error.name === "AbortError") throw error;
      throw new ApiError(14, "The server does not answer.");
    }
    if (reply.ok) return reply;
    const error = await refused(reply, token);
    // A tenant may make so many calls a second. What is over that was not done, and may be done a little later.
    if (tries === MOST_TRIES || !/over its limit: requests_per_second/.test(error.message)) throw error;
    await pause(tries * 500, options.signal);
  }
}

const send = (path, request, signal) => ask(`/v3/${path}`, { method: "POST", body: JSON.stringify(request), signal });

/** Waits; ends at once when the page is left. */
export function pause(ms, signal) {
  return new Promise((resolve) => {
    const timer = setTimeout(resolve, ms);
    signal?.addEventListener("abort", () => (clearTimeout(timer), resolve()), { once: true });
  });
}

/** One call: the path below /v3/, and the request as the API has it. */
export async function call(path, request = {}, signal = undefined) {
  return (await send(path, request, signal)).json();
}

/** What the console's own pages tell. */
export async function get(path, signal = undefined) {
  return (await ask(`/console/api/${path}`, { signal })).json();
}

export async function signIn(name, password) {
  const { token } = await call("auth/authenticate", { name, password });
  sessionStorage.setItem(TOKEN, token);
  sessionStorage.setItem(USER, name);
}

export function signOut() {
  sessionStorage.removeItem(TOKEN);
  sessionStorage.removeItem(USER);
}

function keyValue(kv) {
  return {
    key: fromBase64(kv.key),
    value: fromBase64(kv.value),
    created: Number(kv.create_revision ?? 0),
    modified: Number(kv.mod_revision ?? 0),
    version: Number(kv.version ?? 0),
    lease: kv.lease && kv.lease !== "0" ? kv.lease : "",
  };
}

/** Keys of a range [key, end); an empty end is the key alone. */
export async function range(key, end, options = {}, signal = undefined) {
  const request = { key: toBase64(key || "\0"), ...options };
  if (end) request.range_end = toBase64(end);
  const reply = await call("kv/range", request, signal);
  return {
    revision: Number(reply.header.revision),
    kvs: (reply.kvs ?? []).map(keyValue),
    count: Number(reply.count ?? 0),
    more: !!reply.more,
  };
}

export const rangeOf = (prefix) => [prefix || "\0", prefix ? after(prefix) : "\0"];

/** The key as it is now, or as it was at a revision; null if there was none. */
export async function read(key, revision = 0) {
  const { kvs } = await range(key, "", revision ? { revision } : {});
  return kvs[0] ?? null;
}

/** Puts a value unless somebody else has changed the key since: `modified` is the revision that was shown, 0 for none. */
export async function put(key, value, modified, lease = "") {
  const operation = { key: toBase64(key), value: toBase64(value), ...(lease && { lease }) };
  return guarded(key, modified, { request_put: operation });
}

export async function remove(key, modified) {
  return guarded(key, modified, { request_delete_range: { key: toBase64(key) } });
}

/** Deletes a range unless something in it was put after this revision. */
export async function removeRange(key, end, revision) {
  const range = { key: toBase64(key), range_end: toBase64(end) };
  const reply = await call("kv/txn", {
    compare: [{ ...range, target: "MOD", result: "LESS", mod_revision: revision + 1 }],
    success: [{ request_delete_range: range }],
  });
  return { done: !!reply.succeeded, deleted: Number(reply.responses?.[0]?.response_delete_range?.deleted ?? 0) };
}

async function guarded(key, modified, operation) {
  const reply = await call("kv/txn", {
    compare: [{ key: toBase64(key), target: "MOD", result: "EQUAL", mod_revision: modified }],
    success: [operation],
  });
  return { done: !!reply.succeeded, revision: Number(reply.header.revision) };
}

/**
 * Watches a range. `next()` gives the next replies' events, or null at the end: who does not ask for more holds the
 * stream up, and nothing is lost.
 */
export async function watch(key, end, start, signal) {
  const create = { key: toBase64(key || "\0"), prev_kv: true, ...(start && { start_revision: start }) };
  if (end) create.range_end = toBase64(end);
  const token = sessionStorage.getItem(TOKEN);
  const reply = await send("watch", { create_request: create }, signal);
  const reader = reply.body.pipeThrough(new TextDecoderStream()).getReader();
  const parts = [];
  return async () => {
    for (;;) {
      const { value, done } = await reader.read();
      if (done) return null;
      const end = value.lastIndexOf("\n");
      if (end < 0) {
        parts.push(value);
        continue;
      }
      const lines = (parts.join("") + value.slice(0, end)).split("\n");
      parts.length = 0;
      parts.push(value.slice(end + 1));
      const replies = lines.filter(Boolean).map((line) => JSON.parse(line));
      const failed = replies.find((one) => one.error);
      if (failed) throw checkLogin(new ApiError(failed.error.code ?? failed.error.grpc_code, failed.error.message), token);
      const results = replies.map((one) => one.result);
      const ended = results.find((one) => one.canceled);
      if (ended) {
        const compacted = Number(ended.compact_revision ?? 0);
        const error = new ApiError(11, ended.cancel_reason || (compacted ? `history was compacted up to revision ${compacted}` : "the watch has ended"));
        error.compacted = compacted;
        throw checkLogin(error, token);
      }
      return results.flatMap((one) =>
        (one.events ?? []).map((event) => ({
          kind: event.type === "DELETE" ? "delete" : "put",
          ...keyValue(event.kv),
          before: event.prev_kv ? keyValue(event.prev_kv) : null,
        })),
      );
    }
  };
}
