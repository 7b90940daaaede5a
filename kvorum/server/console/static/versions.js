// Shows, copies and restores one version of a key.

import * as api from "/console/api.js";
import { count, decode, show } from "/console/bytes.js";
import { differences } from "/console/diff.js";
import { ask, button, h, say } from "/console/dom.js";
import { ENCODINGS } from "/console/encodings.js";
import { hex } from "/console/values.js";

const SHOWN_CHARACTERS = 200_000;

/** The differences of two values, in hex if either is binary. */
export function compared(before, after) {
  const texts = [before, after].map(decode);
  return differences(...(texts.includes(null) ? [before, after].map(hex) : texts));
}

export function textOf(text, isHex) {
  const whole = h("pre", { className: isHex ? "hex" : "" }, text.slice(0, SHOWN_CHARACTERS));
  if (text.length <= SHOWN_CHARACTERS) return text ? whole : h("p", { className: "empty" }, "The value is empty.");
  const rest = button(`Show all ${count(text.length)} characters`, () => {
    whole.textContent = text;
    rest.remove();
  });
  return [whole, rest];
}

/** Copies `textOrNull()`, or for null the value in the notation of the editor's Hex. Only HTTPS and localhost have a clipboard. */
export function copyButton(value, textOrNull, given = {}) {
  const copy = async () => {
    const text = textOrNull();
    await navigator.clipboard.writeText(text ?? ENCODINGS.Hex.format(value));
    say(text === null ? "Copied as hex." : "Copied.");
  };
  return navigator.clipboard && button("Copy", copy, given);
}

/** Asks, and then writes the value of `old` as a new version, unless the key has changed meanwhile. Returns whether it wrote. */
export async function restore(old) {
  const now = await api.read(old.key);
  if (now?.value === old.value) {
    say("The key already has this value.");
    return false;
  }
  const lease = now ? now.lease && " It keeps its current lease." : old.lease && " It had a lease, but will have none, and never expire.";
  const text = `${show(old.key)} ${now ? "is overwritten as shown below" : "is created again"}.${lease}`;
  if (!(await ask(`Restore the value of revision ${old.modified}?`, { text, before: now && compared(now.value, old.value), yes: "Restore" }))) return false;
  const { done, revision } = await (now ? api.update(old.key, old.value, now.modified) : api.create(old.key, old.value));
  if (!done) throw new Error("Nothing was restored: the key has changed meanwhile. Try again to see how.");
  say(`Restored at revision ${revision}.`, "good");
  return true;
}
