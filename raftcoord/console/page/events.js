// The changes that this page has observed since it was opened.

import { badge, find, make, show, written } from "./dom.js";
import { clock } from "./format.js";

const EVENTS_MAX = 50;
const LABELS = { good: "OK", info: "Info", warn: "Warning", bad: "Error" };
const events = []; // newest first

export function addEvent(tone, text) {
  events.unshift({ time: Date.now(), tone, text });
  events.splice(EVENTS_MAX);
  show(find("#events"), events, () =>
    events.map((each) => make("li", {}, make("time", {}, clock(each.time)), badge(each.tone, LABELS[each.tone]), written(each.text))),
  );
}
