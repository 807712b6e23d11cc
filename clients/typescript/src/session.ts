/**
 * Numbers a client's writes, so that the cluster deduplicates them without a session for each.
 *
 * Invariants:
 *   1. A sequence number is acknowledged only once its write will never be retried.
 *   2. A new write starts only in a session that outlives the write's retries, and that has capacity left.
 */

// Half of the responses that a session stores. One stuck write keeps the cluster from discarding later ones.
const UNACKNOWLEDGED_MAX = 50_000;

/** It holds nothing and needs no renewals: each write extends it, and it expires when it is idle. */
export class Session {
  #last = 0;
  readonly #unfinished = new Set<number>(); // in ascending order

  constructor(
    private readonly id: string,
    private readonly ttlMs: number,
    /** When the latest request that extended the session was sent. */
    private extendedAt: number,
  ) {}

  /** Invariant 2. */
  get isUsable(): boolean {
    const isFresh = performance.now() < this.extendedAt + this.ttlMs / 4;
    return isFresh && this.#last - this.#acknowledged < UNACKNOWLEDGED_MAX;
  }

  /** Numbers a write. Returns its sequence number, and the request's `once` field. */
  begin(): { sequence: number; once: string } {
    const sequence = ++this.#last;
    this.#unfinished.add(sequence);
    return { sequence, once: `${this.id}.${sequence}.${this.#acknowledged}` };
  }

  /** Call it when a write has succeeded, failed or been abandoned. */
  finish(sequence: number): void {
    this.#unfinished.delete(sequence);
  }

  extend(sentAt: number): void {
    this.extendedAt = Math.max(this.extendedAt, sentAt);
  }

  get #acknowledged(): number {
    const [oldest = this.#last + 1] = this.#unfinished;
    return oldest - 1;
  }
}
