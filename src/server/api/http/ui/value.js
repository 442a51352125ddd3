// Shows a value as text, JSON, protobuf fields, hex or base64, one part at a time.

import { base64Of, button, h, hexOf, shown, size, textOf, wholeCharacters } from "./show.js";

const FIRST_BYTES = 16 << 10;
const MORE_BYTES = 128 << 10;
/** Maximum size of formatted JSON. Longer results would use too much memory. */
const FORMATTED_MAX = 16 << 20;
const KUBERNETES = "6b387300"; // "k8s" and a zero byte

/** Returns an element with a value and buttons to change its format, copy it and save it. */
export function valueView(bytes, name) {
  const ways = waysOf(bytes);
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
  const group = { class: "tools", role: "group", "aria-label": "Ways to see the value" };
  const length = h("span", { class: "quiet grow" }, size(bytes.length));
  const save = button("Save", () => saved(bytes, name));
  return h("div", {}, kindOf(bytes), h("div", group, names, length, copy, save), place);
}

/** Returns the available formats. Each has a length, functions that cut and draw a part, and one
 * that returns the text to copy. */
function waysOf(bytes) {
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
    draw: (from, to) => dump(bytes.subarray(from, to), from),
  };
  const base64 = {
    name: "Base64",
    length: bytes.length,
    cut: (at) => at - (at % 3),
    copy: () => base64Of(bytes),
    draw: (from, to) => base64Of(bytes.subarray(from, to)),
  };
  const json = text && formatted(text);
  const fields = !json && fieldsOf(bytes);
  return [
    json && written("JSON", json),
    fields && written("Fields", fields),
    plain,
    hex,
    base64,
  ].filter(Boolean);
}

function written(name, text) {
  const bytes = new TextEncoder().encode(text);
  return {
    name,
    length: bytes.length,
    cut: (at) => wholeCharacters(bytes, at),
    copy: () => text,
    draw: (from, to) => shown(bytes.subarray(from, to), false),
  };
}

function inParts(way) {
  const body = h("pre", { tabindex: "0", "aria-label": `The value as ${way.name}` });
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

function dump(bytes, from) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const hex = row
      .map((byte) => byte.toString(16).padStart(2, "0"))
      .join(" ")
      .padEnd(48);
    const seen = row
      .map((byte) => (byte > 0x1f && byte < 0x7f ? String.fromCharCode(byte) : "·"))
      .join("");
    lines.push(`${(from + at).toString(16).padStart(8, "0")}  ${hex} ${seen}\n`);
  }
  return lines.join("");
}

/** Formats JSON with one line for each member. Numbers and names keep their original notation. */
export function formatted(text) {
  if (!/^\s*[{[]/.test(text)) return undefined;
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  const parts = [];
  let [depth, length, before] = [0, 0, ""];
  const line = () => `\n${"  ".repeat(depth)}`;
  for (const [token] of text.matchAll(/"(?:[^"\\]+|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g)) {
    const opened = before === "{" || before === "[";
    const closes = token === "}" || token === "]";
    if (closes) depth--;
    const gap = closes
      ? opened
        ? ""
        : line()
      : opened || before === ","
        ? line()
        : before === ":"
          ? " "
          : "";
    if (token === "{" || token === "[") depth++;
    parts.push(gap, token);
    length += gap.length + token.length;
    if (length > FORMATTED_MAX) return undefined;
    before = token;
  }
  return parts.join("");
}

// Protobuf without a schema: shows field numbers, and values that look like text as text.

function readVarint(bytes, at) {
  let [value, shift] = [0n, 0n];
  for (; at < bytes.length && shift < 70n; shift += 7n) {
    const byte = bytes[at++];
    value |= BigInt(byte & 0x7f) << shift;
    if (byte < 0x80) return [value, at];
  }
  throw new RangeError("no varint");
}

/** Parses a message into [number, value] pairs. A value is a number or bytes. */
function message(bytes) {
  const fields = [];
  for (let at = 0; at < bytes.length;) {
    let tag, value, length;
    [tag, at] = readVarint(bytes, at);
    const kind = Number(tag & 7n);
    if (tag < 8n || tag >> 3n > 0x1fffffffn) throw new RangeError("no field");
    if (kind === 0) [value, at] = readVarint(bytes, at);
    else {
      if (kind === 2) [length, at] = readVarint(bytes, at);
      else if (kind === 1 || kind === 5) length = kind === 1 ? 8n : 4n;
      else throw new RangeError("no kind");
      if (length > BigInt(bytes.length - at)) throw new RangeError("too short");
      value = bytes.subarray(at, (at += Number(length)));
      if (kind !== 2) value = littleEndian(value);
    }
    fields.push([Number(tag >> 3n), value]);
  }
  return fields;
}

const littleEndian = (bytes) =>
  bytes.reduceRight((value, byte) => (value << 8n) | BigInt(byte), 0n);

/** Parses a Kubernetes object into its kind, its name and the contained message. */
function kubernetes(bytes) {
  if (hexOf(bytes.subarray(0, 4)) !== KUBERNETES) return undefined;
  const found = { kind: "", version: "", name: "", space: "" };
  const one = (fields, number) =>
    fields.find(([of, value]) => of === number && value instanceof Uint8Array)?.[1] ??
    new Uint8Array();
  const text = (fields, number) => textOf(one(fields, number)) ?? "";
  try {
    const outer = message(bytes.subarray(4));
    const type = message(one(outer, 1));
    Object.assign(found, { version: text(type, 1), kind: text(type, 2), object: one(outer, 2) });
    const about = message(one(message(found.object), 1));
    Object.assign(found, { name: text(about, 1), space: text(about, 3) });
  } catch {
    // Incomplete object: the fields parsed so far are returned.
  }
  return found;
}

function kindOf(bytes) {
  const found = kubernetes(bytes);
  if (!found) return undefined;
  const parts = [found.version, found.kind, found.space && `in ${found.space}`, found.name].filter(
    Boolean,
  );
  return h(
    "p",
    {},
    "Kubernetes object in protobuf: ",
    shown(new TextEncoder().encode(parts.join(" "))),
  );
}

function fieldsOf(bytes) {
  const object = kubernetes(bytes)?.object;
  if (!object?.length || object.length > 1 << 21) return undefined;
  const lines = [];
  const write = (fields, depth) => {
    for (const [number, value] of fields) {
      const begin = `${"  ".repeat(depth)}${number}`;
      if (typeof value === "bigint") lines.push(`${begin}: ${value}`);
      else {
        const text = textOf(value);
        const inner =
          depth < 30 &&
          value.length &&
          (text === undefined || /[\0-\x08\x0e-\x1f]/.test(text)) &&
          parsed(value);
        if (inner) {
          lines.push(`${begin}:`);
          write(inner, depth + 1);
        } else
          lines.push(
            `${begin}: ${text === undefined ? `0x${hexOf(value)}` : JSON.stringify(text)}`,
          );
      }
    }
  };
  const fields = parsed(object);
  if (!fields) return undefined;
  write(fields, 0);
  return lines.join("\n");
}

function parsed(bytes) {
  try {
    return message(bytes);
  } catch {
    return undefined;
  }
}

// Copy and save.

async function copied(text, copy) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // The clipboard API requires a secure context. Without TLS, the older command still works.
    const area = h("textarea", { class: "aside", "aria-hidden": "true" });
    area.value = text;
    document.body.append(area);
    area.select();
    document.execCommand("copy");
    area.remove();
  }
  copy.textContent = "Copied";
  setTimeout(() => (copy.textContent = "Copy"), 1500);
}

function saved(bytes, name) {
  const url = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  h("a", { href: url, download: name.replace(/[^\w.-]+/g, "_").slice(-100) || "value" }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
}
