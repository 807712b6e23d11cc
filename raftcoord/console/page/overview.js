// The Overview: the verdict with its reasons and next steps, the replicas, and the cluster's charts.

import { chart, draw, interrupt, markLeaderChange, record } from "./charts.js";
import { badge, command, facts, find, make, prose, show, written } from "./dom.js";
import { addEvent } from "./events.js";
import { bytes, clock, duration, milliseconds, number, plural } from "./format.js";

export const OLD_S = 5; // data that is more stale than this is flagged, and not plotted

let previous = null; // the previous poll's time, replicas and verdict
let leader = null; // the last known leader

find("#health .charts").append(
  chart("writes", "Throughput (writes/s)"),
  chart("commit", "Commit latency (mean)", milliseconds),
  chart("store", "Store size", bytes, 1024),
  chart("waiters", "Waiting calls"),
);

// The tone and title of each verdict. The title names the cluster, which can be healthy while a queue is stalled.
const VERDICTS = { Healthy: ["good", "Cluster healthy"], Degraded: ["warn", "Degraded"] };

function summaryOf(status, replicas) {
  const parts = [`${status.reachable} of ${plural(replicas.length, "replica")} reachable`];
  if (status.leader !== null) parts.push(`${status.leader} is the leader`);
  if (status.is_applied) parts.push(plural(status.sessions, "session"), `${bytes(status.store_bytes)} of ${bytes(status.store_bytes_max)} used`);
  return parts.join(" · ");
}

function showVerdict([tone, title], summary, problems) {
  show(find("#verdict"), title, () => badge(tone, title));
  find("#health .state").dataset.tone = tone;
  show(find("#health .verdict"), title, () => badge(tone, title));
  show(find("#health .summary"), summary, written);
  show(find("#health .problems"), problems, () =>
    problems.map((problem) => make("li", {}, prose(problem.text), problem.command && command(problem.command))),
  );
}

/** Return how much a replica's counter grew since the previous poll, or null if that is unknown. */
function growth(row, counter) {
  const [now, earlier] = [row, previous?.replicas.get(row.address)].map((each) => each?.counters[counter]);
  if (now === undefined || earlier === undefined) return null;
  return now < earlier ? now : now - earlier; // counters reset on restart
}

function totalGrowth(rows, counter) {
  const known = rows.map((row) => growth(row, counter)).filter((each) => each !== null);
  return known.length ? known.reduce((sum, each) => sum + each) : null;
}

/** Return the mean fsync latency since the previous poll or, if the replica was idle, since it started. */
function fsyncMs(row) {
  const recent = growth(row, "syncs");
  if (recent) return (1000 * growth(row, "sync_seconds")) / recent;
  return row.counters.syncs ? (1000 * row.counters.sync_seconds) / row.counters.syncs : null;
}

function replicaCard(row) {
  const tone = row.error ? "bad" : row.role === "leader" ? "info" : row.role === "follower" ? "" : "warn";
  const figures = [
    ["Lag", number(row.lag)],
    ["fsync", milliseconds(fsyncMs(row))],
    ["Version", row.version],
    ["Uptime", duration(row.uptime_s)],
  ];
  return make(
    "li",
    { class: "card", "data-tone": tone },
    make("div", { class: "title" }, make("h3", { class: "written" }, row.name), badge(tone, row.role)),
    make("p", { class: "quiet written" }, row.address),
    row.is_reachable && facts(figures),
    row.error && make("p", { class: "error written" }, row.error.replace(`${row.address}: `, "")),
  );
}

function recordSamples({ status, replicas }) {
  const [writes, commits, commitS] = ["commands", "commits", "commit_seconds"].map((name) => totalGrowth(replicas, name));
  record("writes", writes === null ? null : (1000 * writes) / (Date.now() - previous.time));
  record("commit", commits ? (1000 * commitS) / commits : null);
  record("store", status.is_applied ? status.store_bytes : null);
  record("waiters", status.is_applied ? status.waiters : null);
}

function recordEvents({ status, replicas }, [tone, title]) {
  for (const row of replicas) {
    const before = previous?.replicas.get(row.address);
    if (!before) continue;
    if (before.is_reachable && !row.is_reachable) addEvent("bad", `${before.name} became unreachable`);
    else if (!before.is_reachable && row.is_reachable) addEvent("good", `${row.name} is reachable again`);
    else if (row.is_reachable && row.uptime_s < before.uptime_s) addEvent("warn", `${row.name} restarted`);
  }
  if (previous && status.leader !== null && status.leader !== leader) {
    addEvent("info", `${status.leader} became the leader in term ${status.term}`);
    markLeaderChange();
  }
  leader = status.leader ?? leader;
  if (previous?.title !== title) addEvent(tone, `${previous ? "Status changed" : "Page opened"}: ${title}`);
}

/** Return a warning if the objects on the page may be out of date. */
function stalenessOf({ refusal, age_s: ageS }) {
  if (refusal) return `Cannot read the store, so objects may be out of date. ${refusal}`;
  if (ageS === null) return "Objects come from a replica that has no contact with a leader, and may be out of date.";
  return ageS >= OLD_S ? `Objects come from a replica whose data is ${duration(ageS)} old.` : "";
}

/** Show a warning about the data, or none, on the page and in the details panel that may cover it. */
function showStaleness(tone, text) {
  document.body.classList.toggle("stale", tone === "bad");
  for (const element of document.querySelectorAll("#staleness, .staleness")) {
    show(element, text, () => text && make("p", { class: `notice ${tone}` }, prose(text)));
  }
}

export function showOverview(seen) {
  const { status, replicas } = seen;
  const verdict = VERDICTS[seen.verdict] ?? ["bad", seen.verdict];
  document.body.classList.toggle("denied", seen.verdict === "Access denied"); // hides everything but the verdict
  showVerdict(verdict, summaryOf(status, replicas), seen.problems);
  showStaleness("warn", stalenessOf(seen));
  show(find("#health .replicas"), replicas, (rows) => rows.map(replicaCard));
  recordSamples(seen);
  recordEvents(seen, verdict);
  if (seen.refusal || !status.reachable) interrupt();
  previous = { time: Date.now(), title: verdict[1], replicas: new Map(replicas.map((row) => [row.address, row])) };
  draw();
}

function showUnknown(title, reason) {
  interrupt();
  draw();
  showVerdict(["bad", title], "The state of the cluster is unknown.", []);
  showStaleness("bad", reason);
}

export const showDisconnected = (error) => showUnknown("Disconnected", error.message);

export function showStale() {
  const age = previous ? `This data is stale: it is from ${clock(previous.time)}. ` : "";
  showUnknown("Stale data", `${age}\`raftcoord ui\` is not responding. If it was suspended with Ctrl-Z, resume it with \`fg\`.`);
}
