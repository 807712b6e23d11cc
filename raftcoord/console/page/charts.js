// Charts and sparklines of the last few minutes, drawn from the samples that this page has collected.

import { find, make } from "./dom.js";
import { clock, number } from "./format.js";

const SPAN_MS_MIN = 60_000; // the time window grows with the page's age, between these bounds
const SPAN_MS_MAX = 300_000;
const GAP_MS = 30_000; // samples that are further apart are not connected
const SIZE = 100; // of the view box, which CSS stretches

const opened = Date.now();
const series = new Map(); // name -> [time, value] samples; a null value is a gap
const charts = new WeakMap(); // element -> its options
let leaderChanges = []; // times

const spanMs = () => Math.min(Math.max(Date.now() - opened, SPAN_MS_MIN), SPAN_MS_MAX);
const xOf = (time) => SIZE * (1 - (Date.now() - time) / spanMs());

/** Return the samples of a series within the last `ms`, without gaps. */
export const samples = (name, ms = spanMs()) =>
  (series.get(name) ?? []).filter(([time, value]) => value !== null && Date.now() - time <= ms);

/** Record a sample, or a gap if `value` is null. */
export function record(name, value) {
  if (!series.has(name)) series.set(name, []);
  series.get(name).push([Date.now(), value]);
}

/** Record a gap in every series. */
export const interrupt = () => series.forEach((_, name) => record(name, null));

export const markLeaderChange = () => leaderChanges.push(Date.now());

function picture() {
  const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  svg.setAttribute("viewBox", `0 0 ${SIZE} ${SIZE}`);
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("role", "img");
  for (const kind of ["line", "area", "marks"]) {
    svg.appendChild(document.createElementNS(svg.namespaceURI, "path")).setAttribute("class", kind);
  }
  return svg;
}

function register(element, options) {
  charts.set(element, options);
  drawOne(element);
  return element;
}

/** Create a sparkline. `title` is its accessible label. */
export const sparkline = (name, title) => register(make("span", { class: "spark", "data-chart": "" }, picture()), { name, title, format: number });

/** Create a chart with axes. The pointer and the arrow keys select a sample. `base` is the step between units. */
export function chart(name, title, format = number, base = 1000) {
  const options = { name, title, format, base, selected: null };
  const select = (time) => {
    options.selected = time;
    drawOne(figure);
  };
  const onkeydown = (event) => {
    const times = samples(name).map(([time]) => time);
    const from = options.selected ?? times.at(-1);
    if (event.key === "ArrowLeft") select(times.findLast((time) => time < from) ?? from);
    if (event.key === "ArrowRight") select(times.find((time) => time > from) ?? null);
  };
  const onpointermove = (event) => {
    const { right, width } = plot.getBoundingClientRect();
    select(Date.now() - (spanMs() * (right - event.clientX)) / width);
  };
  const leave = () => select(null);
  const plot = make(
    "div",
    { class: "plot", tabindex: "0", onkeydown, onpointermove, onpointerleave: leave, onblur: leave },
    picture(),
    make("i", { class: "cursor" }),
  );
  const caption = make("figcaption", {}, make("span", {}, title), make("output", { "aria-live": "off" }));
  const axis = (kind) => make("div", { class: kind, "aria-hidden": "true" });
  const figure = make("figure", { class: "chart", "data-chart": "" }, caption, axis("y"), plot, axis("x"));
  return register(figure, options);
}

/** Drop old samples, and redraw all visible charts. */
export function draw() {
  const isRecent = (time) => Date.now() - time <= SPAN_MS_MAX;
  for (const [name, points] of series) {
    while (points.length && !isRecent(points[0][0])) points.shift();
    if (points.every(([, value]) => value === null)) series.delete(name);
  }
  leaderChanges = leaderChanges.filter(isRecent);
  for (const element of document.querySelectorAll("[data-chart]")) if (!element.closest("[hidden]")) drawOne(element);
}

/** Return a round upper bound for the vertical axis. */
function axisTop(high, base = 1000) {
  const unit = base ** Math.floor(Math.log(Math.max(high, 1)) / Math.log(base));
  return unit * [2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600, base].find((step) => step * unit >= high);
}

function drawOne(element) {
  const { name, title, format, base, selected } = charts.get(element);
  const points = samples(name);
  const values = points.map(([, value]) => value);
  const [low, high] = values.length ? [Math.min(...values), Math.max(...values)] : [0, 0];
  const top = axisTop(high, base);
  const runs = runsOf(series.get(name) ?? [], top);
  const range = format(low) === format(high) ? format(low) : `${format(low)} to ${format(high)}`;
  const summary = values.length ? `${range}, now ${format(values.at(-1))}` : "no data yet";
  find("svg", element).setAttribute("aria-label", `${title} in the last ${Math.round(spanMs() / 60_000)} min: ${summary}`);
  find(".line", element).setAttribute("d", runs.map((run) => `M${run.join("L")}h0`).join(""));
  find(".area", element).setAttribute("d", runs.map((run) => `M${run[0][0]},${SIZE}L${run.join("L")}V${SIZE}z`).join(""));
  if (!element.matches("figure")) return;
  find(".marks", element).setAttribute("d", leaderChanges.map(xOf).map((x) => (x < 0 ? "" : `M${x} 0V${SIZE}`)).join(""));
  const labels = (texts) => texts.map((text) => make("span", {}, text));
  find(".y", element).replaceChildren(...labels([top, top / 2, 0].map(format)));
  find(".x", element).replaceChildren(...labels([1, 0.5, 0].map((share) => clock(Date.now() - share * spanMs()))));
  const distance = ([time]) => Math.abs(time - selected);
  const nearest = selected === null ? null : [...points].sort((one, other) => distance(one) - distance(other))[0];
  find("output", element).textContent = nearest ? `${format(nearest[1])} at ${clock(nearest[0])}` : format(series.get(name)?.at(-1)?.[1]);
  const cursor = find(".cursor", element);
  cursor.hidden = !nearest;
  if (nearest) cursor.style.left = `${xOf(nearest[0])}%`;
}

/** Split samples at gaps into runs of [x, y] coordinates. */
function runsOf(points, top) {
  const runs = [];
  let before = null;
  for (const [time, value] of points) {
    if (xOf(time) < 0) continue;
    if (value !== null) {
      if (before === null || time - before >= GAP_MS) runs.push([]);
      runs.at(-1).push([xOf(time).toFixed(2), (SIZE * (1 - value / top)).toFixed(2)]);
    }
    before = value === null ? null : time;
  }
  return runs;
}
