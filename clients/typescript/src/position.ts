import { timestampFromDate } from "@bufbuild/protobuf/wkt";
import type { Connection } from "./connection.js";
import { invalidArgument } from "./errors.js";
import { Broker, type PartitionOffsets } from "./gen/raftmq/v1/broker_pb.js";

/**
 * Says where to start reading each partition: at its oldest record, after its newest, at an offset (or the nearest one
 * that it has), or at the first record that was appended at or after a time.
 */
export type Position = "earliest" | "latest" | bigint | Date;

export function checkPosition(start: Position): void {
  const isTime = start instanceof Date && !Number.isNaN(start.getTime());
  if (start !== "earliest" && start !== "latest" && typeof start !== "bigint" && !isTime) {
    throw invalidArgument("start", 'must be "earliest", "latest", a bigint or a Date');
  }
}

/** Returns the offset of a position in each of `partitions`, or in all if that is empty, and the readable end. */
export async function resolvePosition(
  connection: Connection,
  { topic, partitions, start }: { topic: string; partitions: readonly number[]; start: Position },
  signal: AbortSignal,
): Promise<{ partition: number; offset: bigint; end: bigint }[]> {
  const appendedAt = start instanceof Date ? timestampFromDate(start) : undefined;
  const request = { topic, partitions: [...partitions], appendedAt };
  const response = await connection.stub(Broker).listOffsets(request, { signal });
  return response.partitions.map((bounds) => ({
    partition: bounds.partition,
    offset: offsetIn(bounds, start),
    end: bounds.lastStableOffset,
  }));
}

function offsetIn(bounds: PartitionOffsets, start: Position): bigint {
  if (start === "latest") return bounds.lastStableOffset; // an open transaction's records are still to come
  if (start instanceof Date) return bounds.offsetAppendedAt ?? bounds.highWatermark;
  if (start === "earliest" || start < bounds.logStartOffset) return bounds.logStartOffset;
  return start < bounds.highWatermark ? start : bounds.highWatermark;
}
