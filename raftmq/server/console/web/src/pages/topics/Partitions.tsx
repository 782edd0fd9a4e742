// The partitions of a topic. The side panel diagnoses one, and moves its leader or replicas.

import { Link, useNavigate } from "react-router";
import { useApi } from "../../api/queries";
import type { PartitionInfo, PartitionOffsets, TopicInfo } from "../../api/schema";
import { PlanButton } from "../../parts/Confirmation";
import { Explanation } from "../../parts/Explanation";
import { Form, Select, useFields } from "../../parts/Fields";
import { State } from "../../parts/Page";
import { Panel } from "../../parts/Panel";
import { type Column, Table } from "../../parts/Table";
import { useUrl } from "../../parts/url";
import { unescaped } from "../../text/names";
import { number } from "../../text/numbers";
import { paths } from "../../text/paths";

type Row = PartitionInfo & { offsets?: PartitionOffsets };

const records = ({ offsets }: Row) =>
  offsets ? Number(offsets.highWatermark) - Number(offsets.logStartOffset) + Number(offsets.heldRecords) : -1;

function InSync({ inSync, replicas }: Row) {
  if (!inSync.length) return "?";
  return inSync.length < replicas.length ? <State tone="warn">{inSync.join(", ")}</State> : inSync.join(", ");
}

const COLUMNS: Column<Row>[] = [
  { name: "Partition", cell: (row) => row.partition, sort: (row) => row.partition },
  { name: "Records", className: "n", cell: (row) => (row.offsets ? number(records(row)) : "?"), sort: records },
  {
    name: "First offset",
    className: "n wide",
    cell: ({ offsets }) => (offsets ? number(offsets.logStartOffset) : "?"),
  },
  { name: "Next offset", className: "n wide", cell: ({ offsets }) => (offsets ? number(offsets.highWatermark) : "?") },
  {
    name: "Leader",
    sort: (row) => row.leaderNodeId,
    cell: ({ leaderNodeId: node }) =>
      node ? <Link to={paths.node(node)}>node {node}</Link> : <State tone="bad">none</State>,
  },
  { name: "Replicas", className: "wide", cell: (row) => row.replicas.join(", ") },
  { name: "In sync", className: "fill", cell: InSync },
];

export function Partitions({ topic }: { topic: TopicInfo }) {
  const url = useUrl();
  const bounds = useApi("Broker.ListOffsets", { topic: topic.name, asFarAsKnown: true });
  const offsets = new Map(bounds.error ? [] : bounds.data?.partitions.map((part) => [part.partition, part]));
  const open = topic.partitions.find(({ partition }) => String(partition) === url.get("open"));
  return (
    <>
      <Table
        label="Partitions"
        columns={COLUMNS}
        rows={topic.partitions.map((part) => ({ ...part, offsets: offsets.get(part.partition) }))}
        id={(row) => String(row.partition)}
        to={(row) => url.changed({ open: row.partition })}
        open={url.get("open") ?? null}
      />
      {open && (
        <Panel title={`${unescaped(topic.name)}/${open.partition}`} closed={url.changed({ open: undefined })}>
          <Explanation of={{ partition: { topic: topic.name, partition: open.partition } }} />
          <Link to={`${paths.topic(topic.name)}?partition=${open.partition}`}>View records</Link>
          <Moves key={open.partition} topic={topic.name} info={open} />
        </Panel>
      )}
    </>
  );
}

function Moves({ topic, info: { partition, replicas, leaderNodeId } }: { topic: string; info: PartitionInfo }) {
  const navigate = useNavigate();
  const nodes = useApi("Broker.GetMetadata", { topics: [topic] }, { every: 0 }).data?.nodes ?? [];
  const free = nodes.map((node) => node.nodeId).filter((node) => !replicas.includes(node));
  const followers = replicas.filter((node) => node !== leaderNodeId);
  const [{ from, to, leader }, field] = useFields({ from: "", to: "", leader: "" });
  const moveReplica = { topic, partition, fromNodeId: Number(from) || replicas[0], toNodeId: Number(to) || free[0] };
  return (
    <>
      {followers.length > 0 && (
        <Form className="toolbar">
          <Select label="New leader" choices={followers} {...field("leader")} />
          <PlanButton
            name="Transfer leadership"
            change={{ transferLeader: { topic, partition, toNodeId: Number(leader) || followers[0] } }}
          />
        </Form>
      )}
      {free.length > 0 ? (
        <Form className="toolbar">
          <Select label="From node" choices={replicas} {...field("from")} />
          <Select label="To node" choices={free} {...field("to")} />
          <PlanButton name="Move replica" change={{ moveReplica }} done={() => navigate("/operations")} />
        </Form>
      ) : (
        nodes.length > 0 && <p className="soft">Replicas cannot be moved, because every node already has one.</p>
      )}
    </>
  );
}
