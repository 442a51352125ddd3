// Browser for keys: reads one page of names at a time, never the whole store, and all pages at one
// revision.

import { call, session } from "./api.js";
import { keyView } from "./key.js";
import {
  base64Of,
  button,
  bytesOf,
  complaint,
  count,
  field,
  h,
  part,
  question,
  shortly,
  shown,
  shownText,
  size,
  table,
  typedBytes,
  typedText,
} from "./show.js";

const PAGE = 100;
const KEY_SHOWN = 300;
const PREFIXES_SHOWN = 500;
/** Number of count requests before the user must confirm to continue. */
const PARTS_MAX = 500;

/** Returns the end of the range of all keys with a prefix. */
export function endOf(prefix) {
  const last = prefix.findLastIndex((byte) => byte !== 0xff);
  if (last < 0) return new Uint8Array([0]);
  const end = prefix.slice(0, last + 1);
  end[last]++;
  return end;
}

/** Returns the request fields for the range of all keys with a prefix. */
export function rangeOf(prefix) {
  return {
    key: base64Of(prefix.length ? prefix : new Uint8Array([0])),
    range_end: base64Of(endOf(prefix)),
  };
}

const after = (key) => {
  const next = new Uint8Array(key.length + 1);
  next.set(key);
  return next;
};

/** View for `#keys?prefix=...&at=...&key=...`. The parameters are in the fragment, which browsers
 * do not send to servers. */
export function keys(query) {
  const prefix = typedBytes(query.get("prefix") ?? "");
  const revision = atOf(query);
  const prefixField = field("prefix", typedText(prefix));
  const digits = { inputmode: "numeric", pattern: "[0-9]*", placeholder: "now", size: 10 };
  const revisionField = field("revision", revision, digits);
  const [list, detail] = [
    h("section", { class: "list", "aria-label": "Keys" }),
    h("section", { class: "detail", "aria-label": "The chosen key" }),
  ];
  const halves = h("div", {}, list, detail);
  const isCounted = query.get("view") === "prefixes";
  const page = { prefix, revision, chosen: undefined };

  /** Changes the address. If it stays the same, calls `again` to repeat the request. */
  const go = (changes, again) => {
    const asked = { prefix: prefixField.value, at: revisionField.value, ...changes };
    const next = new URLSearchParams(Object.entries(asked).filter(([, value]) => value !== ""));
    const before = location.hash;
    location.hash = `keys?${next}`;
    if (location.hash === before) again(next);
  };
  const choose = (next) => {
    const chosen = next.has("key") ? typedBytes(next.get("key")) : undefined;
    halves.className = chosen ? "split" : "";
    detail.hidden = !chosen;
    if (chosen) keyView(detail, chosen, revision);
    page.chosen = chosen && base64Of(chosen);
    for (const name of list.querySelectorAll("button.key")) mark(name, page.chosen);
  };
  page.open = (key) => go({ key: typedText(key) }, choose);
  const inside = (inner) => go({ prefix: typedText(inner) }, choose);
  const read = () => {
    if (isCounted) countPrefixes(list, prefix, inside);
    else showPage(list, Object.assign(page, { revision }), [prefix]);
  };
  const ask = () => {
    go({}, choose);
    const isSame = typedText(prefix) === prefixField.value && revision === revisionField.value;
    if (isSame && !isCounted) read();
  };
  choose(query);
  read();
  const form = question(
    ask,
    h("label", { class: "grow" }, "Keys that begin with ", prefixField),
    h("label", {}, "at revision ", revisionField),
    h("button", { class: "main" }, "Show"),
    button("Count by prefix", () => go({ view: "prefixes" }, read)),
  );
  /** Selecting another key of the same list keeps the list. */
  const change = (next) => {
    const isSame = (name) => (next.get(name) ?? "") === (query.get(name) ?? "");
    const stays = ["prefix", "at", "view"].every(isSame);
    if (stays) choose(next);
    return stays;
  };
  return { element: h("div", {}, form, halves), leave() {}, change };
}

const atOf = (query) => (/^\d+$/.test(query.get("at") ?? "") ? query.get("at") : "");

function mark(name, chosen) {
  if (name.value === chosen) name.setAttribute("aria-current", "true");
  else name.removeAttribute("aria-current");
}

/** Shows a page. `starts` contains the first key of each page up to this one. */
async function showPage(list, view, starts) {
  list.setAttribute("aria-busy", "true");
  try {
    const start = starts.at(-1);
    const answer = await call("v3/kv/range", {
      key: base64Of(start.length ? start : new Uint8Array([0])),
      range_end: base64Of(endOf(view.prefix)),
      revision: view.revision || undefined,
      keys_only: true,
      limit: PAGE,
    });
    // Later pages are read at the same revision, so that no key is missing or appears twice.
    view.revision ||= answer.header.revision;
    list.replaceChildren(...listed(answer, view, starts, (to) => showPage(list, view, to)));
  } catch (error) {
    const hint = error.needsLogin && !session.user ? h("p", {}, "Log in to see keys.") : "";
    list.replaceChildren(complaint(error), hint);
  }
  list.removeAttribute("aria-busy");
}

function listed({ kvs = [], count: behind = "0", more }, view, starts, turn) {
  const first = (starts.length - 1) * PAGE;
  const told = part(first, first + kvs.length, first + Number(behind), "key");
  const turns = [
    button("Previous", () => turn(starts.slice(0, -1)), { disabled: starts.length === 1 }),
    button("Next", () => turn([...starts, after(bytesOf(kvs.at(-1).key))]), { disabled: !more }),
  ];
  const state = h("span", { class: "grow" }, `${told} at revision ${count(view.revision)}`);
  const rows = kvs.map((kv) => {
    const key = bytesOf(kv.key);
    const open = () => view.open(key);
    const name = button(shortly(key, KEY_SHOWN), open, { class: "key", value: kv.key });
    mark(name, view.chosen);
    const lease = kv.lease ? BigInt(kv.lease).toString(16) : "";
    return [name, count(kv.version), count(kv.mod_revision), lease];
  });
  const columns = ["Key", ">Version", ">Modified at", "Lease"];
  const bar = h("p", { class: "bar", role: "status" }, state, turns);
  return [bar, rows.length ? table("Keys", columns, rows, { class: "keys" }) : ""];
}

/** Counts the keys below each slash, one part of the store per request. */
async function countPrefixes(list, prefix, open) {
  const found = [];
  const show = (...state) => {
    const bar = h("p", { class: "bar", role: "status" }, state);
    list.replaceChildren(bar, counted(found, prefix, open));
  };
  const ask = async (from) => {
    let next = from;
    for (let asked = 0; asked < PARTS_MAX && next !== undefined; asked++) {
      const request = { prefix: base64Of(prefix), from: next };
      const { prefixes = [], next: rest } = await call("v3/inspect/prefixes", request);
      prefixes.forEach((one) => add(found, one));
      next = rest || undefined;
      if (asked % 10 === 0) show("Counting …");
    }
    const told = part(0, found.length, found.length, "prefix", "es");
    if (next === undefined) show(told);
    else
      show(
        `${told}, and more. `,
        button("Go on", () => ask(next)),
      );
  };
  try {
    await ask("");
  } catch (error) {
    list.replaceChildren(h("p", {}, "Keys cannot be counted: ", shownText(error.message)));
  }
}

/** Adds a count. A prefix may continue from the previous response. */
function add(found, one) {
  const prefix = one.prefix ?? "";
  if (found.at(-1)?.prefix !== prefix)
    found.push({ prefix, keys: 0, writes: 0, sampled_keys: 0, sampled_bytes: 0 });
  const row = found.at(-1);
  for (const name of ["keys", "writes", "sampled_keys", "sampled_bytes"])
    row[name] += Number(one[name] ?? 0);
}

function counted(found, prefix, open) {
  const most = found.toSorted((one, other) => other.keys - one.keys).slice(0, PREFIXES_SHOWN);
  const rows = most.map((row) => {
    const bytes = bytesOf(row.prefix);
    const isInner = bytes.length > prefix.length;
    const name = isInner
      ? button(shown(bytes), () => open(bytes), { class: "key" })
      : h("span", { class: "quiet" }, "keys without a further slash");
    const bytesOfOne = row.sampled_bytes / Math.max(1, row.sampled_keys);
    return [name, count(row.keys), count(row.writes), size(bytesOfOne * row.keys)];
  });
  const columns = ["Prefix", ">Keys", ">Writes", ">Size, estimated"];
  return table("Prefixes with the most keys", columns, rows, { class: "keys" });
}
