// The Keys page: a tree split at "/", or a list. Keys are always loaded one page at a time.

import * as api from "/console/api.js";
import { after, count, decode, encode, read as unescape, show, size } from "/console/bytes.js";
import { differences } from "/console/diff.js";
import { ask, button, doing, fill, h, say } from "/console/dom.js";
import { textIn, formatsOf, hex } from "/console/values.js";

const PAGE = 100;
const AT_ONCE = 200;
const SHOWN_CHARACTERS = 200_000;
const COUNTS_AT_ONCE = 3;
const HISTORY_PAGE = 20;
const SILENCE_MS = 700;

export const link = (key) => `#/keys?${new URLSearchParams({ in: show(folderOf(key)), key: show(key) })}`;
const place = (prefix, view) => `#/keys?${new URLSearchParams({ in: show(prefix), ...(view && { view }) })}`;

function folderOf(key) {
  return key.slice(0, key.lastIndexOf("/", key.length - 2) + 1);
}

export async function open(main, signal, parameters) {
  const prefix = unescape(parameters.get("in") ?? "");
  const chosen = parameters.has("key") ? unescape(parameters.get("key")) : null;
  const view = parameters.get("view") === "list" ? "list" : "tree";
  const to = parameters.has("to") ? unescape(parameters.get("to")) : null; // range end; "" means unbounded
  const end = to === null ? (prefix ? after(prefix) : "\0") : to || "\0";
  const which =
    to === null ? `with the prefix ${show(prefix)}`
    : end === "\0" ? `from ${show(prefix)} onward`
    : `from ${show(prefix)} up to ${show(to)} (exclusive)`;
  const list = h("ul", { className: "keys" });
  const total = h("output", { className: "total" });
  const details = h("section", { className: "details", "aria-label": "Selected key", tabIndex: -1 });
  const search = h("input", { type: "search", id: "search", value: to === null ? show(prefix) : `${show(prefix)}..${show(to)}`, placeholder: "/registry/ or a..b", spellcheck: false, autocapitalize: "off" });
  const go = (text) => {
    const [from, to, ...rest] = text.split("..");
    if (to !== undefined && !rest.length && from) location.hash = `#/keys?${new URLSearchParams({ in: from, to, view: "list" })}`;
    else location.hash = place(unescape(text), view).slice(1);
  };
  main.append(
    h("h1", {}, "Keys"),
    h(
      "form",
      { className: "toolbar", role: "search", onsubmit: (event) => (event.preventDefault(), doing(() => go(search.value))({})) },
      h("label", { htmlFor: "search" }, "Prefix or range"),
      search,
      h("button", { type: "submit" }, "Show"),
      h("span", { className: "choice" }, h("a", { href: place(prefix), "aria-current": view === "tree" ? "true" : null }, "Tree"), h("a", { href: place(prefix, "list"), "aria-current": view === "list" ? "true" : null }, "List")),
      button("New key", () => create(prefix)),
      prefix && button("Delete range", () => removeAll(prefix, end, which), { className: "danger" }),
    ),
    crumbs(prefix, view),
    h("div", { className: "columns" }, h("section", { "aria-label": "Keys" }, total, list), details),
  );

  let shown = new AbortController();
  signal.addEventListener("abort", () => shown.abort(), { once: true });

  /** Shows a key beside the list without reloading the list. */
  async function choose(event, key) {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return; // another tab or window
    event.preventDefault();
    const line = event.currentTarget;
    history.pushState(null, "", line.href);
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

  const more = h("li", {});
  async function load(from) {
    more.remove();
    const page = view === "tree" ? await children(prefix, from, end, signal) : await plainPage(from, end, signal);
    if (page.total !== undefined) fill(total, `${count(page.total)} ${page.total === 1 ? "key" : "keys"}`);
    const folders = [];
    for (const entry of page.entries) {
      const name = show(entry.name.slice(view === "tree" ? prefix.length : 0)) || "(empty)";
      if (entry.isFolder) {
        const number = h("small", {});
        folders.push([entry.name, number]);
        list.append(h("li", {}, h("a", { href: place(entry.name), className: "folder" }, h("bdi", {}, name)), number));
      } else {
        const target = `#/keys?${new URLSearchParams({ ...Object.fromEntries(parameters), in: show(prefix), key: show(entry.name) })}`;
        const onclick = (event) => choose(event, entry.name);
        list.append(h("li", {}, h("a", { href: target, onclick, "aria-current": entry.name === chosen ? "true" : null }, h("bdi", {}, name))));
      }
    }
    if (page.next !== null) list.append(fill(more, button("More", () => load(page.next))));
    else if (!list.children.length) list.append(h("li", { className: "empty" }, to !== null ? "No keys in this range." : prefix ? "No keys with this prefix." : "There are no keys yet."));
    countFolders(folders, signal);
  }

  const showing = chosen === null ? fill(details, h("p", { className: "empty" }, "Select a key to see its value.")) : showKey(details, chosen, shown.signal);
  await Promise.all([load(prefix || "\0"), showing]);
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
  };
}

/**
 * Lists the direct children of a prefix. Folder contents are skipped, so a million keys cost one request.
 * The request limit shrinks while large folders follow each other.
 */
async function children(prefix, from, end, signal) {
  const entries = [];
  let total;
  let limit = AT_ONCE;
  for (let at = from; ; ) {
    const reply = await api.range(at, end, { limit, keys_only: true }, signal);
    const before = entries.length;
    if (at === (prefix || "\0")) total = reply.count;
    let folder = null;
    for (const { key } of reply.kvs) {
      if (folder !== null && key.startsWith(folder)) continue;
      if (entries.length >= PAGE) return { entries, next: key, total };
      const cut = key.indexOf("/", prefix.length + 1);
      folder = cut < 0 || cut === key.length ? null : key.slice(0, cut + 1);
      entries.push({ name: folder ?? key, isFolder: folder !== null });
      at = folder === null ? `${key}\0` : after(folder);
    }
    if (!reply.more) return { entries, next: null, total };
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
  for (let worker = 0; worker < COUNTS_AT_ONCE; worker++) work();
}

async function showKey(details, key, signal) {
  const kv = await api.read(key);
  if (signal.aborted) return; // another key has been selected
  if (kv === null) {
    fill(details, h("h2", {}, h("bdi", {}, show(key))), h("p", { className: "notice" }, "This key does not exist."), button("History", () => showHistory(history, key, null)));
    const history = h("div", {});
    details.append(history);
    return;
  }
  const history = h("div", { className: "history" });
  const changed = h("div", {});
  const formats = formatsOf(kv.value);
  const body = h("div", {});
  const choice = h("select", { "aria-label": "Show as", onchange: () => draw() }, [...formats.keys()].map((name) => h("option", {}, name)));
  let text = "";
  const draw = () => {
    [choice.value, text] = textIn(formats, choice.value);
    fill(body, textOf(text, choice.value === "Hex"));
  };
  const edit = () => {
    fill(body, editor(details, kv, () => draw(), signal));
    body.querySelector("textarea").focus();
  };
  fill(
    details,
    h("h2", {}, h("bdi", {}, show(key))),
    changed,
    h(
      "dl",
      {},
      fact("Size", size(kv.value.length)),
      fact("Modified", `revision ${kv.modified}`),
      fact("Created", `revision ${kv.created}`),
      fact("Version", kv.version),
      kv.lease && fact("Lease", h("a", { href: `#/leases?${new URLSearchParams({ id: kv.lease })}` }, BigInt(kv.lease).toString(16)), leaseLeft(kv.lease)),
    ),
    h(
      "p",
      { className: "toolbar" },
      choice,
      button("Edit", edit, isEditable(kv.value) ? {} : { disabled: true, title: "This value cannot be edited here: a text field would alter its bytes." }),
      button("Delete", () => removeOne(details, kv, signal), { className: "danger" }),
      button("History", () => showHistory(history, key, kv)),
      navigator.clipboard && button("Copy", async () => (await navigator.clipboard.writeText(text), say("Copied."))),
    ),
    body,
    history,
  );
  draw();
  tellChanges(changed, details, kv, signal);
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

function textOf(text, isHex) {
  const whole = h("pre", { className: isHex ? "hex" : "" }, text.slice(0, SHOWN_CHARACTERS));
  if (text.length <= SHOWN_CHARACTERS) return text ? whole : h("p", { className: "empty" }, "The value is empty.");
  const rest = button(`Show all ${count(text.length)} characters`, () => {
    whole.textContent = text;
    rest.remove();
  });
  return [whole, rest];
}

/** Shows a notice when another client changes the selected key. */
async function tellChanges(changed, details, kv, signal) {
  const stop = new AbortController();
  signal.addEventListener("abort", () => stop.abort(), { once: true });
  try {
    const next = await api.watch(kv.key, "", kv.modified + 1, stop.signal);
    for (let events = await next(); events; events = await next()) {
      if (!events.length) continue;
      if (!changed.isConnected) break;
      const last = events.at(-1);
      const text = last.kind === "delete" ? "This key was deleted" : "This key was changed";
      fill(changed, h("p", { className: "alarm mild" }, `${text} at revision ${last.modified}. `, button("Reload", () => showKey(details, kv.key, signal))));
    }
  } catch {
    // A conflicting write is rejected even without the watch.
  }
  stop.abort();
}

/** A text field changes control characters and mixed line endings. */
function isEditable(value) {
  const text = decode(value);
  return text !== null && !/[\x00-\x08\x0b\x0c\x0e-\x1f]|\r(?!\n)/.test(text) && (!text.includes("\r") || !/(^|[^\r])\n/.test(text));
}

function editor(details, kv, leave, signal) {
  const text = decode(kv.value);
  const area = h("textarea", { value: text, rows: Math.min(30, Math.max(6, text.split("\n").length + 1)), spellcheck: false, "aria-label": "New value" });
  const meanwhile = h("div", {});
  // A text field normalizes line endings to LF. Restore CRLF if the value used it.
  const back = text.includes("\r\n") ? (value) => value.replaceAll("\n", "\r\n") : (value) => value;
  /** Saves unless the key differs from `seen`, the version that the user has seen; null stands for a deleted key. */
  const saveOver = async (seen) => {
    const value = encode(back(area.value));
    const { done, revision } = await (seen ? api.update(kv.key, value, seen.modified) : api.create(kv.key, value));
    if (done) {
      say(`Saved at revision ${revision}.`, "good");
      await showKey(details, kv.key, signal);
      return;
    }
    const now = await api.read(kv.key);
    // The second click of a double click may hit the button of a conflict that the first one has only just shown.
    const overwrite = (event) => event.detail <= 1 && saveOver(now);
    fill(meanwhile, conflict(kv, now), h("p", { className: "toolbar" }, button(now ? "Overwrite" : "Re-create", overwrite, { className: "danger" })));
  };
  return [area, h("p", { className: "toolbar" }, button("Save", () => saveOver(kv), { className: "primary" }), button("Cancel", leave)), meanwhile];
}

/** Describes how another client has changed a key during an edit. */
function conflict(edited, now) {
  if (!now) {
    const cause = edited.lease ? "this key was deleted, or its lease has ended. If you re-create it, it has no lease and never expires" : "another client deleted this key";
    return h("p", { className: "alarm" }, `Nothing was saved: ${cause}.`);
  }
  const lease = now.lease ? `It now has the lease ${BigInt(now.lease).toString(16)}, which it keeps if you overwrite the value.` : "It no longer has a lease.";
  const text = decode(now.value);
  return [
    h("p", { className: "alarm" }, `Nothing was saved: another client changed this key at revision ${now.modified}. Its changes are shown below.`, now.lease !== edited.lease && ` ${lease}`),
    text === null ? differences(hex(edited.value), hex(now.value)) : differences(decode(edited.value), text),
  ];
}

async function removeOne(details, kv, signal) {
  if (!(await ask("Delete this key?", { text: show(kv.key), yes: "Delete", danger: true }))) return;
  const { done } = await api.remove(kv.key, kv.modified);
  if (done) say("Deleted.", "good");
  else say("Nothing was deleted: another client has changed the key.", "bad");
  await showKey(details, kv.key, signal);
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
      { name: "ttl", label: "TTL in seconds (empty: no expiry)", type: "number", min: 1 },
    ],
    yes: "Create",
  });
  if (answer === null) return;
  const key = unescape(answer.key);
  const lease = answer.ttl ? (await api.call("lease/grant", { TTL: answer.ttl })).ID : "";
  const { done } = await api.create(key, encode(answer.value), lease);
  if (!done) {
    if (lease) await api.call("lease/revoke", { ID: lease });
    throw new Error("This key already exists: nothing was changed.");
  }
  say("Created.", "good");
  location.hash = link(key).slice(1);
}

/** Lists the versions of a key with their diffs, newest first. */
async function showHistory(place, key, newest) {
  const list = h("ol", { className: "versions" });
  fill(place, h("h3", {}, "History"), list);
  let kv = newest ?? (await lastBefore(key));
  if (kv === null) {
    list.append(h("li", { className: "empty" }, "No history: the key never existed, or its history was compacted."));
    return;
  }
  const more = h("li", {});
  const step = async () => {
    more.remove();
    for (let shown = 0; kv !== null; shown++) {
      if (shown === HISTORY_PAGE) {
        list.append(fill(more, button("Older", step)));
        return;
      }
      let before = null;
      let end = kv.version === 1 ? "created" : "";
      if (!end) {
        try {
          before = await api.read(key, kv.modified - 1);
        } catch (error) {
          if (!/compacted/.test(error.message)) throw error;
          end = "older versions were compacted";
        }
      }
      const [old, now] = [before ? decode(before.value) : "", decode(kv.value)];
      list.append(
        h(
          "li",
          {},
          h("p", {}, h("strong", {}, `Revision ${kv.modified}`), ` version ${kv.version}, ${size(kv.value.length)}${end && `; ${end}`}`),
          old === null || now === null ? h("p", { className: "empty" }, "Binary value.") : differences(old, now),
        ),
      );
      kv = before;
    }
  };
  await step();
}

/** Finds the last version of a deleted key by watching its retained history. */
async function lastBefore(key) {
  const stop = new AbortController();
  let last = null;
  const silence = () => new Promise((resolve) => setTimeout(resolve, SILENCE_MS, null));
  for (let start = 1; ; ) {
    try {
      const next = await api.watch(key, "", start, stop.signal);
      for (let events = await Promise.race([next(), silence()]); events; events = await Promise.race([next(), silence()])) {
        for (const event of events) last = event.kind === "put" ? event : (event.before ?? last);
      }
      stop.abort();
      return last;
    } catch (error) {
      if (!(error.compacted > start)) throw error;
      start = error.compacted;
    }
  }
}
