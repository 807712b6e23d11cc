import { hasCode } from "./errors.js";
import type { Abortable } from "./signals.js";
import type { Body, Transport } from "./transport.js";

export interface PermitOptions extends Abortable {
  /** How many permits to take. Defaults to 1. */
  cost?: number;
}

/** A token bucket that all clients share. */
export class RateLimit {
  /** @internal */
  constructor(
    private readonly transport: Transport,
    private readonly fields: Body,
  ) {}

  /** Waits for permits, and takes them. */
  async acquire({ cost, signal }: PermitOptions = {}): Promise<void> {
    await this.transport.writeWhenReady(
      "rate-limit/acquire",
      { ...this.fields, cost },
      "rate_limited",
      signal,
    );
  }

  /** Takes permits if they are available now, and returns whether it did. */
  async tryAcquire({ cost, signal }: PermitOptions = {}): Promise<boolean> {
    try {
      await this.transport.write("rate-limit/acquire", { ...this.fields, cost }, signal);
      return true;
    } catch (error) {
      if (hasCode(error, "rate_limited")) return false;
      throw error;
    }
  }
}
