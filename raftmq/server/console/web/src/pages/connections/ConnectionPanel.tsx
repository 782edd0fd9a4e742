// The details of one connection: its client, its consumers, and the button that closes it.

import { Link } from "react-router";
import { call } from "../../api/client";
import { useApi } from "../../api/queries";
import type { Connection, Consumer } from "../../api/schema";
import { type Action, ConfirmButton } from "../../parts/Confirmation";
import { Loaded, PartialNotice } from "../../parts/Loaded";
import { Facts } from "../../parts/Page";
import { Panel } from "../../parts/Panel";
import { type Column, Table } from "../../parts/Table";
import { useUrl } from "../../parts/url";
import { PROTOCOLS } from "../../text/names";
import { count, milliseconds, number, rate, span } from "../../text/numbers";
import { paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { consumedName, OldestUnacked } from "./consumers";

const EFFECTS: Record<string, string> = {
  amqp: "Its unacknowledged messages will be requeued, and its exclusive queues will be deleted.",
  grpc: "Its calls and streams will fail. A worker keeps its messages for as long as it extends their leases.",
  sqs: "Its unacknowledged messages will reappear after their visibility timeout.",
  kafka: "A group member keeps its partitions if it reconnects within its session timeout.",
};

function Consumed(consumer: Consumer) {
  const { topic, group, isQueue, isTransient, partitions, name } = consumer;
  const label = consumedName(consumer);
  const details = [
    partitions.length > 0 && `partition${partitions.length > 1 ? "s" : ""} ${partitions.join(", ")}`,
    name,
  ];
  return (
    <>
      {isTransient ? label : <Link to={isQueue ? paths.queue(topic, group) : paths.topic(topic)}>{label}</Link>}{" "}
      <small>{details.filter(Boolean).join(" · ")}</small>
    </>
  );
}

const COLUMNS: Column<Consumer & { position: number }>[] = [
  { name: "Queue or topic", className: "fill", cell: Consumed },
  { name: "Unacked", className: "n", cell: (row) => (row.isQueue || row.queueName ? number(row.unacknowledged) : "–") },
  { name: "Oldest", className: "n", cell: OldestUnacked },
];

export function ConnectionPanel({ id }: { id: string }) {
  const url = useUrl();
  return (
    <Panel title={`Connection ${id}`} closed={url.changed({ open: undefined })}>
      <Loaded query={useApi("Connections.ListConnections", { nameContains: id, sortBy: "id" })}>
        {({ connections, silentNodeIds }) => {
          const found = connections.find((one) => one.id === id);
          if (!found && silentNodeIds.length) {
            return (
              <>
                <PartialNotice what="node" numbers={silentNodeIds} />
                <p>The other nodes do not have this connection.</p>
              </>
            );
          }
          if (!found) return <p>This connection has ended.</p>;
          return <Details connection={found} done={() => url.set({ open: undefined })} />;
        }}
      </Loaded>
    </Panel>
  );
}

function Details({ connection, done }: { connection: Connection; done: () => void }) {
  const { id, protocol, address, consumers, consumerCount } = connection;
  const prepare = async (): Promise<Action> => ({
    summary: `The connection from ${address} will be closed. Most clients reconnect automatically.`,
    details: [EFFECTS[protocol] ?? ""],
    losesData: false,
    command: raftmq("connection close", id),
    run: async () => {
      await call("Connections.CloseConnection", { id });
      return `Closed connection ${id}.`;
    },
  });
  return (
    <div className="stack">
      <Facts
        of={[
          ["Client", connection.clientName || "–"],
          [
            "Protocol",
            connection.vhost ? `${PROTOCOLS[protocol]}, virtual host ${connection.vhost}` : PROTOCOLS[protocol],
          ],
          ["Address", address],
          ["User", connection.user || "anonymous"],
          ["Consumer groups", connection.groups.join(", ") || "–"],
          ["Connected", `to node ${connection.nodeId}, for ${span(milliseconds(connection.connectedFor))}`],
          ["Published", `${count(connection.published, "message")}, now ${rate(connection.publishedPerS)}/s`],
          ["Delivered", `${count(connection.delivered, "message")}, now ${rate(connection.deliveredPerS)}/s`],
        ]}
      />
      <div className="actions">
        <ConfirmButton name="Close connection" about={id} prepare={prepare} done={done} />
      </div>
      {consumers.length > 0 && (
        <Table
          label="Consumers"
          columns={COLUMNS}
          rows={consumers.map((one, position) => ({ ...one, position }))}
          id={(row) => String(row.position)}
        />
      )}
      {consumerCount > consumers.length && (
        <p className="soft">Not shown: {count(consumerCount - consumers.length, "more consumer")}.</p>
      )}
    </div>
  );
}
