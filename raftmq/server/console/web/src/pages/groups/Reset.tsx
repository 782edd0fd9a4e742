// Resetting the offsets of a group, and deleting it.

import { useNavigate } from "react-router";
import { Form, Input, Select, useFields } from "../../parts/Fields";
import { Ask } from "../../parts/Question";
import { timestamp } from "../../text/numbers";

const PLACES: [string, string][] = [
  ["earliest", "earliest"],
  ["latest", "latest"],
  ["time", "a time"],
  ["offset", "an offset"],
  ["shift", "shift by"],
];

export function Reset({ group, topics, hasMembers }: { group: string; topics: string[]; hasMembers: boolean }) {
  const navigate = useNavigate();
  const [values, field] = useFields({ topic: "", partition: "", to: "earliest", time: "", offset: "", shift: "" });
  if (hasMembers)
    return <p className="soft">To reset its offsets, stop its members first: they would go on where they are.</p>;
  const { to, partition } = values;
  const place = {
    earliest: { earliest: true },
    latest: { latest: true },
    time: { appendedAt: timestamp(values.time) },
    offset: { offset: values.offset },
    shift: { shift: values.shift },
  }[to];
  const topic = { topic: values.topic || topics[0], partitions: partition ? [Number(partition)] : [] };
  return (
    <Form className="toolbar">
      <Select label="Topic" choices={topics} {...field("topic")} />
      <Input label="Partition" type="number" min={0} placeholder="all" {...field("partition")} />
      <Select label="Reset to" choices={PLACES} {...field("to")} />
      {to === "time" && <Input label="Time" type="datetime-local" step={1} required {...field("time")} />}
      {to === "offset" && <Input label="Offset" type="number" min={0} required {...field("offset")} />}
      {to === "shift" && <Input label="Records; back if negative" type="number" required {...field("shift")} />}
      <Ask name="Reset offsets" change={{ resetOffsets: { group, topic, ...place } }} disabled={!topics.length} />
      <Ask
        name="Delete group"
        look="quiet push"
        change={{ deleteConsumerGroup: { group } }}
        done={() => navigate("/groups")}
      />
    </Form>
  );
}
