// The Keys page: a tree split at "/", or a list. Keys are always loaded one page at a time.

import * as api from "/console/api.js";
import { after, count, fromBase64, leaseId, read as unescape, show, size, toBase64 } from "/console/bytes.js";
import { showDeleted } from "/console/deleted.js";
import { ask, button, doing, fill, h, say } from "/console/dom.js";
import { draftOf } from "/console/drafts.js";
import { editor, unsavedEdit } from "/console/editor.js";
import { ENCODINGS } from "/console/encodings.js";
import { showHistory } from "/console/history.js";
import { keepCurrent, oneAtATime } from "/console/refresh.js";
import { boundToUrl, parameter, setParameter } from "/console/url.js";
import { textIn, formatsOf } from "/console/values.js";
import { copyButton, textOf } from "/console/versions.js";

const PAGE = 100;
const AT_ONCE = 200;
const COUNTS_AT_ONCE = 3;
const KEY_EVERY_MS = 2000;
const LIST_EVERY_MS = 5000;

export const link = (key) => `#/keys?${new URLSearchParams({ in: show(folderOf(key)), key: show(key) })}`;
const place = (prefix, view) => `#/keys?${new URLSearchParams({ in: show(prefix), ...(view && { view }) })}`;

function folderOf(key) {
  return key.slice(0, key.lastIndexOf("/", key.length - 2) + 1);
}

export async function open(main, signal, parameters) {
  const prefix = unescape(parameters.get("in") ?? "");
  let chosen = parameters.has("key") ? unescape(parameters.get("key")) : null;
  const part = unescape(parameters.get("has") ?? ""); // of the names that are searched for
  const view = part || parameters.get("view") === "list" ? "list" : "tree";
  const to = parameters.has("to") ? unescape(parameters.get("to")) : null; // range end; "" means unbounded
  const end = to === null ? (prefix ? after(prefix) : "\0") : to || "\0";
  const which =
    to === null ? `with the prefix ${show(prefix)}`
    : end === "\0" ? `from ${show(prefix)} onward`
    : `from ${show(prefix)} up to ${show(to)} (exclusive)`;
  const list = h("ul", { className: "keys" });
  const total = h("output", { className: "total" });
  const details = h("section", { className: "details", "aria-label": "Selected key", tabIndex: -1 });
  const warning = h("div", {});
  const search = h("input", { type: "search", id: "search", value: show(prefix), placeholder: "/registry/", spellcheck: false, autocapitalize: "off" });
  const rangeEnd = h("input", { type: "search", id: "range-end", value: to === null ? "" : show(end), placeholder: "optional", spellcheck: false, autocapitalize: "off" });
  const contains = h("input", { type: "search", id: "name-part", value: show(part), placeholder: "optional", spellcheck: false, autocapitalize: "off" });
  const deleted = h("div", {});
  const go = (text) => {
    const from = unescape(text);
    const narrowing = { ...(rangeEnd.value && { to: show(unescape(rangeEnd.value)) }), ...(contains.value && { has: show(unescape(contains.value)) }) };
    location.hash = rangeEnd.value || contains.value ? `#/keys?${new URLSearchParams({ in: show(from), ...narrowing, view: "list" })}` : place(from, view);
  };
  main.append(
    h("h1", {}, "Keys"),
    h(
      "form",
      { className: "toolbar", role: "search", onsubmit: (event) => (event.preventDefault(), doing(() => go(search.value))({})) },
      h("label", { htmlFor: "search" }, "Prefix or range start"),
      search,
      h("label", { htmlFor: "range-end" }, "Range end"),
      rangeEnd,
      h("label", { htmlFor: "name-part" }, "Name contains"),
      contains,
      h("button", { type: "submit" }, "Show"),
      h("span", { className: "choice" }, h("a", { href: place(prefix), "aria-current": view === "tree" ? "true" : null }, "Tree"), h("a", { href: place(prefix, "list"), "aria-current": view === "list" ? "true" : null }, "List")),
      button("New key", () => create(prefix)),
      prefix && !part && button("Delete range", () => removeAll(prefix, end, which), { className: "danger" }),
    ),
    crumbs(prefix, view),
    h("div", { className: "columns" }, h("section", { "aria-label": "Keys" }, warning, total, list, deleted), details),
  );

  let shown = new AbortController();
  signal.addEventListener("abort", () => shown.abort(), { once: true });

  /** Shows a key beside the list without reloading the list. */
  async function choose(event, key) {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return; // another tab or window
    event.preventDefault();
    const line = event.currentTarget;
    history.pushState(history.state, "", line.href);
    chosen = key;
    list.querySelector("[aria-current]")?.removeAttribute("aria-current");
    line.setAttribute("aria-current", "true");
    shown.abort();
    const { signal: chosenSignal } = (shown = new AbortController());
    try {
      await showKey(details, key, chosenSignal);
    } catch (error) {
      if (!chosenSignal.aborted) fill(details, h("p", { className: "alarm" }, error.message));
      return;
    }
    if (event.detail === 0) details.focus(); // keyboard navigation continues there
    else if (details.getBoundingClientRect().top < 0) details.scrollIntoView(); // above the list on a phone
  }

  const entries = [];
  const counts = new Map(); // folder -> the element with its number of keys
  let next = null;
  let listedAt = 0; // a revision
  let loadedPages = history.state?.pages ?? 1; // Back returns to as many
  let scanned = 0; // keys, in a search for `part`
  const inTurn = oneAtATime();
  const readPage = (from) => (part ? matchingPage(from, end, part, signal) : view === "tree" ? children(prefix, from, end, signal) : plainPage(from, end, signal));

  const listParameters = { in: show(prefix), ...(to !== null && { to: show(to) }), ...(part && { has: show(part) }), ...(view === "list" && { view }) };
  function line({ name: key, isFolder }) {
    const name = h("bdi", {}, show(view === "tree" && key !== prefix ? key.slice(prefix.lastIndexOf("/") + 1) : key));
    if (isFolder) {
      if (!counts.has(key)) counts.set(key, h("small", {}));
      return h("li", {}, h("a", { href: place(key), className: "folder" }, name), counts.get(key));
    }
    const target = `#/keys?${new URLSearchParams({ ...listParameters, key: show(key) })}`;
    return h("li", {}, h("a", { href: target, onclick: (event) => choose(event, key), "aria-current": key === chosen ? "true" : null }, name));
  }

  const more = h("li", {}, button("More", () => inTurn(loadMore)));
  const foldersOf = (some) => some.filter((one) => one.isFolder).map(({ name }) => [name, counts.get(name)]);
  function append(page) {
    entries.push(...page.entries);
    next = page.next;
    more.remove();
    list.append(...page.entries.map(line));
    if (next !== null) list.append(more);
    else if (!entries.length) list.append(h("li", { className: "empty" }, part ? "No key has this in its name." : to !== null ? "No keys in this range." : prefix ? "No keys with this prefix." : "There are no keys yet."));
  }

  async function loadMore() {
    if (next === null) return;
    const page = await readPage(next);
    if (signal.aborted) return;
    append(page);
    loadedPages += 1;
    history.replaceState({ ...history.state, pages: loadedPages }, "");
    if (part) showMatches(scanned + page.scanned);
    countFolders(foldersOf(page.entries), signal);
  }

  function showMatches(scannedKeys) {
    scanned = scannedKeys;
    fill(total, `${count(entries.length)} of ${next === null ? "" : "the first "}${count(scanned)} keys match.`, next !== null && " More searches on.");
  }

  /** Lists as many entries as are shown, and redraws them only if they differ. */
  async function relist() {
    const pages = [await readPage(prefix || "\0")];
    while (pages.length < loadedPages && pages.at(-1).next !== null) pages.push(await readPage(pages.at(-1).next));
    const [{ total: number, revision }] = pages;
    if (!listedAt || JSON.stringify([pages.flatMap((page) => page.entries), pages.at(-1).next]) !== JSON.stringify([entries, next])) {
      const focused = list.contains(document.activeElement) && document.activeElement.href;
      entries.length = 0;
      fill(list);
      pages.forEach(append);
      if (focused) [...list.querySelectorAll("a")].find((one) => one.href === focused)?.focus({ preventScroll: true });
    }
    if (part) showMatches(pages.reduce((sum, page) => sum + page.scanned, 0));
    else fill(total, `${count(number)} ${number === 1 ? "key" : "keys"}`);
    listedAt = revision;
  }

  async function refresh() {
    const { revision } = await api.range(prefix || "\0", "", { count_only: true }, signal);
    if (revision === listedAt) return;
    await inTurn(relist);
    await countFolders(foldersOf(entries), signal);
  }

  async function load() {
    await inTurn(relist);
    countFolders(foldersOf(entries), signal);
    keepCurrent(warning, LIST_EVERY_MS, signal, refresh);
    const linkTo = (key) => `#/keys?${new URLSearchParams({ ...listParameters, key: show(key), history: 1 })}`;
    const findDeleted = () => void showDeleted(deleted, { from: prefix || "\0", end, part, linkTo }, signal);
    // The search holds one of the browser's few connections, so it begins by itself only for a key that seems to be missing.
    if (chosen === null && (part || (prefix && !entries.length))) findDeleted();
    else fill(deleted, h("p", {}, button("Recently deleted", findDeleted)));
  }
  details.addEventListener("keychange", () => doing(refresh)());

  const showing = chosen === null ? fill(details, h("p", { className: "empty" }, "Select a key to see its value.")) : showKey(details, chosen, shown.signal);
  await Promise.all([load(), showing]);
}

function crumbs(prefix, view) {
  const parts = [h("li", {}, h("a", { href: place("", view) }, "all"))];
  for (let at = prefix.indexOf("/", 1); at >= 0; at = prefix.indexOf("/", at + 1)) {
    const start = parts.length > 1 ? prefix.lastIndexOf("/", at - 1) + 1 : 0;
    parts.push(h("li", {}, h("a", { href: place(prefix.slice(0, at + 1), view) }, h("bdi", {}, show(prefix.slice(start, at + 1))))));
  }
  return h("nav", { "aria-label": "Breadcrumb" }, h("ol", { className: "crumbs" }, parts));
}

async function plainPage(from, end, signal) {
  const reply = await api.range(from, end, { limit: PAGE, keys_only: true }, signal);
  return {
    entries: reply.kvs.map(({ key }) => ({ name: key, isFolder: false })),
    next: reply.more ? `${reply.kvs.at(-1).key}\0` : null,
    total: reply.count,
    revision: reply.revision,
  };
}

/** The server searches a limited number of keys for each page, so a page may be empty. */
async function matchingPage(from, end, part, signal) {
  const { keys, next, scanned, revision } = await api.query("keys", { start: toBase64(from), end: toBase64(end), part: toBase64(part) }, signal);
  return { entries: keys.map((key) => ({ name: fromBase64(key), isFolder: false })), next: next === null ? null : fromBase64(next), scanned, revision };
}

/**
 * Lists the direct children of a prefix. Folder contents are skipped, so a million keys cost one request.
 * The request limit shrinks while large folders follow each other.
 */
async function children(prefix, from, end, signal) {
  const entries = [];
  let total, revision;
  let limit = AT_ONCE;
  for (let at = from; ; ) {
    const reply = await api.range(at, end, { limit, keys_only: true }, signal);
    const before = entries.length;
    if (at === (prefix || "\0")) [total, revision] = [reply.count, reply.revision];
    let folder = null;
    for (const { key } of reply.kvs) {
      if (folder !== null && key.startsWith(folder)) continue;
      if (entries.length >= PAGE) return { entries, next: key, total, revision };
      const cut = key.indexOf("/", prefix.length + 1);
      folder = cut < 0 || cut === key.length ? null : key.slice(0, cut + 1);
      entries.push({ name: folder ?? key, isFolder: folder !== null });
      at = folder === null ? `${key}\0` : after(folder);
    }
    if (!reply.more) return { entries, next: null, total, revision };
    limit = entries.length - before > 1 ? Math.min(2 * limit, AT_ONCE) : Math.max(Math.floor(limit / 16), 2);
  }
}

function countFolders(folders, signal) {
  const waiting = [...folders];
  const work = async () => {
    for (let next = waiting.shift(); next && !signal.aborted; next = waiting.shift()) {
      const [name, number] = next;
      try {
        fill(number, count((await api.range(name, after(name), { count_only: true }, signal)).count));
      } catch {
        return; // the user left the page or lacks permission
      }
    }
  };
  return Promise.all(Array.from({ length: COUNTS_AT_ONCE }, work));
}

async function showKey(details, key, signal) {
  const kv = await api.read(key);
  if (signal.aborted) return; // another key has been selected
  const history = h("div", { className: "history" });
  const changed = h("div", {});
  const warning = h("div", {});
  const body = h("div", {});
  const unsaved = unsavedEdit(key);
  const reload = async () => {
    details.dispatchEvent(new Event("keychange"));
    if (!signal.aborted) await showKey(details, key, signal);
  };
  history.addEventListener("restored", () => doing(reload)());
  const discardAndReload = async () => {
    if (unsaved.get() && !(await ask("Discard your edit?", { text: "Reloading replaces the text that you have typed.", yes: "Discard", danger: true }))) return;
    unsaved.discard();
    await reload();
  };
  const openHistory = () => {
    setParameter("history", "1");
    return showHistory(history, key, kv, signal);
  };
  const restoreHistory = () => parameter("history") && doing(openHistory)();
  let reported = kv?.modified ?? 0;
  const tellChanges = async () => {
    const modified = (await api.range(key, "", { keys_only: true }, signal)).kvs[0]?.modified ?? 0;
    if (modified === reported || !changed.isConnected) return;
    if (kv === null && !body.hasChildNodes()) return reload();
    reported = modified;
    const text = modified ? `This key was changed at revision ${modified}. ` : "This key was deleted. ";
    fill(changed, h("p", { className: "alarm mild" }, text, button("Reload", discardAndReload)));
  };
  keepCurrent(warning, KEY_EVERY_MS, signal, tellChanges);
  if (kv === null) {
    if (unsaved.get()) fill(body, editor(unsaved.get().kv, reload, reload));
    fill(details, h("h2", {}, h("bdi", {}, show(key))), warning, changed, h("p", { className: "notice" }, "This key does not exist."), body, button("History", openHistory), history);
    restoreHistory();
    return;
  }
  const formats = formatsOf(kv.value);
  const choice = boundToUrl("as", h("select", { "aria-label": "Show as", onchange: () => draw() }, [...formats.keys()].map((name) => h("option", {}, name))));
  let text = "";
  const draw = () => {
    choice.disabled = false;
    [choice.value, text] = textIn(formats, choice.value);
    fill(body, textOf(text, choice.value === "Hex"));
  };
  const edit = () => {
    choice.disabled = true;
    if (!body.querySelector("textarea")) fill(body, editor(unsaved.get()?.kv ?? kv, reload, draw));
    body.querySelector("textarea").focus();
  };
  fill(
    details,
    h("h2", {}, h("bdi", {}, show(key))),
    warning,
    changed,
    h(
      "dl",
      {},
      fact("Size", size(kv.value.length)),
      fact("Modified", `revision ${kv.modified}`),
      fact("Created", `revision ${kv.created}`),
      fact("Version", kv.version),
      kv.lease && fact("Lease", h("a", { href: `#/leases?${new URLSearchParams({ id: kv.lease })}` }, leaseId(kv.lease)), leaseLeft(kv.lease)),
    ),
    h(
      "p",
      { className: "toolbar" },
      choice,
      button("Edit", edit),
      button("Delete", () => removeOne(kv, reload), { className: "danger" }),
      button("History", openHistory),
      copyButton(kv.value, () => (choice.value === "Hex" ? null : text)),
    ),
    body,
    history,
  );
  draw();
  if (unsaved.get()) edit();
  restoreHistory();
}

const fact = (name, ...value) => h("div", {}, h("dt", {}, name), h("dd", {}, value));

function leaseLeft(id) {
  const left = h("small", {});
  api.call("lease/timetolive", { ID: id }).then(
    ({ TTL, grantedTTL }) => fill(left, ` expires in ${TTL ?? 0} s unless renewed (TTL ${grantedTTL ?? 0} s)`),
    () => {},
  );
  return left;
}

async function removeOne(kv, reload) {
  if (!(await ask("Delete this key?", { text: show(kv.key), yes: "Delete", danger: true }))) return;
  const { done } = await api.remove(kv.key, kv.modified);
  if (done) say("Deleted.", "good");
  else say("Nothing was deleted: another client has changed the key.", "bad");
  await reload();
}

async function removeAll(prefix, end, which) {
  const found = await api.range(prefix, end, { count_only: true });
  if (!found.count) {
    say("There is nothing to delete.");
    return;
  }
  const answer = await ask(`Delete ${count(found.count)} ${found.count === 1 ? "key" : "keys"}?`, {
    text: `All keys ${which}. This cannot be undone. Type the number of keys to confirm.`,
    fields: [{ name: "number", label: "Number of keys", inputMode: "numeric", required: true }],
    yes: "Delete",
    danger: true,
  });
  if (answer === null) return;
  if (answer.number.replace(/\D/g, "") !== String(found.count)) {
    say("The number does not match: nothing was deleted.", "bad");
    return;
  }
  const { done, deleted } = await api.removeRange(prefix, end, found.revision);
  if (done) say(`${count(deleted)} deleted.`, "good");
  else say("Nothing was deleted: another client has written to this range since the keys were counted.", "bad");
  window.dispatchEvent(new HashChangeEvent("hashchange"));
}

async function create(prefix) {
  const answer = await ask("New key", {
    fields: [
      { name: "key", label: "Key", value: show(prefix), required: true, help: "\\\\ is a backslash, \\xNN any byte" },
      { name: "value", label: "Value", type: "textarea" },
      { name: "encoding", label: "Encoding", options: Object.keys(ENCODINGS), help: "Text is stored as typed, without escapes. For other bytes, use Hex or Base64." },
      { name: "ttl", label: "TTL in seconds (empty: no expiry)", type: "number", min: 1 },
    ],
    yes: "Create",
    submit: putNew,
    draft: draftOf("new key"),
  });
  if (answer === null) return;
  say("Created.", "good");
  const target = link(unescape(answer.key));
  if (location.hash === target) window.dispatchEvent(new HashChangeEvent("hashchange"));
  else location.hash = target;
}

async function putNew(answer) {
  const key = unescape(answer.key);
  const value = ENCODINGS[answer.encoding].parse(answer.value);
  const lease = answer.ttl ? (await api.call("lease/grant", { TTL: answer.ttl })).ID : "";
  try {
    if (!(await api.create(key, value, lease)).done) throw new Error("This key already exists: nothing was changed.");
  } catch (error) {
    // After an outage the key may exist, and revoking its lease would delete it.
    if (lease && !api.isOutage(error)) await api.call("lease/revoke", { ID: lease }).catch((cause) => say(`The unused lease ${leaseId(lease)} was not revoked: ${cause.message}`, "bad"));
    throw error;
  }
}
