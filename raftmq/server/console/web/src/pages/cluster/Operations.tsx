// Operations that move replicas: the running ones with their progress, and the finished ones.

import { Link } from "react-router";
import { useApi } from "../../api/queries";
import type { Operation } from "../../api/schema";
import { PlanButton } from "../../parts/Confirmation";
import { Loaded } from "../../parts/Loaded";
import { Empty, Page, Section, State, Time } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { count, number, rate, span, word } from "../../text/numbers";
import { paths } from "../../text/paths";

function Subject({ operation }: { operation: Operation }) {
  const { kind, topic, partition, nodeId, toNodeId, replicationFactor } = operation;
  if (replicationFactor) {
    const text = `Change the replication factor of ${topic || "a deleted topic"} to ${replicationFactor}`;
    return topic ? <Link to={paths.topic(topic, "partitions")}>{text}</Link> : text;
  }
  if (!nodeId && kind === "OPERATION_KIND_MOVE_REPLICA") {
    const text = `Reassign ${topic ? `${topic}/${partition}` : "a partition of a deleted topic"}`;
    return topic ? <Link to={paths.partition(topic, partition)}>{text}</Link> : text;
  }
  if (!nodeId) return "Rebalance the cluster";
  const what = word(kind, "OPERATION_KIND_").replace(/^./, (first) => first.toUpperCase());
  if (!topic) return <Link to={paths.node(nodeId)}>{`${what} ${nodeId}`}</Link>;
  return (
    <Link
      to={paths.partition(topic, partition)}
    >{`${what} of ${topic}/${partition}: node ${nodeId} to ${toNodeId}`}</Link>
  );
}

function Running({ operation, now }: { operation: Operation; now: number }) {
  const { moves, movesLeft, state, reason, operationId } = operation;
  const [moved, elapsed] = [moves - movesLeft, Math.max(1, now - Date.parse(operation.started ?? ""))];
  const isCancelled = state === "OPERATION_STATE_CANCELLING";
  return (
    <div className="card stack">
      <b>
        <Subject operation={operation} />
      </b>
      {moves > 0 && <progress max={moves} value={moved} aria-label="Replicas moved" />}
      <p>
        {number(moved)} of {count(moves, "replica")} moved in {span(elapsed)}
        {moved > 0 &&
          !isCancelled &&
          `: ${rate((60e3 * moved) / elapsed)} per minute, about ${span((elapsed / moved) * movesLeft)} remaining`}
      </p>
      {reason && <p className="soft">{reason}</p>}
      <div className="actions">
        {isCancelled ? (
          <State tone="warn">cancelling</State>
        ) : (
          <PlanButton name="Cancel operation" change={{ cancelOperation: { operationId } }} />
        )}
      </div>
    </div>
  );
}

const COLUMNS: Column<Operation>[] = [
  { name: "ID", className: "n", cell: (one) => one.operationId, sort: (one) => Number(one.operationId) },
  { name: "Operation", className: "fill", cell: (one) => <Subject operation={one} /> },
  {
    name: "Result",
    className: "text",
    cell: (one) => [word(one.state, "OPERATION_STATE_"), one.reason].filter(Boolean).join(": "),
  },
  { name: "Started", className: "wide", cell: (one) => <Time at={one.started} /> },
  { name: "Ended", className: "wide", cell: (one) => <Time at={one.ended} /> },
];

export function Operations() {
  const query = useApi("Cluster.ListOperations", {}, { every: 2 });
  return (
    <Page title="Operations" about="Operations move replicas between nodes." command="raftmq cluster operations">
      <Loaded query={query}>
        {({ operations }) => {
          const running = operations.filter((one) => !one.ended);
          const finished = operations.filter((one) => one.ended).reverse();
          return (
            <>
              {running.map((one) => (
                <Running key={one.operationId} operation={one} now={query.dataUpdatedAt} />
              ))}
              {!running.length && (
                <>
                  <Empty title="No operations are running">
                    To drain a node, open its page. To move a replica, open its partition.
                  </Empty>
                  <div className="actions">
                    <PlanButton name="Rebalance the cluster" change={{ balance: {} }} />
                  </div>
                </>
              )}
              {finished.length > 0 && (
                <Section title="Finished">
                  <Table label="Finished operations" columns={COLUMNS} rows={finished} id={(one) => one.operationId} />
                </Section>
              )}
            </>
          );
        }}
      </Loaded>
    </Page>
  );
}
