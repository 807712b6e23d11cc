// The Clients view. It is polled only while visible, because finding ephemeral variables scans all variables.

import { clientName, empty, find, listed, written } from "./dom.js";
import { get, poller, showFailure } from "./polling.js";
import { isShown } from "./route.js";
import { filtered, numeric } from "./table.js";

const showClients = filtered(
  find("#clients"),
  [
    { title: "Client", cell: (row) => written(clientName(row)), sort: clientName, kind: "name" },
    numeric("Session", (row) => row.session, String),
    { title: "Holds", cell: (row) => listed(row.holds, row.holds_count), sort: (row) => -row.holds_count },
    { title: "Waiting for", cell: (row) => listed(row.waits, row.waits_count), sort: (row) => -row.waits_count },
  ],
  () => empty("No clients", "No client that this token may see has a session."),
  (row) => [clientName(row), ...row.holds, ...row.waits],
);

poller(() => isShown("clients"), async (signal) => showClients(await get("clients", {}, signal)), showFailure(find("#clients .content")));
