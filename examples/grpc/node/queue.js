// Packs the orders of a queue until it is interrupted.

import { connect, DeadLetter, optionsFromEnv } from "raftmq-client";

const stop = new AbortController();
for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => stop.abort());

const client = await connect(optionsFromEnv());
await client.work({ topic: "orders", group: "packing", concurrency: 8, signal: stop.signal }, async (order) => {
  if (!order.value?.length) throw new DeadLetter("the order is empty");
  console.log(`packed ${order.value}`);
});
await client.close();
