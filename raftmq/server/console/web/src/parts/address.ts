// What a page shows stands in its address: back, reload and a copied link bring it back.

import { useLocation, useNavigate } from "react-router";

type Changes = Record<string, string | number | undefined>;

export function useAddress() {
  const { pathname, search } = useLocation();
  const navigate = useNavigate();
  const given = new URLSearchParams(search);
  /** This address, with other values; undefined takes one out. */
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
