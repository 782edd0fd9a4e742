#!/usr/bin/env node
// An order application for chaos experiments. Its argument is shop, worker, member, check or check-once.

import { appendFileSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { connect, optionsFromEnv } from "raftmq-client";

const stop = new AbortController();
for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => stop.abort());
const { signal } = stop;
const role = process.argv[2];
const client = await connect(optionsFromEnv());

if (role === "shop") {
  const producer = await client.producer("orders");
  for (let n = 0; !signal.aborted; n++) {
    const order = `order-${process.pid}-${n}`;
    await producer.send({ key: `customer-${n % 17}`, value: order });
    note("sent", order);
    await setTimeout(30);
  }
} else if (role === "worker") {
  await client.work({ topic: "orders", group: "packing", concurrency: 10, leaseMs: 3_000, signal }, (order) => {
    note("packed", `${order.value}`);
  });
} else if (role === "member") {
  await client.consume({ topics: ["orders"], group: "billing", sessionTimeoutMs: 6_000, signal }, (order) => {
    note("billed", `${order.value}`);
    note("stored", `${order.partition}@${order.offset}`);
  });
} else {
  const [sent, packed, billed, stored] = ["sent", "packed", "billed", "stored"].map(read);
  for (const order of sent.keys()) {
    const [packings, bills] = [packed.get(order) ?? 0, billed.get(order) ?? 0];
    if (packings === 0 || bills === 0 || (role === "check-once" && packings > 1)) {
      throw new Error(`${order} was packed ${packings} times and billed ${bills} times`);
    }
  }
  if (stored.size !== sent.size) throw new Error(`${sent.size} orders were sent, but ${stored.size} are stored`);
  console.log(`${sent.size} orders, each stored once, packed and billed`);
}
await client.close();

/** Appends a line to a file, which stands in for a database. */
function note(name: string, line: string): void {
  appendFileSync(join(process.env.RAFTMQ_CHAOS_DIR ?? ".", name), `${line}\n`);
}

function read(name: string): Map<string, number> {
  const counts = new Map<string, number>();
  const lines = readFileSync(join(process.env.RAFTMQ_CHAOS_DIR ?? ".", name), "utf8").match(/.+/g) ?? [];
  for (const line of lines) counts.set(line, (counts.get(line) ?? 0) + 1);
  return counts;
}
