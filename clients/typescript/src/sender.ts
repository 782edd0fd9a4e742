import { setImmediate } from "node:timers/promises";
import { status } from "@grpc/grpc-js";
import type { RetryPolicy, Stub } from "./connection.js";
import { deadlineExceeded, invalidArgument, messageOf, type Outcome, RaftmqError, throwUnknown } from "./errors.js";
import type { FailureLog, StandingFailure } from "./failures.js";
import type { Broker, ProduceResponse } from "./gen/raftmq/v1/broker_pb.js";
import { Codec } from "./gen/raftmq/v1/types_pb.js";
import type { Warn } from "./log.js";
import { type Entry, encodeProduceRequest } from "./record.js";
import { abortable, type Cancellable, type Scope } from "./signals.js";

/** The memory that a buffered record takes besides its encoding. */
export const RECORD_OVERHEAD_BYTES = 200;
const MAX_BATCH_RECORDS = 10_000;
/** A batch is sent early only after one was stored within this time. On a slow link, two at once would time out. */
const FAST_MS = 1_000;
/**
 * Limits the time between a batch's first and last record. The batch is retried until the delivery timeout of the last,
 * so the others are retried for at most this much longer than their own.
 */
const MAX_BATCH_SPAN_MS = 1_000;

/** `compress` returns one frame of the codec, as `zlib.zstdCompressSync` does. */
export type Compression = { codec: "zstd" | "lz4"; compress(data: Buffer): Uint8Array };

/** Says where a record is stored. */
export type Receipt = { partition: number; offset: bigint };

/** The future result of `Producer.enqueue`. Its promise is made on demand, so it leaves no rejection unhandled. */
export interface Delivery {
  /**
   * Waits for the record's acknowledgement. Once it has rejected with the record's error, `Producer.flush` no longer
   * does. Aborting the signal does not withdraw the record, so the error then has the outcome UNKNOWN.
   */
  receipt(options?: Cancellable): Promise<Receipt>;
}

/** What the senders of a producer share. */
export interface Shared {
  readonly broker: Stub<typeof Broker, RetryPolicy>;
  readonly topic: string;
  readonly producerId: bigint;
  readonly deliveryTimeoutMs: number;
  readonly compression: Compression | undefined;
  readonly failures: FailureLog;
  readonly warn: Warn;
  /** Ends when the buffered records are given up. */
  readonly running: Scope;
  partitions: number;
  /** When the partition count was last confirmed, or could not be. */
  describedAt: number;
  batchBytes: number;
  /** Selects the partition for records without a key, and moves on with each batch. */
  keyless: number;
  /** Updates `partitions` and `batchBytes`. */
  describeTopic(): Promise<void>;
  onFinished(bytes: number): void;
  takeFailure(failure: StandingFailure): void;
}

/** The result of `count` consecutive records of a batch. */
type Part = { count: number; baseOffset: bigint; error?: RaftmqError; standing?: StandingFailure };
type Batch = {
  entries: Entry[];
  size: number;
  /** When the batch stops taking records. */
  openUntil: number;
  deadline: number;
  next?: Batch;
  early?: Early;
};
/** The call of a batch whose predecessor was still in flight. If it fails, it sets `error` instead of rejecting. */
type Early = { epoch: number; sequence: bigint; stored?: Promise<ProduceResponse | undefined>; error?: RaftmqError };

/**
 * Delivers the records of one partition. The next batch grows while one is in flight, so an idle producer sends at once
 * and a busy one sends full batches. A full batch is sent one turn early, with the numbers that follow its
 * predecessor's. It can therefore be stored only after that one, and otherwise it is sent again in its own turn.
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
  #isFast = false;
  /** Limits the records in a request. It is lower while the queue is nearly full. */
  #limit = MAX_BATCH_RECORDS;
  /** The leader epoch of the last acknowledgement. */
  #leaderEpoch = 0n;
  /** The result of the newest batch. It never rejects. */
  finished: Promise<Part[]> = Promise.resolve([]);

  constructor(shared: Shared, partition: number) {
    this.#shared = shared;
    this.#partition = partition;
  }

  add(entry: Entry): Delivery {
    const { batchBytes, deliveryTimeoutMs } = this.#shared;
    const now = performance.now();
    let batch = this.#open;
    const isFull = batch && (batch.size + entry.data.length > batchBytes || batch.entries.length === MAX_BATCH_RECORDS);
    if (!batch || isFull || now > batch.openUntil) {
      const openUntil = now + Math.min(MAX_BATCH_SPAN_MS, deliveryTimeoutMs / 10);
      const next = { entries: [], size: 0, openUntil, deadline: 0 };
      if (batch) batch.next = next;
      this.#seal();
      batch = this.#open = next;
      this.finished = this.#send(batch, this.finished);
    }
    batch.size += entry.data.length;
    batch.deadline = now + deliveryTimeoutMs;
    return newDelivery(this.#shared, this.finished, this.#partition, batch.entries.push(entry) - 1);
  }

  #seal(): void {
    if (this.#open && this.#shared.keyless % this.#shared.partitions === this.#partition) this.#shared.keyless++;
    this.#open = undefined;
  }

  async #send(batch: Batch, previous: Promise<unknown>): Promise<Part[]> {
    await previous;
    await setImmediate(); // lets the callers that are ready join the batch
    if (this.#open === batch) this.#seal();
    const began = performance.now();
    const delivered = this.#deliver(batch.entries, batch.deadline, batch.early);
    // After a failed early call, the next batch would overtake this one again.
    if (batch.next && this.#isFast && !batch.early?.error) this.#sendEarly(batch.next, batch);
    const parts = await delivered;
    const error = parts.find((part) => part.error)?.error;
    this.#isFast = !error && parts.length === 1 && performance.now() - began < FAST_MS;
    if (error) {
      const count = parts.reduce((sum, part) => sum + (part.error ? part.count : 0), 0);
      for (const part of parts) part.standing = part.error && this.#shared.failures.add(part.error, part.count);
      this.#shared.warn("records have failed", { partition: this.#partition, count, error });
    }
    this.#shared.onFinished(batch.size + batch.entries.length * RECORD_OVERHEAD_BYTES);
    return parts;
  }

  #sendEarly(batch: Batch, previous: Batch): void {
    if (batch === this.#open) return;
    const early: Early = { epoch: this.#epoch, sequence: this.#sequence + BigInt(previous.entries.length) };
    const call = this.#produce(batch.entries, batch.deadline, early.sequence, "NOT_APPLIED");
    early.stored = call.catch((error): undefined => {
      early.error = error;
    });
    batch.early = early;
  }

  /** Splits what the topic does not accept as a whole, because the application did not choose the batch. */
  async #deliver(entries: Entry[], deadline: number, early?: Early): Promise<Part[]> {
    const parts: Part[] = [];
    for (let first = 0; first < entries.length; early = undefined) {
      // An early call may have stored the whole batch.
      const some = early ? entries : entries.slice(first, first + this.#limit);
      const count = some.length;
      try {
        parts.push({ count, baseOffset: await this.#store(some, deadline, early) });
        this.#limit = Math.min(2 * this.#limit, MAX_BATCH_RECORDS);
      } catch (thrown) {
        const error = thrown as RaftmqError;
        const isDivisible = error.outcome === "NOT_APPLIED" && count > 1;
        if (isDivisible && error.reason === "QUEUE_FULL") {
          this.#limit = smallerLimit(count, error);
          continue;
        }
        if (isDivisible && (error.code === status.INVALID_ARGUMENT || error.reason === "MESSAGE_TOO_LARGE")) {
          // Only the records that are rejected on their own may fail.
          parts.push(...(await this.#deliver(some.slice(0, count >> 1), deadline)));
          parts.push(...(await this.#deliver(some.slice(count >> 1), deadline)));
        } else {
          parts.push({ count, baseOffset: 0n, error });
        }
        const unsent = entries.length - first - count;
        if (unsent > 0 && (error.reason === "DEADLINE_EXCEEDED" || error.reason === "CANCELLED")) {
          return [...parts, { count: unsent, baseOffset: 0n, error: error.withOutcome("NOT_APPLIED") }];
        }
      }
      first += count;
    }
    return parts;
  }

  /** Stores entries as one batch, and returns the offset of the first. */
  async #store(entries: Entry[], deadline: number, early?: Early): Promise<bigint> {
    const shared = this.#shared;
    const describeTopic = () => shared.describeTopic().catch(() => {}); // the next batch tries again
    try {
      const stored = early && (await early.stored);
      const isInPlace = early?.epoch === this.#epoch && early.sequence === this.#sequence;
      const outcome = early?.error?.outcome ?? "NOT_APPLIED";
      if (outcome !== "NOT_APPLIED" && !isInPlace) throw early?.error; // with other numbers, it could be stored twice
      if (early?.error?.reason === "DEADLINE_EXCEEDED") throw early.error; // it names the cause
      if (early?.error?.reason === "OVERFLOW_DROPPED") throw early.error; // a second call would bypass the policy
      const { header, receipt } = stored ?? (await this.#produce(entries, deadline, this.#sequence, outcome));
      if (receipt?.baseOffset === undefined) {
        // With two batches in flight, a retry is never so old that its offset is forgotten.
        const message = "the partition took the batch for an old retry of another producer with the same id";
        throw new RaftmqError("OUT_OF_ORDER_SEQUENCE", status.FAILED_PRECONDITION, message, { outcome: "UNKNOWN" });
      }
      if (!stored || isInPlace) this.#sequence += BigInt(entries.length);
      this.#leader = header?.leaderNodeId ?? 0;
      this.#leaderEpoch = receipt.leaderEpoch;
      if (header?.topicPartitions === shared.partitions) shared.describedAt = performance.now();
      else await describeTopic();
      return receipt.baseOffset;
    } catch (thrown) {
      const error = thrown as RaftmqError;
      if (error.reason === "UNKNOWN_PARTITION") await describeTopic();
      const isAbsent = error.outcome === "NOT_APPLIED";
      const wasForgotten = error.reason === "UNKNOWN_PRODUCER" && this.#sequence > 0n; // it idled, or the topic is new
      if (!isAbsent || wasForgotten || error.reason === "OUT_OF_ORDER_SEQUENCE") {
        this.#epoch++;
        this.#sequence = 0n;
        this.#leaderEpoch = 0n;
      }
      if (isAbsent && wasForgotten) return this.#store(entries, deadline);
      throw error;
    }
  }

  async #produce(
    entries: Entry[],
    deadline: number,
    firstSequence: bigint,
    outcome: Outcome,
  ): Promise<ProduceResponse> {
    const { broker, topic, producerId, running } = this.#shared;
    const timeoutMs = Math.ceil(deadline - performance.now());
    if (timeoutMs <= 0) throw deadlineExceeded(outcome, []);
    const records = entries.map((entry) => entry.data);
    const rawSize = records.reduce((sum, data) => sum + data.length, 0);
    const priority = entries.reduce((highest, entry) => Math.max(highest, entry.priority), 0);
    const header = { count: entries.length, rawSize, priority, producerId, producerEpoch: this.#epoch, firstSequence };
    const checkRecords = entries.some((entry) => entry.needsCheck);
    const { codec, payload } = compress(records, rawSize, this.#shared.compression);
    const fields = { topic, partition: this.#partition, checkRecords };
    return broker.produce(encodeProduceRequest(fields, { ...header, codec }, payload) as object, {
      idempotent: true,
      signal: running.signal,
      timeoutMs,
      leader: this.#leader,
      outcome,
      alsoRetry: (error) => this.#isFromDeposedLeader(error),
      neverRetry: (error) => error.reason === "QUEUE_FULL" && error.outcome === "NOT_APPLIED" && entries.length > 1,
    });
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

/** Compresses a batch, if that makes it smaller. */
function compress(records: Buffer[], rawSize: number, compression: Compression | undefined) {
  try {
    const compressed = compression?.compress(Buffer.concat(records, rawSize));
    if (!compressed || !(compressed.length < rawSize)) return { codec: Codec.UNSPECIFIED, payload: records };
    return { codec: compression?.codec === "lz4" ? Codec.LZ4 : Codec.ZSTD, payload: [compressed] };
  } catch (error) {
    throw invalidArgument("compression", messageOf(error));
  }
}

/** Returns how many records to try after a queue has rejected `count` of them. */
function smallerLimit(count: number, { metadata }: RaftmqError): number {
  const free = Number(metadata.limit) - (Number(metadata.depth) - count); // the depth includes the rejected records
  return metadata.measure === "records" && !Number.isNaN(free) ? Math.max(1, Math.min(count - 1, free)) : count >> 1;
}

function newDelivery(shared: Shared, parts: Promise<Part[]>, partition: number, index: number): Delivery {
  let isTaken = false;
  return {
    async receipt({ signal } = {}) {
      let start = 0;
      for (const { count, baseOffset, error, standing } of await abortable(parts, signal, throwUnknown)) {
        if (index < start + count) {
          if (!standing) return { partition, offset: baseOffset + BigInt(index - start) };
          if (!isTaken) shared.takeFailure(standing);
          isTaken = true;
          throw error;
        }
        start += count;
      }
      throw new Error("the parts of a batch must cover all of its records");
    },
  };
}
