// A table whose rows can be sorted and opened.

import {
  createSortedRowModel,
  type RowData,
  rowSortingFeature,
  type SortingState,
  sortFn_alphanumeric,
  sortFn_text,
  tableFeatures,
  useTable,
} from "@tanstack/react-table";
import { type MouseEvent, type ReactNode, useMemo, useState } from "react";
import { Link } from "react-router";

export interface Column<Row> {
  name: string;
  cell: (row: Row) => ReactNode;
  /** The field that the node sorts by, or a function that returns a row's sort key. */
  sort?: string | ((row: Row) => string | number);
  /**
   * CSS classes: `n` for numbers, `fill` for the remaining width, `cut` for a limited width, `wide`, `laptop` and
   * `wider` to hide it where space is short. Text in `fill` and `cut` wraps, unless it is `mono`.
   */
  className?: string;
}

interface Props<Row> {
  label: string;
  columns: Column<Row>[];
  rows: Row[];
  id: (row: Row) => string;
  /** Returns the URL of a row. Its first cell becomes the link. */
  to?: (row: Row) => string;
  /** The id of the row that is open in the side panel, or null if none is. */
  open?: string | null;
  /** The sort state, if the node sorts the rows. */
  sorted?: { by: SortingState; set: (by: SortingState) => void };
}

const features = tableFeatures({
  rowSortingFeature,
  sortedRowModel: createSortedRowModel(),
  sortFns: { alphanumeric: sortFn_alphanumeric, text: sortFn_text },
});

function follow(event: MouseEvent<HTMLElement>) {
  const isOnControl = event.target instanceof Element && event.target.closest("a, button");
  if (isOnControl || !getSelection()?.isCollapsed) return;
  const link = event.currentTarget.querySelector<HTMLElement>("a.row");
  link?.focus({ preventScroll: true });
  link?.click();
}

export function Table<Row extends RowData>({ label, columns, rows, id, to, open, sorted }: Props<Row>) {
  const [own, setOwn] = useState<SortingState>([]);
  const sorting = sorted?.by ?? own;
  const definitions = useMemo(
    () =>
      columns.map(({ name, sort, className }) => ({
        id: typeof sort === "string" ? sort : name,
        accessorFn: typeof sort === "function" ? sort : () => 0,
        enableSorting: sort !== undefined,
        sortDescFirst: className?.split(" ").includes("n") ?? false,
      })),
    [columns],
  );
  const table = useTable({
    features,
    data: rows,
    columns: definitions,
    state: { sorting },
    onSortingChange: (next) => (sorted?.set ?? setOwn)(typeof next === "function" ? next(sorting) : next),
    manualSorting: sorted !== undefined,
    enableSortingRemoval: false,
    autoResetAll: false,
    getRowId: id,
  });
  const shown = table.getRowModel().rows;
  const tabStop = shown.find((row) => row.id === open) ?? shown[0]; // the arrow keys reach the other rows
  return (
    <table aria-label={label}>
      <thead>
        <tr>
          {table.getAllColumns().map((column, place) => {
            const order = column.getIsSorted();
            const { name, className } = columns[place] as Column<Row>;
            return (
              <th key={column.id} scope="col" className={className} aria-sort={order ? `${order}ending` : undefined}>
                {column.getCanSort() ? (
                  <button type="button" onClick={column.getToggleSortingHandler()}>
                    {name}
                  </button>
                ) : (
                  name
                )}
              </th>
            );
          })}
        </tr>
      </thead>
      <tbody>
        {shown.map((row) => (
          <tr key={row.id} className={to && "pick"} aria-current={row.id === open || undefined} onClick={to && follow}>
            {columns.map(({ name, cell, className }, place) => (
              <td key={name} className={className}>
                {to && !place ? (
                  <Link
                    className="row"
                    to={to(row.original)}
                    tabIndex={row === tabStop ? 0 : -1}
                    preventScrollReset={open !== undefined}
                    replace={Boolean(open)}
                  >
                    {cell(row.original)}
                  </Link>
                ) : (
                  cell(row.original)
                )}
              </td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  );
}
