// Keys and values are binary strings (one character per byte), so they compare, slice and concatenate as in etcd.

const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const CONTROL = /[\u0000-\u001f\u007f-\u00a0\u2000-\u200f\u2028-\u202f\u205f-\u2069\u3000\ufeff]|^ | $/gu;

export const fromBase64 = (text) => atob(text ?? "");
export const toBase64 = (bytes) => btoa(bytes);

/** Encodes text as UTF-8. */
export function encode(text) {
  let bytes = "";
  const all = new TextEncoder().encode(text);
  for (let at = 0; at < all.length; at += 8192) bytes += String.fromCharCode(...all.subarray(at, at + 8192));
  return bytes;
}

export function toArray(bytes) {
  const all = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at++) all[at] = bytes.charCodeAt(at);
  return all;
}

/** Decodes UTF-8. Returns null if it is invalid. */
export function decode(bytes) {
  try {
    return strict.decode(toArray(bytes));
  } catch {
    return null;
  }
}

const hex = (character, digits) => character.charCodeAt(0).toString(16).padStart(digits, "0");
const byte = (character) => `\\x${hex(character, 2)}`;
const unseen = (character) => (character < "\x80" ? byte(character) : `\\u${hex(character, 4)}`);

/** Renders a key on one line, escaping invisible and bidirectional control characters, and a space at either end. */
export function show(bytes) {
  const text = decode(bytes);
  if (text === null) return bytes.replaceAll("\\", "\\\\").replace(/[^\x20-\x7e]|^ | $/g, byte);
  return text.replaceAll("\\", "\\\\").replace(CONTROL, unseen);
}

/** The inverse of `show`. Throws on an invalid escape. */
export function read(text) {
  let bytes = "";
  let at = 0;
  for (const match of text.matchAll(/\\(?:x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|(.?))/gsu)) {
    bytes += encode(text.slice(at, match.index));
    if (match[1]) bytes += String.fromCharCode(parseInt(match[1], 16));
    else if (match[2]) bytes += encode(String.fromCharCode(parseInt(match[2], 16)));
    else if (match[3] === "\\") bytes += "\\";
    else throw new Error(`“\\${match[3] ?? ""}” is not a valid escape: use \\\\ for a backslash, \\xNN for a byte`);
    at = match.index + match[0].length;
  }
  return bytes + encode(text.slice(at));
}

/** The range end for a prefix. */
export function after(prefix) {
  for (let at = prefix.length - 1; at >= 0; at--) {
    const code = prefix.charCodeAt(at);
    if (code < 255) return prefix.slice(0, at) + String.fromCharCode(code + 1);
  }
  return "\0";
}

export const size = (count) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  let number = Number(count);
  while (number >= 1024 && unit < units.length - 1) [number, unit] = [number / 1024, unit + 1];
  return `${unit && number < 100 ? number.toFixed(1) : Math.round(number)} ${units[unit]}`;
};

/** A lease's decimal ID as kvorumctl prints it. */
export const leaseId = (id) => (BigInt(id) < 0n ? `-${(-BigInt(id)).toString(16).padStart(15, "0")}` : BigInt(id).toString(16).padStart(16, "0"));

export const count = (number) => Number(number).toLocaleString("en").replaceAll(",", "\u202f");

export const lasting = (seconds) =>
  seconds < 60 ? `${Math.round(seconds)} s` : seconds < 5400 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;

export const rate = (number) => (number < 10 ? number.toFixed(1) : count(Math.round(number)));
