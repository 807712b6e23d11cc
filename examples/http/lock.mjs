// Writes a numbered report while holding the lock "report", which Python's Lock("report") also respects.
//
//   node lock.mjs [SECONDS]
import { writeFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { call } from "./client.mjs";

// Runs `work` under a lock. Its `signal` aborts as soon as the lock may have expired.
async function withLock(name, work) {
  const grant = await call("lock/acquire", { name, ttl_ms: 10_000, wait_ms: 30_000 });
  const { lease, fencing_token } = grant;
  const held = new AbortController();
  let expiry;
  async function keepAlive({ sentAt, valid_ms }) {
    while (!held.signal.aborted) {
      const leftMs = Math.max(0, sentAt + valid_ms - performance.now());
      clearTimeout(expiry);
      expiry = setTimeout(() => held.abort(new Error("the lock was not renewed in time")), leftMs);
      await sleep(leftMs / 3, null, { signal: held.signal });
      ({ sentAt, valid_ms } = await call("lease/renew", { lease }));
    }
  }
  keepAlive(grant).catch((error) => held.abort(error));
  try {
    return await work({ lease, fencing_token, signal: held.signal });
  } finally {
    held.abort();
    clearTimeout(expiry);
    await call("lease/release", { lease }).catch(() => {}); // at worst, the lock expires
  }
}

await withLock("report", async ({ lease, fencing_token, signal }) => {
  const number = ((await call("variable/get", { name: "reports" })).value ?? 0) + 1;
  console.log(`writing report ${number} with fencing token ${fencing_token}`);
  await sleep(1000 * (process.argv[2] ?? 1), null, { signal }); // your work

  // This process can pause here and lose the lock, so both writes are fenced. Readers use the file with
  // the highest token, and raftcoord applies the transaction only while the lease is held.
  await writeFile(`report-${fencing_token}.txt`, `report ${number}\n`);
  await call("transaction", { lease, set: [{ name: "reports", value: number }] });
});
