// The list of the queues of all protocols, with their consumers, rates and message counts.

import type { ComponentProps, ReactNode } from "react";
import { useApi } from "../../api/queries";
import type { QueueActivity } from "../../api/schema";
import { Filter } from "../../parts/Fields";
import { Pager, useListing } from "../../parts/Listing";
import { Loaded, PartialNotice } from "../../parts/Loaded";
import { Empty, Page, State } from "../../parts/Page";
import { FormOpener } from "../../parts/Panel";
import { type Column, Table } from "../../parts/Table";
import { PROTOCOLS, queueName } from "../../text/names";
import { milliseconds, number, rate, span } from "../../text/numbers";
import { paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { NewQueueGroup } from "./NewQueueGroup";
import { Streams } from "./Streams";
import { TransientQueues } from "./TransientQueues";

const Name = ({ declaredName, group, topic, deadLetterSources, isShareGroup }: QueueActivity) => (
  <>
    {queueName({ declaredName, group, topic })} {isShareGroup && <State tone="soft">share group</State>}
    {deadLetterSources.length > 0 && <State tone="soft">dead-letter queue</State>}
  </>
);

const STATES: Record<QueueActivity["state"], ReactNode> = {
  QUEUE_STATE_UNSPECIFIED: "–",
  QUEUE_STATE_HEALTHY: "healthy",
  QUEUE_STATE_PAUSED: <State tone="warn">paused</State>,
  QUEUE_STATE_TOO_FEW_CONSUMERS: <State tone="warn">too few consumers</State>,
  QUEUE_STATE_NO_CONSUMER: <State tone="warn">no consumer</State>,
  QUEUE_STATE_FAILING_MESSAGE: <State tone="bad">failing message</State>,
  QUEUE_STATE_BLOCKED_KEY: <State tone="bad">blocked key</State>,
  QUEUE_STATE_HUNG_CONSUMER: <State tone="bad">hung consumer</State>,
  QUEUE_STATE_BREAKER_OPEN: <State tone="bad">circuit breaker open</State>,
};

const COLUMNS: Column<QueueActivity>[] = [
  { name: "Queue", className: "fill", sort: "topic", cell: Name },
  {
    name: "Protocol",
    className: "wide",
    cell: (row) => PROTOCOLS[row.isShareGroup ? "kafka" : row.declaredName ? row.group : "grpc"],
  },
  {
    name: "State",
    sort: "state",
    cell: ({ state, hasDeadLetters }) =>
      state === "QUEUE_STATE_HEALTHY" && hasDeadLetters ? <State tone="warn">dead letters</State> : STATES[state],
  },
  { name: "Consumers", className: "n wide", sort: "consumers", cell: (row) => number(row.consumers) },
  { name: "In/s", className: "n wider", sort: "published_per_s", cell: (row) => rate(row.publishedPerS) },
  { name: "Ack/s", className: "n wider", sort: "acknowledged_per_s", cell: (row) => rate(row.acknowledgedPerS) },
  { name: "Retry/s", className: "n wider", sort: "redelivered_per_s", cell: (row) => rate(row.redeliveredPerS) },
  {
    name: "Ready",
    className: "n",
    sort: "ready",
    cell: (row) => number(Number(row.ready) + Number(row.unseen) + Number(row.waiting)),
  },
  {
    name: "Oldest",
    className: "n wide",
    sort: "oldest_age",
    cell: (row) => (row.oldestAge ? span(milliseconds(row.oldestAge)) : "–"),
  },
  { name: "Unacked", className: "n wide", sort: "leased", cell: (row) => number(row.leased) },
  { name: "Delayed", className: "n wide laptop", sort: "delayed", cell: (row) => number(row.delayed) },
  {
    name: "Dead letters",
    className: "n",
    sort: "parked",
    cell: ({ parked }) => (Number(parked) ? <b className="bad">{number(parked)}</b> : "0"),
  },
];
const UNSORTED = COLUMNS.map((column) => ({ ...column, sort: undefined }));

export function QueueTable({
  queues,
  sorted,
}: {
  queues: QueueActivity[];
  sorted?: ComponentProps<typeof Table>["sorted"];
}) {
  return (
    <Table
      label="Queues"
      columns={sorted ? COLUMNS : UNSORTED}
      rows={queues}
      sorted={sorted}
      id={(row) => `${row.topic}/${row.group}`}
      to={(row) => paths.queue(row.topic, row.group)}
    />
  );
}

export const NoQueues = ({ topic = "orders" }) => (
  <Empty title="No queues yet" command={raftmq("queue create", topic, "packing")}>
    A queue group delivers each record of a topic to one consumer, and retries it until it is acknowledged. Create one
    here, or in a terminal:
  </Empty>
);

export function Queues() {
  const { request, sorted } = useListing("-state");
  return (
    <Page title="Queues" command="raftmq queue list">
      <div className="toolbar">
        <Filter name="name" label="Filter" resets={["skip"]} />
        <FormOpener>New queue group</FormOpener>
      </div>
      <Loaded query={useApi("Monitoring.ListQueueActivity", request, { keep: true })}>
        {({ queues, total, silentNodeIds }) => (
          <div className="stack">
            <PartialNotice what="node" numbers={silentNodeIds} />
            {total > 0 && <QueueTable queues={queues} sorted={sorted} />}
            {!total && (request.nameContains ? <Empty title="No queue matches the filter" /> : <NoQueues />)}
            <Pager total={total} />
          </div>
        )}
      </Loaded>
      <Streams nameContains={request.nameContains} />
      <TransientQueues nameContains={request.nameContains} />
      <NewQueueGroup />
    </Page>
  );
}
