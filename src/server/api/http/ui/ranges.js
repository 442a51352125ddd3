// Arithmetic on ranges of keys. A key is a binary string with one character for each byte, so keys
// compare in the order of the store. A range is `[from, to]` and excludes `to`.

/** End of a range without an upper limit. Sorts after every binary string. */
export const UNLIMITED = "\u0100";
export const ALL_KEYS = [["", UNLIMITED]];

/** Returns the first key after all keys with a prefix. */
export function endOf(prefix) {
  let last = prefix.length - 1;
  while (prefix[last] === "\xff") last--;
  if (last < 0) return UNLIMITED;
  return prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1);
}

export const prefixRange = (prefix) => [prefix, endOf(prefix)];
export const keyRange = (key) => [key, `${key}\0`];

/** Returns the request fields for a range. */
export const toWire = ([from, to]) => ({
  key: btoa(from || "\0"),
  range_end: btoa(to === UNLIMITED ? "\0" : to),
});

/** Returns the range of a permission. */
export function fromWire({ key = "", range_end: end = "" }) {
  const [from, to] = [atob(key), atob(end)];
  if (to === "") return keyRange(from);
  return [from === "\0" ? "" : from, to === "\0" ? UNLIMITED : to];
}

/** Sorts ranges and joins those that overlap or touch. */
export function merge(ranges) {
  const merged = [];
  for (const [from, to] of ranges.toSorted(([one], [other]) => (one < other ? -1 : 1))) {
    const last = merged.at(-1);
    if (!last || last[1] < from) merged.push([from, to]);
    else if (last[1] < to) last[1] = to;
  }
  return merged;
}

/** Returns the parts of merged ranges that lie within another range. */
export const intersect = (ranges, [from, to]) =>
  ranges
    .map(([start, end]) => [start > from ? start : from, end < to ? end : to])
    .filter(([start, end]) => start < end);
