// Shows keys as a tree with a folder for each slash. Reads a level when its folder opens, one page
// at a time. The rows are siblings in the document; `aria-level` holds their depth.

import { DELIMITER, readLevel } from "./store.js";
import { brief, count, failure, h, icon, keyName } from "./show.js";

const PAGE = 100;
/** Maximum number of levels that open by themselves because they contain only one folder. */
const AUTOMATIC_LEVELS_MAX = 6;

export class KeyTree {
  element = h("div");
  /** Number of entries to show for each open folder. */
  #open = new Map();
  #entries = new WeakMap();
  #loads = 0;
  #selected;

  /** `onKey` and `onFolder` receive the key or the prefix that the user has selected. */
  constructor({ prefix, revision, onKey, onFolder }) {
    Object.assign(this, { prefix, revision, onKey, onFolder });
    this.rows = h("div", {
      role: "tree",
      "aria-label": "Keys",
      onclick: ({ target }) => this.#activate(target.closest("[role=treeitem]")),
      onkeydown: (event) => this.#onKeyDown(event),
      onfocusin: ({ target }) => this.#makeTabStop(target),
    });
  }

  /** Reads all open levels again, and opens the folders that contain `revealed`. */
  async load(revealed = "") {
    const load = ++this.#loads;
    for (let at = this.prefix.length; (at = revealed.indexOf(DELIMITER, at) + 1);) {
      const folder = revealed.slice(0, at);
      if (!this.#open.has(folder)) this.#open.set(folder, PAGE);
    }
    try {
      const rows = await this.#readRows(this.prefix, 1);
      if (load !== this.#loads) return;
      const hadFocus = this.rows.contains(document.activeElement);
      this.rows.replaceChildren(...rows);
      const content = rows.length ? this.rows : h("p", { class: "empty" }, "No keys");
      if (this.element.firstChild !== content) this.element.replaceChildren(content);
      const current = this.select(this.#selected) ?? rows[0];
      if (current) this.#makeTabStop(current);
      if (hadFocus) current?.focus();
      else if (revealed) this.select(this.#selected)?.scrollIntoView({ block: "nearest" });
    } catch (error) {
      if (load === this.#loads) this.element.replaceChildren(failure(error, "keys"));
    }
  }

  /** Opens the folders that contain a key, unless its row is there. */
  reveal(key) {
    if (!this.select(key)) this.load(key);
  }

  /** Marks the row of a key and returns it. */
  select(key) {
    this.#selected = key;
    let found;
    for (const row of this.rows.children) {
      const entry = this.#entries.get(row);
      const isSelected = Boolean(entry.kv) && entry.key === key;
      row.setAttribute("aria-selected", String(isSelected));
      if (isSelected) found = row;
    }
    return found;
  }

  focus() {
    this.rows.querySelector("[tabindex='0']")?.focus();
  }

  async #readRows(prefix, level, from = undefined) {
    const limit = from ? PAGE : (this.#open.get(prefix) ?? PAGE);
    const page = await readLevel(prefix, { from, limit, revision: this.revision });
    const [first] = page.entries;
    const isOnlyFolder = !from && page.entries.length === 1 && first.isFolder;
    if (isOnlyFolder && level <= AUTOMATIC_LEVELS_MAX && !this.#open.has(first.key))
      this.#open.set(first.key, PAGE);
    const rows = await Promise.all(
      page.entries.map(async (entry) => {
        const row = this.#entryRow({ ...entry, level }, prefix);
        if (!entry.isFolder || !this.#open.has(entry.key)) return row;
        row.setAttribute("aria-expanded", "true");
        return [row, ...(await this.#readRows(entry.key, level + 1))];
      }),
    );
    if (page.remaining) {
      const text = h("span", { class: "more" }, `Show more (${count(page.remaining)} keys follow)`);
      rows.push(this.#row({ level, prefix, from: page.next }, text));
    }
    return rows.flat();
  }

  #entryRow(entry, prefix) {
    const name = entry.key.slice(prefix.lastIndexOf(DELIMITER) + 1) || entry.key;
    const label = h("span", { class: "name" }, keyName(name));
    if (!entry.isFolder) {
      const lease = entry.kv.lease && h("span", { class: "badge" }, "lease");
      return this.#row(entry, icon("key"), label, lease);
    }
    const size = { class: "badge", title: `${count(entry.keys)} keys` };
    const row = this.#row(entry, icon("chevron"), label, h("span", size, brief(entry.keys)));
    row.setAttribute("aria-expanded", "false");
    return row;
  }

  #row(entry, ...content) {
    const row = h("div", { role: "treeitem", tabindex: "-1", "aria-level": entry.level }, content);
    row.style.setProperty("--level", entry.level - 1);
    this.#entries.set(row, entry);
    return row;
  }

  #makeTabStop(row) {
    this.rows.querySelector("[tabindex='0']")?.setAttribute("tabindex", "-1");
    row.setAttribute("tabindex", "0");
  }

  #activate(row) {
    const entry = row && this.#entries.get(row);
    if (!entry) return;
    if (entry.kv) return this.onKey(entry.key);
    if (entry.isFolder) this.onFolder(entry.key);
    if (row.getAttribute("aria-expanded") === "true") this.#collapse(row);
    else this.#expand(row);
  }

  /** Adds the content of a folder, or replaces a "Show more" row with the next page. */
  async #expand(row) {
    if (row.hasAttribute("aria-busy")) return;
    const { key, level, prefix, from, isFolder } = this.#entries.get(row);
    row.setAttribute("aria-busy", "true");
    try {
      const read = isFolder ? this.#readRows(key, level + 1) : this.#readRows(prefix, level, from);
      const rows = await read;
      row.after(...rows);
      if (isFolder) {
        this.#open.set(key, PAGE);
        row.setAttribute("aria-expanded", "true");
      } else {
        this.#open.set(prefix, (this.#open.get(prefix) ?? PAGE) + PAGE);
        (rows[0] ?? row.previousSibling)?.focus();
        row.remove();
      }
      this.select(this.#selected);
    } catch (error) {
      this.element.replaceChildren(failure(error, "keys"));
    }
    row.removeAttribute("aria-busy");
  }

  #collapse(row) {
    const { key, level } = this.#entries.get(row);
    while (row.nextSibling && this.#entries.get(row.nextSibling).level > level)
      row.nextSibling.remove();
    this.#open.delete(key);
    row.setAttribute("aria-expanded", "false");
  }

  #parentOf(row) {
    const { level } = this.#entries.get(row);
    let parent = row;
    while (parent && this.#entries.get(parent).level >= level) parent = parent.previousSibling;
    return parent;
  }

  #onKeyDown(event) {
    const row = event.target;
    const expanded = row.getAttribute("aria-expanded");
    const action = {
      ArrowDown: () => row.nextSibling?.focus(),
      ArrowUp: () => row.previousSibling?.focus(),
      ArrowRight: () =>
        expanded === "false" ? this.#expand(row) : expanded && row.nextSibling?.focus(),
      ArrowLeft: () => (expanded === "true" ? this.#collapse(row) : this.#parentOf(row)?.focus()),
      Home: () => this.rows.firstChild.focus(),
      End: () => this.rows.lastChild.focus(),
      Enter: () => this.#activate(row),
      " ": () => this.#activate(row),
    }[event.key];
    if (!action || event.altKey || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    action();
  }
}
