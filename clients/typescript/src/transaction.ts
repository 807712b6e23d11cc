import type { PutOptions } from "./queue.js";
import type { Retention } from "./topic.js";
import { type Body, toFields } from "./transport.js";
import type { SetOptions } from "./variable.js";

/** Up to 64 changes, which are applied together or not at all. */
export interface Transaction {
  /** The revisions that variables must have, where 0 means unset. Otherwise the call throws `conflict`. */
  conditions?: { name: string; revision: number }[];
  set?: ({ name: string; value: unknown } & SetOptions)[];
  add?: ({ name: string; delta: number | bigint } & SetOptions)[];
  delete?: { name: string }[];
  put?: ({ name: string; value: unknown } & PutOptions)[];
  publish?: ({ name: string; value: unknown } & Retention)[];
}

/** The result of each change, in the order of the transaction's lists. */
export interface TransactionResult {
  set: { revision: number }[];
  add: { value: number; revision: number }[];
  delete: { deleted: boolean }[];
  put: { enqueued: boolean }[];
  publish: { offset: number }[];
}

export async function commit(
  changes: Transaction,
  write: (body: Body) => Promise<TransactionResult>,
): Promise<TransactionResult> {
  const body = {
    ...changes,
    set: changes.set?.map(toFields),
    add: changes.add?.map(toFields),
    put: changes.put?.map(toFields),
    publish: changes.publish?.map(toFields),
  };
  const result = await write(body);
  return {
    set: result.set,
    add: result.add,
    delete: result.delete,
    put: result.put,
    publish: result.publish,
  };
}
