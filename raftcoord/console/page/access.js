// The Access view: tokens and recently denied requests.

import { badge, command, empty, find, listed, note, show, written } from "./dom.js";
import { number, percent } from "./format.js";
import { get, poller, showFailure } from "./polling.js";
import { isShown } from "./route.js";
import { filtered, numeric, sortable } from "./table.js";

let refusal = ""; // why the tokens cannot be shown

const showTokens = filtered(
  find("#access"),
  [
    { title: "Token", cell: (row) => written(row.name), sort: (row) => row.name, kind: "name" },
    { title: "Read", cell: (row) => listed(row.read) },
    { title: "Write", cell: (row) => listed(row.write) },
    { title: "Admin", cell: (row) => row.admin && badge("info", "admin"), sort: (row) => -row.admin },
    numeric("Sessions", (row) => row.sessions),
    numeric("Busy time", (row) => row.busy_share, percent),
  ],
  () => (refusal ? empty("No tokens to show", refusal) : empty("No tokens", "Create one with `raftcoord token add`.")),
);

const denialTable = sortable([
  { title: "Client", cell: (row) => written(row.who), sort: (row) => row.who, kind: "name" },
  { title: "Last denied", cell: (row) => `${row.ago} ago` },
  numeric("Count", (row) => row.times),
  { title: "Request", cell: (row) => written(row.what), sort: (row) => row.what },
  { title: "How to allow", cell: (row) => (row.command ? command(row.command) : written(row.missing)) },
]);

poller(
  () => isShown("access"),
  async (signal) => {
    const seen = await get("access", {}, signal);
    refusal = seen.refusal;
    showTokens({ rows: seen.tokens, refusal });
    find("#access .denials").hidden = Boolean(refusal);
    show(find("#denials"), [seen.refusals, seen.refusal_count], ([rows, count]) => [
      rows.length ? denialTable(rows) : empty("No denied requests", "Each denial appears here with the permission that it lacked."),
      count > rows.length && note(`Showing the latest ${rows.length} of ${number(count)}.`),
    ]);
  },
  showFailure(find("#access .content")),
);
