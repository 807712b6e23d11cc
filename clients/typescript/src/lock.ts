import { hasCode } from "./errors.js";
import { acquire, Lease } from "./lease.js";
import type { Abortable } from "./signals.js";
import type { Body, Transport } from "./transport.js";

/** A lock or a semaphore. Waiters are served in arrival order. It is not reentrant. */
export class Lock {
  /** @internal */
  constructor(
    private readonly transport: Transport,
    private readonly route: string,
    private readonly fields: Body,
  ) {}

  /**
   * Waits for a lease, runs `work`, and releases the lease. `signal` aborts both the wait and the lease's
   * signal. Throws `lease_lost` if the lease was lost before `work` finished.
   */
  async run<R>(work: (lease: Lease) => R | Promise<R>, { signal }: Abortable = {}): Promise<R> {
    return (await this.acquire({ signal })).run(work, signal);
  }

  /** Waits for a lease, which you must release or bind with `await using`. `signal` aborts only the wait. */
  async acquire({ signal }: Abortable = {}): Promise<Lease> {
    const grant = await acquire(this.transport, this.route, this.fields, { signal, wait: "in order" });
    return new Lease(this.transport, grant);
  }

  /** Like `acquire`, but returns undefined instead of waiting. */
  async tryAcquire({ signal }: Abortable = {}): Promise<Lease | undefined> {
    try {
      return new Lease(this.transport, await acquire(this.transport, this.route, this.fields, { signal }));
    } catch (error) {
      if (hasCode(error, "held")) return undefined;
      throw error;
    }
  }
}
