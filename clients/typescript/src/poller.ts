import type { ResponseBudget } from "./budget.js";
import { decodeBatch } from "./decode.js";
import type { Assignment, Member } from "./member.js";
import { type Offset, partitionKey } from "./offsets.js";
import { POLL_WAIT } from "./receiver.js";
import { type Message, toMessage } from "./record.js";
import { Scope } from "./signals.js";

/** Consecutive records of one partition. */
export type Chunk = { next: Offset; messages: Message[]; missed: bigint; bytes: number };

/**
 * Fetches the records of one assignment. While the handler keeps up, it asks for whole batches, and fetches the next
 * chunk during the current one.
 */
export class Poller {
  readonly #member: Member;
  readonly #assignment: Assignment;
  readonly #budget: ResponseBudget;
  readonly #reading: AbortSignal;
  readonly #positions = new Map<string, Offset>();
  #ahead: { scope: Scope; chunk: Promise<Chunk | undefined> } | undefined;

  constructor(member: Member, assignment: Assignment, budget: ResponseBudget, reading: AbortSignal) {
    this.#member = member;
    this.#assignment = assignment;
    this.#budget = budget;
    this.#reading = reading;
  }

  /** Returns undefined if no records arrived in time. */
  async next(): Promise<Chunk | undefined> {
    const pending = this.#ahead ?? this.#start();
    this.#ahead = undefined;
    const chunk = await pending.chunk;
    if (chunk) {
      this.#positions.set(partitionKey(chunk.next), chunk.next);
      if (this.#budget.isFull) this.#ahead = this.#start();
    }
    return chunk;
  }

  /** Makes the next poll of a partition start at an offset of its last chunk. */
  rewind(position: Offset): void {
    this.#ahead?.scope.abort();
    this.#ahead = undefined;
    this.#positions.set(partitionKey(position), position);
  }

  #start() {
    const scope = new Scope(this.#reading);
    const positions = [...this.#positions.values()];
    const chunk = this.#poll(positions, this.#budget.isFull, scope.signal).finally(() => scope.abort(null));
    chunk.catch(() => {}); // it may never be awaited
    return { scope, chunk };
  }

  async #poll(positions: Offset[], acceptsBatches: boolean, signal: AbortSignal): Promise<Chunk | undefined> {
    const limits = { maxBytes: this.#budget.bytes, maxWait: POLL_WAIT };
    const request = { ...this.#assignment.identity, ...limits, positions, acceptsBatches, acceptsEmpty: true };
    const response = await this.#member.groups.poll(request, { isDownload: true, idempotent: true, signal });
    if (!response.next) return undefined;
    const { topic, topicId, partition, offset } = response.next;
    const messages = response.records.map((stored) => toMessage(topic, partition, stored));
    try {
      for (const batch of response.batches) {
        for (const message of decodeBatch(topic, partition, batch)) {
          if (message.offset >= response.firstOffset) messages.push(message);
        }
      }
    } catch {
      return this.#poll(positions, false, signal); // the node then returns what is readable, or says what is broken
    }
    return { next: { topic, topicId, partition, offset }, messages, missed: response.missed, bytes: sizeOf(messages) };
  }
}

/** Estimates what the messages took in their response. */
function sizeOf(messages: readonly Message[]): number {
  let bytes = 0;
  for (const { key, value, headers } of messages) {
    bytes += 20 + (key?.length ?? 0) + (value?.length ?? 0);
    for (const header of headers) bytes += header.name.length + header.value.length;
  }
  return bytes;
}
