// Shows the lines in which two values differ. A long line is cut down to the region that has changed.

import { count } from "/console/bytes.js";
import { fill, h } from "/console/dom.js";

const LONG_LINE = 400;
const CONTEXT = 80;
const LONG_REGION = 1000;
const CONTEXT_LINES = 3;
const BATCH_LINES = 200;
const MAX_EDITS = 2000; // with more, the whole changed region is shown as removed and added
const INVISIBLE = /(?! )[\p{Cc}\p{Cf}\p{Z}\p{Default_Ignorable_Code_Point}]/gu;
const NAMES = { "\r": "CR", "\t": "tab", "\ufeff": "BOM" };
const CLASSES = { "+": "added", "-": "removed", " ": "" };

export function differences(before, now) {
  if (before === now) return h("p", { className: "empty" }, "No difference.");
  const lines = compare(before.split("\n"), now.split("\n"));
  const shown = [];
  for (let [start, end] = [0, 0]; start < lines.length; start = end) {
    while (end < lines.length && lines[end][0] === lines[start][0]) end++;
    shown.push(lines[start][0] === " " ? unchanged(lines, start, end) : batch(lines, start, end));
  }
  return h("pre", { className: "difference" }, shown);
}

/** All lines of both texts as [sign, line], with the sign "-", "+" or " ". */
function compare(old, fresh) {
  let head = 0;
  while (head < old.length && head < fresh.length && old[head] === fresh[head]) head++;
  let tail = 0;
  while (tail < old.length - head && tail < fresh.length - head && old.at(-1 - tail) === fresh.at(-1 - tail)) tail++;
  const [removed, added] = [old.slice(head, old.length - tail), fresh.slice(head, fresh.length - tail)];
  const middle = fewestEdits(removed, added) ?? signed("-", removed).concat(signed("+", added));
  return signed(" ", old.slice(0, head)).concat(middle, signed(" ", old.slice(old.length - tail)));
}

const signed = (sign, lines) => lines.map((line) => [sign, line]);

/** Myers's algorithm, whose cost grows with the number of edits. Returns null if there are more than MAX_EDITS. */
function fewestEdits(old, fresh) {
  // For each number of added lines, the path that gets furthest with the current number of edits.
  let paths = [];
  for (let edits = 0; edits <= MAX_EDITS; edits++) {
    const longer = [];
    for (let added = 0; added <= edits; added++) {
      const [toRemove, toAdd] = [paths[added], paths[added - 1]];
      let path = { x: 0, y: 0 };
      if (toAdd && (!toRemove || toAdd.x > toRemove.x)) path = { x: toAdd.x, y: toAdd.y + 1, sign: "+", before: toAdd };
      else if (toRemove) path = { x: toRemove.x + 1, y: toRemove.y, sign: "-", before: toRemove };
      while (path.x < old.length && path.y < fresh.length && old[path.x] === fresh[path.y]) [path.x, path.y] = [path.x + 1, path.y + 1];
      if (path.x === old.length && path.y === fresh.length) return linesOf(path, old, fresh);
      longer.push(path);
    }
    paths = longer;
  }
  return null;
}

/** Each step of a path is one edit, followed by the common lines up to `x` in the old text and `y` in the new one. */
function linesOf(path, old, fresh) {
  const steps = [];
  for (; path.before; path = path.before) {
    const { x, y } = path.before;
    if (path.sign === "-") steps.push([["-", old[x]], ...signed(" ", old.slice(x + 1, path.x))]);
    else steps.push([["+", fresh[y]], ...signed(" ", old.slice(x, path.x))]);
  }
  return signed(" ", old.slice(0, path.x)).concat(steps.reverse().flat());
}

/** A run of unchanged lines, of which only those next to a change are shown at first. */
function unchanged(lines, start, end) {
  const [from, to] = [start ? start + CONTEXT_LINES : start, end < lines.length ? end - CONTEXT_LINES : end];
  if (from >= to) return batch(lines, start, end);
  return [batch(lines, start, from), start > 0 && end < lines.length && folded(lines, from, to), batch(lines, to, end)];
}

/** The first of some lines with one sign, and a button for the others. */
function batch(lines, start, end) {
  const last = Math.min(end, start + BATCH_LINES);
  const shown = lines.slice(start, last).map(([sign, line], offset) => {
    const text = line.length > LONG_LINE ? excerpt(lines, start + offset) : visible(line).replace(/ $/, "⟨space⟩");
    return h("span", { className: CLASSES[sign] }, `${sign} `, text, "\n");
  });
  return [shown, last < end && folded(lines, last, end)];
}

function folded(lines, start, end) {
  const kind = CLASSES[lines[start][0]];
  const onclick = () => row.replaceWith(fill(document.createDocumentFragment(), batch(lines, start, end)));
  const row = h("span", { className: kind }, h("button", { type: "button", className: "link cut", onclick }, `[… ${count(end - start)} more ${kind || "unchanged"} lines …]`));
  return row;
}

/** Names the characters that have no glyph, or look like a space. */
function visible(text) {
  return text.replace(INVISIBLE, (one) => `⟨${NAMES[one] ?? `U+${one.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}`}⟩`);
}

/** A long line's changed region, with some context on both sides. */
function excerpt(lines, index) {
  const [sign, line] = lines[index];
  if (sign === " ") return shortened(line, CONTEXT, CONTEXT, "unchanged characters");
  const { head, tail } = closestMatch(line, counterparts(lines, index));
  const region = line.slice(head, line.length - tail);
  return [
    shortened(line.slice(0, head), 0, CONTEXT, "unchanged characters"),
    h("mark", {}, shortened(region, LONG_REGION / 2, LONG_REGION / 2, "characters that may differ")),
    shortened(line.slice(line.length - tail), CONTEXT, 0, "unchanged characters"),
  ];
}

/** The lines of the opposite sign in the same run of changed lines. */
function counterparts(lines, index) {
  let [start, end] = [index, index];
  while (start > 0 && lines[start - 1][0] !== " ") start--;
  while (end < lines.length && lines[end][0] !== " ") end++;
  return lines.slice(start, end).filter(([sign]) => sign !== lines[index][0]).map(([, line]) => line);
}

/** The lengths of the start and the end that a line shares with the most similar of the others. */
function closestMatch(line, others) {
  let best = { head: 0, tail: 0 };
  for (const other of others) {
    const shorter = Math.min(line.length, other.length);
    let [head, tail] = [0, 0];
    while (head < shorter && line[head] === other[head]) head++;
    while (head + tail < shorter && line.at(-1 - tail) === other.at(-1 - tail)) tail++;
    if (splitsCharacter(line, head)) head--;
    if (splitsCharacter(line, line.length - tail)) tail--;
    if (head + tail > best.head + best.tail) best = { head, tail };
  }
  return best;
}

const splitsCharacter = (text, offset) => /[\udc00-\udfff]/.test(text.charAt(offset));

/** Keeps both ends of a text, and replaces the rest with a button that shows it. */
function shortened(text, headLength, tailLength, description) {
  let [start, end] = [headLength, text.length - tailLength];
  if (end - start <= CONTEXT) return visible(text);
  if (splitsCharacter(text, start)) start++;
  if (splitsCharacter(text, end)) end--;
  const cut = h("button", { type: "button", className: "link cut", onclick: () => cut.replaceWith(visible(text.slice(start, end))) }, `[… ${count(end - start)} ${description} …]`);
  return [visible(text.slice(0, start)), cut, visible(text.slice(end))];
}
