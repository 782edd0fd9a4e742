// Formats consumers, and lists those of one queue.

import { useApi } from "../../api/queries";
import type { Connection, Consumer, QueueSubject } from "../../api/schema";
import { Loaded, PartialNotice } from "../../parts/Loaded";
import { Empty } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { declared, PROTOCOLS, unescaped } from "../../text/names";
import { count, milliseconds, number, span } from "../../text/numbers";
import { paths } from "../../text/paths";

const LONG_MS = 60e3;

export const consumedName = ({ queueName, topic, group }: Consumer) =>
  declared(topic, queueName) || (group ? `${group} (${unescaped(topic)})` : unescaped(topic));

export function OldestUnacked({ oldestUnacknowledged }: Consumer | Connection) {
  const ms = milliseconds(oldestUnacknowledged);
  return oldestUnacknowledged ? <span className={ms >= LONG_MS ? "warn" : undefined}>{span(ms)}</span> : "–";
}

type Row = Consumer & { id: string; connection: Connection };

const COLUMNS: Column<Row>[] = [
  { name: "Client", className: "fill", cell: ({ connection }) => connection.clientName || connection.address },
  { name: "Consumer", className: "cut wide", cell: (row) => row.name || "–" },
  { name: "Protocol", className: "wide", cell: ({ connection }) => PROTOCOLS[connection.protocol] },
  { name: "Address", className: "mono wider", cell: ({ connection }) => connection.address },
  { name: "User", className: "cut wider", cell: ({ connection }) => connection.user || "–" },
  { name: "Prefetch", className: "n wide", cell: (row) => (row.prefetch ? number(row.prefetch) : "–") },
  { name: "Unacked", className: "n", cell: (row) => number(row.unacknowledged) },
  { name: "Oldest", className: "n", cell: OldestUnacked },
];

export function QueueConsumers({ queue }: { queue: QueueSubject }) {
  return (
    <Loaded query={useApi("Connections.ListConnections", queue)}>
      {({ connections, total, silentNodeIds }) => {
        const rows = connections.flatMap((connection) =>
          connection.consumers.map((one, position) => ({ ...one, connection, id: `${connection.id}/${position}` })),
        );
        return (
          <div className="stack">
            <PartialNotice what="node" numbers={silentNodeIds} />
            {rows.length > 0 ? (
              <Table
                label="Consumers"
                columns={COLUMNS}
                rows={rows}
                id={(row) => row.id}
                to={(row) => paths.connection(row.connection.id)}
              />
            ) : (
              <Empty title="No consumers" />
            )}
            {total > connections.length && (
              <p className="soft">Not shown: {count(total - connections.length, "more connection")}.</p>
            )}
          </div>
        );
      }}
    </Loaded>
  );
}
