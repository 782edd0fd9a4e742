// Sends one order to the topic "orders".

import { connect, optionsFromEnv } from "raftmq-client";

const client = await connect(optionsFromEnv());
const producer = await client.producer("orders", { deliveryTimeoutMs: 30_000 });
try {
  const receipt = await producer.send({ key: "customer-7", value: "a book" });
  console.log(`stored at offset ${receipt.offset}`);
} catch (error) {
  console.error(`${error.message}; safe to send again: ${error.outcome === "NOT_APPLIED"}`);
  process.exitCode = 1;
}
await client.close();
