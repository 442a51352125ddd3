// The view of keys: a tree, a list or search results on one side, and the selected key or folder on
// the other. Its state is in the fragment of the URL, which browsers do not send to servers.

import { createKey, deletePrefix, transfer } from "./changes.js";
import { keyView } from "./key.js";
import { KeyList, PrefixSizes } from "./list.js";
import { KeySearch } from "./search.js";
import {
  button,
  checkbox,
  choice,
  count,
  field,
  h,
  keyFromText,
  keyName,
  keyToText,
  labeled,
  link,
  question,
} from "./show.js";
import { editableRanges, readKeys, readableRanges } from "./store.js";
import { KeyTree } from "./tree.js";

const LAYOUTS = [
  ["", "Tree", KeyTree],
  ["list", "List", KeyList],
  ["prefixes", "Sizes", PrefixSizes],
];
/** Parameters that determine the left side. `key` determines the right side. */
const PANEL_PARAMETERS = ["prefix", "at", "view", "q", "in", "regex"];

export const keys = (query) => new KeysView(query);

class KeysView {
  browser = h("section", { class: "card browser", "aria-label": "Keys" });
  detail = h("section", { class: "card detail", "aria-label": "The chosen key" });
  split = h("div", { class: "split" }, this.browser, this.detail);

  constructor(query) {
    this.fields = {
      prefix: field("prefix", "", { placeholder: "all keys", "aria-keyshortcuts": "p" }),
      q: field("search", "", { placeholder: "any text", "aria-keyshortcuts": "/" }),
      in: choice({ "": "Keys and values", keys: "Keys", values: "Values" }),
      at: field("revision", "", { inputmode: "numeric", pattern: "[0-9]*", placeholder: "now" }),
    };
    this.regex = checkbox("Regex");
    this.regex.element.classList.add("search-option");
    const form = question(
      () => this.#submit(),
      labeled("Prefix", this.fields.prefix, "grow"),
      labeled("Search", this.fields.q, "grow"),
      labeled("Search in", this.fields.in, "search-option"),
      labeled("Revision", this.fields.at, "narrow"),
      this.regex.element,
      h("button", {}, "Show"),
    );
    this.element = h("div", { class: "keys-view" }, form, this.split);
    this.change(query);
  }

  /** Shows the state of a URL. Selecting another key keeps the left side. */
  change(query) {
    const before = this.query;
    this.query = query;
    this.prefix = keyFromText(query.get("prefix") ?? "");
    this.revision = /^0*[1-9]\d*$/.test(query.get("at") ?? "") ? query.get("at") : "";
    this.key = query.get("key") ? keyFromText(query.get("key")) : undefined;
    const isSame = (name) => (query.get(name) ?? "") === (before.get(name) ?? "");
    if (!before || !PANEL_PARAMETERS.every(isSame)) this.#showPanel();
    else if (this.key !== undefined) this.panel.reveal?.(this.key);
    this.#showDetail();
    return true;
  }

  leave() {
    this.panel?.stop?.();
  }

  /** Changes parameters of the URL and shows the result. */
  #go(changes) {
    const entries = Object.entries({ ...Object.fromEntries(this.query), ...changes });
    const query = new URLSearchParams(entries.filter(([, value]) => value));
    if (String(query) !== String(this.query)) history.pushState(null, "", `#keys?${query}`);
    this.change(query);
  }

  #submit() {
    const values = Object.entries(this.fields).map(([name, { value }]) => [name, value]);
    const regex = this.regex.input.checked ? "1" : "";
    const { panel } = this;
    this.#go({ ...Object.fromEntries(values), regex, key: "" });
    if (panel === this.panel) this.#showPanel();
  }

  #showPanel() {
    const { query, prefix, revision } = this;
    for (const [name, input] of Object.entries(this.fields)) input.value = query.get(name) ?? "";
    this.regex.input.checked = query.has("regex");
    this.leave();
    this.folder = prefix;
    const layout = LAYOUTS.find(([name]) => name === query.get("view")) ?? LAYOUTS[0];
    const Panel = query.get("q") ? KeySearch : layout[2];
    this.panel = new Panel({
      prefix,
      revision,
      text: query.get("q"),
      scope: query.get("in"),
      isRegex: query.has("regex"),
      onKey: (key) => this.#go({ key: keyToText(key) }),
      onPrefix: (inner) => this.#go({ prefix: keyToText(inner), view: "", key: "" }),
      onFolder: (folder) => {
        this.folder = folder;
        this.#go({ key: "" });
      },
    });
    const hadFocus = this.browser.contains(document.activeElement);
    const layouts = LAYOUTS.map(([view, name, type]) =>
      button(name, () => this.#go({ view, q: "" }), { "aria-pressed": String(type === Panel) }),
    );
    const create = () => createKey(this.#newKeyPrefix(), (key) => this.#onChange(key));
    const tools = h(
      "div",
      { class: "tools" },
      h("div", { class: "segments", role: "group", "aria-label": "Layout" }, layouts),
      h("span", { class: "grow" }),
      button("Refresh", () => this.#onChange(this.key), { "aria-keyshortcuts": "r" }),
      this.#mayEdit("") && button("New key", create, { class: "main", "aria-keyshortcuts": "n" }),
    );
    this.panel.element.classList.add("scroll");
    this.browser.replaceChildren(tools, this.panel.element);
    if (hadFocus) tools.querySelector("[aria-pressed=true]")?.focus();
    this.panel.load(this.key);
  }

  #mayEdit(prefix) {
    return !this.revision && editableRanges(prefix).length > 0;
  }

  /** Returns the folder of the selection, or the start of the user's range within it. */
  #newKeyPrefix() {
    const folder = this.key?.slice(0, this.key.lastIndexOf("/") + 1) ?? this.folder;
    return editableRanges(folder)[0]?.[0] ?? folder;
  }

  /** Reads both sides again after a write, and selects `key`. */
  #onChange(key) {
    const isOutside = key !== undefined && !key.startsWith(this.prefix);
    this.#go({ key: key && keyToText(key), ...(isOutside && { prefix: "" }) });
    if (!isOutside) this.panel.load(key);
  }

  #showDetail() {
    const { key, revision } = this;
    this.split.classList.toggle("has-key", key !== undefined);
    this.panel.select(key);
    if (key === undefined) return this.#showFolder();
    const onClose = () => {
      this.#go({ key: "" });
      this.panel.focus();
    };
    keyView(this.detail, { key, revision, onClose, onChange: (next) => this.#onChange(next) });
  }

  #showFolder() {
    const { folder, revision } = this;
    const onChange = (next = this.prefix) => {
      this.folder = next;
      this.#onChange(undefined);
    };
    let shownAt;
    const move = (isRename) => () =>
      transfer({ source: folder, shownAt, isPrefix: true, isRename, onChange });
    const size = h("span", { class: "quiet" });
    const open = () => this.#go({ prefix: keyToText(folder) });
    const up = () => this.#go({ prefix: keyToText(folder.replace(/[^/]*\/?$/, "")) });
    const tools = [
      folder !== this.prefix ? button("Open", open) : folder && button("Up", up),
      link("Watch", "watches", { prefix: keyToText(folder) }, { class: "button" }),
      // Beside search results, these would seem to apply to the matches only.
      !this.query.get("q") &&
        this.#mayEdit(folder) &&
        [
          folder && [button("Copy to", move(false)), button("Rename", move(true))],
          button("Delete keys", () => deletePrefix(folder, onChange), { class: "danger" }),
        ].flat(),
    ];
    const hint = "Select a key to see its value and history. Press ? for keyboard shortcuts.";
    this.detail.replaceChildren(
      h(
        "div",
        { class: "title" },
        h("h2", { class: "grow" }, folder ? keyName(folder) : "All keys"),
        size,
      ),
      h("div", { class: "tools folder" }, tools),
      h("p", { class: "empty hint" }, hint),
    );
    readKeys(readableRanges(folder), { limit: 0, revision }).then(
      (page) => {
        shownAt = page.revision;
        size.textContent = `${count(page.total)} ${page.total === 1 ? "key" : "keys"}`;
      },
      () => {}, // the left side shows the error
    );
  }
}
