// Queries that are polled while their page is visible, and refetched after every change.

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
  // A local cluster is reachable even if the browser is offline.
  defaultOptions: {
    queries: { retry: false, networkMode: "always", gcTime: 180_000 },
    mutations: { networkMode: "always" },
  },
});

interface Options {
  /** The polling interval in seconds, or 0 to fetch once. */
  every?: number;
  enabled?: boolean;
  /** Keep showing the previous response while the next one loads, as paginated lists do. */
  keep?: boolean;
}

export function useApi<M extends Method>(method: M, request: Request<M>, options: Options = {}) {
  const { every = 5, enabled = true, keep = false } = options;
  return useQuery({
    queryKey: [method, request],
    queryFn: ({ signal }) => call(method, request, signal),
    // Stop polling after a permission error, because each one is written to the audit log. See `fetchSession`.
    refetchInterval: ({ state: { error } }) =>
      !(error instanceof ApiError && error.status === 403) && (every * 1000 || false),
    refetchOnWindowFocus: every > 0,
    staleTime: 1000,
    placeholderData: keep ? keepPreviousData : undefined,
    enabled,
  });
}

const PROPAGATION_MS = 700;

/** Refetch all queries now, and again once a change has reached every node. */
export function refresh(): void {
  void queries.invalidateQueries();
  setTimeout(() => queries.invalidateQueries(), PROPAGATION_MS);
}

/** A role that the members of one of the provider's groups have, as in cluster.yml. */
export interface Grant {
  members_of: string;
  role: string;
  topics: string[];
  groups: string[];
  exchanges: string[];
}

export interface Account {
  isAdministrator: boolean;
  /** Whether no ACL allows this user to change anything. */
  isReadOnly?: boolean;
  /** A number that changes with the user's ACLs. */
  rulesDigest?: number;
  grants: Grant[];
  /** The first page that has something for this user. It is "/" if they may describe the cluster. */
  startPage: string;
  /** Whom to ask for access, or "". */
  contact: string;
}

export interface Session {
  user: string;
  needsLogin: boolean;
  /** Why the previous session has ended, unless the user has logged out. */
  endReason?: string;
  cluster: string;
  /** The OpenID providers. A node of an earlier release omits them. */
  providers?: { issuer: string; name: string }[];
  /** This is absent if ACLs are not enforced. */
  account?: Account | null;
  node?: number;
  others?: { node: number; host: string; port: number }[];
}

/** The node gives this only once, and that may be in response to a query that a newer one has replaced. */
let reasonFromNode: string | undefined;

async function fetchSession(): Promise<Session> {
  const before = queries.getQueryData<Session>(["session"]);
  const session = await post<Session>("session", {}, undefined, 4000);
  reasonFromNode = session.needsLogin ? (session.endReason ?? reasonFromNode) : undefined;
  if (before?.account && session.account && before.account.rulesDigest !== session.account.rulesDigest) {
    void queries.invalidateQueries({ predicate: ({ queryKey }) => queryKey[0] !== "session" });
  }
  if (!session.needsLogin) return session;
  // A browser does not send an expired cookie, so the node cannot tell that the session has expired.
  const earlier =
    before?.needsLogin === false
      ? "the session has ended: it has expired, or you have logged out in another tab"
      : before?.endReason;
  return { ...session, endReason: reasonFromNode ?? earlier };
}

export const useIsReadOnly = () => Boolean(useSession().data?.account?.isReadOnly);

/** Return the current user. This request is cheap, so it also serves to detect that the node is down. */
export function useSession() {
  return useQuery({
    queryKey: ["session"],
    queryFn: fetchSession,
    refetchInterval: 4000,
    staleTime: 3000,
  });
}
