import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Access } from "../src/gen/raftmq/v1/access_pb.js";
import { Broker } from "../src/gen/raftmq/v1/broker_pb.js";
import { type Client, type ConnectOptions, connect, optionsFromEnv, secretFile } from "../src/index.js";
import { fill, needsCluster, open, proxy, stored, testFile } from "./cluster.js";

const whoAmI = async (client: Client) => (await client.stub(Access).whoAmI({})).user;

test("connect names the field of an invalid option", async () => {
  const addresses = ["127.0.0.1:1"];
  const cases: [string, ConnectOptions][] = [
    ["addresses", { addresses: [] }],
    ["addresses", { addresses: ["http://127.0.0.1:1"] }],
    ["password", { addresses, user: "alice" }],
    ["tls", { addresses, token: "secret" }],
    ["tls", { addresses, tls: "missing.pem" }],
    ["tls", { addresses, tls: "package.json" }],
    ["callTimeoutMs", { addresses, callTimeoutMs: Number.NaN }],
  ];
  for (const [field, options] of cases) await assert.rejects(connect(options), { reason: "INVALID_ARGUMENT", field });
});

test("connect accepts a certificate from an intermediate CA", needsCluster, async (t) => {
  assert.equal(await whoAmI(await open(t, { tls: testFile("chained.pem") })), "chained");
});

test("connect accepts password files with a byte order mark and CRLF", needsCluster, async (t) => {
  for (const name of ["password.utf-8-sig", "password.utf-16"]) {
    assert.equal(await whoAmI(await open(t, { user: "alice", password: secretFile(testFile(name)) })), "alice");
  }
});

test("connect fails without retrying on a wrong password", needsCluster, async (t) => {
  const password = t.mock.fn(() => "wrong");
  await assert.rejects(open(t, { user: "alice", password }), { reason: "UNAUTHENTICATED", outcome: "NOT_APPLIED" });
  assert.equal(password.mock.callCount(), 1);
});

test("connect in plain text to a secured cluster advises TLS", needsCluster, async () => {
  const { addresses } = optionsFromEnv();
  await assert.rejects(connect({ addresses, callTimeoutMs: 5_000 }), { message: /the option tls/ });
});

test("connect quotes the TLS error of an untrusted node", needsCluster, async (t) => {
  const expected = { reason: "DEADLINE_EXCEEDED", outcome: "NOT_APPLIED", message: /certificate/ };
  await assert.rejects(open(t, { tls: testFile("other-ca.pem"), callTimeoutMs: 5_000 }), expected);
});

test("connect rejects a certificate that does not name the address", needsCluster, async (t) => {
  const { addresses } = await proxy(t, "127.0.0.2");
  await assert.rejects(open(t, { addresses, callTimeoutMs: 5_000 }), { outcome: "NOT_APPLIED", message: /altnames/ });
});

test("a call reads the token again after its session ended", needsCluster, async (t) => {
  const [first = "", second = ""] = readFileSync(testFile("sessions.txt"), "utf8").split("\n");
  let token = first;
  const client = await open(t, { token: () => token });
  token = second;
  assert.equal(await whoAmI(client), "alice");
  await (await open(t)).stub(Access).logout({ token: first });
  while ((await whoAmI(client)) !== "bob"); // a node may learn of the logout a moment later
});

test("a call rejects with the reason and field of a rejection", needsCluster, async (t) => {
  const client = await open(t);
  const call = client.stub(Broker).fetch({ topic: await fill(client, "a"), offset: 0n });
  await assert.rejects(call, { reason: "INVALID_ARGUMENT", outcome: "NOT_APPLIED", field: "partition" });
});

test("a write fails over from an address that refuses connections", needsCluster, async (t) => {
  const dead = await proxy(t);
  dead.close();
  const client = await open(t, { addresses: [...Array(5).fill(dead.addresses[0]), optionsFromEnv().addresses[0]] });
  assert.deepEqual(await stored(client, await fill(client, "a")), ["a"]);
});

test("a write with a lost response is unknown and not repeated", needsCluster, async (t) => {
  const [direct, link] = [await open(t), await proxy(t)];
  const [topic, client] = [await fill(direct, "a"), await open(t, link)];
  link.discards = true;
  void stored(direct, topic, { count: 2n }).then(link.reset);
  const call = client.stub(Broker).produce({ topic, records: [{ value: Buffer.from("b") }] });
  await assert.rejects(call, { reason: "UNAVAILABLE", outcome: "UNKNOWN" });
  assert.deepEqual(await stored(client, topic), ["a", "b"]);
});

test("a stream yields its responses, and ends with a typed error", needsCluster, async (t) => {
  const client = await open(t);
  const subscribe = async (topic: string) => {
    const requests = [{ subscription: { topic, partition: 0, offset: 0n }, records: 1n }];
    const offsets = [];
    for await (const response of client.stub(Broker).subscribe(requests)) offsets.push(response.nextOffset);
    return offsets;
  };
  assert.deepEqual(await subscribe(await fill(client, "a")), [1n]);
  await assert.rejects(subscribe("missing"), { reason: "UNKNOWN_TOPIC" });
});

test("closing the client cancels a long poll", needsCluster, async (t) => {
  const client = await open(t);
  const request = { topic: await fill(client, "a"), partition: 0, offset: 1n, maxWait: { seconds: 60n } };
  const poll = client.stub(Broker).fetch(request);
  await whoAmI(client);
  void client.close();
  await assert.rejects(poll, { reason: "CANCELLED" });
});
