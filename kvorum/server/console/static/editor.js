// Edits a value. It overwrites only a change that it has shown, and keeps unsaved text as a draft.

import * as api from "/console/api.js";
import { decode } from "/console/bytes.js";
import { differences } from "/console/diff.js";
import { button, fill, h, say } from "/console/dom.js";
import { draftOf } from "/console/drafts.js";
import { ENCODINGS, isPlainText } from "/console/encodings.js";
import { hex } from "/console/values.js";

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
    const { done, revision } = await saving.finally(() => (area.readOnly = false));
    if (done) {
      unsaved.discard();
      say(`Saved at revision ${revision}.`, "good");
      await onSaved();
      return;
    }
    const now = await api.read(kv.key);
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
  const lease = now.lease ? `It now has the lease ${BigInt(now.lease).toString(16)}, which it keeps if you overwrite the value.` : "It no longer has a lease.";
  const values = [edited.value, now.value];
  const texts = values.map(decode);
  return [
    h("p", { className: "alarm" }, `Nothing was saved: another client changed this key at revision ${now.modified}. Its changes are shown below.`, now.lease !== edited.lease && ` ${lease}`),
    differences(...(texts.includes(null) ? values.map(hex) : texts)),
  ];
}
