import { randomUUID } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import { durationFromMs } from "@bufbuild/protobuf/wkt";
import { type Connection, keepAlivePolicy } from "./connection.js";
import { checkPositive, hasReason, invalidArgument, isRetriable } from "./errors.js";
import { Groups, type OffsetToCommit, type TopicPartitions } from "./gen/raftmq/v1/groups_pb.js";
import type { StoredRecord } from "./gen/raftmq/v1/types_pb.js";
import { type Handler, toMessage } from "./record.js";
import { Scope, sleep } from "./signals.js";
import { POLL_WAIT, PROCESS_NAME } from "./worker.js";

/** How long the coordinator holds a heartbeat back while nothing changes. */
const HEARTBEAT_WAIT_MS = 1_000;
/** Bounds the work that is repeated after a crash, or that an evicted member does unawares. */
const COMMIT_INTERVAL_MS = 1_000;
/** How long a handler may hold a partition that is due to another member. */
const REBALANCE_TIMEOUT_MS = 3_600_000;
const LEAVE_TIMEOUT_MS = 5_000;
const LEAVE_POLICY = { ...keepAlivePolicy(LEAVE_TIMEOUT_MS), timeoutMs: LEAVE_TIMEOUT_MS };
const EVICTIONS = ["UNKNOWN_MEMBER", "STALE_MEMBER"];

export interface ConsumerOptions {
  topics: readonly string[];
  group: string;
  /** How long the partitions of a crashed member stay unread. The default is 30 seconds. */
  sessionTimeoutMs?: number;
  /** Stops the member. */
  signal?: AbortSignal;
}

/** An immutable view of a membership. Its epoch is 0 until the member has joined. */
interface Assignment {
  member: { group: string; memberId: string; memberEpoch: bigint };
  partitions: TopicPartitions[];
  /** Ends when the assignment is replaced, or the consumer stops. */
  scope: Scope;
  /** Ends when the member is evicted, or its heartbeats fail for good. */
  session: Scope;
}

/**
 * Sends heartbeats in one loop, and polls in another. Heartbeats report a revoked partition as owned until the polling
 * has moved on to the new assignment, so that its next owner starts after the last commit.
 */
export async function consume(connection: Connection, options: ConsumerOptions, handler: Handler): Promise<void> {
  const { group, topics, sessionTimeoutMs = 30_000 } = options;
  checkPositive({ sessionTimeoutMs });
  if (!Array.isArray(topics)) throw invalidArgument("topics", "must be a list of names");
  const groups = connection.stub(Groups);
  const warn = (text: string, error?: unknown) => connection.warn(`group ${group}: ${text}`, error);
  const [running, beating] = [new Scope(options.signal), new Scope()];
  let current = newMember();
  let polled = current;
  const results = await Promise.allSettled([
    pollAll().finally(() => beating.abort()),
    sendHeartbeats().finally(() => running.abort()),
  ]);
  await groups
    .heartbeat({ ...current.member, leave: true }, LEAVE_POLICY)
    .catch((error) => isRetriable(error) && warn("the member could not leave before its session ends", error));
  for (const result of results) if (result.status === "rejected") throw result.reason;

  function newMember(): Assignment {
    const member = { group, memberId: randomUUID(), memberEpoch: 0n };
    return { member, partitions: [], scope: new Scope(running.signal), session: new Scope() };
  }

  async function sendHeartbeats(): Promise<void> {
    const times = [HEARTBEAT_WAIT_MS, sessionTimeoutMs, REBALANCE_TIMEOUT_MS];
    const [maxWait, sessionTimeout, rebalanceTimeout] = times.map(durationFromMs);
    const settings = { topics: [...topics], clientId: PROCESS_NAME, maxWait, sessionTimeout, rebalanceTimeout };
    while (!beating.signal.aborted) {
      const { member, partitions, scope, session } = current;
      try {
        const request = { ...member, ...settings, owned: [...partitions, ...polled.partitions] };
        const policy = keepAlivePolicy(sessionTimeoutMs, beating.signal);
        const { memberEpoch, assigned } = await groups.heartbeat(request, policy);
        if (memberEpoch === member.memberEpoch && isDeepStrictEqual(assigned, partitions)) continue;
        const renewed = { ...member, memberEpoch };
        current = { member: renewed, partitions: assigned, scope: new Scope(running.signal), session };
        scope.abort();
      } catch (error) {
        if (beating.signal.aborted) return;
        if (!isRetriable(error)) session.abort(error);
        if (!isRetriable(error) && !hasReason(error, ...EVICTIONS)) throw error;
        warn(isRetriable(error) ? "no heartbeat was answered" : "the member was evicted, and joins again", error);
        if (isRetriable(error)) continue;
        current = newMember();
        scope.abort();
      }
    }
  }

  async function pollAll(): Promise<void> {
    while (!running.signal.aborted) {
      polled = current;
      const { signal } = polled.scope;
      if (polled.partitions.length === 0) {
        await sleep(HEARTBEAT_WAIT_MS, signal);
        continue;
      }
      const batch = await groups
        .poll({ ...polled.member, maxWait: POLL_WAIT }, { signal })
        .catch((error) => (signal.aborted ? undefined : tolerate("no records could be fetched", error)));
      if (batch?.missed) warn(`${batch.missed} records of ${batch.next?.topic} were removed unread`);
      if (batch?.next) await handleAll(batch.records, batch.next);
    }
    if (!current.member.memberEpoch) await sleep(1_000, current.session.signal); // or the leave could overtake the join
  }

  /** Handles records until the batch ends, the handler fails or the assignment changes, and commits them. */
  async function handleAll(records: StoredRecord[], next: OffsetToCommit): Promise<void> {
    const { scope, session } = polled;
    let handled = 0;
    let due = performance.now() + COMMIT_INTERVAL_MS;
    const offsets = () => [{ ...next, offset: records[handled]?.offset ?? next.offset }];
    const commit = () =>
      groups
        .commitOffsets({ ...polled.member, offsets: offsets() }, { idempotent: true })
        .catch((error) => tolerate("records may be delivered again", error));
    try {
      for (const stored of records) {
        if (performance.now() > due) {
          if (!(await commit())) return;
          due = performance.now() + COMMIT_INTERVAL_MS;
        }
        if (scope.signal.aborted) break;
        await handler(toMessage(next.topic, next.partition, stored), session.signal);
        handled++;
      }
    } catch (error) {
      if (session.signal.aborted) return; // the handler gave up because of the eviction
      await commit();
      throw error;
    }
    await commit();
  }

  /** Logs an error that time or the next heartbeat will fix, and throws any other. */
  async function tolerate(consequence: string, error: unknown): Promise<undefined> {
    if (!isRetriable(error) && !hasReason(error, ...EVICTIONS, "UNKNOWN_TOPIC")) throw error;
    warn(consequence, error);
    await sleep(HEARTBEAT_WAIT_MS, polled.scope.signal);
  }
}
