// The transient queues of AMQP clients, which exist only in the memory of one node.

import { Link } from "react-router";
import { useApi } from "../../api/queries";
import type { TemporaryQueue } from "../../api/schema";
import { Section } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { inVirtualHost } from "../../text/names";
import { count, number, size } from "../../text/numbers";

const SHOWN = 100;

const nameOf = ({ vhost, name }: TemporaryQueue) => inVirtualHost(vhost, name);

const flagsOf = ({ exclusive, autoDelete }: TemporaryQueue) =>
  [exclusive && "exclusive", autoDelete && "auto-delete"].filter(Boolean).join(", ");

const Consumers = ({ name, consumers }: TemporaryQueue) =>
  consumers ? <Link to={`/connections?${new URLSearchParams({ name })}`}>{number(consumers)}</Link> : "0";

const COLUMNS: Column<TemporaryQueue>[] = [
  { name: "Queue", className: "fill", cell: nameOf, sort: nameOf },
  { name: "Flags", className: "wide", cell: (row) => flagsOf(row) || "–" },
  { name: "Node", className: "n wide", cell: (row) => row.nodeId, sort: (row) => row.nodeId },
  { name: "Consumers", className: "n", cell: Consumers, sort: (row) => row.consumers },
  { name: "Ready", className: "n", cell: (row) => number(row.ready), sort: (row) => Number(row.ready) },
  { name: "Size", className: "n wide", cell: (row) => size(row.readyBytes), sort: (row) => Number(row.readyBytes) },
];

export function TransientQueues({ nameContains }: { nameContains: string }) {
  const { data } = useApi("Queue.ListTemporaryQueues", { nameContains }, { every: 10, keep: true });
  if (!data?.queues.length) return null;
  const rows = data.queues.slice(0, SHOWN);
  const more = Number(data.total) - rows.length;
  return (
    <Section title="Transient AMQP queues" beside={<span className="soft">Kept in memory, and not replicated</span>}>
      <Table label="Transient queues" columns={COLUMNS} rows={rows} id={(row) => `${row.nodeId}/${nameOf(row)}`} />
      {more > 0 && <p className="soft">Not shown: {count(more, "more queue")} with fewer messages.</p>}
    </Section>
  );
}
