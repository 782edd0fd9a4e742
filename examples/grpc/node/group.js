// A member of a consumer group, in Node.
//
//     node group.js DESCRIPTORS HOST:PORT TOPIC GROUP COUNT
//
// Reads TOPIC, together with whoever else is in GROUP, until it has had COUNT records, and prints them as one JSON
// object.
"use strict";

const { randomUUID } = require("node:crypto");
const { reason, run } = require("./calls");

// Each record at least once: what was handled and not committed comes again, here or at another member.
async function consume({ call }, topic, group, handle, isDone) {
  let member, owned;
  const join = () => {
    member = { group, member_id: randomUUID(), member_epoch: 0 };
    owned = [];
  };
  join();
  while (!isDone()) {
    try {
      // Nothing is being read at this point, so whatever the answer leaves out has been given up, and the next call
      // confirms it. To come round within the session, 30 s unless said otherwise: whoever needs longer sends heartbeats
      // by a timer.
      const told = await call("Groups.Heartbeat", { ...member, topics: [topic], owned });
      member.member_epoch = told.member_epoch;
      owned = told.assigned;
      // Some records of one partition, from where the group has come to; without any, an empty answer after a second.
      const { records, next } = await call("Groups.Poll", { ...member, max_wait: { seconds: 1 } });
      for (const { record } of records) await handle(record);
      if (next) await call("Groups.CommitOffsets", { ...member, offsets: [next] });
    } catch (error) {
      if (!["UNKNOWN_MEMBER", "STALE_MEMBER"].includes(reason(error))) throw error;
      join(); // it was taken for dead, and others have its partitions
    }
  }
  if (member.member_epoch) await call("Groups.Heartbeat", { ...member, leave: true });
}

run(async (raftmq, topic, group, count) => {
  const read = [];
  const handle = (record) => read.push(record.value.toString());
  await consume(raftmq, topic, group, handle, () => read.length >= Number(count));
  return { read };
});
