// A table whose rows can be sorted and opened.

import { getCoreRowModel, getSortedRowModel, type SortingState, useReactTable } from "@tanstack/react-table";
import { type MouseEvent, type ReactNode, useMemo, useState } from "react";
import { Link } from "react-router";

export interface Column<Row> {
  name: string;
  cell: (row: Row) => ReactNode;
  /** What it is sorted by: the field that the node sorts by, or a value of the row. */
  sort?: string | ((row: Row) => string | number);
  /** `n`: a number; `fill`: takes the room that is left; `wide`: left out where there is little room; `mono`, `cut`. */
  look?: string;
}

interface Props<Row> {
  label: string;
  columns: Column<Row>[];
  rows: Row[];
  id: (row: Row) => string;
  /** Where a row leads: its first cell is the link. */
  to?: (row: Row) => string;
  /** The id of the row that is open at the side; null: none is, but rows open there. */
  open?: string | null;
  /** Where the node sorts. */
  sorted?: { by: SortingState; set: (by: SortingState) => void };
}

function follow(event: MouseEvent<HTMLElement>) {
  const isOnControl = event.target instanceof Element && event.target.closest("a, button");
  if (isOnControl || !getSelection()?.isCollapsed) return;
  const link = event.currentTarget.querySelector<HTMLElement>("a.row");
  link?.focus({ preventScroll: true });
  link?.click();
}

export function Table<Row>({ label, columns, rows, id, to, open, sorted }: Props<Row>) {
  const [own, setOwn] = useState<SortingState>([]);
  const sorting = sorted?.by ?? own;
  const definitions = useMemo(
    () =>
      columns.map(({ name, sort, look }) => ({
        id: typeof sort === "string" ? sort : name,
        accessorFn: typeof sort === "function" ? sort : () => 0,
        enableSorting: sort !== undefined,
        sortDescFirst: look?.split(" ").includes("n") ?? false,
      })),
    [columns],
  );
  const table = useReactTable({
    data: rows,
    columns: definitions,
    state: { sorting },
    onSortingChange: (next) => (sorted?.set ?? setOwn)(typeof next === "function" ? next(sorting) : next),
    manualSorting: sorted !== undefined,
    enableSortingRemoval: false,
    autoResetAll: false,
    getRowId: id,
    getCoreRowModel: getCoreRowModel(),
    getSortedRowModel: getSortedRowModel(),
  });
  const shown = table.getRowModel().rows;
  const tabStop = shown.find((row) => row.id === open) ?? shown[0]; // arrow keys lead to the others
  return (
    <table aria-label={label}>
      <thead>
        <tr>
          {table.getAllColumns().map((column, place) => {
            const order = column.getIsSorted();
            const { name, look } = columns[place] as Column<Row>;
            return (
              <th key={column.id} scope="col" className={look} aria-sort={order ? `${order}ending` : undefined}>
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
            {columns.map(({ name, cell, look }, place) => (
              <td key={name} className={look}>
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
