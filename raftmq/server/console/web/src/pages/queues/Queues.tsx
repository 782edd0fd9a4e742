// Queue groups, and how many of their messages are in which state.

import type { ComponentProps } from "react";
import { useAnswer } from "../../api/queries";
import type { QueueActivity } from "../../api/schema";
import { Filter } from "../../parts/Fields";
import { Pager, useListing } from "../../parts/Listing";
import { LeftOut, Loaded } from "../../parts/Loaded";
import { Empty, Page, State } from "../../parts/Page";
import { FormOpener } from "../../parts/Panel";
import { type Column, Table } from "../../parts/Table";
import { number } from "../../text/numbers";
import { paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { NewQueueGroup } from "./NewQueueGroup";

const Name = ({ declaredName, group, paused, openBreakers }: QueueActivity) => (
  <>
    {declaredName || group} {paused && <State mood="warn">paused</State>}
    {!paused && openBreakers > 0 && <State mood="bad">breaker open</State>}
  </>
);

const COLUMNS: Column<QueueActivity>[] = [
  { name: "Queue group", look: "fill", sort: "group", cell: Name },
  { name: "Topic", look: "cut wide", sort: "topic", cell: (row) => row.topic },
  { name: "Ready", look: "n", sort: "ready", cell: (row) => number(Number(row.ready) + Number(row.unseen)) },
  { name: "Unacked", look: "n wide", sort: "leased", cell: (row) => number(row.leased) },
  { name: "Delayed", look: "n wide", sort: "delayed", cell: (row) => number(row.delayed) },
  { name: "Behind their key", look: "n wider", sort: "waiting", cell: (row) => number(row.waiting) },
  {
    name: "Dead letters",
    look: "n",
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
  <Empty title="No queue group yet" command={raftmq("queue receive", topic, "packing")}>
    A queue group hands a topic's records to its workers one by one, until each is acknowledged. The first worker makes
    it:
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
      <Loaded query={useAnswer("Monitoring.ListQueueActivity", request, { keep: true })}>
        {({ queues, total, silentNodeIds }) => (
          <div className="stack">
            <LeftOut what="node" numbers={silentNodeIds} />
            {total > 0 && <QueueTable queues={queues} sorted={sorted} />}
            {!total && (request.nameContains ? <Empty title="No queue has this in its name" /> : <NoQueues />)}
            <Pager total={total} />
          </div>
        )}
      </Loaded>
      <NewQueueGroup />
    </Page>
  );
}
