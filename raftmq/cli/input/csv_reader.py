"""Parses CSV files, including spreadsheet exports and hand-written files.

`CsvTable` detects the delimiter, title lines and spaces after delimiters from the first rows, before it returns a
record (``csv_dialect.py``). An ambiguous file is rejected, or read as plain CSV (RFC 4180). The user gets a note
wherever the file is not read as plain CSV. With `exact`, every file is read as plain CSV.
"""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING

from raftmq.cli.input.csv_dialect import (
    DELIMITERS,
    SEP_LINE,
    Layout,
    delimiter_name,
    describe_possible_title,
    detect_layout,
    find,
    missing_column_error,
)
from raftmq.cli.input.csv_quoting import OFTEN_UNQUOTED, Quoting, detect_quoting
from raftmq.cli.input.line_splitter import HEAD_CHARACTERS_MAX, Note, RowError, decode_line
from raftmq.cli.input.lookahead import Lookahead
from raftmq.cli.output import format_count

if TYPE_CHECKING:
    from _csv import Dialect

ROW_BYTES_MAX = 8 * 1024 * 1024
"""The maximum size of a row, without its line endings. It exceeds the largest record that any topic accepts."""
csv.field_size_limit(2 * ROW_BYTES_MAX)

HEAD_LINES_MAX = 40
"""The dialect is detected from at most this many lines."""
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
        lines: Iterable[bytes],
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
        self._lines = Lookahead(_decode_lines(lines))
        self._line_number = 0
        """The number of the line that was consumed last."""
        self._delimiter = delimiter
        self._is_plain_csv = exact
        self._rejects_empty_keys = rejects_empty_keys
        self._print_notice = note
        self._layout = Layout(delimiter or ",")
        self._quoting: Quoting = "csv" if exact and quoting == "auto" else quoting
        self._first_unquoted_line = 0
        """The first line whose quotes were removed while the quoting was unknown, or 0."""
        self._columns: list[str] = []
        self._header_line = ""
        """The header line, which concatenated files repeat. It is empty if the header spans several lines."""
        self._unnamed_column_count = 0
        """Number of columns without a name after the last column with a name."""

    def __iter__(self) -> Iterator[dict[str, str]]:
        """Yield each row as soon as it is read. Raises RowError with the number of the line."""
        if not self._is_plain_csv:
            self._detect_layout()
        may_be_title = False
        for fields in self._parse_rows():
            if not self._columns:
                self._columns = self._parse_header(fields)
                may_be_title = len(fields) == 1 and not (self.key or self._delimiter or self._is_plain_csv)
                continue
            if may_be_title and self._line_number <= HEAD_LINES_MAX:
                may_be_title = not self._report_unsplit_row(fields[0])
            row = self._build_row(fields)
            if self._rejects_empty_keys and self.key is not None and not row[self.key]:
                raise RowError(f"the key column '{self.key}' is empty", self._line_number)
            yield row

    def _peek_head(self) -> Iterator[str]:
        size = 0
        for line in islice(self._lines.peek(), HEAD_LINES_MAX):
            yield line.replace('"', "'") if self._quoting == "none" else line
            size += len(line)
            if size >= HEAD_CHARACTERS_MAX:
                return

    def _detect_layout(self) -> None:
        """Detect the layout, tell the user about it, and skip the lines above the header."""
        layout = self._layout = detect_layout(self._peek_head, self.key, self._delimiter)
        if layout.delimiter not in (",", self._delimiter):
            self._print_notice(f"its columns are separated by {delimiter_name(layout.delimiter)}")
        if layout.blanks:
            self._print_notice("ignoring the spaces after delimiters")
        above = "".join(line for line in islice(self._lines, layout.skipped) if not SEP_LINE.fullmatch(line))
        self._line_number = layout.skipped
        if title := above.strip(f"{layout.delimiter} \r\n"):
            self._print_notice(f"the header is line {layout.skipped + 1}; skipping the text above it: {title[:60]!r}")

    def _parse_rows(self) -> Iterator[list[str]]:
        """Yield the fields of the header and of each row that is not empty."""
        dialects = {quoting: _build_dialect(self._layout, quoting) for quoting in ("auto", "csv", "none")}
        empty_row_count = 0
        for line in self._lines:
            self._line_number += 1
            if self._quoting == "auto" and '"' in line:
                self._detect_quoting(line)
            text = line if self._is_plain_csv else line.removeprefix(_MARK)
            if text != line and text == self._header_line:
                self._print_notice(
                    f"skipping line {self._line_number}, which repeats the header after a byte order mark"
                )
                continue
            start = self._line_number
            fields = self._parse_row(text, dialects[self._quoting])
            is_complete = len(fields) == len(self._columns) and any(fields)
            if not is_complete and (not fields or self._is_empty_row(text)):
                empty_row_count += text.strip() != ""
                continue
            if not self._columns and self._line_number == start:
                self._header_line = text
            yield fields
        if empty_row_count:
            self._print_notice(f"skipped {empty_row_count:,} empty rows")

    def _parse_row(self, first_line: str, dialect: Dialect) -> list[str]:
        """Return the fields of the row that begins with this line. Each row has its own reader, as `dialect` varies."""
        text = first_line.rstrip("\r\n")
        if text and not ('"' in text or "\r" in text or "\n" in text or dialect.skipinitialspace):  # twice as fast
            return text.split(dialect.delimiter)
        start = self._line_number
        try:
            return next(csv.reader(self._read_row_lines(first_line), dialect))
        except csv.Error as error:
            begins = _row_start_note(start) if self._line_number > start else ""
            if "new-line" in str(error):
                message = f"found a CR outside quotes; check whether the file mixes line endings{begins}"
            else:
                message = f"{error}{begins}{_QUOTING_HINT}"
            raise RowError(message, self._line_number) from None

    def _read_row_lines(self, line: str) -> Iterator[str]:
        """Yield a row's first line, and the next ones for as long as the reader is within a quoted field."""
        yield line
        begins = _row_start_note(self._line_number)
        size = 0
        while (size := size + len(line.encode()) - 1) <= ROW_BYTES_MAX:
            if not (line := next(self._lines, "")):
                raise RowError(f"the file ends within a quoted field{begins}{_QUOTING_HINT}")
            self._line_number += 1
            yield line
        raise RowError(f"the row has more than {ROW_BYTES_MAX:,} bytes within quotes{begins}", self._line_number)

    def _detect_quoting(self, line: str) -> None:
        """Decide from a line with a quote whether the file uses CSV quoting, if the line shows it."""
        delimiter = self._layout.delimiter
        if delimiter not in OFTEN_UNQUOTED or len(self._columns) < 2:  # the header itself may have quotes
            self._quoting = "csv"
            return
        number = self._line_number
        width = len(self._columns) + self._unnamed_column_count
        self._quoting = detect_quoting(chain([line], self._lines.peek()), delimiter, width)
        if self._quoting == "auto" and not self._first_unquoted_line and f'{delimiter}"' in delimiter + line:
            self._first_unquoted_line = number
            self._print_notice(
                f"removing the quotes around fields, first in line {number}; use --quoting none to keep them"
            )
        elif self._quoting == "none":
            if self._first_unquoted_line:
                raise RowError(
                    "inconsistent quoting: a quote is an ordinary character here, but quotes enclose a field in line "
                    f"{self._first_unquoted_line}; choose with --quoting none or --quoting csv",
                    number,
                )
            self._print_notice(
                f"reading quotes as ordinary characters because of line {number}; --quoting csv overrides this"
            )

    def _report_unsplit_row(self, field: str) -> bool:
        """Warn if a single column contains a delimiter, as a table below a title does. Return whether it did."""
        found = [
            name for delimiter, name in DELIMITERS.items() if delimiter != self._layout.delimiter and delimiter in field
        ]
        if found:
            self._print_notice(
                f"reading a single column, {self._columns[0][:60]!r}, although line {self._line_number} contains "
                f"{found[0]}; if that name is a title above the header, remove it or name a column with --key"
            )
        return bool(found)

    def _is_empty_row(self, text: str) -> bool:
        """Return whether all fields are empty and unquoted. In a single-column table, spaces count as text."""
        only = len(self._columns) + self._unnamed_column_count == 1
        return not self._is_plain_csv and not text.strip("\r\n" if only else f"{self._layout.delimiter} \t\r\n")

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
            raise RowError(f"the header has {what}", self._line_number)
        if self.key is not None:
            if not self._is_plain_csv:
                column = find(names, self.key)
            elif self.key in names:
                column = self.key
            else:
                column = None
            if column is None:
                raise missing_column_error(self.key, names, self._line_number)
            if column.strip() != self.key.strip():
                self._print_notice(f"the key is column {column!r}")
            self.key = column
        return names

    def _build_row(self, fields: list[str]) -> dict[str, str]:
        count = len(self._columns)
        row = dict(zip(self._columns, fields, strict=False))
        if len(fields) == count:
            return row
        more = [] if self._is_plain_csv else fields[count:]
        if more and not any(more):
            return row
        if len(more) == self._unnamed_column_count == 1 and "" not in row:
            if count == 1 and self.key is None:
                raise RowError(describe_possible_title(self._columns[0]), self._line_number)
            return row | {"": more[0]}
        raise RowError(
            f"the row has {format_count(len(fields), 'field')}, but the header has {count}", self._line_number
        )


def _decode_lines(lines: Iterable[bytes]) -> Iterator[str]:
    for number, line in enumerate(lines, start=1):
        text = decode_line(line, number) + "\n"
        yield text.removeprefix(_MARK) if number == 1 else text


def _row_start_note(line: int) -> str:
    return f", in a row that begins in line {line}"


def _build_dialect(layout: Layout, quoting: Quoting) -> Dialect:
    """Build the ``csv`` dialect for a layout once per file, because ``csv`` would otherwise build one per row."""
    quote = None if quoting == "none" else '"'
    return csv.reader(
        (), strict=True, quotechar=quote, delimiter=layout.delimiter, skipinitialspace=layout.blanks
    ).dialect
