/**
 * Sends calls to the gateways, and retries them.
 *
 * Invariants:
 *   1. All attempts of a call have the same idempotency key and body, so the call takes effect at most once.
 *   2. No attempt starts after the cluster may have forgotten the key, unless the call is `persistent`.
 *   3. An error's `applied` covers every attempt, not only the last.
 */
import { randomUUID } from "node:crypto";
import { hasCode, isTemporary, messageOf, RaftcoordError } from "./errors.js";
import { type Abortable, onAbort, sleep } from "./signals.js";

export const WAIT_MS = 15_000; // per request; a longer wait takes several requests
const CLEANUP_MS = 10_000; // for releases and cancellations, which outlive the caller's signal
const RETRY_MS = 40_000; // the cluster remembers a key for 60 s, and the last attempt needs time to arrive
const RESPONSE_MS = 10_000; // a gateway waits up to 8 s for a leader
const REPORT_MS = 5_000; // longer than a failover
const PAUSE_MS_MAX = 1000;
// The cluster stores these refusals under the key, so they prove that no earlier attempt took effect.
const STORED_REFUSALS = ["conflict", "held", "empty", "full", "rate_limited", "wrong_type", "overflow"];

export type Body = Record<string, unknown>;

interface CallOptions extends Abortable {
  /** The idempotency key. A call without a key must have no effect. */
  key?: string;
  /** Retry through an outage of any length. Only for calls that may safely take effect again. */
  persistent?: boolean;
  /** The time limit of the next attempt. */
  attemptMs?: () => number;
}

export class Transport {
  #current = 0; // the index of the gateway that a new call tries first
  readonly #headers: Headers; // not a property, or `console.log(job)` would print the token

  constructor(
    /** The gateways' base URLs, which end with a slash. */
    private readonly urls: URL[],
    private readonly query: string,
    headers: Headers,
    /** The client name that others see for this client's leases. */
    readonly holder: string,
    private readonly onError: (error: Error) => void,
  ) {
    this.#headers = headers;
  }

  /** Reports a failure that no caller can receive. */
  report(what: string, cause: unknown): void {
    this.onError(new Error(`${what}: ${messageOf(cause)}`, { cause }));
  }

  async write<T>(route: string, body: Body, signal?: AbortSignal): Promise<T> {
    return this.call<T>(route, body, { signal, key: randomUUID() });
  }

  /** Returns the response body, and `sentAt`: when the successful attempt was sent. */
  async call<T>(route: string, body: Body, options: CallOptions): Promise<T & { sentAt: number }> {
    const { signal, key, persistent } = options;
    const attemptMs = options.attemptMs ?? (() => Number(body.wait_ms ?? 0) + RESPONSE_MS);
    const text = JSON.stringify(body, refuseNonFinite);
    const startedAt = performance.now();
    let reportAt: number | undefined;
    let applied: RaftcoordError["applied"] = "no";
    // Each call goes through the URLs on its own, so that other calls cannot keep it on a dead gateway.
    const first = this.#current;
    for (let gateway = first, pauseMs = 25; !signal?.aborted;) {
      const sentAt = performance.now();
      const outcome = await this.#attempt(gateway, route, text, attemptMs(), options);
      const hasResponded = !(outcome instanceof RaftcoordError && isTemporary(outcome));
      if (hasResponded && gateway !== first) this.#current = gateway;
      if (!(outcome instanceof RaftcoordError)) return { ...(outcome as T), sentAt };
      if (key !== undefined && outcome.applied === "unknown") applied = "unknown";
      outcome.applied = hasCode(outcome, ...STORED_REFUSALS) ? "no" : applied;
      if (!isTemporary(outcome)) throw outcome;
      if (signal?.aborted) break;
      gateway = (gateway + 1) % this.urls.length;
      if (gateway === first) {
        await sleep(Math.min(pauseMs, attemptMs() / 2) * (0.5 + Math.random() / 2), signal);
        pauseMs = Math.min(2 * pauseMs, PAUSE_MS_MAX);
      }
      const now = performance.now();
      if (!persistent && now > startedAt + RETRY_MS) throw outcome; // invariant 2
      if (persistent && now > (reportAt ??= now + REPORT_MS)) {
        this.report("still retrying", outcome);
        reportAt = now + RETRY_MS;
      }
    }
    throw new RaftcoordError("aborted", `${route}: the call was aborted`, applied, { cause: signal.reason });
  }

  /** Withdraws a call. If the call took effect first, `cancelled` is false, and a grant's `lease` is given. */
  async cancel(route: string, request: Body, key: string): Promise<{ cancelled: boolean; lease?: string }> {
    return this.cleanUp("wait/cancel", { route, request }, key);
  }

  /** Makes a call that must not delay a shutdown for long, even if one gateway hangs. */
  async cleanUp<T>(route: string, body: Body, key: string = randomUUID()): Promise<T> {
    const signal = AbortSignal.timeout(CLEANUP_MS);
    return this.call<T>(route, body, { key, signal, attemptMs: () => CLEANUP_MS / 3 }).catch(
      (error: unknown) => {
        if (!hasCode(error, "aborted")) throw error;
        throw new RaftcoordError("unavailable", `${route}: no response in ${CLEANUP_MS} ms`, error.applied);
      },
    );
  }

  /** Makes a write that waits while the gateway responds with `notReady`, and withdraws it on abort. */
  async writeWhenReady<T>(route: string, body: Body, notReady: string, signal?: AbortSignal): Promise<T> {
    // The caller may modify its value meanwhile, and a cancellation with another body would miss the write.
    body = JSON.parse(JSON.stringify(body, refuseNonFinite)) as Body;
    for (let waitMs = 0; ; waitMs = WAIT_MS) {
      const [request, key, startedAt] = [{ ...body, wait_ms: waitMs }, randomUUID(), performance.now()];
      try {
        return await this.call<T>(route, request, { key, signal });
      } catch (error) {
        if (hasCode(error, "aborted") && error.applied === "unknown") {
          const outcome = await this.cancel(route, request, key).catch(() => undefined);
          if (!outcome || performance.now() > startedAt + RETRY_MS) throw error; // invariant 2
          // The write came first, so fetch its stored response.
          if (!outcome.cancelled)
            return this.cleanUp<T>(route, request, key).catch(() => Promise.reject(error));
          error.applied = "no";
        }
        if (!hasCode(error, notReady)) throw error;
        await sleep(Math.max((error.retryAfterMs ?? 0) - WAIT_MS / 2, 0), signal);
      }
    }
  }

  /** Sends one request. Returns the response body, or the error. */
  async #attempt(gateway: number, route: string, body: string, limitMs: number, options: CallOptions) {
    const url = new URL(`v1/${route}${this.query}`, this.urls[gateway]);
    const headers = new Headers(this.#headers);
    if (options.key !== undefined) headers.set("Idempotency-Key", options.key);
    const attempt = new AbortController();
    const timer = setTimeout(() => attempt.abort(new Error("the request timed out")), limitMs);
    const unsubscribe = onAbort(options.signal, () => attempt.abort());
    try {
      const response = await fetch(url, {
        method: "POST",
        headers,
        body,
        redirect: "manual",
        signal: attempt.signal,
      });
      return response.status === 200 ? await response.json() : await errorOf(route, response);
    } catch (error) {
      const cause = error instanceof Error ? (error.cause ?? error) : error;
      const wasNotSent = ["ECONNREFUSED", "ENOTFOUND"].includes((cause as { code?: string }).code ?? "");
      const message = `${route}: no response from ${url.origin}: ${messageOf(cause)}`;
      return new RaftcoordError("unavailable", message, wasNotSent ? "no" : "unknown", { cause });
    } finally {
      clearTimeout(timer);
      unsubscribe();
    }
  }
}

async function errorOf(route: string, response: Response): Promise<RaftcoordError> {
  type ErrorBody = { error?: string; message?: string; applied?: "no" | "unknown"; retry_after_ms?: number };
  const body = (await response.json().catch(() => null)) as ErrorBody | null;
  if (body?.error && body.applied) {
    return new RaftcoordError(
      body.error,
      `${route}: ${body.message ?? ""}`,
      body.applied,
      {},
      body.retry_after_ms,
    );
  }
  const { status, url } = response; // a proxy responded, or the body was cut off
  const code = status >= 500 || [408, 409, 410, 429].includes(status) ? "unavailable" : "bad_response";
  return new RaftcoordError(code, `${route}: HTTP status ${status} from ${new URL(url).origin}`, "unknown");
}

function refuseNonFinite(_key: string, value: unknown): unknown {
  if (typeof value !== "number" || Number.isFinite(value)) return value;
  throw new TypeError(`cannot send ${value}: JSON would turn it into null`);
}

/** Converts options to request fields, such as `ttlMs` to `ttl_ms`. Values are left alone. */
export function toFields(options: object): Body {
  const entries = Object.entries(options).filter(([name]) => name !== "signal");
  return Object.fromEntries(
    entries.map(([name, value]) => [name.replace(/[A-Z]/g, "_$&").toLowerCase(), value]),
  );
}
