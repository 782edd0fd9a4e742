// The live tail of a topic: the newest records that have arrived, and the range of those that do not fit.
import { useQuery } from "@tanstack/react-query";
import { call } from "../../api/client";
import { queries } from "../../api/queries";
import type { FoundRecord, OffsetRange, SearchRecordsResponse } from "../../api/schema";
import { usePages, type Wanted } from "./search";

const ROWS_MAX = 500;

interface Followed {
  /** Newest first. In each partition, they reach without a gap from `shownFrom` to `coming`. */
  records: FoundRecord[];
  shownFrom: Record<number, number>;
  coming: OffsetRange[];
}

function advance(before: Followed, response: SearchRecordsResponse): Followed {
  const shownFrom = { ...before.shownFrom };
  const hide = (partition: number, end: number) => {
    shownFrom[partition] = Math.max(shownFrom[partition] ?? 0, end);
  };
  const isShown = ({ partition, record }: FoundRecord) => Number(record?.offset) >= (shownFrom[partition] ?? 0);
  for (const { partition, end } of response.rest) hide(partition, Number(end));
  const records = [...response.records, ...before.records].filter(isShown);
  for (const { partition, record } of records.splice(ROWS_MAX)) hide(partition, Number(record?.offset) + 1);
  const answered = response.coming.filter(({ partition }) => !response.silentPartitions.includes(partition));
  const coming = before.coming.map((was) => answered.find((now) => now.partition === was.partition) ?? was);
  return { records, shownFrom, coming };
}

/** Return the ranges from `start` to the offsets that `endOf` gives, without the empty ones. */
const rangesFrom = (start: OffsetRange[], endOf: (partition: number) => number | string | undefined) =>
  start
    .map(({ partition, first }) => ({ partition, first, end: String(endOf(partition) ?? 0) }))
    .filter(({ first, end }) => Number(first) < Number(end));

/** Poll the records that have arrived since `start`. */
export function useFollowed(request: Wanted, start: OffsetRange[], isOn: boolean) {
  const queryKey = ["followed", request, start];
  const { data, error } = useQuery({
    queryKey,
    queryFn: async ({ signal }) => {
      const before = queries.getQueryData<Followed>(queryKey) ?? { records: [], shownFrom: {}, coming: start };
      const asked = { ...request, ranges: before.coming, limit: ROWS_MAX };
      return advance(before, await call("Monitoring.SearchRecords", asked, signal));
    },
    enabled: isOn && start.length > 0,
    refetchInterval: 2000,
    gcTime: 0,
  });
  const gaps = rangesFrom(start, (partition) => data?.shownFrom[partition]);
  const loaded = usePages({ ...request, ranges: gaps, limit: ROWS_MAX }, false);
  const pages = loaded.data?.pages ?? [];
  return {
    error: error ?? loaded.error,
    records: [...(data?.records ?? []), ...pages.flatMap((page) => page.records)],
    /** All that has arrived, whether it is shown or not. */
    arrived: rangesFrom(start, (partition) => data?.coming.find((one) => one.partition === partition)?.first),
    skipped: pages.at(-1)?.rest ?? gaps,
    loadSkipped: loaded.fetchNextPage,
    isLoading: loaded.isFetching,
  };
}
