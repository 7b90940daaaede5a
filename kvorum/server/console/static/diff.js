// Shows the lines in which two values differ. A long line is cut down to the region that has changed.

import { count } from "/console/bytes.js";
import { h } from "/console/dom.js";
import { difference } from "/console/values.js";

const LONG_LINE = 400;
const CONTEXT = 80;
const LONG_REGION = 1000;
const CLASSES = { "+": "added", "-": "removed", " ": "" };

export function differences(before, now) {
  const lines = difference(before, now);
  if (lines === null) return h("p", { className: "empty" }, "Too long to compare.");
  if (lines.every(([sign]) => sign === " ")) return h("p", { className: "empty" }, "No difference.");
  const shown = lines.map(([sign, line], index) => h("span", { className: CLASSES[sign] }, `${sign} `, line.length > LONG_LINE ? excerpt(lines, index) : line, "\n"));
  return h("pre", { className: "difference" }, shown);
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
  if (end - start <= CONTEXT) return text;
  if (splitsCharacter(text, start)) start++;
  if (splitsCharacter(text, end)) end--;
  const cut = h("button", { type: "button", className: "link cut", onclick: () => cut.replaceWith(text.slice(start, end)) }, `[… ${count(end - start)} ${description} …]`);
  return [text.slice(0, start), cut, text.slice(end)];
}
