import { type Connection, keepAlivePolicy } from "./connection.js";
import { errorFromProto } from "./errors.js";
import type { TopicPartitions } from "./gen/raftmq/v1/groups_pb.js";
import { type Assignment, isTransient, type Member } from "./member.js";
import { type Position, resolvePosition } from "./position.js";
import { Notifier, STOP_TIMEOUT_MS, sleep } from "./signals.js";

/** Bounds the work that is repeated after a crash, or that an evicted member does unawares. */
const COMMIT_INTERVAL_MS = 1_000;

/** The next offset to read in a partition. */
export type Offset = { topic: string; topicId: bigint; partition: number; offset: bigint };

export function partitionKey({ topic, partition }: Offset): string {
  return `${partition} ${topic}`;
}

/** Commits the offsets of one assignment in the background. */
export class Committer {
  readonly #member: Member;
  readonly #assignment: Assignment;
  readonly #changed = new Notifier();
  readonly #uncommitted = new Map<string, Offset>();

  constructor(member: Member, assignment: Assignment) {
    this.#member = member;
    this.#assignment = assignment;
  }

  /** Notes that a partition's records are handled up to `handled.offset`. `key` is its `partitionKey`. */
  advance(key: string, handled: Offset): void {
    this.#uncommitted.set(key, handled);
    this.#changed.notify();
  }

  /** Commits until `signal` is aborted, or rejects with an error that no retry can fix. */
  async run(signal: AbortSignal): Promise<void> {
    while (true) {
      await this.#changed.wait(60_000, signal);
      if (signal.aborted) return;
      try {
        await this.commit(signal);
      } catch (error) {
        if (signal.aborted) return;
        if (!isTransient(error)) throw error;
        this.#member.warn("records may be delivered again", { error });
        this.#changed.notify();
      }
      await sleep(COMMIT_INTERVAL_MS, signal);
    }
  }

  async commit(signal: AbortSignal): Promise<void> {
    const sent = new Map(this.#uncommitted);
    await this.#send([...sent.values()], signal);
    for (const [key, handled] of sent) {
      if (this.#uncommitted.get(key) === handled) this.#uncommitted.delete(key);
    }
  }

  /** Commits `start` for the assigned partitions that the group has never read. */
  async commitStart(connection: Connection, start: Position, signal: AbortSignal): Promise<void> {
    if (start === "earliest") return; // Poll starts there automatically
    for (const assigned of this.#assignment.partitions) {
      const { topic, topicId } = assigned;
      const partitions = await this.#unreadPartitions(assigned, signal);
      if (partitions.length === 0) continue;
      const starts = await resolvePosition(connection, { topic, partitions, start }, signal);
      const offsets = starts.map(({ partition, offset }) => ({ topic, topicId, partition, offset }));
      await this.#send(offsets, signal);
    }
  }

  /**
   * Returns the assigned partitions without an offset. A partition that is added to a topic which the group already
   * reads gets offset 0 from the coordinator, so none of its records is skipped.
   */
  async #unreadPartitions(assigned: TopicPartitions, signal: AbortSignal): Promise<number[]> {
    const request = { group: this.#assignment.identity.group, topics: [{ topic: assigned.topic }] };
    const { offsets } = await this.#member.groups.fetchOffsets(request, { signal });
    const committed = new Set(offsets.map(({ partition }) => partition));
    return assigned.partitions.filter((partition) => !committed.has(partition));
  }

  async #send(offsets: Offset[], signal: AbortSignal): Promise<void> {
    if (offsets.length === 0) return;
    const policy = keepAlivePolicy(2 * STOP_TIMEOUT_MS, signal);
    const { refused } = await this.#member.groups.commitOffsets({ ...this.#assignment.identity, offsets }, policy);
    for (const { topic, partition, error } of refused) {
      this.#member.warn("an offset was not committed", { topic, partition, error: error && errorFromProto(error) });
    }
  }
}
