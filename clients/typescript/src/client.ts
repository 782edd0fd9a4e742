import type { DescService } from "@bufbuild/protobuf";
import { BusyProducers } from "./busy-producers.js";
import { Connection, type Stub } from "./connection.js";
import { Consumer, type ConsumerOptions } from "./consumer.js";
import { invalidArgument, messageOf, RaftmqError } from "./errors.js";
import { Broker } from "./gen/raftmq/v1/broker_pb.js";
import { checkedHandler } from "./handler.js";
import { type ConnectOptions, checkOptions } from "./options.js";
import { Producer, type ProducerOptions } from "./producer.js";
import { type ReaderOptions, read } from "./reader.js";
import { type BatchHandler, type Handler, type Message, type NewRecord, toWireRecord } from "./record.js";
import type { Receipt } from "./sender.js";
import type { Cancellable } from "./signals.js";
import { loadTls } from "./tls.js";
import { toBatchHandler, withTraceHeaders } from "./tracing.js";
import { ackAndPublish, Worker, type WorkerOptions } from "./worker.js";

/**
 * Returns a client once a node has accepted its credentials. The client stays with that cluster. If an address later
 * leads to another one, calls fail with PRECONDITION_FAILED.
 */
export async function connect(options: ConnectOptions): Promise<Client> {
  checkOptions(options);
  const connection = new Connection(options, await loadTls(options.tls));
  try {
    await connection.stub(Broker).getServerInfo({}, { signal: options.signal });
  } catch (error) {
    connection.close();
    if (error instanceof RaftmqError && error.metadata.last_reason === "UNAVAILABLE") {
      error.message += "; if the nodes are up, check that the option tls has their CA and a client certificate";
    }
    throw error;
  }
  connection.discover();
  return new Client(connection);
}

/** A connection to a cluster, which fails over between its nodes. A failed request rejects with a RaftmqError. */
export class Client {
  readonly #connection: Connection;
  readonly #producers = new BusyProducers();

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  /** Returns a producer for an existing topic. Close it to deliver its last records. */
  producer(topic: string, options: ProducerOptions = {}): Promise<Producer> {
    return Producer.open(this.#connection, this.#producers, topic, options);
  }

  /**
   * Appends a record unless the topic remembers its id, in which case it returns the first receipt. Unlike a producer,
   * it also deduplicates what the application sends again, as after a restart. The id has 1 to 256 bytes, and the
   * topic's message id window says how long it is remembered.
   *
   * A repeated record must be identical, so no trace headers are added.
   */
  async sendOnce(
    topic: string,
    id: string,
    record: NewRecord,
    { signal }: Cancellable = {},
  ): Promise<Receipt & { isDuplicate: boolean }> {
    if (!id) throw invalidArgument("id", "must not be empty");
    const request = { topic, messageId: id, records: [toWireRecord(record)] };
    const { receipt } = await this.#connection.stub(Broker).produce(request, { idempotent: true, signal });
    const { partition = 0, baseOffset = 0n, duplicate = false } = receipt ?? {};
    return { partition, offset: baseOffset, isDuplicate: duplicate };
  }

  /**
   * Passes the messages of a queue to `handler`, and extends their leases meanwhile. A message is acknowledged if the
   * handler returns, and retried with the group's backoff if it throws; see also `DeadLetter` and `RetryAfter`.
   *
   * The worker outlasts any outage. It resolves once its signal is aborted and the running handlers have ended, or
   * rejects with an error that no retry can fix, such as PERMISSION_DENIED.
   */
  async work(options: WorkerOptions, handler: Handler): Promise<void> {
    await new Worker(this.#connection, { ...options, batchSize: 1 }, this.#toBatchHandler(handler)).run();
  }

  /**
   * Is like `work`, but passes the messages that arrive together in one call. It does not wait for a batch to fill.
   * After a failure, each message of the batch is retried alone. `DeadLetter` makes all of them dead letters, so throw
   * it only for a batch of one.
   */
  async workBatches(options: WorkerOptions, handler: BatchHandler): Promise<void> {
    await new Worker(this.#connection, options, checkedHandler(handler)).run();
  }

  /**
   * Acknowledges a worker's message and appends records to its partition, in one atomic step. Of all workers that get
   * the message, only one appends its records. Await it in the handler.
   */
  async ackAndPublish(message: Message, records: readonly NewRecord[]): Promise<void> {
    const traced = records.map((record) => withTraceHeaders(this.#connection.tracing, record));
    await ackAndPublish(message, traced);
  }

  /**
   * Joins a consumer group, and passes the records of its partitions to `handler`, one at a time and in order. It
   * commits the offsets of handled records every second, sends heartbeats meanwhile, and rejoins if it was evicted.
   *
   * The member outlasts any outage. It resolves once its signal is aborted and it has left the group. It also leaves
   * at an error that no retry can fix, or at the handler's first error, and rejects with that. The next member then
   * starts with the record that failed.
   */
  async consume(options: ConsumerOptions, handler: Handler): Promise<void> {
    await new Consumer(this.#connection, { ...options, batchSize: 1 }, this.#toBatchHandler(handler)).run();
  }

  /**
   * Is like `consume`, but passes consecutive records of a partition in one call. It does not wait for a batch to fill.
   * After an error, the next member starts with the batch's first record.
   */
  async consumeBatches(options: ConsumerOptions, handler: BatchHandler): Promise<void> {
    await new Consumer(this.#connection, options, checkedHandler(handler)).run();
  }

  /**
   * Passes a topic's records to `handler`, one at a time and in the order of each partition. It needs no group and
   * commits nothing, so it suits a replay.
   *
   * Once it has started, the reader outlasts any outage. It rejects with the handler's first error, or one that no
   * retry can fix. That is OFFSET_OUT_OF_RANGE if retention removes records before they are read.
   */
  async read(options: ReaderOptions, handler: Handler): Promise<void> {
    await read(this.#connection, options, this.#toBatchHandler(handler));
  }

  /**
   * Is for health checks. It resolves once a node says that it is ready for clients, and otherwise rejects with the
   * reasons after five seconds.
   */
  ping({ signal }: Cancellable = {}): Promise<void> {
    return this.#connection.ping(signal);
  }

  /** Returns the methods of any service, as in `client.stub(Admin).listTopics({})`. */
  stub<Service extends DescService>(service: Service): Stub<Service> {
    return this.#connection.stub(service) as Stub<Service>;
  }

  /**
   * Closes the open producers, whose buffered records get ten seconds. It then ends all calls and closes the
   * connections. It rejects with a producer's error, or with an AggregateError if several have one.
   */
  async close(): Promise<void> {
    const closing = this.#producers.closeAll();
    // With nothing to deliver, the calls end at once, even for a caller that does not wait.
    const results = closing.length > 0 ? await Promise.allSettled(closing) : [];
    this.#connection.close();
    const errors = results.flatMap((result) => (result.status === "rejected" ? [result.reason] : []));
    if (errors.length > 0)
      throw errors.length === 1 ? errors[0] : new AggregateError(errors, errors.map(messageOf).join("; "));
  }

  #toBatchHandler(handler: Handler): BatchHandler {
    return toBatchHandler(this.#connection.tracing, checkedHandler(handler));
  }
}
