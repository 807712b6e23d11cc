// Calls the HTTP API with safe retries, for lock.mjs and watch.mjs. Needs Node 18 or later, and no packages.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const GATEWAY_URL = process.env.GATEWAY_URL ?? "http://127.0.0.1:7403";
const TOKEN = process.env.RAFTCOORD_TOKEN ?? "";
const TEMPORARY = [408, 500, 502, 503, 504];
const RETRY_FOR_MS = 40_000; // the cluster remembers an idempotency key for 60 s

// Retries with one idempotency key, so that the call takes effect at most once. The result also has
// `sentAt`, the time of the last attempt, which is where `valid_ms` starts. Errors have the API's `code`.
export async function call(route, body) {
  const headers = { Authorization: `Bearer ${TOKEN}`, "Idempotency-Key": randomUUID() };
  const giveUpAt = performance.now() + RETRY_FOR_MS;
  for (;;) {
    const sentAt = performance.now();
    try {
      return { ...(await post(route, headers, body)), sentAt };
    } catch (error) {
      const isTemporary = !error.status || TEMPORARY.includes(error.status) || error.code === "limit_reached";
      if (!isTemporary || performance.now() > giveUpAt) throw error;
      await sleep(250);
    }
  }
}

async function post(route, headers, body) {
  const signal = AbortSignal.timeout((body.wait_ms ?? 0) + 10_000);
  const request = { method: "POST", headers, body: JSON.stringify(body), signal };
  const response = await fetch(`${GATEWAY_URL}/v1/${route}`, request);
  if (response.ok) return response.json();
  const { error, message } = await response.json().catch(() => ({})); // a load balancer's errors are not JSON
  throw Object.assign(new Error(`${route}: ${message}`), { status: response.status, code: error });
}
