// A record for a topic: a new one, or one like another.

import { useState } from "react";
import { call } from "../../api/client";
import type { Record, TopicInfo } from "../../api/schema";
import { Form, Select } from "../../parts/Fields";
import { type Deed, Question } from "../../parts/Question";
import { size } from "../../text/numbers";
import { option, raftmq } from "../../text/shell";
import { newMessageId, useRecordFields } from "./RecordFields";

export function Publish({ topic, like, close }: { topic: TopicInfo; like?: Record; close?: () => void }) {
  const { fields, record, piped, bytes } = useRecordFields(like);
  const [partition, setPartition] = useState("");
  const request = { topic: topic.name, records: [record], partition: partition ? Number(partition) : undefined };
  const prepare = async (): Promise<Deed> => {
    const messageId = newMessageId();
    return {
      summary: `One record of ${size(bytes)} is appended to ${topic.name}. Everybody who reads the topic gets it.`,
      details: [],
      losesData: false,
      command: piped(raftmq("produce", topic.name, ...option("--partition", partition))),
      carryOut: async () => {
        const { receipt } = await call("Broker.Produce", { ...request, messageId });
        return `Published as ${topic.name}/${receipt?.partition}@${receipt?.baseOffset}, on the disks of nodes ${receipt?.replicas.join(", ")}.`;
      },
    };
  };
  return (
    <Form>
      {fields}
      <Select
        label="Partition"
        choices={[["", "by its key"], ...topic.partitions.map((part) => part.partition)]}
        value={partition}
        set={setPartition}
      />
      <div className="actions">
        <Question name="Publish" about={request} prepare={prepare} done={close} />
        {close && (
          <button type="button" className="quiet" onClick={close}>
            Back
          </button>
        )}
      </div>
    </Form>
  );
}
