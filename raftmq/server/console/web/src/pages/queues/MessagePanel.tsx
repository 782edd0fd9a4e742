// The details of one message. A dead letter can be redriven, edited or dropped.

import { useState } from "react";
import { Link, useLocation } from "react-router";
import { call } from "../../api/client";
import { useApi, useIsReadOnly } from "../../api/queries";
import type { MessageState, PeekedMessage, QueueSubject, Record } from "../../api/schema";
import { type Action, ConfirmButton, PlanButton, planned } from "../../parts/Confirmation";
import { Form } from "../../parts/Fields";
import { Loaded } from "../../parts/Loaded";
import { Time } from "../../parts/Page";
import { Panel } from "../../parts/Panel";
import { useUrl } from "../../parts/url";
import { unescaped } from "../../text/names";
import { number, size } from "../../text/numbers";
import { type Position, paths } from "../../text/paths";
import { Content } from "../records/Content";
import { newMessageId, useRecordFields } from "../records/RecordFields";
import { RecordHistory } from "../records/RecordHistory";

interface Props {
  queue: QueueSubject;
  position: Position;
}

const CLOSED = { open: undefined, ask: undefined };
const letterOf = ({ queue, position }: Props) => ({
  ...queue,
  partition: position.partition,
  filter: { offsets: [position.offset] },
});

export function MessagePanel({ queue, position, state }: Props & { state: MessageState }) {
  const { partition, offset } = position;
  const query = useApi(
    "Monitoring.ListMessages",
    { ...queue, state, partition, start: position, limit: 1 },
    { every: 0 },
  );
  const isDeadLetter = state === "MESSAGE_STATE_PARKED";
  return (
    <Panel
      title={`${isDeadLetter ? "Dead letter" : "Message"} ${partition}@${offset}`}
      closed={useUrl().changed(CLOSED)}
    >
      <Loaded query={query}>
        {({ messages: [first] }) =>
          first?.message?.offset === offset ? (
            <Message
              key={`${partition}@${offset}`}
              queue={queue}
              position={position}
              message={first.message}
              isDeadLetter={isDeadLetter}
            />
          ) : (
            <p>
              The message is no longer in this state.{" "}
              <Link to={paths.record(queue.topic, partition, offset)}>View the record</Link>
            </p>
          )
        }
      </Loaded>
      <RecordHistory topic={queue.topic} position={position} />
    </Panel>
  );
}

function Message({ message, isDeadLetter, ...at }: Props & { message: PeekedMessage; isDeadLetter: boolean }) {
  const url = useUrl();
  const visit = useLocation().key;
  const [isEditing, setEditing] = useState(false);
  const isReadOnly = useIsReadOnly();
  const { record, reason, error } = message;
  const done = () => url.set(CLOSED);
  if (record && isEditing) return <Editor {...at} like={record} done={done} back={() => setEditing(false)} />;
  return (
    <>
      {(reason || error) && <p className="failure">{[reason, error].filter(Boolean).join(": ")}</p>}
      {isDeadLetter && (
        <div className="actions">
          <PlanButton
            name="Redrive"
            change={{ redrive: letterOf(at) }}
            autoOpen={url.get("ask") === "redrive" && visit}
            done={done}
          />
          {record && !isReadOnly && (
            <button type="button" onClick={() => setEditing(true)}>
              Edit
            </button>
          )}
          <PlanButton
            name="Drop"
            change={{ drop: letterOf(at) }}
            autoOpen={url.get("ask") === "drop" && visit}
            done={done}
          />
        </div>
      )}
      {record ? (
        <Content
          name={`${at.queue.topic}-${at.position.partition}-${at.position.offset}`}
          record={record}
          facts={[
            ["Attempts", number(message.attempts)],
            isDeadLetter
              ? ["Dead-lettered", <Time key="time" at={message.parkedAt} />]
              : ["Appended", <Time key="time" at={message.appendTimeMs} />],
          ]}
        />
      ) : (
        <p className="note">The message's record cannot be read.</p>
      )}
    </>
  );
}

/** Records are immutable, so an edit publishes a new record, and drops the dead letter once that is stored. */
function Editor({ like, done, back, ...at }: Props & { like: Record; done: () => void; back: () => void }) {
  const { fields, record, bytes } = useRecordFields(like);
  const { queue, position } = at;
  const topic = unescaped(queue.topic);
  const [messageId] = useState(newMessageId); // makes a retry after an error idempotent
  const prepare = async (): Promise<Action> => {
    const drop = await planned({ drop: letterOf(at) });
    return {
      summary: `The edited record (${size(bytes)}) will be appended to ${topic}, and then this dead letter will be dropped.`,
      details: [`All consumers of ${topic} will receive the new record, not only this queue.`],
      losesData: false,
      command: "",
      run: async () => {
        await call("Plans.ApplyPlan", { planId: drop.planId, validateOnly: true });
        const partition = record.key === like.key ? position.partition : undefined;
        const { receipt } = await call("Broker.Produce", {
          topic: queue.topic,
          partition,
          records: [record],
          messageId,
        });
        const published = `Published as ${topic}/${receipt?.partition}@${receipt?.baseOffset}.`;
        try {
          return `${published} ${await drop.run()}`;
        } catch (error) {
          throw new Error(`${published} But the dead letter could not be dropped: ${(error as Error).message}`);
        }
      },
    };
  };
  return (
    <Form>
      {fields}
      <div className="actions">
        <ConfirmButton name="Publish edited message" about={record} prepare={prepare} done={done} />
        <button type="button" className="quiet" onClick={back}>
          Back
        </button>
      </div>
    </Form>
  );
}
