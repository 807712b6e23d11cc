import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { acquire, type GrantOptions, Lease, type LeaseOptions } from "./lease.js";
import { type Abortable, sleep } from "./signals.js";
import { toFields, type Transport } from "./transport.js";
import { list, watchPrefix } from "./variable.js";

const INSTANCE_ID = /^[0-9a-f]{32}$/; // other names under the prefix are variables or nested services
const RETRY_PAUSE_MS = 1000;

/** A registered address. It keeps Node running until `leave` is called. */
export interface Registration {
  /** Removes the address. If that fails for 10 s, it throws, and the address expires. */
  leave(): Promise<void>;
  /** Calls `leave` at the end of an `await using` block. */
  [Symbol.asyncDispose](): Promise<void>;
}

/** A registry of the addresses of a service's live instances. */
export class Service<T> {
  /** @internal */
  constructor(
    private readonly transport: Transport,
    readonly name: string,
    private readonly options: LeaseOptions,
  ) {}

  /** Adds an address. If its lease is lost in an outage, the address is registered again in the background. */
  async register(address: T, { signal }: Abortable = {}): Promise<Registration> {
    const name = `${this.name}/${randomBytes(16).toString("hex")}`;
    const fields = { name, value: address, ...toFields(this.options) };
    const register = async (options: GrantOptions) =>
      new Lease(this.transport, await acquire(this.transport, "variable/set-ephemeral", fields, options));
    const leaving = new AbortController();
    const left = this.#stayRegistered(await register({ signal }), register, leaving.signal);
    const leave = async () => {
      leaving.abort();
      await left;
    };
    return { leave, [Symbol.asyncDispose]: leave };
  }

  /** Returns the addresses of all registered instances. */
  async addresses({ signal }: Abortable = {}): Promise<T[]> {
    return this.#addressesIn((await list<T>(this.transport, `${this.name}/`, { signal })).values);
  }

  /** Yields the addresses of all registered instances: now, and after each change. */
  async *watch({ signal }: Abortable = {}): AsyncGenerator<T[]> {
    for await (const values of watchPrefix<T>(this.transport, `${this.name}/`, signal)) {
      yield this.#addressesIn(values);
    }
  }

  async #stayRegistered(
    lease: Lease,
    register: (options: GrantOptions) => Promise<Lease>,
    leaving: AbortSignal,
  ) {
    for (;;) {
      await lease.guard(async ({ signal }) => {
        if (!signal.aborted) await once(signal, "abort");
      }, leaving);
      if (leaving.aborted) return lease.release();
      this.transport.report(`registering with the service ${this.name} again`, lease.signal.reason);
      lease = await register({ signal: leaving }).catch(async (error: unknown) => {
        if (!leaving.aborted)
          this.transport.report(`could not register with the service ${this.name}`, error);
        await sleep(RETRY_PAUSE_MS, leaving);
        return lease;
      });
    }
  }

  #addressesIn(values: Map<string, T>): T[] {
    const instances = [...values].filter(([name]) => INSTANCE_ID.test(name.slice(this.name.length + 1)));
    return instances.map(([, address]) => address);
  }
}
