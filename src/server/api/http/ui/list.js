// Shows keys as a list with pages, and the prefixes with the most keys.

import { call } from "./api.js";
import { button, count, failure, h, keyName, part, size, table } from "./show.js";
import { leaseToHex, readKeys, readableRanges } from "./store.js";

const PAGE = 100;
const PREFIXES_SHOWN = 500;
/** Number of count requests before the user must confirm to continue. */
const COUNT_REQUESTS_MAX = 500;

/** Base of the panels that show keys as buttons in a table. */
export class KeyTable {
  element = h("div", { onkeydown: (event) => this.#onKeyDown(event) });
  #selected;

  constructor(options) {
    Object.assign(this, options);
  }

  select(key) {
    this.#selected = key === undefined ? undefined : btoa(key);
    for (const name of this.#buttons())
      name.setAttribute("aria-current", String(name.value === this.#selected));
  }

  focus() {
    (this.element.querySelector("[aria-current=true]") ?? this.#buttons()[0])?.focus();
  }

  keyButton({ key }) {
    const properties = { class: "key", value: key, "aria-current": String(key === this.#selected) };
    return button(keyName(atob(key)), () => this.onKey(atob(key)), properties);
  }

  #buttons() {
    return [...this.element.querySelectorAll("button.key")];
  }

  #onKeyDown(event) {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step) return;
    event.preventDefault();
    const buttons = this.#buttons();
    buttons[buttons.indexOf(event.target) + step]?.focus();
  }
}

/** Lists keys. All pages are read at one revision, so that no key is missing or appears twice. */
export class KeyList extends KeyTable {
  /** First key of each page up to the displayed one. */
  #starts = [""];
  #loads = 0;

  load() {
    return this.#showPage(this.#starts, this.revision);
  }

  async #showPage(starts, revision, focused = undefined) {
    const load = ++this.#loads;
    try {
      const request = { from: starts.at(-1), limit: PAGE, revision };
      const page = await readKeys(readableRanges(this.prefix), request);
      if (load !== this.#loads) return;
      if (!page.kvs.length && starts.length > 1) return this.#showPage([""], revision);
      this.#starts = starts;
      this.#draw(page, starts, focused);
    } catch (error) {
      if (load === this.#loads) this.element.replaceChildren(failure(error, "keys"));
    }
  }

  #draw({ kvs, total, revision }, starts, focused) {
    const first = (starts.length - 1) * PAGE;
    const shown = part(first, first + kvs.length, first + total, "key");
    const turn = (text, disabled, to) =>
      button(text, () => this.#showPage(to(), revision, text), { disabled });
    const turns = [
      turn("Previous", first === 0, () => starts.slice(0, -1)),
      turn("Next", total === kvs.length, () => [...starts, `${atob(kvs.at(-1).key)}\0`]),
    ];
    const state = h("span", { class: "grow quiet" }, `${shown} at revision ${count(revision)}`);
    const rows = kvs.map((kv) => {
      const lease = kv.lease && h("span", { class: "badge", title: leaseToHex(kv.lease) }, "lease");
      return [[this.keyButton(kv), " ", lease], count(kv.version), count(kv.mod_revision)];
    });
    this.element.replaceChildren(
      h("p", { class: "bar", role: "status" }, state, turns),
      rows.length ? table("Keys", ["Key", ">Version", ">Modified"], rows, { class: "keys" }) : "",
    );
    const enabled = turns.filter(({ disabled }) => !disabled);
    if (focused) (enabled.find((one) => one.textContent === focused) ?? enabled[0])?.focus();
  }
}

/** Counts the keys below each slash, one part of the store per request. */
export class PrefixSizes extends KeyTable {
  #loads = 0;

  load() {
    return this.#count([], "", ++this.#loads);
  }

  stop() {
    this.#loads++;
  }

  async #count(found, from, load) {
    let next = from;
    try {
      for (let sent = 0; sent < COUNT_REQUESTS_MAX && next !== undefined; sent++) {
        const response = await call("v3/inspect/prefixes", {
          prefix: btoa(this.prefix),
          from: next,
        });
        if (load !== this.#loads) return;
        response.prefixes?.forEach((one) => addCount(found, one));
        next = response.next || undefined;
        if (sent % 10 === 0) this.#draw(found, "Counting …");
      }
      const text = part(0, found.length, found.length, "prefix", "es");
      const more = button("Continue", () => this.#count(found, next, ++this.#loads));
      this.#draw(found, next === undefined ? text : [`${text}, and more. `, more]);
    } catch (error) {
      this.element.replaceChildren(failure(error, "the sizes of prefixes"));
    }
  }

  #draw(found, state) {
    const largest = found.toSorted((one, other) => other.keys - one.keys).slice(0, PREFIXES_SHOWN);
    const rows = largest.map((row) => {
      const prefix = atob(row.prefix);
      const name =
        prefix.length > this.prefix.length
          ? button(keyName(prefix), () => this.onPrefix(prefix), { class: "key" })
          : h("span", { class: "quiet" }, "keys without a further slash");
      const bytesOfOne = row.sampled_bytes / Math.max(1, row.sampled_keys);
      return [name, count(row.keys), count(row.writes), size(bytesOfOne * row.keys)];
    });
    const note = this.revision && " Sizes always refer to the current revision.";
    const columns = ["Prefix", ">Keys", ">Writes", ">Size, estimated"];
    this.element.replaceChildren(
      h("p", { class: "bar quiet", role: "status" }, state, note),
      table("Prefixes with the most keys", columns, rows, { class: "keys" }),
    );
  }
}

/** Adds a count. A prefix may continue from the previous response. */
function addCount(found, one) {
  const prefix = one.prefix ?? "";
  if (found.at(-1)?.prefix !== prefix)
    found.push({ prefix, keys: 0, writes: 0, sampled_keys: 0, sampled_bytes: 0 });
  const row = found.at(-1);
  for (const name of ["keys", "writes", "sampled_keys", "sampled_bytes"])
    row[name] += Number(one[name] ?? 0);
}
