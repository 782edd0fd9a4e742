// Converts the search in the URL to a request or a command, and fetches its pages.

import { useInfiniteQuery } from "@tanstack/react-query";
import { call, type Request } from "../../api/client";
import type { OffsetRange } from "../../api/schema";
import { encode } from "../../text/bytes";
import { timestamp } from "../../text/numbers";
import { option, raftmq } from "../../text/shell";

export const PREVIEW_BYTES = 200;
const LIMIT = 50;
const FIELDS = ["by", "partition", "key", "text", "since", "until", "offset"] as const;

export type Search = Record<(typeof FIELDS)[number], string>;
export type Wanted = Request<"Monitoring.SearchRecords">;

export const searchOf = (get: (name: string) => string | undefined) =>
  Object.fromEntries(FIELDS.map((name) => [name, get(name) ?? ""])) as Search;

/** Return the end of the second that a field shows, so that a search includes the records shown with that time. */
const endOf = (local: string) => timestamp(local, 1000);

export function requestOf(topic: string, { by, partition, key, text, since, until, offset }: Search): Wanted {
  const all = { topic, partitions: partition ? [Number(partition)] : [], limit: LIMIT, previewBytes: PREVIEW_BYTES };
  switch (by) {
    case "key":
      return { ...all, key: encode(key), newest: 100_000 };
    case "text":
      return { ...all, text };
    case "time":
      return { ...all, since: timestamp(since), until: endOf(until), oldestFirst: since !== "" };
    case "offset":
      return { ...all, ranges: [{ partition: Number(partition), first: offset || "0" }], oldestFirst: true };
    default:
      return all;
  }
}

export function commandOf(topic: string, { by, partition, key, text, since, until, offset }: Search): string {
  const where = [...option("--partition", partition), "--max", LIMIT];
  if (by === "offset") return raftmq("consume", topic, "--from", offset || 0, ...where);
  if (by === "time") {
    const period = [...option("--since", timestamp(since)), ...option("--until", endOf(until))];
    return raftmq("topic search", topic, ...period, since && "--oldest-first", ...where);
  }
  return raftmq("topic search", topic, by === "text" && text, ...option("--key", by === "key" && key), ...where);
}

export function usePages(request: Wanted, enabled = true) {
  return useInfiniteQuery({
    queryKey: ["records", request],
    queryFn: ({ pageParam, signal }) =>
      call("Monitoring.SearchRecords", { ...request, ranges: pageParam ?? request.ranges }, signal),
    initialPageParam: undefined as OffsetRange[] | undefined,
    getNextPageParam: ({ rest }) => (rest.length ? rest : undefined),
    refetchOnWindowFocus: false,
    enabled,
  });
}
