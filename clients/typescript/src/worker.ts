import { setImmediate } from "node:timers/promises";
import type { Connection } from "./connection.js";
import { checkPositive, hasReason, invalidArgument, isRetriable, messageOf } from "./errors.js";
import { Queue, type QueueMessage } from "./gen/raftmq/v1/queue_pb.js";
import { LeaseKeeper, type WorkerContext } from "./leases.js";
import { type Leased, MAX_PREFETCH_AGE_MS, MAX_RECEIVED, PrefetchBuffer } from "./prefetch.js";
import { type Received, Receiver } from "./receiver.js";
import { type BatchHandler, type Message, type NewRecord, toMessage, toWireRecord } from "./record.js";
import { LINGER_MS, type Settlement, Settler } from "./settler.js";
import { Scope, STOP_TIMEOUT_MS, sleep, withGrace } from "./signals.js";

const MAX_CONCURRENCY = 1_000;
const DEFAULT_PREFETCH = 2_000;
export const DEFAULT_BATCH_SIZE = 100;
const MAX_RETRY_DELAY_MS = 30 * 24 * 3_600_000;
/** Handlers that never wait let the event loop run after this time, so that leases and sessions are renewed. */
export const YIELD_MS = 10;
const UNDELIVERED: Settlement = { kind: "release", undelivered: true };

export interface WorkerOptions {
  topic: string;
  /** The queue group, which is created if it does not exist. */
  group: string;
  /** The number of handlers that run at a time, up to 1,000. The default is 1. */
  concurrency?: number;
  /** How long the messages of a crashed worker stay hidden from others. The default is the group's setting. */
  leaseMs?: number;
  /**
   * Limits the messages that wait for a handler. Within it, a worker keeps a tenth of a second of work ready. The
   * default is 2,000, and 0 turns prefetching off.
   */
  prefetch?: number;
  /** Limits the batches of `workBatches`. The default is 100. */
  batchSize?: number;
  /** Stops the worker. */
  signal?: AbortSignal;
}

/** A worker's handler throws this to make the message a dead letter without further attempts. */
export class DeadLetter extends Error {
  override readonly name = "DeadLetter";
}

/**
 * A worker's handler throws this to have the message retried after a delay of up to 30 days, instead of the group's
 * backoff. The attempt counts as failed.
 */
export class RetryAfter extends Error {
  override readonly name = "RetryAfter";
  readonly delayMs: number;

  constructor(delayMs: number, message = `retry after ${delayMs} ms`, options?: { cause?: unknown }) {
    super(message, options);
    this.delayMs = Math.min(Math.max(Math.ceil(delayMs) || 0, 0), MAX_RETRY_DELAY_MS);
  }
}

const holders = new WeakMap<Message, { leased: Leased; context: WorkerContext }>();

export async function ackAndPublish(message: Message, records: readonly NewRecord[]): Promise<void> {
  const holder = holders.get(message);
  if (!holder) throw invalidArgument("message", "only the message of a queue worker can be acknowledged");
  const { queue, topic, group } = holder.context;
  const request = { topic, group, tokens: [holder.leased.token], records: records.map(toWireRecord) };
  await queue.ackAndPublish(request, { idempotent: true });
  if (!holder.leased.isSettled) holder.leased.lease.unfinished--;
  holder.leased.isSettled = true;
}

/** Passes messages from its receiver through its buffer and its handlers to its settler. */
export class Worker {
  readonly #context: WorkerContext;
  readonly #handler: BatchHandler;
  readonly #running: Scope;
  readonly #background = new Scope();
  readonly #buffer: PrefetchBuffer;
  readonly #leases: LeaseKeeper;
  readonly #settler: Settler;
  readonly #handlers = new Set<Promise<void>>();

  constructor(connection: Connection, options: WorkerOptions, handler: BatchHandler) {
    const { topic, group, leaseMs, concurrency = 1, batchSize = DEFAULT_BATCH_SIZE } = options;
    const { prefetch = DEFAULT_PREFETCH } = options;
    checkPositive({ concurrency }, MAX_CONCURRENCY);
    checkPositive({ batchSize }, MAX_RECEIVED);
    checkPositive({ leaseMs, prefetch: prefetch === 0 ? undefined : prefetch });
    const warn = connection.warner({ topic, group });
    this.#context = { queue: connection.stub(Queue), topic, group, leaseMs, ended: this.#background.signal, warn };
    this.#handler = handler;
    this.#running = new Scope(options.signal);
    this.#buffer = new PrefetchBuffer({ concurrency, batchSize, prefetch });
    this.#leases = new LeaseKeeper(this.#context);
    this.#settler = new Settler(this.#context, (leased, error) => this.#onSettled(leased, error));
  }

  async run(): Promise<void> {
    const polling = withGrace(this.#running.signal);
    try {
      await this.#receiveAll(polling.signal);
    } finally {
      polling.abort();
      this.#settleAll(this.#buffer.takeAll(), UNDELIVERED);
      await Promise.all(this.#handlers);
      const giveUp = setTimeout(() => this.#background.abort(), 2 * STOP_TIMEOUT_MS); // enough to leave a silent node
      await this.#settler.drained();
      clearTimeout(giveUp);
      this.#running.abort();
      this.#background.abort();
    }
  }

  /** Runs until the worker is stopped, or rejects with an error that no retry can fix. */
  async #receiveAll(polling: AbortSignal): Promise<void> {
    const { signal } = this.#running;
    const receiver = new Receiver(this.#context);
    while (!signal.aborted) {
      this.#settleAll(this.#buffer.takeStale(), UNDELIVERED);
      const { wanted } = this.#buffer;
      if (wanted === 0) {
        await this.#buffer.changed.wait(MAX_PREFETCH_AGE_MS, signal);
        await sleep(LINGER_MS, signal);
        continue;
      }
      try {
        this.#start(this.#hold(await receiver.receive(wanted, polling)));
      } catch (error) {
        if (polling.aborted) return;
        if (!isRetriable(error)) throw error;
        this.#context.warn("no messages could be received", { error });
      }
    }
  }

  /** Converts the messages of a response, and starts to extend their leases. */
  #hold({ response, grantedAt, leaseMs }: Received): Leased[] {
    const byPartition = new Map<number, QueueMessage[]>();
    for (const wire of response.messages) {
      const wires = byPartition.get(wire.partition);
      if (wires) wires.push(wire);
      else byPartition.set(wire.partition, [wire]);
    }
    const receivedAt = performance.now();
    return [...byPartition].flatMap(([partition, wires]) => {
      const lease = this.#leases.hold(partition, wires, grantedAt, leaseMs);
      // The header describes only the first partition.
      const leader = partition === response.messages[0]?.partition ? response.header?.leaderNodeId : undefined;
      return wires.map((wire) => {
        const message = toMessage(this.#context.topic, partition, wire);
        const leased = {
          message,
          offset: wire.offset,
          lease,
          leader,
          token: wire.token,
          bytes: (message.key?.length ?? 0) + (message.value?.length ?? 0),
          receivedAt,
          hasFailed: wire.failures > 0,
          isSuspect: response.isSuspect,
          isSettled: false,
        };
        holders.set(message, { leased, context: this.#context });
        return leased;
      });
    });
  }

  #start(messages: Leased[]): void {
    for (let count = this.#buffer.add(messages); count > 0; count--) {
      const loop = this.#handleAll().finally(() => this.#handlers.delete(loop));
      this.#handlers.add(loop);
    }
  }

  /** Handles batches until the buffer is empty. */
  async #handleAll(): Promise<void> {
    let elapsedMs = 0;
    let yieldedAt = performance.now();
    for (let batch = this.#buffer.take(0); batch[0]; batch = this.#buffer.take(elapsedMs)) {
      const { signal } = batch[0].lease.scope;
      const isInterrupted = () => this.#running.signal.aborted || signal.aborted;
      if (isInterrupted()) {
        this.#settleAll(batch, UNDELIVERED);
        continue;
      }
      const began = performance.now();
      try {
        const messages = batch.map(({ message }) => message);
        await this.#handler(messages, signal);
        this.#settleAll(batch, { kind: "ack" });
      } catch (error) {
        const { lease, offset, message } = batch[0];
        const fields = { partition: lease.partition, offset: `${offset}`, attempt: message.attempt, error };
        this.#settleAll(batch, settlementFor(error, isInterrupted()));
        this.#context.warn("the handler failed", batch.length > 1 ? { ...fields, count: batch.length } : fields);
      }
      const ended = performance.now();
      elapsedMs = Math.max(ended - began, 0.001);
      if (ended - yieldedAt > YIELD_MS) {
        await setImmediate();
        yieldedAt = performance.now();
      }
    }
  }

  #settleAll(batch: readonly Leased[], how: Settlement): void {
    for (const leased of batch) {
      if (leased.isSettled) {
        this.#onSettled(leased, undefined);
      } else {
        leased.lease.unfinished--;
        this.#settler.settle(leased, how);
      }
    }
  }

  #onSettled({ lease, offset, isSuspect }: Leased, error: unknown): void {
    const wasLogged = error && hasReason(lease.scope.signal.reason, "LEASE_EXPIRED");
    if (error && !wasLogged) {
      const fields = { partition: lease.partition, offset: `${offset}`, error };
      this.#context.warn("a message may be delivered again", fields);
    }
    this.#leases.forget(lease, offset);
    if (isSuspect) this.#buffer.noteSuspectSettled();
  }
}

function settlementFor(thrown: unknown, wasInterrupted: boolean): Settlement {
  const error = messageOf(thrown).slice(0, 256); // at most the 1,024 bytes that a node accepts
  // By name, because a program may have loaded both the ES module and the CommonJS build.
  const name = (thrown as Error | undefined)?.name;
  if (thrown instanceof DeadLetter || name === "DeadLetter") return { kind: "park", error };
  if (thrown instanceof RetryAfter || name === "RetryAfter") {
    return { kind: "retry", error, delayMs: (thrown as RetryAfter).delayMs };
  }
  // A shutdown or an outage is not the message's fault.
  return wasInterrupted ? { kind: "release", undelivered: false } : { kind: "retry", error };
}
