/** Each object against a real gateway, at `RAFTCOORD_HTTP_URLS`. `make test-typescript` starts one. */
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { Client } from "../src/index.js";
import { GRACE_MS } from "../src/signals.js";
import { stretch } from "./scripted-server.js";

const LONG = { ttlMs: 600_000 };

function newClient(onError: (error: Error) => void = (error) => assert.fail(error)): Client {
  return new Client({ namespace: `${randomUUID()} &=`, onError });
}

async function next<T>(iterator: AsyncGenerator<T>): Promise<T> {
  return (await iterator.next()).value as T;
}

test("variables", async () => {
  const variable = newClient().variable("a");
  const changes = variable.watch();
  assert.deepEqual(await next(changes), { value: undefined, revision: 0 });
  const revision = await variable.set({ camelCase: null }, LONG);
  assert.deepEqual(await next(changes), { value: { camelCase: null }, revision });
  assert.equal(await variable.compareAndSet(0, 1), false);
  await assert.rejects(variable.add(), { code: "wrong_type", applied: "no" });
  assert.equal(await variable.compareAndSet(revision, 1), true);
  assert.equal(await variable.add(2), 3);
  assert.deepEqual([await variable.delete(), await variable.get()], [true, undefined]);
});

test("transactions and prefixes", async () => {
  const client = newClient();
  const changes = client.watchPrefix("a/");
  assert.deepEqual(await next(changes), new Map());
  const create = {
    conditions: [{ name: "a/1", revision: 0 }],
    set: [{ name: "a/1", value: "x", ...LONG }],
    add: [{ name: "count", delta: 2 }],
    put: [{ name: "jobs", value: 1, delayMs: 600_000 }],
    publish: [{ name: "news", value: 1 }],
  };
  assert.equal((await client.transaction(create)).add[0]?.value, 2);
  await assert.rejects(client.transaction(create), { code: "conflict", applied: "no" });
  assert.deepEqual(
    [await next(changes), await client.list("a/")],
    [new Map([["a/1", "x"]]), new Map([["a/1", "x"]])],
  );
  assert.deepEqual(
    [await client.queue("jobs").size(), await client.queue("jobs").tryClaim()],
    [1, undefined],
  );
  await client.transaction({ delete: [{ name: "a/1" }] });
  assert.deepEqual(await next(changes), new Map());
});

test("locks and semaphores", async (t) => {
  stretch(t, GRACE_MS);
  const client = newClient();
  const lock = client.lock("a", LONG);
  const ended = await lock.run(async (lease) => {
    assert.equal(await lock.tryAcquire(), undefined);
    await assert.rejects(lock.acquire({ signal: AbortSignal.timeout(200) }), {
      code: "aborted",
      applied: "no",
    });
    await lease.transaction({ set: [{ name: "a", value: 1 }] });
    return lease;
  });
  assert.ok(ended.signal.aborted);
  await assert.rejects(ended.transaction({ set: [{ name: "a", value: 2 }] }), { code: "lease_lost" });
  for (const twice of [
    client.lock("a", { shared: true, ...LONG }),
    client.semaphore("a", { maxLeases: 2, ...LONG }),
  ]) {
    const leases = [await twice.tryAcquire(), await twice.tryAcquire()];
    assert.ok(leases.every((lease) => lease && lease.fencingToken > ended.fencingToken));
    for (const lease of leases) await lease?.release();
  }
});

test("await using releases every kind of lease, also if the block throws", async () => {
  const client = newClient();
  const [lock, semaphore] = [client.lock("a", LONG), client.semaphore("b", { maxLeases: 1, ...LONG })];
  const [election, service] = [client.election<string>("c", LONG), client.service<string>("d", LONG)];
  await assert.rejects(async () => {
    await using lease = await lock.acquire();
    await using refused = await lock.tryAcquire();
    await using permit = await semaphore.acquire();
    await using leadership = await election.campaign("me");
    // eslint-disable-next-line @typescript-eslint/no-unused-vars -- only its disposal is used
    await using registration = await service.register("here");
    assert.ok(!refused && ![lease, permit, leadership].some(({ signal }) => signal.aborted));
    assert.deepEqual(await service.addresses(), ["here"]);
    throw new Error("failed");
  }, /failed/);
  assert.deepEqual([await election.leader(), await service.addresses()], [undefined, []]);
  await using lease = await lock.tryAcquire();
  await using permit = await semaphore.tryAcquire();
  assert.ok(lease && permit);
  await lease.release(); // disposal then has nothing to do
});

test("await using throws if the lease was lost", async (t) => {
  const lock = newClient().lock("a", LONG);
  await assert.rejects(
    async () => {
      await using lease = await lock.acquire();
      const later = performance.now() + LONG.ttlMs;
      const now = t.mock.method(performance, "now", () => later);
      assert.ok(lease.signal.aborted);
      now.mock.restore();
    },
    { code: "lease_lost" },
  );
  await using next = await lock.tryAcquire();
  assert.ok(next);
});

test("await using nacks a job that the block has not ended", async () => {
  const jobs = newClient().queue<number>("jobs", LONG);
  await jobs.put(7);
  {
    await using job = await jobs.claim();
    await job.release();
  }
  {
    await using job = await jobs.claim();
    assert.equal(job.deliveries, 1);
  }
  await assert.rejects(async () => {
    await using job = await jobs.claim();
    assert.match(JSON.stringify(job.lastFailure), /without an ack/);
    throw new Error("failed");
  }, /^Error: failed/);
  {
    await using job = await jobs.claim();
    assert.deepEqual([job.value, job.deliveries], [7, 3]);
    await job.ack();
  }
  assert.deepEqual([await jobs.size(), await jobs.claimed()], [0, []]);
});

test("elections", async () => {
  const client = newClient();
  const election = client.election<string>("a", LONG);
  const leaders = election.observe();
  assert.equal(await next(leaders), undefined);
  const first = await election.campaign("first");
  const second = election.run("second", () => election.leader());
  assert.equal(await next(leaders), "first");
  await first.announce("moved");
  assert.equal(await next(leaders), "moved");
  await first.release();
  assert.deepEqual([await second, await election.leader()], ["second", undefined]);

  await client.variable("a").set("taken");
  await assert.rejects(election.campaign("third"), { code: "conflict", applied: "no" });
  const lease = await client.lock("a").tryAcquire();
  assert.ok(lease);
  await lease.release();
});

test("services", async () => {
  const client = newClient();
  const service = client.service("web", LONG);
  await client.variable("web/settings").set(1);
  const [own, nested] = [
    await service.register("here"),
    await client.service("web/eu", LONG).register("there"),
  ];
  const changes = service.watch();
  assert.deepEqual([await next(changes), await service.addresses()], [["here"], ["here"]]);
  await own.leave();
  assert.deepEqual(await next(changes), []);
  await nested.leave();
});

test("topics", async () => {
  const topic = newClient().topic("a");
  await topic.publish("dropped", { retentionCount: 2 });
  const offset = await topic.publish("b");
  await topic.publish("c", { retentionAgeMs: 3_600_000 });
  const messages = topic.subscribe({ offset: 0 });
  assert.deepEqual(await next(messages), { value: "b", offset, missed: 1 });
  assert.deepEqual(await next(messages), { value: "c", offset: offset + 1, missed: 0 });
  await assert.rejects(next(topic.subscribe({ signal: AbortSignal.timeout(200) })), { code: "aborted" });
});

test("rate limits", async (t) => {
  stretch(t, GRACE_MS);
  const limit = newClient().rateLimit("a", { limit: 3, perMs: 86_400_000 });
  await limit.acquire({ cost: 2 });
  assert.deepEqual([await limit.tryAcquire(), await limit.tryAcquire()], [true, false]);
  await assert.rejects(limit.acquire({ signal: AbortSignal.timeout(200) }), {
    code: "aborted",
    applied: "no",
  });
});

test("a worker retries a failed job, and returns its job on shutdown", async () => {
  const reported: string[] = [];
  const client = newClient(({ message }) => reported.push(message));
  const queue = client.queue<string>("jobs", LONG);
  for (const value of ["plain", "fails"]) await queue.put(value, { deduplicationKey: value });
  assert.equal(await queue.put("duplicate", { deduplicationKey: "plain" }), false);
  const stop = new AbortController();
  await queue.work(async (job) => {
    if (job.value === "interrupted") stop.abort();
    job.signal.throwIfAborted();
    // The first transaction is refused, which leaves the job claimed.
    const conditions = job.deliveries === 1 ? [{ name: "unset", revision: 1 }] : [];
    const set = [{ name: "reason", value: job.lastFailure?.message ?? "" }];
    if (job.value === "fails")
      await job.ack({ conditions, set, put: [{ name: "jobs", value: "interrupted" }] });
  }, stop);
  const reason = await client.variable<string>("reason").get();
  assert.match(reason ?? "", /^transaction: conditions\[0\]/);
  assert.deepEqual(reported, [`a job in jobs failed: ${reason ?? ""}`]);
  const job = await queue.claim();
  await job.ack();
  assert.deepEqual([job.value, job.deliveries, await queue.size()], ["interrupted", 1, 0]);
});

test("durations may have fractions", async () => {
  const client = newClient();
  const [ttlMs, delayMs] = [600_000.5, 0.4371];
  const queue = client.queue("jobs", { ttlMs });
  await queue.put(1, { delayMs, deduplicationKey: "a", deduplicationWindowMs: 0.5 });
  await (await queue.claim()).nack({ delayMs });
  await client.variable("a").set(1, { ttlMs });
  await client.topic("a").publish(1, { retentionAgeMs: ttlMs });
  await client.rateLimit("a", { limit: 1, perMs: ttlMs }).acquire();
  await client.transaction({
    add: [{ name: "a", delta: 0.5, ttlMs }],
    put: [{ name: "jobs", value: 1, delayMs }],
  });
  assert.equal(await client.variable("a").get(), 1.5);
});

test("concurrent writes whose first responses are lost take effect once", async () => {
  const seen = new Set<string>();
  const counter = new Client({
    namespace: randomUUID(),
    async fetch(url, init) {
      const response = await fetch(url, init);
      const request = JSON.stringify([init.headers, init.body]);
      if (seen.has(request)) return response;
      seen.add(request);
      await response.text();
      throw new Error("lost");
    },
  }).variable("a");
  const sums = await Promise.all(Array.from({ length: 50 }, () => counter.add()));
  assert.deepEqual([new Set(sums).size, await counter.get()], [50, 50]);
});
