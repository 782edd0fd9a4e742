import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type ServerHttp2Stream } from "node:http2";
import type { AddressInfo } from "node:net";
import { describe, test } from "node:test";
import { Admin } from "../src/gen/raftmq/v1/admin_pb.js";
import { connect } from "../src/index.js";
import { fill, logRecorder, needsCluster, open, proxy } from "./cluster.js";

describe("a client", { ...needsCluster, concurrency: true }, () => {
  test("reconnects through its only address when the node is silent", async (t) => {
    const link = await proxy(t);
    const client = await open(t, link);
    await client.ping();
    link.silenceOpenConnections();
    await client.stub(Admin).listTopics({});
    link.discards = true;
    await assert.rejects(client.ping());
  });

  test("rejects another cluster behind its address", async (t) => {
    const link = await proxy(t);
    link.upstream = process.env.RAFTMQ_TEST_EAST ?? "";
    const client = await open(t, { ...link, ...logRecorder(), tls: undefined });
    const producer = await client.producer(await fill(client, "a"));
    link.upstream = process.env.RAFTMQ_TEST_WEST ?? "";
    link.reset();
    await assert.rejects(client.ping());
    await assert.rejects(producer.send({ value: "b" }), { reason: "PRECONDITION_FAILED", outcome: "NOT_APPLIED" });
  });
});

test("a proxy's 404 is retried, and its 413 is not", async (t) => {
  const statuses = [404, 413];
  const server = createServer().on("stream", (stream: ServerHttp2Stream) => {
    stream.on("error", () => {}).respond({ ":status": statuses.shift() }, { endStream: true });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const addresses = [`127.0.0.1:${(server.address() as AddressInfo).port}`];
  await assert.rejects(connect({ addresses }), { reason: "MESSAGE_TOO_LARGE", outcome: "NOT_APPLIED" });
});
