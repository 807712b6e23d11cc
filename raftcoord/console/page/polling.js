// Requests to the endpoints in `api.py`. Polling pauses while the page is hidden, and backs off when it is costly.

import { failure, invalidate, make, note, prose, show } from "./dom.js";

const PAUSE_MS = 2000; // minimum delay between polls
const PAUSE_MS_MAX = 10_000;
const SHARE = 5; // back off to this multiple of the poll duration, ignoring a single slow poll
const BYTES_A_MS = 100; // read budget, so that large values are polled less often
const TYPING_MS = 200;
const SLOW_WRITE_MS = 500;

async function request(path, options) {
  const response = await fetch(`api/${path}`, options).catch((error) => {
    throw error instanceof TypeError ? new Error("`raftcoord ui` has stopped. Restart it and open the new URL.") : error;
  });
  const body = await response.json();
  options.signal?.throwIfAborted();
  if (!response.ok) throw Object.assign(new Error(body.error), { isDefinite: response.status < 500 });
  return body;
}

export const get = (endpoint, values, signal) => request(`${endpoint}?${new URLSearchParams(values)}`, { signal });

const slowWrites = new Set();
let lateOutcome = null; // the tone and text for a slow or failed write, until it is dismissed or another write begins

/** Show unconfirmed writes on the page and in the details panel, because the user may have left the control that began them. */
function showWrites(outcome = lateOutcome) {
  lateOutcome = outcome;
  const dismiss = () => make("button", { type: "button", onclick: () => showWrites(null) }, "Dismiss");
  for (const element of document.querySelectorAll(".unconfirmed")) {
    show(element, [slowWrites.size, outcome], () => [
      slowWrites.size > 0 && make("p", { class: "notice warn" }, "Your change is not confirmed yet. The write may still happen, even if you cancel or close this page."),
      outcome && make("p", { class: `notice ${outcome[0]}` }, prose(outcome[1]), " ", dismiss()),
    ]);
  }
}

export async function post(endpoint, values) {
  showWrites(null);
  const timer = setTimeout(() => slowWrites.add(timer) && showWrites(), SLOW_WRITE_MS);
  try {
    return await request(endpoint, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(values) });
  } catch (error) {
    if (!error.isDefinite) lateOutcome = ["warn", "Your change was not confirmed. The write may have happened, or may still happen, so check before you repeat it."];
    else if (slowWrites.has(timer)) lateOutcome = ["bad", `Your change failed: ${error.message}`];
    throw error;
  } finally {
    clearTimeout(timer);
    slowWrites.delete(timer);
    showWrites();
  }
}

const pollers = [];

/** Poll everything that is visible now. */
export const refresh = () => pollers.forEach((again) => again());

/**
 * Register a periodic poll, and return a function that polls at once, aborting an outdated poll in flight.
 *
 * `pollOnce` receives an abort signal, and may return the number of bytes that it made a replica read.
 */
export function poller(isActive, pollOnce, failed) {
  let current = null;
  let timer = 0;
  let before = 0;
  async function again() {
    clearTimeout(timer);
    current?.abort();
    current = null;
    if (document.hidden || !isActive()) return;
    const own = (current = new AbortController());
    const began = performance.now();
    let [readBytes, took] = [0, 0]; // no backoff after a failure: the cluster may recover soon
    try {
      readBytes = (await pollOnce(own.signal)) ?? 0;
      took = performance.now() - began;
    } catch (error) {
      if (own === current) failed(error);
    }
    if (own !== current) return;
    const backoff = Math.min(SHARE * Math.min(took, before), PAUSE_MS_MAX);
    before = took;
    timer = setTimeout(again, Math.max(backoff, readBytes / BYTES_A_MS, PAUSE_MS));
  }
  pollers.push(again);
  return again;
}

/** Return a function that shows an error above the element's last table or list. The next render removes it. */
export const showFailure = (element) => (error) => {
  element.replaceChildren(failure(error.message), ...element.querySelectorAll(":scope > :is(table, ol, .pages)"));
  invalidate(element);
};

/** Call `changed` when the user pauses typing in an input, or presses Enter. */
export function onTyped(input, changed) {
  let timer = 0;
  input.addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(changed, TYPING_MS);
  });
  input.addEventListener("keydown", (event) => {
    if (event.key !== "Enter") return;
    clearTimeout(timer); // the pending call could otherwise undo a click on "Next"
    changed();
  });
}

/**
 * Paginate a long list, so that each poll fetches only the visible page. Returns the poll function.
 *
 * `values` returns the query parameters, or null while the list is hidden. A change goes back to the first page.
 */
export function paged(element, endpoint, values, content) {
  let places = [""]; // the cursors of all pages up to the current page
  let query = "";
  const turn = (label, to) => {
    const onclick = () => {
      places = to;
      again();
    };
    return make("button", { type: "button", "data-focus": label, disabled: to ? null : "", onclick }, label);
  };
  const again = poller(
    values,
    async (signal) => {
      if (query !== JSON.stringify(values())) {
        [query, places] = [JSON.stringify(values()), [""]];
        invalidate(element);
      }
      const { rows, rest, size_bytes: readBytes } = await get(endpoint, { ...values(), place: places.at(-1) }, signal);
      const page = places.length;
      if (page > 1 && !rows.length && !rest) {
        places = [""]; // the page's rows are gone, but earlier pages may have some
        return again();
      }
      show(element, { rows, rest, page }, () => [
        rows.length || !rest ? content(rows) : note("Nothing was found on this page, but there are more pages."),
        (rest || page > 1) &&
          make("div", { class: "pages" }, `Page ${page}`, turn("Back", page > 1 && places.slice(0, -1)), turn("Next", rest && [...places, rest])),
      ]);
      return readBytes;
    },
    showFailure(element),
  );
  return again;
}
