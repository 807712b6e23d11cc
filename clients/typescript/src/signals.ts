import { setMaxListeners } from "node:events";

/** How long an aborted call may take to leave its wait queue, or to release its lease. */
export const GRACE_MS = 900;

export interface Abortable {
  /** Ends the call with the error code `aborted`. Use `AbortSignal.timeout` for a time limit. */
  signal?: AbortSignal | undefined;
}

/**
 * Calls `listener` once the signal has aborted, and returns a function that unsubscribes.
 * `AbortSignal.any` cannot unsubscribe, so on Node 20 it leaks memory for as long as the signal lives.
 */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (signal?.aborted) listener();
  else if (signal) {
    setMaxListeners(0, signal); // any number of calls may share one signal
    signal.addEventListener("abort", listener, { once: true });
  }
  return () => signal?.removeEventListener("abort", listener);
}

/** Resolves after `ms`, or as soon as the signal aborts. */
export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  let timer: NodeJS.Timeout | undefined;
  let unsubscribe: (() => void) | undefined;
  await new Promise<void>((resolve) => {
    timer = setTimeout(resolve, Math.min(ms, 2 ** 31 - 1)); // a longer timer would fire immediately
    unsubscribe = onAbort(signal, resolve);
  });
  clearTimeout(timer);
  unsubscribe?.();
}

/** Awaits `work`, but returns undefined `graceMs` after the signal aborts. `work` then goes on in the background. */
export async function untilAborted<T>(
  work: Promise<T>,
  signal: AbortSignal | undefined,
  graceMs: number,
): Promise<T | undefined> {
  let timer: NodeJS.Timeout | undefined;
  let unsubscribe: (() => void) | undefined;
  try {
    return await new Promise<T | undefined>((resolve, reject) => {
      work.then(resolve, reject);
      unsubscribe = onAbort(signal, () => (timer = setTimeout(resolve, graceMs, undefined)));
    });
  } finally {
    clearTimeout(timer);
    unsubscribe?.();
  }
}
