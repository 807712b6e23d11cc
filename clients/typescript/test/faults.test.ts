/** The client's response to faults, against a scripted server. */
import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { syncBuiltinESMExports } from "node:module";
import os from "node:os";
import { test } from "node:test";
import { inspect } from "node:util";
import { Client, type RaftcoordError } from "../src/index.js";
import { GRACE_MS } from "../src/signals.js";
import { FIRST_READ_MS } from "../src/transport.js";
import {
  after,
  drop,
  grant,
  hang,
  held,
  html,
  ok,
  pauses,
  refuse,
  serve,
  serveAll,
  stretch,
  type Step,
} from "./scripted-server.js";

test("a write is retried under one key, and the next write gets another", async (t) => {
  const sum = ok({ value: 1 });
  const { client, keys } = await serve(t, drop, html(502), refuse("limit_reached"), sum, sum);
  assert.equal(await client.variable("a").add(), 1);
  await client.variable("a").add();
  assert.deepEqual(keys(), [0, 0, 0, 0, 4]);
});

test("the client moves to the next gateway, and stays there", async (t) => {
  const [bad, good] = [await serve(t, drop), await serve(t, ok(), ok())];
  const variable = new Client({ urls: [bad.url, `${good.url}/`] }).variable("a");
  await variable.set(1);
  await variable.set(2);
  assert.deepEqual([bad.requests.length, good.routes()], [1, ["variable/set", "variable/set"]]);
});

for (const [name, steps, code, applied] of [
  ["a refusal", [refuse("unavailable"), refuse("store_full")], "store_full", "no"],
  ["a refusal after a lost response", [drop, refuse("unauthenticated")], "unauthenticated", "unknown"],
  ["a stored refusal after a lost response", [drop, refuse("overflow")], "overflow", "no"],
  ["a proxy's refusal", [html(413)], "bad_response", "unknown"],
] as const) {
  test(`applied is "${applied}" for ${name}`, async (t) => {
    const { client } = await serve(t, ...steps);
    await assert.rejects(client.variable("a").add(), { name: "RaftcoordError", code, applied });
  });
}

test("a write is not retried once the cluster may have forgotten its key", async (t) => {
  const { client, requests } = await serve(t, after(pauses(t)(60_000), drop), ok());
  await assert.rejects(client.variable("a").add(), { code: "unavailable", applied: "unknown" });
  assert.equal(requests.length, 1);
});

test("a watch outlasts an outage, and reports it", async (t) => {
  const outage = after(pauses(t)(60_000), drop);
  const { client, reported } = await serve(t, outage, outage, ok({ value: 1, revision: 2 }));
  assert.deepEqual((await client.variable("a").watch().next()).value, { value: 1, revision: 2 });
  assert.match(reported.join(), /^still retrying: variable\/get: no response from/);
});

test("an aborted signal sends nothing, and finished calls leave no listeners", async (t) => {
  const { client, requests } = await serve(t, drop, ok());
  const aborted = { code: "aborted", applied: "no", cause: "stop" };
  await assert.rejects(client.lock("a").acquire({ signal: AbortSignal.abort("stop") }), aborted);
  assert.equal(requests.length, 0);
  const { signal } = new AbortController();
  await client.variable("a").set(1, { signal });
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});

test("values that JSON would change, and invalid URLs, are refused", async (t) => {
  const { client } = await serve(t);
  await assert.rejects(client.variable("a").set({ ratio: NaN }), TypeError);
  for (const urls of [[], ["localhost:7403"], ["http://user:password@localhost"]]) {
    assert.throws(() => new Client({ urls }), TypeError);
  }
});

test("a requeue that is refused halfway does not claim to have had no effect", async (t) => {
  const { client } = await serve(t, refuse("full", "unknown"));
  await assert.rejects(client.queue("a").requeueGroup("anna"), { code: "full", applied: "unknown" });
});

test("a wait keeps its key while it is queued, and takes a new key after a refusal", async (t) => {
  const { client, keys } = await serve(t, refuse("waiting", "unknown"), refuse("held"), grant(), ok());
  assert.equal(await client.lock("a").run((lease) => lease.fencingToken), 7);
  assert.deepEqual(keys(), [0, 0, 2, 3]);
});

for (const [kind, route] of [
  ["lock", "lease/release"],
  ["queue", "claim/return"],
] as const) {
  test(`an aborted wait for a ${kind} gives back a grant that came first`, async (t) => {
    stretch(t, GRACE_MS);
    const stop = new AbortController();
    const late = ok({ cancelled: false, lease: "L" });
    const server = await serve(
      t,
      after(() => stop.abort(), hang),
      drop,
      late,
      refuse("lease_lost"),
    );
    const { client, requests } = server;
    const waiting = kind === "lock" ? client.lock("a").acquire(stop) : client.queue("a").claim(stop);
    await assert.rejects(waiting, { code: "aborted", applied: "no" });
    assert.deepEqual(server.routes().slice(1), ["wait/cancel", "wait/cancel", route]);
    assert.deepEqual(server.keys(), [0, 0, 0, 3]);
    assert.deepEqual(requests[1]?.body, { route: requests[0]?.route, request: requests[0]?.body });
  });
}

test("a wait that cannot be withdrawn has an unknown outcome", async (t) => {
  const steps = [refuse("waiting", "unknown"), refuse("unauthenticated"), refuse("unauthenticated")];
  const { client, reported } = await serve(t, ...steps);
  await assert.rejects(client.lock("a").acquire(), { code: "unauthenticated", applied: "unknown" });
  assert.match(reported.join(), /^could not withdraw lock\/acquire/);
});

test("an aborted put succeeds if it took effect first", async (t) => {
  stretch(t, GRACE_MS);
  const stop = new AbortController();
  const steps = [
    refuse("full"),
    after(() => stop.abort(), hang),
    ok({ cancelled: false }),
    ok({ enqueued: true }),
  ];
  const { client, keys } = await serve(t, ...steps);
  assert.equal(await client.queue("a").put(1, { signal: stop.signal }), true);
  assert.deepEqual(keys(), [0, 1, 1, 1]);
});

test("a grant that arrives after its expiry is requested again", async (t) => {
  const { client, keys } = await serve(
    t,
    after(pauses(t)(600_000), grant()),
    grant({ fencing_token: 8 }),
    ok(),
  );
  assert.equal(await client.lock("a").run((lease) => lease.fencingToken), 8);
  assert.deepEqual(keys(), [0, 0, 2]);
});

test("a lease ends before its expiry, even if no timer could fire", async (t) => {
  const pause = pauses(t)(590_000);
  const { client, routes } = await serve(t, grant(), ok());
  await assert.rejects(client.lock("a").run(pause), { code: "lease_lost" });
  assert.deepEqual(routes(), ["lock/acquire", "lease/release"]);
});

for (const [name, step, message] of [
  ["is refused", refuse("lease_lost"), /its renewal was refused/],
  ["gets no response", hang, /not renewed in time/],
] as const) {
  test(`a lease's signal aborts if its renewal ${name}`, async (t) => {
    const pause = pauses(t);
    // The response takes all but a few seconds of the lease.
    const { client } = await serve(t, after(pause(596_000), grant()), step);
    const { signal } = await client.lock("a").acquire();
    await once(signal, "abort");
    assert.match((signal.reason as RaftcoordError).message, message);
  });
}

test("a lost registration is repeated under the same name", async (t) => {
  stretch(t, GRACE_MS);
  const again = new AbortController();
  const steps = [grant({ valid_ms: 4000 }), refuse("lease_lost"), refuse("store_full")];
  const waiting = after(() => again.abort(), hang);
  const server = await serve(t, ...steps, waiting, ok({ cancelled: true }), refuse("lease_lost"));
  const registration = await server.client.service("web").register("here");
  await once(again.signal, "abort");
  await registration.leave();
  assert.deepEqual(server.requests[3]?.body, server.requests[0]?.body);
  assert.deepEqual(server.routes().slice(4), ["wait/cancel", "lease/release"]);
});

test("a prefix watch starts from the first page, and lists again after a gap", async (t) => {
  const page = (name: string, revision: number, next_after: string | null) =>
    ok({ variables: [{ name, value: 1, revision: 1 }], revision, next_after });
  const steps = [
    page("a/1", 5, "a/1"),
    page("a/2", 6, null),
    refuse("revision_too_old"),
    page("a/3", 9, null),
  ];
  const { client, requests } = await serve(t, ...steps);
  const seen = [];
  for await (const values of client.watchPrefix("a/")) if (seen.push([...values.keys()]) === 2) break;
  assert.deepEqual(seen, [["a/1", "a/2"], ["a/3"]]);
  assert.equal(requests[2]?.body.revision, 5);
});

for (const sendReason of [undefined, false]) {
  test(`a worker reports a handler's error, with sendReason ${String(sendReason)}`, async (t) => {
    const { client, requests, reported } = await serve(t, grant(), ok(), refuse("permission_denied"));
    const working = client
      .queue("jobs")
      .work(() => Promise.reject(new Error("no \ud800 file")), { sendReason });
    await assert.rejects(working, { code: "permission_denied" });
    assert.equal(requests[1]?.route, "claim/nack");
    assert.equal(requests[1].body.reason, sendReason === false ? undefined : "no \ufffd file");
    assert.deepEqual(reported, ["a job in jobs failed: no \ud800 file"]);
  });
}

test("the token appears neither in a logged job nor in an error", async (t) => {
  const { url } = await serve(t, grant(), ok());
  const job = await new Client({ urls: [url], token: "s3cret\n" }).queue("a").claim();
  await job.release();
  assert.doesNotMatch(inspect(job), /s3cret/);
  assert.throws(
    () => new Client({ urls: [url], token: "s3cret\nsecond line" }),
    (error) => error instanceof TypeError && !error.message.includes("s3cret"),
  );
});

test("a put is repeated and withdrawn with the value that it was given", async (t) => {
  stretch(t, GRACE_MS);
  const [stop, value] = [new AbortController(), { count: 1 }];
  const steps = [refuse("full"), after(() => stop.abort(), hang), ok({ cancelled: true })];
  const { client, requests } = await serve(t, ...steps);
  const put = client.queue("a").put(value, { signal: stop.signal });
  value.count++;
  await assert.rejects(put, { code: "aborted", applied: "no" });
  assert.deepEqual(requests[1]?.body.value, { count: 1 });
  assert.deepEqual(requests[2]?.body.request, requests[1].body);
});

test("a worker's ack does not overtake a transaction that its handler did not await", async (t) => {
  const { client, routes } = await serve(t, grant(), ok(), ok());
  const stop = new AbortController();
  let acked: Promise<void> | undefined;
  await client.queue("a").work((job) => {
    acked = job.ack({ put: [{ name: "results", value: 1 }] });
    stop.abort();
  }, stop);
  await acked;
  assert.deepEqual(routes(), ["queue/claim", "transaction"]);
});

test("a claim is renewed while its ack gets no response", async (t) => {
  const ack = held();
  const renewal = after(() => ack.respond(ok()), grant());
  const { client, routes } = await serve(t, grant({ valid_ms: 12_000 }), ack.step, renewal);
  await (await client.queue("a").claim()).ack();
  assert.deepEqual(routes(), ["queue/claim", "claim/ack", "lease/renew"]);
});

test("the default name is the whole hostname and the process id", async (t) => {
  const host = "checkout-worker-7d9f8b6c5d-x2k4p.eu-central-1.compute.internal";
  const hostname = t.mock.method(os, "hostname", () => host);
  syncBuiltinESMExports();
  const { client, requests } = await serve(t, refuse("held"));
  hostname.mock.restore();
  syncBuiltinESMExports();
  await client.lock("a").tryAcquire();
  assert.equal(requests[0]?.body.holder, `${host}:${process.pid}`);
});

for (const [name, call] of Object.entries({
  read: (client: Client, signal: AbortSignal) => client.variable("a").get({ signal }),
  write: (client: Client, signal: AbortSignal) => client.variable("a").add(1, { signal }),
  subscription: (client: Client, signal: AbortSignal) =>
    client.topic("a").subscribe({ offset: 0, signal }).next(),
})) {
  test(`a ${name} whose deadline passes at a hung gateway sends the next call elsewhere`, async (t) => {
    const stop = new AbortController();
    const [hung, good] = [
      await serveAll(
        t,
        after(() => stop.abort(), hang),
      ),
      await serve(t, ok()),
    ];
    const client = new Client({ urls: [hung.url, good.url] });
    await assert.rejects(call(client, stop.signal), { code: "aborted" });
    await client.variable("a").get();
    assert.deepEqual([hung.requests.length, good.routes()], [1, ["variable/get"]]);
  });
}

test("the client stays at a gateway that responds to other calls, or that was asked to wait", async (t) => {
  stretch(t, FIRST_READ_MS);
  const [slow, watch] = [new AbortController(), new AbortController()];
  const steps = [hang, ok(), ok({ revision: 1 }), after(() => watch.abort(), hang), ok()];
  const [first, second] = [await serve(t, ...steps), await serve(t, ok(), ok(), ok())];
  const variable = new Client({ urls: [first.url, second.url] }).variable("a");
  const slowRead = variable.get(slow);
  await first.received(1);
  await variable.get();
  slow.abort();
  await assert.rejects(slowRead, { code: "aborted" });
  const changes = variable.watch(watch);
  await changes.next();
  await assert.rejects(changes.next(), { code: "aborted" });
  await variable.get();
  assert.deepEqual(second.routes(), []);
});

test("a subscription leaves a hung gateway after one short poll", async (t) => {
  const page = (...messages: string[]) => ok({ messages, next_offset: messages.length, missed: 0 });
  const [hung, good] = [await serve(t, page(), hang), await serve(t, page("news"))];
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const message = new Client({ urls: [hung.url, good.url] }).topic("a").subscribe({ offset: 0 }).next();
  await hung.received(2);
  t.mock.timers.tick(7000);
  assert.deepEqual((await message).value, { value: "news", offset: 0, missed: 0 });
  t.mock.timers.reset();
});

for (const [name, call] of Object.entries({
  put: (client: Client, signal: AbortSignal) => client.queue("a").put(1, { signal }),
  permit: (client: Client, signal: AbortSignal) =>
    client.rateLimit("a", { limit: 1, perMs: 1 }).acquire({ signal }),
})) {
  for (const cancelled of [true, false]) {
    test(`an aborted ${name} that never waited reports that it was ${cancelled ? "withdrawn" : "applied"}`, async (t) => {
      stretch(t, GRACE_MS);
      const stop = new AbortController();
      const steps = [after(() => stop.abort(), hang), ok({ cancelled }), ok({ enqueued: true })];
      const { client, requests } = await serveAll(t, ok({ session: "S", ttl_ms: 60_000 }), ...steps);
      const outcome = call(client, stop.signal);
      await (cancelled ? assert.rejects(outcome, { code: "aborted", applied: "no" }) : outcome);
      const numbers = requests.slice(1).map(({ body }) => body.once);
      assert.deepEqual(numbers, cancelled ? ["S.1.0", "S.2.0"] : ["S.1.0", "S.2.0", "S.1.0"]);
      assert.deepEqual([requests[2]?.key, requests[2]?.body.request], [undefined, requests[1]?.body]);
    });
  }

  test(`an aborted ${name} that never waited is withdrawn under its key`, async (t) => {
    stretch(t, GRACE_MS);
    const stop = new AbortController();
    const steps = [after(() => stop.abort(), hang), ok({ cancelled: true })];
    const { client, keys } = await serve(t, ...steps);
    await assert.rejects(call(client, stop.signal), { code: "aborted", applied: "no" });
    assert.deepEqual(keys(), [0, 0]);
  });
}

test("only the first tryAcquire in an outage awaits its withdrawal", async (t) => {
  const cancel = held();
  let stop = new AbortController();
  const aborted = after(() => stop.abort(), hang);
  const steps = [
    aborted,
    cancel.step,
    aborted,
    cancel.step,
    ok({ size: 0 }),
    aborted,
    ok({ cancelled: true }),
  ];
  const { client, received } = await serve(t, ...steps);
  const attempt = (applied: string) =>
    assert.rejects(client.lock("a").tryAcquire((stop = new AbortController())), { applied });
  stretch(t, GRACE_MS / 2); // the withdrawals' first attempts
  await attempt("unknown");
  await received(2);
  stretch(t, GRACE_MS);
  await attempt("unknown");
  await received(4);
  cancel.respond(ok({ cancelled: true }));
  await client.queue("a").size();
  await attempt("no");
});

for (const method of ["acquire", "tryAcquire"] as const) {
  test(`an aborted ${method} in an outage is withdrawn in the background`, async (t) => {
    const [stop, cancel] = [new AbortController(), held()];
    const { client, routes, received } = await serve(
      t,
      after(() => stop.abort(), hang),
      cancel.step,
      ok(),
    );
    await assert.rejects(client.lock("a")[method](stop), { code: "aborted", applied: "unknown" });
    await received(2);
    cancel.respond(ok({ cancelled: false, lease: "L" }));
    await received(3);
    assert.deepEqual(routes(), ["lock/acquire", "wait/cancel", "lease/release"]);
  });
}

test("an aborted put that waited, run or campaign does not await a cleanup that hangs", async (t) => {
  const cleanup = held();
  const check = async (
    call: (client: Client, stop: AbortController) => Promise<unknown>,
    first: Step,
    ...rest: Step[]
  ) => {
    const stop = new AbortController();
    const steps = rest.map((step) => after(() => stop.abort(), step));
    const { client, reported, received, requests } = await serve(t, first, ...steps, cleanup.step);
    const outcome = await call(client, stop).catch((error: unknown) => (error as RaftcoordError).applied);
    await received(steps.length + 2);
    assert.deepEqual([requests.length, reported], [steps.length + 2, []]); // the cleanup's first attempt is open
    cleanup.respond(ok({ cancelled: true }));
    return outcome;
  };
  assert.equal(
    await check((client, { signal }) => client.queue("a").put(1, { signal }), refuse("full"), hang),
    "unknown",
  );
  assert.equal(
    await check((client, stop) => client.election("a").campaign(1, stop), grant(), hang),
    "unknown",
  );
  assert.equal(
    await check((client, stop) => client.lock("a").run(() => stop.abort(), stop), grant()),
    undefined,
  );
});

test("a renewal waits behind at most 16 of the lease's transactions", async (t) => {
  const [first, stop, value] = [held(), new AbortController(), { count: 1 }];
  const steps = [grant({ valid_ms: 6000 }), ...Array<Step>(16).fill(first.step), grant(), ok(), ok()];
  const { client, requests, routes, received } = await serve(t, ...steps);
  const lease = await client.lock("a").acquire();
  const changes = { set: [{ name: "a", value }] };
  const transactions = Array.from({ length: 17 }, () => lease.transaction(changes));
  const queued = lease.transaction(changes, stop);
  value.count++;
  stop.abort();
  await assert.rejects(queued, { code: "aborted", applied: "no" });
  await received(18);
  first.respond(ok());
  await Promise.all(transactions);
  await lease.release();
  assert.deepEqual(routes().slice(16), ["transaction", "lease/renew", "transaction", "lease/release"]);
  assert.deepEqual(requests[18]?.body.set, [{ name: "a", value: { count: 1 } }]);
});

for (const code of ["lease_lost", "limit_reached"]) {
  test(`a leader whose full lease is refused with ${code} stops leading, and resigns`, async (t) => {
    const full = "this lease has had its 100,000 transactions and claim renewals: end it, and get a new one";
    const { client, routes } = await serve(t, grant(), ok(), refuse(code, "no", full), ok());
    const leading = client.election("a").run(1, async (leadership) => {
      await assert.rejects(leadership.transaction({}), { code });
      assert.ok(leadership.signal.aborted);
    });
    await assert.rejects(leading, { code: "lease_lost" });
    assert.deepEqual(routes().slice(2), ["transaction", "lease/release"]);
  });
}
