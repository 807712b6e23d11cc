/** Values keep their data through a real gateway, or are refused. */
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { Client } from "../src/index.js";

const ID = 1234567890123456789n;

/** `other` stands for a client in another language: it sends the text "ID" as a 64-bit integer. */
function newClients() {
  const namespace = randomUUID();
  const other = new Client({
    namespace,
    fetch: (url, init) => fetch(url, { ...init, body: (init.body as string).replaceAll('"ID"', `${ID}`) }),
  });
  return { client: new Client({ namespace }), other };
}

test("a value that JSON would change is refused, and nothing is written", async () => {
  const { client } = newClients();
  const lossy: unknown[] = [
    new Map([["a", 1]]),
    runInNewContext("new Map([['a', 1]])"),
    Object.assign(new Set([1]), { label: "a" }),
    new WeakMap(),
    new ArrayBuffer(1),
    new DataView(new ArrayBuffer(1)),
    new Uint8Array(1),
    Promise.resolve(1),
    Object.assign(new Error("a"), { code: 1 }),
    /a/,
    new Blob(["a"]),
    new URLSearchParams("a=1"),
    [1].values(),
    new Date(NaN),
    Infinity,
    Symbol("a"),
    Date.now,
  ];
  for (const value of lossy) {
    await assert.rejects(client.variable("a").set(value), TypeError);
    await assert.rejects(client.queue("a").put({ nested: [value] }), TypeError);
    await assert.rejects(client.transaction({ put: [{ name: "a", value: { value } }] }), TypeError);
  }
  assert.deepEqual([await client.variable("a").get(), await client.queue("a").size()], [undefined, 0]);
});

test("ordinary values are stored as JSON has them", async () => {
  class Order {
    id = 7;
    describe = () => `order ${this.id}`;
    readonly [Symbol.toStringTag] = "Order";
  }
  const basket = Object.assign(new Map([["a", 1]]), { toJSON: () => ({ a: 1 }) });
  const value = [
    new Date(0),
    Buffer.from("a"),
    new Order(),
    basket,
    Object.create(null),
    { none: undefined },
  ];
  const variable = newClients().client.variable("a");
  await variable.set(value);
  assert.deepEqual(await variable.get(), JSON.parse(JSON.stringify(value)));
});

test("floats, digits in strings and the large numbers that Node wrote can be read", async () => {
  const variable = newClients().client.variable<unknown[]>("a");
  const exact = [1e300, 0.12345678901234568, Number.MAX_SAFE_INTEGER, `\\"[${ID},`];
  await variable.set([1799140031123000000, ...exact]);
  assert.deepEqual(await variable.get(), [1799140031123000000n, ...exact]);
});

test("an integer above 2^53 is never rounded", async () => {
  const { client, other } = newClients();
  await other.transaction({
    set: [{ name: "a", value: { id: "ID" } }],
    put: [{ name: "jobs", value: "ID" }],
  });
  const [variable, counter, jobs] = [client.variable("a"), client.variable("count"), client.queue("jobs")];
  await counter.add(Number.MAX_SAFE_INTEGER);
  assert.deepEqual(await variable.get(), { id: ID });
  const job = await jobs.claim();
  await job.ack({ set: [{ name: "a", value: [job.value, -ID] }] });
  assert.deepEqual([await variable.get(), await counter.add(2n)], [[ID, -ID], 2n ** 53n + 1n]);
});
