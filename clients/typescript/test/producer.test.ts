import assert from "node:assert/strict";
import { test } from "node:test";
import { Admin } from "../src/gen/raftmq/v1/admin_pb.js";
import { Broker } from "../src/gen/raftmq/v1/broker_pb.js";
import { optionsFromEnv } from "../src/index.js";
import { createTopic, fill, needsCluster, open, proxy, stored } from "./cluster.js";

test("a producer maps keys as the broker does", needsCluster, async (t) => {
  const client = await open(t);
  const topic = await createTopic(client, { partitions: 5 });
  const producer = await client.producer(topic);
  const records = Array.from({ length: 200 }, (_, n) => ({ key: Buffer.from(n ? `ÿ${n * n}` : "") }));
  const receipts = await Promise.all(records.map((record) => producer.send({ ...record, value: null })));
  const { results } = await client.stub(Broker).produce({ topic, records });
  assert.equal(results.length, 5);
  for (const { partition, recordPositions } of results) {
    for (const position of recordPositions) assert.equal(receipts[position]?.partition, partition);
  }
});

test("a record without a value and a worker without a handler are rejected", needsCluster, async (t) => {
  const client = await open(t);
  const topic = await createTopic(client, { partitions: 1 });
  const producer = await client.producer(topic);
  for (const record of ["a book", { key: "k", body: "x" }]) {
    await assert.rejects(producer.send(record as never), { reason: "INVALID_ARGUMENT" });
  }
  await assert.rejects(client.work({ topic, group: "g" }, undefined as never), { field: "handler" });
});

test("a producer names a header whose value is not text or bytes", needsCluster, async (t) => {
  const client = await open(t);
  const producer = await client.producer(await createTopic(client, { partitions: 1 }));
  for (const retries of [3, undefined]) {
    const sent = producer.send({ value: "a book", headers: { retries } as never });
    await assert.rejects(sent, { reason: "INVALID_ARGUMENT", message: /header "retries"/ });
  }
});

test("a producer keeps the order of calls while its buffer is full", needsCluster, async (t) => {
  const client = await open(t);
  const topic = await createTopic(client, { partitions: 1 });
  const producer = await client.producer(topic, { bufferBytes: 20_000 });
  // These sizes need lengths of one, two and three bytes.
  const values = [0, 127, 128, 16_384, 1, 16_383, 2, 125, 126].map((size) => "x".repeat(size));
  await Promise.all(values.map((value) => producer.send({ value, headers: [{ name: "size", value: "any" }] })));
  assert.deepEqual(await stored(client, topic), values);
});

test("a producer fails only the records that the topic rejects", needsCluster, async (t) => {
  const client = await open(t);
  const topic = await createTopic(client, { partitions: 1, maxBatchBytes: 2048 });
  const producer = await client.producer(topic);
  const inSeconds = { value: "", deliverAtMs: Math.floor(Date.now() / 1000) };
  const records = [{ value: "a" }, inSeconds, { value: "b" }, { value: "x".repeat(4096) }, { value: "c" }];
  const results = await Promise.allSettled(records.map((record) => producer.send(record)));
  const summary = results.map((result) => (result.status === "fulfilled" ? result.value.offset : result.reason.reason));
  assert.deepEqual(summary, [0n, "INVALID_ARGUMENT", 1n, "MESSAGE_TOO_LARGE", 2n]);
  await producer.flush(); // the sends have taken their errors
  assert.deepEqual(await stored(client, topic), ["a", "b", "c"]);
});

test("a producer stores a record once after a lost response", needsCluster, async (t) => {
  const [direct, link] = [await open(t), await proxy(t)];
  const topic = await fill(direct, "a");
  const producer = await (await open(t, link)).producer(topic);
  link.discards = true;
  void stored(direct, topic, { count: 2n }).then(link.reset);
  assert.deepEqual(await producer.send({ value: "b" }), { partition: 0, offset: 1n });
  assert.deepEqual(await stored(direct, topic), ["a", "b"]);
});

/** Returns values of which a topic with batches of 2,048 bytes takes one per batch. */
function fullBatches(count: number): string[] {
  return Array.from({ length: count }, (_, n) => String(n).padEnd(1_500));
}

test("a producer stores two batches in flight once and in order after lost responses", needsCluster, async (t) => {
  const [direct, link] = [await open(t), await proxy(t)];
  const topic = await createTopic(direct, { partitions: 1, maxBatchBytes: 2048 });
  const producer = await (await open(t, link)).producer(topic);
  const values = fullBatches(9);
  for (const value of values.slice(0, 3)) await producer.send({ value });
  link.discards = true;
  void stored(direct, topic, { count: 4n }).then(link.reset);
  const receipts = await Promise.all(values.slice(3).map((value) => producer.send({ value })));
  assert.equal(receipts.map(({ offset }) => offset).join(), "3,4,5,6,7,8");
  assert.deepEqual(await stored(direct, topic), values);
});

test("a producer stores the batches in flight behind a rejected one in order", needsCluster, async (t) => {
  const client = await open(t);
  const topic = await createTopic(client, { partitions: 1, maxBatchBytes: 2048 });
  const producer = await client.producer(topic);
  const values = fullBatches(30);
  const isValid = (n: number) => n % 4 !== 3;
  const sends = values.map((value, n) => producer.send({ value, deliverAtMs: isValid(n) ? 0 : 1_800_000_000 }));
  const results = (await Promise.allSettled(sends)).map(({ status }) => status === "fulfilled");
  assert.deepEqual(results, [...values.keys()].map(isValid));
  assert.deepEqual(
    await stored(client, topic),
    values.filter((_, n) => isValid(n)),
  );
});

test("a call that was never sent does not get the outcome of a concurrent call", needsCluster, async (t) => {
  const [direct, link] = [await open(t), await proxy(t)];
  const topic = await fill(direct, "a");
  const broker = (await open(t, link)).stub(Broker);
  const signal = new AbortController();
  const produce = () => broker.produce({ topic, records: [{}] }, { idempotent: true, signal: signal.signal });
  link.discards = true;
  const sent = assert.rejects(produce(), { outcome: "UNKNOWN" });
  await stored(direct, topic, { count: 2n });
  link.close();
  const probe = () => broker.getServerInfo({}, { timeoutMs: 100 }).catch((error) => error.metadata.last_reason);
  while ((await probe()) !== "UNAVAILABLE"); // until the client has seen the connection break
  const options = { idempotent: true, timeoutMs: 1_000 };
  const unsent = Array.from({ length: 200 }, () => broker.produce({ topic, records: [{}] }, options));
  await Promise.all(unsent.map((call) => assert.rejects(call, { outcome: "NOT_APPLIED" })));
  signal.abort();
  await sent;
});

test("a producer stores the next record after an unknown outcome", needsCluster, async (t) => {
  const [direct, link] = [await open(t), await proxy(t)];
  const topic = await fill(direct, "a");
  const producer = await (await open(t, link)).producer(topic, { deliveryTimeoutMs: 5_000 });
  link.discards = true;
  await assert.rejects(producer.send({ value: "b" }), { reason: "DEADLINE_EXCEEDED", outcome: "UNKNOWN" });
  await stored(direct, topic, { count: 2n });
  link.reset();
  await producer.send({ value: "c" }); // under the sequence number of b, it would pass for a duplicate
  assert.deepEqual(await stored(direct, topic), ["a", "b", "c"]);
});

test("a producer with a full buffer waits until the signal is aborted", needsCluster, async (t) => {
  const link = await proxy(t);
  const client = await open(t, link);
  const producer = await client.producer(await fill(client, "a"), { bufferBytes: 1_500 });
  link.discards = true;
  const [record, signal] = [{ value: "x".repeat(1_000) }, AbortSignal.timeout(50)];
  const first = await producer.enqueue(record);
  await assert.rejects(producer.enqueue(record, { signal }), { reason: "DEADLINE_EXCEEDED", outcome: "NOT_APPLIED" });
  await assert.rejects(producer.close({ signal: AbortSignal.timeout(50) }), { outcome: "UNKNOWN" });
  await assert.rejects(first.receipt(), { reason: "CANCELLED" });
  await assert.rejects(producer.enqueue(record), { reason: "CANCELLED", outcome: "NOT_APPLIED" });
});

test("a producer continues in a recreated topic", needsCluster, async (t) => {
  // The node that has created a topic knows it at once.
  const client = await open(t, { addresses: optionsFromEnv().addresses.slice(0, 1), discovery: false });
  const name = await fill(client, "a");
  const producer = await client.producer(name);
  await producer.send({ value: "b" });
  await client.stub(Admin).deleteTopic({ name });
  await client.stub(Admin).createTopic({ name, partitions: 2 });
  for (let n = 0; n < 4; n++) await producer.send({ value: "c" });
  const [first, second] = [await stored(client, name), await stored(client, name, { partition: 1 })];
  assert.equal(first.length + second.length, 4);
  assert.notEqual(second.length, 0);
});
