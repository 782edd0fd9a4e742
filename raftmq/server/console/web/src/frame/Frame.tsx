// What is around every page: the login, the menu, and the word that this node has fallen silent.

import { useEffect, useRef } from "react";
import { Outlet, ScrollRestoration, useLocation } from "react-router";
import { type Session, useSession } from "../api/queries";
import { Failure } from "../parts/Loaded";
import { takeBack } from "../parts/Question";
import { Toast } from "../parts/Toast";
import { clock } from "../text/numbers";
import { onKey } from "./keys";
import { Login } from "./Login";
import { Menu } from "./Menu";

export function Frame() {
  const { data: session, error, dataUpdatedAt } = useSession();
  const main = useRef<HTMLElement>(null);
  const page = useLocation().pathname.split("/").slice(0, 3).join("/");
  useEffect(() => {
    document.addEventListener("keydown", onKey);
    return () => document.removeEventListener("keydown", onKey);
  }, []);
  // biome-ignore lint/correctness/useExhaustiveDependencies: keys and screen readers begin anew on each page
  useEffect(() => main.current?.focus({ preventScroll: true }), [page]);
  if (!session) {
    return (
      <main className="door">
        <Failure error={error} />
      </main>
    );
  }
  if (session.needsLogin) return <Login cluster={session.cluster} />;
  return (
    <div className="frame">
      <button type="button" className="skip" onClick={() => main.current?.focus()}>
        To the content
      </button>
      <Menu session={session} />
      <main id="main" tabIndex={-1} ref={main} onChange={takeBack}>
        {error && <Silence session={session} error={error} since={dataUpdatedAt} />}
        <div className={error ? "page old" : "page"} key={page}>
          <Outlet />
        </div>
        <Toast />
      </main>
      <ScrollRestoration />
    </div>
  );
}

function Silence({ session, error, since }: { session: Session; error: Error; since: number }) {
  const { pathname, search } = useLocation();
  const address = (host: string, port: number) =>
    `${location.protocol}//${host.includes(":") ? `[${host}]` : host}:${port}/#${pathname}${search}`;
  return (
    <div className="silence" role="alert">
      <b className="sentence">{error.message}</b>
      <span>What you see is as of {clock(since)}.</span>
      {session.others?.map(({ node, host, port }) => (
        <a key={node} href={address(host, port)}>
          Go on at node {node}
        </a>
      ))}
    </div>
  );
}
