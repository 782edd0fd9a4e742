// One consumer group: why it is behind, where, and who reads.

import { Link, useParams } from "react-router";
import { useAnswer } from "../../api/queries";
import type { GroupMember, GroupPartition } from "../../api/schema";
import { Explanation } from "../../parts/Explanation";
import { Loaded } from "../../parts/Loaded";
import { Page, Part, Time } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { count, milliseconds, number, span, sum } from "../../text/numbers";
import { paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { LagTime } from "./Lag";
import { Reset } from "./Reset";

type Row = GroupPartition & { reader: string };

function Committed({ topic, partition, committedOffset: offset, lag }: Row) {
  if (offset === undefined) return "–";
  if (!Number(lag)) return number(offset);
  return (
    <Link to={paths.record(topic, partition, offset)} title="The record that comes next">
      {number(offset)}
    </Link>
  );
}

const PARTITIONS: Column<Row>[] = [
  {
    name: "Partition",
    look: "fill",
    sort: (row) => `${row.topic}/${row.partition}`,
    cell: (row) => <Link to={paths.partition(row.topic, row.partition)}>{`${row.topic}/${row.partition}`}</Link>,
  },
  { name: "Member", look: "cut wide", cell: (row) => row.reader || "–", sort: (row) => row.reader },
  { name: "Committed", look: "n", cell: Committed },
  {
    name: "End offset",
    look: "n wide",
    cell: (row) => (row.highWatermark === undefined ? "?" : number(row.highWatermark)),
  },
  {
    name: "Lag",
    look: "n",
    cell: (row) => (row.lag === undefined ? "?" : number(row.lag)),
    sort: (row) => Number(row.lag ?? -1),
  },
  {
    name: "Behind",
    look: "n",
    cell: (row) => <LagTime records={row.lag} ms={milliseconds(row.lagTime)} />,
    sort: (row) => milliseconds(row.lagTime),
  },
  {
    name: "Last commit",
    look: "wide",
    cell: (row) => <Time at={row.committedAt} />,
    sort: (row) => row.committedAt ?? "",
  },
];

const MEMBERS: Column<GroupMember>[] = [
  { name: "Client", look: "cut", cell: (member) => member.clientId || "–", sort: (member) => member.clientId },
  { name: "Member id", look: "mono cut wide", cell: (member) => member.memberId },
  {
    name: "Assigned",
    look: "fill",
    cell: ({ assigned }) =>
      assigned.map(({ topic, partitions }) => `${topic}: ${partitions.join(", ")}`).join("; ") || "–",
  },
  { name: "Heard", look: "n", cell: ({ lastHeard }) => (lastHeard ? `${span(milliseconds(lastHeard))} ago` : "–") },
];

export function GroupPage() {
  const { name: group = "" } = useParams();
  const query = useAnswer("Groups.DescribeConsumerGroup", { group });
  const known = query.data;
  const about =
    known &&
    `Consumer group · ${count(known.members.length, "member")} · lag ${number(sum(known.partitions, (part) => part.lag ?? 0))}`;
  return (
    <Page title={group} about={about} command={raftmq("group describe", group)}>
      <Loaded query={query}>
        {({ members, partitions }) => {
          const names = new Map(members.map((member) => [member.memberId, member.clientId || member.memberId]));
          const rows = partitions.map((part) => ({ ...part, reader: names.get(part.memberId) ?? "" }));
          return (
            <>
              <Explanation of={{ group }} isBrief />
              <Reset
                group={group}
                topics={[...new Set(partitions.map((part) => part.topic))]}
                hasMembers={members.length > 0}
              />
              <Part title="Partitions">
                <Table
                  label="Partitions"
                  columns={PARTITIONS}
                  rows={rows}
                  id={(row) => `${row.topic}/${row.partition}`}
                />
              </Part>
              {members.length > 0 && (
                <Part title="Members">
                  <Table label="Members" columns={MEMBERS} rows={members} id={(member) => member.memberId} />
                </Part>
              )}
            </>
          );
        }}
      </Loaded>
    </Page>
  );
}
