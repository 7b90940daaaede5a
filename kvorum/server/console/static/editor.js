// Edits a value. It overwrites only a change that it has shown, and keeps unsaved text as a draft.

import * as api from "/console/api.js";
import { leaseId } from "/console/bytes.js";
import { button, fill, h, say } from "/console/dom.js";
import { draftOf } from "/console/drafts.js";
import { ENCODINGS, isPlainText } from "/console/encodings.js";
import { compared } from "/console/versions.js";

const SLOW_MS = 2000;

/** The draft is {kv, encoding, text, hasCrlf}, where `kv` is the version on which the edit began. */
export const unsavedEdit = (key) => draftOf(`edit ${key}`);

export function editor(kv, onSaved, onCancel) {
  const unsaved = unsavedEdit(kv.key);
  const formatted = (value, encoding) => ({ kv, encoding, text: ENCODINGS[encoding].format(value), hasCrlf: encoding === "Text" && value.includes("\r\n") });
  let edit = unsaved.get() ?? formatted(kv.value, isPlainText(kv.value) ? "Text" : "Hex");
  const oninput = () => unsaved.set((edit = { ...edit, text: area.value }));
  const area = h("textarea", { value: edit.text, rows: Math.min(30, Math.max(6, edit.text.split("\n").length + 1)), spellcheck: false, "aria-label": "New value", oninput });
  // A text field normalizes line endings to LF. Restore CRLF if the value used it.
  const typedValue = () => ENCODINGS[edit.encoding].parse(edit.hasCrlf ? area.value.replaceAll("\n", "\r\n") : area.value);
  const convert = () => {
    try {
      edit = formatted(typedValue(), choice.value);
    } catch (error) {
      choice.value = edit.encoding;
      say(error.message, "bad");
      return;
    }
    area.value = edit.text;
    if (unsaved.get()) unsaved.set(edit);
  };
  const choice = h("select", { "aria-label": "Edit as", onchange: convert }, Object.keys(ENCODINGS).map((name) => h("option", { selected: name === edit.encoding }, name)));
  const meanwhile = h("div", {});
  /** Saves unless the key differs from `seen`, the version that the user has seen; null stands for a deleted key. */
  const saveOver = async (seen) => {
    const value = typedValue();
    area.readOnly = true; // text that is typed during the call would not be saved
    const saving = seen ? api.update(kv.key, value, seen.modified) : api.create(kv.key, value);
    const slow = h("p", { className: "alarm mild", role: "status" }, "Saving: the server has not responded yet …");
    const timer = setTimeout(() => meanwhile.prepend(slow), SLOW_MS);
    const { done, revision } = await saving.finally(() => {
      clearTimeout(timer);
      slow.remove();
      area.readOnly = false;
    });
    const now = done ? null : await api.read(kv.key);
    if (done || now?.value === value) { // an earlier attempt may have succeeded without a response
      unsaved.discard();
      say(done ? `Saved at revision ${revision}.` : `The key already has this value, since revision ${now.modified}.`, "good");
      await onSaved();
      return;
    }
    // The second click of a double click may hit the button of a conflict that the first one has only just shown.
    const overwrite = (event) => event.detail <= 1 && saveOver(now);
    fill(meanwhile, conflict(kv, now), h("p", { className: "toolbar" }, button(now ? "Overwrite" : "Re-create", overwrite, { className: "danger" })));
  };
  return [
    unsaved.get() && h("p", { className: "notice" }, "Your unsaved edit was restored."),
    area,
    h("p", { className: "toolbar" }, button("Save", () => saveOver(kv), { className: "primary" }), button("Cancel", () => (unsaved.discard(), onCancel())), choice),
    meanwhile,
  ];
}

/** Describes how another client has changed a key during an edit. */
function conflict(edited, now) {
  if (!now) {
    const cause = edited.lease ? "this key was deleted, or its lease has ended. If you re-create it, it has no lease and never expires" : "another client deleted this key";
    return h("p", { className: "alarm" }, `Nothing was saved: ${cause}.`);
  }
  const lease = now.lease ? `It now has the lease ${leaseId(now.lease)}, which it keeps if you overwrite the value.` : "It no longer has a lease.";
  return [
    h("p", { className: "alarm" }, `Nothing was saved: another client changed this key at revision ${now.modified}. Its changes are shown below.`, now.lease !== edited.lease && ` ${lease}`),
    compared(edited.value, now.value),
  ];
}
