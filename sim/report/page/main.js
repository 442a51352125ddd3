// Connects the controls with the runs. All runs share the filters and the visible period.

const byId = (id) => document.getElementById(id);
const panes = [];

// Visible period, in nanoseconds.
const view = {
  from: 0,
  span: 1,
  last: 1,
  set(from, span) {
    this.span = this.limit(span);
    this.from = Math.max(-0.1 * this.span, Math.min(this.last - 0.5 * this.span, from));
    const ends = [Math.max(0, this.from), this.from + this.span];
    byId("range").textContent = ends.map((time) => formatTime(time)).join(" to ");
    for (const pane of panes) pane.chart.redraw();
  },
  limit(span) {
    return Math.max(10, Math.min(1.2 * this.last, span));
  },
  fit(from, to) {
    const span = this.limit(1.1 * (to - from || 1e6));
    this.set((from + to - span) / 2, span);
  },
  zoom(factor, center = this.from + this.span / 2) {
    const span = this.limit(this.span * factor);
    this.set(center - ((center - this.from) * span) / this.span, span);
  },
};

// Shows one run: heading, findings, timeline, event list and detail.
class Pane {
  constructor(run, difference) {
    Object.assign(this, { run, difference, selected: null, finding: null, marked: [] });
    this.root = byId("run").content.firstElementChild.cloneNode(true);
    document.querySelector("main").append(this.root);
    this.chart = new Chart(this, this.part(".chart"));
    this.list = new EventList(this, this.part(".list"));
    this.only = this.part(".only");
    this.only.onchange = () => this.refresh();
    this.part("h2").textContent = visible(run.title);
    for (const [name, value] of run.facts) {
      this.part(".facts").append(element("dt", {}, name), element("dd", {}, value));
    }
    run.findings.sort((a, b) => compareNames(a.kind, b.kind));
    const counts = ["violation", "warning"].map((kind) => {
      const count = run.findings.filter((finding) => finding.kind === kind).length;
      return count && `${count} ${kind}${count > 1 ? "s" : ""}`;
    });
    this.part(".verdict").textContent = counts.filter(Boolean).join(", ") || "no violation";
    this.part(".verdict").classList.add(run.findings[0]?.kind ?? "passed");
    if (run.program) this.showProgram(run.program);
    for (const finding of run.findings) {
      finding.button = element("button", { class: finding.kind, "aria-pressed": false },
        element("b", {}, finding.name), ` at ${formatTime(finding.time)}: ${finding.text}`);
      finding.button.onclick = () => this.showFinding(finding);
      this.part(".findings").append(finding.button);
    }
  }

  // Puts the verdict on the program and its warnings before those on the store.
  showProgram({ hasPassed, end, fault, lines }) {
    const { findings } = this.run;
    findings.sort((a, b) => compareNames(b.kind, a.kind));
    const count = findings.filter((finding) => finding.kind === "violation").length;
    const warnings = findings.length - count;
    const plural = (number, noun) => `${number || "no"} ${noun}${number > 1 ? "s" : ""}`;
    const store = this.part(".verdict");
    store.textContent = `store: ${plural(count, "violation")}`;
    store.className = `verdict ${count ? "violation" : hasPassed ? "passed" : "neutral"}`;
    const kind = hasPassed ? (warnings ? "warning" : "passed") : "violation";
    const parts = [hasPassed ? "passed" : `failed: ${end}`, warnings && plural(warnings, "warning")];
    const text = `program ${parts.filter(Boolean).join(", ")}`;
    store.before(element("span", { class: `verdict ${kind}` }, text));
    const box = this.part(".program");
    box.hidden = hasPassed;
    if (fault) {
      box.append(element("p", {}, element("b", {}, "Fault before the failure"),
        ` at ${formatTime(fault[0])}: ${fault[1]}`));
    }
    const attributes = { tabindex: 0, role: "group", "aria-label": "Output of the program" };
    const output = element("pre", attributes, lines.join("\n") || "The program had no output.");
    box.append(output);
    output.scrollTop = output.scrollHeight;
  }

  part(selector) {
    return this.root.querySelector(selector);
  }

  refresh() {
    const events = this.only.checked ? this.marked : this.run.shown;
    const counts = [events.length, this.run.time.length].map((n) => n.toLocaleString("en"));
    this.part(".count").textContent = counts.join(" of ");
    this.chart.layout();
    this.list.show(events);
  }

  showFinding(finding) {
    const { run } = this;
    this.finding?.button.setAttribute("aria-pressed", false);
    finding.button.setAttribute("aria-pressed", true);
    this.finding = finding;
    this.marked = [...finding.context, ...finding.evidence].sort((a, b) => a - b);
    this.only.checked = this.marked.length > 0;
    this.only.parentNode.hidden = !this.only.checked;
    this.refresh();
    const events = this.marked.filter((at) => run.class[at] !== FAULT);
    const end = run.program?.hasPassed === false ? run.last : finding.time;
    view.fit(
      events.reduce((least, at) => Math.min(least, run.time[at]), finding.time),
      events.reduce((most, at) => Math.max(most, run.end(at)), end));
    if (this.marked.length) this.select(finding.evidence.at(-1) ?? this.marked.at(-1));
  }

  async select(at) {
    const { run } = this;
    const time = run.time[at];
    this.selected = at;
    if (run.end(at) < view.from || time > view.from + view.span) {
      view.set(time - view.span / 2, view.span);
    }
    if (this.only.checked && !this.marked.includes(at)) {
      this.only.checked = false;
      this.refresh();
    }
    this.chart.reveal(at);
    this.list.reveal();
    const detail = await run.detailOf(at);
    if (this.selected !== at) return;
    const parties = [...new Set([run.row[at], run.peer[at]])].map((number) => {
      const row = run.rows[number];
      const state = run.stateAt(row, time);
      if (state < 0) return row.name;
      const [, role, term, revision] = row.states.subarray(state, state + 4);
      const parts = [run.labels[role], term && `term ${term}`, `revision ${revision}`];
      return `${row.name} (${parts.filter(Boolean).join(", ")})`;
    });
    this.part(".detail").replaceChildren(
      element("b", {}, run.labels[run.label[at]]),
      ` at ${formatTime(time)} ${describeDuration(run, at)}`,
      element("p", {}, parties.join(" with ")),
      element("pre", {}, indented(detail).trim()));
  }
}

// Returns the checkbox that shows a class of events. Faults and output have none.
function checkboxOf(kind) {
  return kind >= FAULT ? null : byId(["steps", "messages", "steps"][kind] ?? "calls");
}

async function applyFilters() {
  const key = byId("key").value;
  const subjects = await Promise.all(panes.map(({ run }) => key && run.matchSubjects(key)));
  if (key !== byId("key").value) return;
  const classes = CLASSES.map((_, kind) => checkboxOf(kind)?.checked ?? true);
  const filters = { classes, client: byId("client").value, member: byId("member").value };
  for (const pane of panes) {
    pane.run.filter(filters, subjects[pane.run.number]);
    pane.only.checked = false;
    pane.refresh();
  }
}

async function showDifference() {
  const differing = panes.filter((pane) => pane.difference !== null);
  for (const id of ["key", "client", "member"]) byId(id).value = "";
  for (const { run, difference } of differing) {
    const checkbox = checkboxOf(run.class[difference]);
    if (checkbox) checkbox.checked = true;
  }
  await applyFilters();
  const times = differing.map(({ run, difference }) => run.time[difference]);
  const margin = Math.min(2e8, view.last / 4);
  view.fit(Math.min(...times) - margin, Math.max(...times) + margin);
  for (const pane of differing) pane.select(pane.difference);
  const ended = differing.length === 1 ? ` Only ${differing[0].run.title} continues.` : "";
  const time = formatTime(Math.min(...times));
  byId("status").textContent = `The runs first differ at ${time}.${ended}`;
}

function setDark(isDark) {
  document.documentElement.classList.toggle("dark", isDark);
  byId("theme").textContent = isDark ? "Light" : "Dark";
  byId("theme").onclick = () => setDark(!isDark);
  for (const pane of panes) pane.chart.redraw();
}

function connectControls(runs) {
  for (const kind of ["client", "member"]) {
    const rows = runs.flatMap((run) => run.rows).filter((row) => row.kind === kind);
    const names = [...new Set(rows.map((row) => row.name))].sort(compareNames);
    for (const name of names) byId(kind).append(new Option(visible(name), name));
  }
  const kinds = [...CLASSES.keys()].filter((kind) => runs.some((run) => run.counts[kind]));
  for (const checkbox of [byId("messages"), byId("steps")]) {
    checkbox.parentNode.hidden = !kinds.some((kind) => checkboxOf(kind) === checkbox);
  }
  const roles = ROLES.filter((role) => runs.some((run) => run.labels.includes(role)));
  for (const name of [...kinds.reverse().map((kind) => CLASSES[kind]), ...roles]) {
    byId("legend").append(element("span", {}, swatch(name), name));
  }
  const actions = {
    "+": () => view.zoom(0.5),
    "=": () => view.zoom(0.5),
    "-": () => view.zoom(2),
    0: () => view.set(-0.01 * view.last, 1.02 * view.last),
    "/": () => byId("key").focus(),
    ArrowLeft: () => view.set(view.from - view.span / 8, view.span),
    ArrowRight: () => view.set(view.from + view.span / 8, view.span),
  };
  document.querySelector("header").oninput = applyFilters;
  byId("zoom-in").onclick = actions["+"];
  byId("zoom-out").onclick = actions["-"];
  byId("fit").onclick = actions[0];
  byId("difference").onclick = showDifference;
  document.onkeydown = (event) => {
    const hasModifier = event.ctrlKey || event.metaKey || event.altKey;
    if (hasModifier || event.target.matches("#key, select") || !actions[event.key]) return;
    event.preventDefault();
    actions[event.key]();
  };
}

async function main() {
  const scheme = matchMedia("(prefers-color-scheme: dark)");
  scheme.onchange = () => setDark(scheme.matches);
  setDark(scheme.matches);
  const index = await unpack("index").json();
  const runs = await Promise.all(index.runs.map((_, number) => Run.load(index, number)));
  document.title = visible(`${runs.map((run) => run.title).join(" and ")} · fated report`);
  document.querySelector("main").classList.toggle("pair", runs.length > 1);
  for (const run of runs) panes.push(new Pane(run, index.difference?.[run.number] ?? null));
  connectControls(runs);
  view.last = Math.max(1, ...runs.map((run) => run.last));
  byId("fit").click();
  byId("difference").hidden = !index.difference;
  byId("status").textContent = runs.length > 1 && !index.difference ? "The runs are equal." : "";
  await (index.difference ? showDifference() : applyFilters());
  if (runs.length === 1 && runs[0].findings.length) panes[0].showFinding(runs[0].findings[0]);
  document.querySelector("main").removeAttribute("aria-busy");
}

addEventListener("unhandledrejection", ({ reason }) => {
  byId("status").textContent = `Cannot show the report: ${reason.message}`;
});
main();
