import { isUint8Array } from "node:util/types";
import { create, toBinary } from "@bufbuild/protobuf";
import { invalidArgument, messageOf, RaftmqError } from "./errors.js";
import { ProduceRequestSchema } from "./gen/raftmq/v1/broker_pb.js";
import { RecordBatchSchema, RecordSchema, type Record as WireRecord } from "./gen/raftmq/v1/types_pb.js";

/** Strings are encoded as UTF-8. */
type Data = string | Uint8Array;

type Header = { name: string; value: Data };
/** Only a list can repeat a name. */
type Headers = readonly Header[] | Readonly<Record<string, Data>>;

/** A record to send. Times are in milliseconds since the Unix epoch. */
export interface NewRecord {
  key?: Data | null;
  /** A value of null makes a tombstone. Undefined is accepted only in a received message that is sent on. */
  value: Data | null | undefined;
  headers?: Headers;
  timestampMs?: number;
  /** Queues do not deliver the record before this time. */
  deliverAtMs?: number;
  /** Queues do not deliver the record after this time. */
  expiresAtMs?: number;
  /** Queues deliver higher priorities first. The range is 0 to 255. */
  priority?: number;
}

/** A record that was delivered to a worker or a consumer. */
export interface Message {
  topic: string;
  partition: number;
  offset: bigint;
  key: Buffer | undefined;
  value: Buffer | undefined;
  headers: { name: string; value: Buffer }[];
  /** The producer's time, or 0 if it gave none. */
  timestampMs: number;
  appendTimeMs: number;
  /** Counts the deliveries of a queue's message from 1. It is 0 in a consumer group. */
  attempt: number;
}

/**
 * Processes one message. Delivery is at least once, so it must tolerate duplicates. `signal` is aborted when the
 * message's lease or the member's session is lost, or could not be renewed for its whole length. It is not aborted at a
 * shutdown, which waits for the handler. A handler that blocks the event loop also blocks those renewals.
 */
export type Handler = (message: Message, signal: AbortSignal) => unknown;

/** A handler for several messages of one partition. Its result applies to all of them. */
export type BatchHandler = (messages: Message[], signal: AbortSignal) => unknown;

type Stored = { offset: bigint; appendTimeMs: bigint; record?: WireRecord; attempt?: number };

export function toMessage(topic: string, partition: number, stored: Stored): Message {
  const { key, value, headers = [], timestampMs = 0n } = stored.record ?? {};
  return {
    topic,
    partition,
    offset: stored.offset,
    key: key && toBuffer(key),
    value: value && toBuffer(value),
    headers: headers.map((header) => ({ name: header.name, value: toBuffer(header.value) })),
    timestampMs: Number(timestampMs),
    appendTimeMs: Number(stored.appendTimeMs),
    attempt: stored.attempt ?? 0,
  };
}

export function toBuffer(data: Data): Buffer {
  if (typeof data === "string") return Buffer.from(data);
  if (!isUint8Array(data)) {
    throw invalidArgument("record", "its key and value must be strings or Uint8Arrays");
  }
  return Buffer.isBuffer(data) ? data : Buffer.from(data.buffer, data.byteOffset, data.length);
}

export function headerList(headers: Headers): readonly Header[] {
  if (Array.isArray(headers)) return headers;
  if (Symbol.iterator in headers) throw invalidArgument("record", "its headers must be a list or a plain object");
  return Object.entries(headers).map(([name, value]) => ({ name, value }));
}

export function keyOf({ key }: NewRecord): Buffer | undefined {
  return key === undefined || key === null ? undefined : toBuffer(key);
}

function bodyOf(record: NewRecord): Buffer | undefined {
  if (record.value !== undefined && record.value !== null) return toBuffer(record.value);
  // A misspelled property must not delete a key.
  const isReceived = typeof (record as Partial<Message>).offset === "bigint";
  if (record.value === null || isReceived) return undefined;
  throw invalidArgument("record", "it needs a value, which is null for a tombstone");
}

export function toWireRecord(record: NewRecord): WireRecord {
  return { ...otherFieldsOf(record), key: keyOf(record), value: bodyOf(record) };
}

const HASH_SLOTS = 16_384;

/** An encoded record. With `needsCheck`, it has fields whose limits the node must check. */
export type Entry = { data: Buffer; priority: number; needsCheck: boolean };

/**
 * Encodes a RecordSet of one record. A batch is a concatenation of such sets.
 *
 * The key and the value are written directly, which is ten times faster than the general encoder.
 */
export function encode(record: NewRecord, key: Buffer | undefined): Entry {
  const value = bodyOf(record);
  const rest = encodeOtherFields(record);
  const size = fieldSize(key?.length) + fieldSize(value?.length) + (rest?.length ?? 0);
  const data = Buffer.allocUnsafe(fieldSize(size));
  let position = writeFieldHead(data, 0, 1, size);
  if (key) position = writeField(data, position, 1, key);
  if (value) position = writeField(data, position, 2, value);
  if (rest) data.set(rest, position);
  return { data, priority: record.priority ?? 0, needsCheck: rest !== undefined };
}

function encodeOtherFields(record: NewRecord): Uint8Array | undefined {
  const { headers, timestampMs, deliverAtMs, expiresAtMs, priority } = record;
  if ((headers ?? timestampMs ?? deliverAtMs ?? expiresAtMs ?? priority) === undefined) return;
  const fields = otherFieldsOf(record);
  try {
    return toBinary(RecordSchema, fields);
  } catch (error) {
    throw invalidArgument("record", messageOf(error));
  }
}

function toWireHeader({ name, value }: Header): { name: string; value: Buffer } {
  if (typeof value !== "string" && !isUint8Array(value)) {
    throw invalidArgument("record", `its header "${name}" must be a string or a Uint8Array`);
  }
  return { name, value: toBuffer(value) };
}

function otherFieldsOf({ headers, timestampMs, deliverAtMs, expiresAtMs, priority }: NewRecord): WireRecord {
  try {
    return create(RecordSchema, {
      headers: headerList(headers ?? []).map(toWireHeader),
      timestampMs: BigInt(timestampMs ?? 0),
      deliverAtMs: BigInt(deliverAtMs ?? 0),
      expiresAtMs: BigInt(expiresAtMs ?? 0),
      priority,
    });
  } catch (error) {
    throw error instanceof RaftmqError ? error : invalidArgument("record", messageOf(error));
  }
}

/** Encodes a ProduceRequest with one copy of the records. The general encoder would make four. */
export function encodeProduceRequest(fields: object, header: object, records: Uint8Array[]): Buffer {
  const batch = [toBinary(RecordBatchSchema, create(RecordBatchSchema, { header })), ...fieldOf(2, records)];
  return Buffer.concat([toBinary(ProduceRequestSchema, create(ProduceRequestSchema, fields)), ...fieldOf(3, batch)]);
}

/** Returns the encoded size of a length-delimited field: its tag, its length as a varint, and its content. */
function fieldSize(length: number | undefined): number {
  return length === undefined ? 0 : 1 + Math.ceil((32 - Math.clz32(length | 1)) / 7) + length;
}

/** Returns the pieces of a length-delimited field, without copying its content. */
function fieldOf(field: number, content: Uint8Array[]): Uint8Array[] {
  const [head, length] = [Buffer.allocUnsafe(6), content.reduce((sum, piece) => sum + piece.length, 0)];
  return [head.subarray(0, writeFieldHead(head, 0, field, length)), ...content];
}

function writeFieldHead(data: Buffer, position: number, field: number, length: number): number {
  data[position++] = (field << 3) | 2;
  for (; length > 0x7f; length >>>= 7) data[position++] = (length & 0x7f) | 0x80;
  data[position++] = length;
  return position;
}

function writeField(data: Buffer, start: number, field: number, content: Buffer): number {
  const position = writeFieldHead(data, start, field, content.length);
  data.set(content, position);
  return position + content.length;
}

/** Hashes a key as the broker does, with CRC-16/XMODEM. */
export function hashSlot(key: Uint8Array): number {
  let crc = 0;
  for (const byte of key) {
    let x = (crc >> 8) ^ byte;
    x ^= x >> 4;
    crc = ((crc << 8) ^ (x << 12) ^ (x << 5) ^ x) & 0xffff;
  }
  return crc % HASH_SLOTS;
}

/** Each partition owns a range of hash slots. */
export function partitionForSlot(slot: number, partitions: number): number {
  return Math.floor(((slot + 1) * partitions - 1) / HASH_SLOTS);
}
