// Decodes the values that the Kubernetes API server stores. Built-in kinds are "k8s", a zero byte
// and a protobuf envelope with the type and the object. Custom resources are JSON. Encrypted values
// begin with "k8s:enc:".

import { DEPTH_MAX, guessValue, integer, parseMessage, readVarint } from "./protobuf.js";
import { KINDS, MESSAGES } from "./schema.js";
import { base64Of, hexOf, textOf } from "./show.js";

const MAGIC = "6b387300";
const EMPTY = new Uint8Array();
const decoder = new TextDecoder();

const fieldOf = (bytes, number) => parseMessage(bytes).findLast(([of]) => of === number)?.[1];
const textField = (bytes, number) => decoder.decode(fieldOf(bytes, number) ?? EMPTY);
const hasMagic = (bytes) => hexOf(bytes.subarray(0, 4)) === MAGIC;

/** Returns a sentence that describes a value of Kubernetes, or undefined for other values. */
export function describeKubernetes(bytes, decoded) {
  const start = decoder.decode(bytes.subarray(0, 200));
  const encrypted = /^k8s:enc:([\w-]+):(v\d+):([^:]*):/.exec(start);
  if (encrypted) {
    const [, provider, version, key] = encrypted;
    return `Encrypted by Kubernetes with ${provider} ${version}, key ${key}.`;
  }
  if (hasMagic(bytes) && !decoded) return "Kubernetes object in protobuf that cannot be decoded.";
  const { apiVersion, kind, metadata } = decoded ?? parseJson(bytes) ?? {};
  if (typeof apiVersion !== "string" || typeof kind !== "string") return undefined;
  const name = [metadata?.namespace, metadata?.name].filter((part) => typeof part === "string");
  const format = decoded ? "protobuf" : "JSON";
  return `Kubernetes object in ${format}: ${apiVersion} ${kind} ${name.join("/")}`.slice(0, 600);
}

function parseJson(bytes) {
  try {
    return JSON.parse(textOf(bytes));
  } catch {
    return undefined;
  }
}

/** Returns an object in protobuf as the API server would return it in JSON, or undefined for other
 * values. Unknown fields have their numbers as names. */
export function decodeKubernetes(bytes) {
  if (!hasMagic(bytes)) return undefined;
  try {
    const envelope = bytes.subarray(4);
    const [apiVersion, kind] = [1, 2].map((number) => textField(fieldOf(envelope, 1), number));
    const type = KINDS.get(`${apiVersion} ${kind}`) ?? "UnknownKind";
    return { apiVersion, kind, ...decodeMessage(fieldOf(envelope, 2) ?? EMPTY, type, 0) };
  } catch {
    return undefined;
  }
}

const schemas = new Map();

/** Returns the fields of a message by number. `schema.js` describes the notation. */
function schemaOf(type) {
  if (!schemas.has(type)) {
    const fields = (MESSAGES[type] ?? "1 metadata ObjectMeta").split(",").filter(Boolean);
    const entries = fields.map((field) => {
      const [, number, name, shape, inner, optional] = /(\d+) (\S+) ([*%]?)([\w.]+)(\??)/.exec(
        field,
      );
      return [Number(number), { name, shape, type: inner, isOptional: Boolean(optional) }];
    });
    schemas.set(type, new Map(entries));
  }
  return schemas.get(type);
}

function decodeMessage(bytes, type, depth) {
  if (depth > DEPTH_MAX) throw new RangeError("too deep");
  // Without a prototype, a stored name such as "__proto__" is an ordinary property.
  const [object, unknown] = [Object.create(null), new Map()];
  for (const [number, raw] of parseMessage(bytes)) {
    const field = schemaOf(type).get(number);
    const decode = (value) => decodeValue(value, field.type, depth + 1);
    if (!field) {
      if (!unknown.has(number)) unknown.set(number, []);
      unknown.get(number).push(guessValue(raw, depth));
    } else if (field.shape === "%") {
      (object[field.name] ??= Object.create(null))[textField(raw, 1)] = decode(
        fieldOf(raw, 2) ?? EMPTY,
      );
    } else if (field.shape === "*") {
      const items = field.type === "int" && typeof raw !== "bigint" ? unpack(raw) : [raw];
      (object[field.name] ??= []).push(...items.map(decode));
    } else {
      const value = decode(raw);
      if (field.name === "-") Object.assign(object, value);
      else if (value !== null && (value || !field.isOptional)) object[field.name] = value;
    }
  }
  for (const [number, values] of unknown)
    object[`#${number}`] = values.length === 1 ? values[0] : values;
  return object;
}

function unpack(bytes) {
  const values = [];
  for (let value, at = 0; at < bytes.length; values.push(value))
    [value, at] = readVarint(bytes, at);
  return values;
}

function time(bytes, hasMicroseconds) {
  if (!bytes.length) return null;
  const [seconds, nanoseconds] = [1, 2].map((number) => integer(fieldOf(bytes, number) ?? 0n));
  const fraction = `.${String(Math.floor(nanoseconds / 1000)).padStart(6, "0")}`;
  return new Date(seconds * 1000).toISOString().replace(".000", hasMicroseconds ? fraction : "");
}

const embeddedJson = (bytes) => parseJson(fieldOf(bytes, 1) ?? EMPTY) ?? guessValue(bytes, 0);

/** Decoders of the types that are not objects in JSON. */
const SCALARS = {
  string: (bytes) => decoder.decode(bytes),
  bytes: base64Of,
  int: integer,
  bool: (value) => value !== 0n,
  Time: (bytes) => time(bytes, false),
  MicroTime: (bytes) => time(bytes, true),
  Quantity: (bytes) => textField(bytes, 1),
  IntOrString: (bytes) =>
    fieldOf(bytes, 1) ? textField(bytes, 3) : integer(fieldOf(bytes, 2) ?? 0n),
  ExtraValue: (bytes) => parseMessage(bytes).map(([, item]) => decoder.decode(item)),
  FieldsV1: embeddedJson,
  RawExtension: embeddedJson,
};

function decodeValue(raw, type, depth) {
  const isNumber = type === "int" || type === "bool";
  if (isNumber !== (typeof raw === "bigint")) return guessValue(raw, depth);
  return SCALARS[type] ? SCALARS[type](raw) : decodeMessage(raw, type, depth);
}
