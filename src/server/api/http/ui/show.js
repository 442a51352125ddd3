// Creates all elements of the page. Content is added as text nodes only, so that stored bytes are
// never interpreted as markup.

const SVG = "http://www.w3.org/2000/svg";

/** Creates an element with properties and children. Strings become text nodes. */
export function h(name, properties = {}, ...children) {
  return filled(document.createElement(name), properties, children);
}

/** Creates an SVG element. */
export function svg(name, properties = {}, ...children) {
  return filled(document.createElementNS(SVG, name), properties, children);
}

function filled(element, properties, children) {
  for (const [name, value] of Object.entries(properties)) {
    if (value === undefined || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  // A call cannot take the many children of a large value as its arguments.
  for (const child of children.flat(3))
    if (child !== undefined && child !== null && child !== false) element.append(child);
  return element;
}

/** Creates a table. Columns whose names start with `>` are right-aligned. A cell created by `over`
 * spans the rest of its row. */
export function table(caption, columns, rows, properties = {}) {
  const names = columns.map((name) => name.replace(/^>/, ""));
  const side = (at) => (columns[at].startsWith(">") ? "number" : undefined);
  const head = names.map((name, at) => h("th", { scope: "col", class: side(at) }, name));
  const cellOf = (cell, at) =>
    cell instanceof Over
      ? h("td", { colspan: columns.length - at }, cell.content)
      : h("td", { class: side(at), "data-name": names[at] }, cell);
  const body = rows.map((cells) => h("tr", {}, cells.map(cellOf)));
  return h(
    "table",
    properties,
    h("caption", {}, caption),
    h("thead", {}, h("tr", {}, head)),
    h("tbody", {}, body),
  );
}

export function button(text, onclick, properties = {}) {
  return h("button", { type: "button", onclick, ...properties }, text);
}

/** Creates a form in one row. */
export function question(submit, ...parts) {
  const onsubmit = (event) => {
    event.preventDefault();
    submit();
  };
  return h("form", { class: "bar", onsubmit }, ...parts);
}

/** Creates a text field without spelling correction and completion. */
export function field(id, value, properties = {}) {
  const plain = { autocapitalize: "none", autocomplete: "off", spellcheck: "false" };
  return h("input", { id, value, ...plain, ...properties });
}

export const secondsField = () =>
  field(undefined, "60", { type: "number", min: 1, step: 1, required: true });

/** Creates a selection from an object of values and their texts. */
export const choice = (options) =>
  h(
    "select",
    {},
    Object.entries(options).map(([value, text]) => h("option", { value }, text)),
  );

let controls = 0;

/** Puts a label above a control. */
export function labeled(text, control, kind = "") {
  control.id ||= `control-${controls++}`;
  return h("div", { class: `field ${kind}` }, h("label", { for: control.id }, text), control);
}

export function checkbox(text, checked = false) {
  const input = h("input", { type: "checkbox", checked });
  return { input, element: h("label", { class: "check" }, input, text) };
}

/** Creates a link to a view of the page. */
export const link = (content, view, parameters, properties = {}) =>
  h("a", { href: `#${view}?${new URLSearchParams(parameters)}`, ...properties }, content);

/** Creates a section with a heading and the buttons that belong to it. */
export const card = (title, tools, ...content) =>
  h(
    "section",
    { class: "card", "aria-label": title },
    h("div", { class: "title" }, h("h2", { class: "grow" }, title), tools),
    ...content,
  );

const ICONS = { chevron: "M6 3.5 10.5 8 6 12.5", key: "M4 2.5h5l3 3v8H4zM9 2.5v3h3" };

export const icon = (name) =>
  svg(
    "svg",
    { class: `icon ${name}`, viewBox: "0 0 16 16", "aria-hidden": "true" },
    svg("path", { d: ICONS[name] }),
  );

/** Saves bytes as a file of the user. */
export function download(parts, name) {
  const url = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  h("a", { href: url, download: name.replace(/[^\w.-]+/g, "_").slice(-100) || "value" }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}

class Over {
  constructor(content) {
    this.content = content;
  }
}
export const over = (...content) => new Over(content);

// Numbers.

const whole = new Intl.NumberFormat("en-US");

/** Formats an integer, including large ones that JSON encodes as strings. */
export const count = (value) =>
  whole.format(typeof value === "string" ? BigInt(value) : Math.round(value));

export const quantity = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/** Returns which part of a list is shown, such as "1 to 50 of 120 leases". */
export function part(from, to, all, noun, plural = "s") {
  const things = `${all ? count(all) : "No"} ${noun}${all === 1 ? "" : plural}`;
  return to - from === all ? things : `${count(from + 1)} to ${count(to)} of ${things}`;
}

/** Shortens a number, for example to 12.3k. */
export function brief(value) {
  if (value < 1000)
    return value >= 100 || Number.isInteger(value) ? value.toFixed(0) : value.toPrecision(2);
  const at = Math.min(Math.floor(Math.log10(value) / 3), 4);
  return `${(value / 1000 ** at).toPrecision(3)}${" kMGT"[at]}`;
}

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const at = bytes < 1024 ? 0 : Math.min(Math.floor(Math.log2(bytes) / 10), 4);
  const value = bytes / 1024 ** at;
  const isRound = Number.isInteger(value) || value >= 10;
  return `${isRound ? value.toFixed(0) : value.toPrecision(2)} ${units[at]}`;
}

export function duration(seconds) {
  if (seconds < 1) return `${(seconds * 1000).toPrecision(seconds < 0.1 ? 2 : 3)} ms`;
  const [days, hours, minutes] = [seconds / 86400, (seconds / 3600) % 24, (seconds / 60) % 60].map(
    Math.floor,
  );
  if (days) return `${days} d ${hours} h`;
  if (hours) return `${hours} h ${minutes} min`;
  return minutes
    ? `${minutes} min ${Math.floor(seconds % 60)} s`
    : `${seconds < 10 ? +seconds.toFixed(1) : Math.floor(seconds)} s`;
}

// Bytes.

export const bytesOf = (base64 = "") => binaryToBytes(atob(base64));

/** Converts a string with one character for each byte. */
export function binaryToBytes(text) {
  const bytes = new Uint8Array(text.length);
  for (let at = 0; at < text.length; at++) bytes[at] = text.charCodeAt(at);
  return bytes;
}

export function base64Of(bytes) {
  const parts = [];
  for (let at = 0; at < bytes.length; at += 0x3000)
    parts.push(btoa(String.fromCharCode(...bytes.subarray(at, at + 0x3000))));
  return parts.join("");
}

export const hexOf = (bytes) =>
  Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");

/** Parses the text notation for bytes: `\xNN` is any byte and `\\` a backslash. */
function typedBytes(text) {
  const parts = text.split(/(\\x[0-9a-fA-F]{2}|\\\\)/).map((part, at) => {
    if (at % 2 === 0) return new TextEncoder().encode(part);
    return part === "\\\\" ? [0x5c] : [parseInt(part.slice(2), 16)];
  });
  return Uint8Array.from(parts.flatMap((part) => [...part]));
}

/** Returns the text notation for bytes, which `typedBytes` parses. */
function typedText(bytes) {
  return pieces(bytes, true)
    .map(({ text, bytes: hidden }) =>
      hidden
        ? hidden.map((byte) => `\\x${byte.toString(16).padStart(2, "0")}`).join("")
        : text.replaceAll("\\", "\\\\"),
    )
    .join("");
}

export const keyFromText = (text) => atob(base64Of(typedBytes(text)));
export const keyToText = (key) => typedText(binaryToBytes(key));

/** Decodes UTF-8. Returns undefined if the bytes are not valid. */
export function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return undefined;
  }
}

// Characters that are invisible or change how adjacent ones are displayed: control and format
// characters (including bidi), unassigned code points, separators, unusual spaces, and characters
// that are ignored in display.
const UNSEEN = /[\p{C}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}\u2800]|(?! )\p{Zs}/u;

/** Splits bytes into visible text and escaped parts, which keep their bytes. */
function pieces(bytes, inLine) {
  const whole = textOf(bytes);
  const isSeen = (char) => !UNSEEN.test(char) || (!inLine && (char === "\n" || char === "\t"));
  if (whole !== undefined && !UNSEEN.test(inLine ? whole : whole.replace(/[\n\t]/g, "")))
    return whole ? [{ text: whole }] : [];
  const found = [];
  const add = (text, hidden) => {
    const last = found.at(-1);
    if (!last || Boolean(last.bytes) !== Boolean(hidden))
      return found.push({ text, bytes: hidden });
    last.text += text;
    hidden?.forEach((byte) => last.bytes.push(byte));
  };
  for (let at = 0; at < bytes.length;) {
    const length = bytes[at] < 0x80 ? 1 : bytes[at] < 0xe0 ? 2 : bytes[at] < 0xf0 ? 3 : 4;
    const own = bytes.subarray(at, at + length);
    const char = own.length === length ? textOf(own) : undefined;
    if (char === undefined) add(`\\x${hexOf([bytes[at]])}`, [bytes[at]]);
    else if (isSeen(char)) add(char);
    else
      add(
        NAMES[char] ??
          (length === 1 ? `\\x${hexOf(own)}` : `\\u{${char.codePointAt(0).toString(16)}}`),
        [...own],
      );
    at += char === undefined ? 1 : length;
  }
  return found;
}

const NAMES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/** Returns an element that shows bytes as text and marks invisible ones. */
export function shown(bytes, inLine = true) {
  const parts = pieces(bytes, inLine).map(({ text, bytes: hidden }) =>
    hidden
      ? h("span", { class: "unseen", title: `not printable: ${hexOf(hidden.slice(0, 16))}` }, text)
      : text,
  );
  return h(
    "bdi",
    { class: "stored", dir: "ltr" },
    parts.length ? parts : h("span", { class: "quiet" }, "empty"),
  );
}

/** Returns an element for a string from the server, such as a member name, a user name or a
 * message. */
export function shownText(text) {
  const element = shown(new TextEncoder().encode(text));
  element.classList.add("said");
  return element;
}

/** Returns an element that shows at most `most` bytes, and the total size if more follow. */
export function shortly(bytes, most, length = bytes.length) {
  const cut = wholeCharacters(bytes, most);
  return h(
    "span",
    {},
    shown(bytes.subarray(0, cut)),
    cut < length ? h("span", { class: "quiet" }, ` … ${size(length)}`) : "",
  );
}

/** Returns the nearest position at or before `at` that does not split a character. */
export function wholeCharacters(bytes, at) {
  if (at >= bytes.length) return bytes.length;
  let cut = at;
  while (cut > at - 4 && cut > 0 && (bytes[cut] & 0xc0) === 0x80) cut--;
  return (bytes[cut] & 0xc0) === 0x80 ? at : cut;
}

/** Returns an element with the message of an error. */
export const complaint = (error) =>
  h("p", { class: "bad", role: "alert" }, shownText(error.message ?? String(error)));

/** Returns the message of an error. If a login would help, adds a hint that names `subject`. */
export const failure = (error, subject) =>
  h("div", {}, complaint(error), error.needsLogin && h("p", {}, `Log in to see ${subject}.`));

/** Returns an element with at most `most` bytes of a key. */
export const keyName = (key, most = 300) => shortly(binaryToBytes(key), most);

/** Lists base64-encoded keys, which are the first of `total`. */
export const keyList = (keys, total = keys.length) =>
  h(
    "ul",
    { class: "plain preview", tabindex: "0", "aria-label": "Affected keys" },
    keys.map((key) => h("li", {}, keyName(atob(key)))),
    total > keys.length && h("li", { class: "quiet" }, `and ${count(total - keys.length)} more`),
  );
