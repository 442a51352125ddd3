// Shows a value as text, JSON, YAML, protobuf fields, hex or base64, one part at a time.

import { formatJson, formatYaml, hexDump } from "./formats.js";
import { decodeKubernetes, describeKubernetes } from "./kubernetes.js";
import { decodeUnknown } from "./protobuf.js";
import {
  base64Of,
  button,
  download,
  h,
  hexOf,
  shown,
  shownText,
  size,
  textOf,
  wholeCharacters,
} from "./show.js";

const FIRST_BYTES = 16 << 10;
const MORE_BYTES = 128 << 10;
const STRING = /"(?:[^"\\\n]|\\.)*"/.source;
const YAML_NAME = /(?<=^[ -]{0,80})[\w/][^\s"]{0,300}(?=:(?: |$))/.source;
const LITERAL = /(?<= )(?:-?\d[\d.eE+-]*|true|false|null)(?=,?$)/.source;
/** Names, strings and other literals of formatted JSON and YAML, in this order of groups. */
const TOKENS = new RegExp(`(${STRING}(?=:)|${YAML_NAME})|(${STRING})|(${LITERAL})`, "gm");
/** Maximum length of a line with colors, which limits the time that `TOKENS` takes. */
const COLORED_LINE_MAX = 2000;

/** Returns an element with a value and buttons to change its format, copy it and save it. */
export function valueView(bytes, name) {
  const object = decodeKubernetes(bytes);
  const ways = waysOf(bytes, object);
  const place = h("div", { class: "value" });
  const names = ways.map((way) => button(way.name, () => show(way)));
  const copy = button("Copy", () => copied(chosen.copy(), copy));
  let chosen;
  const show = (way) => {
    chosen = way;
    names.forEach((one, at) => one.setAttribute("aria-pressed", String(ways[at] === way)));
    copy.hidden = !way.copy;
    place.replaceChildren(inParts(way));
  };
  show(ways[0]);
  const group = { class: "segments", role: "group", "aria-label": "Format of the value" };
  const length = h("span", { class: "quiet grow" }, size(bytes.length));
  const save = button("Download", () => download([bytes], name));
  const description = describeKubernetes(bytes, object);
  return h(
    "div",
    {},
    description && h("p", { class: "note" }, shownText(description)),
    h("div", { class: "tools" }, h("div", group, names), length, copy, save),
    place,
  );
}

/** Returns the available formats. Each has a length, functions that cut and draw a part, and one
 * that returns the text to copy. */
function waysOf(bytes, object) {
  const text = textOf(bytes);
  const plain = {
    name: "Text",
    length: bytes.length,
    cut: (at) => wholeCharacters(bytes, at),
    draw: (from, to) => shown(bytes.subarray(from, to), false),
    // The clipboard holds only text, and some systems cut it off at a zero byte.
    copy: text !== undefined && !text.includes("\0") ? () => text : undefined,
  };
  const hex = {
    name: "Hex",
    length: bytes.length,
    cut: (at) => at,
    copy: () => hexOf(bytes),
    draw: (from, to) => hexDump(bytes.subarray(from, to), from),
  };
  const base64 = {
    name: "Base64",
    length: bytes.length,
    cut: (at) => at - (at % 3),
    copy: () => base64Of(bytes),
    draw: (from, to) => base64Of(bytes.subarray(from, to)),
  };
  const json = object ? JSON.stringify(object, undefined, 2) : text && formatJson(text);
  const isBinary = text === undefined || /[\0-\x08\x0e-\x1a]/.test(text);
  const fields = !object && isBinary && decodeUnknown(bytes);
  return [
    object && written("YAML", formatYaml(object)),
    json && written("JSON", json),
    fields && written("Protobuf", formatYaml(fields).replace(/^([ -]*)"(\d+)":/gm, "$1$2:")),
    ...(text === undefined ? [hex, plain] : [plain, hex]),
    base64,
  ].filter(Boolean);
}

/** Adds colors to the text nodes of an element. */
function colored(element) {
  for (const node of [...element.childNodes]) {
    if (node.nodeType !== Node.TEXT_NODE) continue;
    const parts = document.createDocumentFragment();
    for (const line of node.data.split(/^/m)) {
      let end = 0;
      for (const match of line.length > COLORED_LINE_MAX ? [] : line.matchAll(TOKENS)) {
        const kind = match[1] ? "token-name" : match[2] ? "token-string" : "token-literal";
        parts.append(line.slice(end, match.index), h("span", { class: kind }, match[0]));
        end = match.index + match[0].length;
      }
      parts.append(line.slice(end));
    }
    node.replaceWith(parts);
  }
  return element;
}

function written(name, text) {
  const bytes = new TextEncoder().encode(text);
  return {
    name,
    length: bytes.length,
    cut: (at) => wholeCharacters(bytes, at),
    copy: () => text,
    draw: (from, to) => colored(shown(bytes.subarray(from, to), false)),
  };
}

function inParts(way) {
  const body = h("pre", {
    class: way.name.toLowerCase(),
    tabindex: "0",
    role: "group",
    "aria-label": `The value as ${way.name}`,
  });
  let end = 0;
  const more = button("", () => add(MORE_BYTES));
  const add = (bytes) => {
    const to = end + bytes < way.length ? way.cut(end + bytes) : way.length;
    body.append(way.draw(end, to));
    end = to;
    more.hidden = end === way.length;
    more.textContent = `Show more: ${size(end)} of ${size(way.length)} are here`;
  };
  add(FIRST_BYTES);
  return h("div", {}, body, more);
}

async function copied(text, copy) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // The clipboard API requires a secure context. Without TLS, the older command still works.
    const area = h("textarea", { class: "aside", "aria-hidden": "true" });
    area.value = text;
    copy.after(area);
    area.select();
    document.execCommand("copy");
    area.remove();
  }
  copy.textContent = "Copied";
  setTimeout(() => (copy.textContent = "Copy"), 1500);
}
