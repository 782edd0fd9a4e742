// A worker on a queue, in Node.
//
//     node queue.js DESCRIPTORS HOST:PORT TOPIC
//
// Creates TOPIC with some orders in it, packs them, and prints what became of them as one JSON object.
"use strict";

const { run } = require("./calls");

const GROUP = "packing";

// Any number of these may run, here and elsewhere: each message is with one of them at a time.
async function work(call, topic, handle, isDone) {
  while (!isDone()) {
    // Answered as soon as any partition has messages. The first call that names a group makes it.
    const request = { topic, group: GROUP, max_messages: 10, max_wait: { seconds: 20 } };
    const { messages } = await call("Queue.Receive", request);
    await Promise.all(messages.map((message) => settle(call, topic, message, handle)));
  }
}

async function settle(call, topic, message, handle) {
  const verdict = { topic, group: GROUP, tokens: [message.token] };
  try {
    await handle(message);
  } catch (error) {
    // It comes again after a while; when it has failed too often it is parked, and `raftmq queue peek` shows why.
    await call("Queue.Retry", { ...verdict, error: error.message });
    return;
  }
  // Nothing is thrown for a verdict that came too late: look.
  const { failures } = await call("Queue.Ack", verdict);
  for (const { error } of failures) console.error(`${message.record.value} will be packed again: ${error.message}`);
}

// A worker owns a message until its lease expires (`Extend` renews it). Then another worker receives it, and only
// that worker can settle it. Returns the responses that both workers get.
async function tooLate(call, topic) {
  const request = { topic, group: GROUP, max_wait: { seconds: 20 } };
  const slow = await call("Queue.Receive", { ...request, lease: { nanos: 100e6 } });
  const next = await call("Queue.Receive", request);
  const told = [];
  for (const { messages } of [slow, next]) {
    const { failures } = await call("Queue.Ack", { topic, group: GROUP, tokens: [messages[0].token] });
    told.push(failures.length ? failures[0].error.reason : "done");
  }
  return told;
}

run(async ({ call }, topic) => {
  const produce = (...orders) =>
    call("Broker.Produce", { topic, records: orders.map((order) => ({ value: Buffer.from(order) })) });
  await call("Admin.CreateTopic", { name: topic, partitions: 3, replication_factor: 3 });
  // Only to have other settings than the defaults.
  const settings = { attempts_max: 3, backoff: { first: { nanos: 50e6 } } };
  await call("Queue.SetGroup", { topic, group: GROUP, settings });

  await produce("a slow one");
  const late = await tooLate(call, topic);

  const orders = ["apples", "eggs", "flour", "milk"];
  await produce(...orders);
  const packed = {};
  const pack = async ({ record, attempt }) => {
    const order = record.value.toString();
    if (order === "eggs" && attempt === 1) throw new Error("one is broken");
    packed[order] = attempt;
  };
  await work(call, topic, pack, () => Object.keys(packed).length === orders.length);
  return { late, packed };
});
