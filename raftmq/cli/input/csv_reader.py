"""Parses CSV files, including spreadsheet exports and hand-written files.

`CsvTable` detects the delimiter, title lines and spaces after delimiters from the first rows, before it returns a
record (``csv_dialect.py``). An ambiguous file is rejected, or read as plain CSV (RFC 4180). The user gets a note
wherever the file is not read as plain CSV. With `exact`, every file is read as plain CSV.
"""

from __future__ import annotations

import csv
from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftmq.cli.input.csv_dialect import (
    SEP_LINE,
    IncompleteRow,
    Layout,
    delimiter_name,
    detect_layout,
    feed_lines,
    find,
    missing_column_error,
)
from raftmq.cli.input.csv_quoting import OFTEN_UNQUOTED, Quoting, detect_quoting
from raftmq.cli.input.line_splitter import Note, RowError, decode_line
from raftmq.cli.output import format_count

if TYPE_CHECKING:
    from _csv import Dialect

ROW_BYTES_MAX = 8 * 1024 * 1024
"""The maximum size of a row. It exceeds the largest record that any topic accepts."""
csv.field_size_limit(ROW_BYTES_MAX)

HEAD_LINES_MAX = 40
HEAD_CHARACTERS_MAX = 64 * 1024
"""The dialect is detected from at most this many lines and characters."""
_QUOTING_HINT = "; if quotes are ordinary characters in this file, use --quoting none"
_MARK = "\N{ZERO WIDTH NO-BREAK SPACE}"
"""The byte order mark, in text."""


class CsvTable:
    """Parses CSV lines into mappings from column names to fields. A quoted field may span several lines (RFC 4180).

    A quote inside an unquoted field is an ordinary character, as in ``5" pipe``. In tab-separated files, all quotes
    may be (``csv_quoting.py``).
    """

    def __init__(
        self,
        key: str | None = None,
        delimiter: str | None = None,
        *,
        quoting: Quoting = "auto",
        exact: bool = False,
        rejects_empty_keys: bool = False,
        note: Note = lambda _: None,
    ) -> None:
        self.key = key
        """Name of the column with the key. Once the header is read, the name is spelled as there."""
        self._delimiter = delimiter
        self._is_plain_csv = exact
        self._rejects_empty_keys = rejects_empty_keys
        self._print_notice = note
        self._layout = Layout(delimiter or ",") if exact else None
        self._quoting: Quoting = "csv" if exact and quoting == "auto" else quoting
        self._lines_awaiting_quoting: list[str] = []
        """Lines that are held back until it is known whether their quotes enclose fields."""
        self._first_unquoted_line = 0
        """The first line whose quotes were removed while the quoting was unknown, or 0."""
        self._dialect = _build_dialect(self._layout or Layout(), self._quoting)
        self._lines_awaiting_layout: list[str] = []
        """The first lines, until the layout is known."""
        self._columns: list[str] | None = None
        self._header_line = ""
        """The header line, which concatenated files repeat. It is empty if the header spans several lines."""
        self._unnamed_column_count = 0
        """Number of columns without a name after the last column with a name."""
        self._line_number = 0
        self._partial_row_lines: list[str] = []
        """Lines of a row whose quoted field has not ended yet."""
        self._partial_row_size = 0
        self._row_start_line = 0
        self._empty_row_count = 0

    def feed_line(self, line: bytes) -> list[dict[str, str]]:
        """Read the next line, and return the rows that it completes. Raises RowError with the number of the line."""
        self._line_number += 1
        try:
            return self._parse_line(line)
        except RowError as error:
            error.line = error.line or self._line_number
            raise

    def _parse_line(self, line: bytes) -> list[dict[str, str]]:
        text = decode_line(line) + "\n"
        if self._line_number == 1:
            text = text.removeprefix(_MARK)
        if self._layout is not None:
            return self._parse_next_rows(text)
        self._lines_awaiting_layout.append(text)
        long = (
            len(self._lines_awaiting_layout) >= HEAD_LINES_MAX
            or sum(map(len, self._lines_awaiting_layout)) >= HEAD_CHARACTERS_MAX
        )
        return self._detect_layout_and_parse(final=long)

    def end(self) -> list[dict[str, str]]:
        """Return the last rows, at the end of the file. Raises RowError if a quoted field has not ended."""
        rows = self._detect_layout_and_parse(final=True) if self._layout is None and self._lines_awaiting_layout else []
        if self._lines_awaiting_quoting:
            rows += self._decide_quoting(final=True)
        if self._partial_row_lines:
            raise RowError(f"the file ends within a quoted field{self._row_start_note()}{_QUOTING_HINT}")
        if self._empty_row_count:
            self._print_notice(f"skipped {self._empty_row_count:,} empty rows")
        return rows

    def _detect_layout_and_parse(self, *, final: bool) -> list[dict[str, str]]:
        """Buffer the first lines until the CSV dialect is detected, and then return their rows."""
        sample = (
            [line.replace('"', "'") for line in self._lines_awaiting_layout]
            if self._quoting == "none"
            else self._lines_awaiting_layout
        )
        self._layout = detect_layout(sample, self.key, self._delimiter, final=final)
        if self._layout is None:
            return []
        self._dialect = _build_dialect(self._layout, self._quoting)
        if self._layout.delimiter not in (",", self._delimiter):
            self._print_notice(f"its columns are separated by {delimiter_name(self._layout.delimiter)}")
        if self._layout.blanks:
            self._print_notice("ignoring the spaces after delimiters")
        above = "".join(
            line for line in self._lines_awaiting_layout[: self._layout.skipped] if not SEP_LINE.fullmatch(line)
        )
        if title := above.strip(f"{self._layout.delimiter} \r\n"):
            self._print_notice(
                f"the header is line {self._layout.skipped + 1}; skipping the text above it: {title[:60]!r}"
            )
        rows = []
        head = self._lines_awaiting_layout[self._layout.skipped :]
        self._lines_awaiting_layout = []
        self._line_number = self._layout.skipped
        for text in head:
            self._line_number += 1
            rows += self._parse_next_rows(text)
        return rows

    def _parse_next_rows(self, text: str) -> list[dict[str, str]]:
        if self._quoting == "auto" and (self._lines_awaiting_quoting or '"' in text):
            columns = self._columns or ()  # there are none yet if the header itself has quotes
            if self._dialect.delimiter in OFTEN_UNQUOTED and len(columns) > 1:
                self._lines_awaiting_quoting.append(text)
                return self._decide_quoting(final=False)
            self._quoting = "csv"
        return self._parse(text)

    def _decide_quoting(self, *, final: bool) -> list[dict[str, str]]:
        """Detect whether the file uses CSV quoting, and parse the buffered lines. Return [] while that is still
        unclear.
        """
        assert self._layout is not None
        assert self._columns is not None
        delimiter = self._layout.delimiter
        first = self._line_number - len(self._lines_awaiting_quoting) + 1
        quoting = detect_quoting(
            self._lines_awaiting_quoting, delimiter, len(self._columns) + self._unnamed_column_count, final=final
        )
        if quoting is None:
            return []
        held = self._lines_awaiting_quoting
        self._lines_awaiting_quoting = []
        if quoting == "auto" and not self._first_unquoted_line and f'{delimiter}"' in delimiter + held[0]:
            self._first_unquoted_line = first
            self._print_notice(
                f"removing the quotes around fields, first in line {first}; use --quoting none to keep them"
            )
        elif quoting == "none":
            if self._first_unquoted_line:
                raise RowError(
                    "inconsistent quoting: a quote is an ordinary character here, but quotes enclose a field in line "
                    f"{self._first_unquoted_line}; choose with --quoting none or --quoting csv",
                    first,
                )
            self._print_notice(
                f"reading quotes as ordinary characters because of line {first}; --quoting csv overrides this"
            )
            self._dialect = _build_dialect(self._layout, quoting)
        self._quoting = quoting
        rows = []
        self._line_number = first - 1
        for text in held:
            self._line_number += 1
            rows += self._parse(text)
        return rows

    def _parse(self, text: str) -> list[dict[str, str]]:
        if text.startswith(_MARK) and not self._partial_row_lines and not self._is_plain_csv:
            text = text.removeprefix(_MARK)
            if text == self._header_line:
                self._print_notice(
                    f"skipping line {self._line_number}, which repeats the header after a byte order mark"
                )
                return []
        try:
            # The line starts inside a quoted field. With a quote prepended, it alone shows whether the field ends.
            fields = _parse_first_row(['"' + text] if self._partial_row_lines else [text], self._dialect)
            if self._partial_row_lines:
                fields = _parse_first_row([*self._partial_row_lines, text], self._dialect)
        except IncompleteRow:
            self._row_start_line = self._row_start_line if self._partial_row_lines else self._line_number
            self._partial_row_lines.append(text)
            self._partial_row_size += len(text.encode()) - 1
            if self._partial_row_size > ROW_BYTES_MAX:
                raise RowError(
                    f"the row has more than {ROW_BYTES_MAX:,} bytes within quotes{self._row_start_note()}"
                ) from None
            return []
        except csv.Error as error:
            hint = "" if "new-line" in str(error) else _QUOTING_HINT
            reason = (
                "found a CR outside quotes; check whether the file mixes line endings"
                if "new-line" in str(error)
                else str(error)
            )
            raise RowError(f"{reason}{self._row_start_note() if self._partial_row_lines else ''}{hint}") from None
        is_one_line = not self._partial_row_lines
        self._partial_row_lines = []
        self._partial_row_size = 0
        if self._columns is not None and len(fields) == len(self._columns) and any(fields):
            return [self._checked(dict(zip(self._columns, fields, strict=True)))]
        if not fields or (is_one_line and not self._is_plain_csv and self._is_empty_row(text)):
            self._empty_row_count += text.strip() != ""
            return []
        if self._columns is None:
            self._header_line = text if is_one_line else ""
            self._columns = self._parse_header(fields)
            return []
        return [self._checked(self._build_row(fields, self._columns))]

    def _checked(self, row: dict[str, str]) -> dict[str, str]:
        if self._rejects_empty_keys and self.key is not None and not row[self.key]:
            raise RowError(f"the key column '{self.key}' is empty")
        return row

    def _is_empty_row(self, text: str) -> bool:
        """Return whether all fields are empty and unquoted. In a single-column table, spaces count as text."""
        assert self._layout is not None
        only = self._columns is not None and len(self._columns) + self._unnamed_column_count == 1
        return not text.strip("\r\n" if only else f"{self._layout.delimiter} \t\r\n")

    def _row_start_note(self) -> str:
        return f", in a row that begins in line {self._row_start_line}"

    def _parse_header(self, fields: list[str]) -> list[str]:
        names = fields
        if not self._is_plain_csv:
            stripped = [name.strip() for name in fields]
            while len(stripped) > 1 and not stripped[-1]:
                stripped.pop()
            self._unnamed_column_count = len(fields) - len(stripped)
            if len(set(stripped)) == len(stripped):
                if stripped != fields[: len(stripped)]:
                    self._print_notice("ignoring the spaces around column names")
                names = stripped
            else:
                names = fields[: len(stripped)]
        if twice := sorted({name for name in names if names.count(name) > 1}):
            what = f"a column {twice[0]!r} more than once" if twice[0] else "more than one column without a name"
            raise RowError(f"the header has {what}")
        if self.key is not None:
            if not self._is_plain_csv:
                column = find(names, self.key)
            elif self.key in names:
                column = self.key
            else:
                column = None
            if column is None:
                raise missing_column_error(self.key, names)
            if column.strip() != self.key.strip():
                self._print_notice(f"the key is column {column!r}")
            self.key = column
        return names

    def _build_row(self, fields: list[str], columns: list[str]) -> dict[str, str]:
        count = len(columns)
        more = [] if self._is_plain_csv else fields[count:]
        row = dict(zip(columns, fields, strict=False))
        if len(fields) - len(more) == count and not any(more):
            return row
        if len(more) == self._unnamed_column_count == 1 and "" not in row:
            return row | {"": more[0]}
        raise RowError(f"the row has {format_count(len(fields), 'field')}, but the header has {count}")


def _build_dialect(layout: Layout, quoting: Quoting) -> Dialect:
    """Build the ``csv`` dialect for a layout once per file, because ``csv`` would otherwise build one per row."""
    quote = None if quoting == "none" else '"'
    return csv.reader(
        (), strict=True, quotechar=quote, delimiter=layout.delimiter, skipinitialspace=layout.blanks
    ).dialect


def _parse_first_row(lines: Sequence[str], dialect: Dialect) -> list[str]:
    """Return the fields of the first row, or [] for an empty line. Raises IncompleteRow or csv.Error."""
    if len(lines) == 1 and '"' not in lines[0] and not dialect.skipinitialspace:  # the common case, twice as fast
        line = lines[0].removesuffix("\n").removesuffix("\r")
        if line and "\r" not in line and "\n" not in line:
            return line.split(dialect.delimiter)
    return next(csv.reader(feed_lines(lines), dialect))
