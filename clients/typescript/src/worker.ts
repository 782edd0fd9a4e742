import { hostname } from "node:os";
import { setTimeout } from "node:timers/promises";
import { durationFromMs, durationMs } from "@bufbuild/protobuf/wkt";
import { type Connection, keepAlivePolicy } from "./connection.js";
import { checkPositive, errorFromProto, invalidArgument, isRetriable, messageOf } from "./errors.js";
import { Queue, type QueueMessage, type VerdictFailure } from "./gen/raftmq/v1/queue_pb.js";
import { type Handler, toMessage } from "./record.js";
import { Scope, sleep } from "./signals.js";

// These are short, because a worker that stops waits for its last poll. Cancelling the poll could lose a response,
// whose messages would stay leased.
export const POLL_WAIT = durationFromMs(2_000);
const POLL_TIMEOUT_MS = 8_000;
/** Names this process to operators, as a worker or a member. */
export const PROCESS_NAME = `${hostname().slice(0, 100)}-${process.pid}`;
/** A connection carries 1,024 calls at a time. */
const MAX_CONCURRENCY = 1_000;

export interface WorkerOptions {
  topic: string;
  /** The queue group, which is created if it does not exist. */
  group: string;
  /** The number of messages that are handled at a time, up to 1,000. The default is 1. */
  concurrency?: number;
  /** How long the messages of a crashed worker stay hidden from others. The default is the group's setting. */
  leaseMs?: number;
  /** Stops the worker. */
  signal?: AbortSignal;
}

/** A worker's handler throws this to make the message a dead letter without further attempts. */
export class DeadLetter extends Error {
  override readonly name = "DeadLetter";
}

export async function work(connection: Connection, options: WorkerOptions, handler: Handler): Promise<void> {
  const { topic, group, concurrency = 1, leaseMs, signal } = options;
  checkPositive({ concurrency }, MAX_CONCURRENCY);
  checkPositive({ leaseMs });
  if (typeof handler !== "function") throw invalidArgument("handler", "must be a function");
  const queue = connection.stub(Queue);
  const lease = leaseMs === undefined ? undefined : durationFromMs(leaseMs);
  const warn = (text: string, error: unknown) => connection.warn(`queue ${topic}/${group}: ${text}`, error);
  const tasks = new Set<Promise<void>>();
  /** One for each partition, so that a call succeeds or is retried as a whole. */
  const acks = new Map<number, { tokens: Uint8Array[]; sent: Promise<Verdict> }>();
  let onFinished = () => {};
  try {
    while (!signal?.aborted) {
      const maxMessages = concurrency - tasks.size;
      if (maxMessages === 0) {
        await new Promise<void>((resolve) => (onFinished = resolve));
        continue;
      }
      const request = { topic, group, maxMessages, maxWait: POLL_WAIT, lease, worker: PROCESS_NAME, fill: true };
      // The messages of a lost response return when their lease ends.
      const received = await queue.receive(request, { idempotent: true, timeoutMs: POLL_TIMEOUT_MS }).catch((error) => {
        if (!isRetriable(error)) throw error;
        warn("no messages could be received", error);
      });
      for (const message of received?.messages ?? []) {
        const task = run(message, received?.lease ? durationMs(received.lease) : 0).finally(() => {
          tasks.delete(task);
          onFinished();
        });
        tasks.add(task);
      }
    }
  } finally {
    await Promise.all(tasks);
  }

  async function run(message: QueueMessage, grantedMs: number): Promise<void> {
    const leased = new Scope();
    extend(message, grantedMs, leased.signal).catch((error) => leased.abort(error));
    await handleAndSettle(message, leased.signal)
      .then(throwFailure)
      .catch((error) => warn("a message may be delivered again", error));
    leased.abort(null); // only after the settlement, which a failover can delay
  }

  async function handleAndSettle(message: QueueMessage, leased: AbortSignal): Promise<Verdict> {
    const [request, policy] = [{ topic, group, tokens: [message.token] }, { idempotent: true }];
    if (signal?.aborted) return queue.release({ ...request, undelivered: true }, policy);
    try {
      await handler(toMessage(topic, message.partition, message), leased);
    } catch (thrown) {
      const error = messageOf(thrown).slice(0, 256); // at most the 1,024 bytes that a node accepts
      if (thrown instanceof DeadLetter) return queue.park({ ...request, error }, policy);
      if (signal?.aborted) return queue.release(request, policy); // the shutdown is not the message's fault
      warn("the handler failed", thrown);
      return queue.retry({ ...request, error }, policy);
    }
    const batch = acks.get(message.partition) ?? { tokens: [], sent: sendAcks(message.partition) };
    acks.set(message.partition, batch);
    batch.tokens.push(message.token);
    return batch.sent;
  }

  async function sendAcks(partition: number): Promise<Verdict> {
    await setTimeout(1); // lets handlers that end together share the call
    const tokens = acks.get(partition)?.tokens;
    acks.delete(partition);
    return queue.ack({ topic, group, tokens }, { idempotent: true });
  }

  /**
   * Renews a lease until `leased` is aborted, or rejects with the error with which the lease was lost. An outage does
   * not count as a loss, because leases do not run down while a partition has no leader.
   */
  async function extend({ token }: QueueMessage, grantedMs: number, leased: AbortSignal): Promise<void> {
    for (await sleep(grantedMs / 3, leased); !leased.aborted; await sleep(grantedMs / 3, leased)) {
      try {
        throwFailure(await queue.extend({ topic, group, tokens: [token], lease }, keepAlivePolicy(grantedMs, leased)));
      } catch (error) {
        if (!isRetriable(error)) throw error;
      }
    }
  }
}

type Verdict = { failures: VerdictFailure[] };

function throwFailure({ failures: [failure] }: Verdict): void {
  if (failure?.error) throw errorFromProto(failure.error);
}
