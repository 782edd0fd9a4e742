// The nodes, and what they use of their machines.

import type { NodeOverview, NodeUsage } from "../../api/schema";
import { type Mood, State, Time } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { number, percent, size } from "../../text/numbers";
import { paths } from "../../text/paths";

const MOODS: Record<string, Mood> = { up: "good", away: "bad", drained: "soft" };

function Disk({ usage }: { usage?: NodeUsage }) {
  if (!Number(usage?.diskBytes)) return "–";
  const used = 1 - Number(usage?.diskFreeBytes) / Number(usage?.diskBytes);
  return (
    <>
      <progress className="wide" value={used} aria-label="Disk used" /> {percent(used)}
    </>
  );
}

const COLUMNS: Column<NodeOverview>[] = [
  { name: "Node", cell: (node) => `Node ${node.nodeId}`, sort: (node) => node.nodeId },
  {
    name: "State",
    look: "fill",
    cell: ({ state, isController }) => (
      <State mood={MOODS[state] ?? "warn"}>{isController ? `${state}, controller` : state}</State>
    ),
  },
  { name: "Address", look: "mono wide", cell: (node) => node.address },
  { name: "Rack", look: "wide", cell: (node) => node.rack || "–" },
  { name: "Leads", look: "n", cell: (node) => number(node.ledPartitions), sort: (node) => node.ledPartitions },
  { name: "Replicas", look: "n wide", cell: (node) => number(node.replicas), sort: (node) => node.replicas },
  { name: "Disk", look: "n", cell: (node) => <Disk usage={node.usage} /> },
  {
    name: "Memory",
    look: "n wide",
    cell: ({ usage }) => (Number(usage?.memoryBytes) ? size(usage?.memoryBytes ?? 0) : "–"),
  },
  { name: "CPU", look: "n wide", cell: ({ usage }) => (usage ? percent(usage.cpu) : "–") },
  { name: "Version", look: "wider", cell: (node) => node.version || "–" },
  { name: "Up since", look: "wider", cell: (node) => <Time at={node.usage?.started} /> },
];

export function Nodes({ nodes, usages }: { nodes: NodeOverview[]; usages: NodeUsage[] }) {
  const usageOf = (node: NodeOverview) =>
    node.state === "away" ? undefined : usages.find((one) => one.nodeId === node.nodeId);
  return (
    <Table
      label="Nodes"
      columns={COLUMNS}
      rows={nodes.map((node) => ({ ...node, usage: usageOf(node) }))}
      id={(node) => String(node.nodeId)}
      to={(node) => paths.node(node.nodeId)}
    />
  );
}
