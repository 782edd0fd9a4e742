// The newest record of a key, in each topic that has one.

import { useAnswer } from "../../api/queries";
import type { FoundKey } from "../../api/schema";
import { useAddress } from "../../parts/address";
import { Loaded } from "../../parts/Loaded";
import { Empty, Page, Time } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { brief, encode } from "../../text/bytes";
import { count } from "../../text/numbers";
import { paths } from "../../text/paths";

const COLUMNS: Column<FoundKey>[] = [
  { name: "Topic", look: "cut", cell: (row) => row.topic, sort: (row) => row.topic },
  {
    name: "Appended",
    cell: ({ newest }) => <Time at={newest?.record?.appendTimeMs} />,
    sort: ({ newest }) => Number(newest?.record?.appendTimeMs),
  },
  {
    name: "Newest value",
    look: "mono fill",
    cell: ({ newest }) => brief(newest?.record?.record?.value, newest?.valueBytes),
  },
];

export function KeyPage() {
  const key = useAddress().get("key") ?? "";
  const to = ({ topic, newest }: FoundKey) =>
    `${paths.record(topic, newest?.partition ?? 0, newest?.record?.offset ?? "0")}?${new URLSearchParams({ by: "key", key })}`;
  return (
    <Page title={`Key ${key}`}>
      <Loaded query={useAnswer("Monitoring.FindKey", { key: encode(key) }, { every: 0 })}>
        {({ found, topicsSearched, topicsLeftOut }) => (
          <div className="stack">
            {found.length ? (
              <Table label="Topics with this key" columns={COLUMNS} rows={found} id={(row) => row.topic} to={to} />
            ) : (
              <Empty title="Nothing found" />
            )}
            {topicsLeftOut > 0 && (
              <p className="note">Left out, for want of time or of an answer: {count(topicsLeftOut, "topic")}.</p>
            )}
            <p className="soft">
              Looked in {count(topicsSearched, "topic")}, through the newest 10,000 records of the key's partition. A
              topic's own page looks through all of them.
            </p>
          </div>
        )}
      </Loaded>
    </Page>
  );
}
