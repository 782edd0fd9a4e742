import { isIPv6 } from "node:net";
import type { SecureContext } from "node:tls";
import { status } from "@grpc/grpc-js";
import { RaftmqError } from "./errors.js";
import type { NodeInfo } from "./gen/raftmq/v1/broker_pb.js";
import type { ResponseHeader } from "./gen/raftmq/v1/types_pb.js";
import { Node, type NodeContext } from "./node.js";
import type { ConnectOptions } from "./options.js";
import { onAbort } from "./signals.js";
import { loadTls } from "./tls.js";

/** How long a partition's leader is reached through other nodes after a call to it has failed. */
const AVOID_MS = 15_000;

/** The configured and the discovered addresses of one cluster. */
export class NodeSet implements NodeContext {
  readonly closed: AbortSignal;
  readonly #options: ConnectOptions;
  #tls: SecureContext | undefined;
  #nodes: Node[] = [];
  #clusterId = "";

  constructor(options: ConnectOptions, tls: SecureContext | undefined, closed: AbortSignal) {
    this.closed = closed;
    this.#options = options;
    this.#tls = tls;
    for (const address of options.addresses) {
      const position = Math.floor(Math.random() * (this.#nodes.length + 1)); // spreads the clients over the nodes
      this.#nodes.splice(position, 0, new Node(address, false, this));
    }
    onAbort(closed, () => {
      for (const node of this.#nodes) node.disconnect();
    });
  }

  get usable(): Node[] {
    return this.#nodes.filter((node) => node.isUsable);
  }

  get unidentified(): Node[] {
    return this.#nodes.filter((node) => node.id === 0);
  }

  /**
   * Returns the preferred node unless it has failed lately, and else the one that has gone longest without a failure.
   * Any node serves any call, so the preference only saves a hop.
   */
  pick(preferred = 0): Node {
    const isLeader = (node: Node) => node.id === preferred && performance.now() - node.failedAt > AVOID_MS;
    const leader = preferred ? this.#nodes.find(isLeader) : undefined;
    return leader ?? this.usable.reduce((best, node) => (node.failedAt < best.failedAt ? node : best));
  }

  /** Replaces the discovered addresses. A node that a configured address leads to is reached only through that. */
  update(advertised: readonly NodeInfo[]): void {
    const ids = new Map(advertised.map((info) => [addressOf(info), info.nodeId]));
    const gone = this.#nodes.filter((node) => node.isDiscovered && !ids.has(node.address));
    for (const node of gone) node.disconnect();
    this.#nodes = this.#nodes.filter((node) => !gone.includes(node));
    for (const [address, id] of ids) {
      const isKnown = this.#nodes.some((node) => node.address === address || (!node.isDiscovered && node.id === id));
      if (!isKnown) this.#nodes.push(new Node(address, true, this));
    }
  }

  async loadTls(): Promise<SecureContext | undefined> {
    this.#tls = await loadTls(this.#options.tls).catch(() => this.#tls); // the file is unusable while it is replaced
    return this.#tls;
  }

  checkCluster(response: object): void {
    const found = (response as { header?: ResponseHeader }).header?.clusterId;
    if (!found) return;
    this.#clusterId ||= found;
    if (found !== this.#clusterId) {
      const message = `this client is connected to cluster ${this.#clusterId}, but a node of cluster ${found} answered`;
      throw new RaftmqError("PRECONDITION_FAILED", status.FAILED_PRECONDITION, message, { outcome: "UNKNOWN" });
    }
  }
}

function addressOf({ host, port }: NodeInfo): string {
  return isIPv6(host) ? `[${host}]:${port}` : `${host}:${port}`;
}
