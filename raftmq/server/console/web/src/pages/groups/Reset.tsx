// The form that resets the offsets of a consumer group, or deletes the group.

import { useNavigate } from "react-router";
import { PlanButton } from "../../parts/Confirmation";
import { Form, Input, Select, useFields } from "../../parts/Fields";
import { timestamp } from "../../text/numbers";

const TARGETS: [string, string][] = [
  ["earliest", "earliest"],
  ["latest", "latest"],
  ["time", "a time"],
  ["offset", "an offset"],
  ["shift", "shift by"],
];

export function Reset({ group, topics, hasMembers }: { group: string; topics: string[]; hasMembers: boolean }) {
  const navigate = useNavigate();
  const [values, field] = useFields({ topic: "", partition: "", to: "earliest", time: "", offset: "", shift: "" });
  if (hasMembers) return <p className="soft">Offsets can be reset only while the group has no members.</p>;
  const { to, partition } = values;
  const target = {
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
      <Select label="Reset to" choices={TARGETS} {...field("to")} />
      {to === "time" && <Input label="Time" type="datetime-local" step={1} required {...field("time")} />}
      {to === "offset" && <Input label="Offset" type="number" min={0} required {...field("offset")} />}
      {to === "shift" && <Input label="Records (negative to rewind)" type="number" required {...field("shift")} />}
      <PlanButton
        name="Reset offsets"
        change={{ resetOffsets: { group, topic, ...target } }}
        disabled={!topics.length}
      />
      <PlanButton
        name="Delete group"
        className="quiet push"
        change={{ deleteConsumerGroup: { group } }}
        done={() => navigate("/groups")}
      />
    </Form>
  );
}
