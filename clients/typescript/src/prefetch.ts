import type { Lease } from "./leases.js";
import type { Message } from "./record.js";
import { Notifier } from "./signals.js";

/** How much work a worker keeps ready, judging by the speed of its handlers. */
const PREFETCH_MS = 100;
const MAX_PREFETCH_BYTES = 8 * 1024 * 1024;
/** How long a message may wait for a handler before it is left to other workers. */
export const MAX_PREFETCH_AGE_MS = 1_000;
/** The most that one call receives. */
export const MAX_RECEIVED = 10_000;

/** A message that a worker holds. */
export interface Leased {
  readonly message: Message;
  /** A copy, because the handler may change the message. */
  readonly offset: bigint;
  readonly lease: Lease;
  /** The node that leads the partition, if that is known. */
  readonly leader: number | undefined;
  readonly token: Uint8Array;
  readonly bytes: number;
  readonly receivedAt: number;
  readonly hasFailed: boolean;
  readonly isSuspect: boolean;
  /** Whether the handler has settled it. */
  isSettled: boolean;
}

export type PrefetchLimits = { concurrency: number; batchSize: number; prefetch: number };

/** Holds the messages that wait for a handler, and decides how many more to receive. */
export class PrefetchBuffer {
  readonly changed = new Notifier();
  readonly #limits: PrefetchLimits;
  /** The messages from `#first` on are ready. */
  #messages: Leased[] = [];
  #first = 0;
  #bytes = 0;
  /** The number of loops that call `take`. */
  #handlers = 0;
  /** A moving average per batch, or 0 until the first has ended. */
  #handlerMs = 0;
  /** Those that are received, and not yet settled. */
  #suspects = 0;

  constructor(limits: PrefetchLimits) {
    this.#limits = limits;
  }

  get #ready(): number {
    return this.#messages.length - this.#first;
  }

  /** The number of messages to receive now. */
  get wanted(): number {
    const { concurrency, batchSize, prefetch } = this.#limits;
    const affordable = this.#handlerMs && Math.floor((concurrency * batchSize * PREFETCH_MS) / this.#handlerMs);
    const ahead = Math.min(prefetch, affordable);
    // A crash must not cost two suspects their last attempt.
    if (this.#suspects > 0 || this.#ready > ahead / 2 || this.#bytes > MAX_PREFETCH_BYTES) return 0;
    return Math.min((concurrency - this.#handlers) * batchSize + ahead - this.#ready, MAX_RECEIVED);
  }

  /** Buffers messages, and returns how many more loops must start to call `take`. */
  add(messages: readonly Leased[]): number {
    for (const leased of messages) {
      this.#bytes += leased.bytes;
      if (leased.isSuspect) this.#suspects++;
    }
    this.#messages = this.#messages.slice(this.#first).concat(messages);
    this.#first = 0;
    const started = Math.min(this.#limits.concurrency - this.#handlers, this.#ready);
    this.#handlers += started;
    return started;
  }

  /**
   * Returns the next batch, given how long the caller's last one took. After an empty batch, the caller must end.
   * A message that has failed before is handled alone, so that it cannot fail others again.
   */
  take(lastMs: number): Leased[] {
    if (lastMs > 0) this.#handlerMs += (lastMs - this.#handlerMs) / (this.#handlerMs ? 8 : 1);
    this.changed.notify();
    const first = this.#messages[this.#first];
    if (!first) {
      this.#handlers--;
      return [];
    }
    let count = 1;
    while (count < this.#limits.batchSize && !first.hasFailed) {
      const next = this.#messages[this.#first + count];
      if (next?.lease !== first.lease || next.hasFailed) break;
      count++;
    }
    return this.#remove(count);
  }

  /** Removes the messages that have waited too long, and stops prefetching until the handlers are fast again. */
  takeStale(): Leased[] {
    const first = this.#messages[this.#first];
    if (!first || performance.now() - first.receivedAt < MAX_PREFETCH_AGE_MS) return [];
    this.#handlerMs = 0;
    return this.takeAll();
  }

  takeAll(): Leased[] {
    return this.#remove(this.#ready);
  }

  noteSuspectSettled(): void {
    this.#suspects--;
    this.changed.notify();
  }

  #remove(count: number): Leased[] {
    const removed = this.#messages.slice(this.#first, this.#first + count);
    this.#first += count;
    for (const leased of removed) this.#bytes -= leased.bytes;
    return removed;
  }
}
