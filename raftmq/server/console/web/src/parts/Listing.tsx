// Lists that the node filters, sorts and cuts into pages, as the address says.

import type { SortingState } from "@tanstack/react-table";
import { Link } from "react-router";
import { number } from "../text/numbers";
import { useAddress } from "./address";

const LIMIT = 50;

/** `usual`: the field that it is sorted by unless somebody says otherwise; with "-" before it, descending. */
export function useListing(usual: string) {
  const address = useAddress();
  const sort = address.get("sort") ?? usual;
  const [sortBy, descending] = [sort.replace(/^-/, ""), sort.startsWith("-")];
  const skip = Number(address.get("skip")) || 0;
  return {
    request: { nameContains: address.get("name") ?? "", sortBy, descending, skip, limit: LIMIT },
    sorted: {
      by: [{ id: sortBy, desc: descending }],
      set: ([first]: SortingState) =>
        address.set({ sort: first && (first.desc ? "-" : "") + first.id, skip: undefined }),
    },
  };
}

export function Pager({ total }: { total: number }) {
  const address = useAddress();
  const skip = Number(address.get("skip")) || 0;
  if (total <= LIMIT && !skip) return null;
  const page = (text: string, first: number) => (
    <Link className="button" to={address.changed({ skip: first > 0 ? first : undefined })}>
      {text}
    </Link>
  );
  return (
    <nav className="actions" aria-label="Pages of the list">
      <span className="soft">
        {number(Math.min(total, skip + 1))}–{number(Math.min(total, skip + LIMIT))} of {number(total)}
      </span>
      {skip > 0 && page("Previous", skip - LIMIT)}
      {skip + LIMIT < total && page("Next", skip + LIMIT)}
    </nav>
  );
}
