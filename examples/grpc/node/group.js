// Bills orders as a member of a consumer group until it is interrupted.

import { connect, optionsFromEnv } from "raftmq-client";

const stop = new AbortController();
for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => stop.abort());

const client = await connect(optionsFromEnv());
await client.consume({ topics: ["orders"], group: "billing", signal: stop.signal }, async (order) => {
  console.log(`billed ${order.value}`);
});
await client.close();
