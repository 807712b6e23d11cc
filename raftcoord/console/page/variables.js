// The Variables view, which browses names by prefix, and a variable's details and editor.

import { clientsOf, empty, facts, find, make, note, quiet, show } from "./dom.js";
import { bytes, duration } from "./format.js";
import { onTyped, paged, post } from "./polling.js";
import { isShown, link, nameButton, route } from "./route.js";
import { NAME, numeric, sortable } from "./table.js";

const input = find("#variables input");

const prefixLink = (prefix, text, kind) => make("a", { href: link({ prefix, object: "" }), class: kind, "data-focus": `prefix ${prefix}` }, text);
const ofVariables = (column) => ({ ...column, cell: (row) => !row.prefix && column.cell(row) });
const lifetime = (row) => (row.holders.length ? ["session of ", clientsOf(row.holders)] : duration(row.ttl_s));

const variableTable = sortable([
  { ...NAME, cell: (row) => (row.prefix ? prefixLink(row.prefix, row.name, "prefix written") : nameButton(row)) },
  ...[
    { title: "Value", cell: (row) => (row.value ? make("code", { class: "written" }, row.value) : quiet("Open to view")) },
    { title: "Revision", cell: (row) => row.revision, sort: (row) => row.revision ?? "", kind: "number" },
    { ...numeric("TTL", (row) => row.ttl_s), cell: lifetime },
    numeric("Size", (row) => row.size_bytes, bytes),
  ].map(ofVariables),
]);

const poll = paged(
  find("#variables .content"),
  "variables",
  () => (isShown("variables") ? { begin: route().prefix } : null),
  (rows) => {
    if (rows.length) return variableTable(rows);
    return route().prefix ? empty("No variables with this prefix", "Prefixes are case-sensitive.") : empty("No variables", "Set one with `raftcoord variable set NAME VALUE`.");
  },
);

/** Show the route's prefix in the input and as breadcrumbs. */
export function showPrefix() {
  const { prefix } = route();
  const parts = prefix.match(/[^/]*\/|[^/]+/g) ?? [];
  input.value = prefix;
  show(find("#variables .crumbs"), prefix, () => [
    prefixLink("", "All variables"),
    parts.map((part, place) => prefixLink(parts.slice(0, place + 1).join(""), part, "written")),
  ]);
}

onTyped(input, () => {
  if (!isShown("variables")) return;
  history.replaceState(null, "", link({ prefix: input.value }));
  showPrefix();
  poll();
});

function editor(row, draft) {
  const text = make("textarea", { "aria-label": "Value as JSON", spellcheck: "false" });
  text.value = row.value;
  const save = make("button", { type: "button", class: "primary" }, "Save");
  save.addEventListener("click", async () => {
    save.disabled = true;
    const ended = () => text.isConnected && draft.end(); // after a Cancel, another edit may have begun
    await post("set", { key: row.key, revision: row.revision, text: text.value }).then(ended, draft.fail);
    save.disabled = false;
  });
  return [text, make("div", { class: "actions" }, save, make("button", { type: "button", onclick: draft.end }, "Cancel"))];
}

/** Create a variable's details. `draft` is told when editing begins, ends or fails. */
export function variableDetails(row, draft) {
  const onclick = () => {
    draft.begin(row.revision);
    place.replaceChildren(...editor(row, draft));
    find("textarea", place).focus();
  };
  const edit = make("button", { type: "button", "data-focus": "edit", onclick }, "Edit");
  const place = make(
    "div",
    {},
    make("pre", { class: "written value", tabindex: "0", "data-focus": "value" }, row.value),
    make("div", { class: "actions" }, row.why_not_editable ? note(`${row.why_not_editable}.`) : edit),
  );
  const changed = row.changed_ago_s === null ? "–" : `${duration(row.changed_ago_s)} ago`;
  return [facts([["Revision", row.revision], ["TTL", lifetime(row)], ["Changed", changed], ["Size", bytes(row.size_bytes)]], "tiles"), place];
}
