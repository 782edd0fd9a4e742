// One message, whole. A dead letter can be delivered again, corrected, or dropped.

import { useState } from "react";
import { Link, useLocation } from "react-router";
import { call } from "../../api/client";
import { useAnswer } from "../../api/queries";
import type { MessageState, PeekedMessage, QueueSubject, Record } from "../../api/schema";
import { useAddress } from "../../parts/address";
import { Form } from "../../parts/Fields";
import { Loaded } from "../../parts/Loaded";
import { Time } from "../../parts/Page";
import { Panel } from "../../parts/Panel";
import { Ask, type Deed, planned, Question } from "../../parts/Question";
import { number, size } from "../../text/numbers";
import { type Position, paths } from "../../text/paths";
import { Content } from "../records/Content";
import { Life } from "../records/Life";
import { newMessageId, useRecordFields } from "../records/RecordFields";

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
  const query = useAnswer(
    "Monitoring.ListMessages",
    { ...queue, state, partition, start: position, limit: 1 },
    { every: 0 },
  );
  const isLetter = state === "MESSAGE_STATE_PARKED";
  return (
    <Panel
      title={`${isLetter ? "Dead letter" : "Message"} ${partition}@${offset}`}
      closed={useAddress().changed(CLOSED)}
    >
      <Loaded query={query}>
        {({ messages: [first] }) =>
          first?.message?.offset === offset ? (
            <Message
              key={`${partition}@${offset}`}
              queue={queue}
              position={position}
              message={first.message}
              isLetter={isLetter}
            />
          ) : (
            <p>
              It has moved on. <Link to={paths.record(queue.topic, partition, offset)}>See its record</Link>
            </p>
          )
        }
      </Loaded>
      <Life topic={queue.topic} position={position} />
    </Panel>
  );
}

function Message({ message, isLetter, ...at }: Props & { message: PeekedMessage; isLetter: boolean }) {
  const address = useAddress();
  const visit = useLocation().key;
  const [isCorrecting, setCorrecting] = useState(false);
  const { record, reason, error } = message;
  const done = () => address.set(CLOSED);
  if (record && isCorrecting) return <Correction {...at} like={record} done={done} back={() => setCorrecting(false)} />;
  return (
    <>
      {(reason || error) && <p className="failure">{[reason, error].filter(Boolean).join(": ")}</p>}
      {isLetter && (
        <div className="actions">
          <Ask
            name="Deliver again"
            change={{ redrive: letterOf(at) }}
            atOnce={address.get("ask") === "redrive" && visit}
            done={done}
          />
          {record && (
            <button type="button" onClick={() => setCorrecting(true)}>
              Correct
            </button>
          )}
          <Ask
            name="Drop"
            change={{ drop: letterOf(at) }}
            atOnce={address.get("ask") === "drop" && visit}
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
            isLetter
              ? ["Dead since", <Time key="time" at={message.parkedAt} />]
              : ["Appended", <Time key="time" at={message.appendTimeMs} />],
          ]}
        />
      ) : (
        <p className="note">Its record cannot be read.</p>
      )}
    </>
  );
}

/** Records do not change: the corrected one is a new record, and the letter is dropped once that is safe. */
function Correction({ like, done, back, ...at }: Props & { like: Record; done: () => void; back: () => void }) {
  const { fields, record, bytes } = useRecordFields(like);
  const { queue, position } = at;
  const [messageId] = useState(newMessageId); // a second try after an error publishes no second record
  const prepare = async (): Promise<Deed> => {
    const drop = await planned({ drop: letterOf(at) });
    return {
      summary: `The corrected record (${size(bytes)}) is appended to ${queue.topic}, and then this dead letter is dropped.`,
      details: [`Everybody who reads ${queue.topic} gets the new record, not only ${queue.group}.`],
      losesData: false,
      command: "",
      carryOut: async () => {
        await call("Plans.ApplyPlan", { planId: drop.planId, validateOnly: true });
        const partition = record.key === like.key ? position.partition : undefined;
        const { receipt } = await call("Broker.Produce", {
          topic: queue.topic,
          partition,
          records: [record],
          messageId,
        });
        const published = `Published as ${queue.topic}/${receipt?.partition}@${receipt?.baseOffset}.`;
        try {
          return `${published} ${await drop.carryOut()}`;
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
        <Question name="Send corrected" about={record} prepare={prepare} done={done} />
        <button type="button" className="quiet" onClick={back}>
          Back
        </button>
      </div>
    </Form>
  );
}
