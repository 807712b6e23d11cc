/**
 * JSON that loses no data silently.
 *
 * Invariants:
 *   1. An integer keeps its digits, in both directions.
 *   2. A value whose contents `JSON.stringify` would drop is refused.
 */
import { types } from "node:util";

const MAY_BE_UNSAFE = /\d{17}|9\d{15}/; // 2^53 has 16 digits, and starts with a 9
const INTEGER = /^-?\d+$/;

const { rawJSON } = JSON as JSON & { rawJSON: (text: string) => unknown }; // TypeScript does not declare it

/** Parses JSON. An integer beyond ±2^53 becomes a bigint. */
export function parse(text: string): unknown {
  if (!MAY_BE_UNSAFE.test(text)) return JSON.parse(text); // a reviver is several times slower
  return JSON.parse(text, reviveBigint);
}

function reviveBigint(_key: string, value: unknown, { source = "" }: { source?: string } = {}): unknown {
  return !Number.isSafeInteger(value) && INTEGER.test(source) ? BigInt(source) : value;
}

/** Like `JSON.stringify`, but writes a bigint, and throws a TypeError instead of losing data. */
export function stringify(value: object): string {
  return JSON.stringify(value, refuseLossy);
}

/** `value` is the result of `toJSON`, if the original has that method. */
function refuseLossy(this: Record<string, unknown>, key: string, value: unknown): unknown {
  switch (typeof value) {
    case "bigint":
      return rawJSON(String(value));
    case "number":
      if (!Number.isFinite(value)) throw new TypeError(`cannot send ${value}: JSON would turn it into null`);
      break;
    case "function": // in a class instance, it is a bound method and not data
      if (!Object.getPrototypeOf(this) || ["Object", "Array"].includes(this.constructor.name))
        refuse("function");
      break;
    case "symbol":
      return refuse("symbol");
    case "object":
      if (value !== null) checkObject(value);
      else if (types.isDate(this[key]))
        throw new TypeError("cannot send an invalid Date: JSON would turn it into null");
  }
  return value;
}

/** Refuses built-in types that keep their contents outside their properties. Tags work across realms. */
function checkObject(value: object): void {
  if (typeof (value as { then?: unknown }).then === "function") refuse("Promise", "Await");
  const tag = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (["Object", "Array", "String", "Number", "Boolean"].includes(tag)) return;
  if (tag === "Error" || Symbol.iterator in value || !Object.keys(value).length) refuse(tag);
}

function refuse(type: string, remedy = "Convert"): never {
  throw new TypeError(`cannot send a value of type ${type}: JSON cannot represent it. ${remedy} it first`);
}
