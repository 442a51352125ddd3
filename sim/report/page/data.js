// Decodes the blocks that html.rs writes, and indexes the events of a run.
// An event is a position in typed arrays that are sorted by time.
"use strict";

const CLASSES = ["step", "message", "commit", "watch", "succeeded", "failed", "unknown", "fault",
  "output"];
const [STEP, MESSAGE, COMMIT, WATCH, SUCCEEDED, FAILED, UNKNOWN, FAULT, OUTPUT] = CLASSES.keys();
// Number of overlapping calls or faults that a row shows below each other.
const LANES_MAX = 4;
const CACHED_BLOCKS_MAX = 64;

const parsed = new Promise((resolve) => addEventListener("DOMContentLoaded", resolve));

// Returns the content of a block as a Response.
function unpack(id) {
  const text = document.getElementById(id)?.firstChild?.data;
  if (!text) throw new Error(`block ${id} is missing; the file is incomplete`);
  const bytes = Uint8Array.fromBase64?.(text) ?? Uint8Array.from(atob(text), (c) => c.charCodeAt());
  return new Response(new Response(bytes).body.pipeThrough(new DecompressionStream("deflate")));
}

// Returns the first position from `low` to `high` at which `isBefore` is false.
function partition(low, high, isBefore) {
  while (low < high) {
    const middle = (low + high) >>> 1;
    if (isBefore(middle)) low = middle + 1;
    else high = middle;
  }
  return low;
}

// Keeps the digits of 64-bit ids, which a JavaScript number would round.
function keepDigits(_, value, context) {
  const isRounded = typeof value === "number" && !Number.isSafeInteger(value);
  return isRounded && context ? context.source : value;
}

// Returns true if a key or range contains `query`, or a key with its prefix if it ends with "*".
function matchesKey([start, end], query) {
  const key = query.replace(/\*$/, "");
  if (key === query ? start === key : start.startsWith(key)) return true;
  return start <= key && (end === "\0" || key < end);
}

class Run {
  static async load(index, number) {
    const run = Object.assign(new Run(), index.runs[number]);
    Object.assign(run, { number, blockDetails: index.blockDetails, blocks: new Map() });
    const columns = {
      time: Float64Array, duration: Float64Array, states: Float64Array, class: Uint8Array,
      row: Uint32Array, peer: Uint32Array, label: Uint32Array, subject: Uint32Array,
      detail: Int32Array,
    };
    await Promise.all(Object.entries(columns).map(async ([name, Type]) => {
      run[name] = new Type(await unpack(`${number}-${name}`).arrayBuffer());
    }));
    run.prepare();
    return run;
  }

  // Computes absolute times, the states of each row and the lane of each event.
  prepare() {
    const { time, duration, rows } = this;
    let [last, offset] = [0, 0];
    for (const row of rows) {
      row.states = this.states.subarray(offset, (offset += 4 * row.stateCount));
      row.laneEnds = [];
      last = Math.max(last, row.states.at(-4) ?? 0);
    }
    this.lane = new Uint8Array(time.length);
    this.counts = new Uint32Array(CLASSES.length);
    for (let at = 0; at < time.length; at++) {
      if (at) time[at] += time[at - 1];
      last = Math.max(last, time[at] + Math.max(0, duration[at]));
      this.counts[this.class[at]]++;
      if (this.class[at] < WATCH) continue;
      const ends = rows[this.row[at]].laneEnds;
      let lane = 0;
      while (lane < ends.length && lane < LANES_MAX - 1 && ends[lane] > time[at]) lane++;
      ends[lane] = Math.max(ends[lane] ?? 0, this.end(at));
      this.lane[at] = lane;
    }
    this.last = this.findings.reduce((most, finding) => Math.max(most, finding.time), last);
  }

  // Returns the end of the bar of an event. A call without a response is drawn at its start.
  end(at) {
    if (this.duration[at] >= 0) return this.time[at] + this.duration[at];
    return this.class[at] === FAULT ? Infinity : this.time[at];
  }

  // Returns for each entry of the subject table whether it matches.
  async matchSubjects(query) {
    this.subjects ??= unpack(`${this.number}-subjects`).json();
    return (await this.subjects).map((list) => list.some((range) => matchesKey(range, query)));
  }

  // Sets `shown` to the events that pass, and groups them into tracks by row, class and lane.
  filter({ classes, client, member }, subjects) {
    const { rows, row, peer, lane } = this;
    const find = (kind, name) => rows.findIndex((one) => one.kind === kind && one.name === name);
    const [clientRow, memberRow] = [find("client", client), find("member", member)];
    const shown = new Uint32Array(row.length);
    let count = 0;
    for (const one of rows) one.tracks = [];
    for (let at = 0; at < row.length; at++) {
      const kind = this.class[at];
      if (!classes[kind]) continue;
      const isGlobal = kind === FAULT && rows[row[at]].kind === "cluster";
      if (member && row[at] !== memberRow && peer[at] !== memberRow && !isGlobal) continue;
      if (kind !== FAULT && client && row[at] !== clientRow) continue;
      if (kind !== FAULT && subjects && !subjects[this.subject[at]]) continue;
      shown[count++] = at;
      (rows[row[at]].tracks[kind * LANES_MAX + lane[at]] ??= []).push(at);
    }
    this.shown = shown.subarray(0, count);
    for (const one of rows) one.tracks = one.tracks.filter(Boolean).map((all) => this.track(all));
  }

  // `ends` has the latest end up to each event, so that both arrays can be searched by time.
  track(events) {
    const [starts, ends] = [new Float64Array(events.length), new Float64Array(events.length)];
    for (let at = 0, end = 0; at < events.length; at++) {
      starts[at] = this.time[events[at]];
      ends[at] = end = Math.max(end, this.end(events[at]));
    }
    return { events, starts, ends };
  }

  // Returns the position in `row.states` of the state at a time, or a negative number.
  stateAt(row, time) {
    return 4 * (partition(0, row.stateCount, (at) => row.states[4 * at] <= time) - 1);
  }

  async detailOf(at) {
    await parsed;
    const number = at + this.detail[at];
    const id = `${this.number}-details-${Math.floor(number / this.blockDetails)}`;
    if (!this.blocks.has(id)) {
      if (this.blocks.size === CACHED_BLOCKS_MAX) this.blocks.clear();
      this.blocks.set(id, unpack(id).text().then((text) => text.split("\n")));
    }
    return JSON.parse((await this.blocks.get(id))[number % this.blockDetails], keepDigits);
  }
}

function formatTime(nanos, digits = 6) {
  return `${(nanos / 1e9).toFixed(digits)} s`;
}

function formatDuration(nanos) {
  const power = Math.min(3, Math.floor(Math.log10(Math.max(1, nanos)) / 3));
  return `${+(nanos / 1000 ** power).toFixed(2)} ${["ns", "µs", "ms", "s"][power]}`;
}

// Characters that are invisible or affect the text around them. Equals the set of the page /ui,
// except for line ends and tabs.
const UNSEEN = /(?![\n\t])[\p{C}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}\u2800]|(?! )\p{Zs}/gu;

// Replaces these characters with escapes, so that a key cannot hide or reorder text.
function visible(text) {
  return text.replace(UNSEEN, (char) => {
    const code = char.codePointAt(0);
    const digits = code.toString(16);
    return code < 0x80 ? `\\x${digits.padStart(2, "0")}` : `\\u{${digits}}`;
  });
}

// Creates an element. Strings become text nodes, so they are never parsed as markup.
function element(tag, attributes, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children.map((child) => (typeof child === "string" ? visible(child) : child)));
  return node;
}

function swatch(color) {
  return element("i", { class: "swatch", style: `background: var(--${color})` });
}
