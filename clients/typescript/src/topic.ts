import type { Abortable } from "./signals.js";
import { POLL_MS, toFields, type Transport } from "./transport.js";

/** A topic's retention limits. An omitted limit stays unchanged. */
export interface Retention {
  retentionCount?: number;
  retentionBytes?: number;
  retentionAgeMs?: number;
}

export interface Message<T> {
  value: T;
  /** Subscribe from `offset + 1` to resume after this message. */
  offset: number;
  /** How many messages before this one the retention limits dropped before they were read. */
  missed: number;
}

/** A sequence of messages, which every subscriber receives in order. */
export class Topic<T> {
  /** @internal */
  constructor(
    private readonly transport: Transport,
    readonly name: string,
  ) {}

  /** Publishes a message, and returns its offset. */
  async publish(value: T, options: Retention & Abortable = {}): Promise<number> {
    const message = toFields({ ...options, name: this.name, value });
    return (await this.transport.write<{ offset: number }>("topic/publish", message, options.signal)).offset;
  }

  /**
   * Yields messages from `offset`, where 0 is the topic's start. By default, it yields the messages that are
   * published after the iteration starts. Throws `closed` if the topic is deleted.
   */
  async *subscribe({ offset, signal }: { offset?: number } & Abortable = {}): AsyncGenerator<Message<T>> {
    type Page = { messages: T[]; next_offset: number; missed: number };
    const [{ name }, options] = [this, { signal, persistent: true }];
    offset ??= (await this.transport.call<{ next_offset: number }>("topic/status", { name }, options))
      .next_offset;
    // The first read does not wait, so that a short deadline still reveals a hung gateway.
    for (let waitMs = 0; ; waitMs = POLL_MS) {
      const page: Page = await this.transport.call<Page>(
        "topic/read",
        { name, offset, wait_ms: waitMs },
        options,
      );
      const first = page.next_offset - page.messages.length;
      yield* page.messages.map((value, index) => ({
        value,
        offset: first + index,
        missed: index ? 0 : page.missed,
      }));
      offset = page.next_offset;
    }
  }
}
