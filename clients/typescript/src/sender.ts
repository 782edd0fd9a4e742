import { setImmediate } from "node:timers/promises";
import { status } from "@grpc/grpc-js";
import type { RetryPolicy, Stub } from "./connection.js";
import { deadlineExceeded, type RaftmqError } from "./errors.js";
import type { Broker, ProduceResponse } from "./gen/raftmq/v1/broker_pb.js";
import type { Entry } from "./record.js";
import type { Scope } from "./signals.js";

/** The memory that a buffered record takes besides its encoding. */
export const RECORD_OVERHEAD_BYTES = 200;
const MAX_BATCH_RECORDS = 10_000;

/** Says where a record is stored. */
export type Receipt = { partition: number; offset: bigint };

/** The future result of `Producer.enqueue`. Its promise is made on demand, so it leaves no rejection unhandled. */
export type Delivery = { receipt(): Promise<Receipt> };

/** What the senders of a producer share. */
export interface Shared {
  readonly broker: Stub<typeof Broker, RetryPolicy>;
  readonly topic: string;
  readonly producerId: bigint;
  readonly deliveryTimeoutMs: number;
  /** Ends when the buffered records are given up. */
  readonly running: Scope;
  partitions: number;
  batchBytes: number;
  /** Selects the partition for records without a key, and moves on with each batch. */
  keyless: number;
  /** Updates `partitions` and `batchBytes`. */
  describeTopic(): Promise<void>;
  onFinished(bytes: number, error: RaftmqError | undefined): void;
}

/** The result of `count` consecutive records of a batch. */
type Part = { count: number; baseOffset: bigint; error?: RaftmqError };
type Batch = { entries: Entry[]; size: number };

/**
 * Delivers the records of one partition, with one batch in flight. The next batch grows meanwhile, so an idle producer
 * sends at once and a busy one sends full batches.
 *
 * The partition recognizes a retry by its sequence number. A number that may have been used is never given to other
 * records: the sender moves to the next epoch instead, which also fences the attempts that are still on their way.
 */
export class Sender {
  readonly #shared: Shared;
  readonly #partition: number;
  #open: Batch | undefined;
  #epoch = 0;
  #sequence = 0n;
  #leader = 0;
  /** The leader epoch of the last acknowledgement. */
  #leaderEpoch = 0n;
  /** The result of the newest batch. It never rejects. */
  finished: Promise<Part[]> = Promise.resolve([]);

  constructor(shared: Shared, partition: number) {
    this.#shared = shared;
    this.#partition = partition;
  }

  add(entry: Entry): Delivery {
    let batch = this.#open;
    if (
      !batch ||
      batch.size + entry.data.length > this.#shared.batchBytes ||
      batch.entries.length === MAX_BATCH_RECORDS
    ) {
      this.#seal();
      batch = this.#open = { entries: [], size: 0 };
      this.finished = this.#send(batch, this.finished, performance.now() + this.#shared.deliveryTimeoutMs);
    }
    batch.size += entry.data.length;
    return { receipt: receiptOf.bind(undefined, this.finished, this.#partition, batch.entries.push(entry) - 1) };
  }

  #seal(): void {
    if (this.#open && this.#shared.keyless % this.#shared.partitions === this.#partition) this.#shared.keyless++;
    this.#open = undefined;
  }

  async #send(batch: Batch, previous: Promise<unknown>, deadline: number): Promise<Part[]> {
    await previous;
    await setImmediate(); // lets the callers that are ready join the batch
    if (this.#open === batch) this.#seal();
    const parts = await this.#deliver(batch.entries, deadline);
    const bytes = batch.size + batch.entries.length * RECORD_OVERHEAD_BYTES;
    this.#shared.onFinished(bytes, parts.find((part) => part.error)?.error);
    return parts;
  }

  async #deliver(entries: Entry[], deadline: number): Promise<Part[]> {
    const count = entries.length;
    const describeTopic = () => this.#shared.describeTopic().catch(() => {}); // the next batch tries again
    try {
      const { header, receipt } = await this.#produce(entries, deadline);
      this.#sequence += BigInt(count);
      this.#leader = header?.leaderNodeId ?? 0;
      this.#leaderEpoch = receipt?.leaderEpoch ?? 0n;
      if ((header?.topicPartitions ?? 0) > this.#shared.partitions) await describeTopic();
      return [{ count, baseOffset: receipt?.baseOffset ?? 0n }];
    } catch (thrown) {
      const error = thrown as RaftmqError;
      if (error.reason === "UNKNOWN_PARTITION") await describeTopic();
      const isAbsent = error.outcome === "NOT_APPLIED";
      const wasForgotten = error.reason === "UNKNOWN_PRODUCER" && this.#sequence > 0n; // it idled, or the topic is new
      if (!isAbsent || wasForgotten || error.reason === "OUT_OF_ORDER_SEQUENCE") {
        [this.#epoch, this.#sequence, this.#leaderEpoch] = [this.#epoch + 1, 0n, 0n];
      }
      if (isAbsent && wasForgotten) return this.#deliver(entries, deadline);
      if (isAbsent && count > 1 && (error.code === status.INVALID_ARGUMENT || error.reason === "MESSAGE_TOO_LARGE")) {
        // Only the records that are rejected on their own may fail.
        const first = await this.#deliver(entries.slice(0, count >> 1), deadline);
        return first.concat(await this.#deliver(entries.slice(count >> 1), deadline));
      }
      return [{ count, baseOffset: 0n, error }];
    }
  }

  async #produce(entries: Entry[], deadline: number): Promise<ProduceResponse> {
    const { broker, topic, producerId, running } = this.#shared;
    const timeoutMs = Math.ceil(deadline - performance.now());
    if (timeoutMs <= 0) throw deadlineExceeded("NOT_APPLIED", []);
    const records = Buffer.concat(entries.map((entry) => entry.data));
    const priority = entries.reduce((highest, entry) => Math.max(highest, entry.priority), 0);
    const sequence = { producerId, producerEpoch: this.#epoch, firstSequence: this.#sequence };
    const batch = { header: { count: entries.length, rawSize: records.length, priority, ...sequence }, records };
    const checkRecords = entries.some((entry) => entry.needsCheck);
    const alsoRetry = (error: RaftmqError) => this.#isFromDeposedLeader(error);
    const policy = { idempotent: true, signal: running.signal, timeoutMs, leader: this.#leader, alsoRetry };
    return broker.produce({ topic, partition: this.#partition, batch, checkRecords }, policy);
  }

  /**
   * Returns whether a sequence error comes from a node that has not noticed its successor yet, and so lacks the batches
   * that the successor acknowledged. An unknown producer whose batch is absent just starts over.
   */
  #isFromDeposedLeader({ reason, outcome, metadata }: RaftmqError): boolean {
    const isInDoubt = reason === "UNKNOWN_PRODUCER" && outcome !== "NOT_APPLIED";
    return (reason === "OUT_OF_ORDER_SEQUENCE" || isInDoubt) && Number(metadata.leader_epoch) < this.#leaderEpoch;
  }
}

async function receiptOf(batch: Promise<Part[]>, partition: number, index: number): Promise<Receipt> {
  let start = 0;
  for (const { count, baseOffset, error } of await batch) {
    if (index < start + count && error) throw error;
    if (index < start + count) return { partition, offset: baseOffset + BigInt(index - start) };
    start += count;
  }
  throw new Error("the parts of a batch must cover all of its records");
}
