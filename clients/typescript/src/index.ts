export { Client, type ClientOptions } from "./client.js";
export { RaftcoordError, type ErrorCode } from "./errors.js";
export type { Election, Leadership } from "./election.js";
export type { Lease, LeaseOptions } from "./lease.js";
export type { Lock } from "./lock.js";
export type {
  ItemsOptions,
  Job,
  NackOptions,
  PutOptions,
  Queue,
  Selector,
  SkipOptions,
  WorkOptions,
} from "./queue.js";
export type { ClaimedItem, Failure, ItemGroup, QueueStatus, WaitingItem } from "./queue-listings.js";
export type { PermitOptions, RateLimit } from "./rate-limit.js";
export type { Registration, Service } from "./service.js";
export type { Abortable } from "./signals.js";
export type { Message, Retention, Topic } from "./topic.js";
export type { Transaction, TransactionResult } from "./transaction.js";
export type { SetOptions, Variable, Versioned } from "./variable.js";
