// Publishing to an exchange, in Node: who gets a record is a matter of bindings.
//
//     node exchange.js DESCRIPTORS HOST:PORT NAME
//
// Makes exchange NAME, which leads to the topics NAME-mails and NAME-audit, publishes to it, and prints where it all
// went, as one JSON object.
"use strict";

const { randomUUID } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const { reason, run } = require("./calls");

// Returns the topics that have the record now: each of them once.
async function publish(call, exchange, routing_key, value, min_metadata_version) {
  // No node adds the routing key to the record; consumers look for it under this name.
  const headers = [{ name: "raftmq-routing-key", value: Buffer.from(routing_key) }];
  const records = [{ value: Buffer.from(value), headers }];
  // The same call again under the same id completes what is missing, and repeats nothing.
  const request = { exchange, routing_key, records, min_metadata_version, mandatory: true, message_id: randomUUID() };
  for (;;) {
    // Nothing is thrown where a topic did not take it: look at each.
    const { results } = await call("Exchanges.Publish", request);
    const errors = results.flatMap(({ error }) => error ?? []);
    if (!errors.length) return results.map(({ topic }) => topic);
    const fatal = errors.find(({ detail }) => !detail.retriable);
    if (fatal) throw new Error(fatal.message);
    await sleep(200);
  }
}

run(async ({ call }, exchange) => {
  const mails = `${exchange}-mails`;
  const audit = `${exchange}-audit`;
  for (const name of [mails, audit]) await call("Admin.CreateTopic", { name, partitions: 1, replication_factor: 3 });
  await call("Exchanges.DeclareExchange", { name: exchange, kind: "EXCHANGE_KIND_TOPIC" });
  const bind = (routing_key, topic) => call("Exchanges.Bind", { exchange, binding: { routing_key, topic } });
  await bind("orders.*.created", mails);
  // The node that is asked may know of a binding a moment later than the one that made it: this has it wait.
  const { metadata_version } = await bind("orders.eu.#", audit);

  const reached = {};
  for (const key of ["orders.us.created", "orders.eu.created", "orders.eu.paid", "refunds.eu"]) {
    reached[key] = await publish(call, exchange, key, `an event of ${key}`, metadata_version).catch(reason);
  }
  return reached;
});
