// History of a key. Reads at older revisions find its versions, one read for each. If the key did
// not exist for some time, a watch from the past finds the earlier versions.

import { converse } from "./api.js";
import { cluster, total } from "./figures.js";
import { button, complaint, count, h, size, table } from "./show.js";
import { readKey } from "./store.js";

const STEPS = 20;
/** Maximum number of bytes of history to read without asking the user. */
const READ_BYTES_MAX = 64 << 20;
/** Maximum number of bytes to read from a watch, which also sends the values. */
const BYTES_MAX = 64 << 20;
const PROGRESS_MS = 250;

/** Lists the versions of a key, newest first. `kv` is the displayed version, if any. The
 * functions `open`, `compare` and `revert` of `actions` receive the revision of a version, and one
 * at which it can be read: its own may be compacted. */
export function history(place, key, kv, now, actions) {
  const past = new Past(key, actions);
  place.replaceChildren(h("h3", {}, "History"), past.list, past.end);
  return past.attempt(async () => {
    const [latest, header] = await readKey(key, undefined, true);
    if (!kv && !latest) return past.before(String(BigInt(now) + 1n), "The key does not exist");
    if (!kv || latest?.create_revision === kv.create_revision)
      return past.backFrom(latest, header.revision);
    const gone = await deletion(key, kv, now);
    past.rows.push({ revision: gone, what: "deleted" });
    const readAt = String(BigInt(gone) - 1n);
    const [last] = await readKey(key, readAt, true);
    return past.backFrom(last, readAt);
  });
}

class Past {
  rows = [];
  list = h("div", { class: "wide" });
  end = h("p", { class: "quiet", role: "status" });

  constructor(key, actions) {
    this.key = key;
    this.actions = actions;
  }

  async attempt(step) {
    this.end.replaceChildren("Reading …");
    try {
      await step();
    } catch (error) {
      this.end.replaceChildren(complaint(error));
    }
    const columns = ["Revision", ">Version", "Event", ">Actions"];
    const cells = this.rows.map((row, at) => this.cells(row, at));
    const versions = "Versions of the key, newest first";
    if (cells.length)
      this.list.replaceChildren(table(versions, columns, cells, { class: "history" }));
  }

  /** Formats a version. Deletions have no link, because they have no value. */
  cells({ revision, readAt, version, what }, at) {
    if (!version) return [count(revision), "", what, ""];
    const { open, compare, revert } = this.actions;
    const action = (text, run) => button(text, () => run(revision, readAt), { class: "small" });
    const actions = [
      version !== "1" && action("Changes", compare),
      at > 0 && revert && action("Revert", revert),
    ];
    const name = button(count(revision), () => open(revision, readAt), { class: "key" });
    return [name, count(version), version === "1" ? "created" : "changed", actions];
  }

  add({ mod_revision: revision, version }, readAt = revision) {
    this.rows.push({ revision, readAt, version });
  }

  later(text, step) {
    return button(text, () => this.attempt(step));
  }

  /** Adds a version and all earlier ones, up to the creation of the key. */
  async backFrom(version, revision) {
    let [found, readAt] = [version, revision];
    for (let step = 0; step < STEPS; step++) {
      this.add(found, readAt);
      if (found.version === "1") return this.created(found.create_revision);
      try {
        readAt = String(BigInt(found.mod_revision) - 1n);
        [found] = await readKey(this.key, readAt, true);
      } catch (error) {
        if (!error.isCompacted) throw error;
        this.end.replaceChildren("Earlier versions are gone: history was compacted.");
        return undefined;
      }
    }
    this.end.replaceChildren(this.later("Older versions", () => this.backFrom(found, readAt)));
    return undefined;
  }

  created(revision) {
    const told = `Created at revision ${count(revision)}`;
    const look = () => this.before(revision, told);
    const bytes = historyBefore(revision);
    if (bytes <= READ_BYTES_MAX) return look();
    const text = `Was it there before? Reads about ${size(bytes)} of history`;
    this.end.replaceChildren(`${told}. `, this.later(text, look));
    return undefined;
  }

  /** Adds what happened to the key before a revision: that of its creation, or the current one if
   * it does not exist. */
  async before(revision, told) {
    const { events, compacted, isWhole } = await replay(this.key, revision);
    const rows = this.rows.length;
    for (const { type, kv } of events.toReversed()) {
      if (type === "DELETE") this.rows.push({ revision: kv.mod_revision, what: "deleted" });
      else this.add(kv);
    }
    // A compaction keeps the version that was current, but no event for it.
    if (compacted > 1 && compacted < BigInt(revision)) {
      const [kept] = await readKey(this.key, String(compacted), true);
      if (kept && BigInt(kept.mod_revision) < compacted) this.add(kept, String(compacted));
    }
    const hasExisted = this.rows.length > rows;
    const parts = [hasExisted ? `${told}, and it had been there before; ` : `${told}; `];
    if (compacted > 1) parts.push(`what was before revision ${count(String(compacted))} was compacted.`);
    else parts.push("there is nothing before that.");
    if (!isWhole) parts.push(` There is more than the ${size(BYTES_MAX)} that were read.`);
    this.end.replaceChildren(...parts);
  }
}

/** Estimates the stored bytes of history before a revision. */
function historyBefore(revision) {
  const here = cluster.members.get(cluster.here)?.latest;
  const [first, last] = ["compact", "current"].map((which) =>
    total(here, `etcd_debugging_mvcc_${which}_revision`),
  );
  const part = (Number(revision) - first) / Math.max(1, last - first);
  return Math.max(0, part) * total(here, "etcd_mvcc_db_total_size_in_use_in_bytes");
}

/** Returns the revision that deleted a key, by binary search: no later version has the same
 * creation revision. */
async function deletion(key, { mod_revision: seen, create_revision: created }, now) {
  let [there, gone] = [BigInt(seen), BigInt(now)];
  while (gone - there > 1n) {
    const middle = (there + gone) / 2n;
    const [found] = await readKey(key, String(middle), true);
    if (found?.create_revision === created) there = middle;
    else gone = middle;
  }
  return String(gone);
}

/** Returns the events of a key before a revision, back to the compacted revision. */
async function replay(key, until) {
  const past = { events: [], compacted: 0n, isWhole: true };
  let [start, bytes, timer] = ["1", 0, undefined];
  const take = (message, send) => {
    if (message.compact_revision) {
      start = message.compact_revision;
      return "enough";
    }
    if (message.created) {
      // The server ignores progress requests until the watch has caught up. The response shows that
      // all history was sent.
      timer = setInterval(() => send({ progress_request: {} }), PROGRESS_MS);
      return undefined;
    }
    const { events = [] } = message;
    for (const { type = "PUT", kv } of events) {
      if (BigInt(kv.mod_revision) >= BigInt(until)) return "enough";
      bytes += (kv.value ?? "").length + 200;
      past.events.push({ type, kv: { ...kv, value: undefined } });
    }
    past.isWhole = bytes < BYTES_MAX;
    return events.length && past.isWhole ? undefined : "enough";
  };
  for (let begun; begun !== start;) {
    begun = start;
    const watch = { create_request: { key: btoa(key), start_revision: start } };
    try {
      await converse("v3/watch", watch, take);
    } finally {
      clearInterval(timer);
    }
  }
  past.compacted = BigInt(start);
  return past;
}
