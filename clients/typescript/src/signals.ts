/** How long an aborted call may take to leave its wait queue, or to release its lease. */
export const GRACE_MS = 900;

export interface Abortable {
  /** Ends the call with the error code `aborted`. Use `AbortSignal.timeout` for a time limit. */
  signal?: AbortSignal | undefined;
}

/**
 * Calls `listener` once the signal has aborted, and returns a function that unsubscribes.
 * `AbortSignal.any` cannot unsubscribe, so a listener left on its result leaks for as long as the signal lives.
 */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (signal?.aborted) listener();
  else signal?.addEventListener("abort", listener, { once: true });
  return () => signal?.removeEventListener("abort", listener);
}

/** Resolves after `ms`, or as soon as the signal aborts. */
export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<undefined>();
  const wake = () => resolve(undefined);
  const timer = setTimeout(wake, Math.min(ms, 2 ** 31 - 1)); // a longer timer would fire immediately
  const unsubscribe = onAbort(signal, wake);
  await promise;
  clearTimeout(timer);
  unsubscribe();
}

/** Awaits `work`, but returns undefined `graceMs` after the signal aborts. `work` then goes on in the background. */
export async function untilAborted<T>(
  work: Promise<T>,
  signal: AbortSignal | undefined,
  graceMs: number,
): Promise<T | undefined> {
  const { promise, resolve, reject } = Promise.withResolvers<T | undefined>();
  work.then(resolve, reject);
  let timer: NodeJS.Timeout | undefined;
  const unsubscribe = onAbort(signal, () => (timer = setTimeout(resolve, graceMs, undefined)));
  try {
    return await promise;
  } finally {
    clearTimeout(timer);
    unsubscribe();
  }
}
