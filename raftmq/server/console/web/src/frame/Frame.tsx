// The layout around every page: the login form, the menu, and the banner that appears when the node is down.

import { useEffect, useRef } from "react";
import { Navigate, Outlet, ScrollRestoration, useLocation } from "react-router";
import { ApiError } from "../api/client";
import { type Session, useSession } from "../api/queries";
import { dismiss } from "../parts/Confirmation";
import { Failure } from "../parts/Loaded";
import { Toast } from "../parts/Toast";
import { clock } from "../text/numbers";
import { mayOpen } from "./access";
import { onKey } from "./keys";
import { Login } from "./Login";
import { Menu } from "./Menu";

export function Frame() {
  const { data: session, error, dataUpdatedAt } = useSession();
  const main = useRef<HTMLElement>(null);
  const { pathname } = useLocation();
  const page = pathname.split("/").slice(0, 3).join("/");
  useEffect(() => {
    document.addEventListener("keydown", onKey);
    return () => document.removeEventListener("keydown", onKey);
  }, []);
  // biome-ignore lint/correctness/useExhaustiveDependencies: reset the focus on each new page
  useEffect(() => main.current?.focus({ preventScroll: true }), [page]);
  if (!session) {
    return (
      <main className="centered">
        <Failure error={error} />
      </main>
    );
  }
  if (session.needsLogin) return <Login session={session} />;
  return (
    <div className="frame">
      <button type="button" className="skip" onClick={() => main.current?.focus()}>
        Skip to content
      </button>
      <Menu session={session} />
      <main id="main" tabIndex={-1} ref={main} onChange={dismiss}>
        {error && <NodeDownBanner session={session} error={error} since={dataUpdatedAt} />}
        <div className={error ? "page old" : "page"} key={page}>
          {session.account && !mayOpen(session, pathname) ? (
            <Navigate to={session.account.startPage} replace />
          ) : (
            <Outlet />
          )}
        </div>
        <Toast />
      </main>
      <ScrollRestoration />
    </div>
  );
}

function NodeDownBanner({ session, error, since }: { session: Session; error: Error; since: number }) {
  const { pathname, search } = useLocation();
  const address = (host: string, port: number) =>
    `${location.protocol}//${host.includes(":") ? `[${host}]` : host}:${port}/#${pathname}${search}`;
  return (
    <div className="node-down" role="alert">
      <b className="sentence">
        {error instanceof ApiError && error.status === 0
          ? `Node ${session.node}, which serves this page, is not responding.`
          : error.message}
      </b>
      <span>Showing data from {clock(since)}.</span>
      {session.others?.map(({ node, host, port }) => (
        <a key={node} href={address(host, port)}>
          Switch to node {node}
        </a>
      ))}
    </div>
  );
}
