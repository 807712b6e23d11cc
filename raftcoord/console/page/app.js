// The web UI's entry point: switches between the views, and polls the cluster's health for all of them.

import "./access.js";
import { draw, interrupt } from "./charts.js";
import "./clients.js";
import { find } from "./dom.js";
import { showLocks } from "./locks.js";
import { followObject } from "./object.js";
import { showDisconnected, showOverview, showStale } from "./overview.js";
import { get, poller, refresh } from "./polling.js";
import { route } from "./route.js";
import { showSchedules } from "./schedules.js";
import { showSearch } from "./search.js";
import { showTopics } from "./topics.js";
import "./usage.js";
import { showPrefix } from "./variables.js";

const STALE_MS = 8000; // without a response; an outage alone delays one by up to about 6 s
let askedAt = null; // when the page began to wait for a response, including polls that it has since aborted
setInterval(() => askedAt !== null && !document.hidden && performance.now() - askedAt >= STALE_MS && showStale(), 1000);

const sections = [...document.querySelectorAll("main > section")];

poller(
  () => true,
  async (signal) => {
    askedAt ??= performance.now();
    const seen = await get("overview", {}, signal);
    askedAt = null;
    showOverview(seen);
    if (seen.refusal) return; // the tables keep their previous contents
    showLocks(seen.held, seen.stalls);
    showSchedules(seen.schedules);
    showTopics(seen.topics);
  },
  (error) => {
    askedAt = null;
    showDisconnected(error);
  },
);

function follow() {
  if (!sections.some((section) => section.id === route().view)) history.replaceState(null, "", "#/overview");
  const { view } = route();
  if (find(`#${view}`).hidden) scrollTo(0, 0);
  for (const section of sections) section.hidden = section.id !== view;
  for (const link of document.querySelectorAll("header nav a")) link.ariaCurrent = link.hash === `#/${view}` ? "page" : null;
  if (view === "variables") showPrefix();
  if (view === "search") showSearch();
  followObject();
  draw();
  refresh();
}

addEventListener("hashchange", follow);
addEventListener("visibilitychange", () => {
  if (document.hidden) interrupt(); // polling pauses
  refresh();
});
addEventListener("keydown", (event) => {
  if (event.key !== "/" || find("dialog[open]") || event.target.matches("input, textarea")) return;
  event.preventDefault();
  if (!find(`#${route().view} input`)) {
    history.pushState(null, "", "#/search");
    follow();
  }
  find(`#${route().view} input`).focus();
});

follow();
