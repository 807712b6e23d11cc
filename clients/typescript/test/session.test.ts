/** Numbered writes, against a scripted server. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "../src/index.js";
import { after, drop, hang, ok, pauses, refuse, serveAll } from "./scripted-server.js";

const opened = (session: string) => ok({ session, ttl_ms: 60_000 });

/** What identifies each request: "open", its `once`, or "key". */
function identities({ requests }: Awaited<ReturnType<typeof serveAll>>) {
  return requests.map(({ route, key, body }) =>
    key ? "key" : route === "session/open" ? "open" : body.once,
  );
}

test("concurrent first writes share one session, and send the values that they were given", async (t) => {
  const server = await serveAll(t, opened("S"), ok(), ok(), ok(), ok());
  const [variable, value] = [server.client.variable("a"), { count: 1 }];
  const writes = [1, 2, 3].map(() => variable.set(value));
  value.count++;
  await Promise.all(writes);
  await server.client.queue("a").put(1);
  assert.deepEqual(identities(server).sort(), ["S.1.0", "S.2.0", "S.3.0", "S.4.3", "open"]);
  assert.deepEqual(server.requests[1]?.body.value, { count: 1 });
});

test("a retry keeps its number, and only finished or abandoned writes are acknowledged", async (t) => {
  const stop = new AbortController();
  const server = await serveAll(t, opened("S"), hang, drop, ok(), ok(), ok());
  const variable = server.client.variable("a");
  const stuck = variable.add(1, stop);
  await server.received(2);
  await variable.add();
  await variable.add();
  stop.abort();
  await assert.rejects(stuck, { code: "aborted", applied: "unknown" });
  await variable.add();
  assert.deepEqual(identities(server), ["open", "S.1.0", "S.2.0", "S.2.0", "S.3.0", "S.4.3"]);
});

test("a write takes over the opening of the session from an aborted write", async (t) => {
  const stop = new AbortController();
  const server = await serveAll(
    t,
    after(() => stop.abort(), hang),
    opened("S"),
    ok(),
  );
  const variable = server.client.variable("a");
  const [first, second] = [variable.add(1, stop), variable.add()];
  await assert.rejects(first, { code: "aborted", applied: "no" });
  await second;
  assert.deepEqual(identities(server), ["open", "open", "S.1.0"]);
});

test("writes that wait for a session in an outage fail together", async (t) => {
  const server = await serveAll(t, after(pauses(t)(60_000), drop), opened("S"), ok());
  const writes = [1, 2, 3].map(() => server.client.variable("a").add());
  await Promise.all(writes.map((write) => assert.rejects(write, { code: "unavailable", applied: "no" })));
  assert.deepEqual(identities(server), ["open"]);
});

test("after not_found, writes use keys for 10 s", async (t) => {
  const server = await serveAll(
    t,
    refuse("not_found"),
    ok(),
    after(pauses(t)(10_000), ok()),
    opened("S"),
    ok(),
  );
  for (let count = 0; count < 3; count++) await server.client.variable("a").add();
  assert.deepEqual(identities(server), ["open", "key", "key", "open", "S.1.0"]);
});

test("a cluster that needs an upgrade fails the write with the remedy, and no key is tried", async (t) => {
  const refusal = refuse("upgrade_needed", "no", "run `raftcoord upgrade`");
  const server = await serveAll(t, refusal, opened("S"), ok());
  const expected = { code: "upgrade_needed", applied: "no", message: /raftcoord upgrade/ };
  await assert.rejects(server.client.variable("a").add(), expected);
  await server.client.variable("a").add();
  assert.deepEqual(identities(server), ["open", "open", "S.1.0"]);
});

test("a write whose session is lost has an unknown outcome, and the next write opens another", async (t) => {
  const server = await serveAll(t, opened("S"), refuse("session_lost", "unknown"), opened("T"), ok());
  await assert.rejects(server.client.variable("a").add(), { code: "outcome_unknown", applied: "unknown" });
  await server.client.variable("a").add();
  assert.deepEqual(identities(server), ["open", "S.1.0", "open", "T.1.0"]);
});

test("writes and stored refusals extend a session, and an idle session is replaced", async (t) => {
  const pause = pauses(t)(8000);
  const server = await serveAll(t, opened("S"), ok(), refuse("conflict"), ok(), ok(), opened("T"), ok());
  for (const idle of [1, 1, 1, 2, 0]) {
    await server.client.variable("a").compareAndSet(0, 1);
    for (let count = 0; count < idle; count++) pause();
  }
  assert.deepEqual(identities(server), ["open", "S.1.0", "S.2.1", "S.3.2", "S.4.3", "open", "T.1.0"]);
});

test("the client changes sessions before a stuck write fills one, and that write stays", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const sent: string[] = [];
  const sessions = ["S", "T"];
  let respondToFirst: (() => void) | undefined;
  const variable = new Client({
    urls: ["http://127.0.0.1:1"],
    async fetch(_, { body }) {
      const { once } = JSON.parse(body as string) as { once?: string };
      if (once && sent.push(once) === 1) {
        await new Promise<void>((resolve) => (respondToFirst = resolve));
        return new Response("", { status: 502 });
      }
      const text = once ? "{}" : JSON.stringify({ session: sessions.shift(), ttl_ms: 60_000 });
      return { status: 200, text: () => Promise.resolve(text) };
    },
  }).variable("a");
  const stuck = variable.add();
  for (let count = 0; count < 50_000; count++) await variable.add();
  t.mock.timers.reset();
  respondToFirst?.();
  await stuck;
  assert.deepEqual(sent.slice(-3), ["S.50000.0", "T.1.0", "S.1.0"]);
});
