import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { deadlineExceeded, unavailable } from "../src/errors.js";
import { FailureLog, MAX_DISTINCT_FAILURES } from "../src/failures.js";
import type { Client } from "../src/index.js";
import { createTopic, fill, logRecorder, needsCluster, open, proxy, stored } from "./cluster.js";

/** A record that the topic of `smallTopicProducer` rejects. */
const oversized = { value: "x".repeat(4096) };
const tooLarge = { reason: "MESSAGE_TOO_LARGE" };

async function smallTopicProducer(client: Client) {
  return client.producer(await createTopic(client, { partitions: 1, maxBatchBytes: 2048 }));
}

function standing(records: string) {
  return { ...tooLarge, message: new RegExp(`: ${records} for the topic .* clearFailures`) };
}

describe("a failure", { ...needsCluster, concurrency: true }, () => {
  test("stands until its own result is taken", async (t) => {
    const producer = await smallTopicProducer(await open(t, logRecorder()));
    const [fast, slow] = [await producer.enqueue(oversized), await producer.enqueue(oversized)];
    await assert.rejects(producer.flush(), standing("2 records"));
    for (let n = 0; n < 2; n++) await assert.rejects(fast.receipt(), tooLarge);
    await producer.send({ value: "stored" });
    await assert.rejects(producer.flush(), standing("1 record"));
    await assert.rejects(producer.close(), standing("1 record"));
    await assert.rejects(slow.receipt(), tooLarge);
    await producer.close();
  });

  test("is not taken by a send that was aborted", async (t) => {
    const link = await proxy(t);
    const producer = await smallTopicProducer(await open(t, { ...link, ...logRecorder() }));
    await producer.send({ value: "stored" });
    const stop = new AbortController();
    link.discards = true;
    const sent = producer.send(oversized, { signal: stop.signal });
    await producer.enqueue({ value: "behind it" });
    stop.abort();
    await assert.rejects(sent, { reason: "CANCELLED", outcome: "UNKNOWN" });
    link.reset();
    await assert.rejects(producer.flush(), tooLarge);
  });

  test("is returned and cleared by clearFailures", async (t) => {
    const producer = await smallTopicProducer(await open(t, logRecorder()));
    const cleared = await producer.enqueue(oversized);
    await assert.rejects(producer.flush(), standing("1 record"));
    assert.deepEqual(
      producer.clearFailures().map(({ reason }) => reason),
      ["MESSAGE_TOO_LARGE"],
    );
    await producer.flush();
    await producer.enqueue(oversized);
    await assert.rejects(producer.flush(), standing("1 record"));
    await assert.rejects(cleared.receipt(), tooLarge);
    await assert.rejects(producer.flush(), standing("1 record"));
  });

  test("is reported by closing the client, which delivers the other records", async (t) => {
    const [client, other] = [await open(t, logRecorder()), await open(t)];
    const topic = await fill(client, "a");
    const failed = await smallTopicProducer(client);
    const [busy, idle] = [await client.producer(topic, { bufferBytes: 300 }), await client.producer(topic)];
    await failed.enqueue(oversized);
    await assert.rejects(failed.flush(), standing("1 record"));
    const enqueued = ["b", "c"].map((value) => busy.enqueue({ value })); // the second waits for buffer space
    await assert.rejects(client.close(), standing("1 record"));
    await Promise.all(enqueued);
    assert.deepEqual(await stored(other, topic), ["a", "b", "c"]);
    await assert.rejects(idle.enqueue({ value: "late" }), { reason: "CANCELLED", outcome: "NOT_APPLIED" });
  });
});

test("the failure log counts every record in bounded memory", () => {
  const log = new FailureLog();
  const added = Array.from({ length: 10_000 }, () => log.add(unavailable("no node answers"), 1));
  log.add(deadlineExceeded("UNKNOWN", []), 1);
  assert.equal(new Set(added).size, MAX_DISTINCT_FAILURES);
  assert.match(log.report("bills")?.message ?? "", /^UNAVAILABLE: 10001 records/);
  assert.equal(log.report("bills")?.outcome, "UNKNOWN");
  for (const failure of added) log.take(failure);
  assert.deepEqual(
    log.clear().map(({ reason }) => reason),
    ["DEADLINE_EXCEEDED"],
  );
});
