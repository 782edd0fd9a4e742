// The table of nodes, with their resource usage.

import type { NodeOverview, NodeUsage } from "../../api/schema";
import { State, Time, type Tone } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { number, percent, size } from "../../text/numbers";
import { paths } from "../../text/paths";

const TONES: Record<string, Tone> = { up: "good", away: "bad", drained: "soft" };

/** The usual names of the API's node states. */
const STATE_NAMES: Record<string, string> = { away: "down", unheard: "unreachable", outside: "not a member" };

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
    className: "fill",
    cell: ({ state, isController }) => (
      <State tone={TONES[state] ?? "warn"}>
        {STATE_NAMES[state] ?? state}
        {isController && ", controller"}
      </State>
    ),
  },
  { name: "Address", className: "mono wide", cell: (node) => node.address },
  { name: "Rack", className: "wide", cell: (node) => node.rack || "–" },
  { name: "Leaders", className: "n", cell: (node) => number(node.ledPartitions), sort: (node) => node.ledPartitions },
  { name: "Replicas", className: "n wide", cell: (node) => number(node.replicas), sort: (node) => node.replicas },
  { name: "Disk", className: "n", cell: (node) => <Disk usage={node.usage} /> },
  {
    name: "Memory",
    className: "n wide",
    cell: ({ usage }) => (Number(usage?.memoryBytes) ? size(usage?.memoryBytes ?? 0) : "–"),
  },
  { name: "CPU", className: "n wide", cell: ({ usage }) => (usage ? percent(usage.cpu) : "–") },
  { name: "Version", className: "wider", cell: (node) => node.version || "–" },
  { name: "Up since", className: "wider", cell: (node) => <Time at={node.usage?.started} /> },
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
