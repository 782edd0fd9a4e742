// The list of consumer groups, with their state and lag.

import type { ComponentProps } from "react";
import { Link } from "react-router";
import { useApi } from "../../api/queries";
import type { GroupActivity, GroupProgress } from "../../api/schema";
import { Filter } from "../../parts/Fields";
import { Pager, useListing } from "../../parts/Listing";
import { Loaded, PartialNotice } from "../../parts/Loaded";
import { Empty, Page, State, type Tone } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { milliseconds, number } from "../../text/numbers";
import { paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { LagTime } from "./Lag";

const PROGRESS: Record<GroupProgress, [Tone, string]> = {
  GROUP_PROGRESS_UNSPECIFIED: ["soft", "?"],
  GROUP_PROGRESS_IDLE: ["soft", "empty"],
  GROUP_PROGRESS_KEEPS_UP: ["good", "up to date"],
  GROUP_PROGRESS_SLOW: ["warn", "slow"],
  GROUP_PROGRESS_ABANDONED: ["warn", "no members"],
  GROUP_PROGRESS_STUCK: ["bad", "stuck"],
};

function Progress({ progress }: GroupActivity) {
  const [tone, text] = PROGRESS[progress] ?? PROGRESS.GROUP_PROGRESS_UNSPECIFIED;
  return <State tone={tone}>{text}</State>;
}

const Topics = ({ topics }: GroupActivity) =>
  topics.map((topic, place) => (
    <span key={topic}>
      {place > 0 && ", "}
      <Link to={paths.topic(topic)}>{topic}</Link>
    </span>
  ));

const COLUMNS: Column<GroupActivity>[] = [
  { name: "Group", className: "fill", sort: "group", cell: (row) => row.group },
  { name: "State", sort: "progress", cell: Progress },
  { name: "Topics", className: "cut wide", cell: Topics },
  { name: "Members", className: "n wide", sort: "members", cell: (row) => number(row.members) },
  { name: "Lag", className: "n", sort: "lag", cell: (row) => number(row.lag) },
  {
    name: "Lag time",
    className: "n",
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
  <Empty title="No consumer groups yet" command={raftmq("consume", topic, "--group", "billing", "--follow")}>
    The members of a consumer group share a topic's partitions and commit their offsets. This command starts one:
  </Empty>
);

export function Groups() {
  const { request, sorted } = useListing("-lag_time");
  return (
    <Page title="Consumer groups" command="raftmq group list">
      <div className="toolbar">
        <Filter name="name" label="Filter" resets={["skip"]} />
      </div>
      <Loaded query={useApi("Monitoring.ListGroupActivity", request, { keep: true })}>
        {({ groups, total, silentNodeIds }) => (
          <div className="stack">
            <PartialNotice what="node" numbers={silentNodeIds} />
            {total > 0 && <GroupTable groups={groups} sorted={sorted} />}
            {!total && (request.nameContains ? <Empty title="No group matches the filter" /> : <NoGroups />)}
            <Pager total={total} />
          </div>
        )}
      </Loaded>
    </Page>
  );
}
