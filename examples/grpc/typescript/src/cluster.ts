import { setTimeout as sleep } from "node:timers/promises";
import { Client, type MethodDefinition, Metadata, type ServiceError, credentials, status } from "@grpc/grpc-js";

const DEADLINE_MS = 10_000; // of one attempt
const TIMEOUT_MS = 60_000; // for a call, retries included
const BROKEN = [status.UNAVAILABLE, status.UNKNOWN, status.INTERNAL, status.CANCELLED, status.DEADLINE_EXCEEDED];

/** Calls to a cluster of which any node may die: a channel to each, and the next one after a failure. */
export class Cluster {
  private readonly nodes: Client[];
  private turn = 0;

  constructor(addresses: string[]) {
    const options = { "grpc.max_receive_message_length": -1 }; // an answer may be larger than the 4 MiB of the default
    this.nodes = addresses.map((address) => new Client(address, credentials.createInsecure(), options));
  }

  /** The answer of whichever node gives one. Only for calls that are safe to repeat: see `messageId` for Produce. */
  async call<Q, A>(method: MethodDefinition<Q, A>, request: Q): Promise<A> {
    const end = Date.now() + TIMEOUT_MS;
    for (;;) {
      const turn = this.turn;
      try {
        return await attempt(this.nodes[turn % this.nodes.length], method, request);
      } catch (thrown) {
        const error = thrown as ServiceError;
        if (!maySucceedLater(error) || Date.now() > end) throw error;
        console.error(`trying again after ${error.message}`);
        if (this.turn === turn) this.turn++; // of several calls that fail together, one moves on for all
        await sleep(Number(trailer(error, "raftmq-retry-after-ms") ?? 100));
      }
    }
  }

  close(): void {
    for (const node of this.nodes) node.close();
  }
}

function attempt<Q, A>(node: Client, method: MethodDefinition<Q, A>, request: Q): Promise<A> {
  const { path, requestSerialize, responseDeserialize } = method;
  const options = { deadline: Date.now() + DEADLINE_MS };
  return new Promise((resolve, reject) => {
    node.makeUnaryRequest(path, requestSerialize, responseDeserialize, request, new Metadata(), options, (error, answer) =>
      error ? reject(error) : resolve(answer!),
    );
  });
}

function maySucceedLater(error: ServiceError): boolean {
  const told = trailer(error, "raftmq-retriable");
  // Without trailers the connection broke; or an answer was above the client's limit, which gRPC calls RESOURCE_EXHAUSTED.
  return told === undefined ? BROKEN.includes(error.code) : told === "true";
}

/** What a node says of a failed call, such as `raftmq-reason`. */
export function trailer(error: ServiceError, name: string): string | undefined {
  return error.metadata?.get(name)[0]?.toString();
}
