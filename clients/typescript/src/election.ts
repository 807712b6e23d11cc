import { hasCode, isTemporary, RaftcoordError } from "./errors.js";
import { acquire, Lease, type LeaseOptions } from "./lease.js";
import type { Abortable } from "./signals.js";
import { toFields, type Transport } from "./transport.js";
import { Variable } from "./variable.js";

/** The lease of an elected leader. Lead until its signal aborts, and release it to resign. */
export class Leadership<T> extends Lease {
  /** Publishes a new value without another election. */
  async announce(value: T, { signal }: Abortable = {}): Promise<void> {
    await this.write("election/announce", { value }, signal);
  }
}

/** Elects one leader, and publishes its value in the variable that has the election's name. */
export class Election<T> {
  /** @internal */
  constructor(
    private readonly transport: Transport,
    readonly name: string,
    private readonly options: LeaseOptions,
  ) {}

  /** Campaigns, runs `lead` once elected, and resigns. Otherwise like `Lock.run`. */
  async run<R>(
    value: T,
    lead: (leadership: Leadership<T>) => R | Promise<R>,
    { signal }: Abortable = {},
  ): Promise<R> {
    return (await this.campaign(value, { signal })).run(lead, signal);
  }

  /**
   * Waits until this client is the leader and has published `value`, such as its address. Throws `conflict`
   * if the election's variable is used for something else.
   */
  async campaign(value: T, { signal }: Abortable = {}): Promise<Leadership<T>> {
    const fields = { name: this.name, ...toFields(this.options) };
    for (;;) {
      const grant = await acquire(this.transport, "lock/acquire", fields, { signal, wait: "in order" });
      const leadership = new Leadership<T>(this.transport, grant);
      try {
        await leadership.announce(value, { signal });
        if (!leadership.signal.aborted) return leadership;
      } catch (error) {
        if (!hasCode(error, "lease_lost") && !isTemporary(error)) {
          const isReleased = await leadership.finish(signal);
          if (error instanceof RaftcoordError) error.applied = isReleased ? "no" : "unknown";
          throw error;
        }
      }
      await leadership.finish(signal);
    }
  }

  /** Returns the leader's value, or undefined if no leader has published one. */
  async leader({ signal }: Abortable = {}): Promise<T | undefined> {
    const leader = await this.transport.call<{ value: T | null }>(
      "election/leader",
      { name: this.name },
      { signal },
    );
    return leader.value ?? undefined;
  }

  /** Yields the leader's value, or undefined while there is no leader: now, and after each change. */
  async *observe(options: Abortable = {}): AsyncGenerator<T | undefined> {
    for await (const { value } of new Variable<T>(this.transport, this.name).watch(options)) yield value;
  }
}
