// Stands in the election that Python knows as Election("scheduler"), and leads until it is stopped.
import { setInterval } from "node:timers/promises";
import { Client } from "raftcoord";

const election = new Client().election<string>("scheduler");
await election.run("10.0.0.5:8000", async ({ signal, fencingToken }) => {
  for await (const _ of setInterval(1000, null, { signal })) {
    console.log(`leading with fencing token ${fencingToken}`);
  }
});
