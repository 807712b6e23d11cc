// Submits a job and waits for a result, with types that are generated from the OpenAPI document.
//
//   npm install && npm run types && npm run build && node producer.js
import { randomUUID } from "node:crypto";
import createClient from "openapi-fetch";
import type { components, paths } from "./api.js";

// Without `satisfies`, a misspelled optional field would compile, and only the gateway would refuse it.
type Schemas = components["schemas"];

const api = createClient<paths>({
  baseUrl: process.env.GATEWAY_URL ?? "http://127.0.0.1:7403",
  headers: { Authorization: `Bearer ${process.env.RAFTCOORD_TOKEN ?? ""}` },
});

const put = await api.POST("/v1/queue/put", {
  params: { header: { "Idempotency-Key": randomUUID() } },
  body: { name: "jobs", value: "hello", priority: 1 } satisfies Schemas["QueuePut"],
});
if (put.error) throw new Error(`${put.error.message} (applied: ${put.error.applied})`);

const claim = await api.POST("/v1/queue/claim", {
  body: { name: "results", wait_ms: 50_000 } satisfies Schemas["QueueClaim"],
});
if (claim.error) throw new Error(claim.error.message);
console.log(`${claim.data.value}, delivery ${claim.data.deliveries}`);

const ack = await api.POST("/v1/claim/ack", { body: { lease: claim.data.lease } });
if (ack.error) throw new Error(ack.error.message);
