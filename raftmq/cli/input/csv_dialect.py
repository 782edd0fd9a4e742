"""Detects the dialect of a CSV file from its first rows: the delimiter, title lines, and blanks after delimiters.

The delimiter is the character that splits the header and the following rows into the same columns. This matters because
commas also occur in text and numbers between tabs or semicolons, which misleads ``csv.Sniffer``. If several characters
qualify, the one that breaks up the least text wins. A file that is still ambiguous is rejected.

Rows are read only until the dialect is clear, so that a pipe's first row does not wait for later ones.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice

from raftmq.cli.input.line_splitter import RowError, format_names
from raftmq.common.frozen_dataclass import frozen

DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
"""The candidate delimiters, most likely first, with their names in messages."""
SEP_LINE = re.compile(r'"?sep=([^"\r\n])"?\r?\n', re.IGNORECASE)
"""The line that Excel writes above the header to name the delimiter."""

Head = Callable[[], Iterator[str]]
"""A function that returns the first lines of a file, and reads them only on demand."""


@frozen
class Layout:
    """The dialect of a CSV file."""

    delimiter: str = ","
    blanks: bool = False
    """Whether each delimiter is followed by a space that belongs to no field."""
    skipped: int = 0
    """The number of lines above the header."""


@frozen
class _Row:
    """A CSV row."""

    lines: range
    """The zero-based numbers of its lines."""
    fields: list[str]

    @property
    def is_title(self) -> bool:
        """Whether the row looks like a title, because exactly one of its fields contains text."""
        return sum(bool(field.strip()) for field in self.fields) == 1

    def fits(self, header: _Row) -> bool:
        """Return whether the row has one field per column, ignoring trailing empty fields."""
        return len(self.fields) >= len(header.fields) and not any(self.fields[len(header.fields) :])

    def has_key(self, key: str | None) -> bool:
        """Return whether the row, as a header, has the key column. Any header does if there is no key."""
        return key is None or find(self.fields, key) is not None

    def error(self, message: str) -> RowError:
        return RowError(message, self.lines.start + 1)


def detect_layout(head: Head, key: str | None, delimiter: str | None) -> Layout:
    """Detect a file's layout from its first lines. Raises RowError."""
    start = 0
    if mark := SEP_LINE.fullmatch(next(head(), "")):
        start = 1
        delimiter = delimiter or mark[1]
    candidates = [delimiter] if delimiter else list(DELIMITERS)
    if key is not None:
        start = _find_header(head, start, candidates, key)
    layouts = [_layout_from_header(head, start, candidate) for candidate in candidates]
    layout = _confirm_blanks(head, _choose_by_column_count(head, layouts, key))
    if header := next(_parse_rows(head, layout), None):
        _check_header(header, key)
    return layout


def delimiter_name(delimiter: str) -> str:
    return DELIMITERS.get(delimiter, repr(delimiter))


def _parse_rows(head: Head, layout: Layout) -> Iterator[_Row]:
    """Yield the non-empty rows, stopping at the first that is incomplete or invalid in this layout."""
    start = layout.skipped
    lines = islice(head(), start, None)
    reader = csv.reader(lines, strict=True, delimiter=layout.delimiter, skipinitialspace=layout.blanks)
    with suppress(csv.Error):
        for fields in reader:
            end = layout.skipped + reader.line_num
            if any(field.strip() for field in fields):
                yield _Row(range(start, end), fields)
            start = end


# -- the header --------------------------------------------------------------------------------------------------------


def find(names: Sequence[str], key: str) -> str | None:
    """Return the CSV column name that matches `key`, or None if there is no unique match.

    If no name matches exactly, surrounding spaces are ignored, and then case.
    """
    if key in names:
        return key
    for fold in (str.strip, lambda name: name.strip().casefold()):
        alike = [name for name in names if fold(name) == fold(key)]
        if alike:
            return alike[0] if len(alike) == 1 else None
    return None


def missing_column_error(key: str, names: Sequence[str], line: int | None = None) -> RowError:
    return RowError(f"there is no column '{key}' among {format_names(names)}", line)


def _find_header(head: Head, start: int, candidates: Sequence[str], key: str) -> int:
    """Return the line of the first row with a column named `key`. Raises RowError if a row above it is no title."""
    line = start
    while rows := _parse_next_row(head, line, candidates):
        for row in rows:
            if row.has_key(key) and (line == start or len(row.fields) > 1):
                return row.lines.start
        widest = max(rows, key=lambda row: len(row.fields))
        if not widest.is_title:
            _check_header(widest, key)
        line = widest.lines.stop
    return start


def _parse_next_row(head: Head, start: int, candidates: Sequence[str]) -> list[_Row]:
    """Return the first non-empty row at or after the line `start`, as each candidate delimiter splits it."""
    layouts = (_layout_from_header(head, start, candidate) for candidate in candidates)
    rows = [row for layout in layouts if (row := next(_parse_rows(head, layout), None))]
    return [row for row in rows if row.lines.start == min(other.lines.start for other in rows)]


def _check_header(row: _Row, key: str | None) -> None:
    """Raise RowError if the row lacks the key column or, without a key, may be a title instead of the header."""
    if key is not None and not row.has_key(key):
        raise missing_column_error(key, [name.strip() for name in row.fields], row.lines.start + 1)
    if key is None and row.is_title and len(row.fields) > 2:
        raise row.error(describe_possible_title("".join(row.fields).strip()))


def describe_possible_title(name: str) -> str:
    return (
        f"the header has only one column, {name[:60]!r}; if that is a title above the header, remove it or name "
        "a column with --key"
    )


# -- the delimiter -----------------------------------------------------------------------------------------------------


def _choose_by_column_count(head: Head, layouts: Sequence[Layout], key: str | None) -> Layout:
    """Choose the layout that gives the header and the rows below it the same number of columns. Raises RowError."""
    plain = layouts[0]
    tables = {layout: _parse_rows(head, layout) for layout in layouts}
    headers = {layout: row for layout in layouts if (row := next(tables[layout], None)) and len(row.fields) > 1}
    fitting = list(headers)
    if fitting in ([], [plain]):
        return plain
    is_first_row = True
    while rows := {layout: row for layout in fitting if (row := next(tables[layout], None))}:
        best = max(fitting, key=lambda one: (headers[one].has_key(key), one == plain, len(headers[one].fields)))
        fitting = [layout for layout in fitting if layout not in rows or rows[layout].fits(headers[layout])]
        if len(fitting) == 1:
            return fitting[0]
        if not fitting and (best == plain or not is_first_row):
            return best  # the parser reports the row
        if not fitting and len(rows[best].fields) > 1:
            raise rows[best].error(
                f"found {len(rows[best].fields)} fields separated by {delimiter_name(best.delimiter)}, but the header "
                f"has {len(headers[best].fields)}; if the file uses another delimiter, set it with --delimiter"
            )
        is_first_row = False
    return _choose_by_score(head, fitting, key) if fitting else plain  # a single column's name may have a delimiter


def _choose_by_score(head: Head, layouts: Sequence[Layout], key: str | None) -> Layout:
    """Choose the most likely of the layouts that fit. Raises RowError on a tie."""
    scores = {layout: _wrong_delimiter_score(head, _confirm_blanks(head, layout), key) for layout in layouts}
    best = {layout.delimiter: layout for layout in layouts if scores[layout] == min(scores.values())}
    if "\t" in best:  # tabs in text would not line up in every row
        return best["\t"]
    if len(best) > 1:
        names = " or ".join(map(delimiter_name, best))
        raise next(_parse_rows(head, layouts[0])).error(f"the delimiter could be {names}: choose one with --delimiter")
    return best.popitem()[1]


def _wrong_delimiter_score(head: Head, layout: Layout, key: str | None) -> tuple[float, float, bool]:
    """Score how likely it is that a layout has the wrong delimiter. A higher score is more suspicious.

    The score is the share of fields with unbalanced brackets, then the share that begin with a space, as words do after
    a comma, and then whether the key column is missing.
    """
    rows = list(_parse_rows(head, layout))
    if not rows or len(rows[0].fields) < 2:  # the header needs `blanks`, which the rows contradict
        return 1, 1, True
    fields = [field for row in rows for field in row.fields]
    behind = [field for row in rows for field in row.fields[1:]]
    halves = sum(any(field.count(left) != field.count(right) for left, right in ("()", "[]", "{}")) for field in fields)
    spaced = sum(layout.blanks or field.startswith(" ") for field in behind)
    return halves / len(fields), spaced / len(behind), not rows[0].has_key(key)


# -- spaces after delimiters -------------------------------------------------------------------------------------------


def _layout_from_header(head: Head, start: int, delimiter: str) -> Layout:
    """Return the layout of a file whose header is its first non-empty row at or after the line `start`."""
    header = next(_parse_rows(head, Layout(delimiter, True, start)), None)
    text = "".join(islice(head(), header.lines.start, header.lines.stop)) if header else ""
    return Layout(delimiter, all(_padding_flags(text, delimiter) or [False]), start)


def _confirm_blanks(head: Head, layout: Layout) -> Layout:
    """Keep `blanks` only if the first row is padded like the header. Otherwise the spaces belong to the names."""
    if not layout.blanks:
        return layout
    header = next(_parse_rows(head, layout))
    for line in islice(head(), header.lines.stop, None):
        if flags := _padding_flags(line, layout.delimiter):
            return replace(layout, blanks=all(flags))
    return replace(layout, blanks=len(header.lines) > 1)  # a name that spans lines may be quoted after its space


def _padding_flags(line: str, delimiter: str) -> list[bool]:
    """Return whether a space precedes each field after a delimiter, as in ``a, b, c``.

    Empty fields, and quoted fields without a space, are no evidence and are left out.
    """
    escaped = re.escape(delimiter)
    fields = re.findall(rf'{escaped}( ?)("(?:[^"]|"")*"?|[^{escaped}\r\n]*)', delimiter + line)[1:]
    return [bool(space) for space, text in fields if text and (space or not text.startswith('"'))]
