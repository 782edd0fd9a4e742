import { setImmediate } from "node:timers/promises";
import { status } from "@grpc/grpc-js";
import type { BusyProducers } from "./busy-producers.js";
import type { Connection, RetryPolicy } from "./connection.js";
import { cancelled, checkPositive, invalidArgument, RaftmqError, throwUnknown } from "./errors.js";
import { FailureLog } from "./failures.js";
import { Admin } from "./gen/raftmq/v1/admin_pb.js";
import { Broker } from "./gen/raftmq/v1/broker_pb.js";
import { type Entry, encode, hashSlot, keyOf, type NewRecord, partitionForSlot } from "./record.js";
import { type Compression, type Delivery, RECORD_OVERHEAD_BYTES, type Receipt, Sender, type Shared } from "./sender.js";
import { abortable, type Cancellable, onAbort, Scope, STOP_TIMEOUT_MS } from "./signals.js";
import { withTraceHeaders } from "./tracing.js";

const MAX_BATCH_BYTES = 1024 * 1024;
/** An upper bound. A topic's size limit includes the header. */
const BATCH_HEADER_BYTES = 64;
/** A loop of `enqueue` calls lets the event loop run after this many bytes, so that batches leave meanwhile. */
const YIELD_BYTES = 256 * 1024;
/** How long an idle producer trusts the partition count, which a busy one gets with each response. */
const MAX_TOPIC_AGE_MS = 1_000;

export interface ProducerOptions {
  /** Limits the records that wait for their acknowledgement. The default is 32 MiB. */
  bufferBytes?: number;
  /** How long a record is retried. The default is two minutes. */
  deliveryTimeoutMs?: number;
  /** Applies to each batch. The default is none. */
  compression?: Compression;
}

/**
 * Appends records to a topic. Records with the same key go to the same partition, and are stored in the order of the
 * calls. Retries never store a record twice.
 */
export class Producer {
  readonly #connection: Connection;
  readonly #busy: BusyProducers;
  readonly #shared: Shared;
  readonly #bufferBytes: number;
  /** Ends when no further records are accepted. */
  readonly #accepting = new Scope();
  /** One for each partition that the topic has ever had. */
  readonly #senders: Sender[] = [];
  /** The calls that wait for their turn, in order. Each goes ahead and returns true if it can. */
  readonly #waiting = new Set<() => boolean>();
  #buffered = 0;
  #bytesSinceYield = 0;
  #topicId = 0n;
  /** Whether records wait for the partition count. */
  #isConfirming = false;

  private constructor(
    connection: Connection,
    busy: BusyProducers,
    topic: string,
    producerId: bigint,
    options: ProducerOptions,
  ) {
    this.#connection = connection;
    this.#busy = busy;
    this.#bufferBytes = options.bufferBytes ?? 32 * 1024 * 1024;
    this.#shared = {
      broker: connection.stub(Broker),
      topic,
      producerId,
      deliveryTimeoutMs: options.deliveryTimeoutMs ?? 120_000,
      compression: options.compression,
      running: new Scope(),
      failures: new FailureLog(),
      warn: connection.warner({ topic }),
      partitions: 0,
      describedAt: 0,
      batchBytes: 0,
      keyless: Math.floor(Math.random() * 2 ** 16),
      describeTopic: () => this.#describeTopic(),
      onFinished: (bytes) => this.#onFinished(bytes),
      takeFailure: (failure) => {
        this.#shared.failures.take(failure);
        this.#noteIfIdle();
      },
    };
  }

  static async open(
    connection: Connection,
    busy: BusyProducers,
    topic: string,
    options: ProducerOptions,
  ): Promise<Producer> {
    checkPositive({ bufferBytes: options.bufferBytes, deliveryTimeoutMs: options.deliveryTimeoutMs });
    const { compression } = options;
    if (compression && !(["zstd", "lz4"].includes(compression.codec) && typeof compression.compress === "function")) {
      throw invalidArgument("compression", 'needs the codec "zstd" or "lz4", and a function that compresses');
    }
    const { producerId } = await connection.stub(Broker).initProducer({}, { idempotent: true });
    const producer = new Producer(connection, busy, topic, producerId, options);
    await producer.#describeTopic();
    return producer;
  }

  /**
   * Appends a record and waits for its acknowledgement. Concurrent calls share batches. Aborting the signal does not
   * withdraw a buffered record, so the error then has the outcome UNKNOWN.
   */
  async send(record: NewRecord, { signal }: Cancellable = {}): Promise<Receipt> {
    const delivery = await this.enqueue(record, { signal });
    return delivery.receipt({ signal });
  }

  /**
   * Copies a record into the buffer, and waits while that is full. After an error, the record is not sent. The first
   * record after an idle second also waits for the topic's partition count, for up to two seconds.
   */
  async enqueue(record: NewRecord, { signal }: Cancellable = {}): Promise<Delivery> {
    if (this.#accepting.signal.aborted) throw cancelled(this.#accepting.signal, "NOT_APPLIED");
    if (this.#busy.closing.aborted) throw cancelled(this.#busy.closing, "NOT_APPLIED");
    if (signal?.aborted) throw cancelled(signal, "NOT_APPLIED");
    const key = keyOf(record);
    const slot = key && hashSlot(key);
    const entry = encode(withTraceHeaders(this.#connection.tracing, record), key);
    const size = entry.data.length + RECORD_OVERHEAD_BYTES;
    if (size > this.#bufferBytes) {
      const message = `the record needs ${size} bytes, but bufferBytes is ${this.#bufferBytes}`;
      throw new RaftmqError("MESSAGE_TOO_LARGE", status.RESOURCE_EXHAUSTED, message);
    }
    if (this.#buffered === 0) this.#busy.add(this);
    this.#confirmPartitions();
    const add = () => this.#add(entry, size, slot);
    const delivery = (this.#waiting.size === 0 && add()) || (await this.#wait(add, signal));
    if (this.#bytesSinceYield > YIELD_BYTES) {
      this.#bytesSinceYield = 0;
      await setImmediate();
    }
    return delivery;
  }

  /**
   * Waits until the records of all earlier calls are stored or have failed. It rejects while any failure stands,
   * whichever caller enqueued the record. A failure stands until `send` or `Delivery.receipt` has rejected with it, or
   * until `clearFailures` is called.
   */
  async flush({ signal }: Cancellable = {}): Promise<void> {
    const newest = () => this.#senders.map((sender) => sender.finished);
    const batches = this.#waiting.size === 0 ? Promise.resolve(newest()) : this.#wait(newest, undefined);
    const finished = batches.then((all) => Promise.all(all));
    await abortable(finished, signal, throwUnknown);
    const failure = this.#shared.failures.report(this.#shared.topic);
    if (failure) throw failure;
  }

  /**
   * Returns the standing errors, oldest first, and lets flushes succeed again. Records that failed together share one
   * error. Beyond 100 errors, only those with a new reason or outcome are kept.
   */
  clearFailures(): RaftmqError[] {
    const errors = this.#shared.failures.clear();
    this.#noteIfIdle();
    return errors;
  }

  /**
   * Rejects further records and flushes the producer. If the signal is aborted first, the remaining records fail. If it
   * is already aborted, as it may be at a shutdown, they get ten seconds.
   */
  async close({ signal }: Cancellable = {}): Promise<void> {
    this.#accepting.abort(new Error("the producer is closed"));
    try {
      await this.flush({ signal: signal?.aborted ? AbortSignal.timeout(2 * STOP_TIMEOUT_MS) : signal });
    } finally {
      this.#shared.running.abort(this.#accepting.signal.reason);
      this.#busy.delete(this);
    }
  }

  #add(entry: Entry, size: number, slot: number | undefined): Delivery | undefined {
    if (this.#isConfirming || this.#buffered + size > this.#bufferBytes) return;
    this.#buffered += size;
    this.#bytesSinceYield += size;
    const { partitions, keyless } = this.#shared;
    return this.#senders[slot === undefined ? keyless % partitions : partitionForSlot(slot, partitions)]?.add(entry);
  }

  /** Calls `attempt` after the calls that already wait have gone ahead, until it returns a result. */
  #wait<Result>(attempt: () => Result | undefined, signal: AbortSignal | undefined): Promise<Result> {
    return new Promise<Result>((resolve, reject) => {
      const waiter = () => {
        const result = attempt();
        if (result === undefined) return false;
        forget();
        resolve(result);
        return true;
      };
      const giveUp = (aborted: AbortSignal) => {
        this.#waiting.delete(waiter);
        forget();
        reject(cancelled(aborted, "NOT_APPLIED"));
        queueMicrotask(() => this.#admit());
      };
      let forgetters: (() => void)[] = [];
      const forget = () => {
        for (const forgetter of forgetters) forgetter();
      };
      this.#waiting.add(waiter);
      const signals = signal ? [signal, this.#shared.running.signal] : [this.#shared.running.signal];
      forgetters = signals.map((one) => onAbort(one, () => giveUp(one)));
    });
  }

  #admit(): void {
    for (const waiter of this.#waiting) {
      if (!waiter()) break;
      this.#waiting.delete(waiter);
    }
    this.#noteIfIdle();
  }

  /** Tells the client if it has nothing left to deliver or report for this producer. */
  #noteIfIdle(): void {
    if (this.#buffered === 0 && this.#waiting.size === 0 && this.#shared.failures.isEmpty) this.#busy.delete(this);
  }

  #onFinished(bytes: number): void {
    this.#buffered -= bytes;
    this.#admit();
  }

  /**
   * Reads the partition count again if the producer has been idle, so that a key is not sent to the partition that it
   * had before the topic changed. If no node answers soon, the old count stands.
   */
  #confirmPartitions(): void {
    if (this.#buffered > 0 || this.#isConfirming) return;
    if (performance.now() - this.#shared.describedAt < MAX_TOPIC_AGE_MS) return;
    this.#isConfirming = true;
    const resume = () => {
      this.#isConfirming = false;
      this.#admit();
    };
    this.#describeTopic({ timeoutMs: 2_000, attemptTimeoutMs: 1_000 }).then(resume, resume);
  }

  async #describeTopic(policy: RetryPolicy = {}): Promise<void> {
    const shared = this.#shared;
    const admin = this.#connection.stub(Admin);
    const described = admin.describeTopic({ name: shared.topic }, { ...policy, signal: shared.running.signal });
    const { topic } = await described.finally(() => {
      shared.describedAt = performance.now();
    });
    // A topic never loses partitions, so a lower count comes from a node that lags.
    if (topic && (topic.partitions.length > shared.partitions || topic.topicId !== this.#topicId)) {
      shared.partitions = topic.partitions.length;
      this.#topicId = topic.topicId;
    }
    shared.batchBytes = Math.min(topic?.maxBatchBytes ?? 0, MAX_BATCH_BYTES) - BATCH_HEADER_BYTES;
    while (this.#senders.length < shared.partitions) this.#senders.push(new Sender(shared, this.#senders.length));
  }
}
