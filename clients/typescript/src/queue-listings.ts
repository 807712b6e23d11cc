/** What a queue reports about itself and its items, and the conversion from the gateway's responses. */
import type { Body, Transport } from "./transport.js";

/** Why a job's latest failed delivery failed. A text is empty if it is unknown or does not apply. */
export interface Failure {
  /** Later releases may add causes. */
  cause:
    | "nack"
    | "session_expired"
    | "session_ended"
    | "timed_out"
    | "taken_back"
    | "rejected"
    | "skipped"
    | (string & {});
  agoMs: number;
  worker: string;
  errorType: string;
  message: string;
  details: string;
}

/** A queue's state. A time is undefined if it does not apply. */
export interface QueueStatus {
  /** False for a queue without jobs, consumers or options. */
  exists: boolean;
  ready: number;
  delayed: number;
  claimed: number;
  /** The number of calls that are waiting for a job. */
  idleConsumers: number;
  paused: boolean;
  /**
   * Workers hold claims, but have acknowledged nothing for a minute while jobs are ready, or for 15 minutes
   * while none is. A longer time limit replaces these times. Also true if several jobs have failed, and none
   * has succeeded for a minute.
   */
  stalled: boolean;
  oldestReadyMs?: number;
  oldestClaimMs?: number;
  /** How long workers have taken jobs without acknowledging any. */
  unfinishedMs?: number;
  timeLimitMs?: number;
  /** The number of jobs that wait for earlier jobs of their group; undefined if there are none. */
  parked?: number;
  /** Undefined unless it was set. The default is 1, and 0 is unlimited. */
  groupLimit?: number;
}

interface ListedItem<T> {
  /** Equals `Job.id`. A job that was put before cluster version 11 has none until its next claim. */
  jobId?: string;
  /** When the job was put, in Unix milliseconds; undefined if that was before cluster version 11. */
  enqueuedAtMs?: number;
  value: T;
  /** How often the job was claimed, including a current claim. */
  deliveries: number;
  priority: number;
  headers: Record<string, string>;
  deduplicationKey?: string;
  lastFailure?: Failure;
  group?: string;
}

/** A ready, delayed or parked job. */
export interface WaitingItem<T> extends ListedItem<T> {
  /** A position for `cancel` and `reschedule`. Unlike `jobId`, it changes when the job becomes ready. */
  id: string;
  /** Undefined for a ready or parked job. */
  dueInMs?: number;
  /** Undefined without a TTL. */
  expiresInMs?: number;
  /** True if the job waits for earlier jobs of its group, and otherwise undefined. */
  isParked?: boolean;
}

/** A job that a worker is processing. */
export interface ClaimedItem<T> extends ListedItem<T> {
  /** For `takeBack`. */
  fencingToken: number;
  /** The name of the worker's client. */
  worker: string;
  /** Accurate to a second or 3 %; undefined if unknown. */
  ageMs?: number;
  /** Undefined without a time limit. */
  timeLeftMs?: number;
}

/**
 * A group with parked jobs. It is blocked if all its active jobs keep failing or hang. `blockingClaim` then
 * names one of them if a worker holds it, and otherwise `blockingItem` does.
 */
export interface ItemGroup<T> {
  name: string;
  /** The number of jobs that wait for the active jobs. */
  parked: number;
  /** The number of jobs that are ready, claimed or waiting for a retry. */
  active: number;
  blockingItem?: WaitingItem<T>;
  blockingClaim?: ClaimedItem<T>;
  /** For `skip`. Retries and snoozes keep it. */
  blockerId?: string;
}

const NESTED_FIELDS = new Set(["last_failure", "blocking_item", "blocking_claim"]);

/** Converts response fields, such as `age_ms` to `ageMs`. Values and headers keep their keys. */
export function fromFields(fields: Body): unknown {
  const converted: Body = {};
  for (const [name, value] of Object.entries(fields)) {
    if (name === "sentAt") continue;
    const camelCase = name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
    converted[camelCase] = NESTED_FIELDS.has(name) ? fromFields(value as Body) : value;
  }
  return converted;
}

/** Yields the items of all pages of a listing. */
export async function* listPages<Item>(
  transport: Transport,
  route: string,
  body: Body,
  signal: AbortSignal | undefined,
): AsyncGenerator<Item> {
  type Page = { items: Body[]; next_after: unknown };
  let after: unknown;
  do {
    const page = await transport.call<Page>(route, { ...body, after }, { signal });
    for (const item of page.items) yield fromFields(item) as Item;
    after = page.next_after;
  } while (after !== null);
}
