// The navigation menu, with the search field and the current user.

import { useMutation } from "@tanstack/react-query";
import { useState } from "react";
import { Link, NavLink } from "react-router";
import { post } from "../api/client";
import { queries, type Session, useApi } from "../api/queries";
import { mayOpen } from "./access";
import { Find } from "./Find";
import { loginFailure, setLoggedOut, setLoginDetails } from "./openid";
import { setTheme, useScheme } from "./theme";

const PAGES = [
  ["/", "Overview", "M3 12h4l3-8 4 16 3-8h4"],
  ["/topics", "Topics", "M4 6h16M4 12h16M4 18h10"],
  [
    "/groups",
    "Consumer groups",
    "M9 11a3.5 3.5 0 1 0 0-7 3.5 3.5 0 0 0 0 7M2.5 20a6.5 6.5 0 0 1 13 0M16 4.5a3.5 3.5 0 0 1 0 6M18.5 14.5a6.5 6.5 0 0 1 3 5.5",
  ],
  ["/queues", "Queues", "M3 13l3-8h12l3 8v6H3zM3 13h5l1 3h6l1-3h5"],
  ["/exchanges", "Exchanges", "M3 12h7l5-6h6M10 12l5 6h6M18 3l3 3-3 3M18 15l3 3-3 3"],
  ["/connections", "Connections", "M9 3v5M15 3v5M6 8h12v3a6 6 0 0 1-12 0zM12 17v4"],
  ["/transactions", "Transactions", "M8 4H5v16h3M16 4h3v16h-3M9 12l2 2 4-4"],
  ["/operations", "Operations", "M4 8h15M16 5l3 3-3 3M20 16H5M8 13l-3 3 3 3"],
  ["/access", "Users and ACLs", "M6 11h12v9H6zM8.5 11V8a3.5 3.5 0 0 1 7 0v3"],
] as const;

/** End the session. Throws if the browser may still be logged in. */
async function logOut(): Promise<void> {
  setLoggedOut(true);
  try {
    await post("logout", {});
  } catch (error) {
    // The node may have deleted the cookie although it could not revoke the session.
    const session = await post<Session>("session", {}, undefined, 4000).catch(() => undefined);
    if (!session?.needsLogin) throw error;
    loginFailure.set(error as Error);
  }
  setLoginDetails(null);
  await queries.resetQueries();
}

export function Menu({ session }: { session: Session }) {
  const [isOpen, setOpen] = useState(false);
  const { data, error } = useApi("Monitoring.ListConcerns", {}, { every: 30, enabled: mayOpen(session, "/") });
  const alerts = error ? undefined : data;
  const other = useScheme() === "dark" ? "light" : "dark";
  const logout = useMutation({ mutationFn: logOut });
  return (
    <header className={isOpen ? "menu open" : "menu"}>
      <Link className="brand" to="/">
        <b>raftmq</b> <span>{session.cluster}</span>
      </Link>
      <Find />
      <button type="button" className="toggle" aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
        Menu
      </button>
      <nav aria-label="Pages">
        {PAGES.filter(([to]) => mayOpen(session, to)).map(([to, name, icon]) => (
          <NavLink key={to} to={to} end={to === "/"} onClick={() => setOpen(false)}>
            <svg viewBox="0 0 24 24" aria-hidden="true">
              <path d={icon} />
            </svg>
            {name}
            {to === "/" && alerts && alerts.total > 0 && (
              <b className={alerts.concerns[0]?.urgency === "URGENCY_NOW" ? "bad" : "warn"}>{alerts.total}</b>
            )}
          </NavLink>
        ))}
      </nav>
      <div className="who">
        <span>
          {session.user && (
            <>
              <Link to="/account" onClick={() => setOpen(false)}>
                {session.user}
              </Link>{" "}
              on{" "}
            </>
          )}
          node {session.node}
        </span>
        {session.account?.isReadOnly && <span>Read-only access</span>}
        <button type="button" className="link" onClick={() => setTheme(other)}>
          {other === "dark" ? "Dark" : "Light"} theme
        </button>
        {session.user && (
          <button type="button" className="link" onClick={() => logout.mutate()}>
            Log out
          </button>
        )}
      </div>
      {logout.error && (
        <p className="failure" role="alert">
          You are still logged in, because the logout failed. Try again when the node responds.
        </p>
      )}
    </header>
  );
}
