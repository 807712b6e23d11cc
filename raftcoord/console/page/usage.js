// The Load view: the busiest tokens and clients, and the largest prefixes with their quotas.

import { badge, empty, find, show, written } from "./dom.js";
import { bytes, number, percent } from "./format.js";
import { get, poller, showFailure } from "./polling.js";
import { isShown } from "./route.js";
import { numeric, sortable } from "./table.js";

const named = (title, key, kind) => ({ title, cell: (row) => written(row[key]), sort: (row) => row[key], kind });
const LOAD = [
  numeric("Busy time", (row) => row.busy_share, percent),
  numeric("Requests/s", (row) => row.requests_per_s, number),
  numeric("Denied/s", (row) => row.denied_per_s, number),
];

function stateOf(row) {
  if (row.state !== "ok") return badge("bad", row.state);
  return row.is_near_quota && badge("warn", "near quota");
}

const IDLE = "Busy time is the share of one core that requests took in the last few seconds, summed over the replicas.";
const TABLES = {
  tokens: [sortable([named("Token", "token", "name"), ...LOAD]), "No busy tokens", IDLE],
  clients: [sortable([named("Client", "client", "name"), named("Token", "token"), ...LOAD]), "No busy clients", IDLE],
  prefixes: [
    sortable([
      named("Prefix", "prefix", "name"),
      numeric("Used", (row) => row.used_bytes, bytes),
      numeric("Quota", (row) => row.quota_bytes, bytes),
      numeric("Use", (row) => row.quota_bytes && row.used_bytes / row.quota_bytes, percent),
      { title: "State", cell: stateOf },
    ]),
    "No prefixes",
    "Limit a prefix with `raftcoord quota set`.",
  ],
};

poller(
  () => isShown("load"),
  async (signal) => {
    const { usage } = await get("usage", {}, signal);
    for (const [name, [create, title, hint]] of Object.entries(TABLES)) {
      show(find(`#load-${name}`), usage?.[name] ?? null, (rows) => {
        if (rows === null) return empty("Unknown", "No reachable replica reports its load.");
        return rows.length ? create(rows) : empty(title, hint);
      });
    }
  },
  showFailure(find("#load-tokens")),
);
