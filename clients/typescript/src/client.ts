import type { DescService } from "@bufbuild/protobuf";
import { Connection, type Stub } from "./connection.js";
import { type ConsumerOptions, consume } from "./consumer.js";
import { RaftmqError } from "./errors.js";
import { Broker } from "./gen/raftmq/v1/broker_pb.js";
import { type ConnectOptions, checkOptions } from "./options.js";
import { Producer, type ProducerOptions } from "./producer.js";
import type { Handler } from "./record.js";
import { loadTls } from "./tls.js";
import { type WorkerOptions, work } from "./worker.js";

/** Returns a client once a node has accepted its credentials. */
export async function connect(options: ConnectOptions): Promise<Client> {
  checkOptions(options);
  const connection = new Connection(options, await loadTls(options.tls));
  try {
    await connection.stub(Broker).getServerInfo({}, { signal: options.signal });
  } catch (error) {
    connection.close();
    if (error instanceof RaftmqError && error.metadata.last_reason === "UNAVAILABLE")
      error.message += "; if the nodes are up, check that the option tls has their CA and a client certificate";
    throw error;
  }
  return new Client(connection);
}

/** A connection to a cluster, which fails over between its nodes. A failed request rejects with a RaftmqError. */
export class Client {
  readonly #connection: Connection;

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  /** Returns a producer for an existing topic. Close it to deliver its last records. */
  producer(topic: string, options: ProducerOptions = {}): Promise<Producer> {
    return Producer.open(this.#connection, topic, options);
  }

  /**
   * Passes the messages of a queue to `handler`, and extends their leases meanwhile. A message is acknowledged if the
   * handler returns, and retried with the group's backoff if it throws.
   *
   * The worker outlasts any outage. It resolves once its signal is aborted and the running handlers have ended, or
   * rejects with an error that no retry can fix, such as PERMISSION_DENIED.
   */
  work(options: WorkerOptions, handler: Handler): Promise<void> {
    return work(this.#connection, options, handler);
  }

  /**
   * Joins a consumer group, and passes the records of its partitions to `handler`, one at a time and in order. It
   * commits the offsets of handled records, sends heartbeats meanwhile, and rejoins if it was evicted. A new group
   * starts at the oldest record.
   *
   * The member outlasts any outage. It resolves once its signal is aborted and it has left the group. It also leaves
   * at an error that no retry can fix, or at the handler's first error, and rejects with that. The next member then
   * starts with the record that failed.
   */
  consume(options: ConsumerOptions, handler: Handler): Promise<void> {
    return consume(this.#connection, options, handler);
  }

  /** Returns the methods of any service, as in `client.stub(Admin).listTopics({})`. */
  stub<Service extends DescService>(service: Service): Stub<Service> {
    return this.#connection.stub(service) as Stub<Service>;
  }

  /** Ends all calls and closes the connections. Close producers first, or their buffered records fail. */
  close(): void {
    this.#connection.close();
  }
}
