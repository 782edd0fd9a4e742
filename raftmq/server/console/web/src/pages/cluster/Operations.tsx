// What moves replicas: running operations with their progress, and those that are over.

import { Link } from "react-router";
import { useAnswer } from "../../api/queries";
import type { Operation } from "../../api/schema";
import { Loaded } from "../../parts/Loaded";
import { Empty, Page, Part, State, Time } from "../../parts/Page";
import { Ask } from "../../parts/Question";
import { type Column, Table } from "../../parts/Table";
import { count, number, rate, span, word } from "../../text/numbers";
import { paths } from "../../text/paths";

function Subject({ operation: { kind, topic, partition, nodeId, toNodeId } }: { operation: Operation }) {
  if (!nodeId) return "Balance of the cluster";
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
          `: ${rate((60e3 * moved) / elapsed)} a minute, about ${span((elapsed / moved) * movesLeft)} to go`}
      </p>
      {reason && <p className="soft sentence">{reason}</p>}
      <div className="actions">
        {isCancelled ? (
          <State mood="warn">is being cancelled</State>
        ) : (
          <Ask name="Cancel operation" change={{ cancelOperation: { operationId } }} />
        )}
      </div>
    </div>
  );
}

const COLUMNS: Column<Operation>[] = [
  { name: "Id", look: "n", cell: (one) => one.operationId, sort: (one) => Number(one.operationId) },
  { name: "What", look: "fill", cell: (one) => <Subject operation={one} /> },
  {
    name: "Result",
    look: "text",
    cell: (one) => [word(one.state, "OPERATION_STATE_"), one.reason].filter(Boolean).join(": "),
  },
  { name: "Began", look: "wide", cell: (one) => <Time at={one.started} /> },
  { name: "Ended", look: "wide", cell: (one) => <Time at={one.ended} /> },
];

export function Operations() {
  const query = useAnswer("Cluster.ListOperations", {}, { every: 2 });
  return (
    <Page title="Operations" about="Changes of which node holds what." command="raftmq cluster operations">
      <Loaded query={query}>
        {({ operations }) => {
          const running = operations.filter((one) => !one.ended);
          const over = operations.filter((one) => one.ended).reverse();
          return (
            <>
              {running.map((one) => (
                <Running key={one.operationId} operation={one} now={query.dataUpdatedAt} />
              ))}
              {!running.length && (
                <>
                  <Empty title="Nothing moves now">
                    A node is drained on its page, and a replica is moved on that of its partition.
                  </Empty>
                  <div className="actions">
                    <Ask name="Balance the cluster" change={{ balance: {} }} />
                  </div>
                </>
              )}
              {over.length > 0 && (
                <Part title="Finished">
                  <Table label="Finished operations" columns={COLUMNS} rows={over} id={(one) => one.operationId} />
                </Part>
              )}
            </>
          );
        }}
      </Loaded>
    </Page>
  );
}
