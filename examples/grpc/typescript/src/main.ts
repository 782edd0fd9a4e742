// A client of raftmq in TypeScript: `npm start -- TOPIC HOST:PORT...`, with the addresses of several nodes.
//
// Sends records, reads the topic, works on it as a queue, and reads it as a member of a consumer group. Any node may die
// meanwhile.
import { randomUUID } from "node:crypto";
import type { ServiceError } from "@grpc/grpc-js";
import { BrokerService, FetchRequest, ListOffsetsRequest, ProduceRequest } from "../stubs/raftmq/v1/broker.js";
import { CommitOffsetsRequest, GroupsService, HeartbeatRequest, PollRequest } from "../stubs/raftmq/v1/groups.js";
import { AckRequest, QueueService, ReceiveRequest, RetryRequest, type QueueMessage } from "../stubs/raftmq/v1/queue.js";
import type { Record } from "../stubs/raftmq/v1/types.js";
import { Cluster, trailer } from "./cluster.js";

const COUNT = 200;
const IN_FLIGHT = 8;

/** Sends one call per record with several in flight, so records of one key may be reordered. */
async function produce(cluster: Cluster, topic: string, values: string[]): Promise<void> {
  const numbered = values.entries(); // shared by all senders
  const send = async () => {
    for (const [n, value] of numbered) {
      const request = ProduceRequest.fromPartial({
        topic,
        records: [{ key: Buffer.from(`customer ${n % 20}`), value: Buffer.from(value) }],
        messageId: value, // sent again under it, the record is there once
      });
      await cluster.call(BrokerService.produce, request);
    }
  };
  await Promise.all(Array.from({ length: IN_FLIGHT }, send));
}

/** The values of all records that are in the topic now. */
async function read(cluster: Cluster, topic: string): Promise<string[]> {
  const { partitions } = await cluster.call(BrokerService.listOffsets, ListOffsetsRequest.fromPartial({ topic }));
  const values: string[] = [];
  for (const { partition, logStartOffset, highWatermark } of partitions) {
    let offset = logStartOffset; // a bigint: a number holds 53 bits
    while (offset < highWatermark) {
      // Batches may be compressed, and Node.js has no zstd before 22.15: the node opens them.
      const request = FetchRequest.fromPartial({ topic, partition, offset, plainRecords: true });
      const answer = await cluster.call(BrokerService.fetch, request);
      values.push(...answer.records.map(({ record }) => text(record)));
      offset = answer.nextOffset;
    }
  }
  return values;
}

function text(record?: Record): string {
  return Buffer.from(record?.value ?? []).toString();
}

/** Some messages of a queue. Any number of workers may do this: each message is with one of them at a time. */
async function work(cluster: Cluster, topic: string, handle: (message: QueueMessage) => void): Promise<void> {
  const queue = { topic, group: "packing" };
  const request = ReceiveRequest.fromPartial({ ...queue, maxMessages: 20, maxWait: { seconds: 5n } });
  const { messages } = await cluster.call(QueueService.receive, request);
  const tokens: Uint8Array[] = [];
  for (const message of messages) {
    try {
      handle(message);
      tokens.push(message.token);
    } catch (error) {
      const retry = RetryRequest.fromPartial({ ...queue, tokens: [message.token], error: String(error) });
      await cluster.call(QueueService.retry, retry); // it comes again after a while
    }
  }
  if (tokens.length === 0) return;
  // The call succeeds even where a lease was over: then the message comes again.
  const { failures } = await cluster.call(QueueService.ack, AckRequest.fromPartial({ ...queue, tokens }));
  for (const { error } of failures) console.error(`too late: ${error?.message}`);
}

function newMember(topic: string): HeartbeatRequest {
  return HeartbeatRequest.fromPartial({ group: "billing", memberId: randomUUID(), topics: [topic] });
}

/**
 * Some records for a member of a consumer group, each at least once: what was not committed comes again. To be called
 * again within the session, 30 s unless said otherwise.
 */
async function consume(cluster: Cluster, member: HeartbeatRequest, handle: (record?: Record) => void): Promise<void> {
  const told = await cluster.call(GroupsService.heartbeat, member);
  member.memberEpoch = told.memberEpoch;
  member.owned = told.assigned; // nothing else is being read here, as the next heartbeat says
  const { group, memberId, memberEpoch } = member;
  const poll = PollRequest.fromPartial({ group, memberId, memberEpoch, maxWait: { seconds: 1n } });
  const { records, next } = await cluster.call(GroupsService.poll, poll);
  for (const { record } of records) handle(record);
  if (next) {
    const commit = CommitOffsetsRequest.fromPartial({ group, memberId, memberEpoch, offsets: [next] });
    await cluster.call(GroupsService.commitOffsets, commit);
  }
}

/** It was taken for dead, and others have its partitions. */
function isExpelled(error: unknown): boolean {
  return ["UNKNOWN_MEMBER", "STALE_MEMBER"].includes(trailer(error as ServiceError, "raftmq-reason") ?? "");
}

async function run(cluster: Cluster, topic: string): Promise<void> {
  const id = randomUUID();
  const values = Array.from({ length: COUNT }, (_, n) => `${id} ${n}`);

  await produce(cluster, topic, values);
  console.log(`sent ${COUNT}`);

  const found = await read(cluster, topic);
  const once = values.filter((value) => found.filter((other) => other === value).length === 1);
  console.log(`found ${once.length} once`);

  let left = new Set(values);
  while (left.size > 0) {
    await work(cluster, topic, ({ record, attempt }) => {
      if (text(record) === values[0] && attempt === 1) throw new Error("out of boxes");
      left.delete(text(record));
    });
  }
  console.log(`packed ${COUNT}`);

  left = new Set(values);
  let member = newMember(topic);
  while (left.size > 0) {
    try {
      await consume(cluster, member, (record) => left.delete(text(record)));
    } catch (error) {
      if (!isExpelled(error)) throw error;
      member = newMember(topic);
    }
  }
  await cluster.call(GroupsService.heartbeat, { ...member, leave: true });
  console.log(`billed ${COUNT}`);
}

const [topic, ...addresses] = process.argv.slice(2);
if (addresses.length === 0) throw new Error("usage: npm start -- TOPIC HOST:PORT...");
const cluster = new Cluster(addresses);
await run(cluster, topic).finally(() => cluster.close());
