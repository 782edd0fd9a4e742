"""Detects the dialect of a CSV file from its first rows: the delimiter, title lines, and blanks after delimiters.

The delimiter is the character that splits the header and the following rows into the same columns. This matters because
commas also occur in text and numbers between tabs or semicolons. If several characters qualify, the one that breaks up
the least text wins (see `_wrong_delimiter_score`). A file that is still ambiguous is rejected.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from raftmq.cli.input.line_splitter import RowError, format_names
from raftmq.common.frozen_dataclass import frozen

DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
"""The candidate delimiters, most likely first, with their names in messages."""
SEP_LINE = re.compile(r'"?sep=(.)"?\r?\n', re.IGNORECASE)
"""The line that Excel writes above the header to name the delimiter."""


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
    """A CSV row with its zero-based line number."""

    line: int
    fields: list[str]

    @property
    def is_title(self) -> bool:
        """Whether the row looks like a title, because exactly one of its fields contains text."""
        return sum(bool(field.strip()) for field in self.fields) == 1


_Tables = Mapping[str, Sequence[_Row]]
"""The first rows of a file, as split by each candidate delimiter."""


def detect_layout(lines: Sequence[str], key: str | None, delimiter: str | None, *, final: bool) -> Layout | None:
    """Detect a file's layout from its first lines, or return None if more lines are needed. Raises RowError."""
    above = 0
    if mark := SEP_LINE.fullmatch(lines[0]):
        above, delimiter = 1, delimiter or mark[1]
    if len(lines) == above:
        return None
    blanks = {
        candidate: _has_space_after_delimiter(lines[above:], candidate)
        for candidate in ([delimiter] if delimiter else DELIMITERS)
    }
    tables: _Tables = {
        candidate: _parse_complete_rows(lines, candidate, above, blanks=bool(blanks[candidate])) for candidate in blanks
    }
    if not final and any(
        not rows and _is_multiline_header(lines[above], candidate) for candidate, rows in tables.items()
    ):
        return None
    header = above
    if key is not None:
        header_line = _count_title_lines(tables, key, final=final)
        if header_line is None:
            return None
        header = header_line
        tables = {candidate: [row for row in rows if row.line >= header] for candidate, rows in tables.items()}
    chosen = _choose_by_column_count(tables, lambda among: _likeliest_delimiter(among, blanks, key), final=final)
    if chosen is None or (blanks[chosen] is None and not final):
        return None
    rows = tables[chosen]
    if key is None:
        _reject_title_row(rows)
    elif rows and find(rows[0].fields, key) is None:
        raise missing_column_error(key, [name.strip() for name in rows[0].fields], rows[0].line + 1)
    return Layout(chosen, bool(blanks[chosen]), header)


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


def _count_title_lines(tables: _Tables, key: str, *, final: bool) -> int | None:
    """Return the number of title lines above the CSV header, which is recognized by having a column named `key`.

    Returns None if more lines are needed, and raises RowError if there is no such column.
    """
    for rows in tables.values():
        if (at := _find_header_row(rows, key)) is not None:
            return rows[at].line
    widest = max(tables.values(), key=lambda rows: max((len(row.fields) for row in rows), default=0))
    if (no_title := next((row for row in widest if not row.is_title), None)) or (final and widest):
        row = no_title or widest[0]
        raise missing_column_error(key, [name.strip() for name in row.fields], row.line + 1)
    return 0 if final else None


def _find_header_row(rows: Sequence[_Row], key: str) -> int | None:
    for at, row in enumerate(rows):
        if find(row.fields, key) is not None and (at == 0 or len(row.fields) > 1):
            return at
        if not row.is_title:
            return None
    return None


def _reject_title_row(rows: Sequence[_Row]) -> None:
    """Raise RowError if the first CSV row has three or more fields and only one is non-empty, since it may be a
    title instead of the header.
    """
    if rows and rows[0].is_title and len(rows[0].fields) > 2:
        title = "".join(rows[0].fields).strip()
        raise RowError(
            f"the header has only one column, {title[:60]!r}; if this line is a title above the header, remove it or "
            "name a column with --key",
            rows[0].line + 1,
        )


# -- the delimiter -----------------------------------------------------------------------------------------------------


def _choose_by_column_count(tables: _Tables, choose: Callable[[_Tables], str], *, final: bool) -> str | None:
    """Choose the CSV delimiter that gives the header and the rows below it the same number of columns.

    If several do, `choose` picks one. Returns None if more lines are needed. Raises RowError.
    """
    plain = next(iter(tables))
    several = [candidate for candidate, rows in tables.items() if rows and len(rows[0].fields) > 1]
    if not several:
        return plain if tables[plain] or final else None
    if several == [plain]:
        return plain
    if not final and any(len(tables[candidate]) == 1 for candidate in several):
        return None
    alike = [
        candidate
        for candidate in several
        if all(_matches_column_count(row, tables[candidate][0]) for row in tables[candidate][1:])
    ]
    if len(alike) > 1:
        return choose({candidate: tables[candidate] for candidate in alike}) if final else None
    if alike:
        return alike[0]
    return _choose_by_matching_rows(tables, several, plain)


def _is_multiline_header(first: str, delimiter: str) -> bool:
    """Return whether the first line ends inside a quoted column name."""
    try:
        next(csv.reader(feed_lines([first]), strict=True, delimiter=delimiter))
    except IncompleteRow:
        return True
    except csv.Error:
        pass
    return False


def _matches_column_count(row: _Row, header: _Row) -> bool:
    """Return whether the row has one field per column, ignoring trailing empty fields."""
    return len(row.fields) >= len(header.fields) and not any(row.fields[len(header.fields) :])


def _choose_by_matching_rows(tables: _Tables, several: Sequence[str], plain: str) -> str:
    """Return the delimiter for which the most rows have as many fields as the header. Raises RowError if none fits."""
    fitting = {
        candidate: sum(_matches_column_count(row, tables[candidate][0]) for row in tables[candidate][1:])
        for candidate in several
    }
    best = max(
        several, key=lambda candidate: (fitting[candidate], candidate == plain, len(tables[candidate][0].fields))
    )
    header, *rows = tables[best]
    if fitting[best] or best == plain:
        return best
    if len(rows[0].fields) > 1:
        raise RowError(
            f"found {len(rows[0].fields)} fields separated by {delimiter_name(best)}, but the header has "
            f"{len(header.fields)}; if the file uses another delimiter, set it with --delimiter",
            rows[0].line + 1,
        )
    return plain  # a single column, whose name has a delimiter in it


def _likeliest_delimiter(tables: _Tables, blanks: Mapping[str, bool | None], key: str | None) -> str:
    """Choose the most likely of several delimiters that fit. Raises RowError on a tie."""
    torn = {
        candidate: (
            *_wrong_delimiter_score(rows, has_blanks=bool(blanks[candidate])),
            key is not None and find(rows[0].fields, key) is None,
        )
        for candidate, rows in tables.items()
    }
    best = [candidate for candidate in tables if torn[candidate] == min(torn.values())]
    if len(best) == 1 or "\t" in best:  # tabs in text would not line up in every row
        return best[0] if len(best) == 1 else "\t"
    first = next(iter(tables.values()))[0]
    raise RowError(
        f"the delimiter could be {' or '.join(map(delimiter_name, best))}: choose one with --delimiter", first.line + 1
    )


def _wrong_delimiter_score(rows: Sequence[_Row], *, has_blanks: bool) -> tuple[float, float]:
    """Score how likely it is that `rows` were split with the wrong CSV delimiter. A higher score is more suspicious.

    The score is the share of fields with unbalanced brackets, and the share that begin with a space, as words do after
    a comma. `has_blanks` means that all fields began with one, and that it was stripped from `rows`.
    """
    fields = [field for row in rows for field in row.fields]
    behind = [field for row in rows for field in row.fields[1:]]
    halves = sum(any(field.count(left) != field.count(right) for left, right in ("()", "[]", "{}")) for field in fields)
    spaced = len(behind) if has_blanks else sum(field.startswith(" ") for field in behind)
    return halves / len(fields), spaced / len(behind)


def delimiter_name(delimiter: str) -> str:
    return DELIMITERS.get(delimiter, repr(delimiter))


# -- rows --------------------------------------------------------------------------------------------------------------


def _has_space_after_delimiter(lines: Sequence[str], delimiter: str) -> bool | None:
    """Return whether the CSV file has a padding space after each delimiter, as in ``a, b, c``.

    If only the header's names begin with spaces, those belong to the names. Returns None if more lines are needed to
    decide.
    """
    behind = re.compile(rf'{re.escape(delimiter)}( ?)("(?:[^"]|"")*"?|[^{re.escape(delimiter)}\r\n]*)')
    is_header = True
    for line in lines:
        field_starts = [(bool(blank), text) for blank, text in behind.findall(line)]
        blank_flags = [
            has_blank for has_blank, text in field_starts if text and (has_blank or not text.startswith('"'))
        ]
        if field_starts and is_header and not (blank_flags and all(blank_flags)):
            return False
        if not is_header and blank_flags:
            return all(blank_flags)
        is_header = is_header and not field_starts
    return False if is_header else None


class IncompleteRow(Exception):
    """The last line ends within a quoted field."""


def feed_lines(lines: Iterable[str]) -> Iterator[str]:
    """Yield `lines` to a ``csv`` reader, and raise IncompleteRow if it reads past them inside a quoted field."""
    yield from lines
    raise IncompleteRow


def _parse_complete_rows(lines: Sequence[str], delimiter: str, above: int, *, blanks: bool) -> list[_Row]:
    """Parse the non-empty rows, stopping at the first that is incomplete or invalid with this delimiter."""
    rows = []
    reader = csv.reader(feed_lines(lines[above:]), strict=True, delimiter=delimiter, skipinitialspace=blanks)
    at = above
    try:
        for fields in reader:
            if any(field.strip() for field in fields):
                rows.append(_Row(at, fields))
            at = above + reader.line_num
    except IncompleteRow, csv.Error:
        pass
    return rows
