// Draws the timeline of a run. Events within one pixel are skipped by binary search, so the time
// for a frame depends on the size of the canvas and not on the number of events.

const [GUTTER, AXIS, LANE, BAND, TICKS] = [176, 24, 16, 30, 9];
const ROLES = ["leader", "follower", "candidate", "learner", "down"];
const ROW_KINDS = ["program", "cluster", "member", "client"];
// Lines between rows are drawn for a track with at most this many visible messages.
const LINES_MAX = 80;
const compareNames = new Intl.Collator("en", { numeric: true }).compare;

class Chart {
  constructor(pane, box) {
    Object.assign(this, { pane, box, run: pane.run, rows: [] });
    this.canvas = box.querySelector("canvas");
    this.pen = this.canvas.getContext("2d");
    new ResizeObserver(() => this.redraw()).observe(box);
    box.onscroll = () => this.redraw();
    box.addEventListener("wheel", (event) => this.onWheel(event), { passive: false });
    this.canvas.onpointerdown = (event) => {
      this.drag = { x: event.clientX, from: view.from };
      this.canvas.setPointerCapture(event.pointerId);
    };
    this.canvas.onpointermove = (event) => this.onMove(event);
    this.canvas.onpointercancel = () => (this.drag = null);
    this.canvas.onpointerup = (event) => {
      const at = this.drag?.hasMoved ? null : this.eventAt(event);
      this.drag = null;
      if (at !== null) pane.select(at);
    };
  }

  onWheel(event) {
    const sideways = event.shiftKey ? event.deltaX + event.deltaY : event.deltaX;
    if (event.ctrlKey || event.metaKey) {
      view.zoom(Math.exp(event.deltaY / 200), this.timeAt(event.offsetX));
    } else if (Math.abs(sideways) >= Math.abs(event.deltaY)) {
      view.set(view.from + sideways / this.scale, view.span);
    } else return;
    event.preventDefault();
  }

  onMove(event) {
    if (this.drag) {
      const distance = event.clientX - this.drag.x;
      this.drag.hasMoved ||= Math.abs(distance) > 3;
      if (this.drag.hasMoved) view.set(this.drag.from - distance / this.scale, view.span);
      return;
    }
    const at = this.eventAt(event);
    this.canvas.style.cursor = at === null ? "" : "pointer";
    this.canvas.title = at === null ? "" : visible(this.run.labels[this.run.label[at]]);
  }

  // Places the rows. Clients with events of the selected finding come first.
  layout() {
    const marked = new Set(this.pane.marked.map((at) => this.run.rows[this.run.row[at]]));
    const rank = (row) => ROW_KINDS.indexOf(row.kind) + (row.kind === "client" && !marked.has(row));
    for (const row of this.run.rows) row.top = NaN;
    this.rows = this.run.rows
      .filter((row) => row.tracks.length || row.stateCount || marked.has(row))
      .sort((a, b) => rank(a) - rank(b) || compareNames(a.name, b.name));
    let top = AXIS;
    for (const row of this.rows) {
      row.top = top;
      row.lanesTop = 3 + (row.stateCount ? BAND : 0) + (row.kind === "client" ? 0 : TICKS);
      top += row.height = Math.max(21, row.lanesTop + LANE * row.laneEnds.length + 2);
    }
    this.height = top;
    this.canvas.parentNode.style.height = `${top}px`;
    this.redraw();
  }

  reveal(at) {
    const { top, height } = this.run.rows[this.run.row[at]];
    const least = top + height - this.box.clientHeight;
    this.box.scrollTop = Math.min(top - AXIS, Math.max(least, this.box.scrollTop));
    this.redraw();
  }

  x(time) {
    return Math.max(GUTTER - 9, Math.min(this.width + 9, GUTTER + (time - view.from) * this.scale));
  }

  timeAt(x) {
    return view.from + (x - GUTTER) / this.scale;
  }

  // Returns left, top, width and height of an event.
  rectOf(at) {
    const { run } = this;
    const row = run.rows[run.row[at]];
    const [left, top] = [this.x(run.time[at]), row.top + row.lanesTop];
    if (run.class[at] < WATCH) return [left, top - TICKS, 2, TICKS - 2];
    return [left, top + LANE * run.lane[at], Math.max(2, this.x(run.end(at)) - left), LANE - 2];
  }

  // Returns the event nearest to the pointer, or null.
  eventAt({ offsetX: x, offsetY }) {
    const y = offsetY + this.box.scrollTop;
    const row = this.rows.find((one) => y < one.top + one.height);
    if (!row || x < GUTTER || offsetY < AXIS) return null;
    const near = row.tracks.flatMap(({ events, ends }) => {
      const next = partition(0, ends.length, (at) => ends[at] < this.timeAt(x));
      return events.slice(Math.max(0, next - 1), next + 1);
    });
    let [best, least] = [null, 6];
    for (const at of [...near, ...this.pane.marked]) {
      const [left, top, width, height] = this.rectOf(at);
      const distance = Math.max(0, left - x, x - left - width, top - y, y - top - height);
      if (distance <= least) [best, least] = [at, distance];
    }
    return best;
  }

  redraw() {
    this.frame ||= requestAnimationFrame(() => {
      this.frame = 0;
      this.draw();
    });
  }

  draw() {
    const { box, canvas, pen } = this;
    const [width, height] = [box.clientWidth, Math.min(box.clientHeight, this.height)];
    const [ratio, scroll] = [devicePixelRatio, box.scrollTop];
    if (this.size !== `${width} ${height} ${ratio}`) {
      this.size = `${width} ${height} ${ratio}`;
      Object.assign(canvas, { width: width * ratio, height: height * ratio });
      Object.assign(canvas.style, { width: `${width}px`, height: `${height}px` });
    }
    Object.assign(this, { width, scale: Math.max(1, width - GUTTER) / view.span, colors: {} });
    Object.assign(pen, { font: "11px system-ui, sans-serif", textBaseline: "middle" });
    pen.setTransform(ratio, 0, 0, ratio, 0, -scroll * ratio);
    this.fill("back", 0, scroll, width, height);
    const rows = this.rows.filter((r) => r.top + r.height > scroll && r.top < scroll + height);
    const ticks = this.ticks();
    for (const [x] of ticks) this.fill("soft", x, scroll, 1, height);
    for (const row of rows) this.drawStates(row);
    pen.globalAlpha = this.pane.only.checked ? 0.4 : 1;
    for (const row of rows) row.tracks.forEach((track) => this.drawTrack(track));
    pen.globalAlpha = 1;
    this.drawEnd();
    this.drawMarks(scroll, height);
    this.fill("soft", 0, scroll, GUTTER, height);
    for (const row of rows) {
      this.fill("rule", 0, row.top + row.height - 1, width, 1);
      this.text("text", row.name.replace(/^https?:\/\//, ""), 4, row.top + 11, GUTTER - 4);
      if (row.stateCount) this.text("quiet", "revision", 56, row.top + 26, GUTTER);
    }
    this.fill("soft", 0, scroll, width, AXIS);
    this.fill("rule", 0, scroll + AXIS - 1, width, 1);
    for (const [x, label] of ticks) {
      this.fill("step", x, scroll + 8, 1, AXIS - 8);
      this.text("quiet", label, x, scroll + 13, 120);
    }
  }

  ticks() {
    const least = Math.max(1, 100 / this.scale);
    const power = 10 ** Math.floor(Math.log10(least));
    const step = power * [1, 2, 5, 10].find((factor) => factor * power >= least);
    const digits = Math.max(0, 9 - Math.floor(Math.log10(step)));
    const first = Math.max(0, Math.ceil(view.from / step));
    return Array.from({ length: view.span / step + 1 }, (_, at) => (first + at) * step)
      .map((time) => [Math.round(this.x(time)), formatTime(time, digits)]);
  }

  // Draws a band with roles and terms, and the revisions below it.
  drawStates(row) {
    const { states, top } = row;
    const spans = [];
    let [free, revision] = [0, 0];
    for (let x = GUTTER; row.stateCount && x < this.x(this.run.last); x++) {
      const at = this.run.stateAt(row, this.timeAt(x));
      if (at < 0) continue;
      const [role, term, last] = [this.run.labels[states[at + 1]], states[at + 2], spans.at(-1)];
      if (last?.role === role && last.term === term) last.width++;
      else spans.push({ x, width: 1, role, term });
      if (states[at + 3] && states[at + 3] !== revision && x >= free) {
        this.fill("step", x, top + 19, 1, 11);
        this.text("quiet", `${states[at + 3]}`, x, top + 26, 120);
        free = x + 30 + 7 * `${states[at + 3]}`.length;
      }
      revision = states[at + 3];
    }
    for (const { x, width, role, term } of spans) {
      const color = ROLES.find((name) => role.endsWith(name)) ?? "follower";
      this.fill(color, x, top + 3, Math.max(1, width - 1), 16);
      const parts = width > 110 ? [role, term && `term ${term}`] : [term ? `t${term}` : role];
      this.text("text", parts.filter(Boolean).join(" · "), x, top + 11.5, width);
    }
  }

  drawTrack({ events, starts, ends }) {
    const kind = this.run.class[events[0]];
    const [, top, , height] = this.rectOf(events[0]);
    let at = partition(0, ends.length, (one) => ends[one] < view.from);
    const stop = partition(at, ends.length, (one) => starts[one] <= view.from + view.span);
    const hasLines = kind === MESSAGE && stop - at <= LINES_MAX;
    let limit = 0;
    const isBeforeLimit = (one) => starts[one] < limit;
    while (at < stop) {
      // Events that begin less than two pixels after each other form one bar.
      let next = at + 1;
      while (!hasLines && next < stop) {
        limit = starts[next - 1] + 2 / this.scale;
        if (!isBeforeLimit(next)) break;
        next = partition(next, stop, isBeforeLimit);
      }
      const left = this.x(starts[at]);
      if (next === at + 1) this.drawEvent(events[at]);
      else this.fill(CLASSES[kind], left, top, Math.max(2, this.x(ends[next - 1]) - left), height);
      if (hasLines) this.drawPeerLine(events[at], "message");
      at = next;
    }
  }

  drawEvent(at) {
    const [left, top, width, height] = this.rectOf(at);
    const kind = this.run.class[at];
    this.fill(CLASSES[kind], left, top, Math.max(2, width - 1), height);
    if (kind === UNKNOWN) for (const x of [3, 7]) this.fill("unknown", left + x, top + 6, 2, 2);
    const [label, x] = [this.run.labels[this.run.label[at]], Math.max(left, GUTTER)];
    this.text(kind === FAULT ? "text" : "back", label, x, top + 7.5, left + width - x);
  }

  drawPeerLine(at, color) {
    if (this.run.peer[at] === this.run.row[at]) return;
    const [left, top] = this.rectOf(at);
    const peer = this.run.rows[this.run.peer[at]];
    const y = peer.top + peer.lanesTop - 5;
    this.fill(color, left, top, 0.5, y - top);
    this.fill(color, left - 1, y - 1, 3, 3);
  }

  // Marks the end of the program with the color of its verdict.
  drawEnd() {
    const { program, rows } = this.run;
    const row = rows.find((one) => one.kind === "program");
    if (!program || !row.tracks.length) return;
    const x = this.x(Math.max(...row.tracks.map(({ ends }) => ends.at(-1))));
    const color = program.hasPassed ? "passed" : "violation";
    this.fill(color, x, row.top, 3, row.height);
    this.text(color, program.end, x - 8 - this.pen.measureText(program.end).width, row.top + 7, 200);
  }

  drawMarks(top, height) {
    const { finding, marked, selected, difference } = this.pane;
    for (const one of this.run.findings) {
      this.fill(one.kind, this.x(one.time), top, 2, one === finding ? height : AXIS + 8);
    }
    if (difference !== null) this.fill("accent", this.x(this.run.time[difference]), top, 2, height);
    for (const at of marked) this.drawEvent(at);
    for (const at of finding?.evidence ?? []) this.outline(at, finding.kind, 2, 2);
    if (selected === null) return;
    this.drawPeerLine(selected, "text");
    this.outline(selected, "text", 4, 1);
  }

  outline(at, color, margin, lineWidth) {
    const [left, top, width, height] = this.rectOf(at);
    Object.assign(this.pen, { strokeStyle: this.color(color), lineWidth });
    this.pen.strokeRect(left - margin, top - margin, width + 2 * margin, height + 2 * margin);
  }

  color(name) {
    return (this.colors[name] ??= getComputedStyle(this.box).getPropertyValue(`--${name}`));
  }

  fill(color, left, top, width, height) {
    this.pen.fillStyle = this.color(color);
    this.pen.fillRect(left, top, width, height);
  }

  // Draws as much of a text as fits into `width`.
  text(color, text, x, y, width) {
    if (width < 28) return;
    text = visible(text);
    const share = (width - 8) / this.pen.measureText(text).width;
    if (share < 1) text = `${text.slice(0, Math.max(1, text.length * share - 2))}…`;
    this.pen.fillStyle = this.color(color);
    this.pen.fillText(text, x + 4, y);
  }
}
