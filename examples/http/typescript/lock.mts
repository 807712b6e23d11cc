// Writes a report under the lock that Python knows as Lock("report"). The argument is how many seconds
// that takes.
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "raftcoord";

const client = new Client({ tokenFile: process.env.RAFTCOORD_TOKEN_FILE });
await client.lock("report").run(async (lease) => {
  console.log(`writing a report with fencing token ${lease.fencingToken}`);
  await sleep(1000 * Number(process.argv[2] ?? 1), null, { signal: lease.signal }); // your work
  await lease.transaction({ add: [{ name: "reports", delta: 1 }] }); // only if the lock is still held
});
