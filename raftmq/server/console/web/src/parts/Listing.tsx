// Lists that the node filters, sorts and paginates according to the URL's parameters.

import type { SortingState } from "@tanstack/react-table";
import { Link } from "react-router";
import { number } from "../text/numbers";
import { useUrl } from "./url";

const LIMIT = 50;

/** `defaultSort` is the field to sort by. A leading "-" means descending order. */
export function useListing(defaultSort: string) {
  const url = useUrl();
  const sort = url.get("sort") ?? defaultSort;
  const [sortBy, descending] = [sort.replace(/^-/, ""), sort.startsWith("-")];
  const skip = Number(url.get("skip")) || 0;
  return {
    request: { nameContains: url.get("name") ?? "", sortBy, descending, skip, limit: LIMIT },
    sorted: {
      by: [{ id: sortBy, desc: descending }],
      set: ([first]: SortingState) => url.set({ sort: first && (first.desc ? "-" : "") + first.id, skip: undefined }),
    },
  };
}

export function Pager({ total }: { total: number }) {
  const url = useUrl();
  const skip = Number(url.get("skip")) || 0;
  if (total <= LIMIT && !skip) return null;
  const page = (text: string, first: number) => (
    <Link className="button" to={url.changed({ skip: first > 0 ? first : undefined })}>
      {text}
    </Link>
  );
  return (
    <nav className="actions" aria-label="Pagination">
      <span className="soft">
        {number(Math.min(total, skip + 1))}–{number(Math.min(total, skip + LIMIT))} of {number(total)}
      </span>
      {skip > 0 && page("Previous", skip - LIMIT)}
      {skip + LIMIT < total && page("Next", skip + LIMIT)}
    </nav>
  );
}
