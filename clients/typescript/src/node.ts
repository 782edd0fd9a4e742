import type { SecureContext } from "node:tls";
import type * as grpc from "@grpc/grpc-js";
import { hasReason, RaftmqError, unavailable } from "./errors.js";
import { Broker, type GetServerInfoResponse } from "./gen/raftmq/v1/broker_pb.js";
import { Link } from "./link.js";

const CONNECT_TIMEOUT_MS = 3_000;
/** The age from which a failure replaces a connection. It spares overloaded nodes the handshakes. */
const RECONNECT_AFTER_MS = 3_000;

/** What the nodes of a client share. */
export interface NodeContext {
  readonly closed: AbortSignal;
  loadTls(): Promise<SecureContext | undefined>;
  /** Throws if a response comes from another cluster than the first one did. */
  checkCluster(response: object): void;
}

/** An address, and the connection to it. */
export class Node {
  readonly address: string;
  readonly isDiscovered: boolean;
  /** The id of the node that has answered there, or 0. */
  id = 0;
  failedAt = Number.NEGATIVE_INFINITY;
  readonly #context: NodeContext;
  #link: Link | undefined;
  #connecting: Promise<Link> | undefined;

  constructor(address: string, isDiscovered: boolean, context: NodeContext) {
    this.address = address;
    this.isDiscovered = isDiscovered;
    this.#context = context;
  }

  /** A discovered address is not used until it has answered, because the client may have no route to it. */
  get isUsable(): boolean {
    return !this.isDiscovered || this.id !== 0;
  }

  /**
   * Returns a link to a node of the right cluster, or rejects with the outcome NOT_APPLIED. If a request itself had to
   * open the connection, a refused connection could not be told apart from a lost response.
   */
  async connect(metadata: grpc.Metadata): Promise<Link> {
    if (this.#link?.isReady) return this.#link;
    this.#connecting ??= this.#reconnect(metadata).finally(() => {
      this.#connecting = undefined;
    });
    return this.#connecting;
  }

  /**
   * Sends the next calls to other nodes. It also replaces the connection, because an address with a load balancer or
   * several DNS records may then lead to a healthy node.
   */
  avoid(): void {
    this.failedAt = performance.now();
    if (this.#link && this.failedAt - this.#link.openedAt > RECONNECT_AFTER_MS) this.disconnect();
  }

  /** Closes the connection once its calls have ended. */
  disconnect(): void {
    this.#link?.client.close();
    this.#link = undefined;
  }

  async #reconnect(metadata: grpc.Metadata): Promise<Link> {
    const { closed } = this.#context;
    const tls = await this.#context.loadTls();
    closed.throwIfAborted();
    this.disconnect();
    const link = new Link(this.address, tls);
    try {
      const request = { method: Broker.method.getServerInfo, bytes: Buffer.alloc(0), metadata };
      const info = (await link.call(request, CONNECT_TIMEOUT_MS, closed)) as GetServerInfoResponse;
      closed.throwIfAborted();
      this.#context.checkCluster(info);
      this.id = info.header?.nodeId ?? 0;
    } catch (error) {
      link.client.close();
      if (!(error instanceof RaftmqError)) throw error;
      if (hasReason(error, "PRECONDITION_FAILED")) {
        this.id = 0;
        this.avoid();
        if (this.isDiscovered) throw unavailable(error.message);
      }
      throw error.withOutcome("NOT_APPLIED");
    }
    this.#link = link;
    return link;
  }
}
