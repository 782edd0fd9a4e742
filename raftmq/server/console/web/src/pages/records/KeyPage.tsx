// Shows the latest record with a key in each topic.

import { useApi } from "../../api/queries";
import type { FoundKey } from "../../api/schema";
import { Loaded } from "../../parts/Loaded";
import { Empty, Page, Time } from "../../parts/Page";
import { type Column, Table } from "../../parts/Table";
import { useUrl } from "../../parts/url";
import { brief, encode } from "../../text/bytes";
import { unescaped } from "../../text/names";
import { count } from "../../text/numbers";
import { paths } from "../../text/paths";

const COLUMNS: Column<FoundKey>[] = [
  { name: "Topic", className: "cut", cell: (row) => unescaped(row.topic), sort: (row) => row.topic },
  {
    name: "Appended",
    cell: ({ newest }) => <Time at={newest?.record?.appendTimeMs} />,
    sort: ({ newest }) => Number(newest?.record?.appendTimeMs),
  },
  {
    name: "Latest value",
    className: "mono fill",
    cell: ({ newest }) => brief(newest?.record?.record?.value, newest?.valueBytes),
  },
];

export function KeyPage() {
  const key = useUrl().get("key") ?? "";
  const to = ({ topic, newest }: FoundKey) =>
    `${paths.record(topic, newest?.partition ?? 0, newest?.record?.offset ?? "0")}?${new URLSearchParams({ by: "key", key })}`;
  return (
    <Page title={`Key ${key}`}>
      <Loaded query={useApi("Monitoring.FindKey", { key: encode(key) }, { every: 0 })}>
        {({ found, topicsSearched, topicsLeftOut }) => (
          <div className="stack">
            {found.length ? (
              <Table label="Topics with this key" columns={COLUMNS} rows={found} id={(row) => row.topic} to={to} />
            ) : (
              <Empty title="Nothing found" />
            )}
            {topicsLeftOut > 0 && (
              <p className="note">
                The search is incomplete in {count(topicsLeftOut, "topic")}, which did not respond in time.
              </p>
            )}
            <p className="soft">
              Searched the latest 10,000 records of each partition in {count(topicsSearched, "topic")}. To search all
              records, open the topic.
            </p>
          </div>
        )}
      </Loaded>
    </Page>
  );
}
