// The messages of a queue group that are in one state, one by one, of all partitions.

import { Link } from "react-router";
import { useAnswer } from "../../api/queries";
import type { ListedMessage, MessageState, QueueSubject } from "../../api/schema";
import { useAddress } from "../../parts/address";
import { LeftOut, Loaded } from "../../parts/Loaded";
import { Empty, Part, Place, Time } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { brief } from "../../text/bytes";
import { milliseconds, number, span } from "../../text/numbers";
import { positionOf } from "../../text/paths";
import { PREVIEW_BYTES } from "../records/search";
import { useLetterFilter } from "./DeadLetters";
import { MessagePanel } from "./MessagePanel";

export const STATES = { parked: "Dead letters", ready: "Ready", leased: "Unacked", delayed: "Delayed" };
export type Shown = keyof typeof STATES;

const EMPTY: Record<Shown, string> = {
  parked: "No dead letters here",
  ready: "No message waits",
  leased: "No worker has a message",
  delayed: "No message is delayed",
};

const idOf = ({ partition, message }: ListedMessage) => `${partition}@${message?.offset}`;

const COMMON: Column<ListedMessage>[] = [
  { name: "Offset", cell: ({ partition, message }) => <Place partition={partition} offset={message?.offset} /> },
  { name: "Key", look: "mono cut", cell: ({ message }) => brief(message?.record?.key) },
  { name: "Value", look: "mono fill", cell: ({ message, valueBytes }) => brief(message?.record?.value, valueBytes) },
  { name: "Attempts", look: "n wider", cell: ({ message }) => number(message?.attempts ?? 0) },
];
const ERROR: Column<ListedMessage> = {
  name: "Last error",
  look: "cut wide",
  cell: ({ message }) => message?.error || message?.reason || "–",
};
const LEFT: Column<ListedMessage> = {
  name: "Time left",
  look: "n",
  cell: ({ message }) => (message?.remaining ? span(milliseconds(message.remaining)) : "–"),
};

export function Messages({ queue, state }: { queue: QueueSubject; state: Shown }) {
  const address = useAddress();
  const filter = useLetterFilter();
  const [open, start] = [positionOf(address.get("open")), positionOf(address.get("from"))];
  const wanted = { ...queue, state: `MESSAGE_STATE_${state.toUpperCase()}` as MessageState };
  const query = useAnswer(
    "Monitoring.ListMessages",
    { ...wanted, filter, start, limit: 50, previewBytes: PREVIEW_BYTES },
    { every: 15 },
  );
  const deed = (row: ListedMessage, name: string, text: string) => (
    <Link
      className="button"
      to={address.changed({ state, open: idOf(row), ask: name })}
      tabIndex={-1}
      preventScrollReset
    >
      {text} …
    </Link>
  );
  const own: Record<Shown, Column<ListedMessage>[]> = {
    parked: [
      ERROR,
      {
        name: "This one",
        look: "deeds wider",
        cell: (row) => (
          <>
            {deed(row, "redrive", "Deliver again")} {deed(row, "drop", "Drop")}
          </>
        ),
      },
    ],
    ready: [{ name: "Appended", look: "wide", cell: ({ message }) => <Time at={message?.appendTimeMs} /> }],
    leased: [{ name: "Worker", look: "cut wide", cell: ({ message }) => message?.worker || "–" }, LEFT],
    delayed: [ERROR, LEFT],
  };
  return (
    <Part title="Messages">
      <Loaded query={query}>
        {({ messages, next, silentPartitions }) => (
          <div className="stack">
            <LeftOut what="partition" numbers={silentPartitions} />
            {messages.length ? (
              <Table
                label="Messages"
                columns={[...COMMON, ...own[state]]}
                rows={messages}
                id={idOf}
                to={(row) => address.changed({ state, open: idOf(row), ask: undefined })}
                open={address.get("open") ?? null}
              />
            ) : (
              <Empty title={EMPTY[state]} />
            )}
            <div className="actions">
              {start && (
                <Link className="button" to={address.changed({ from: undefined })}>
                  First
                </Link>
              )}
              {next && (
                <Link className="button" to={address.changed({ state, from: `${next.partition}@${next.offset}` })}>
                  Next
                </Link>
              )}
            </div>
          </div>
        )}
      </Loaded>
      {open && <MessagePanel queue={queue} state={wanted.state} position={open} />}
    </Part>
  );
}
