// The Topics view.

import { empty, facts, find, make, note, quiet, written } from "./dom.js";
import { bytes, number } from "./format.js";
import { filtered, NAME, numeric } from "./table.js";

const subscribers = (row) => [
  !row.subscriber_count && quiet("None known yet"),
  row.subscribers.map(({ name, behind }) => make("div", {}, written(name), quiet(behind ? ` (lag ${number(behind)})` : " (caught up)"))),
  row.subscriber_count > row.subscribers.length && quiet(`and ${number(row.subscriber_count - row.subscribers.length)} more`),
];

export const showTopics = filtered(
  find("#topics"),
  [
    NAME,
    numeric("Retained messages", (row) => row.length),
    numeric("Size", (row) => row.size_bytes, bytes),
    { title: "Subscribers", cell: subscribers, sort: (row) => -row.subscriber_count },
  ],
  () => empty("No topics", "A topic appears when a client publishes or subscribes to it."),
);

export const topicDetails = (row) => [
  facts([["Retained messages", number(row.length)], ["Size", bytes(row.size_bytes)]], "tiles"),
  make("h3", {}, "Subscribers"),
  subscribers(row),
  note(find("#topics > .note").textContent),
];
