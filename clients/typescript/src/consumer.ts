import { setImmediate } from "node:timers/promises";
import { ResponseBudget } from "./budget.js";
import type { Connection } from "./connection.js";
import { checkPositive, invalidArgument } from "./errors.js";
import { type Assignment, HEARTBEAT_WAIT_MS, isTransient, Member } from "./member.js";
import { Committer, partitionKey } from "./offsets.js";
import { type Chunk, Poller } from "./poller.js";
import { checkPosition, type Position } from "./position.js";
import type { BatchHandler, Message } from "./record.js";
import { onAbort, Scope, sleep, withGrace } from "./signals.js";
import { DEFAULT_BATCH_SIZE, YIELD_MS } from "./worker.js";

/** How long the records of one partition are handled before the others get their turn. */
const PARTITION_TURN_MS = 1_000;

export interface ConsumerOptions {
  topics: readonly string[];
  group: string;
  /** How long the partitions of a crashed member stay unread. The default is 30 seconds. */
  sessionTimeoutMs?: number;
  /** Applies to the partitions in which the group has no committed offset. The default is "earliest". */
  start?: Position;
  /** Limits the batches of `consumeBatches`. The default is 100. */
  batchSize?: number;
  /** Stops the member. */
  signal?: AbortSignal;
}

/** What belongs to the reading of one assignment, which ends when `signal` is aborted. */
type Reading = { assignment: Assignment; poller: Poller; committer: Committer; signal: AbortSignal };

/** Passes the records of a member's assignments to its handler. */
export class Consumer {
  readonly #connection: Connection;
  readonly #handler: BatchHandler;
  readonly #start: Position;
  readonly #batchSize: number;
  readonly #running: Scope;
  readonly #member: Member;
  readonly #budget = new ResponseBudget();

  constructor(connection: Connection, options: ConsumerOptions, handler: BatchHandler) {
    const { group, topics, sessionTimeoutMs = 30_000, start = "earliest", batchSize = DEFAULT_BATCH_SIZE } = options;
    checkPositive({ sessionTimeoutMs, batchSize });
    checkPosition(start);
    if (!Array.isArray(topics)) throw invalidArgument("topics", "must be a list of names");
    this.#connection = connection;
    this.#handler = handler;
    this.#start = start;
    this.#batchSize = batchSize;
    this.#running = new Scope(options.signal);
    this.#member = new Member(connection, { group, topics, sessionTimeoutMs }, this.#running.signal);
  }

  async run(): Promise<void> {
    const beating = new Scope();
    const results = await Promise.allSettled([
      this.#readAll().finally(() => beating.abort()),
      this.#member.sendHeartbeats(beating.signal).finally(() => this.#running.abort()),
    ]);
    await this.#member.leave();
    throwFirst(results);
  }

  async #readAll(): Promise<void> {
    while (!this.#running.signal.aborted) {
      const assignment = this.#member.takeAssignment();
      if (assignment.partitions.length > 0 && !assignment.session.signal.aborted) await this.#read(assignment);
      else await new Promise<void>((resolve) => onAbort(assignment.scope.signal, resolve));
    }
  }

  /** Handles records until the assignment ends, and commits them. */
  async #read(assignment: Assignment): Promise<void> {
    const scope = new Scope(assignment.scope.signal, assignment.session.signal);
    const { signal } = scope;
    const committer = new Committer(this.#member, assignment);
    const poller = new Poller(this.#member, assignment, this.#budget, signal);
    const loops = [this.#handleAll({ assignment, poller, committer, signal }), committer.run(signal)];
    const results = await Promise.allSettled(loops.map((loop) => loop.finally(() => scope.abort())));
    const last = await Promise.allSettled([this.#commitLast(committer)]);
    throwFirst([...results, ...last]);
  }

  async #handleAll(reading: Reading): Promise<void> {
    const { poller, committer, signal } = reading;
    try {
      await committer.commitStart(this.#connection, this.#start, signal);
    } catch (error) {
      await this.#tolerate("the start of the group could not be set", error, signal);
      return;
    }
    while (!signal.aborted) {
      const began = performance.now();
      const chunk = await poller.next().catch((error) => this.#tolerate("no records could be fetched", error, signal));
      if (!chunk) continue;
      await this.#handle(chunk, reading);
      this.#budget.observe(chunk.bytes, performance.now() - began);
    }
  }

  /** Handles one chunk, or as much of it as fits into its partition's turn. */
  async #handle({ next, messages, missed }: Chunk, { assignment, poller, committer, signal }: Reading): Promise<void> {
    const { topic, topicId, partition } = next;
    const { partitions, session } = assignment;
    if (missed) this.#member.warn("records were removed unread", { topic, partition, count: Number(missed) });
    const key = partitionKey(next);
    const hasOthers = partitions.length > 1 || (partitions[0]?.partitions.length ?? 0) > 1;
    const began = performance.now();
    let yieldedAt = began;
    for (let first = 0; first < messages.length; first += this.#batchSize) {
      const { offset } = messages[first] as Message;
      const now = performance.now();
      if (now - yieldedAt > YIELD_MS) {
        await setImmediate();
        yieldedAt = performance.now();
      }
      if (signal.aborted || (hasOthers && now - began > PARTITION_TURN_MS)) {
        poller.rewind({ ...next, offset });
        return;
      }
      this.#member.processingSince = now;
      try {
        await this.#handler(messages.slice(first, first + this.#batchSize), session.signal);
      } catch (error) {
        this.#member.warn("the handler failed", { topic, partition, offset: `${offset}`, error });
        if (session.signal.aborted) return; // the handler gave up because the session was lost
        throw error;
      } finally {
        this.#member.processingSince = undefined;
      }
      const after = messages[first + this.#batchSize]?.offset ?? next.offset;
      committer.advance(key, { topic, topicId, partition, offset: after });
    }
    committer.advance(key, next);
  }

  async #commitLast(committer: Committer): Promise<void> {
    const scope = withGrace(this.#running.signal);
    try {
      await committer.commit(scope.signal);
    } catch (error) {
      if (!isTransient(error) && !scope.signal.aborted) throw error;
      this.#member.warn("records may be delivered again", { error });
    } finally {
      scope.abort();
    }
  }

  /** Logs a transient error and pauses, and throws any other. */
  async #tolerate(consequence: string, error: unknown, signal: AbortSignal): Promise<undefined> {
    if (signal.aborted) return;
    if (!isTransient(error)) throw error;
    this.#member.warn(consequence, { error });
    await sleep(HEARTBEAT_WAIT_MS, signal);
  }
}

function throwFirst(results: PromiseSettledResult<unknown>[]): void {
  for (const result of results) if (result.status === "rejected") throw result.reason;
}
