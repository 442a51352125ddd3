// Compares two values line by line, in their most readable format.

import { hexDump, readableText } from "./formats.js";
import { count, h, shown, textOf } from "./show.js";

const CONTEXT_LINES = 3;
/** Maximum size of the table for the longest common subsequence. Beyond it, the differing part is
 * shown as removed and added as a whole. */
const TABLE_CELLS_MAX = 4_000_000;
const LINES_SHOWN = 1000;
const LINE_CHARS_SHOWN = 2000;

/** Returns an element with the differences. `names` describes the two values. */
export function differences(before, after, names) {
  if (before.length === after.length && before.every((byte, at) => byte === after[at]))
    return h("p", { class: "note" }, "The values are equal.");
  // Formatting can hide a difference, such as one in the white space of JSON.
  let texts;
  for (const format of [readableText, textOf, hexDump]) {
    texts = [format(before), format(after)];
    if (!texts.includes(undefined) && texts[0] !== texts[1]) break;
  }
  const edits = diffLines(...texts.map((text) => (text ? text.split("\n") : [])));
  const legend = h(
    "p",
    { class: "legend" },
    h("span", { class: "removed" }, `− ${names[0]}`),
    h("span", { class: "added" }, `+ ${names[1]}`),
  );
  const properties = { class: "diff", tabindex: "0", role: "group", "aria-label": "Differences" };
  return h("div", {}, legend, h("div", properties, drawEdits(edits)));
}

/** Returns the lengths of the common start and the common end of two lists or strings. */
function commonEnds(one, other) {
  const shorter = Math.min(one.length, other.length);
  let [start, end] = [0, 0];
  while (start < shorter && one[start] === other[start]) start++;
  while (end < shorter - start && one.at(-1 - end) === other.at(-1 - end)) end++;
  return [start, end];
}

/** Returns `[sign, line]` for each line. The sign is "-", "+", or " " for a common line. */
function diffLines(before, after) {
  const [start, end] = commonEnds(before, after);
  const [old, next] = [before, after].map((lines) => lines.slice(start, lines.length - end));
  const signed = (sign, lines) => lines.map((line) => [sign, line]);
  const middle = [];
  let [row, column] = [0, 0];
  if (old.length * next.length <= TABLE_CELLS_MAX) {
    const width = next.length + 1;
    const common = new Uint16Array((old.length + 1) * width);
    for (let i = old.length - 1; i >= 0; i--) {
      for (let j = next.length - 1, at = i * width + j; j >= 0; j--, at--) {
        common[at] =
          old[i] === next[j]
            ? common[at + width + 1] + 1
            : Math.max(common[at + width], common[at + 1]);
      }
    }
    while (row < old.length && column < next.length) {
      const at = row * width + column;
      if (old[row] === next[column]) {
        middle.push([" ", old[row++]]);
        column++;
      } else if (common[at + width] >= common[at + 1]) middle.push(["-", old[row++]]);
      else middle.push(["+", next[column++]]);
    }
  }
  return signed(" ", before.slice(0, start)).concat(
    middle,
    signed("-", old.slice(row)),
    signed("+", next.slice(column)),
    signed(" ", before.slice(before.length - end)),
  );
}

/** Pairs the lines of each block that is replaced by as many lines. Returns the other line of a
 * pair by the position of an edit. */
function pairLines(edits) {
  const partners = new Map();
  const signs = edits.map(([sign]) => sign).join("");
  for (const { 1: removed, 2: added, index } of signs.matchAll(/(-+)(\+*)/g)) {
    if (removed.length !== added.length) continue;
    for (let at = index; at < index + removed.length; at++)
      partners.set(at, edits[at + added.length][1]).set(at + added.length, edits[at][1]);
  }
  return partners;
}

function drawEdits(edits) {
  const [rows, partners] = [[], pairLines(edits)];
  let skipped = 0;
  const note = (text) => rows.push(h("div", { class: "skipped" }, text));
  const noteSkipped = () => skipped && note(`unchanged lines: ${count(skipped)}`);
  for (const [at, [sign, line]] of edits.entries()) {
    const near = edits.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1);
    if (near.every(([other]) => other === " ")) {
      skipped++;
      continue;
    }
    noteSkipped();
    skipped = 0;
    if (rows.length >= LINES_SHOWN) {
      note(`lines not shown: ${count(edits.length - at)}`);
      break;
    }
    const other = partners.get(at);
    const kind = { "-": "removed", "+": "added" }[sign];
    rows.push(h("div", { class: kind }, `${sign} `, other ? marked(line, other) : text(line)));
  }
  noteSkipped();
  return rows;
}

function text(line) {
  const cut = line.length > LINE_CHARS_SHOWN ? `${line.slice(0, LINE_CHARS_SHOWN)} …` : line;
  return cut && shown(new TextEncoder().encode(cut), false);
}

/** Marks the part of a line that differs from the line that it replaces. */
function marked(line, other) {
  const chars = [...line];
  const [start, end] = commonEnds(chars, [...other]);
  const part = (from, to) => text(chars.slice(from, to).join(""));
  const first = Math.max(0, start - LINE_CHARS_SHOWN / 10);
  const last = chars.length - end;
  return [first > 0 && "… ", part(first, start), h("mark", {}, part(start, last)), part(last)];
}
