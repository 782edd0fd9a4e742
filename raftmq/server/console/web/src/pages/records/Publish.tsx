// The form that publishes a new record, or an edited copy of an existing one.

import { useState } from "react";
import { call } from "../../api/client";
import type { Record, TopicInfo } from "../../api/schema";
import { type Action, ConfirmButton } from "../../parts/Confirmation";
import { Form, Select } from "../../parts/Fields";
import { unescaped } from "../../text/names";
import { size } from "../../text/numbers";
import { option, raftmq } from "../../text/shell";
import { newMessageId, useRecordFields } from "./RecordFields";

interface Props {
  topic: TopicInfo;
  /** The record to edit, and its partition. */
  like?: { record: Record; partition: number };
  close?: () => void;
}

export function Publish({ topic, like, close }: Props) {
  const { fields, record, piped, bytes } = useRecordFields(like?.record);
  const [chosen, setPartition] = useState<string>();
  // Producers hash keys differently, so only the original's partition keeps the order of its key.
  const partition = chosen ?? (like && record.key === like.record.key ? String(like.partition) : "");
  const name = unescaped(topic.name);
  const request = { topic: topic.name, records: [record], partition: partition ? Number(partition) : undefined };
  const prepare = async (): Promise<Action> => {
    const messageId = newMessageId();
    return {
      summary: `One record of ${size(bytes)} will be appended to ${partition && `partition ${partition} of `}${name}. All consumers of the topic will receive it.`,
      details: [],
      losesData: false,
      command: piped(raftmq("produce", topic.name, ...option("--partition", partition))),
      run: async () => {
        const { receipt } = await call("Broker.Produce", { ...request, messageId });
        return `Published as ${name}/${receipt?.partition}@${receipt?.baseOffset}, and stored on nodes ${receipt?.replicas.join(", ")}.`;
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
