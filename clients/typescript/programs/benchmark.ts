// The TypeScript side of tools/compare/languages.py.
//
// A producer sends its records twice, and prints the seconds until each pass was acknowledged. A worker or a member
// prints the seconds that it took for the second half of its records.

import { parseArgs } from "node:util";
import { connect, optionsFromEnv } from "../src/index.js";

const text = { type: "string", default: "" } as const;
const { values } = parseArgs({ options: { role: text, topic: text, count: text, size: text } });
const { role, topic } = values;
const count = Number(values.count);
const client = await connect(optionsFromEnv());
await (role === "work" || role === "consume" ? read() : produce());
await client.close();

async function produce(): Promise<void> {
  const value = Buffer.alloc(Number(values.size));
  const producer = await client.producer(topic);
  for (let pass = 0; pass < 2; pass++) {
    const began = performance.now();
    for (let n = 0; n < count; n++) await producer.enqueue({ key: `key-${n % 1000}`, value });
    await producer.flush();
    console.log((performance.now() - began) / 1000);
  }
  await producer.close();
}

async function read(): Promise<void> {
  const stop = new AbortController();
  const { signal } = stop;
  let handled = 0;
  let began = 0;
  const handle = () => {
    handled++;
    if (handled === count / 2) began = performance.now();
    if (handled === count) {
      console.log((performance.now() - began) / 1000);
      stop.abort();
    }
  };
  if (role === "work") await client.work({ topic, group: "typescript", concurrency: 64, signal }, handle);
  else await client.consume({ topics: [topic], group: `${topic}-typescript`, signal }, handle);
}
