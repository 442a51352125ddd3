// Searches keys and values. The API has no search, so the browser reads the prefix in batches at
// one revision and keeps only the matches.

import { KeyTable } from "./list.js";
import { binaryToBytes, button, count, failure, h, shownText, table } from "./show.js";
import { readKeys, readableRanges } from "./store.js";

/** Number of matches after which the search pauses. */
const MATCHES_PER_STEP = 100;
const BATCH_KEYS_MAX = 4000;
/** Size of a response that the number of keys in a batch is adjusted to. */
const BATCH_BYTES = 2 << 20;
/** Number of keys in the first batch with values, whose sizes are still unknown. */
const FIRST_BATCH_KEYS = 16;
const CONTEXT_CHARS = 30;

const decoder = new TextDecoder();

function textFromBase64(base64 = "") {
  const binary = atob(base64);
  return /[\x80-\xff]/.test(binary) ? decoder.decode(binaryToBytes(binary)) : binary;
}

/** Takes the options `text`, `isRegex` and `scope`: "keys", "values" or empty for both. */
export class KeySearch extends KeyTable {
  #running;

  load() {
    this.stop();
    try {
      const source = this.isRegex ? this.text : this.text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");
      this.pattern = new RegExp(source, "i");
    } catch (error) {
      return this.element.replaceChildren(failure(error));
    }
    const limit = this.scope === "keys" ? BATCH_KEYS_MAX : FIRST_BATCH_KEYS;
    this.cursor = { from: "", limit, revision: this.revision, searched: 0, matches: 0 };
    this.state = h("span", { class: "grow quiet", role: "status" }, "Searching …");
    this.toggle = button("Stop", () => (this.#running ? this.stop() : this.#run()));
    this.results = table("Matches", ["Key"], [], { class: "keys matches" });
    this.element.replaceChildren(h("p", { class: "bar" }, this.state, this.toggle), this.results);
    return this.#run();
  }

  stop() {
    this.#running?.abort();
    this.#running = undefined;
    if (this.toggle) this.toggle.textContent = "Continue";
  }

  async #run() {
    const { signal } = (this.#running = new AbortController());
    const { cursor } = this;
    const pauseAt = cursor.matches + MATCHES_PER_STEP;
    this.toggle.textContent = "Stop";
    try {
      while (cursor.matches < pauseAt && !this.toggle.hidden) {
        const request = { ...cursor, values: this.scope !== "keys", signal };
        const page = await readKeys(readableRanges(this.prefix), request);
        if (signal.aborted) return;
        const all = cursor.searched + page.total;
        this.#searchPage(page, pauseAt);
        const matches = `${count(cursor.matches)} ${cursor.matches === 1 ? "match" : "matches"}`;
        const searched = cursor.searched === all ? "" : `${count(cursor.searched)} of `;
        this.state.textContent = `${matches} in ${searched}${count(all)} keys`;
        this.toggle.hidden = cursor.searched === all;
      }
      this.stop();
    } catch (error) {
      if (!signal.aborted) this.element.replaceChildren(failure(error, "keys"));
    }
  }

  #searchPage({ kvs, revision }, pauseAt) {
    const { cursor } = this;
    let bytes = 1;
    for (const kv of kvs) {
      if (cursor.matches === pauseAt) break;
      cursor.searched++;
      cursor.from = `${atob(kv.key)}\0`;
      bytes += kv.key.length + (kv.value?.length ?? 0);
      const inValue = this.scope !== "keys" && this.pattern.exec(textFromBase64(kv.value));
      const inKey = this.scope !== "values" && this.pattern.test(textFromBase64(kv.key));
      if (!inKey && !inValue) continue;
      cursor.matches++;
      const cell = h("td", {}, this.keyButton(kv), inValue && excerpt(inValue));
      this.results.tBodies[0].append(h("tr", {}, cell));
    }
    const fitting = Math.ceil((cursor.limit * BATCH_BYTES) / bytes);
    cursor.limit = Math.min(fitting, cursor.limit * 4, BATCH_KEYS_MAX);
    cursor.revision = revision;
  }
}

/** Returns a match with the text around it. */
function excerpt({ 0: match, index, input }) {
  const start = Math.max(0, index - CONTEXT_CHARS);
  const end = index + Math.min(match.length, 4 * CONTEXT_CHARS);
  const text = (from, to) => from < to && shownText(input.slice(from, to).replace(/\s+/g, " "));
  return h(
    "div",
    { class: "excerpt" },
    start > 0 && "…",
    text(start, index),
    h("mark", {}, text(index, end)),
    text(end, Math.min(input.length, end + CONTEXT_CHARS)),
    end + CONTEXT_CHARS < input.length && "…",
  );
}
