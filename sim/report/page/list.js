// Lists events as text. Only the visible lines exist in the document.

const LINE = 22;
// Browsers limit the height of an element. Longer lists scroll proportionally.
const LIST_PIXELS_MAX = 8e6;
const SUMMARY_CHARS_MAX = 300;

class EventList {
  constructor(pane, box) {
    Object.assign(this, { pane, box, events: [], first: 0, version: 0 });
    this.spacer = box.firstElementChild;
    new ResizeObserver(() => this.reveal()).observe(box);
    box.onkeydown = (event) => this.onKey(event);
    box.onscroll = () => {
      if (box.scrollTop === this.scrollTop) return;
      this.scrollTop = box.scrollTop;
      this.first = Math.round((this.firstMax * box.scrollTop) / this.scrollMax);
      this.render();
    };
    box.onclick = ({ target }) => {
      const line = target.closest("[role=option]");
      if (line) pane.select(Number(line.dataset.event));
    };
  }

  get pageLines() {
    return Math.max(1, Math.floor(this.box.clientHeight / LINE));
  }

  get firstMax() {
    return Math.max(0, this.events.length - this.pageLines);
  }

  get scrollMax() {
    return Math.max(1, this.box.scrollHeight - this.box.clientHeight);
  }

  // Position of the selected event, or of the next one if it is not listed.
  get position() {
    return partition(0, this.events.length, (at) => this.events[at] < (this.pane.selected ?? 0));
  }

  show(events) {
    this.events = events;
    this.spacer.style.height = `${Math.min(LIST_PIXELS_MAX, events.length * LINE)}px`;
    this.reveal();
  }

  onKey(event) {
    const { events, position, pageLines } = this;
    const move = {
      ArrowDown: events[position] === this.pane.selected ? 1 : 0, ArrowUp: -1, Enter: 0,
      PageDown: pageLines, PageUp: -pageLines, Home: -Infinity, End: Infinity,
    }[event.key];
    if (move === undefined || !events.length) return;
    event.preventDefault();
    const at = events[Math.max(0, Math.min(events.length - 1, position + move))];
    this.pane.select(at);
    const { time, duration } = this.pane.run;
    if (event.key === "Enter") view.fit(time[at], time[at] + Math.max(1e6, duration[at]));
  }

  // Scrolls to the selected event.
  reveal() {
    const { position, pageLines, firstMax } = this;
    const isVisible = position >= this.first && position < this.first + pageLines;
    const first = isVisible ? this.first : position - (pageLines >> 1);
    this.first = Math.max(0, Math.min(firstMax, first));
    this.box.scrollTop = (this.scrollMax * this.first) / Math.max(1, firstMax);
    this.scrollTop = this.box.scrollTop;
    this.render();
  }

  async render() {
    const { box, first, pane } = this;
    const version = ++this.version;
    const events = [...this.events.slice(first, first + this.pageLines)];
    const details = await Promise.all(events.map((at) => pane.run.detailOf(at)));
    if (version < this.renderedVersion) return;
    this.renderedVersion = version;
    const lines = events.map((at, line) => this.line(at, first + line, details[line]));
    this.spacer.firstElementChild.replaceChildren(...lines);
    const active = lines[events.indexOf(pane.selected)];
    if (active) box.setAttribute("aria-activedescendant", active.id);
    else box.removeAttribute("aria-activedescendant");
  }

  line(at, position, detail) {
    const { run, finding, selected } = this.pane;
    const mark = finding?.evidence.includes(at) ? finding.kind : "";
    const attributes = {
      id: `event-${run.number}-${at}`, role: "option", class: mark, "data-event": at,
      "aria-selected": at === selected, "aria-description": mark,
      "aria-posinset": position + 1, "aria-setsize": this.events.length,
    };
    const label = element("b", {}, run.labels[run.label[at]]);
    const summary = summarize(run, at, detail).slice(0, SUMMARY_CHARS_MAX);
    return element("div", attributes,
      element("span", {}, formatTime(run.time[at])),
      element("span", {}, run.rows[run.row[at]].name),
      element("span", {}, swatch(CLASSES[run.class[at]]), label, ` ${summary}`));
  }
}

function isObject(value) {
  return typeof value === "object" && value !== null;
}

// Returns the content of a serialized enum variant.
function variantContent(value) {
  return isObject(value) ? Object.values(value)[0] : {};
}

// Formats a value on one line, with keys and values first and without their metadata.
function inline(value) {
  if (!isObject(value)) return String(value);
  if (Array.isArray(value)) return value.map(inline).join(", ");
  const { key, value: stored, text, create_revision, version, step, member, ...rest } = value;
  const pair = [key, stored].filter((one) => one !== undefined).map((one) => JSON.stringify(one));
  const fields = Object.entries(rest).map(([name, field]) =>
    isObject(field) ? `${name}(${inline(field)})` : `${name}=${field}`);
  if (key === undefined && version !== undefined) fields.push(`version=${version}`);
  return [pair.join(" = "), ...fields, text].filter(Boolean).join(" ");
}

// Formats a transaction by the branch that ran, if it is known.
function summarizeTxn(txn, reply) {
  const signs = { equal: "=", not_equal: "≠", less: "<", greater: ">" };
  const tests = (txn.compare ?? []).map(({ key, result, target }) => {
    const [[name, value]] = Object.entries(target);
    return `${name}(${JSON.stringify(key)}) ${signs[result]} ${JSON.stringify(value)}`;
  });
  const [word, branch] = !reply || reply.succeeded ? ["then", txn.success] : ["else", txn.failure];
  return `${tests.length ? `if ${tests.join(", ")} ${word} ` : ""}${inline(branch ?? "nothing")}`;
}

function summarize(run, at, detail) {
  const kind = run.class[at];
  if (kind === OUTPUT) return detail.text;
  if (kind === STEP) return inline(detail);
  if (kind === MESSAGE) return `${run.rows[run.peer[at]].name} ${inline(detail)}`;
  if (kind === FAULT) return describeDuration(run, at);
  if (kind === WATCH) return inline(variantContent(detail.item));
  const { request, outcome } = detail;
  const sent = request.txn
    ? summarizeTxn(request.txn, outcome?.ok?.reply.txn)
    : inline(variantContent(request));
  if (kind === COMMIT) return `index=${detail.index} ${sent}`;
  if (kind === UNKNOWN) return `${sent} → unknown`;
  if (kind === FAILED) return `${sent} → ${outcome.failed.text ?? "failed"}`;
  const { header, reply } = outcome.ok;
  const result = header?.revision ? `revision ${header.revision}` : "ok";
  return `${sent} → ${result} ${inline(variantContent(reply))}`;
}

function describeDuration(run, at) {
  if (run.duration[at] < 0) return run.class[at] === FAULT ? "until the end" : "without a response";
  return run.duration[at] ? `for ${formatDuration(run.duration[at])}` : "";
}

// Formats all fields of a value as indented lines.
function indented(value, indent = "") {
  if (!isObject(value) || !Object.keys(value).length) return ` ${JSON.stringify(value)}`;
  return Object.entries(value)
    .map(([name, field]) => `\n${indent}${name}:${indented(field, `${indent}  `)}`)
    .join("");
}
