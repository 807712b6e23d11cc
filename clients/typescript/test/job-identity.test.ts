/** A job's id, time and key. */
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { Client } from "../src/index.js";
import { grant, ok, serve } from "./scripted-server.js";

const HOUR_MS = 3_600_000;

test("a job keeps its identity, and the control calls accept its id", async () => {
  const queue = new Client({ namespace: randomUUID() }).queue("jobs", { ttlMs: 600_000 });
  await queue.put(1, { deduplicationKey: "order-7", group: "anna" });
  const first = await queue.claim();
  const { id, enqueuedAtMs } = first;
  assert.ok(Math.abs(Date.now() - (enqueuedAtMs ?? 0)) < HOUR_MS);
  await first.nack({ delayMs: HOUR_MS });
  const [listed] = await Array.fromAsync(queue.items());
  assert.deepEqual([listed?.jobId, listed?.enqueuedAtMs], [id, enqueuedAtMs]);

  assert.ok(await queue.reschedule({ id }, 0));
  const second = await queue.claim();
  assert.deepEqual([second.id, second.enqueuedAtMs, second.deduplicationKey], [id, enqueuedAtMs, "order-7"]);
  await second.nack({ delayMs: HOUR_MS });
  assert.ok(await queue.skip("anna", { blockerId: id, drop: true }));
  assert.equal(await queue.cancel({ id }), false);
});

test("work returns the job and stops if its handler needs a missing id", async (t) => {
  const { client, routes, reported } = await serve(t, grant({ value: 1, deliveries: 1, headers: {} }), ok());
  const working = client.queue("jobs").work((job) => job.id);
  await assert.rejects(working, { code: "upgrade_needed", message: /`raftcoord upgrade`/ });
  assert.deepEqual([routes(), reported], [["queue/claim", "claim/return"], []]);
});
