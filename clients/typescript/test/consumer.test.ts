import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { describe, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import type { DescService } from "@bufbuild/protobuf";
import type { Connection } from "../src/connection.js";
import { Consumer } from "../src/consumer.js";
import { Broker } from "../src/gen/raftmq/v1/broker_pb.js";
import { Groups } from "../src/gen/raftmq/v1/groups_pb.js";
import { Transactions } from "../src/gen/raftmq/v1/transactions_pb.js";
import type { Client, Position } from "../src/index.js";
import { createTopic, fill, logRecorder, needsCluster, open, proxy } from "./cluster.js";

/** Waits until a group has committed an offset in its only partition. */
async function committed(client: Client, group: string, offset: bigint): Promise<void> {
  const fetch = () =>
    client
      .stub(Groups)
      .fetchOffsets({ group })
      .catch((error) => assert.equal(error.reason, "UNKNOWN_GROUP"));
  while ((await fetch())?.offsets[0]?.offset !== offset);
}

describe("a member", { ...needsCluster, concurrency: true }, () => {
  test("reports in its heartbeats how long its handler has been running", async (t) => {
    const client = await open(t);
    const [topic, stop, groups] = [await fill(client, "a"), new AbortController(), client.stub(Groups)];
    const heartbeats = new EventEmitter();
    const heartbeat: typeof groups.heartbeat = (request, options) => {
      heartbeats.emit(request.processingTime?.nanos || request.processingTime?.seconds ? "busy" : "idle");
      return groups.heartbeat(request, options);
    };
    const connection = {
      stub: (service: DescService) => (service === Groups ? { ...groups, heartbeat } : client.stub(service)),
      warner: () => () => {},
    } as unknown as Connection;
    const wasBusy = once(heartbeats, "busy");
    const options = { topics: [topic], group: topic, signal: stop.signal };
    const consuming = new Consumer(connection, options, async () => void (await wasBusy)).run();
    await wasBusy;
    await once(heartbeats, "idle");
    stop.abort();
    await consuming;
  });

  test("starts a new group at the end, and commits past aborted records", async (t) => {
    const client = await open(t);
    const [topic, stop] = [await fill(client, "a", "b"), new AbortController()];
    const options = { topics: [topic], group: topic, start: "latest", signal: stop.signal } as const;
    const consuming = client.consume(options, () => assert.fail("a record was delivered"));
    await committed(client, topic, 2n);
    const { producerId, producerEpoch } = await client.stub(Transactions).beginTransaction({ id: topic });
    const transaction = { id: topic, producerId, producerEpoch };
    await client.stub(Broker).produce({ topic, records: [{}], transaction });
    await client.stub(Transactions).endTransaction({ transaction });
    await committed(client, topic, 4n);
    stop.abort();
    await consuming;
  });

  test("reads a large backlog in order, in batches", async (t) => {
    const client = await open(t);
    const [topic, stop, count] = [await createTopic(client, { partitions: 1 }), new AbortController(), 30_000];
    const recordOf = (n: number) => ({
      key: n % 2 ? `${n}` : undefined,
      value: n % 7 ? `${n}`.padEnd(200) : null,
      headers: n % 100 ? undefined : [{ name: "n", value: `${n}` }],
    });
    const producer = await client.producer(topic);
    for (let n = 0; n < count; n++) await producer.enqueue(recordOf(n));
    await producer.close();
    let next = 0;
    await client.consumeBatches({ topics: [topic], group: topic, signal: stop.signal }, (batch) => {
      assert.ok(batch.length <= 100);
      for (const { offset, key, value, headers } of batch) {
        const sent = recordOf(next);
        const expected = [BigInt(next++), sent.key, sent.value ?? undefined, sent.headers?.length ?? 0];
        assert.deepEqual([offset, key?.toString(), value?.toString(), headers.length], expected);
      }
      if (next === count) stop.abort();
    });
    await committed(client, topic, BigInt(count));
  });

  test("turns to another topic during a backlog", async (t) => {
    const client = await open(t);
    const busy = await fill(client, ...Array(1_000).fill("a"));
    const [quiet, stop] = [await createTopic(client, { partitions: 1 }), new AbortController()];
    let handled = 0n;
    await client.consume({ topics: [busy, quiet], group: busy, signal: stop.signal }, async ({ topic, offset }) => {
      if (topic === quiet) return stop.abort();
      if (handled === 0n) await client.stub(Broker).produce({ topic: quiet, records: [{}] });
      assert.equal(offset, handled++);
      assert.ok(handled < 1_000n);
      await setTimeout(50); // the handler's work
    });
  });

  test("aborts the handler's signal while it is cut off, and then resumes", async (t) => {
    const [topic, link, stop] = [await fill(await open(t), "a"), await proxy(t), new AbortController()];
    const client = await open(t, { ...link, ...logRecorder() });
    let calls = 0;
    const options = { topics: [topic], group: topic, sessionTimeoutMs: 3_000, signal: stop.signal };
    await client.consume(options, async (_, session) => {
      if (++calls === 2) return stop.abort();
      link.discards = true;
      await once(session, "abort");
      link.reset();
      throw session.reason;
    });
  });
});

test("read replays from an offset or a time", needsCluster, async (t) => {
  const client = await open(t);
  const topic = await fill(client, "a", "b", "c");
  const replay = async (start: Position) => {
    let values = "";
    await client.read({ topic, start, stopAtEnd: true }, ({ value }) => {
      values += value;
    });
    return values;
  };
  const starts = [1n, new Date(Date.now() - 3_600_000), new Date(Date.now() + 3_600_000)];
  assert.deepEqual(await Promise.all(starts.map(replay)), ["bc", "abc", ""]);
});
