// The program that `raftmq conformance` runs to test the TypeScript client.

import { setTimeout } from "node:timers/promises";
import { connect, type Message, optionsFromEnv, type RaftmqError } from "../src/index.js";

const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());
const { signal } = stop;
const client = await connect(optionsFromEnv());
const role = process.argv.at(-1);
let count = 0;

if (role === "produce") await produce();
else if (role === "work") await client.work({ topic: "orders", group: "workers", concurrency: 8, signal }, handle);
else await client.consume({ topics: ["orders"], group: "readers", sessionTimeoutMs: 6_000, signal }, handle);
await client.close();
console.log(`done ${count}`);

async function produce(): Promise<void> {
  const producer = await client.producer("orders");
  const reports = [];
  while (!signal.aborted) {
    const number = count++;
    const delivery = await producer.enqueue({ key: `key-${number % 16}`, value: `${number}` });
    const report = delivery.receipt().then(
      ({ partition, offset }) => console.log(`stored ${number} ${partition} ${offset}`),
      ({ reason, outcome }: RaftmqError) => console.log(`failed ${number} ${reason} ${outcome}`),
    );
    reports.push(report);
    await setTimeout(40);
  }
  await producer.close();
  await Promise.all(reports);
}

async function handle(message: Message, signal: AbortSignal): Promise<void> {
  const value = String(message.value);
  if (value === "fails-once" && message.attempt === 1) throw new Error("the first attempt fails");
  if (value === "slow") await setTimeout(8_000, undefined, { signal });
  console.log(`handled ${value}`);
}
