// JSON calls to a member or proxy. Keys and values are binary strings (see bytes.js).

import { after, fromBase64, toBase64 } from "/console/bytes.js";

const OPERATOR_TOKEN = "kvorum-token";
const SECRET = "kvorum-console-secret";
const MOST_TRIES = 6;
const WRITE_TIMEOUT_MS = 60_000;
const DEADLINE_EXCEEDED = 4;
const UNAVAILABLE = 14;
const NEEDS_LOGIN = /user name is empty|invalid auth token|revision (of auth store|in header) is old|operator's valid token|no namespace is served/;
const LOGIN_REJECTED = /authentication failed, invalid user ID or password/;
// All of a tenant's limits have one gRPC code, so only the text from kvorum/base/tenancy/limit_errors.py names this one.
const OVER_REQUEST_RATE = /over its limit: requests_per_second/;
// From a member, and from kvorum/ctl/console/pinned.py.
const REPLACED_KEYSPACE = /no keyspace has this ID and epoch|the keyspace has another ID or epoch/;

export class ApiError extends Error {
  constructor(code, text) {
    super(text);
    this.code = code;
  }
}

/** Whether the server or the cluster has failed to respond. A write may then have been applied. */
export const isOutage = (error) => error.code === UNAVAILABLE || error.code === DEADLINE_EXCEEDED;

/** Set by the app. Called when the server requires a login, with the reason why the previous one is invalid. */
export const on = { login: () => {} };

/**
 * The keyspace that an operator has switched into; "" for the default one. It is part of the URL, and switching loads
 * another document, so no view, dialog or call in flight can reach another keyspace than the one that it was made for.
 */
export const keyspace = new URLSearchParams(location.search).get("keyspace") ?? "";

/** The keyspace's ID and epoch, so that no call reaches a later one of that name; "" until an operator has looked it up. */
let keyspacePrefix = "";

/** A keyspace has a login of its own, after the operator's. */
export const logsInToKeyspace = () => !!keyspacePrefix;
const tokenKey = () => OPERATOR_TOKEN + keyspacePrefix;
const userKey = () => `kvorum-user${keyspacePrefix}`;

/** Set if `kvorumctl console` serves the pages, which then have no login: {user, keyspace, notice, scope}. */
export const local = document.documentElement.dataset.served === "kvorumctl" ? {} : null;

export const user = () => (local ? local.user : sessionStorage.getItem(userKey()));

/** The cluster and keyspace that calls reach. Each run of `kvorumctl console` may serve others at the same address. */
export const target = () => [local?.scope, keyspace, keyspacePrefix.split(".")[0]];

/** The secret of the run for which this document has drawn its view. */
let secret = null;

/**
 * Moves a secret from the URL to the tab's storage. A cookie would also be sent to this host's other ports. Returns
 * whether the run has changed, which it may also have while this document was in the back/forward cache.
 */
export function takeSecret() {
  if (!local) return false;
  const pasted = /^#secret=([\w-]+)/.exec(location.hash)?.[1];
  if (pasted) {
    sessionStorage.clear();
    sessionStorage.setItem(SECRET, pasted);
    history.replaceState(null, "", location.pathname + location.search);
  } else if (secret === sessionStorage.getItem(SECRET)) {
    return false;
  }
  secret = sessionStorage.getItem(SECRET);
  keyspacePrefix = "";
  return true;
}

export function enterKeyspace(name) {
  location.assign(`?${new URLSearchParams({ keyspace: name })}#/keys`);
}

/** Logs out of the keyspace, and returns the URL of a page outside it. */
export function leaveKeyspace(fragment) {
  if (keyspacePrefix) signOut();
  return location.pathname + fragment;
}

/** Prepares calls to the URL's keyspace. Throws if this console cannot reach it. */
export async function findKeyspace(signal) {
  const name = keyspace || local?.keyspace;
  if (!name || keyspacePrefix) return;
  const isReachable = local?.keyspace ? name === local.keyspace : document.documentElement.dataset.served === "member";
  if (!isReachable) throw new Error(`This console cannot switch to the keyspace ${name}.`);
  if (local) {
    keyspacePrefix = await get(`keyspace-prefix?${new URLSearchParams({ name })}`, signal);
    return;
  }
  for (let page = { more: true, keyspaces: [{ id: "0" }] }; page.more; ) {
    page = await get(`keyspaces?after=${page.keyspaces.at(-1).id}`, signal);
    const found = page.keyspaces.find((one) => one.name === keyspace && one.state === "active");
    if (found) {
      keyspacePrefix = `/ks/${found.id}.${found.epoch}`;
      return;
    }
  }
  throw new Error(`This cluster has no active keyspace ${keyspace}.`);
}

/** Whether the pages show a whole keyspace. A prefix tenant cannot list leases or users. */
export async function hasOwnKeyspace(signal) {
  if (local?.notice) return call("lease/leases", {}, signal).then(() => true, () => false); // the usage is not available
  if (document.documentElement.dataset.served !== "tenants") return true;
  const use = await get("use", signal);
  return use.tenant === null || !!use.keyspace;
}

/** The error of a rejected call that was made with `token`. */
async function refused(reply, token) {
  let text = await reply.text();
  let code = reply.status;
  try {
    const said = JSON.parse(text);
    text = said.message ?? said.error ?? text;
    code = said.code ?? code;
  } catch {
    // other HTTP endpoints respond in plain text
  }
  return checkLogin(new ApiError(code, text.trim() || `HTTP ${reply.status}`), token);
}

/** Returns the error, and shows the login form if it means that `token` is missing or no longer valid. */
function checkLogin(error, token) {
  if (keyspacePrefix && REPLACED_KEYSPACE.test(error.message)) {
    error.message = `The keyspace ${keyspace || local.keyspace} was deleted, restored or moved after this page was loaded. Copy any unsaved text, and reload the page.`;
    return error;
  }
  if (local) {
    const name = keyspace || local.keyspace;
    if (LOGIN_REJECTED.test(error.message)) error.message = `The login of kvorumctl console was rejected (${error.message}). The user's password may have changed: restart the command with the current one.`;
    else if (NEEDS_LOGIN.test(error.message)) error.message += `. Restart kvorumctl console with ${name ? `--keyspace=${name} and --keyspace-user` : "--user or a user's certificate"}.`;
    return error;
  }
  if (keyspacePrefix && /operator's valid token/.test(error.message)) {
    signOut();
    keyspacePrefix = "";
    token = sessionStorage.getItem(OPERATOR_TOKEN);
  }
  if (NEEDS_LOGIN.test(error.message) && token === sessionStorage.getItem(tokenKey())) {
    const before = user();
    signOut();
    on.login(before ? `${before}: ${error.message}` : "");
  }
  return error;
}

/** Returns a successful response, or throws an ApiError. */
async function ask(path, options, isInKeyspace = !!keyspace) {
  const token = sessionStorage.getItem(isInKeyspace ? tokenKey() : OPERATOR_TOKEN);
  const headers = { "Content-Type": "application/json", ...(token && { Authorization: token }) };
  if (local) {
    headers[SECRET] = secret ?? "";
    if (isInKeyspace) headers["Grpc-Metadata-Keyspace"] = keyspace;
    if (keyspacePrefix) headers["Grpc-Metadata-Kvorum-Keyspace"] = keyspacePrefix;
  } else if (isInKeyspace) {
    if (!keyspacePrefix) throw new ApiError(16, "The operator must log in again.");
    const operatorToken = sessionStorage.getItem(OPERATOR_TOKEN);
    path = `/console/api/keyspace${path}`;
    headers["Grpc-Metadata-Kvorum-Keyspace"] = keyspacePrefix;
    if (operatorToken) headers["Grpc-Metadata-Kvorum-Operator-Token"] = operatorToken;
  } else if (path.startsWith("/v3/") && document.documentElement.dataset.served === "member") {
    path = `/console/api${path}`; // with authentication, a member's /v3/ rejects a certificate that has a common name
  }
  for (let tries = 1; ; tries++) {
    let reply;
    try {
      reply = await fetch(path, { headers, ...options });
    } catch (error) {
      if (error.name === "AbortError" || error.name === "TimeoutError") throw error;
      throw new ApiError(14, local ? "kvorumctl console is not responding. Start it again with the same --port, and paste the URL that it prints into this tab, which keeps your unsaved text." : "The server is not responding.");
    }
    if (reply.ok) return reply;
    const error = await refused(reply, token);
    // A call over the tenant's rate limit was not executed, so it is safe to retry.
    if (tries === MOST_TRIES || !OVER_REQUEST_RATE.test(error.message)) throw error;
    await pause(tries * 500, options.signal);
  }
}

const send = (path, request, signal) => ask(`/v3/${path}`, { method: "POST", body: JSON.stringify(request), signal });

/** Sleeps, but returns immediately when the user leaves the page. */
export function pause(ms, signal) {
  return new Promise((resolve) => {
    if (signal?.aborted) return resolve();
    const finish = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", finish);
      resolve();
    };
    const timer = setTimeout(finish, ms);
    signal?.addEventListener("abort", finish);
  });
}

/** Makes a unary call to a path under /v3/. */
export async function call(path, request = {}, signal = undefined) {
  return (await send(path, request, signal)).json();
}

/** Fetches one of the console's own endpoints. They belong to no keyspace. */
export async function get(path, signal = undefined) {
  return (await ask(`/console/api/${path}`, { signal }, false)).json();
}

/** Runs one of the server's queries (queries.py), with the permissions and in the keyspace of the page's other calls. */
export async function query(name, parameters, signal = undefined) {
  return (await sendQuery(name, parameters, signal)).json();
}

function sendQuery(name, parameters, signal) {
  const path = `/query/${name}?${new URLSearchParams(parameters)}`;
  return ask(keyspace && !local ? path : `/console/api${path}`, { signal });
}

/** The names whose certificates the keyspace rejects. Only the cluster's root can read them, at a member. */
export const revokedNames = (signal) => get(`query/revoked-names?${new URLSearchParams({ keyspace })}`, signal);

export async function signIn(name, password) {
  const reply = await ask("/v3/auth/authenticate", { method: "POST", body: JSON.stringify({ name, password }) }, logsInToKeyspace());
  const { token } = await reply.json();
  sessionStorage.setItem(tokenKey(), token);
  sessionStorage.setItem(userKey(), name);
}

export const lacksPassword = (error) => /no password user/.test(error.message);

export function signOut() {
  sessionStorage.removeItem(tokenKey());
  sessionStorage.removeItem(userKey());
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

/** Reads the range [key, end), or a single key if `end` is empty. */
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

/** Reads a key, optionally at a revision. Returns null if it does not exist. */
export async function read(key, revision = 0) {
  const { kvs } = await range(key, "", revision ? { revision } : {});
  return kvs[0] ?? null;
}

/** Creates a key, unless it exists. */
export async function create(key, value, lease = "") {
  return guarded(key, 0, { request_put: { key: toBase64(key), value: toBase64(value), ...(lease && { lease }) } });
}

/** Replaces a key's value and keeps its lease, if its mod revision still equals `modified`. */
export async function update(key, value, modified) {
  return guarded(key, modified, { request_put: { key: toBase64(key), value: toBase64(value), ignore_lease: true } });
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
  const request = { compare: [{ key: toBase64(key), target: "MOD", result: "EQUAL", mod_revision: modified }], success: [operation] };
  try {
    const reply = await call("kv/txn", request, AbortSignal.timeout(WRITE_TIMEOUT_MS));
    return { done: !!reply.succeeded, revision: Number(reply.header.revision) };
  } catch (error) {
    if (error.name !== "TimeoutError") throw error;
    throw new ApiError(DEADLINE_EXCEEDED, `The server has not responded for ${WRITE_TIMEOUT_MS / 1000} s. The write may have been applied, and it is safe to repeat.`);
  }
}

/**
 * Watches a range. `next()` returns the next events, or null at the end. Not calling it applies backpressure,
 * so no event is lost.
 */
export async function watch(key, end, start, signal) {
  const create = { key: toBase64(key || "\0"), prev_kv: true, ...(start && { start_revision: start }) };
  if (end) create.range_end = toBase64(end);
  const token = sessionStorage.getItem(tokenKey());
  const next = watchResponses(await send("watch", { create_request: create }, signal), token);
  return async () => (await next())?.flatMap(eventsOf) ?? null;
}

/**
 * Replays the deletions in a range from the revision `start`. `next()` returns {events, reached}, or null at the end.
 * No deletion up to the revision `reached` follows; it is 0 if the responses do not show one.
 */
export async function deletions(key, end, start, signal) {
  const token = sessionStorage.getItem(tokenKey());
  const next = watchResponses(await sendQuery("deletions", { start: toBase64(key), end: toBase64(end), revision: start }, signal), token);
  return async () => {
    const results = await next();
    if (results === null) return null;
    const events = results.flatMap(eventsOf);
    const progress = results.findLast((one) => !one.created && !one.events?.length);
    return { events, reached: Math.max(events.at(-1)?.modified ?? 0, Number(progress?.header?.revision ?? 0)) };
  };
}

function eventsOf(result) {
  return (result.events ?? []).map((event) => ({
    kind: event.type === "DELETE" ? "delete" : "put",
    ...keyValue(event.kv),
    before: event.prev_kv ? keyValue(event.prev_kv) : null,
  }));
}

/** Returns a function that reads the next responses of a watch that was opened with `token`, or null at the end. */
function watchResponses(reply, token) {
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
        const error = new ApiError(11, ended.cancel_reason || (compacted ? `history was compacted up to revision ${compacted}` : "the watch was canceled"));
        error.compacted = compacted;
        throw checkLogin(error, token);
      }
      return results;
    }
  };
}
