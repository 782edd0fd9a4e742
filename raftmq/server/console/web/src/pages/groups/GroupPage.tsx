// The page of a consumer group: its diagnosis, its lag by partition, and its members.

import { Link, useParams } from "react-router";
import { useApi } from "../../api/queries";
import type { GroupMember, GroupPartition } from "../../api/schema";
import { Explanation } from "../../parts/Explanation";
import { Loaded } from "../../parts/Loaded";
import { Page, Section, Time } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { count, milliseconds, number, span, sum } from "../../text/numbers";
import { paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { LagTime } from "./Lag";
import { Reset } from "./Reset";

type Row = GroupPartition & { member: string };

function Committed({ topic, partition, committedOffset: offset, lag }: Row) {
  if (offset === undefined) return "–";
  if (!Number(lag)) return number(offset);
  return (
    <Link to={paths.record(topic, partition, offset)} title="The next record to consume">
      {number(offset)}
    </Link>
  );
}

const PARTITIONS: Column<Row>[] = [
  {
    name: "Partition",
    className: "fill",
    sort: (row) => `${row.topic}/${row.partition}`,
    cell: (row) => <Link to={paths.partition(row.topic, row.partition)}>{`${row.topic}/${row.partition}`}</Link>,
  },
  { name: "Member", className: "cut wide", cell: (row) => row.member || "–", sort: (row) => row.member },
  { name: "Committed", className: "n", cell: Committed },
  {
    name: "End offset",
    className: "n wide",
    cell: (row) => (row.highWatermark === undefined ? "?" : number(row.highWatermark)),
  },
  {
    name: "Lag",
    className: "n",
    cell: (row) => (row.lag === undefined ? "?" : number(row.lag)),
    sort: (row) => Number(row.lag ?? -1),
  },
  {
    name: "Lag time",
    className: "n",
    cell: (row) => <LagTime records={row.lag} ms={milliseconds(row.lagTime)} />,
    sort: (row) => milliseconds(row.lagTime),
  },
  {
    name: "Last commit",
    className: "wide",
    cell: (row) => <Time at={row.committedAt} />,
    sort: (row) => row.committedAt ?? "",
  },
];

const MEMBERS: Column<GroupMember>[] = [
  { name: "Client", className: "cut", cell: (member) => member.clientId || "–", sort: (member) => member.clientId },
  { name: "Member ID", className: "mono cut wide", cell: (member) => member.memberId },
  {
    name: "Assigned partitions",
    className: "fill",
    cell: ({ assigned }) =>
      assigned.map(({ topic, partitions }) => `${topic}: ${partitions.join(", ")}`).join("; ") || "–",
  },
  {
    name: "Last heartbeat",
    className: "n",
    cell: ({ lastHeard }) => (lastHeard ? `${span(milliseconds(lastHeard))} ago` : "–"),
  },
];

export function GroupPage() {
  const { name: group = "" } = useParams();
  const query = useApi("Groups.DescribeConsumerGroup", { group });
  const known = query.data;
  const about =
    known &&
    `Consumer group · ${count(known.members.length, "member")} · lag ${number(sum(known.partitions, (part) => part.lag ?? 0))}`;
  return (
    <Page title={group} about={about} command={raftmq("group describe", group)}>
      <Loaded query={query}>
        {({ members, partitions }) => {
          const names = new Map(members.map((member) => [member.memberId, member.clientId || member.memberId]));
          const rows = partitions.map((part) => ({ ...part, member: names.get(part.memberId) ?? "" }));
          return (
            <>
              <Explanation of={{ group }} isBrief />
              <Reset
                group={group}
                topics={[...new Set(partitions.map((part) => part.topic))]}
                hasMembers={members.length > 0}
              />
              <Section title="Partitions">
                <Table
                  label="Partitions"
                  columns={PARTITIONS}
                  rows={rows}
                  id={(row) => `${row.topic}/${row.partition}`}
                />
              </Section>
              {members.length > 0 && (
                <Section title="Members">
                  <Table label="Members" columns={MEMBERS} rows={members} id={(member) => member.memberId} />
                </Section>
              )}
            </>
          );
        }}
      </Loaded>
    </Page>
  );
}
