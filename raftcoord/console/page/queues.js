// The Queues view, the Overview's queue panel, and a queue's details.

import { chart, draw, record, samples, sparkline } from "./charts.js";
import { badge, clientName, clientsOf, confirmed, empty, facts, failure, find, invalidate, listed, make, note, quiet, show, written } from "./dom.js";
import { number, plural } from "./format.js";
import { OLD_S } from "./overview.js";
import { get, onTyped, paged, poller, post, refresh, showFailure } from "./polling.js";
import { isShown, nameButton, route } from "./route.js";
import { NAME, noMatches, numeric, sortable, table } from "./table.js";

const PANEL_ROWS = 5;
const TREND_MS = 60_000;
const GROWTH_MIN = 10; // items within `TREND_MS`
const GROWTH_SHARE_MIN = 0.1;

const depths = (row) => samples(row.key, TREND_MS).map(([, depth]) => depth);

/** Waiters are consumers unless items are ready: then they are producers that wait for capacity. */
const idleConsumers = (row) => ((row.ready ?? row.length) ? [] : row.waiters);
const consumers = (row) =>
  [...new Map([...row.holders, ...idleConsumers(row)].map((each) => [each.session, each])).values()].sort((one, other) =>
    clientName(one).localeCompare(clientName(other)),
  );

/** Return the tone and label of a queue's state. */
function stateOf(row) {
  if (row.is_dead_letter_queue) return ["", "Dead letters"];
  if (!(row.ready ?? row.length)) return consumers(row).length ? ["good", "Keeping up"] : ["", "Idle"];
  const history = depths(row);
  // A consumer that uses `get` holds no claim, and shows only as a falling depth.
  const hasFallen = history.some((depth, place) => depth < history[place - 1]);
  if (!row.holders.length && !hasFallen) return ["bad", "No consumers"];
  const growth = Math.min(row.length - history[0], row.is_exact ? (row.ready ?? Infinity) : Infinity); // delayed items are no backlog
  const isGrowing = growth >= Math.max(GROWTH_MIN, GROWTH_SHARE_MIN * history[0]);
  return isGrowing ? ["warn", "Backing up"] : ["good", "Active"];
}

const withState = (row) => ({ ...row, state: stateOf(row) });
const count = (row, group) => number(row[group]) + (row.is_exact ? "" : "+");
const counted = (title, group) => ({ ...numeric(title, (row) => row[group]), cell: (row) => count(row, group) });

function deadLetters(row) {
  const dead = row.dead_letters;
  if (!dead?.length) return dead ? "0" : quiet("–");
  const button = nameButton({ ...row, kind: "dead letters of" }, badge("bad", number(dead.length)));
  button.setAttribute("aria-label", `${plural(dead.length, "dead letter")} of ${row.name}`);
  return button;
}

const STATE = { title: "State", cell: (row) => badge(...row.state), sort: (row) => row.state[1] };
const DEAD = { ...numeric("Dead letters", (row) => row.dead_letters?.length), cell: deadLetters };
const READY = counted("Ready", "ready");
const CONSUMERS = numeric("Consumers", (row) => consumers(row).length);
const DEPTH = { title: "Depth", cell: (row) => sparkline(row.key, `Items in ${row.name}`), sort: (row) => row.length };
const queueTable = sortable([
  NAME,
  STATE,
  READY,
  counted("Delayed", "delayed"),
  numeric("In flight", (row) => row.in_flight),
  DEAD,
  DEPTH,
  { title: "Consumers", cell: (row) => listed(consumers(row).slice(0, 3).map(clientName), consumers(row).length), sort: CONSUMERS.sort },
]);

const noQueues = () => empty("No queues", "A queue appears when a client puts an item in it or waits for one.");
const filter = () => (isShown("queues") ? find("#queues input").value : "");
let listedQueues = []; // the rows of the list's latest poll

function showQueues({ rows, count: total, is_whole: isWhole }) {
  if (isShown("overview")) {
    const deepest = rows.filter((row) => !row.is_dead_letter_queue).slice(0, PANEL_ROWS);
    show(find("#deepest"), deepest, () => (deepest.length ? table([NAME, STATE, READY, CONSUMERS, DEAD], deepest) : noQueues()));
    return;
  }
  show(find("#queues .content"), [rows, total, isWhole, filter()], () => [
    rows.length ? queueTable(rows) : filter() ? noMatches() : noQueues(),
    total > rows.length && note(`Showing the ${rows.length} deepest of ${plural(total, "queue")}. Filter to find the others.`),
    !isWhole && note("There are too many queues to scan. ", make("a", { href: "#/search" }, "Search by name"), " to find the others."),
  ]);
}

const pollQueues = poller(
  () => isShown("overview", "queues"),
  async (signal) => {
    const seen = await get("queues", { contains: filter() }, signal);
    const isFresh = seen.age_s !== null && seen.age_s < OLD_S;
    for (const row of seen.rows) record(row.key, isFresh ? row.length : null);
    listedQueues = seen.rows;
    showQueues({ ...seen, rows: seen.rows.map(withState) });
    draw();
    return seen.size_bytes;
  },
  (error) => showFailure(find(isShown("overview") ? "#deepest" : "#queues .content"))(error),
);
onTyped(find("#queues input"), pollQueues);

// Details

const details = find("#queue");
const outcome = find("#object [role=status]"); // outside `details`, because a purged queue may cease to exist
let opened = null; // the open queue's row

/** Show why an item's last delivery failed. `id` keeps the details open across renders. */
const lastFailure = ({ summary: text, origin, details: trace }, id) =>
  make(
    "div",
    { class: "last-failure" },
    make("strong", { class: "written" }, text),
    make("div", { class: "quiet written" }, origin),
    trace && make("details", { "data-id": id }, make("summary", { "data-focus": id }, "Details"), make("pre", { class: "written" }, trace)),
  );

function item({ task, value, notes, failure: last }, place) {
  const body = make("pre", { class: "written" }, value);
  return make(
    "li",
    {},
    task
      ? [
          make("div", { class: "title" }, make("strong", { class: "written" }, task.name), make("code", { class: "quiet written" }, task.id)),
          make("code", { class: "written" }, task.arguments),
          make("details", { "data-id": task.id }, make("summary", { "data-focus": task.id }, "Message"), body),
        ]
      : body,
    last && lastFailure(last, `failure ${place}`),
    notes.length > 0 && make("div", { class: "tags" }, notes.map(written)),
  );
}

const itemList = (selector, keyOf, nothing) =>
  paged(
    find(selector, details),
    "items",
    () => (opened?.key === route().object && keyOf(opened) ? { key: keyOf(opened) } : null),
    (rows) => (rows.length ? make("ol", {}, rows.map(item)) : note(nothing)),
  );
const itemPolls = [
  itemList(".items", (row) => row.key, "No items are waiting."),
  itemList(".dead", (row) => row.dead_letters?.key, "No dead letters."),
];

/** Create a button that asks for confirmation, and then reports the text that `perform` returns. */
function action(label, queue, isAllowed, question, perform) {
  const onclick = async () => {
    if (!(await confirmed(`${label} ${queue.name}?`, question, label))) return;
    const key = route().object;
    outcome.replaceChildren(note("Working…"));
    outcome.scrollIntoView({ block: "center" });
    const result = await perform().then((text) => make("p", { class: "notice good" }, text), (error) => failure(error.message));
    if (route().object === key) outcome.replaceChildren(result);
    refresh();
  };
  const kind = label === "Purge" ? "danger" : "primary";
  const disabled = isAllowed && queue.length ? null : "";
  return make("button", { type: "button", class: kind, "data-focus": `${label} ${queue.key}`, disabled, onclick }, label);
}

const purge = (queue) =>
  action(
    "Purge",
    queue,
    queue.may_write,
    `This permanently deletes all ready and delayed items (now ${number(queue.length)}). Items in flight are kept.`,
    async () => `${plural((await post("purge", { key: queue.key })).removed, "item")} deleted`,
  );

/** Requeue the dead letters that exist now, in batches: requeued items may fail again and return at once. */
async function requeueAll(dead, queue) {
  const key = route().object;
  let total = 0;
  while (total < dead.length) {
    const { moved } = await post("put_back", { key: queue.key, limit: dead.length - total }).catch((error) => {
      throw new Error(`${error.message}. The remaining dead letters are still in ${dead.name}.`);
    });
    if (!moved) break;
    total += moved;
    if (route().object === key) outcome.replaceChildren(note(`Requeued ${number(total)} of ${number(dead.length)}…`));
  }
  return `${plural(total, "item")} requeued`;
}

const requeue = (dead, queue) =>
  action(
    "Requeue",
    dead,
    dead.may_write && queue.may_write,
    `This moves ${plural(dead.length, "dead letter")} to the end of ${queue.name}. If other queues share this dead-letter queue, their items move too.`,
    () => requeueAll(dead, queue),
  );

const heading = (title, isAllowed, buttons) => [
  make("h3", {}, title),
  make("div", { class: "actions" }, !isAllowed && quiet("Your token lacks write permission"), buttons),
];

function summary(row) {
  const names = consumers(row);
  const sources = listedQueues.filter((each) => each.dead_letters?.key === row.key);
  const isBlocked = row.waiting > 0 && !idleConsumers(row).length;
  return [
    facts(
      [
        ["Ready", count(row, "ready")],
        ["Delayed", count(row, "delayed")],
        ["In flight", number(row.in_flight)],
        ["Dead letters", number(row.dead_letters?.length)],
      ],
      "tiles",
    ),
    make("p", {}, quiet("Consumers: "), names.length ? clientsOf(names) : "none holds a claim or waits for an item"),
    sources.length > 0 && make("p", {}, quiet("To requeue these dead letters, open their source: "), sources.map((each) => [nameButton(each), " "])),
    isBlocked && make("p", {}, quiet("Producers waiting for capacity: "), clientsOf(row.waiters, row.waiting)),
  ];
}

/** Show a queue's details, or hide them if `row` is undefined. */
export function showQueue(row) {
  const isNew = row?.key !== opened?.key || row?.dead_letters?.key !== opened?.dead_letters?.key;
  opened = row ?? null;
  details.hidden = !row;
  if (isNew) {
    for (const element of details.querySelectorAll(".items, .dead")) {
      element.replaceChildren();
      invalidate(element);
    }
    find(".depth", details).replaceChildren(row ? chart(row.key, "Depth (ready and delayed)") : "");
    itemPolls.forEach((again) => again());
  }
  if (!row) return;
  if (!isShown("overview", "queues") || !listedQueues.some((each) => each.key === row.key)) record(row.key, row.length);
  const dead = row.dead_letters;
  show(find(".summary", details), row, summary);
  show(find(".items-title", details), [row.key, row.length, row.may_write], () => heading("Waiting items, in delivery order", row.may_write, purge(row)));
  find(".dead-letters", details).hidden = !dead;
  if (!dead) return;
  show(find(".dead-title", details), [row.key, dead, row.may_write], () =>
    heading(["Dead letters in ", nameButton(dead)], dead.may_write && row.may_write, [requeue(dead, row), purge(dead)]),
  );
}
