// The table of a topic's records, which stays visible beside an open record.

import { useMutation } from "@tanstack/react-query";
import { call, type Request } from "../../api/client";
import type { FoundRecord, OffsetRange, SearchRecordsResponse, TopicInfo } from "../../api/schema";
import { Failure, Loaded, PartialNotice } from "../../parts/Loaded";
import { Empty, Place, Time } from "../../parts/Page";
import { FormOpener, FormPanel } from "../../parts/Panel";
import { type Column, Table } from "../../parts/Table";
import { useUrl } from "../../parts/url";
import { brief } from "../../text/bytes";
import { count, size, sum } from "../../text/numbers";
import { type Position, paths } from "../../text/paths";
import { raftmq } from "../../text/shell";
import { exportLines, lineOf } from "./exporting";
import { useFollowed } from "./following";
import { Publish } from "./Publish";
import { RecordPanel } from "./RecordPanel";
import { SearchForm } from "./SearchForm";
import { requestOf, searchOf, usePages } from "./search";

const idOf = (found: FoundRecord) => `${found.partition}@${found.record?.offset}`;

const lengthOf = (ranges: OffsetRange[]) => sum(ranges, ({ first, end }) => Number(end) - Number(first));

const RECORD_COLUMNS: Column<FoundRecord>[] = [
  { name: "Offset", cell: (found) => <Place partition={found.partition} offset={found.record?.offset} /> },
  { name: "Appended", className: "wide", cell: (found) => <Time at={found.record?.appendTimeMs} /> },
  { name: "Size", className: "n wider", cell: (found) => size(found.valueBytes) },
  { name: "Key", className: "mono cut", cell: (found) => brief(found.record?.record?.key) },
  { name: "Value", className: "mono fill", cell: (found) => brief(found.record?.record?.value, found.valueBytes) },
];

async function* wholeRecords(request: Request<"Monitoring.SearchRecords">) {
  let ranges = request.ranges;
  do {
    const response = await call("Monitoring.SearchRecords", { ...request, ranges, previewBytes: 0, limit: 200 });
    if (response.silentPartitions.length)
      throw new Error(`No response from partitions ${response.silentPartitions.join(", ")}.`);
    yield response.records.map(({ partition, record }) => lineOf(partition, record));
    ranges = response.rest;
  } while (ranges.length);
}

export function Records({ topic, open }: { topic: TopicInfo; open?: Position }) {
  const url = useUrl();
  const search = searchOf(url.get);
  const request = requestOf(topic.name, search);
  const pages = usePages(request);
  const canFollow = search.by !== "time" && search.by !== "offset";
  const isFollowing = canFollow && url.get("follow") !== undefined;
  const followed = useFollowed(request, pages.data?.pages[0]?.coming ?? [], isFollowing);
  const hasFollowed = followed.arrived.length > 0;
  const exported = hasFollowed ? { ...request, ranges: followed.arrived } : request;
  const saving = useMutation({
    mutationFn: () => exportLines(`${topic.name}.jsonl`, wholeRecords(exported), !request.oldestFirst),
  });
  const loadSkipped = () => {
    url.set({ follow: undefined }); // further records would push the loaded ones out again
    void followed.loadSkipped();
  };
  return (
    <>
      <section className="stack">
        <h2 className="visually-hidden">Records</h2>
        <div className="toolbar">
          <SearchForm key={JSON.stringify(search)} topic={topic} search={search} again={pages.refetch} />
          <div className="actions push">
            {canFollow && (
              <button
                type="button"
                aria-pressed={isFollowing}
                onClick={() => url.set({ follow: isFollowing ? undefined : "live" })}
              >
                Follow live
              </button>
            )}
            <button type="button" disabled={saving.isPending} onClick={() => saving.mutate()}>
              {hasFollowed ? "Export new records" : "Export"}
            </button>
            {!open && !topic.mirrorSource && <FormOpener>New record</FormOpener>}
          </div>
        </div>
        <Failure error={saving.error ?? followed.error} />
        {followed.skipped.length > 0 && (
          <p className="note">
            Not shown: {search.by && "up to "}
            {count(lengthOf(followed.skipped), "earlier record")} that arrived while you were following.{" "}
            <button type="button" className="link" disabled={followed.isLoading} onClick={loadSkipped}>
              {isFollowing ? "Stop following and load them" : "Load them"}
            </button>
          </p>
        )}
        <Loaded query={pages}>
          {({ pages: responses }) => {
            const rows = [...followed.records, ...responses.flatMap((response) => response.records)];
            return (
              <div className="stack">
                <PartialNotice
                  what="partition"
                  numbers={[...new Set(responses.flatMap((response) => response.silentPartitions))]}
                />
                {rows.length > 0 && (
                  <Table
                    label="Records"
                    columns={RECORD_COLUMNS}
                    rows={rows}
                    id={idOf}
                    to={(found) => paths.record(topic.name, found.partition, found.record?.offset ?? "0") + url.search}
                    open={open ? `${open.partition}@${open.offset}` : null}
                  />
                )}
                {!rows.length && search.by && (
                  <Empty title={pages.hasNextPage ? "Nothing found so far" : "Nothing found"} />
                )}
                {!rows.length && !search.by && topic.mirrorSource && (
                  <Empty title="No records have been mirrored yet" />
                )}
                {!rows.length && !search.by && !topic.mirrorSource && (
                  <Empty title="No records" command={`echo hello | ${raftmq("produce", topic.name)}`}>
                    Publish one here, or in a terminal:
                  </Empty>
                )}
                <div className="actions">
                  {pages.hasNextPage && (
                    <button type="button" disabled={pages.isFetching} onClick={() => pages.fetchNextPage()}>
                      {request.oldestFirst ? "Load newer" : "Load older"}
                    </button>
                  )}
                  {search.by && <Extent responses={responses} isSearch={canFollow} />}
                </div>
              </div>
            );
          }}
        </Loaded>
        {open && <RecordPanel topic={topic} position={open} closed={paths.topic(topic.name) + url.search} />}
      </section>
      {!open && !topic.mirrorSource && (
        <FormPanel title="Publish a record">
          <Publish topic={topic} />
        </FormPanel>
      )}
    </>
  );
}

/** Report how much of the topic was searched. */
function Extent({ responses, isSearch }: { responses: SearchRecordsResponse[]; isSearch: boolean }) {
  const rest = responses.at(-1)?.rest ?? [];
  const left = lengthOf(rest);
  const searched = sum(responses, (response) => response.searched);
  return (
    <p className="soft">
      {isSearch && `Searched ${count(searched, "record")}. `}
      {left
        ? `Not yet searched: up to ${count(left, "record")} in ${count(rest.length, "partition")}.`
        : "There are no more records."}
    </p>
  );
}
