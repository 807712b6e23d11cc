import { onAbort } from "./signals.js";

/** Limits concurrency within this process. Waiters are served in arrival order. */
export class Slots {
  readonly #waiters = new Set<() => void>();

  constructor(private free: number) {}

  /** Waits for a slot. Returns false if the signal aborts first. */
  async take(signal: AbortSignal | undefined): Promise<boolean> {
    if (this.free) {
      this.free--;
      return true;
    }
    const { promise, resolve } = Promise.withResolvers<boolean>();
    const waiter = () => resolve(true);
    this.#waiters.add(waiter);
    const unsubscribe = onAbort(signal, () => {
      this.#waiters.delete(waiter);
      resolve(false);
    });
    const isTaken = await promise;
    unsubscribe();
    return isTaken;
  }

  give(): void {
    const [waiter] = this.#waiters;
    if (!waiter) this.free++;
    else if (this.#waiters.delete(waiter)) waiter();
  }
}
