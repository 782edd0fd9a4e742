"""Prints results to stdout, and progress, errors and hints to stderr."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from typing import IO, Any

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.markup import escape
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

UNLIMITED = 1_000_000
"""A terminal width at which nothing is wrapped."""


class _Console(Console):
    def on_broken_pipe(self) -> None:
        """Discard further output after a broken pipe, and let the command finish with its normal exit code.

        A reader that exits early (`| head`) must not stop a node, or make an intact disk appear damaged.
        """
        discard_output(self.file)


# Without a terminal, nothing is wrapped or truncated, so that grep works. `:x:` in a key must not become an emoji.
console = _Console(highlight=False, emoji=False, width=None if sys.stdout.isatty() else UNLIMITED)
notices = _Console(stderr=True, highlight=False, emoji=False)


def discard_output(stream: IO[Any]) -> None:
    """Redirect a stream whose pipe is broken to /dev/null, so that flushing it at exit does not fail again."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, stream.fileno())
    os.close(nowhere)


def print_error(message: str, hint: str = "") -> None:
    notices.print(f"[bold red]error:[/] {escape(message)}", soft_wrap=True)
    if hint:
        notices.print(f"[dim]{escape(hint)}[/]", soft_wrap=True)


def print_notice(message: str) -> None:
    notices.print(escape(message), soft_wrap=True)


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun, as in "1 record" or "1,200 records"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def size(count: int) -> str:
    """Format a number of bytes in GB (10^9 bytes), MB or kB, depending on its size."""
    unit, name = next(((unit, name) for unit, name in ((1e9, "GB"), (1e6, "MB")) if count >= unit), (1e3, "kB"))
    return f"{count / unit:,.1f} {name}"


def format_nodes(numbers: Iterable[int]) -> str:
    """Format node numbers for a message, as in "node 1" or "nodes 1, 2"."""
    ordered = sorted(numbers)
    return f"node{'' if len(ordered) == 1 else 's'} {', '.join(map(str, ordered))}"


def format_range(first: int, after: int) -> str:
    """Format the half-open range [first, after) as "3 .. 7", or as "none" if it is empty."""
    return "none" if first == after else f"{first} .. {after - 1}"


def show(renderable: RenderableType) -> None:
    console.print(renderable)


def stack_vertically(*renderables: RenderableType) -> RenderableType:
    return Group(*renderables)


def print_text(text: str) -> None:
    """Print plain text to standard output, without interpreting brackets as Rich markup."""
    console.print(text, markup=False)


def show_result(document: object, readable: RenderableType, *, as_json: bool) -> None:
    """Print a result as JSON or in readable form. Brackets in a string are not interpreted as Rich markup."""
    if as_json:
        show_json(document)
    else:
        console.print(readable, markup=not isinstance(readable, str))


def show_list[T](
    items: Sequence[T],
    columns: Sequence[str],
    row: Callable[[T], Sequence[object]],
    *,
    as_json: bool,
    nothing: str,
    document: Callable[[Any], object] = asdict,
) -> None:
    """Print the items as a table or as JSON. If there are none, the table is replaced by the notice `nothing`."""
    if as_json:
        show_json([document(item) for item in items])
    elif items:
        show(table("", columns, map(row, items)))
    else:
        print_notice(nothing)


def show_json(document: object) -> None:
    """Print a JSON document; indented for people, on one line for programs."""
    try:
        print(json.dumps(document, indent=2 if console.is_terminal else None, ensure_ascii=False), flush=True)
    except BrokenPipeError:
        console.on_broken_pipe()


def make_printable(text: str) -> str:
    """Replace line ends, which would split a row of a table, and characters that control the terminal."""
    return "".join(character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text)


def table(
    title: str, columns: Sequence[str], rows: Iterable[Sequence[object]], *, markup: bool = False
) -> RenderableType:
    """Build a table. Columns whose heading begins with ``#`` are aligned right.

    With `markup`, cells may have colours, and the caller must have escaped all untrusted text in them.
    """
    cells = [[str(cell) if markup else escape(make_printable(str(cell))) for cell in row] for row in rows]
    return _FittedTable(title, columns, cells)


class _FittedTable:
    """A table that fits the width of the terminal.

    If the table is too wide even with every word on its own line, the padding between columns is reduced. If it is
    still too wide, rows are printed as blocks of lines. That applies only to rows with a word longer than half the
    width if the other rows then fit, and otherwise to all rows.
    """

    def __init__(self, title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        self._title = title
        self._columns = columns
        self._rows = rows

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        if self._title:  # not as the grid's own title, which would be folded at the grid's width
            yield Text(self._title, "table.title")

        def width(renderable: RenderableType) -> int:
            return Measurement.get(console, options.update_width(UNLIMITED), renderable).minimum

        for is_tight in (False, True):
            grid = self._render_as_grid(self._rows, is_tight=is_tight)
            if width(grid) <= options.max_width:
                yield grid
                return
        is_long = [any(width(cell) > options.max_width // 2 for cell in row) for row in self._rows]
        short = [row for row, long in zip(self._rows, is_long, strict=True) if not long]
        grid = self._render_as_grid(short)
        if short and width(grid) <= options.max_width:
            yield grid
            yield Text()
            yield self._render_as_blocks([row for row, long in zip(self._rows, is_long, strict=True) if long])
        else:
            yield self._render_as_blocks(self._rows)

    def _render_as_grid(self, rows: Sequence[Sequence[str]], *, is_tight: bool = False) -> Table:
        grid = Table(header_style="bold", pad_edge=False, box=None, collapse_padding=is_tight)
        for column in self._columns:
            grid.add_column(column.removeprefix("#"), justify="right" if column.startswith("#") else "left")
        for row in rows:
            grid.add_row(*row)
        return grid

    def _render_as_blocks(self, rows: Sequence[Sequence[str]]) -> Table:
        blocks = Table(show_header=False, pad_edge=False, box=None)
        blocks.add_column(style="bold")
        blocks.add_column(overflow="fold")  # a name that is cut off cannot be copied
        for row in rows:
            for column, cell in zip(self._columns, row, strict=True):
                blocks.add_row(column.removeprefix("#"), cell)
            blocks.add_row()
        return blocks
