// The client connections of all protocols. The one with the oldest unacknowledged message comes first.

import { useApi } from "../../api/queries";
import type { Connection } from "../../api/schema";
import { Filter, Select } from "../../parts/Fields";
import { Pager, useListing } from "../../parts/Listing";
import { Loaded, PartialNotice } from "../../parts/Loaded";
import { Empty, Page } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { useUrl } from "../../parts/url";
import { PROTOCOLS } from "../../text/names";
import { number, rate } from "../../text/numbers";
import { option, raftmq } from "../../text/shell";
import { ConnectionPanel } from "./ConnectionPanel";
import { consumedName, OldestUnacked } from "./consumers";

const otherGroups = ({ groups, consumers }: Connection) =>
  groups.filter((name) => consumers.every(({ group }) => group !== name)).map((name) => `group ${name}`);

const COLUMNS: Column<Connection>[] = [
  { name: "Client", className: "cut", sort: "client_name", cell: (row) => row.clientName || row.address },
  { name: "Protocol", sort: "protocol", cell: (row) => PROTOCOLS[row.protocol] ?? row.protocol },
  { name: "Address", className: "mono wider", sort: "address", cell: (row) => row.address },
  { name: "User", className: "cut wider", sort: "user", cell: (row) => row.user || "–" },
  { name: "Node", className: "n wider", sort: "node_id", cell: (row) => row.nodeId },
  {
    name: "Consumes",
    className: "fill wide",
    cell: (row) => [...new Set(row.consumers.map(consumedName)), ...otherGroups(row)].join(", ") || "–",
  },
  { name: "In/s", className: "n wide", sort: "published_per_s", cell: (row) => rate(row.publishedPerS) },
  { name: "Out/s", className: "n wide", sort: "delivered_per_s", cell: (row) => rate(row.deliveredPerS) },
  { name: "Unacked", className: "n", sort: "unacknowledged", cell: (row) => number(row.unacknowledged) },
  { name: "Oldest", className: "n", sort: "oldest_unacknowledged", cell: OldestUnacked },
];

export function Connections() {
  const url = useUrl();
  const { request, sorted } = useListing("-oldest_unacknowledged");
  const [protocol, open] = [url.get("protocol") ?? "", url.get("open")];
  const isFiltered = Boolean(protocol || request.nameContains);
  return (
    <Page
      title="Connections"
      about="The clients of all nodes. An old unacknowledged message points to a hung consumer."
      command={raftmq("connection list", request.nameContains, ...option("--protocol", protocol))}
    >
      <div className="toolbar">
        <Filter name="name" label="Filter" resets={["skip"]} />
        <Select
          label="Protocol"
          choices={[["", "all"], ...Object.entries(PROTOCOLS)]}
          value={protocol}
          set={(value) => url.set({ protocol: value || undefined, skip: undefined })}
        />
      </div>
      <Loaded query={useApi("Connections.ListConnections", { ...request, protocol }, { keep: true })}>
        {({ connections, total, silentNodeIds }) => (
          <div className="stack">
            <PartialNotice what="node" numbers={silentNodeIds} />
            {total > 0 ? (
              <Table
                label="Connections"
                columns={COLUMNS}
                rows={connections}
                sorted={sorted}
                id={(row) => row.id}
                to={(row) => url.changed({ open: row.id })}
                open={open ?? null}
              />
            ) : (
              <Empty title={isFiltered ? "No connection matches the filter" : "No clients are connected"} />
            )}
            <Pager total={total} />
          </div>
        )}
      </Loaded>
      {open && <ConnectionPanel id={open} />}
    </Page>
  );
}
