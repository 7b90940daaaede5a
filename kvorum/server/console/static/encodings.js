// The notations in which a value can be typed. `parse` throws on invalid input, and `format` if it would alter the bytes.

import { decode, encode, fromBase64, toBase64 } from "/console/bytes.js";

/** A text field changes control characters and mixed line endings. */
export function isPlainText(value) {
  const text = decode(value);
  return text !== null && !/[\x00-\x08\x0b\x0c\x0e-\x1f]|\r(?!\n)/.test(text) && (!text.includes("\r") || !/(^|[^\r])\n/.test(text));
}

function formatText(value) {
  if (!isPlainText(value)) throw new Error("This value cannot be edited as text: a text field would alter its bytes.");
  return decode(value);
}

function parseHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) throw new Error("The value is not valid hex: write two digits for each byte, as in 00 ff.");
  return digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16)));
}

function parseBase64(text) {
  try {
    return fromBase64(text);
  } catch {
    throw new Error("The value is not valid Base64.");
  }
}

export const ENCODINGS = {
  Text: { parse: encode, format: formatText },
  Hex: { parse: parseHex, format: (value) => Array.from(value, (one) => one.charCodeAt(0).toString(16).padStart(2, "0")).join(" ") },
  Base64: { parse: parseBase64, format: toBase64 },
};
