import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { describe, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { zstdCompressSync } from "node:zlib";
import { Admin } from "../src/gen/raftmq/v1/admin_pb.js";
import { Broker } from "../src/gen/raftmq/v1/broker_pb.js";
import { Queue } from "../src/gen/raftmq/v1/queue_pb.js";
import { Codec } from "../src/gen/raftmq/v1/types_pb.js";
import { type Message, optionsFromEnv } from "../src/index.js";
import { createTopic, fill, logRecorder, needsCluster, open, proxy, stored } from "./cluster.js";

const succeeds = (work: Promise<unknown>) => Promise.allSettled([work]).then(([{ status }]) => status === "fulfilled");

describe("a producer", { ...needsCluster, concurrency: true }, () => {
  test("fails every flush that has waited for a failed record", async (t) => {
    const log = logRecorder();
    const client = await open(t, log);
    const topic = await fill(client, "full");
    await client.stub(Queue).setGroup({ topic, group: "g", settings: { depth: { maxRecords: 1n } } });
    const producer = await client.producer(topic, { deliveryTimeoutMs: 2_000 });
    while (await succeeds(producer.send({ value: "probe" }))); // until the leader knows the limit
    const bill = () => succeeds(producer.enqueue({ value: "bill" }).then(() => producer.flush()));
    assert.deepEqual(await Promise.all([bill(), bill(), bill()]), [false, false, false]);
    await assert.rejects(producer.flush());
    assert.match(log.lines.join(), /records have failed/);
    await client.stub(Queue).deleteGroup({ topic, group: "g" });
    while (!(await bill())) producer.clearFailures();
  });

  test("splits a batch that exceeds the free depth of a queue", async (t) => {
    const client = await open(t);
    const [topic, stop] = [await fill(client, "long"), new AbortController()];
    await client.stub(Queue).setGroup({ topic, group: "g", settings: { depth: { maxRecords: 20n } } });
    const producer = await client.producer(topic, { deliveryTimeoutMs: 30_000 });
    await client.work({ topic, group: "g", concurrency: 20, signal: stop.signal }, async ({ value }) => {
      if (`${value}` !== "long") return;
      for (let n = 0; n < 200; n++) await producer.enqueue({ value: "short" });
      stop.abort(await succeeds(producer.flush()));
    });
    assert.equal(stop.signal.reason, true);
  });

  test("sends a key to its new partition after it was idle", async (t) => {
    const client = await open(t, { addresses: optionsFromEnv().addresses.slice(0, 1), discovery: false });
    const name = await fill(client, "a");
    const producer = await client.producer(name);
    await client.stub(Admin).alterTopic({ name, partitions: 2 });
    await setTimeout(1_000); // the time for which the partition count is trusted
    assert.equal((await producer.send({ key: "a", value: "b" })).partition, 1);
  });

  test("retries a record for its own delivery timeout", async (t) => {
    const link = await proxy(t);
    const client = await open(t, { ...link, ...logRecorder() });
    const producer = await client.producer(await fill(client, "a"), { deliveryTimeoutMs: 8_000 });
    link.discards = true;
    await producer.enqueue({ value: "in flight" });
    await setTimeout(100);
    const old = await producer.enqueue({ value: "old" });
    await setTimeout(7_000); // the outage goes on
    const young = await producer.enqueue({ value: "young" });
    await assert.rejects(old.receipt());
    link.reset();
    await young.receipt();
  });

  test("delivers waiting sends when it is closed, by their keys at the time of the call", async (t) => {
    const client = await open(t);
    const producer = await client.producer(await createTopic(client, { partitions: 2 }), { bufferBytes: 1_000 });
    const [key, { signal }] = [Buffer.from("a"), new AbortController()];
    const sends = Array.from({ length: 30 }, () => producer.send({ key, value: "x" }, { signal }));
    key.write("b");
    assert.equal(getEventListeners(signal, "abort").length, 1);
    await producer.close({ signal: AbortSignal.abort() });
    assert.ok((await Promise.all(sends)).every(({ partition }) => partition === 1));
  });

  test("sends a received tombstone on, and takes a null key and headers as an object", async (t) => {
    const client = await open(t);
    const topic = await createTopic(client, { partitions: 1 });
    const producer = await client.producer(topic);
    await producer.send({ key: null, value: null, headers: { origin: "shop" } });
    await assert.rejects(producer.send({ key: "order", value: undefined }), { reason: "INVALID_ARGUMENT" });
    await client.read({ topic, stopAtEnd: true }, (message) => producer.send(message));
    const messages: Message[] = [];
    await client.read({ topic, stopAtEnd: true }, (message) => messages.push(message));
    const expected = [undefined, undefined, [{ name: "origin", value: Buffer.from("shop") }]];
    assert.deepEqual(
      messages.map(({ key, value, headers }) => [key, value, headers]),
      [expected, expected],
    );
  });

  test("compresses its batches", async (t) => {
    const client = await open(t);
    const [topic, value] = [await createTopic(client, { partitions: 1 }), "x".repeat(5_000)];
    const producer = await client.producer(topic, { compression: { codec: "zstd", compress: zstdCompressSync } });
    await producer.send({ value });
    const { batches } = await client.stub(Broker).fetch({ topic, partition: 0, offset: 0n });
    assert.deepEqual([batches[0]?.header?.codec, await stored(client, topic)], [Codec.ZSTD, [value]]);
  });
});

test("sendOnce returns the first receipt for a known id", needsCluster, async (t) => {
  const client = await open(t);
  const topic = await fill(client, "a");
  for (const isDuplicate of [false, true]) {
    const receipt = await client.sendOnce(topic, "invoice-42", { value: "b" });
    assert.deepEqual(receipt, { partition: 0, offset: 1n, isDuplicate });
  }
});
