// Converts the search in the URL to a request or a command, and fetches its pages.

import { useInfiniteQuery, useQuery } from "@tanstack/react-query";
import { call, type Request } from "../../api/client";
import { queries } from "../../api/queries";
import type { FoundRecord, OffsetRange } from "../../api/schema";
import { encode } from "../../text/bytes";
import { timestamp } from "../../text/numbers";
import { option, raftmq } from "../../text/shell";

export const PREVIEW_BYTES = 200;
const LIMIT = 50;
const FOLLOWED = 300;
const FIELDS = ["by", "partition", "key", "text", "since", "until", "offset"] as const;

export type Search = Record<(typeof FIELDS)[number], string>;
type Wanted = Request<"Monitoring.SearchRecords">;

export const searchOf = (get: (name: string) => string | undefined) =>
  Object.fromEntries(FIELDS.map((name) => [name, get(name) ?? ""])) as Search;

export function requestOf(topic: string, { by, partition, key, text, since, until, offset }: Search): Wanted {
  const all = { topic, partitions: partition ? [Number(partition)] : [], limit: LIMIT, previewBytes: PREVIEW_BYTES };
  switch (by) {
    case "key":
      return { ...all, key: encode(key), newest: 100_000 };
    case "text":
      return { ...all, text };
    case "time":
      return { ...all, since: timestamp(since), until: timestamp(until), oldestFirst: since !== "" };
    case "offset":
      return { ...all, ranges: [{ partition: Number(partition), first: offset || "0" }], oldestFirst: true };
    default:
      return all;
  }
}

export function commandOf(topic: string, { by, partition, key, text, since, offset }: Search): string {
  const where = [...option("--partition", partition), "--max", LIMIT];
  if (by === "offset") return raftmq("consume", topic, "--from", offset || 0, ...where);
  if (by === "time") return raftmq("consume", topic, ...option("--from", timestamp(since)), ...where);
  return raftmq("topic search", topic, by === "text" && text, ...option("--key", by === "key" && key), ...where);
}

export function usePages(request: Wanted) {
  return useInfiniteQuery({
    queryKey: ["records", request],
    queryFn: ({ pageParam, signal }) =>
      call("Monitoring.SearchRecords", { ...request, ranges: pageParam ?? request.ranges }, signal),
    initialPageParam: undefined as OffsetRange[] | undefined,
    getNextPageParam: ({ rest }) => (rest.length ? rest : undefined),
    refetchOnWindowFocus: false,
  });
}

interface Followed {
  records: FoundRecord[];
  coming: OffsetRange[];
  /** Whether more records arrived than are shown. */
  hasGaps: boolean;
}

/** Poll the records that have arrived since `start`, newest first. */
export function useFollowed(request: Wanted, start: OffsetRange[] | undefined, isOn: boolean) {
  const queryKey = ["followed", request, start];
  return useQuery({
    queryKey,
    queryFn: async ({ signal }): Promise<Followed> => {
      const before = queries.getQueryData<Followed>(queryKey) ?? { records: [], coming: start ?? [], hasGaps: false };
      const response = await call("Monitoring.SearchRecords", { ...request, ranges: before.coming }, signal);
      const records = [...response.records, ...before.records];
      return {
        records: records.slice(0, FOLLOWED),
        coming: before.coming.map((was) => response.coming.find((now) => now.partition === was.partition) ?? was),
        hasGaps: before.hasGaps || response.rest.length > 0 || records.length > FOLLOWED,
      };
    },
    enabled: isOn && Boolean(start?.length),
    refetchInterval: 2000,
    gcTime: 0,
  });
}
