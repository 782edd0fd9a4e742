import { fromBinary } from "@bufbuild/protobuf";
import { RecordSchema, type StoredBatch } from "./gen/raftmq/v1/types_pb.js";
import { type Message, toBuffer, toMessage } from "./record.js";

const SPARSE_FLAG = 1 << 2;
/** The tags of length-delimited fields. A record is field 1 of its set. */
const [RECORD_TAG, KEY_TAG, VALUE_TAG] = [0x0a, 0x0a, 0x12];

/**
 * Returns the messages of an uncompressed batch, and throws if it is malformed.
 *
 * A record with only a key and a value is read directly, which is several times faster than the general decoder.
 */
export function decodeBatch(topic: string, partition: number, batch: StoredBatch): Message[] {
  const reader = new FieldReader(toBuffer(batch.records));
  const appendTimeMs = Number(batch.appendTimeMs);
  const isSparse = ((batch.header?.flags ?? 0) & SPARSE_FLAG) !== 0;
  const messages: Message[] = [];
  for (let offset = batch.baseOffset; reader.position < reader.data.length; offset++) {
    const length = reader.readHead(RECORD_TAG, reader.data.length);
    if (length === undefined) throw new Error("the batch has a field that is not a record");
    const start = reader.position;
    const end = start + length;
    const key = reader.readField(KEY_TAG, end);
    const value = reader.readField(VALUE_TAG, end);
    if (reader.position === end && !isSparse) {
      messages.push({ topic, partition, offset, key, value, headers: [], timestampMs: 0, appendTimeMs, attempt: 0 });
    } else {
      const record = fromBinary(RecordSchema, reader.data.subarray(start, end));
      const place = isSparse ? batch.baseOffset + BigInt(record.offsetDelta ?? 0) : offset;
      messages.push(toMessage(topic, partition, { offset: place, appendTimeMs: batch.appendTimeMs, record }));
      reader.position = end;
    }
  }
  if (messages.length !== batch.header?.count) throw new Error("the batch does not match its header");
  return messages;
}

class FieldReader {
  readonly data: Buffer;
  position = 0;

  constructor(data: Buffer) {
    this.data = data;
  }

  /** If the next field before `end` has this tag, moves to its content and returns the length of that. */
  readHead(tag: number, end: number): number | undefined {
    if (this.position >= end || this.data[this.position] !== tag) return undefined;
    this.position++;
    let length = 0;
    for (let factor = 1, byte = 0x80; byte >= 0x80; factor *= 0x80) {
      byte = this.data.readUInt8(this.position++);
      length += (byte & 0x7f) * factor;
    }
    if (!(this.position + length <= end)) throw new Error("a field of the batch is cut short");
    return length;
  }

  readField(tag: number, end: number): Buffer | undefined {
    const length = this.readHead(tag, end);
    if (length === undefined) return undefined;
    this.position += length;
    return this.data.subarray(this.position - length, this.position);
  }
}
