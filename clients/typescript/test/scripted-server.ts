/** A server that responds as a test tells it to. */
import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { Client } from "../src/index.js";

export type Step = (response: ServerResponse) => unknown;

export const ok =
  (body: object = {}): Step =>
  (response) =>
    response.end(JSON.stringify(body));
export const refuse =
  (error: string, applied = "no", message = error): Step =>
  (response) =>
    response.writeHead(409).end(JSON.stringify({ error, message, applied }));
export const html =
  (status: number): Step =>
  (response) =>
    response.writeHead(status).end("<html>");
export const drop: Step = (response) => response.destroy();
export const hang: Step = () => undefined;
export const grant = (fields: object = {}) =>
  ok({ lease: "L", fencing_token: 7, valid_ms: 600_000, ...fields });
/** Runs `action` when the request has arrived, before the response. */
export const after =
  (action: () => void, step: Step): Step =>
  (response) => {
    action();
    step(response);
  };

/** A step whose response the test sends later. */
export function held() {
  const responses: ServerResponse[] = [];
  const step: Step = (response) => responses.push(response);
  return { step, respond: (reply: Step) => responses.splice(0).forEach(reply) };
}

/** Like `serveAll`, but refuses `session/open` as a proxy may, so that writes use keys. */
export async function serve(t: TestContext, ...steps: Step[]) {
  return start(t, steps, "session/open");
}

/** Starts a server that responds to each request with the next step, and to any further request not at all. */
export async function serveAll(t: TestContext, ...steps: Step[]) {
  return start(t, steps);
}

async function start(t: TestContext, steps: Step[], unknownRoute?: string) {
  const requests: { route: string; key: unknown; body: Record<string, unknown> }[] = [];
  const server = createServer((request, response) => {
    void json(request).then((body) => {
      const route = (request.url ?? "").replace("/v1/", "");
      if (route === unknownRoute) return void refuse("not_found")(response);
      requests.push({
        route,
        key: request.headers["idempotency-key"],
        body: body as Record<string, unknown>,
      });
      steps.shift()?.(response);
      server.emit("recorded");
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
  const received = async (count: number) => {
    while (requests.length < count) await once(server, "recorded");
  };
  return { client, url, received, requests, reported, routes, keys };
}

/** Returns a function that moves the monotonic clock forward without firing timers, as a pause does. */
export function pauses(t: TestContext) {
  const now = performance.now.bind(performance);
  let offsetMs = 0;
  t.mock.method(performance, "now", () => now() + offsetMs);
  return (ms: number) => () => void (offsetMs += ms);
}

/** Stretches the timers of this length, so that a slow machine cannot make them fire. */
export function stretch(t: TestContext, stretchedMs: number): void {
  const real = setTimeout;
  t.mock.method(globalThis, "setTimeout", (run: (value: unknown) => void, ms: number, value: unknown) =>
    real(run, ms === stretchedMs ? 600_000 : ms, value),
  );
}
