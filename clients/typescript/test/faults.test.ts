/** The client's response to faults, against a scripted server. */
import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import { test, type TestContext } from "node:test";
import { inspect } from "node:util";
import { Client, type RaftcoordError } from "../src/index.js";

type Step = (response: ServerResponse) => unknown;

const ok =
  (body: object = {}): Step =>
  (response) =>
    response.end(JSON.stringify(body));
const refuse =
  (error: string, applied = "no"): Step =>
  (response) =>
    response.writeHead(409).end(JSON.stringify({ error, message: error, applied }));
const html =
  (status: number): Step =>
  (response) =>
    response.writeHead(status).end("<html>");
const drop: Step = (response) => response.destroy();
const hang: Step = () => undefined;
const grant = (fields: object = {}) => ok({ lease: "L", fencing_token: 7, valid_ms: 600_000, ...fields });
/** Runs `action` when the request has arrived, before the response. */
const after =
  (action: () => void, step: Step): Step =>
  (response) => {
    action();
    step(response);
  };

/** Starts a server that responds to each request with the next step, and to any further request not at all. */
async function serve(t: TestContext, ...steps: Step[]) {
  const requests: { route: string; key: unknown; body: Record<string, unknown> }[] = [];
  const server = createServer((request, response) => {
    void json(request).then((body) => {
      const route = (request.url ?? "").replace("/v1/", "");
      requests.push({
        route,
        key: request.headers["idempotency-key"],
        body: body as Record<string, unknown>,
      });
      steps.shift()?.(response);
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const reported: string[] = [];
  const client = new Client({ urls: [url], onError: ({ message }) => reported.push(message) });
  const routes = () => requests.map(({ route }) => route);
  /** For each request, the index of the first request with the same key. */
  const keys = () => requests.map(({ key }) => requests.findIndex((first) => first.key === key));
  return { client, url, requests, reported, routes, keys };
}

/** Returns a function that moves the monotonic clock forward without firing timers, as a pause does. */
function pauses(t: TestContext) {
  const now = performance.now.bind(performance);
  let offsetMs = 0;
  t.mock.method(performance, "now", () => now() + offsetMs);
  return (ms: number) => () => void (offsetMs += ms);
}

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
  let respondToAck = (): unknown => undefined;
  const held: Step = (response) => (respondToAck = () => ok()(response));
  const renewal = after(() => respondToAck(), grant());
  const { client, routes } = await serve(t, grant({ valid_ms: 12_000 }), held, renewal);
  await (await client.queue("a").claim()).ack();
  assert.deepEqual(routes(), ["queue/claim", "claim/ack", "lease/renew"]);
});
