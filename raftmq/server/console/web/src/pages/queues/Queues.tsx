// The list of queues, with their message counts by state.

import type { ComponentProps } from "react";
import { useApi } from "../../api/queries";
import type { QueueActivity } from "../../api/schema";
import { Filter } from "../../parts/Fields";
import { Pager, useListing } from "../../parts/Listing";
import { Loaded, PartialNotice } from "../../parts/Loaded";
import { Empty, Page, State } from "../../parts/Page";
import { FormOpener } from "../../parts/Panel";
import { type Column, Table } from "../../parts/Table";
import { number } from "../../text/numbers";
import { paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { NewQueueGroup } from "./NewQueueGroup";

const Name = ({ declaredName, group, paused, openBreakers }: QueueActivity) => (
  <>
    {declaredName || group} {paused && <State tone="warn">paused</State>}
    {!paused && openBreakers > 0 && <State tone="bad">circuit breaker open</State>}
  </>
);

const COLUMNS: Column<QueueActivity>[] = [
  { name: "Queue group", className: "fill", sort: "group", cell: Name },
  { name: "Topic", className: "cut wide", sort: "topic", cell: (row) => row.topic },
  { name: "Ready", className: "n", sort: "ready", cell: (row) => number(Number(row.ready) + Number(row.unseen)) },
  { name: "Unacked", className: "n wide", sort: "leased", cell: (row) => number(row.leased) },
  { name: "Delayed", className: "n wide", sort: "delayed", cell: (row) => number(row.delayed) },
  { name: "Blocked by key", className: "n wider", sort: "waiting", cell: (row) => number(row.waiting) },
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
      label="Queue groups"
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
  const { request, sorted } = useListing("-parked");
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
      <NewQueueGroup />
    </Page>
  );
}
