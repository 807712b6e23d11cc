// The TypeScript client's CPU per call, beside bare `node:http`. README.md has the command.
// The contenders take turns, and the result is the median of the per-round ratios, because a machine's speed drifts.
import { Agent, request } from "node:http";
import { Client } from "../clients/typescript/build/src/index.js";

const ROUNDS = 7;
const CALLS = 2000;
const VALUE = "x".repeat(256);

const { hostname, port } = new URL(process.env.RAFTCOORD_HTTP_URLS);
const agent = new Agent({ keepAlive: true });

function bareRead() {
  const headers = { "Content-Type": "application/json" };
  return new Promise((resolve, reject) => {
    request({ hostname, port, agent, headers, method: "POST", path: "/v1/variable/get" }, (response) => {
      let text = "";
      response.setEncoding("utf8").on("data", (chunk) => (text += chunk));
      response.on("end", () =>
        response.statusCode === 200 ? resolve(JSON.parse(text)) : reject(Error(text)),
      );
    })
      .on("error", reject)
      .end(JSON.stringify({ name: "key" }));
  });
}

const variable = new Client().variable("key");
const viaFetch = new Client({ fetch }).variable("key");
const contenders = {
  "read, bare node:http": bareRead,
  read: () => variable.get(),
  "read with a deadline": () => variable.get({ signal: AbortSignal.timeout(60_000) }),
  "read, supplied fetch": () => viaFetch.get(),
  write: () => variable.set(VALUE),
};

async function cpuUs(call, callers) {
  const before = process.cpuUsage();
  const caller = async () => {
    for (let count = 0; count < CALLS / callers; count++) await call();
  };
  await Promise.all(Array.from({ length: callers }, caller));
  const { user, system } = process.cpuUsage(before);
  return (user + system) / CALLS;
}

const median = (values) => values.toSorted((a, b) => a - b)[values.length >> 1];

await variable.set(VALUE);
for (const callers of [1, 40]) {
  const rounds = [];
  for (let round = 0; round <= ROUNDS; round++) {
    const costs = [];
    for (const call of Object.values(contenders)) costs.push(await cpuUs(call, callers));
    if (round) rounds.push(costs); // the first round warms up
  }
  console.log(
    `Node ${process.version}, concurrency ${callers}: client CPU per call, and its ratio to the first row`,
  );
  for (const [index, name] of Object.keys(contenders).entries()) {
    const us = median(rounds.map((costs) => costs[index]));
    const ratio = median(rounds.map((costs) => costs[index] / costs[0]));
    console.log(`  ${name.padEnd(22)} ${us.toFixed(0).padStart(5)} µs  ${ratio.toFixed(2)}`);
  }
}
