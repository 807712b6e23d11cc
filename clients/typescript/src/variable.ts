import { hasCode } from "./errors.js";
import type { Abortable } from "./signals.js";
import { type Body, POLL_MS, toFields, type Transport } from "./transport.js";

/** A variable's value and revision. An unset variable has the value undefined and revision 0. */
export interface Versioned<T> {
  value: T | undefined;
  revision: number;
}

export interface SetOptions {
  /** Delete the variable after this time. */
  ttlMs?: number;
}

/** A replicated JSON value. Reads are linearizable: they see every acknowledged write. */
export class Variable<T> {
  /** @internal */
  constructor(
    private readonly transport: Transport,
    readonly name: string,
  ) {}

  /** Returns the value, or undefined if the variable is unset. */
  async get(options: Abortable = {}): Promise<T | undefined> {
    return (await this.getVersioned(options)).value;
  }

  async getVersioned({ signal }: Abortable = {}): Promise<Versioned<T>> {
    return versioned(
      await this.transport.call<Versioned<T>>("variable/get", { name: this.name }, { signal }),
    );
  }

  /** Sets the value, and returns the new revision. */
  async set(value: T, options: SetOptions & Abortable = {}): Promise<number> {
    return (await this.#write<Versioned<T>>("variable/set", { value }, options)).revision;
  }

  /** Sets the value if the variable has `expectedRevision`, where 0 means unset. Returns whether it did. */
  async compareAndSet(
    expectedRevision: number,
    value: T,
    options: SetOptions & Abortable = {},
  ): Promise<boolean> {
    try {
      await this.#write("variable/compare-and-set", { expected_revision: expectedRevision, value }, options);
      return true;
    } catch (error) {
      if (hasCode(error, "conflict")) return false;
      throw error;
    }
  }

  /** Adds to the number, and returns the sum. `ttlMs` applies only if the variable was unset. */
  async add(delta: number | bigint = 1, options: SetOptions & Abortable = {}): Promise<number> {
    return (await this.#write<{ value: number }>("variable/add", { delta }, options)).value;
  }

  /** Unsets the variable, and returns whether it was set. */
  async delete(options: Abortable = {}): Promise<boolean> {
    return (await this.#write<{ deleted: boolean }>("variable/delete", {}, options)).deleted;
  }

  /** Yields the variable: now, and after each change. A slow reader skips intermediate values. */
  async *watch({ signal }: Abortable = {}): AsyncGenerator<Versioned<T>> {
    const [{ name }, options] = [this, { signal, persistent: true }];
    let state = await this.transport.call<Versioned<T>>("variable/get", { name }, options);
    yield versioned(state);
    for (;;) {
      try {
        const request = { name, revision: state.revision, wait_ms: POLL_MS };
        state = await this.transport.call<Versioned<T>>("variable/watch", request, options);
        yield versioned(state);
      } catch (error) {
        if (!hasCode(error, "unchanged")) throw error;
      }
    }
  }

  async #write<R>(route: string, fields: Body, options: SetOptions & Abortable): Promise<R> {
    return this.transport.write<R>(
      route,
      { name: this.name, ...fields, ...toFields(options) },
      options.signal,
    );
  }
}

function versioned<T>({ value, revision }: Versioned<T>): Versioned<T> {
  return { value: revision ? value : undefined, revision };
}

interface Named<T> {
  name: string;
  value: T;
  revision: number;
}

/** Returns the variables under a prefix, and the revision from which to watch them. */
export async function list<T>(
  transport: Transport,
  prefix: string,
  options: Abortable & { persistent?: boolean },
) {
  type Page = { variables: Named<T>[]; revision: number; next_after: string | null };
  const values = new Map<string, T>();
  let revision: number | undefined;
  let after: string | null = null;
  do {
    const page: Page = await transport.call<Page>("prefix/list", { prefix, after }, options);
    for (const { name, value } of page.variables) values.set(name, value);
    revision ??= page.revision; // the first page's, so that a watch gets the changes during the listing
    after = page.next_after;
  } while (after !== null);
  return { values, revision };
}

export async function* watchPrefix<T>(transport: Transport, prefix: string, signal: AbortSignal | undefined) {
  type Changes = { changes: Named<T>[]; revision: number };
  const options = { signal, persistent: true };
  for (;;) {
    const listing = await list<T>(transport, prefix, options);
    const { values } = listing;
    yield new Map(values);
    try {
      for (let { revision } = listing; ;) {
        const news = await transport.call<Changes>(
          "prefix/watch",
          { prefix, revision, wait_ms: POLL_MS },
          options,
        );
        for (const change of news.changes) {
          if (change.revision) values.set(change.name, change.value);
          else values.delete(change.name);
        }
        revision = news.revision;
        if (news.changes.length) yield new Map(values);
      }
    } catch (error) {
      if (!hasCode(error, "revision_too_old")) throw error;
    }
  }
}
