/** Inspecting and controlling a queue, against a real gateway. */
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { test } from "node:test";
import { Client, type ClientOptions, type Job, type RaftcoordError } from "../src/index.js";

const HOUR_MS = 3_600_000;

function setUp(options: ClientOptions = {}, ttlMs = 600_000) {
  const reported: Error[] = [];
  const onError = (error: Error) => reported.push(error);
  const client = new Client({ namespace: randomUUID(), name: "tester", onError, ...options });
  return { client, reported, queue: client.queue("jobs", { ttlMs }) };
}

test("status and claimed jobs", async () => {
  const { queue } = setUp();
  const counts = { ready: 0, delayed: 0, claimed: 0, idleConsumers: 0 };
  assert.deepEqual(await queue.status(), { exists: false, ...counts, paused: false, stalled: false });
  await queue.setTimeLimit(HOUR_MS - 0.5);
  const content = { headers: { trace_id: "7" }, deduplicationKey: "key", priority: 1 };
  await queue.put({ snake_case: 1 }, content);
  const job = await queue.claim();
  const { claimed, timeLimitMs } = await queue.status();
  assert.deepEqual([claimed, timeLimitMs], [1, HOUR_MS]);

  await queue.setTimeLimit(2 * HOUR_MS);
  await job.extend();
  const { ageMs, timeLeftMs = 0, ...listed } = (await queue.claimed())[0] ?? assert.fail();
  assert.ok(ageMs !== undefined && timeLeftMs > HOUR_MS);
  const { fencingToken, id: jobId, enqueuedAtMs } = job;
  assert.deepEqual(listed, {
    value: { snake_case: 1 },
    ...content,
    deliveries: 1,
    fencingToken,
    jobId,
    enqueuedAtMs,
    worker: "tester",
  });
  await job.extend({ timeLimitMs: 3 * HOUR_MS });
  assert.ok(((await queue.claimed())[0]?.timeLeftMs ?? 0) > 2 * HOUR_MS);
  await job.ack();
});

test("a group is delivered in order, up to its limit", async () => {
  const { client, queue } = setUp();
  const group = "order-7";
  await queue.put(1, { group });
  await client.transaction({ put: [2, 3].map((value) => ({ name: "jobs", value, group })) });
  const first = await queue.claim();
  assert.deepEqual([first.value, first.group, await queue.tryClaim()], [1, group, undefined]);
  assert.deepEqual([(await queue.status()).parked, await queue.size()], [2, 2]);
  assert.deepEqual(await queue.groups(), [{ name: group, parked: 2, active: 1 }]);
  const [listed] = await Array.fromAsync(queue.items());
  assert.deepEqual([listed?.group, listed?.isParked], [group, true]);

  await queue.setGroupLimit(2);
  const second = await queue.claim();
  assert.deepEqual([second.value, await queue.tryClaim()], [2, undefined]);
  await queue.setGroupLimit(0);
  await (await queue.claim()).ack();
  const { parked, groupLimit } = await queue.status();
  assert.deepEqual([parked, groupLimit], [undefined, 0]);
  for (const job of [first, second]) await job.ack();
});

test("only the option group makes a group", async () => {
  const { queue } = setUp();
  await assert.rejects(queue.put(1, { group: "" }), { code: "bad_request" });
  await queue.put(1, { group: "order-7" });
  const job = await queue.claim();
  await queue.put(2, { headers: job.headers });
  const next = (await queue.tryClaim()) ?? assert.fail();
  assert.deepEqual([next.group, next.headers], [undefined, job.headers]);
  for (const each of [job, next]) await each.ack();
});

test("a blocked group names its job", async () => {
  const { queue } = setUp();
  for (const value of [1, 2]) await queue.put(value, { group: "order-7" });
  for (let count = 0; count < 5; count++) await (await queue.claim()).nack({ delayMs: 0 });
  const job = await queue.claim();
  assert.equal((await queue.groups({ count: 1 }))[0]?.blockingClaim?.fencingToken, job.fencingToken);
  await job.nack({ delayMs: HOUR_MS, reason: "declined" });
  const blocking = (await queue.groups())[0]?.blockingItem ?? assert.fail();
  assert.deepEqual([blocking.lastFailure?.message, await queue.cancel(blocking)], ["declined", true]);
  assert.equal((await queue.status()).ready, 1);
});

test("listings follow their pages", async () => {
  const { queue } = setUp();
  for (let count = 0; count < 3; count++) await queue.put("x".repeat(600_000)); // a page ends after two
  assert.equal((await Array.fromAsync(queue.items())).length, 3);
  const jobs = [await queue.claim(), await queue.claim(), await queue.claim()];
  const claimed = await queue.claimed();
  for (const job of jobs) await job.ack();
  assert.equal(claimed.length, 3);
});

test("control calls keep their results when responses are lost", async () => {
  const seen = new Set<string>();
  const { queue } = setUp({
    async fetch(url, init) {
      const response = await fetch(url, init);
      if (seen.has(url) || !url.includes("/queue/")) return response;
      seen.add(url);
      await response.text();
      throw new Error("lost");
    },
  });
  const trueOnce = async (call: () => Promise<boolean>) =>
    assert.deepEqual([await call(), await call()], [true, false]);
  for (const key of ["a", "b"]) await queue.put(key, { deduplicationKey: key });
  const { id } = (await Array.fromAsync(queue.items()))[0] ?? assert.fail();
  await trueOnce(() => queue.reschedule({ id }, HOUR_MS));
  const delayed = await Array.fromAsync(queue.items({ delayed: true }));
  assert.deepEqual(
    delayed.map(({ value, dueInMs = 0 }) => [value, dueInMs > 0]),
    [["a", true]],
  );
  await trueOnce(() => queue.cancel({ deduplicationKey: "a" }));
  await trueOnce(() => queue.pause());
  assert.deepEqual([(await queue.status()).paused, await queue.tryClaim()], [true, undefined]);
  await trueOnce(() => queue.resume());
  const job = await queue.claim();
  await trueOnce(() => queue.takeBack(job.fencingToken));
  await assert.rejects(job.ack(), { code: "lease_lost", applied: "no" });
  const [listed] = await Array.fromAsync(queue.items());
  assert.deepEqual([listed?.lastFailure?.cause, listed?.lastFailure?.errorType], ["taken_back", ""]);
  assert.equal(await queue.cancel(listed ?? assert.fail()), true);
});

test("a worker survives claims that are taken back", async () => {
  const { client, queue, reported } = setUp();
  const changes = { set: [{ name: "result", value: 1 }] };
  const endings: ((job: Job<unknown>) => Promise<unknown>)[] = [
    (job) => job.ack(),
    (job) => job.ack(changes),
    (job) => job.nack(),
    (job) => job.extend(),
    (job) => job.transaction(changes),
  ];
  const [stop, causes, codes] = [new AbortController(), new Set(), [] as string[]];
  await queue.put(1);
  await queue.work(async (job) => {
    causes.add(job.lastFailure?.cause);
    if (job.deliveries > endings.length + 1) {
      stop.abort();
      return;
    }
    await queue.takeBack(job.fencingToken, { delayMs: 0 });
    await endings[job.deliveries - 1]?.(job).catch((error: unknown) => {
      codes.push((error as RaftcoordError).code);
      throw error;
    });
  }, stop);
  assert.deepEqual(
    codes,
    endings.map(() => "lease_lost"),
  );
  assert.deepEqual(causes, new Set([undefined, "taken_back"]));
  // In the last delivery that was taken back, the worker's own ack was refused.
  assert.match(reported.at(-1)?.message ?? "", /redelivered: claim\/ack: .*timed out or was taken back/);
  assert.deepEqual([await queue.size(), await client.variable("result").get()], [0, undefined]);
});

test("a renewal aborts the signal of a job that timed out", async () => {
  const { queue } = setUp({}, 15_000);
  const [stop, seen] = [new AbortController(), [] as unknown[]];
  await queue.setTimeLimit(1);
  await queue.put(1);
  await queue.work(async (job) => {
    if (job.deliveries > 1) {
      seen.push(job.lastFailure?.cause);
      stop.abort();
      return;
    }
    await queue.setTimeLimit(0);
    if (!job.signal.aborted) await once(job.signal, "abort");
    seen.push((job.signal.reason as RaftcoordError).code);
    job.signal.throwIfAborted();
  }, stop);
  assert.deepEqual(seen, ["lease_lost", "timed_out"]);
});

const WITH_DEAD_LETTERS = { namespace: "dead letters" }; // see tests/support/with_gateway.py

test("a worker snoozes and rejects, and the group is requeued", async () => {
  const { client, reported } = setUp(WITH_DEAD_LETTERS);
  const [queue, dead] = [client.queue("own"), client.queue("own-dead")];
  await queue.put(1, { group: "anna" });
  const [stop, deliveries] = [new AbortController(), [] as number[]];
  const handle = (job: Job<unknown>) => {
    if (deliveries.push(job.deliveries) < 3) return job.snooze(0.5);
    stop.abort();
    return job.reject("gone");
  };
  await queue.work(handle, { signal: stop.signal });
  const failure = (await Array.fromAsync(dead.items({ group: "anna" })))[0]?.lastFailure;
  assert.deepEqual(
    [deliveries, failure?.cause, failure?.message, reported],
    [[1, 1, 1], "rejected", "gone", []],
  );
  assert.deepEqual([await queue.requeueGroup("ben"), await queue.requeueGroup("anna")], [0, 1]);

  const job = await queue.claim();
  assert.equal(await queue.skip("anna"), true);
  await assert.rejects(job.snooze(0), { code: "lease_lost" });
  assert.deepEqual([job.signal.aborted, await dead.clearGroup("anna")], [true, 1]);
});

test("a shared dead-letter queue needs force", async () => {
  const { client } = setUp(WITH_DEAD_LETTERS);
  await client.queue("second").put(1, { group: "anna" });
  await (await client.queue("second").claim()).reject();
  await assert.rejects(client.queue("first").requeueGroup("anna"), { code: "conflict", applied: "no" });
  assert.equal(await client.queue("first").requeueGroup("anna", { force: true }), 1);
});

test("a worker nacks a job whose refused reject was ignored", async () => {
  const { queue, reported } = setUp();
  await queue.put(1);
  const [stop, reasons] = [new AbortController(), [] as unknown[]];
  const handle = async (job: Job<unknown>) => {
    await job.reject("gone").catch((error: unknown) => reasons.push((error as RaftcoordError).code));
    if (!job.lastFailure) return;
    reasons.push(job.lastFailure.message.includes("no dead-letter queue"));
    stop.abort();
    await job.snooze(HOUR_MS);
  };
  await queue.work(handle, { signal: stop.signal });
  assert.deepEqual(
    [reasons, reported.length, (await queue.status()).delayed],
    [["conflict", "conflict", true], 1, 1],
  );
});

test("a blocker is skipped once", async () => {
  const { queue } = setUp();
  for (const value of [1, 2, 3]) await queue.put(value, { group: "anna" });
  await (await queue.claim()).snooze(HOUR_MS);
  const blockerId = (await queue.groups())[0]?.blockerId;
  await assert.rejects(queue.skip("anna", { blockerId }), { code: "conflict", applied: "no" });
  assert.equal(await queue.skip("anna", { blockerId, drop: true }), true);
  await (await queue.claim()).snooze(HOUR_MS);
  assert.deepEqual([await queue.skip("anna", { blockerId, drop: true }), await queue.size()], [false, 2]);
});

test("a missing group never means all jobs", async () => {
  const { queue } = setUp();
  for (const group of ["anna", "anna", undefined]) await queue.put(1, { group });
  for (const none of ["", undefined, null] as unknown as string[]) {
    await assert.rejects(queue.clearGroup(none), { code: "bad_request" });
    await assert.rejects(queue.requeueGroup(none), { code: "bad_request" });
    await assert.rejects(queue.skip(none, { drop: true }), { code: "bad_request" });
    await assert.rejects(async () => Array.fromAsync(queue.items({ group: none })), /group/);
  }
  await assert.rejects(queue.skip("anna", { blockerId: undefined, drop: true }), TypeError);
  assert.equal((await Array.fromAsync(queue.items({ group: "anna" }))).length, 2);
  assert.deepEqual([await queue.clearGroup("anna"), await queue.size()], [2, 1]);
});
