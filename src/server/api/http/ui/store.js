// Reads and writes keys. Reads cover only the ranges that the user may read, because the server
// rejects a request that exceeds them. Writes are transactions that compare revisions.

import { call, session } from "./api.js";
import { UNLIMITED, endOf, intersect, keyRange, prefixRange, toWire } from "./ranges.js";

export const DELIMITER = "/";
/** Limits for the number of keys in one request for a level of the tree. */
const [LEVEL_BATCH_MIN, LEVEL_BATCH_MAX] = [16, 1024];

export const mayWrite = (key) => intersect(session.writable, keyRange(key)).length > 0;

/** Returns the readable parts of a prefix. If there are none, returns the whole prefix, so that the
 * page shows the error of the server. */
export function readableRanges(prefix) {
  const ranges = intersect(session.readable, prefixRange(prefix));
  return ranges.length ? ranges : [prefixRange(prefix)];
}

/** Returns the parts of a prefix that the user may both read and write. */
export const editableRanges = (prefix) =>
  intersect(session.readable, prefixRange(prefix)).flatMap((range) =>
    intersect(session.writable, range),
  );

/** Returns at most `limit` keys from `from` on, the number of all keys from there on, and the
 * revision of the read. */
export async function readKeys(ranges, { from = "", limit, revision, values = false, signal }) {
  const page = { kvs: [], total: 0, revision };
  for (const range of intersect(ranges, [from, UNLIMITED])) {
    const missing = limit - page.kvs.length;
    const request = {
      ...toWire(range),
      revision: page.revision || undefined,
      limit: missing,
      keys_only: !values,
      count_only: missing === 0,
    };
    const { kvs = [], count = 0, header } = await call("v3/kv/range", request, signal);
    page.revision ||= header.revision;
    page.kvs.push(...kvs);
    page.total += Number(count);
  }
  return page;
}

/** Returns a key at a revision, and the response header. */
export async function readKey(key, revision, keysOnly = false) {
  const request = { key: btoa(key), revision: revision || undefined, keys_only: keysOnly };
  const { kvs = [], header } = await call("v3/kv/range", request);
  return [kvs[0], header];
}

/** Returns at most `limit` entries of one level of the tree: keys, and folders with their number of
 * keys. Skips the content of large folders, so the cost depends only on `limit`. `remaining` counts
 * the keys from `next` on. */
export async function readLevel(prefix, { from = prefix, limit, revision }) {
  const ranges = readableRanges(prefix);
  const entries = [];
  let [next, batch] = [from, Math.min(limit + 1, LEVEL_BATCH_MAX)];
  // The size of a folder is the difference between the keys that remain at its start and its end.
  const closeFolder = (remaining) => {
    const last = entries.at(-1);
    if (last?.isFolder) last.keys = last.remaining - remaining;
  };
  for (;;) {
    const page = await readKeys(ranges, { from: next, limit: batch, revision });
    revision = page.revision;
    const before = entries.length;
    for (const [at, kv] of page.kvs.entries()) {
      const key = atob(kv.key);
      if (key < next) continue;
      const remaining = page.total - at;
      closeFolder(remaining);
      if (entries.length === limit) return { entries, next, remaining };
      const cut = key.indexOf(DELIMITER, prefix.length) + 1;
      entries.push(cut ? { key: key.slice(0, cut), isFolder: true, remaining } : { key, kv });
      next = cut ? endOf(key.slice(0, cut)) : `${key}\0`;
    }
    if (page.kvs.length === page.total) {
      closeFolder(0);
      return { entries, next, remaining: 0 };
    }
    batch = entries.length - before > 1 ? Math.min(batch * 2, LEVEL_BATCH_MAX) : LEVEL_BATCH_MIN;
  }
}

/** Returns the condition that a key still is this version, or still is absent without one. */
export const unchanged = (key, kv) => ({
  key: btoa(key),
  target: "MOD",
  result: "EQUAL",
  mod_revision: kv?.mod_revision ?? "0",
});

/** Returns the condition that no key of a range was created after a revision. */
export const noneCreated = (range, revision) => ({
  ...toWire(range),
  target: "CREATE",
  result: "LESS",
  create_revision: String(BigInt(revision) + 1n),
});

/** Returns the condition that no key of a range was created or changed after a revision. */
export const noneWritten = (range, revision) => ({
  ...toWire(range),
  target: "MOD",
  result: "LESS",
  mod_revision: String(BigInt(revision) + 1n),
});

/** Returns the operation that writes a base64-encoded value. */
export const put = (key, value, lease) => ({ request_put: { key: btoa(key), value, lease } });
export const remove = (range) => ({ request_delete_range: toWire(range) });

/** Runs operations if all conditions hold. Returns their responses, or undefined otherwise. */
export async function commit(compare, success) {
  const { succeeded, responses = [] } = await call("v3/kv/txn", { compare, success });
  return succeeded ? responses : undefined;
}

export const leaseToHex = (id) => BigInt.asUintN(64, BigInt(id)).toString(16);

export function leaseFromHex(text) {
  const digits = text.trim().replace(/^0x/, "");
  if (!/^[0-9a-f]{1,16}$/i.test(digits))
    throw new Error(`"${text}" is not a lease ID. Enter up to 16 hex digits.`);
  return BigInt.asIntN(64, BigInt(`0x${digits}`)).toString();
}
