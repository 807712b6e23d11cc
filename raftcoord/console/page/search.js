// The Search view: objects of every kind, by name prefix.

import { empty, find, holdersOf } from "./dom.js";
import { bytes } from "./format.js";
import { onTyped, paged } from "./polling.js";
import { isShown, link, route } from "./route.js";
import { KIND, NAME, numeric, sortable } from "./table.js";

const input = find("#begin");
const results = sortable([NAME, KIND, numeric("Size", (row) => row.size_bytes, bytes), { title: "Holder", cell: holdersOf }]);

const poll = paged(
  find("#search .content"),
  "find",
  () => (isShown("search") ? { begin: input.value } : null),
  (rows) => {
    if (rows.length) return results(rows);
    return input.value ? empty("No objects with this prefix", "Prefixes are case-sensitive.") : empty("No objects", "The store has nothing that your token may read.");
  },
);
onTyped(input, poll);
input.addEventListener("input", () => history.replaceState(null, "", link({ prefix: input.value })));

/** Restore the route's query, and after a reload also the focus. */
export function showSearch() {
  input.value = route().prefix;
  if (document.activeElement === document.body) input.focus();
}
