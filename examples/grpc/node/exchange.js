// Binds the topic "orders" to an exchange and publishes to it, with the generated stubs.

import { randomUUID } from "node:crypto";
import { connect, errorFromProto, optionsFromEnv } from "raftmq-client";
import { ExchangeKind, Exchanges } from "raftmq-client/v1/exchanges";

const client = await connect(optionsFromEnv());
const exchanges = client.stub(Exchanges);
const [exchange, routingKey] = ["events", "orders.eu.created"];
await exchanges.declareExchange({ name: exchange, kind: ExchangeKind.TOPIC });
const binding = { routingKey: "orders.*.created", destination: { case: "topic", value: "orders" } };
const bound = await exchanges.bind({ exchange, binding });

// No node adds the routing key to a record, but consumers look for it in this header.
const headers = [{ name: "raftmq-routing-key", value: Buffer.from(routingKey) }];
const request = {
  exchange,
  routingKey,
  records: [{ value: Buffer.from("a book"), headers }],
  mandatory: true,
  messageId: randomUUID(), // makes the call safe to repeat
  minMetadataVersion: bound.metadataVersion, // waits until the node knows the binding
};
const { results } = await exchanges.publish(request, { idempotent: true });
for (const { topic, error } of results) {
  if (error) throw errorFromProto(error); // the call succeeds even if a topic rejects the record
  console.log(`published to ${topic}`);
}
await client.close();
