import { hostname } from "node:os";
import { durationFromMs, durationMs } from "@bufbuild/protobuf/wkt";
import { MIN_RESPONSE_BYTES, ResponseBudget, SLOW_RESPONSE_MS } from "./budget.js";
import type { ReceiveResponse } from "./gen/raftmq/v1/queue_pb.js";
import type { WorkerContext } from "./leases.js";

/**
 * This is short, so that a silent node is noticed soon, and because a worker that stops waits for its last poll.
 * Cancelling the poll could lose a response, whose messages would stay leased.
 */
export const POLL_WAIT = durationFromMs(2_000);
/** Names this process to operators, as a worker or a member. */
export const PROCESS_NAME = `${hostname().slice(0, 100)}-${process.pid}`;

/** `grantedAt` is the earliest time at which the leases can have been granted. */
export type Received = { response: ReceiveResponse; grantedAt: number; leaseMs: number };

/** Makes a worker's Receive calls, one at a time, and fits them to the speed of the link. */
export class Receiver {
  readonly #context: WorkerContext;
  readonly #budget = new ResponseBudget();
  /** Nonzero while responses take a large part of the usual lease to arrive. */
  #longerLeaseMs = 0;
  #groupExists = false;

  constructor(context: WorkerContext) {
    this.#context = context;
  }

  async receive(maxMessages: number, signal: AbortSignal): Promise<Received> {
    const { queue, topic, group, leaseMs = 0 } = this.#context;
    const wantedMs = Math.max(leaseMs, this.#longerLeaseMs);
    const request = {
      topic,
      group,
      worker: PROCESS_NAME,
      maxMessages,
      maxBytes: this.#budget.bytes,
      maxWait: POLL_WAIT,
      lease: wantedMs ? durationFromMs(wantedMs) : undefined,
      fill: true,
      // Recreating a group that was deleted would deliver the whole topic again.
      onlyExistingGroup: this.#groupExists,
    };
    let sentAt = 0;
    const onSent = () => {
      sentAt = performance.now();
    };
    // The messages of a lost response return when their lease ends.
    const response = await queue.receive(request, { idempotent: true, isDownload: true, onSent, signal });
    const received = {
      response,
      grantedAt: sentAt + (response.waited ? durationMs(response.waited) : 0),
      leaseMs: response.lease ? durationMs(response.lease) : 0,
    };
    if (response.messages.length > 0) {
      this.#groupExists = true;
      this.#adapt(received);
    }
    return received;
  }

  #adapt({ response, grantedAt, leaseMs }: Received): void {
    const elapsedMs = performance.now() - grantedAt;
    let bytes = 0;
    for (const { record, token } of response.messages) {
      bytes += (record?.key?.length ?? 0) + (record?.value?.length ?? 0) + token.length;
    }
    this.#budget.observe(bytes, elapsedMs);
    if (elapsedMs < SLOW_RESPONSE_MS) {
      this.#longerLeaseMs = 0;
    } else if (bytes >= MIN_RESPONSE_BYTES && elapsedMs > leaseMs / 3) {
      this.#longerLeaseMs = Math.ceil(4 * elapsedMs); // a lease cannot be extended before its token has arrived
    }
  }
}
