import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { describe, test } from "node:test";
import { durationFromMs } from "@bufbuild/protobuf/wkt";
import { Broker } from "../src/gen/raftmq/v1/broker_pb.js";
import { Queue } from "../src/gen/raftmq/v1/queue_pb.js";
import { RetryAfter } from "../src/index.js";
import { createTopic, fill, logRecorder, needsCluster, open, proxy } from "./cluster.js";

describe("a worker", { ...needsCluster, concurrency: true }, () => {
  test("retries each message of a batch alone, after the handler's delay", async (t) => {
    const client = await open(t, logRecorder());
    const [topic, stop] = [await fill(client, "a", "b", "c"), new AbortController()];
    await client.stub(Queue).setGroup({ topic, group: "g", settings: { backoff: { first: durationFromMs(600_000) } } });
    const sizes: number[] = [];
    await client.workBatches({ topic, group: "g", signal: stop.signal }, (batch) => {
      if (sizes.push(batch.length) === 1) throw new RetryAfter(1);
      if (sizes.length === 4) stop.abort();
    });
    assert.deepEqual(sizes, [3, 1, 1, 1]);
  });

  test("logs which message failed, whatever was thrown, and aborts no signal after a success", async (t) => {
    const log = logRecorder();
    const client = await open(t, log);
    const [topic, stop] = [await fill(client, "a"), new AbortController()];
    let signal: AbortSignal | undefined;
    await client.work({ topic, group: "g", signal: stop.signal }, ({ attempt }, leased) => {
      if (attempt === 1) throw { code: 7 };
      signal = leased;
      stop.abort();
    });
    assert.match(log.lines.join(), /partition 0, offset 0, attempt 1.*code: 7/);
    assert.equal(signal?.aborted, false);
  });

  test("holds one suspect at a time", async (t) => {
    const client = await open(t);
    const [topic, stop] = [await createTopic(client, { partitions: 2 }), new AbortController()];
    const queue = client.stub(Queue);
    const receive = { topic, group: "g", maxWait: durationFromMs(5_000) };
    await queue.setGroup({ topic, group: "g", settings: { attemptsMax: 2 } });
    for (const partition of [0, 1]) {
      await client.stub(Broker).produce({ topic, partition, records: [{}] });
      await queue.receive({ ...receive, partition, lease: durationFromMs(100) });
    }
    const othersFound: boolean[] = [];
    await client.work({ topic, group: "g", concurrency: 2, signal: stop.signal }, async () => {
      othersFound.push((await queue.receive(receive)).isSuspect);
      stop.abort();
    });
    assert.deepEqual(othersFound, [true]);
  });

  test("aborts the handler's signal and stops while it is cut off", async (t) => {
    const [topic, link, stop] = [await fill(await open(t), "a"), await proxy(t), new AbortController()];
    const client = await open(t, { ...link, ...logRecorder() });
    await client.work({ topic, group: "g", leaseMs: 1_000, signal: stop.signal }, async (_, leased) => {
      link.discards = true;
      await once(leased, "abort");
      stop.abort(leased.reason);
    });
    assert.equal(stop.signal.reason.reason, "LEASE_EXPIRED");
  });

  test("receives a response that outlasts the timeout on a slow link", async (t) => {
    const [topic, link, stop] = [await fill(await open(t), "x".repeat(900_000)), await proxy(t), new AbortController()];
    const client = await open(t, link);
    link.bytesPerSecond = 100_000;
    await client.work({ topic, group: "g", signal: stop.signal }, ({ attempt }) => stop.abort(attempt));
    assert.equal(stop.signal.reason, 1);
  });

  test("keeps its lease when the group shortens it", async (t) => {
    const client = await open(t);
    const queue = client.stub(Queue);
    const group = { topic: await fill(client, "a"), group: "g" };
    const stop = new AbortController();
    await queue.setGroup({ ...group, settings: { lease: durationFromMs(9_000) } });
    await client.work({ ...group, signal: stop.signal }, async (_, leased) => {
      await queue.setGroup({ ...group, settings: { lease: durationFromMs(2_000) } });
      const { messages } = await queue.receive({ ...group, maxWait: durationFromMs(8_000) });
      stop.abort({ taken: messages.length, isLost: leased.aborted });
    });
    assert.deepEqual(stop.signal.reason, { taken: 0, isLost: false });
  });

  test("does not recreate its deleted group", async (t) => {
    const client = await open(t, logRecorder());
    const topic = await fill(client, "a");
    const working = client.work({ topic, group: "g" }, () => client.stub(Queue).deleteGroup({ topic, group: "g" }));
    await assert.rejects(working, { reason: "UNKNOWN_QUEUE_GROUP" });
  });

  test("retries a failed message although the tracing hook drops the handler's result", async (t) => {
    const client = await open(t, { tracing: { around: (_, handle) => void handle() } });
    const [topic, stop] = [await createTopic(client, { partitions: 1 }), new AbortController()];
    await (await client.producer(topic)).send({ value: "ordered" });
    await client.work({ topic, group: "g", signal: stop.signal }, async (message) => {
      if (message.attempt === 1) throw new Error("not yet");
      stop.abort(message.attempt);
    });
    assert.equal(stop.signal.reason, 2);
  });

  test("passes the trace context on when it acknowledges and publishes", async (t) => {
    const trace = new AsyncLocalStorage<string | undefined>();
    const client = await open(t, {
      tracing: {
        inject: (headers) => Object.assign(headers, { traceparent: trace.getStore() }),
        around: (headers, handle) => trace.run(headers.traceparent, handle),
      },
    });
    const [topic, stop] = [await createTopic(client, { partitions: 1 }), new AbortController()];
    const producer = await client.producer(topic);
    await trace.run("the trace", () => producer.send({ value: "ordered" }));
    await client.work({ topic, group: "g", signal: stop.signal }, async (message) => {
      if (`${message.value}` === "ordered") await client.ackAndPublish(message, [{ value: "paid" }]);
      else stop.abort(trace.getStore());
    });
    const [counts] = (await client.stub(Queue).describeGroup({ topic, group: "g" })).partitions;
    assert.deepEqual([stop.signal.reason, counts?.acked], ["the trace", 2n]);
  });
});
