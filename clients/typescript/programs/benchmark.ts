// Sends records twice for tools/compare_producers.py, and prints the seconds until each pass was acknowledged.

import { parseArgs } from "node:util";
import { connect, optionsFromEnv } from "../src/index.js";

const required = { type: "string", default: "" } as const;
const { values } = parseArgs({ options: { topic: required, count: required, size: required } });
const [count, value] = [Number(values.count), Buffer.alloc(Number(values.size))];
const client = await connect(optionsFromEnv());
const producer = await client.producer(values.topic);
for (let pass = 0; pass < 2; pass++) {
  const began = performance.now();
  for (let n = 0; n < count; n++) await producer.enqueue({ key: `key-${n % 1000}`, value });
  await producer.flush();
  console.log((performance.now() - began) / 1000);
}
await producer.close();
client.close();
