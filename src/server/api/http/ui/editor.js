// Edits a value. A write succeeds only if the key is unchanged; otherwise the editor keeps the text
// and compares it with the stored value. Unsaved text stays in memory while other views are open.

import { session } from "./api.js";
import { failedChange, toast } from "./dialog.js";
import { differences } from "./diff.js";
import { formatJson } from "./formats.js";
import { base64Of, button, bytesOf, complaint, count, h, hexOf, textOf } from "./show.js";
import { commit, put, readKey, unchanged } from "./store.js";

/** Unsaved text and the version it is based on, by user and key. */
const drafts = new Map();
const draftId = (key) => JSON.stringify([session.user, key]);

export const hasDraft = (key) => drafts.has(draftId(key));
export const discardDrafts = () => drafts.clear();
addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

/** Returns the text of a value, or undefined if a text area would change it. */
function editableText(bytes) {
  const text = textOf(bytes);
  return text === undefined || /[^\P{C}\n\t]/u.test(text) ? undefined : text;
}

/** Text area for a value, as text or as hex. */
export class ValueField {
  area = h("textarea", { rows: 14, spellcheck: "false", autocapitalize: "none" });
  #problem = h("div");
  #modes = ["Text", "Hex"].map((name) =>
    button(name, () => this.#attempt(() => this.#convert(name === "Hex"))),
  );
  #format = button("Format JSON", () => this.#attempt(() => this.#formatJson()));

  constructor(bytes) {
    const group = { class: "segments", role: "group", "aria-label": "Input format" };
    const tools = h("div", { class: "tools" }, h("div", group, this.#modes), this.#format);
    this.element = h("div", {}, tools, this.area, this.#problem);
    this.#show(bytes, editableText(bytes) === undefined);
  }

  set(text, isHex) {
    this.isHex = isHex;
    this.area.value = text;
    this.area.setAttribute("aria-label", isHex ? "Value as hex" : "Value");
    this.#modes.forEach((mode, at) => mode.setAttribute("aria-pressed", String(at === +isHex)));
    this.#format.hidden = isHex;
  }

  /** Returns the value. Throws if the hex digits are invalid. */
  bytes() {
    if (!this.isHex) return new TextEncoder().encode(this.area.value);
    const digits = this.area.value.replace(/\s+/g, "");
    if (digits.length % 2 || /[^0-9a-f]/i.test(digits))
      throw new Error("Hex has two digits for each byte, 0 to 9 and a to f.");
    return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
  }

  #show(bytes, isHex) {
    this.set(isHex ? hexOf(bytes).replace(/(.{32})/g, "$1\n") : editableText(bytes), isHex);
  }

  #convert(isHex) {
    if (isHex === this.isHex) return;
    const bytes = this.bytes();
    if (!isHex && editableText(bytes) === undefined)
      throw new Error("The value has bytes that a text field cannot hold. Edit it as hex.");
    this.#show(bytes, isHex);
  }

  #formatJson() {
    JSON.parse(this.area.value); // throws an error with the position
    this.area.value = formatJson(this.area.value) ?? this.area.value;
    this.area.dispatchEvent(new Event("input"));
  }

  #attempt(step) {
    this.#problem.replaceChildren();
    try {
      step();
    } catch (error) {
      this.#problem.append(complaint(error));
    }
  }
}

/** Returns a warning if a write would recreate a key without the lease of its `older` version. */
export function leaseWarning(older, stored) {
  const text = "The key had a lease. It is written without one, so it will not expire.";
  return older?.lease && !stored ? h("p", { class: "warning" }, text) : "";
}

/** Returns an editor for a version of a key. `onChange` is called when it closes. */
export function editor(key, kv, onChange) {
  const id = draftId(key);
  const draft = drafts.get(id);
  const base = draft ? draft.base : kv;
  const input = new ValueField(bytesOf(base?.value));
  if (draft) input.set(draft.text, draft.isHex);
  const keepDraft = () => drafts.set(id, { base, text: input.area.value, isHex: input.isHex });
  const result = h("div");
  const close = () => {
    drafts.delete(id);
    if (element.isConnected) onChange(key);
  };
  let isBusy = false;
  const attempt = (step) => async () => {
    if (isBusy) return;
    // A successful write closes the editor, which would discard text typed in the meantime.
    isBusy = input.area.readOnly = true;
    try {
      await step();
    } catch (error) {
      result.replaceChildren(...failedChange(error));
    }
    isBusy = input.area.readOnly = false;
  };
  const compare = (stored) =>
    differences(bytesOf(stored?.value), input.bytes(), ["stored", "yours"]);
  const warn = (text, ...content) =>
    result.replaceChildren(h("p", { class: "warning", role: "alert" }, text), ...content);
  const write = async (expected) => {
    const value = base64Of(input.bytes());
    const operation = put(key, value);
    // A put that names the lease would need the permission for all of its keys.
    if (expected?.lease) operation.request_put.ignore_lease = true;
    const isWritten = await commit([unchanged(key, expected)], [operation]);
    const [stored] = isWritten ? [] : await readKey(key);
    // An earlier attempt whose response was lost may have stored the text.
    if (isWritten || (stored && (stored.value ?? "") === value)) {
      toast("Saved.");
      return close();
    }
    const change = stored ? `changed at revision ${count(stored.mod_revision)}` : "deleted";
    const overwrite = attempt(() => write(stored));
    warn(
      `Nothing was written: the key was ${change} while you edited it. Your text is kept.`,
      leaseWarning(base, stored),
      compare(stored),
      h("p", { class: "tools" }, button("Overwrite with my text", overwrite, { class: "danger" })),
    );
    result.scrollIntoView({ block: "nearest" });
  };
  const save = attempt(() => {
    const isJson = (bytes) => formatJson(textOf(bytes) ?? "") !== undefined;
    if (!isJson(bytesOf(base?.value)) || isJson(input.bytes())) return write(base);
    const anyway = button(
      "Save anyway",
      attempt(() => write(base)),
    );
    return warn("The stored value is a JSON document, but your text is not.", anyway);
  });
  const onkeydown = (event) => {
    if (!(event.ctrlKey || event.metaKey) || !["Enter", "s"].includes(event.key)) return;
    event.preventDefault();
    save();
  };
  input.area.addEventListener("input", keepDraft);
  const tools = [
    button("Save", save, { class: "main" }),
    button(
      "Show changes",
      attempt(() => result.replaceChildren(compare(base))),
    ),
    button("Discard", close),
    draft && h("span", { class: "quiet" }, "Your unsaved text was restored."),
  ];
  const element = h("div", { onkeydown }, input.element, h("p", { class: "tools" }, tools), result);
  return element;
}
