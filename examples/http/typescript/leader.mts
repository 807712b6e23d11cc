// Stands in the election that Python knows as Election("scheduler"), and leads until it is stopped.
import { setInterval } from "node:timers/promises";
import { Client, type Leadership } from "raftcoord";

const stop = new AbortController();
for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => stop.abort()); // resign at once

async function lead({ signal, fencingToken }: Leadership<string>) {
  for await (const _ of setInterval(1000, null, { signal })) {
    console.log(`leading with fencing token ${fencingToken}`);
  }
}

const client = new Client({ tokenFile: process.env.RAFTCOORD_TOKEN_FILE });
const election = client.election<string>("scheduler");
while (!stop.signal.aborted) {
  await election.run("10.0.0.5:8000", lead, { signal: stop.signal }).catch((error) => {
    if (!stop.signal.aborted && error.code !== "lease_lost") throw error; // otherwise campaign again
  });
}
