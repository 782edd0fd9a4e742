// Consumer groups: which keep up, which are slow, and which are stuck.

import type { ComponentProps } from "react";
import { Link } from "react-router";
import { useAnswer } from "../../api/queries";
import type { GroupActivity, GroupProgress } from "../../api/schema";
import { Filter } from "../../parts/Fields";
import { Pager, useListing } from "../../parts/Listing";
import { LeftOut, Loaded } from "../../parts/Loaded";
import { Empty, type Mood, Page, State } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { milliseconds, number } from "../../text/numbers";
import { paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { LagTime } from "./Lag";

const PROGRESS: Record<GroupProgress, [Mood, string]> = {
  GROUP_PROGRESS_UNSPECIFIED: ["soft", "?"],
  GROUP_PROGRESS_IDLE: ["soft", "empty"],
  GROUP_PROGRESS_KEEPS_UP: ["good", "keeps up"],
  GROUP_PROGRESS_SLOW: ["warn", "slow"],
  GROUP_PROGRESS_ABANDONED: ["warn", "no members"],
  GROUP_PROGRESS_STUCK: ["bad", "stuck"],
};

function Progress({ progress }: GroupActivity) {
  const [mood, text] = PROGRESS[progress] ?? PROGRESS.GROUP_PROGRESS_UNSPECIFIED;
  return <State mood={mood}>{text}</State>;
}

const Topics = ({ topics }: GroupActivity) =>
  topics.map((topic, place) => (
    <span key={topic}>
      {place > 0 && ", "}
      <Link to={paths.topic(topic)}>{topic}</Link>
    </span>
  ));

const COLUMNS: Column<GroupActivity>[] = [
  { name: "Group", look: "fill", sort: "group", cell: (row) => row.group },
  { name: "State", sort: "progress", cell: Progress },
  { name: "Topics", look: "cut wide", cell: Topics },
  { name: "Members", look: "n wide", sort: "members", cell: (row) => number(row.members) },
  { name: "Lag", look: "n", sort: "lag", cell: (row) => number(row.lag) },
  {
    name: "Behind",
    look: "n",
    sort: "lag_time",
    cell: (row) => <LagTime records={row.lag} ms={milliseconds(row.lagTime)} />,
  },
];
const UNSORTED = COLUMNS.map((column) => ({ ...column, sort: undefined }));

export function GroupTable({
  groups,
  sorted,
}: {
  groups: GroupActivity[];
  sorted?: ComponentProps<typeof Table>["sorted"];
}) {
  return (
    <Table
      label="Consumer groups"
      columns={sorted ? COLUMNS : UNSORTED}
      rows={groups}
      sorted={sorted}
      id={(row) => row.group}
      to={(row) => paths.group(row.group)}
    />
  );
}

export const NoGroups = ({ topic = "orders" }) => (
  <Empty title="Nobody reads in a group yet" command={raftmq("consume", topic, "--group", "billing", "--follow")}>
    The members of a consumer group share partitions, and remember how far they have come. This begins one:
  </Empty>
);

export function Groups() {
  const { request, sorted } = useListing("-lag_time");
  return (
    <Page title="Consumer groups" command="raftmq group list">
      <div className="toolbar">
        <Filter name="name" label="Filter" resets={["skip"]} />
      </div>
      <Loaded query={useAnswer("Monitoring.ListGroupActivity", request, { keep: true })}>
        {({ groups, total, silentNodeIds }) => (
          <div className="stack">
            <LeftOut what="node" numbers={silentNodeIds} />
            {total > 0 && <GroupTable groups={groups} sorted={sorted} />}
            {!total && (request.nameContains ? <Empty title="No group has this in its name" /> : <NoGroups />)}
            <Pager total={total} />
          </div>
        )}
      </Loaded>
    </Page>
  );
}
