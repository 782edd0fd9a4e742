// The state of a page is kept in its URL, so that the back button, reloading and copied links restore it.

import { useLocation, useNavigate } from "react-router";

type Changes = Record<string, string | number | undefined>;

export function useUrl() {
  const { pathname, search } = useLocation();
  const navigate = useNavigate();
  const given = new URLSearchParams(search);
  /** Return the current URL with changed parameters. A value of undefined removes one. */
  const changed = (changes: Changes) => {
    const next = new URLSearchParams(search);
    for (const [name, value] of Object.entries(changes)) {
      if (value === undefined) next.delete(name);
      else next.set(name, String(value));
    }
    return next.size ? `${pathname}?${next}` : pathname;
  };
  return {
    search,
    get: (name: string) => given.get(name) ?? undefined,
    changed,
    set: (changes: Changes) => {
      void navigate(changed(changes), { replace: true, preventScrollReset: true, flushSync: true });
    },
  };
}
