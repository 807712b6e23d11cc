// Sparklines for the last few minutes, drawn from the samples that this page has collected.

const SPAN_MS_MIN = 60_000; // the time window grows with the page's age, between these bounds
const SPAN_MS_MAX = 300_000;
const GAP_MS = 15_000; // samples that are further apart are not connected
const [WIDTH, HEIGHT, EDGE] = [120, 24, 2];

const opened = Date.now();
const series = new Map(); // name -> [time, value] samples; a null value is a gap

const number = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
const spanMs = () => Math.min(Math.max(Date.now() - opened, SPAN_MS_MIN), SPAN_MS_MAX);

/** Describe the current time window. */
export const span = () => `the last ${Math.round(spanMs() / 60_000)} min`;

/** Record one sample per series. A series that is missing from `values` gets a gap. */
export function note(values) {
  const now = Date.now();
  for (const name of values.keys()) if (!series.has(name)) series.set(name, []);
  for (const [name, points] of series) {
    points.push([now, values.get(name) ?? null]);
    while (now - points[0][0] > SPAN_MS_MAX) points.shift();
    if (points.every(([, value]) => value === null)) series.delete(name);
  }
}

/** Create an empty sparkline for `draw` to fill. `what` is its accessible label. */
export function line(name, what) {
  const place = document.createElement("span");
  const picture = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  const path = document.createElementNS(picture.namespaceURI, "path");
  const range = document.createElement("small");
  Object.assign(place.dataset, { line: name, what });
  place.className = "line";
  picture.setAttribute("viewBox", `0 0 ${WIDTH} ${HEIGHT}`);
  picture.setAttribute("role", "img");
  range.setAttribute("aria-hidden", "true"); // the SVG's label includes the range
  picture.append(path);
  place.append(picture, range);
  return place;
}

/** Redraw all sparklines on the page. */
export function draw() {
  for (const place of document.querySelectorAll("[data-line]")) {
    const points = series.get(place.dataset.line) ?? [];
    const values = points.map(([, value]) => value).filter((value) => value !== null);
    const [low, high] = values.length ? [Math.min(...values), Math.max(...values)] : [0, 0];
    const range = number(low) === number(high) ? number(low) : `${number(low)} to ${number(high)}`;
    const said = values.length ? `${range}, now ${number(values.at(-1))}` : "no data yet";
    place.querySelector("path").setAttribute("d", outline(points, high));
    place.querySelector("svg").setAttribute("aria-label", `${place.dataset.what} in ${span()}: ${said}`);
    place.querySelector("small").textContent = values.length ? range : "";
  }
}

/** Return the SVG path for the samples, starting a new subpath after each gap. */
function outline(points, high) {
  const begin = Date.now() - spanMs();
  let path = "";
  let before = null;
  for (const [when, value] of points) {
    if (value !== null && when >= begin) {
      const x = (EDGE + ((when - begin) / spanMs()) * (WIDTH - 2 * EDGE)).toFixed(1);
      const y = (HEIGHT - EDGE - (value / (high || 1)) * (HEIGHT - 2 * EDGE)).toFixed(1);
      path += before !== null && when - before < GAP_MS ? `L${x} ${y}` : `M${x} ${y}h0`;
    }
    before = value === null ? null : when;
  }
  return path;
}
