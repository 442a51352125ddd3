// Small SVG plots of a metric over time, with one line for each member.

import { h, size, svg } from "./show.js";

const [WIDTH, HEIGHT] = [300, 80];
const SPAN_MIN_MS = 60_000;
/** Minimum time without a reading that appears as a gap. */
const GAP_MS = 10_000;

/** Creates a plot. `update` draws lines of `{ name, color, points: [[time, value], ...] }`. */
export function plot(title, format) {
  const [lines, cursor] = [svg("g"), svg("line", { class: "cursor", y2: HEIGHT })];
  const grid = [0, 0.5, 1].map((part) => {
    const y = part * HEIGHT;
    return svg("line", { x2: WIDTH, y1: y, y2: y });
  });
  const shape = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img" };
  const area = svg("svg", shape, grid, lines, cursor);
  const [top, since, until] = [h("span", { class: "top" }), h("span"), h("span")];
  const values = h("ul", { class: "values" });
  const element = h(
    "section",
    { class: "card plot" },
    h("h2", {}, title),
    values,
    h("div", { class: "area" }, area, top),
    h("p", { class: "times quiet" }, since, until),
  );
  let last;

  /** Shows the current values, or those at the position of the pointer. */
  const tell = (part) => {
    const moment = part === undefined ? last.to : last.from + part * (last.to - last.from);
    values.replaceChildren(...last.series.map((line) => legend(line, moment, format)));
    until.textContent = part === undefined ? "now" : new Date(moment).toLocaleTimeString();
    cursor.setAttribute("visibility", part === undefined ? "hidden" : "visible");
    for (const end of ["x1", "x2"]) cursor.setAttribute(end, (part ?? 0) * WIDTH);
  };
  let pointed;
  const point = (part) => {
    pointed = part;
    if (last) tell(part);
  };
  area.addEventListener("pointermove", ({ offsetX }) => point(offsetX / area.clientWidth));
  area.addEventListener("pointerleave", () => point(undefined));

  const update = (series) => {
    last = { series, ...frameOf(series, format === size) };
    const { from, to, most } = last;
    const x = (time) => (((time - from) / (to - from)) * WIDTH).toFixed(1);
    const y = (value) => (HEIGHT - (value / most) * HEIGHT).toFixed(1);
    const drawn = ({ color, points }) =>
      svg("path", { class: `line-${color}`, d: path(points, x, y) });
    lines.replaceChildren(...series.map(drawn));
    const isEmpty = series.every(({ points }) => points.every(([, value]) => value === undefined));
    top.textContent = isEmpty ? "" : format(most);
    since.textContent = `${Math.round((to - from) / 60_000)} min ago`;
    const said = series.map(({ name, points }) => `${name}: ${valueAt(points, to, format)}`);
    const limit = `At most ${format(most)} in the time shown.`;
    area.setAttribute("aria-label", `${title}. ${said.join(", ")}. ${limit}`);
    tell(pointed);
  };
  return { element, update };
}

function legend({ name, color, points }, moment, format) {
  const swatch = h("i", { class: `line line-${color}` });
  const value = h("b", {}, valueAt(points, moment, format));
  return h("li", { title: name }, swatch, h("span", { class: "name" }, name), value);
}

function valueAt(points, moment, format) {
  const value = nearest(points, moment)?.[1];
  return value === undefined ? "–" : format(value);
}

/** Returns the time range and the maximum value of the plot. */
function frameOf(series, isBytes) {
  const points = series.flatMap((line) => line.points);
  const times = points.map(([time]) => time);
  const to = Math.max(...times);
  const values = points.map(([, value]) => value ?? 0);
  return {
    from: Math.min(to - SPAN_MIN_MS, ...times),
    to,
    most: rounded(Math.max(0, ...values), isBytes),
  };
}

function path(points, x, y) {
  let [text, before] = ["", -Infinity];
  for (const [time, value] of points) {
    if (value === undefined) continue;
    text += `${time - before > GAP_MS ? "M" : "L"}${x(time)} ${y(value)}`;
    before = time;
  }
  return text;
}

function nearest(points, at) {
  return points.reduce(
    (best, point) =>
      Math.abs(point[0] - at) < Math.abs((best?.[0] ?? Infinity) - at) ? point : best,
    undefined,
  );
}

/** Rounds up to a simple number, for bytes in their binary unit. */
function rounded(value, isBytes) {
  if (value <= 0) return 1;
  const base = isBytes ? 1024 ** Math.floor(Math.log2(value) / 10) : 1;
  const unit = 10 ** Math.floor(Math.log10(value / base)) * base;
  return [1, 2, 3, 5, 10].map((times) => times * unit).find((round) => round >= value * 0.999);
}
