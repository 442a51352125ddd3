// Parses the wire format of protobuf, and shows messages whose schema is unknown.

import { base64Of, textOf } from "./show.js";

/** Maximum nesting of messages, which limits the recursion for any input. */
export const DEPTH_MAX = 40;

export function readVarint(bytes, at) {
  let [value, shift] = [0n, 0n];
  for (; at < bytes.length && shift < 70n; shift += 7n) {
    const byte = bytes[at++];
    value |= BigInt(byte & 0x7f) << shift;
    if (byte < 0x80) return [value, at];
  }
  throw new RangeError("no varint");
}

/** Parses a message into [number, value] pairs. A value is a number or bytes. Throws a
 * `RangeError` if the bytes are not a message. */
export function parseMessage(bytes) {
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

/** Returns a message as an object with field numbers as names, or undefined if it is invalid. */
export function decodeUnknown(bytes, depth = 0) {
  const object = {};
  try {
    for (const [number, value] of parseMessage(bytes))
      (object[number] ??= []).push(guessValue(value, depth));
  } catch {
    return undefined;
  }
  for (const [number, values] of Object.entries(object))
    if (values.length === 1) [object[number]] = values;
  return object;
}

/** Returns a field without a known type as a number, a text, a message or base64. */
export function guessValue(value, depth) {
  if (typeof value === "bigint") return integer(value);
  const text = textOf(value);
  if (text !== undefined && !/^\n|[\0-\x08\x0b\x0c\x0e-\x1f]/.test(text)) return text;
  return (depth < DEPTH_MAX && decodeUnknown(value, depth + 1)) || (text ?? base64Of(value));
}

/** Returns a signed integer, as a string if a number would lose digits. */
export function integer(value) {
  const signed = BigInt.asIntN(64, value);
  return Number.isSafeInteger(Number(signed)) ? Number(signed) : String(signed);
}
