import { setImmediate } from "node:timers/promises";
import { status } from "@grpc/grpc-js";
import type { Connection } from "./connection.js";
import { cancelled, checkPositive, RaftmqError } from "./errors.js";
import { Admin } from "./gen/raftmq/v1/admin_pb.js";
import { Broker } from "./gen/raftmq/v1/broker_pb.js";
import { type Entry, encode, type NewRecord, partitionForKey, toBuffer } from "./record.js";
import { type Delivery, RECORD_OVERHEAD_BYTES, type Receipt, Sender, type Shared } from "./sender.js";
import { abortable, Scope } from "./signals.js";

const MAX_BATCH_BYTES = 1024 * 1024;
/** An upper bound. A topic's size limit includes the header. */
const BATCH_HEADER_BYTES = 64;
/** A loop of `enqueue` calls lets the event loop run after this many bytes, so that batches leave meanwhile. */
const YIELD_BYTES = 256 * 1024;

export interface ProducerOptions {
  /** Limits the records that wait for their acknowledgement. The default is 32 MiB. */
  bufferBytes?: number;
  /** How long a batch is retried, from the time of its first record. The default is two minutes. */
  deliveryTimeoutMs?: number;
}

type Cancellable = { signal?: AbortSignal };

/**
 * Appends records to a topic. Records with the same key go to the same partition, and are stored in the order of the
 * calls. Retries never store a record twice.
 */
export class Producer {
  readonly #shared: Shared;
  readonly #bufferBytes: number;
  /** Ends when no further records are accepted. */
  readonly #accepting = new Scope();
  /** One for each partition that the topic has ever had. */
  readonly #senders: Sender[] = [];
  /** The calls that wait for buffer space, in order. Each adds its record and returns true if that fits now. */
  readonly #waiting = new Set<() => boolean>();
  #buffered = 0;
  #bytesSinceYield = 0;
  /** The first error of a record since the last flush. */
  #failure: RaftmqError | undefined;

  private constructor(connection: Connection, topic: string, producerId: bigint, options: ProducerOptions) {
    this.#bufferBytes = options.bufferBytes ?? 32 * 1024 * 1024;
    this.#shared = {
      broker: connection.stub(Broker),
      topic,
      producerId,
      deliveryTimeoutMs: options.deliveryTimeoutMs ?? 120_000,
      running: new Scope(),
      partitions: 0,
      batchBytes: 0,
      keyless: Math.floor(Math.random() * 2 ** 16),
      describeTopic: () => this.#describeTopic(connection),
      onFinished: (bytes, error) => this.#onFinished(bytes, error),
    };
  }

  static async open(connection: Connection, topic: string, options: ProducerOptions): Promise<Producer> {
    checkPositive({ bufferBytes: options.bufferBytes, deliveryTimeoutMs: options.deliveryTimeoutMs });
    const { producerId } = await connection.stub(Broker).initProducer({}, { idempotent: true });
    const producer = new Producer(connection, topic, producerId, options);
    await producer.#describeTopic(connection);
    return producer;
  }

  /**
   * Appends a record and waits for its acknowledgement. Concurrent calls share batches. Aborting the signal does not
   * withdraw a buffered record, so the error then has the outcome UNKNOWN.
   */
  async send(record: NewRecord, { signal }: Cancellable = {}): Promise<Receipt> {
    const delivery = await this.enqueue(record, { signal });
    return abortable(delivery.receipt(), signal, throwUnknown);
  }

  /** Copies a record into the buffer, and waits only while that is full. After an error, the record is not sent. */
  async enqueue(record: NewRecord, { signal }: Cancellable = {}): Promise<Delivery> {
    if (this.#accepting.signal.aborted) throw cancelled(this.#accepting.signal, "NOT_APPLIED");
    if (signal?.aborted) throw cancelled(signal, "NOT_APPLIED");
    const key = record.key === undefined ? undefined : toBuffer(record.key);
    const entry = encode(record, key);
    const size = entry.data.length + RECORD_OVERHEAD_BYTES;
    if (size > this.#bufferBytes) {
      const message = `the record needs ${size} bytes, but bufferBytes is ${this.#bufferBytes}`;
      throw new RaftmqError("MESSAGE_TOO_LARGE", status.RESOURCE_EXHAUSTED, message);
    }
    const add = () => this.#add(entry, size, key);
    const delivery = (this.#waiting.size === 0 && add()) || (await this.#wait(add, signal));
    if (this.#bytesSinceYield > YIELD_BYTES) {
      this.#bytesSinceYield = 0;
      await setImmediate();
    }
    return delivery;
  }

  /**
   * Waits until the buffered records are stored or have failed. It rejects with the first error of any record since
   * the last flush, so that no failure goes unnoticed.
   */
  async flush({ signal }: Cancellable = {}): Promise<void> {
    await abortable(Promise.all(this.#senders.map((sender) => sender.finished)), signal, throwUnknown);
    const failure = this.#failure;
    this.#failure = undefined;
    if (failure) throw failure;
  }

  /** Rejects further records and flushes the producer. If the signal is aborted first, the remaining records fail. */
  async close(options: Cancellable = {}): Promise<void> {
    this.#accepting.abort(new Error("the producer is closed"));
    await this.flush(options).finally(() => this.#shared.running.abort(this.#accepting.signal.reason));
  }

  #add(entry: Entry, size: number, key: Buffer | undefined): Delivery | undefined {
    if (this.#buffered + size > this.#bufferBytes) return;
    this.#buffered += size;
    this.#bytesSinceYield += size;
    const { partitions, keyless } = this.#shared;
    return this.#senders[key ? partitionForKey(key, partitions) : keyless % partitions]?.add(entry);
  }

  #wait(add: () => Delivery | undefined, signal: AbortSignal | undefined): Promise<Delivery> {
    const scope = new Scope(signal, this.#accepting.signal);
    return new Promise<Delivery>((resolve, reject) => {
      const waiter = () => {
        const delivery = add();
        if (delivery) resolve(delivery);
        return delivery !== undefined;
      };
      this.#waiting.add(waiter);
      scope.signal.onabort = () => this.#waiting.delete(waiter) && reject(cancelled(scope.signal, "NOT_APPLIED"));
    }).finally(() => scope.abort(null));
  }

  #onFinished(bytes: number, error: RaftmqError | undefined): void {
    this.#buffered -= bytes;
    this.#failure ??= error;
    for (const waiter of this.#waiting) {
      if (!waiter()) break;
      this.#waiting.delete(waiter);
    }
  }

  async #describeTopic(connection: Connection): Promise<void> {
    const shared = this.#shared;
    const { signal } = shared.running;
    const { topic } = await connection.stub(Admin).describeTopic({ name: shared.topic }, { signal });
    shared.partitions = topic?.partitions.length ?? 0;
    shared.batchBytes = Math.min(topic?.maxBatchBytes ?? 0, MAX_BATCH_BYTES) - BATCH_HEADER_BYTES;
    while (this.#senders.length < shared.partitions) this.#senders.push(new Sender(shared, this.#senders.length));
  }
}

function throwUnknown(signal: AbortSignal): never {
  throw cancelled(signal, "UNKNOWN");
}
