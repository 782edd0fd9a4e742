import { durationFromMs, durationMs } from "@bufbuild/protobuf/wkt";
import { status } from "@grpc/grpc-js";
import { keepAlivePolicy, type RetryPolicy, type Stub } from "./connection.js";
import { isRetriable, RaftmqError } from "./errors.js";
import type { Queue, QueueMessage } from "./gen/raftmq/v1/queue_pb.js";
import type { Warn } from "./log.js";
import { MAX_TOKENS, tokenErrors } from "./settler.js";
import { Notifier, Scope } from "./signals.js";

const RETRY_DELAY_MS = 100;

/** What the parts of a worker share. */
export interface WorkerContext {
  readonly queue: Stub<typeof Queue, RetryPolicy>;
  readonly topic: string;
  readonly group: string;
  readonly leaseMs: number | undefined;
  /** Is aborted when the worker has ended. */
  readonly ended: AbortSignal;
  readonly warn: Warn;
}

/** Is shared by the messages that one response brought from one partition. */
export interface Lease {
  readonly partition: number;
  /** Is aborted when the lease is lost. */
  readonly scope: Scope;
  /** The tokens of the unsettled messages, by offset. */
  readonly open: Map<bigint, Uint8Array>;
  /** The number of messages that wait for a handler or are in one. */
  unfinished: number;
  lengthMs: number;
  /** The time of the next extension. */
  due: number;
  /** Fires when the lease must have ended. */
  expiry?: NodeJS.Timeout;
}

type PartitionLeases = { leases: Set<Lease>; changed: Notifier };

/** Extends a worker's leases until their messages are settled, with one call for all leases of a partition. */
export class LeaseKeeper {
  readonly #context: WorkerContext;
  readonly #partitions = new Map<number, PartitionLeases>();

  constructor(context: WorkerContext) {
    this.#context = context;
  }

  /** Starts to extend the lease of messages from one partition. It was granted no earlier than `grantedAt`. */
  hold(partition: number, messages: readonly QueueMessage[], grantedAt: number, lengthMs: number): Lease {
    const open = new Map(messages.map(({ offset, token }) => [offset, token]));
    const lease: Lease = { partition, scope: new Scope(), open, unfinished: open.size, lengthMs, due: 0 };
    this.#renew(lease, grantedAt, lengthMs);
    let held = this.#partitions.get(partition);
    if (!held) {
      held = { leases: new Set(), changed: new Notifier() };
      this.#partitions.set(partition, held);
      this.#keep(held);
    }
    held.leases.add(lease);
    held.changed.notify();
    return lease;
  }

  /** Stops extending the lease for a message that is settled. */
  forget(lease: Lease, offset: bigint): void {
    lease.open.delete(offset);
    if (lease.open.size === 0) this.#drop(lease);
  }

  #drop(lease: Lease): void {
    clearTimeout(lease.expiry);
    this.#partitions.get(lease.partition)?.leases.delete(lease);
  }

  #renew(lease: Lease, since: number, lengthMs: number): void {
    lease.lengthMs = lengthMs;
    lease.due = since + lengthMs / 3;
    clearTimeout(lease.expiry);
    lease.expiry = setTimeout(() => {
      const message = "the lease could not be extended in time, so another worker may have the message";
      this.#lose(lease, new RaftmqError("LEASE_EXPIRED", status.FAILED_PRECONDITION, message, { outcome: "UNKNOWN" }));
    }, lengthMs);
  }

  #lose(lease: Lease, error: unknown): void {
    if (lease.scope.signal.aborted) return;
    const [offset] = lease.open.keys();
    const fields = { partition: lease.partition, offset: `${offset}`, count: lease.open.size, error };
    this.#context.warn("a lease was lost", fields);
    lease.scope.abort(error);
  }

  async #keep({ leases, changed }: PartitionLeases): Promise<void> {
    const { ended } = this.#context;
    while (!ended.aborted) {
      let waitMs = 3_600_000;
      for (const lease of leases) waitMs = Math.min(waitMs, lease.due - performance.now());
      if (waitMs > 0) await changed.wait(waitMs, ended);
      else await this.#extend([...leases].slice(0, MAX_TOKENS));
    }
  }

  async #extend(leases: Lease[]): Promise<void> {
    const { queue, topic, group, leaseMs, ended } = this.#context;
    const tokens = leases.map(({ open }) => open.values().next().value as Uint8Array);
    const shortestMs = leases.reduce((shortest, lease) => Math.min(shortest, lease.lengthMs), 60_000);
    const request = { topic, group, tokens, lease: leaseMs === undefined ? undefined : durationFromMs(leaseMs) };
    const policy = { ...keepAlivePolicy(shortestMs, ended), timeoutMs: Math.max(shortestMs, 2_000) };
    const sentAt = performance.now();
    const call = queue.extend(request, policy);
    const errors = await tokenErrors(tokens.length, call);
    for (const [position, lease] of leases.entries()) {
      const error = errors[position];
      // The node reports the length, which follows the group's current setting.
      const length = error ? undefined : (await call).lease;
      if (lease.open.size === 0) continue;
      if (length) {
        this.#renew(lease, sentAt, durationMs(length));
      } else if (isRetriable(error)) {
        lease.due = performance.now() + RETRY_DELAY_MS;
      } else {
        // Otherwise the settlements may have ended the lease, and they report any loss.
        if (lease.unfinished > 0) this.#lose(lease, error);
        this.#drop(lease);
      }
    }
  }
}
