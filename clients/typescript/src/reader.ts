import { durationFromMs } from "@bufbuild/protobuf/wkt";
import type { Connection } from "./connection.js";
import { isRetriable } from "./errors.js";
import { Broker } from "./gen/raftmq/v1/broker_pb.js";
import { checkPosition, type Position, resolvePosition } from "./position.js";
import { type BatchHandler, type Message, toMessage } from "./record.js";
import { Scope } from "./signals.js";

/** As long as it can be if a silent node is to be left within ten seconds. */
const FETCH_WAIT = durationFromMs(4_000);

export interface ReaderOptions {
  topic: string;
  /** The default is all partitions that the topic has at the start. */
  partitions?: readonly number[];
  /** The default is "earliest". */
  start?: Position;
  /** Ends the reader after the records that were stored at its start. */
  stopAtEnd?: boolean;
  /** Stops the reader. */
  signal?: AbortSignal;
}

export async function read(connection: Connection, options: ReaderOptions, handler: BatchHandler): Promise<void> {
  const { topic, partitions = [], start = "earliest", stopAtEnd = false } = options;
  checkPosition(start);
  const broker = connection.stub(Broker);
  const running = new Scope(options.signal);
  const { signal } = running;
  const neverAborted = new Scope().signal;
  /** Resolves when the partitions that have fetched so far have handled their records. */
  let turn: Promise<unknown> = Promise.resolve();
  try {
    const starts = await resolvePosition(connection, { topic, partitions, start }, signal).catch((error) => {
      if (!signal.aborted) throw error;
      return [];
    });
    const results = await Promise.allSettled(starts.map(readPartition));
    for (const result of results) if (result.status === "rejected") throw result.reason;
  } finally {
    running.abort();
  }

  async function readPartition({ partition, offset, end }: { partition: number; offset: bigint; end: bigint }) {
    const isWanted = (at: bigint) => !stopAtEnd || at < end;
    let leader = 0;
    while (isWanted(offset) && !signal.aborted) {
      const request = { topic, partition, offset, maxWait: FETCH_WAIT, plainRecords: true };
      const response = await broker.fetch(request, { isDownload: true, leader, signal }).catch((error) => {
        if (signal.aborted) return;
        if (!isRetriable(error)) fail(error);
        connection.warner({ topic, partition })("no records could be fetched", { error });
      });
      if (!response) continue;
      const wanted = response.records.filter((stored) => isWanted(stored.offset));
      const handled = turn.then(() => handleAll(wanted.map((stored) => toMessage(topic, partition, stored))));
      turn = handled.catch(() => {});
      await handled;
      offset = response.nextOffset;
      leader = response.header?.leaderNodeId ?? 0;
    }
  }

  async function handleAll(messages: Message[]): Promise<void> {
    try {
      for (const message of messages) {
        if (!signal.aborted) await handler([message], neverAborted);
      }
    } catch (error) {
      fail(error);
    }
  }

  function fail(error: unknown): never {
    running.abort();
    throw error;
  }
}
