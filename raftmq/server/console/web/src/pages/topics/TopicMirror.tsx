// How far each partition of a mirrored topic is behind its source.

import { useApi } from "../../api/queries";
import type { MirroredPartition } from "../../api/schema";
import { Loaded } from "../../parts/Loaded";
import { Facts, State } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { milliseconds, number, span, sum } from "../../text/numbers";

const SILENT_MS = 30_000;

const lagOf = (row: MirroredPartition) => Number(row.sourceEndOffset) - Number(row.endOffset);
const known = (row: MirroredPartition, value: string | number) => (row.error ? "?" : number(value));

function Report({ row }: { row: MirroredPartition }) {
  if (row.error) return <State tone="bad">No response from the leader</State>;
  if (row.fenced) return <State tone="warn">Promotion in progress</State>;
  if (row.reportAge === undefined) return <State tone="warn">Never</State>;
  const ms = milliseconds(row.reportAge);
  return <State tone={ms > SILENT_MS ? "bad" : "good"}>{span(ms)} ago</State>;
}

const COLUMNS: Column<MirroredPartition>[] = [
  { name: "Partition", className: "n", sort: (row) => row.partition, cell: (row) => row.partition },
  { name: "Copied up to", className: "n", cell: (row) => known(row, row.endOffset) },
  { name: "Source end", className: "n wide", cell: (row) => known(row, row.sourceEndOffset) },
  { name: "Lag", className: "n", sort: lagOf, cell: (row) => known(row, lagOf(row)) },
  { name: "Last report", className: "fill", cell: (row) => <Report row={row} /> },
];

export function TopicMirror({ topic }: { topic: string }) {
  const query = useApi("Mirrors.DescribeMirror", { topic });
  return (
    <Loaded query={query}>
      {({ mirrorSource, partitions }) => (
        <div className="stack">
          <Facts
            of={[
              ["Source", mirrorSource],
              ["Lag", `${partitions.some((row) => row.error) ? "≥ " : ""}${number(sum(partitions, lagOf))}`],
            ]}
          />
          <Table label="Mirrored partitions" columns={COLUMNS} rows={partitions} id={(row) => `${row.partition}`} />
        </div>
      )}
    </Loaded>
  );
}
