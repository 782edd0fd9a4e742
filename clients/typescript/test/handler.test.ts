import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Groups } from "../src/gen/raftmq/v1/groups_pb.js";
import { Queue } from "../src/gen/raftmq/v1/queue_pb.js";
import { DeadLetter } from "../src/index.js";
import { fill, logRecorder, needsCluster, open, testFile } from "./cluster.js";

test("work retries, parks, and finishes its handler at shutdown", needsCluster, async (t) => {
  const client = await open(t);
  const [topic, stop] = [await fill(client, "flaky", "broken"), new AbortController()];
  await client.work({ topic, group: "g", signal: stop.signal }, (message, leased) => {
    if (`${message.value}` === "broken") throw new DeadLetter("€".repeat(2_000));
    if (message.attempt === 1) throw new Error("not yet");
    stop.abort();
    leased.throwIfAborted();
  });
  const [counts] = (await client.stub(Queue).describeGroup({ topic, group: "g" })).partitions;
  assert.deepEqual([counts?.acked, counts?.parked, counts?.retried], [1n, 1n, 1n]);
});

test("work aborts the handler's signal when the lease is lost", needsCluster, async (t) => {
  const client = await open(t);
  const [topic, stop] = [await fill(client, "a"), new AbortController()];
  await client.work({ topic, group: "g", leaseMs: 1_000, signal: stop.signal }, async (_, leased) => {
    const seek = client.stub(Queue).seekGroup({ topic, group: "g", position: { case: "offset", value: 0n } });
    await Promise.all([once(leased, "abort"), seek]);
    stop.abort(leased.reason);
  });
  assert.equal(stop.signal.reason.reason, "LEASE_EXPIRED");
});

test("work and consume reject with a permission error", needsCluster, async (t) => {
  const topic = await fill(await open(t), "a");
  const client = await open(t, { tls: testFile("chained.pem") });
  const handler = () => assert.fail("a message was delivered");
  await assert.rejects(client.work({ topic, group: "g" }, handler), { reason: "PERMISSION_DENIED" });
  await assert.rejects(client.consume({ topics: [topic], group: "g" }, handler), { reason: "PERMISSION_DENIED" });
});

test("consume resumes at the record whose handler failed", needsCluster, async (t) => {
  const client = await open(t);
  const topic = await fill(client, "a", "b", "c");
  const [seen, failure] = [[] as string[], new Error("the database is down")];
  for (const failing of ["b", "c"]) {
    const consuming = client.consume({ topics: [topic], group: topic }, ({ value }) => {
      seen.push(`${value}`);
      if (`${value}` === failing) throw failure;
    });
    await assert.rejects(consuming, failure);
  }
  assert.deepEqual(seen, ["a", "b", "b", "c"]);
});

test("consumeBatches repeats but never skips after a stop or an error", needsCluster, async (t) => {
  const client = await open(t, logRecorder());
  const [topic, firsts] = [await fill(client, "a", "b", "c", "d", "e"), [] as string[]];
  for (const fails of [false, true, false, false]) {
    const stop = new AbortController();
    const options = { topics: [topic], group: topic, batchSize: 2, signal: stop.signal };
    const consuming = client.consumeBatches(options, (messages) => {
      firsts.push(`${messages.splice(0)[0]?.value}`);
      stop.abort();
      if (fails) throw new Error("the database is down");
    });
    await (fails ? assert.rejects(consuming) : consuming);
  }
  assert.deepEqual(firsts, ["a", "c", "c", "e"]);
});

test("a generator, whose body never runs, does not count as a handler that has returned", needsCluster, async (t) => {
  const client = await open(t, logRecorder());
  const [topic, stop] = [await fill(client, "a"), new AbortController()];
  async function* generator() {}
  const wrapped = async () => {
    stop.abort();
    return generator();
  };
  const options = { topic, topics: [topic], group: topic, signal: stop.signal };
  await assert.rejects(client.consume(options, wrapped), { field: "handler" });
  await assert.rejects(client.work(options, generator), { field: "handler" });
  await assert.rejects(client.workBatches(options, generator), { field: "handler" });
});

test("consume aborts the handler's signal when the client is closed", needsCluster, async (t) => {
  const client = await open(t);
  const topic = await fill(client, "a");
  const consuming = client.consume({ topics: [topic], group: topic }, async (_, session) => {
    await Promise.all([once(session, "abort"), client.close()]);
  });
  await assert.rejects(consuming, { reason: "CANCELLED" });
});

test("consume leaves no member behind if it stops while joining", needsCluster, async (t) => {
  const client = await open(t);
  const topic = await fill(client, "a");
  const [options, first] = [{ topics: [topic], group: topic }, new AbortController()];
  await client.consume({ ...options, signal: first.signal }, () => first.abort());
  for (let attempt = 0; attempt < 5; attempt++) {
    await client.consume({ ...options, signal: AbortSignal.timeout(attempt % 2) }, () => {});
  }
  assert.deepEqual((await client.stub(Groups).describeConsumerGroup({ group: topic })).members, []);
});
