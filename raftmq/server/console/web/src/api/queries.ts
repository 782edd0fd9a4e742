// Answers that are asked for again while somebody looks, and after every change.

import { keepPreviousData, QueryCache, QueryClient, useQuery } from "@tanstack/react-query";
import { ApiError, call, type Method, post, type Request } from "./client";

export const queries: QueryClient = new QueryClient({
  queryCache: new QueryCache({
    onError: (error, query) => {
      if (error instanceof ApiError && error.status === 401 && query.queryKey[0] !== "session") {
        void queries.invalidateQueries({ queryKey: ["session"] });
      }
    },
  }),
  // A cluster on this machine answers without a network.
  defaultOptions: {
    queries: { retry: false, networkMode: "always", gcTime: 180_000 },
    mutations: { networkMode: "always" },
  },
});

interface Options {
  /** Seconds between two looks; 0: once. */
  every?: number;
  enabled?: boolean;
  /** Show the last answer while that to another request is on its way: for pages of one list. */
  keep?: boolean;
}

export function useAnswer<M extends Method>(method: M, request: Request<M>, options: Options = {}) {
  const { every = 5, enabled = true, keep = false } = options;
  return useQuery({
    queryKey: [method, request],
    queryFn: ({ signal }) => call(method, request, signal),
    // What is forbidden is not asked for again and again: each refusal is a line in the audit log.
    refetchInterval: ({ state: { error } }) =>
      !(error instanceof ApiError && error.status === 403) && (every * 1000 || false),
    refetchOnWindowFocus: every > 0,
    staleTime: 1000,
    placeholderData: keep ? keepPreviousData : undefined,
    enabled,
  });
}

const HEARD_WITHIN_MS = 700;

/** Ask for everything again: at once, and when every node has heard of a change. */
export function refresh(): void {
  void queries.invalidateQueries();
  setTimeout(() => queries.invalidateQueries(), HEARD_WITHIN_MS);
}

export interface Session {
  user: string;
  needsLogin: boolean;
  cluster: string;
  node?: number;
  others?: { node: number; host: string; port: number }[];
}

/** Who looks. It costs the node next to nothing, and so it also tells soon that the node has fallen silent. */
export function useSession() {
  return useQuery({
    queryKey: ["session"],
    queryFn: ({ signal }) => post<Session>("session", {}, signal, 4000),
    refetchInterval: 4000,
    staleTime: 3000,
  });
}
