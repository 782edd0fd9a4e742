// The form that publishes a new record, or an edited copy of an existing one.

import { useState } from "react";
import { call } from "../../api/client";
import type { Record, TopicInfo } from "../../api/schema";
import { type Action, ConfirmButton } from "../../parts/Confirmation";
import { Form, Select } from "../../parts/Fields";
import { size } from "../../text/numbers";
import { option, raftmq } from "../../text/shell";
import { newMessageId, useRecordFields } from "./RecordFields";

export function Publish({ topic, like, close }: { topic: TopicInfo; like?: Record; close?: () => void }) {
  const { fields, record, piped, bytes } = useRecordFields(like);
  const [partition, setPartition] = useState("");
  const request = { topic: topic.name, records: [record], partition: partition ? Number(partition) : undefined };
  const prepare = async (): Promise<Action> => {
    const messageId = newMessageId();
    return {
      summary: `One record of ${size(bytes)} will be appended to ${topic.name}. All consumers of the topic will receive it.`,
      details: [],
      losesData: false,
      command: piped(raftmq("produce", topic.name, ...option("--partition", partition))),
      run: async () => {
        const { receipt } = await call("Broker.Produce", { ...request, messageId });
        return `Published as ${topic.name}/${receipt?.partition}@${receipt?.baseOffset}, and stored on nodes ${receipt?.replicas.join(", ")}.`;
      },
    };
  };
  return (
    <Form>
      {fields}
      <Select
        label="Partition"
        choices={[["", "by key"], ...topic.partitions.map((part) => part.partition)]}
        value={partition}
        set={setPartition}
      />
      <div className="actions">
        <ConfirmButton name="Publish" about={request} prepare={prepare} done={close} />
        {close && (
          <button type="button" className="quiet" onClick={close}>
            Back
          </button>
        )}
      </div>
    </Form>
  );
}
