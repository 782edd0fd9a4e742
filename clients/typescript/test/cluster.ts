// Helpers for tests on the secured cluster that `make clients` starts.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { type AddressInfo, createConnection, createServer, type Socket } from "node:net";
import { join } from "node:path";
import type { TestContext } from "node:test";
import { Admin } from "../src/gen/raftmq/v1/admin_pb.js";
import { Broker } from "../src/gen/raftmq/v1/broker_pb.js";
import { type Client, type ConnectOptions, connect, optionsFromEnv } from "../src/index.js";

export const needsCluster = { skip: !process.env.RAFTMQ_TEST_FILES && "it needs the cluster of 'make clients'" };

export function testFile(name: string): string {
  return join(process.env.RAFTMQ_TEST_FILES ?? "", name);
}

export async function open(t: TestContext, options: Partial<ConnectOptions> = {}): Promise<Client> {
  const client = await connect({ ...optionsFromEnv(), ...options });
  t.after(() => client.close().catch(() => {})); // many tests leave failed records
  return client;
}

export async function createTopic(client: Client, settings: { partitions: number; maxBatchBytes?: number }) {
  const name = `ts-${randomUUID()}`;
  await client.stub(Admin).createTopic({ name, ...settings });
  return name;
}

/** Creates a topic of one partition that holds the values. */
export async function fill(client: Client, ...values: string[]): Promise<string> {
  const topic = await createTopic(client, { partitions: 1 });
  await client.stub(Broker).produce({ topic, records: values.map((value) => ({ value: Buffer.from(value) })) });
  return topic;
}

/** Returns a partition's values, once it has at least `count`. */
export async function stored(client: Client, topic: string, { partition = 0, count = 0n } = {}): Promise<string[]> {
  const request = { topic, partition, offset: 0n, minOffset: count, plainRecords: true };
  const { records } = await client.stub(Broker).fetch(request);
  return records.map(({ record }) => Buffer.from(record?.value ?? []).toString());
}

/** Returns options with which a client logs to `lines`. */
export function logRecorder() {
  const lines: string[] = [];
  return { lines, logger: { warn: (message: string) => void lines.push(message) } };
}

/** Returns a proxy to one node. While `discards` is set, it forwards requests and discards the responses. */
export async function proxy(t: TestContext, host = "127.0.0.1") {
  const sockets: Socket[] = [];
  const silenced = new WeakSet<Socket>();
  const server = createServer((client) => {
    const { hostname, port } = new URL(`tcp://${link.upstream}`);
    const node = createConnection(Number(port), hostname);
    for (const socket of [client, node]) sockets.push(socket.on("error", () => {}));
    client.pipe(node).on("data", (data: Buffer) => {
      if (!link.discards && !silenced.has(client)) client.write(data);
      if (link.bytesPerSecond) {
        node.pause();
        setTimeout(() => node.resume(), (1_000 * data.length) / link.bytesPerSecond);
      }
    });
  });
  await once(server.listen(0, host), "listening");
  const link = {
    addresses: [`${host}:${(server.address() as AddressInfo).port}`],
    discovery: false,
    upstream: optionsFromEnv().addresses[0],
    discards: false,
    /** Slows the responses down, unless it is 0. */
    bytesPerSecond: 0,
    silenceOpenConnections() {
      for (const socket of sockets) silenced.add(socket);
    },
    /** Breaks the open connections, and lets new ones work. */
    reset() {
      for (const socket of sockets.splice(0)) socket.destroy();
      link.discards = false;
    },
    close() {
      server.close();
      link.reset();
    },
  };
  t.after(link.close);
  return link;
}
