import { randomUUID } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import { durationFromMs } from "@bufbuild/protobuf/wkt";
import { status } from "@grpc/grpc-js";
import { type Connection, keepAlivePolicy, type RetryPolicy, type Stub } from "./connection.js";
import { hasReason, isRetriable, RaftmqError } from "./errors.js";
import { Groups, type TopicPartitions } from "./gen/raftmq/v1/groups_pb.js";
import type { Warn } from "./log.js";
import { PROCESS_NAME } from "./receiver.js";
import { Scope, STOP_TIMEOUT_MS, withGrace } from "./signals.js";

/** How long the coordinator holds a heartbeat back while nothing changes. */
export const HEARTBEAT_WAIT_MS = 1_000;
/** How long a handler may hold a partition that is due to another member. */
const REBALANCE_TIMEOUT_MS = 3_600_000;
const EVICTIONS = ["UNKNOWN_MEMBER", "STALE_MEMBER"];

/** An immutable view of a membership. Its epoch is 0 until the member has joined. */
export interface Assignment {
  readonly identity: { group: string; memberId: string; memberEpoch: bigint };
  readonly partitions: TopicPartitions[];
  /** Ends when the assignment is replaced, or the consumer stops. */
  readonly scope: Scope;
  /** Ends when the member is evicted, or must have been. */
  readonly session: Scope;
}

type Settings = { group: string; topics: readonly string[]; sessionTimeoutMs: number };

/** Returns whether time or the next heartbeat will fix the error of a member's call. */
export function isTransient(error: unknown): boolean {
  return isRetriable(error) || hasReason(error, ...EVICTIONS, "UNKNOWN_TOPIC");
}

/**
 * Keeps a consumer in its group. Heartbeats report a revoked partition as owned until the polling has moved on to the
 * new assignment, so that its next owner starts after the last commit.
 */
export class Member {
  readonly groups: Stub<typeof Groups, RetryPolicy>;
  readonly warn: Warn;
  readonly running: AbortSignal;
  /** When the running handler was called. Heartbeats report its duration, so that a hung member is evicted. */
  processingSince: number | undefined;
  readonly #settings: Settings;
  #current: Assignment;
  #polled: TopicPartitions[] = [];

  constructor(connection: Connection, settings: Settings, running: AbortSignal) {
    this.groups = connection.stub(Groups);
    this.warn = connection.warner({ group: settings.group });
    this.running = running;
    this.#settings = settings;
    this.#current = this.#newMember();
  }

  /** Returns the current assignment, and confirms that the partitions of earlier ones are no longer read. */
  takeAssignment(): Assignment {
    this.#polled = this.#current.partitions;
    return this.#current;
  }

  /** Runs until `beating` is aborted, or rejects with an error that no retry can fix. */
  async sendHeartbeats(beating: AbortSignal): Promise<void> {
    const joining = withGrace(beating); // a join that is cancelled at once could arrive after the leave
    const expiry = setTimeout(() => this.#expireSession(), this.#settings.sessionTimeoutMs);
    try {
      while (!beating.aborted) {
        try {
          await this.#sendHeartbeat(this.#current.identity.memberEpoch ? beating : joining.signal);
          expiry.refresh();
        } catch (error) {
          if (!beating.aborted) this.#recoverFrom(error);
        }
      }
    } finally {
      clearTimeout(expiry);
      joining.abort();
    }
  }

  async leave(): Promise<void> {
    const policy = { ...keepAlivePolicy(STOP_TIMEOUT_MS), timeoutMs: STOP_TIMEOUT_MS };
    try {
      await this.groups.heartbeat({ ...this.#current.identity, leave: true }, policy);
    } catch (error) {
      if (isRetriable(error)) this.warn("the member could not leave, so it stays until its session ends", { error });
    }
  }

  async #sendHeartbeat(signal: AbortSignal): Promise<void> {
    const { topics, sessionTimeoutMs } = this.#settings;
    const { identity, partitions, session } = this.#current;
    const now = performance.now();
    const request = {
      ...identity,
      topics: [...topics],
      clientId: PROCESS_NAME,
      owned: [...partitions, ...this.#polled],
      maxWait: durationFromMs(HEARTBEAT_WAIT_MS),
      sessionTimeout: durationFromMs(sessionTimeoutMs),
      rebalanceTimeout: durationFromMs(REBALANCE_TIMEOUT_MS),
      processingTime: durationFromMs(Math.floor(now - (this.processingSince ?? now))),
    };
    const { memberEpoch, assigned } = await this.groups.heartbeat(request, keepAlivePolicy(sessionTimeoutMs, signal));
    const isSame = memberEpoch === identity.memberEpoch && isDeepStrictEqual(assigned, partitions);
    if (isSame && !session.signal.aborted) return;
    this.#replace({
      identity: { ...identity, memberEpoch },
      partitions: assigned,
      scope: new Scope(this.running),
      session: session.signal.aborted ? new Scope() : session,
    });
  }

  #recoverFrom(error: unknown): void {
    if (isRetriable(error)) {
      this.warn("no heartbeat was answered", { error });
      return;
    }
    this.#current.session.abort(error);
    if (!hasReason(error, ...EVICTIONS)) throw error;
    this.warn("the member was evicted, and joins again", { error });
    this.#replace(this.#newMember());
  }

  /** Stops the handler of a member that is cut off, because others may have its partitions by now. */
  #expireSession(): void {
    const message = "no heartbeat was answered for a whole session, so another member may have the partitions";
    this.warn(message);
    this.#current.session.abort(new RaftmqError("UNKNOWN_MEMBER", status.NOT_FOUND, message, { outcome: "UNKNOWN" }));
  }

  #newMember(): Assignment {
    const identity = { group: this.#settings.group, memberId: randomUUID(), memberEpoch: 0n };
    return { identity, partitions: [], scope: new Scope(this.running), session: new Scope() };
  }

  #replace(next: Assignment): void {
    const old = this.#current;
    this.#current = next;
    old.scope.abort();
  }
}
