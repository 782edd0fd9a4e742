// Sends records for tools/compare_producers.py, and prints the seconds until all were acknowledged.

import { parseArgs } from "node:util";
import { connect, optionsFromEnv } from "../src/index.js";

const required = { type: "string", default: "" } as const;
const { values } = parseArgs({ options: { topic: required, count: required, size: required } });
const [count, value] = [Number(values.count), Buffer.alloc(Number(values.size))];
const client = await connect(optionsFromEnv());
const producer = await client.producer(values.topic);
const began = performance.now();
for (let n = 0; n < count; n++) await producer.enqueue({ key: `key-${n % 1000}`, value });
await producer.close();
console.log((performance.now() - began) / 1000);
client.close();
