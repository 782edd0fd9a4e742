// The records of a topic: a table that stays in view beside the opened one.

import { useMutation } from "@tanstack/react-query";
import { call, type Request } from "../../api/client";
import type { FoundRecord, SearchRecordsResponse, TopicInfo } from "../../api/schema";
import { useAddress } from "../../parts/address";
import { Failure, LeftOut, Loaded } from "../../parts/Loaded";
import { Empty, Place, Time } from "../../parts/Page";
import { FormOpener, FormPanel } from "../../parts/Panel";
import { type Column, Table } from "../../parts/Table";
import { brief } from "../../text/bytes";
import { count, size, sum } from "../../text/numbers";
import { type Position, paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { exportLines, lineOf } from "./exporting";
import { Publish } from "./Publish";
import { RecordPanel } from "./RecordPanel";
import { SearchForm } from "./SearchForm";
import { requestOf, searchOf, useFollowed, usePages } from "./search";

const idOf = (found: FoundRecord) => `${found.partition}@${found.record?.offset}`;

const RECORD_COLUMNS: Column<FoundRecord>[] = [
  { name: "Offset", cell: (found) => <Place partition={found.partition} offset={found.record?.offset} /> },
  { name: "Appended", look: "wide", cell: (found) => <Time at={found.record?.appendTimeMs} /> },
  { name: "Size", look: "n wider", cell: (found) => size(found.valueBytes) },
  { name: "Key", look: "mono cut", cell: (found) => brief(found.record?.record?.key) },
  { name: "Value", look: "mono fill", cell: (found) => brief(found.record?.record?.value, found.valueBytes) },
];

async function* wholeRecords(request: Request<"Monitoring.SearchRecords">) {
  let ranges = request.ranges;
  do {
    const answer = await call("Monitoring.SearchRecords", { ...request, ranges, previewBytes: 0, limit: 200 });
    if (answer.silentPartitions.length)
      throw new Error(`No answer from partitions ${answer.silentPartitions.join(", ")}.`);
    yield answer.records.map(({ partition, record }) => ({ partition, ...lineOf(record) }));
    ranges = answer.rest;
  } while (ranges.length);
}

export function Records({ topic, open }: { topic: TopicInfo; open?: Position }) {
  const address = useAddress();
  const search = searchOf(address.get);
  const request = requestOf(topic.name, search);
  const pages = usePages(request);
  const canFollow = search.by !== "time" && search.by !== "offset";
  const isFollowing = canFollow && address.get("follow") !== undefined;
  const followed = useFollowed(request, pages.data?.pages[0]?.coming, isFollowing);
  const saving = useMutation({ mutationFn: () => exportLines(`${topic.name}.jsonl`, wholeRecords(request)) });
  return (
    <>
      <section className="stack">
        <h2 className="unseen">Records</h2>
        <div className="toolbar">
          <SearchForm key={JSON.stringify(search)} topic={topic} search={search} again={pages.refetch} />
          <div className="actions push">
            {canFollow && (
              <button
                type="button"
                aria-pressed={isFollowing}
                onClick={() => address.set({ follow: isFollowing ? undefined : "live" })}
              >
                Follow live
              </button>
            )}
            <button type="button" disabled={saving.isPending} onClick={() => saving.mutate()}>
              Export
            </button>
            {!open && <FormOpener>New record</FormOpener>}
          </div>
        </div>
        <Failure error={saving.error ?? followed.error} />
        {followed.data?.hasGaps && (
          <p className="note">Records come faster than they are shown: some are left out between these.</p>
        )}
        <Loaded query={pages}>
          {({ pages: answers }) => {
            const rows = [...(followed.data?.records ?? []), ...answers.flatMap((answer) => answer.records)];
            return (
              <div className="stack">
                <LeftOut
                  what="partition"
                  numbers={[...new Set(answers.flatMap((answer) => answer.silentPartitions))]}
                />
                {rows.length > 0 && (
                  <Table
                    label="Records"
                    columns={RECORD_COLUMNS}
                    rows={rows}
                    id={idOf}
                    to={(found) =>
                      paths.record(topic.name, found.partition, found.record?.offset ?? "0") + address.search
                    }
                    open={open ? `${open.partition}@${open.offset}` : null}
                  />
                )}
                {!rows.length && search.by && (
                  <Empty title={pages.hasNextPage ? "Nothing found so far" : "Nothing found"} />
                )}
                {!rows.length && !search.by && (
                  <Empty title="No records here" command={`echo hello | ${raftmq("produce", topic.name)}`}>
                    Publish one here, or in a terminal:
                  </Empty>
                )}
                <div className="actions">
                  {pages.hasNextPage && (
                    <button type="button" disabled={pages.isFetching} onClick={() => pages.fetchNextPage()}>
                      {request.oldestFirst ? "Load newer" : "Load older"}
                    </button>
                  )}
                  {search.by && <Extent answers={answers} isSearch={canFollow} />}
                </div>
              </div>
            );
          }}
        </Loaded>
        {open && <RecordPanel topic={topic} position={open} closed={paths.topic(topic.name) + address.search} />}
      </section>
      {!open && (
        <FormPanel title="Publish a record">
          <Publish topic={topic} />
        </FormPanel>
      )}
    </>
  );
}

/** How far the node has looked. */
function Extent({ answers, isSearch }: { answers: SearchRecordsResponse[]; isSearch: boolean }) {
  const rest = answers.at(-1)?.rest ?? [];
  const left = sum(rest, ({ first, end }) => Number(end) - Number(first));
  const searched = sum(answers, (answer) => answer.searched);
  return (
    <p className="soft">
      {isSearch && `Looked through ${count(searched, "record")}. `}
      {left ? `Left: up to ${count(left, "record")} in ${count(rest.length, "partition")}.` : "That is all."}
    </p>
  );
}
