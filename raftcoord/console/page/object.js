// The details panel, which shows the objects of every kind that have the route's name.

import { badge, empty, find, invalidate, show } from "./dom.js";
import { holdDetails } from "./locks.js";
import { get, poller } from "./polling.js";
import { showQueue } from "./queues.js";
import { link, route } from "./route.js";
import { scheduleDetails } from "./schedules.js";
import { topicDetails } from "./topics.js";
import { variableDetails } from "./variables.js";

const dialog = find("#object");
const content = find(".content", dialog);
const alert = find("[role=alert]", dialog);
let edited = null; // the revision being edited, or null

const draft = {
  begin: (revision) => (edited = revision),
  fail: (error) => (alert.textContent = error.message),
  end() {
    edited = null;
    invalidate(content);
    poll();
  },
};

function detailsOf(row) {
  if (row.kind === "queue") return null; // `showQueue` has its own element
  if (row.kind === "variable") return variableDetails(row, draft);
  if (row.kind === "topic") return topicDetails(row);
  return row.schedule ? scheduleDetails(row) : holdDetails(row);
}

function showObject({ name, rows }) {
  show(find("#object-title"), name, (text) => text);
  show(find(".kinds", dialog), rows.map((row) => row.kind), (kinds) => kinds.map((kind) => badge("", kind)));
  showQueue(rows.find((row) => row.kind === "queue"));
  if (edited === null) {
    alert.textContent = "";
    show(content, rows, () => (rows.length ? rows.map(detailsOf) : empty("This object no longer exists", "It is empty and unused, or was deleted.")));
  } else if (!rows.some((row) => row.kind === "variable" && row.revision === edited)) {
    alert.textContent = "another client has changed the variable: press Cancel to see the new value";
  }
  return Math.max(0, ...rows.map((row) => (row.kind === "variable" ? row.size_bytes : (row.read_bytes ?? 0))));
}

const poll = poller(() => route().object, async (signal) => showObject(await get("object", { key: route().object }, signal)), draft.fail);

/** Open the panel for the route's object, or close it. */
export function followObject() {
  edited = null;
  showQueue(undefined);
  if (!route().object) {
    dialog.close();
    return;
  }
  for (const element of [content, alert, find("[role=status]", dialog), find(".kinds", dialog), find("#object-title")]) {
    element.replaceChildren();
    invalidate(element);
  }
  find("#object-title").textContent = "Loading…";
  if (!dialog.open) dialog.showModal();
}

function close() {
  dialog.close();
  // The browser cannot restore the focus if a poll has replaced the button that opened the panel.
  if (!find("main :focus")) find(`#${route().view} button[data-focus$=" ${CSS.escape(route().object)}"]`)?.focus();
  history.pushState(null, "", link({ object: "" }));
}

find(".close", dialog).addEventListener("click", close);
dialog.addEventListener("cancel", close);
dialog.addEventListener("pointerdown", (event) => event.target === dialog && edited === null && close()); // the backdrop
