// Lists the messages of a queue group that are in one state, across all partitions.

import { Link } from "react-router";
import { useApi, useIsReadOnly } from "../../api/queries";
import type { ListedMessage, MessageState, QueueSubject } from "../../api/schema";
import { Loaded, PartialNotice } from "../../parts/Loaded";
import { Empty, Place, Section, Time } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { useUrl } from "../../parts/url";
import { brief } from "../../text/bytes";
import { milliseconds, number, span } from "../../text/numbers";
import { positionOf } from "../../text/paths";
import { PREVIEW_BYTES } from "../records/search";
import { useLetterFilter } from "./DeadLetters";
import { MessagePanel } from "./MessagePanel";

export const STATES = { parked: "Dead letters", ready: "Ready", leased: "Unacked", delayed: "Delayed" };
export type Shown = keyof typeof STATES;

const EMPTY: Record<Shown, string> = {
  parked: "No dead letters",
  ready: "No messages are ready",
  leased: "No unacknowledged messages",
  delayed: "No delayed messages",
};

const idOf = ({ partition, message }: ListedMessage) => `${partition}@${message?.offset}`;

const COMMON: Column<ListedMessage>[] = [
  { name: "Offset", cell: ({ partition, message }) => <Place partition={partition} offset={message?.offset} /> },
  { name: "Key", className: "mono cut", cell: ({ message }) => brief(message?.record?.key) },
  {
    name: "Value",
    className: "mono fill",
    cell: ({ message, valueBytes }) => brief(message?.record?.value, valueBytes),
  },
  { name: "Attempts", className: "n wider", cell: ({ message }) => number(message?.attempts ?? 0) },
];
const ERROR: Column<ListedMessage> = {
  name: "Last error",
  className: "cut prose wide",
  cell: ({ message }) => message?.error || message?.reason || "–",
};
const LEFT: Column<ListedMessage> = {
  name: "Time left",
  className: "n",
  cell: ({ message }) => (message?.remaining ? span(milliseconds(message.remaining)) : "–"),
};

export function Messages({ queue, state, total }: { queue: QueueSubject; state: Shown; total: number }) {
  const url = useUrl();
  const filter = useLetterFilter();
  const [open, start] = [positionOf(url.get("open")), positionOf(url.get("from"))];
  const wanted = { ...queue, state: `MESSAGE_STATE_${state.toUpperCase()}` as MessageState };
  const query = useApi(
    "Monitoring.ListMessages",
    { ...wanted, filter, start, limit: 50, previewBytes: PREVIEW_BYTES },
    { every: 15 },
  );
  const isFiltered = state === "parked" && total > 0 && Object.values(filter).some((part) => part !== undefined);
  const isReadOnly = useIsReadOnly();
  const action = (row: ListedMessage, name: string, text: string) =>
    !isReadOnly && (
      <Link className="button" to={url.changed({ state, open: idOf(row), ask: name })} tabIndex={-1} preventScrollReset>
        {text} …
      </Link>
    );
  const own: Record<Shown, Column<ListedMessage>[]> = {
    parked: [
      ERROR,
      {
        name: "Actions",
        className: "row-actions wider",
        cell: (row) => (
          <>
            {action(row, "redrive", "Redrive")} {action(row, "drop", "Drop")}
          </>
        ),
      },
    ],
    ready: [{ name: "Appended", className: "wide", cell: ({ message }) => <Time at={message?.appendTimeMs} /> }],
    leased: [{ name: "Consumer", className: "cut wide", cell: ({ message }) => message?.worker || "–" }, LEFT],
    delayed: [ERROR, LEFT],
  };
  return (
    <Section title="Messages">
      <Loaded query={query}>
        {({ messages, next, silentPartitions }) => (
          <div className="stack">
            <PartialNotice what="partition" numbers={silentPartitions} />
            {messages.length ? (
              <Table
                label="Messages"
                columns={[...COMMON, ...own[state]]}
                rows={messages}
                id={idOf}
                to={(row) => url.changed({ state, open: idOf(row), ask: undefined })}
                open={url.get("open") ?? null}
              />
            ) : isFiltered ? (
              <Empty title="Nothing matches the filter">
                A reason must match exactly, including its case.{" "}
                <Link to={url.changed({ reason: undefined, error: undefined, contains: undefined, from: undefined })}>
                  Show all dead letters
                </Link>
              </Empty>
            ) : (
              <Empty title={EMPTY[state]} />
            )}
            <div className="actions">
              {start && (
                <Link className="button" to={url.changed({ from: undefined })}>
                  First
                </Link>
              )}
              {next && (
                <Link className="button" to={url.changed({ state, from: `${next.partition}@${next.offset}` })}>
                  Next
                </Link>
              )}
            </div>
          </div>
        )}
      </Loaded>
      {open && <MessagePanel queue={queue} state={wanted.state} position={open} />}
    </Section>
  );
}
