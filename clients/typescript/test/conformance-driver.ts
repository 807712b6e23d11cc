/** A remote control for the client, which the conformance suite in `tests/conformance` drives through stdin. */
import { once } from "node:events";
import { writeSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { Client, type Lease, RaftcoordError } from "../src/index.js";

interface Command {
  id: number;
  op: string;
  name: string;
  prefix: string;
  value: unknown;
  group: string;
  kind: "lock" | "semaphore" | "election" | "service";
  target: number;
  under?: number;
  ttl_ms: number;
  max_leases: number;
  limit: number;
  per_ms: number;
}

const client = new Client({ tokenFile: process.env.RAFTCOORD_TOKEN_FILE });
const running = new Map<number, AbortController>();
const leases = new Map<number, Lease>();

function emit(id: number, event: string, fields: object): void {
  writeSync(1, `${JSON.stringify({ id, event, ...fields })}\n`);
}

async function aborted(...signals: AbortSignal[]): Promise<void> {
  if (!signals.some((signal) => signal.aborted))
    await Promise.race(signals.map((signal) => once(signal, "abort")));
}

async function hold(
  { id, kind, name, value, ttl_ms: ttlMs, max_leases: maxLeases }: Command,
  signal: AbortSignal,
) {
  if (kind === "service") {
    const registration = await client.service(name, { ttlMs }).register(value, { signal });
    emit(id, "held", {});
    await aborted(signal);
    emit(id, "ended", { lost: false });
    await registration.leave().catch(console.error);
    return;
  }
  const lease = await {
    lock: () => client.lock(name, { ttlMs }).acquire({ signal }),
    semaphore: () => client.semaphore(name, { ttlMs, maxLeases }).acquire({ signal }),
    election: () => client.election(name, { ttlMs }).campaign(value, { signal }),
  }[kind]();
  leases.set(id, lease);
  emit(id, "held", { fencing_token: lease.fencingToken });
  await aborted(signal, lease.signal);
  emit(id, "ended", { lost: lease.signal.aborted });
  await lease.release().catch(console.error);
}

async function work({ id, name, ttl_ms: ttlMs }: Command, signal: AbortSignal) {
  const queue = client.queue<{ counter: string; fail?: string; block?: boolean }>(name, { ttlMs });
  await queue.work(
    async (job) => {
      const { value, deliveries } = job;
      emit(id, "job", { value, deliveries });
      if (value.fail && deliveries === 1) throw new Error(value.fail);
      if (value.block) {
        await aborted(job.signal);
        job.signal.throwIfAborted();
      }
      await job.ack({ add: [{ name: value.counter, delta: 1 }] });
    },
    { signal },
  );
}

async function processJobs({ id, name, ttl_ms: ttlMs }: Command, signal: AbortSignal) {
  await client.queue<{ duration_ms: number; fail?: string }>(name, { ttlMs }).work(
    async ({ value, group, deliveries }) => {
      emit(id, "started", { value, group });
      await setTimeout(value.duration_ms);
      if (value.fail && deliveries === 1) throw new Error(value.fail);
      emit(id, "finished", { value });
    },
    { signal },
  );
}

const operations: Record<string, (command: Command, signal: AbortSignal) => Promise<unknown>> = {
  hold,
  work,
  process: processJobs,
  get: ({ name }, signal) => client.variable(name).get({ signal }),
  add: ({ name }, signal) => client.variable(name).add(1, { signal }),
  leader: ({ name }, signal) => client.election(name).leader({ signal }),
  instances: ({ name }, signal) => client.service(name).addresses({ signal }),
  permit: ({ name, limit, per_ms: perMs }, signal) =>
    client.rateLimit(name, { limit, perMs }).acquire({ signal }),
  async put({ name, value }, signal) {
    await client.queue(name).put(value, { signal });
  },
  async put_grouped({ name, value, group }, signal) {
    await client.queue(name).put(value, { group, signal });
  },
  async put_order({ name }, signal) {
    const order = {
      id: "00000000-0000-0000-0000-000000000007",
      at: new Date(Date.UTC(2024, 4, 1, 12, 0, 0, 250)),
      total: 19.9,
      counts: { 42: 2 },
    };
    await client.queue(name).put(order, { signal });
  },
  async publish({ name, value }, signal) {
    await client.topic(name).publish(value, { signal });
  },
  async set({ name, value, under }, signal) {
    const lease = under === undefined ? undefined : leases.get(under);
    if (lease) await lease.transaction({ set: [{ name, value }] }, { signal });
    else await client.variable(name).set(value, { signal });
  },
  async watch({ id, prefix }, signal) {
    for await (const values of client.watchPrefix(prefix, { signal })) {
      emit(id, "values", { values: Object.fromEntries(values) });
    }
  },
  async subscribe({ id, name }, signal) {
    for await (const { value } of client.topic(name).subscribe({ offset: 0, signal }))
      emit(id, "message", { value });
  },
};

async function run(command: Command): Promise<void> {
  const operation = operations[command.op];
  if (!operation) throw new Error(`unknown operation: ${command.op}`);
  const controller = new AbortController();
  running.set(command.id, controller);
  try {
    emit(command.id, "done", { result: (await operation(command, controller.signal)) ?? null });
  } catch (error) {
    if (!(error instanceof RaftcoordError)) throw error;
    const { code, applied, message } = error;
    emit(command.id, "failed", { code: code === "aborted" ? "cancelled" : code, applied, message });
  } finally {
    running.delete(command.id);
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line) as Command;
  if (command.op === "cancel") running.get(command.target)?.abort();
  else void run(command);
}
process.exit();
