/**
 * Sends one HTTP request.
 *
 * Node's `fetch` spends most of its time on web streams, so requests go directly to the undici dispatcher that
 * it would use. A proxy or TLS settings from `setGlobalDispatcher` therefore still apply.
 */
import { onAbort } from "./signals.js";

const DISPATCHER = Symbol.for("undici.globalDispatcher.1"); // the number is the version of the interface below

export type Fetch = (url: string, init: RequestInit) => Promise<Pick<Response, "status" | "text">>;

export interface HttpRequest {
  origin: string;
  path: string;
  method: "POST";
  headers: Record<string, string>;
  body: string;
}

export interface Reply {
  status: number;
  text: string;
}

interface Dispatcher {
  dispatch(
    request: HttpRequest,
    handler: {
      onConnect(abort: (reason: Error) => void): void;
      onHeaders(status: number): boolean;
      onData(chunk: Buffer): boolean;
      onComplete(): void;
      onError(error: Error): void;
    },
  ): void;
}

/** Starts a request, which later settles through a callback. Returns a function that aborts it. */
type Start = (resolve: (reply: Reply) => void, reject: (error: unknown) => void) => (reason: Error) => void;

/** Returns the response. Throws if the connection fails, `limitMs` passes or the signal aborts. */
export async function send(
  request: HttpRequest,
  limitMs: number,
  signal: AbortSignal | undefined,
  suppliedFetch: Fetch | undefined,
): Promise<Reply> {
  const dispatcher = suppliedFetch ? undefined : dispatcherOfFetch();
  const start = dispatcher ? viaDispatcher(dispatcher, request) : viaFetch(suppliedFetch ?? fetch, request);
  let timer: NodeJS.Timeout | undefined;
  let unsubscribe: (() => void) | undefined;
  try {
    return await new Promise((resolve, reject) => {
      const abort = start(resolve, reject);
      const giveUp = (why: string) => {
        const reason = new Error(why);
        reject(reason);
        abort(reason);
      };
      timer = setTimeout(giveUp, Math.ceil(limitMs), "the request timed out");
      unsubscribe = onAbort(signal, () => giveUp("the request was aborted"));
    });
  } finally {
    clearTimeout(timer);
    unsubscribe?.();
  }
}

let inspected: { fetch: unknown; isNodes: boolean } | undefined;

/** Returns undefined if the global `fetch` is not Node's own: a mock, a tracing wrapper or another runtime's. */
function dispatcherOfFetch(): Dispatcher | undefined {
  if (inspected?.fetch !== fetch) {
    inspected = { fetch, isNodes: /internal\/deps\/undici|lazyUndici/.test(String(fetch)) };
    new Headers(); // makes Node load undici
  }
  return inspected.isNodes ? (globalThis as { [DISPATCHER]?: Dispatcher })[DISPATCHER] : undefined;
}

function viaDispatcher(dispatcher: Dispatcher, request: HttpRequest): Start {
  return (resolve, reject) => {
    const chunks: Buffer[] = [];
    let status = 0;
    let abort: ((reason: Error) => void) | undefined;
    let abortReason: Error | undefined;
    dispatcher.dispatch(request, {
      onConnect(abortRequest) {
        abort = abortRequest;
        if (abortReason) abort(abortReason);
      },
      onHeaders(statusCode) {
        status = statusCode;
        return true;
      },
      onData(chunk) {
        chunks.push(chunk);
        return true;
      },
      onComplete: () => resolve({ status, text: Buffer.concat(chunks).toString() }),
      onError: reject,
    });
    return (reason) => {
      abortReason = reason;
      abort?.(reason);
    };
  };
}

function viaFetch(fetch: Fetch, { origin, path, ...init }: HttpRequest): Start {
  return (resolve, reject) => {
    const controller = new AbortController();
    fetch(origin + path, { ...init, redirect: "manual", signal: controller.signal })
      .then(async (response) => resolve({ status: response.status, text: await response.text() }))
      .catch(reject);
    return (reason) => controller.abort(reason);
  };
}
