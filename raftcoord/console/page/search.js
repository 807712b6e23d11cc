// The Search view: objects of every kind, by name prefix.

import { clientsOf, empty, find } from "./dom.js";
import { bytes } from "./format.js";
import { onTyped, paged } from "./polling.js";
import { isShown } from "./route.js";
import { KIND, NAME, numeric, sortable } from "./table.js";

const input = find("#begin");
const results = sortable([NAME, KIND, numeric("Size", (row) => row.size_bytes, bytes), { title: "Holder", cell: (row) => clientsOf(row.holders) }]);

const poll = paged(
  find("#search .content"),
  "find",
  () => (isShown("search") ? { begin: input.value } : null),
  (rows) => {
    if (rows.length) return results(rows);
    return input.value ? empty("No objects with this prefix", "Prefixes are case-sensitive.") : empty("No objects", "The store is empty.");
  },
);
onTyped(input, poll);
