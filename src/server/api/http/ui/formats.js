// Converts values to text: formatted JSON, YAML and hex dumps.

import { decodeKubernetes } from "./kubernetes.js";
import { textOf } from "./show.js";

/** Maximum size of formatted JSON. Longer results would use too much memory. */
const FORMATTED_MAX = 16 << 20;

/** Returns the most readable text of a value, or undefined if it is binary. */
export function readableText(bytes) {
  const object = decodeKubernetes(bytes);
  if (object) return formatYaml(object);
  const text = textOf(bytes);
  return text && (formatJson(text) ?? text);
}

export function hexDump(bytes, from = 0) {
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
export function formatJson(text) {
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

export const formatYaml = (value) => yamlLines(value).join("\n");

function yamlLines(value) {
  const isNested = (inner) => inner && typeof inner === "object" && Object.keys(inner).length > 0;
  const indented = (lines) => lines.map((line) => `  ${line}`);
  if (!isNested(value)) return yamlScalar(value);
  if (Array.isArray(value)) {
    return value.flatMap((item) => {
      const [first, ...rest] = yamlLines(item);
      return [`- ${first}`, ...indented(rest)];
    });
  }
  return Object.entries(value).flatMap(([key, inner]) => {
    const [name, lines] = [yamlString(key), yamlLines(inner)];
    if (!isNested(inner)) return [`${name}: ${lines[0]}`, ...indented(lines.slice(1))];
    return [`${name}:`, ...(Array.isArray(inner) ? lines : indented(lines))];
  });
}

/** Returns the lines of a scalar. Text with line breaks becomes a block, if that preserves it. */
function yamlScalar(value) {
  if (typeof value !== "string") return [JSON.stringify(value)];
  const isBlock = value.includes("\n") && !/^\s|\n\s*\n$|[^\P{C}\n]/u.test(value);
  if (!isBlock) return [yamlString(value)];
  return [value.endsWith("\n") ? "|" : "|-", ...value.replace(/\n$/, "").split("\n")];
}

/** Quotes a string unless YAML reads it unchanged. */
function yamlString(text) {
  const isPlain = /^[a-z/][\w./:@=-]*$/i.test(text) && !text.endsWith(":");
  const isKeyword = /^(true|false|null|yes|no|on|off|y|n)$/i.test(text);
  return isPlain && !isKeyword ? text : JSON.stringify(text);
}
