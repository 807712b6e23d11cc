// The web UI: polls the endpoints in `api.py` and renders them. Data is inserted only as text, never as HTML.

import { draw, line, note, span } from "./lines.js";

const PAUSE_MS = 2000; // minimum delay between polls
const PAUSE_MS_MAX = 10_000;
const SHARE = 5; // back off to this multiple of the poll duration, ignoring a single slow poll
const FIRST = 15; // table rows shown before "Show more"
const OLD_S = 5; // data that is more stale than this is not plotted
const BYTES_A_MS = 100; // read budget for the open object, so that large values are polled less often

const find = (selector, within = document) => within.querySelector(selector);

/** Create an element. Properties that start with "on" become listeners; the rest become attributes. */
function make(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== null && value !== undefined) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined));
  return element;
}

const written = (text) => make("span", { class: "written" }, text);
const quiet = (text) => make("p", { class: "quiet" }, text);
const number = (value) => (value === null || value === undefined ? "" : value.toLocaleString("en"));
const plural = (count, one) => `${number(count)} ${one}${count === 1 ? "" : "s"}`;

async function answerOf(response) {
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.error);
  return answer;
}

const ask = async (question, values = {}, signal = null) =>
  answerOf(await fetch(`api/${question}?${new URLSearchParams(values)}`, { signal }));

const change = async (what, values) =>
  answerOf(
    await fetch(`api/${what}`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify(values),
    }),
  );

// Rendering

const shown = new Map(); // the data last rendered in each element, to skip unchanged renders
const isWhole = new Set(); // tables that the user has expanded

/** Re-render an element if its data changed, preserving the focus and the scroll position. */
function show(element, data, content) {
  const text = JSON.stringify(data);
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && element.contains(selection.anchorNode); // the user may be copying
  if (shown.get(element) === text || isSelected) return;
  shown.set(element, text);
  const focused = element.contains(document.activeElement) ? document.activeElement.dataset.focus : null;
  const scrolled = find("pre", element)?.scrollTop;
  element.replaceChildren(...[content(data)].flat().filter(Boolean));
  if (scrolled && find("pre", element)) find("pre", element).scrollTop = scrolled;
  if (!focused) return;
  const places = [...element.querySelectorAll("[data-focus]:not(:disabled)")];
  (places.find((each) => each.dataset.focus === focused) ?? places[0])?.focus();
}

/** Create a table. Each column is [title, cell function, CSS class]. */
function table(columns, rows) {
  const cell = ([title, of, kind], row) => {
    const content = [of(row)].flat().filter((part) => part !== "");
    return make("td", { "data-title": title, class: kind }, content.length ? make("div", {}, content) : null);
  };
  return make(
    "table",
    {},
    make("thead", {}, make("tr", {}, columns.map(([title, , kind]) => make("th", { scope: "col", class: kind }, title)))),
    make("tbody", {}, rows.map((row) => make("tr", {}, columns.map((column) => cell(column, row))))),
  );
}

/** Create a note that some rows are omitted, with a link to the search box. */
function leadToSearch(hidden) {
  const link = make("a", { href: "#search", "data-focus": "search", onclick: () => setTimeout(() => input.focus()) }, "Search for them");
  return make("p", { class: "quiet" }, `${hidden > 0 ? number(hidden) : "Some"} more are not shown. `, link, ".");
}

/** Create a table that starts collapsed to its first rows, or show the text `nothing` if it is empty. */
function tableOf(columns, { rows, count, is_whole: isAll = true }, nothing) {
  if (!rows.length) return [quiet(nothing)];
  const whole = table(columns, rows);
  const later = [...whole.tBodies[0].rows].slice(isWhole.has(nothing) ? rows.length : FIRST);
  later.forEach((row) => (row.hidden = true));
  const hidden = count - rows.length;
  const rest = hidden > 0 || !isAll ? leadToSearch(hidden) : null;
  if (!later.length) return [whole, rest].filter(Boolean);
  const button = make("button", { type: "button", "data-focus": "all" }, `Show ${number(later.length)} more`);
  button.addEventListener("click", () => {
    isWhole.add(nothing); // stays expanded across re-renders
    later.forEach((row) => (row.hidden = false));
    button.remove();
  });
  return [whole, button, rest].filter(Boolean);
}

const listed = (texts, count = texts.length) =>
  texts
    .flatMap((text, place) => [place ? ", " : "", written(text)])
    .concat(count > texts.length ? ` and ${number(count - texts.length)} more` : "");

const clientsOf = (clients, count) => listed(clients.map((client) => client.name || `session ${client.session}`), count);

const nameButton = (row) =>
  make(
    "button",
    { class: "name written", type: "button", "data-focus": `${row.kind} ${row.key}`, onclick: () => open(row.key) },
    row.name,
  );

const NAME = ["name", nameButton, "name"];
const KIND = ["kind", (row) => row.kind];

function command(text) {
  const copy = make("button", {
    type: "button",
    "data-focus": `copy ${text}`,
    onclick: async () => {
      await navigator.clipboard.writeText(text);
      copy.textContent = "Copied";
      setTimeout(() => (copy.textContent = "Copy"), 1500);
    },
  }, "Copy");
  return make("div", { class: "command" }, make("code", {}, text), copy);
}

// Cluster overview

const figures = () => [
  make("span", { id: "span", class: "quiet" }),
  ...[
    ["waits", "waiters"],
    ["writes", "writes/s"],
  ].map(([name, what]) => make("span", {}, `${what} `, line(name, what))),
];

function state({ problems, isSeen }) {
  const urgent = problems.some((problem) => problem.is_urgent);
  const found = urgent ? "Critical: clients are blocked or rejected" : problems.length ? "Degraded" : "Healthy";
  const title = isSeen ? found : "Cluster unreachable";
  return [
    make("p", { class: urgent ? "bad" : problems.length ? "warn" : "good" }, title),
    make(
      "ul",
      {},
      problems.map((problem) =>
        make("li", { class: problem.is_urgent ? "bad" : "warn" }, written(problem.text), problem.command ? command(problem.command) : null),
      ),
    ),
  ];
}

const replicas = (rows) =>
  table(
    [
      ["replica", (row) => written(row.name), "name"],
      ["address", (row) => row.address],
      ["role", (row) => row.role],
      ["lag", (row) => number(row.lag), "number"],
      ["release", (row) => row.version],
    ],
    rows,
  );

let counted = { when: 0, commands: new Map() };

/** Return the write throughput (writes/s) since the previous poll, or null if it is unknown. */
function writesOf(rows) {
  const before = counted;
  const known = rows.filter((row) => row.reachable && row.counters.commands !== undefined);
  counted = { when: Date.now(), commands: new Map(known.map((row) => [row.name, row.counters.commands])) };
  let [sum, isKnown] = [0, false];
  for (const [name, now] of counted.commands) {
    const earlier = before.commands.get(name);
    if (earlier === undefined) continue;
    sum += now < earlier ? now : now - earlier; // the counter resets on restart
    isKnown = true;
  }
  return isKnown ? (1000 * sum) / (counted.when - before.when) : null;
}

function noteLines({ status, queues, refusal, age_s: age }) {
  const found = new Map([["writes", writesOf(status.replicas)]]);
  if (status.reachable) found.set("waits", status.waiters);
  if (!refusal && age !== null && age < OLD_S) queues.rows.forEach((row) => found.set(row.key, row.length));
  note(found);
}

const held = (objects) =>
  tableOf(
    [
      NAME,
      KIND,
      ["held by", (row) => clientsOf(row.holders)],
      ["held for", (row) => row.held_for],
      ["waiters", (row) => clientsOf(row.waiters, row.waiting)],
      ["longest wait", (row) => row.waiting_for],
    ],
    objects,
    "No holders or waiters.",
  );

function putBack(row) {
  const dead = row.dead_letters;
  if (!dead) return "";
  const label = make("span", {}, `${number(dead.length)} in `, nameButton({ ...dead, kind: "dead letters of" }));
  if (!dead.length) return label;
  const button = make("button", { type: "button", "data-focus": `back ${row.key}` }, "Requeue");
  const said = find("#queues [role=status]");
  button.addEventListener("click", async () => {
    button.disabled = true;
    try {
      const { moved } = await change("put_back", { source: dead.key, target: row.key });
      said.textContent = `${plural(moved, "item")} requeued`;
    } catch (error) {
      said.textContent = error.message;
    }
    button.disabled = false;
    look(true);
  });
  return make("div", { class: "actions" }, label, button);
}

const queues = (objects) =>
  tableOf(
    [
      NAME,
      ["items", (row) => number(row.length), "number"],
      ["depth (5 min)", (row) => line(row.key, `items in ${row.name}`)],
      ["consumers", (row) => clientsOf(row.holders)],
      ["waiters", (row) => clientsOf(row.waiters, row.waiting)],
      ["dead letters", putBack],
    ],
    objects,
    "No queues.",
  );

const clients = (found) =>
  tableOf(
    [
      ["client", (row) => written(row.name || `session ${row.session}`), "name"],
      ["session", (row) => String(row.session), "number"],
      ["holds", (row) => listed(row.holds, row.holds_count)],
      ["waiting for", (row) => listed(row.waits, row.waits_count)],
    ],
    found,
    "No client holds anything.",
  );

const subscribersOf = (row) =>
  row.subscribers
    .flatMap(({ name, behind }, place) => [
      place ? ", " : "",
      written(name),
      behind ? ` (lag ${number(behind)})` : " (caught up)",
    ])
    .concat(
      row.subscriber_count > row.subscribers.length
        ? ` and ${number(row.subscriber_count - row.subscribers.length)} more`
        : "",
    );

const topics = (objects) =>
  tableOf(
    [NAME, ["retained messages", (row) => number(row.length), "number"], ["bytes", (row) => number(row.size_bytes), "number"], ["subscribers", subscribersOf]],
    objects,
    "No topics.",
  );

const notesOf = ({ notes, is_prevented: isPrevented }) => make("span", { class: isPrevented ? "bad written" : "written" }, notes);

const schedules = (found) =>
  tableOf(
    [
      NAME,
      ["schedule", (row) => written(row.times)],
      ["queue", (row) => nameButton(row.into)],
      ["next run", (row) => row.next],
      ["last run", (row) => row.last],
      ["missed", (row) => number(row.missed || null), "number"],
      ["", (row) => (row.notes ? notesOf(row) : "")],
    ],
    found,
    "No schedules.",
  );

const access = ({ refusal, tokens, refusals }) => [
  refusal ? make("p", { class: "quiet" }, written(refusal)) : null,
  tokens.length
    ? table(
        [
          ["token", (row) => written(row.name), "name"],
          ["read", (row) => listed(row.read)],
          ["write", (row) => listed(row.write)],
          ["admin", (row) => (row.admin ? "yes" : "")],
          ["sessions", (row) => number(row.sessions), "number"],
        ],
        tokens,
      )
    : null,
  refusals.length
    ? table(
        [
          ["denied client", (row) => written(row.who), "name"],
          ["ago", (row) => row.ago],
          ["count", (row) => number(row.times), "number"],
          ["request", (row) => written(row.what)],
          ["how to allow", (row) => (row.command ? command(row.command) : written(row.missing))],
        ],
        refusals,
      )
    : null,
  !refusal && !tokens.length && !refusals.length ? quiet("No tokens and no denied requests.") : null,
].filter(Boolean);

function showOverview(seen) {
  noteLines(seen);
  const isRefused = !seen.status.reachable && seen.status.replicas.some((row) => row.refused);
  find("main").classList.toggle("refused", isRefused); // hides the other sections
  show(find("#health .state"), { problems: seen.problems, isSeen: seen.status.reachable > 0 }, state);
  show(find("#health .head"), seen.head, written);
  show(find("#health .figures"), null, figures);
  show(find("#health .refusal"), seen.refusal, (text) => (text ? ["Cannot read the store: ", written(text)] : []));
  show(find("#health .replicas"), seen.replicas, replicas);
  if (!seen.refusal) {
    // After a failed read, the tables keep their previous contents.
    show(find("#held .content"), seen.held, held);
    show(find("#queues .content"), seen.queues, queues);
    show(find("#schedules .content"), seen.schedules, schedules);
    show(find("#topics .content"), seen.topics, topics);
  }
  draw();
  show(find("#span"), `in ${span()}:`, (text) => text);
  return seen.refusal ? 0 : undefined; // do not back off after a timeout: the cluster may recover soon
}

function showFailure(error) {
  note(new Map());
  draw();
  const text = error instanceof TypeError ? "`raftcoord ui` has stopped. Restart it and open the new URL." : error.message;
  show(find("#health .state"), text, () => make("p", { class: "bad" }, written(text)));
}

/**
 * Return a function that polls now and then periodically, pausing while the page is hidden.
 *
 * `lookOnce` receives an abort signal, and may return a minimum delay that replaces the duration-based backoff.
 * Passing `true` to the returned function aborts a poll in flight, whose response would be out of date.
 */
function repeated(lookOnce, failed = () => {}) {
  let current = null;
  let timer = 0;
  let before = 0;
  return async function again(isUrgent = false) {
    if (document.hidden || (current && !isUrgent)) return;
    clearTimeout(timer);
    current?.abort();
    const own = (current = new AbortController());
    const began = performance.now();
    let pause;
    try {
      pause = await lookOnce(own.signal);
    } catch (error) {
      if (own === current) failed(error);
    }
    if (own !== current) return;
    current = null;
    const took = pause === undefined ? performance.now() - began : 0;
    pause ??= Math.min(SHARE * Math.min(took, before), PAUSE_MS_MAX);
    before = took;
    timer = setTimeout(again, Math.max(pause, PAUSE_MS));
  };
}

const shownAs = (selector, content) => (seen) => show(find(selector), seen, content);

/** Return a poller that requests an endpoint and renders each response. */
const repeatedly = (question, showAnswer, failed) =>
  repeated(async (signal) => showAnswer(await ask(question, {}, signal)), failed);

/**
 * Paginate a long list, so that each poll fetches only the visible page.
 *
 * `values` returns the query parameters, or null if there is nothing to show.
 *
 * Returns `again`, which refreshes the page, and `restart`, which goes back to the first page.
 */
function paged(element, question, values, content) {
  let places = [""]; // the cursors of all pages up to the current page
  const go = (to) => {
    places = to;
    again(true);
  };
  const turn = (label, to) => make("button", { type: "button", "data-focus": label, disabled: to ? null : "", onclick: () => go(to) }, label);
  const again = repeated(
    async (signal) => {
      const asked = values();
      if (!asked) {
        show(element, null, () => []);
        return 0;
      }
      const found = await ask(question, { ...asked, place: places.at(-1) }, signal);
      signal.throwIfAborted();
      show(element, { rows: found.rows, rest: found.rest, page: places.length, asked }, ({ rows, rest }) => [
        content(rows, places.length),
        rest || places.length > 1
          ? make("div", { class: "actions" }, turn("Back", places.length > 1 && places.slice(0, -1)), turn("Next", rest && [...places, rest]))
          : null,
      ]);
      return found.size_bytes && found.size_bytes / BYTES_A_MS;
    },
    (error) => show(element, error.message, (text) => make("p", { class: "bad" }, written(text))),
  );
  return { again, restart: () => go([""]) };
}

// Search

const input = find("#begin");
let typing = 0;

const search = paged(
  find("#search .content"),
  "find",
  () => ({ begin: input.value }),
  (rows) =>
    rows.length
      ? table([NAME, KIND, ["bytes", (row) => number(row.size_bytes), "number"], ["held by", (row) => clientsOf(row.holders)]], rows)
      : quiet(input.value ? "No objects match this prefix." : "No objects yet."),
);

input.addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(search.restart, 200);
});
find("#search form").addEventListener("submit", (event) => {
  event.preventDefault();
  clearTimeout(typing); // the pending restart could otherwise undo a click on "Next"
  search.restart();
});

// Object dialog

const dialog = find("#object");
const said = find("#object [role=alert]");
const open = (key) => (location.hash = `object=${key}`);
let opened = ""; // the key of the open object
let edited = null; // the revision being edited, or null
let queue = ""; // the open object's key if it is a queue

const items = paged(
  find("#object .items"),
  "items",
  () => (queue ? { key: queue } : null),
  (rows) =>
    rows.length
      ? table([["items, in delivery order", (row) => written(row.value), "item"], ["details", (row) => written(row.notes), "item"]], rows)
      : quiet("No items are waiting."),
);

function showItemsOf(key) {
  if (queue === key) return;
  queue = key;
  items.restart();
}

function editor(row) {
  const text = make("textarea", { "aria-label": "Value as JSON", spellcheck: "false" });
  text.value = row.value;
  const end = () => {
    edited = null;
    said.textContent = "";
    shown.delete(find("#object .content"));
    lookAtObject(true);
  };
  const save = make("button", { type: "button" }, "Save");
  save.addEventListener("click", async () => {
    save.disabled = true;
    try {
      await change("set", { key: opened, revision: row.revision, text: text.value });
      end();
    } catch (error) {
      said.textContent = error.message;
    }
    save.disabled = false;
  });
  return [text, make("div", { class: "actions" }, save, make("button", { type: "button", onclick: end }, "Cancel"))];
}

function value(row) {
  if (row.value === null) return null;
  const edit = make("button", { type: "button", "data-focus": "edit" }, "Edit");
  const place = make(
    "div",
    {},
    make("pre", { class: "written", tabindex: "0", "data-focus": "value" }, row.value),
    make("div", { class: "actions" }, row.why_not_editable ? quiet(`${row.why_not_editable}.`) : edit),
  );
  edit.addEventListener("click", () => {
    edited = row.revision;
    place.replaceChildren(...editor(row));
    find("textarea", place).focus();
  });
  return place;
}

function schedule(row) {
  if (!row.schedule) return null;
  const { into, times, next, last, missed, notes, removing } = row.schedule;
  return [
    make("p", {}, "Enqueues an item in ", nameButton(into), " on the schedule: ", written(times)),
    make("p", {}, next ? `Next run: ${next}` : "No further runs", last ? ` · last run: ${last}` : ""),
    missed ? make("p", {}, plural(missed, "missed run")) : null,
    notes ? make("p", {}, notesOf(row.schedule)) : null,
    removing ? [make("p", { class: "quiet" }, "To delete this schedule:"), command(removing)] : null,
  ];
}

function whole(row) {
  const facts = [
    row.length === null ? null : plural(row.length, row.kind === "topic" ? "message" : "item"),
    `about ${number(row.size_bytes)} bytes`,
    row.revision ? `${row.kind === "variable" ? "revision" : "fencing token"} ${row.revision}` : null,
    row.dead_letters ? `dead-letter queue: ${row.dead_letters}` : null,
  ];
  return [
    make("h3", {}, row.kind),
    make("p", { class: "quiet written" }, facts.filter(Boolean).join(" · ")),
    schedule(row),
    row.holders.length ? make("p", {}, row.schedule ? "Run by " : "Held by ", clientsOf(row.holders)) : null,
    row.waiting ? make("p", {}, "Waiters: ", clientsOf(row.waiters, row.waiting)) : null,
    value(row),
    row.ending.map((client) => [
      make("p", { class: "quiet" }, "If ", written(client.name || "this client"), " is stuck, end its session to release everything it holds:"),
      command(client.command),
    ]),
  ].flat(3).filter(Boolean);
}

function showObject({ name, rows }) {
  find("#object-title").textContent = name;
  showItemsOf(rows.some((row) => row.kind === "queue") ? opened : "");
  if (edited === null) {
    said.textContent = "";
    show(find("#object .content"), rows, () =>
      rows.length ? rows.flatMap(whole) : quiet("This object no longer exists."),
    );
  } else if (!rows.some((row) => row.kind === "variable" && row.revision === edited)) {
    said.textContent = "another client has changed the variable: press Cancel to see the new value";
  }
  return Math.max(0, ...rows.map((row) => row.size_bytes)) / BYTES_A_MS;
}

const lookAtObject = repeated(
  async (signal) => {
    if (!opened) return 0;
    const seen = await ask("object", { key: opened }, signal);
    signal.throwIfAborted();
    return showObject(seen);
  },
  (error) => (said.textContent = error.message),
);

function follow() {
  opened = location.hash.match(/^#object=(.*)$/)?.[1] ?? "";
  edited = null;
  showItemsOf("");
  if (!opened) {
    dialog.close();
    return;
  }
  find("#object-title").textContent = "Loading…";
  find("#object .content").replaceChildren();
  shown.delete(find("#object .content"));
  if (!dialog.open) dialog.showModal();
  lookAtObject(true);
}

find("#object .title button").addEventListener("click", () => dialog.close());
dialog.addEventListener("close", () => {
  if (dialog.open) return; // a late event: the user has already opened another object
  opened = "";
  showItemsOf("");
  if (location.hash.startsWith("#object=")) history.pushState(null, "", location.pathname);
});

// Startup

// Each endpoint is polled independently, so that a slow response cannot delay the health display.
const looks = [
  repeatedly("overview", showOverview, showFailure),
  repeatedly("clients", shownAs("#clients .content", clients)),
  repeatedly("access", shownAs("#access .content", access)),
  search.again,
  lookAtObject,
  items.again,
];
const look = (isUrgent) => looks.forEach((again) => again(isUrgent));

addEventListener("hashchange", follow);
addEventListener("visibilitychange", () => {
  if (document.hidden) note(new Map()); // polling pauses, so record a gap
  look();
});
addEventListener("keydown", (event) => {
  if (event.key === "/" && !dialog.open && !event.target.matches("input, textarea")) {
    event.preventDefault();
    input.focus();
  }
});

look();
follow();
