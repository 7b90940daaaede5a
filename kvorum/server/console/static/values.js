// Renders values as text, JSON, YAML, hex or Kubernetes objects.

import { decode, toArray } from "/console/bytes.js";

const KUBERNETES = "k8s\0";
const MOST_JSON = 4_000_000;

/** The formats that apply to a value, best first: name -> render function. */
export function formatsOf(value) {
  const formats = new Map();
  const text = decode(value);
  const stored = value.startsWith(KUBERNETES) ? orNothing(() => object(value)) : undefined;
  if (stored) formats.set("Kubernetes", () => yaml(stored));
  else if (text !== null) {
    if (text.length < MOST_JSON && /^\s*[[{]/.test(text) && orNothing(() => JSON.parse(text))) {
      formats.set("JSON", () => indented(text));
      formats.set("YAML", () => yaml(tree(text)));
    }
    formats.set("Text", () => text);
  }
  formats.set("Hex", () => hex(value));
  return formats;
}

/** The result of `read`, or undefined if it throws. */
function orNothing(read) {
  try {
    return read();
  } catch {
    return undefined;
  }
}

/** Renders a value as [format, text]. Falls back to the next format if it is nested too deeply. */
export function textIn(formats, wanted) {
  const names = [...formats.keys()];
  for (const name of names.slice(names.indexOf(wanted), -1)) {
    const text = orNothing(formats.get(name));
    if (text !== undefined) return [name, text];
  }
  return [names.at(-1), formats.get(names.at(-1))()];
}

// JSON is rendered from its tokens, because JSON.parse rounds large numbers, turns 1.0 into 1, drops duplicate
// fields and reorders numeric ones.

const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^\s[\]{},:"]+/g;
const MOST_INDENTED = 40; // levels; otherwise a short value of nested brackets could exhaust memory

/** Pretty-prints valid JSON, changing only whitespace. */
function indented(text) {
  const parts = [];
  let depth = 0;
  let before = "";
  for (const [token] of text.matchAll(TOKENS)) {
    const isEnd = token === "}" || token === "]";
    const isFirst = before === "{" || before === "[";
    if (isEnd) depth--;
    if (isEnd ? !isFirst : isFirst || before === ",") parts.push("\n", "  ".repeat(Math.min(depth, MOST_INDENTED)));
    else if (before === ":") parts.push(" ");
    if (token === "{" || token === "[") depth++;
    parts.push(token);
    before = token;
  }
  return parts.join("");
}

/** An object's fields in source order: [[name, value]]. */
class Fields {
  constructor(all) {
    this.all = all;
  }
}

/** The source text of a number, true, false or null. */
class Literal {
  constructor(text) {
    this.text = text;
  }
}

/** Parses valid JSON into the input of `yaml`. */
function tree(text) {
  const tokens = text.match(TOKENS);
  let at = 0;
  const items = (end, item) => {
    const all = [];
    while (tokens[at] !== end) {
      all.push(item());
      if (tokens[at] === ",") at++;
    }
    at++;
    return all;
  };
  const field = () => {
    const name = JSON.parse(tokens[at]);
    at += 2; // also skip the colon
    return [name, value()];
  };
  const value = () => {
    const token = tokens[at++];
    if (token === "[") return items("]", value);
    if (token === "{") return new Fields(items("}", field));
    return token.startsWith('"') ? JSON.parse(token) : new Literal(token);
  };
  return value();
}

export function hex(value) {
  const lines = [];
  for (let at = 0; at < value.length; at += 16) {
    const row = value.slice(at, at + 16);
    const codes = Array.from(row, (one) => one.charCodeAt(0).toString(16).padStart(2, "0"));
    lines.push(`${at.toString(16).padStart(8, "0")}  ${codes.join(" ").padEnd(48)} ${row.replace(/[^\x20-\x7e]/g, ".")}`);
  }
  return lines.join("\n");
}

const fieldsOf = (value) => (value instanceof Fields ? value.all : Object.entries(value));

/** Lists, objects or `Fields`, strings and literals as YAML. */
function yaml(value, indent = "") {
  if (value instanceof Literal) return value.text;
  if (Array.isArray(value)) {
    if (!value.length) return "[]";
    return value.map((one) => `${indent}- ${nested(one, `${indent}  `).trimStart()}`).join("\n");
  }
  if (typeof value === "object") {
    const fields = fieldsOf(value);
    if (!fields.length) return "{}";
    return fields.map(([name, one]) => `${indent}${plain(name)}:${separated(one, indent)}`).join("\n");
  }
  if (typeof value === "string" && value.includes("\n") && !/[^\n\t\x20-\x7e\xa0-\ud7ff\ue000-\uffff]|^\s|\n\s*$/.test(value)) {
    return `|-\n${value.split("\n").map((line) => (line ? indent + line : "")).join("\n")}`;
  }
  return plain(value);
}

const isNested = (value) => typeof value === "object" && !(value instanceof Literal) && fieldsOf(value).length > 0;
const nested = (value, indent) => yaml(value, indent);
const separated = (value, indent) =>
  isNested(value) ? `\n${yaml(value, Array.isArray(value) ? indent : `${indent}  `)}` : ` ${yaml(value, `${indent}  `)}`;

function plain(text) {
  const isPlain = /^[A-Za-z_/.][\w ./@-]*$/.test(text) && !/^(true|false|null|yes|no|on|off|y|n|\.nan|\.inf)$|\s$/i.test(text);
  return isPlain ? text : JSON.stringify(text);
}

// Kubernetes stores an envelope with apiVersion, kind and the object's protobuf message. Only the metadata has
// a common schema, so other fields are shown by number.

function object(value) {
  const wrapped = message(toArray(value).subarray(KUBERNETES.length));
  const type = wrapped.get(1)?.[0];
  const head = type instanceof Uint8Array ? message(type) : new Map();
  const raw = wrapped.get(2)?.[0];
  const shown = { apiVersion: string(head.get(1)?.[0]), kind: string(head.get(2)?.[0]) };
  if (!(raw instanceof Uint8Array)) return shown;
  const fields = message(raw);
  const metadata = fields.get(1)?.[0];
  if (metadata instanceof Uint8Array) shown.metadata = metadataOf(message(metadata));
  for (const [number, values] of fields) if (number !== 1) shown[`field ${number}`] = guessed(values);
  return shown;
}

const METADATA = { 1: "name", 2: "generateName", 3: "namespace", 5: "uid", 7: "generation" };

function metadataOf(fields) {
  const shown = {};
  for (const [number, values] of fields) {
    if (METADATA[number]) shown[METADATA[number]] = values[0] instanceof Uint8Array ? string(values[0]) : integer(values[0]);
    else if (number === 8) shown.creationTimestamp = time(values[0]);
    else if (number === 11 || number === 12) shown[number === 11 ? "labels" : "annotations"] = pairs(values);
    else if (number !== 17 && number !== 4 && number !== 6) shown[`field ${number}`] = guessed(values);
  }
  return shown;
}

const integer = (number) => new Literal(String(BigInt.asIntN(64, number))); // Kubernetes uses only signed integers
const string = (bytes) => (bytes instanceof Uint8Array ? new TextDecoder().decode(bytes) : "");

function time(bytes) {
  const seconds = bytes instanceof Uint8Array ? message(bytes).get(1)?.[0] : undefined;
  return seconds === undefined ? "" : new Date(Number(seconds) * 1000).toISOString().replace(".000", "");
}

function pairs(values) {
  const shown = {};
  for (const one of values) {
    const fields = message(one);
    shown[string(fields.get(1)?.[0])] = string(fields.get(2)?.[0]);
  }
  return shown;
}

function guessed(values) {
  const all = values.map((one) => {
    if (!(one instanceof Uint8Array)) return integer(one);
    const text = decode(String.fromCharCode(...one.subarray(0, 4096)));
    if (one.length <= 4096 && text !== null && !/[\x00-\x08\x0e-\x1f]/.test(text)) return text;
    try {
      return Object.fromEntries([...message(one)].map(([number, inner]) => [`field ${number}`, guessed(inner)]));
    } catch {
      return `${one.length} bytes`;
    }
  });
  return all.length === 1 ? all[0] : all;
}

/** Parses a protobuf message: field number -> values. Throws if it is malformed. */
function message(bytes) {
  const fields = new Map();
  let at = 0;
  const varint = () => {
    let number = 0n;
    for (let shift = 0n; ; shift += 7n) {
      if (at >= bytes.length || shift > 63n) throw new Error("not a message");
      const byte = bytes[at++];
      number |= BigInt(byte & 127) << shift;
      if (byte < 128) return number;
    }
  };
  while (at < bytes.length) {
    const tag = Number(varint());
    const length = { 0: -1, 1: 8, 2: -2, 5: 4 }[tag & 7];
    if (length === undefined || tag < 8) throw new Error("not a message");
    let value;
    if (length === -1) value = varint();
    else {
      const size = length === -2 ? Number(varint()) : length;
      if (at + size > bytes.length) throw new Error("not a message");
      value = bytes.subarray(at, at + size);
      at += size;
    }
    const number = tag >>> 3;
    if (!fields.has(number)) fields.set(number, []);
    fields.get(number).push(value);
  }
  return fields;
}
