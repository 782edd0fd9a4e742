"""Converts input lines into records: plain text, JSON objects, or CSV rows with a header."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import field
from functools import partial
from typing import Literal

from raftmq.cli.input.csv_quoting import Quoting
from raftmq.cli.input.csv_reader import CsvTable
from raftmq.cli.input.line_splitter import (
    UTF8_MARK,
    Note,
    ReadOptions,
    RowError,
    argument_bytes,
    decode_line,
    format_names,
)
from raftmq.common.frozen_dataclass import frozen

Row = tuple[bytes | None, bytes | None]
"""A record's key and value. A row without a value is a tombstone."""
InputFormat = Literal["text", "json", "csv"]

_encode_json = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode


@frozen
class Input:
    """The format of the input files, as the user specified it."""

    form: InputFormat = "text"
    key: str | None = None
    """The field or column that is the key."""
    separator: bytes = b""
    """The separator between key and value in a line of text. If it is empty, lines have no keys."""
    delimiter: str | None = None
    """The CSV delimiter, or None to detect it from the first rows."""
    reading: ReadOptions = field(default_factory=ReadOptions)
    deletes: bool = False
    """Whether each line of text is a key for which a tombstone is sent."""
    quoting: Quoting = "auto"

    def parse(self, lines: Iterable[bytes], note: Note = lambda _: None) -> Iterator[Row]:
        """Convert the lines of one file to records, lazily. Raises RowError."""
        exact = self.reading.exact
        match self.form:
            case "text" if self.deletes:
                return ((line, None) for line in lines if line)
            case "text":
                return (split(line, self.separator) for line in lines)
            case "json":
                return parse_json_lines(lines, partial(_json_line_to_record, key=self.key), exact=exact)
            case "csv":
                table = CsvTable(
                    lines,
                    self.key,
                    self.delimiter,
                    quoting=self.quoting,
                    exact=exact,
                    rejects_empty_keys=True,
                    note=note,
                )
                return _csv_rows_to_records(table)


def parse_separator(text: str) -> bytes:
    r"""Parse ``--key-separator``: ``\t`` is a tab, as in other tools."""
    return argument_bytes(text.replace("\\t", "\t"))


def split(line: bytes, separator: bytes) -> Row:
    """Split a line into key and value; a line without the separator has no key."""
    if separator:
        key, matched_separator, value = line.partition(separator)
        if matched_separator:
            return key, value
    return None, line


def parse_json_lines[Parsed](
    lines: Iterable[bytes], parse: Callable[[bytes], Parsed], *, exact: bool = False
) -> Iterator[Parsed]:
    """Apply `parse` to each line that is not empty, and add the line's number to its RowError."""
    mark = b"" if exact else UTF8_MARK  # concatenated files have one in the middle
    for number, line in enumerate(lines, start=1):
        if text := line.strip().removeprefix(mark):
            try:
                yield parse(text)
            except RowError as error:
                error.line = number
                raise


def parse_json_object(line: bytes) -> dict[str, object]:
    """Parse the JSON object of a line. Raises RowError."""
    try:
        fields = json.loads(line)
    except ValueError as error:
        if isinstance(error, UnicodeDecodeError):
            decode_line(line)  # raises a descriptive error, unless NULs made json assume UTF-16 or UTF-32
        if line.startswith(b"["):
            raise _json_array_error() from None
        goes_on = line.startswith(b"{") and isinstance(error, json.JSONDecodeError) and error.pos >= len(error.doc) - 1
        hint = "; each object must be on one line: convert the file with jq -c . FILE" if goes_on else ""
        raise RowError(f"invalid JSON ({error}){hint}") from None
    if isinstance(fields, list):
        raise _json_array_error()
    if not isinstance(fields, dict):
        raise RowError("each line must be a JSON object")
    return fields


def _json_array_error() -> RowError:
    return RowError("found an array, but each line must be a JSON object: convert the file with jq -c '.[]' FILE")


def _to_record_key(value: object) -> bytes | None:
    """Convert a field to a record key. Text is unchanged, null means no key, and other values are encoded as JSON."""
    if value is None:
        return None
    text = value if isinstance(value, str) else _encode_json(value)
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise RowError(f"the key {json.dumps(text)} is not valid Unicode: it contains an unpaired surrogate") from None


def _json_line_to_record(line: bytes, key: str | None) -> Row:
    """Convert a JSON line to a record whose value is the line itself, without re-encoding it."""
    fields = parse_json_object(line)
    if key is None:
        return None, line
    if key not in fields:
        raise RowError(f"there is no field '{key}' among {format_names(fields)}")
    return _to_record_key(fields[key]), line


def _csv_rows_to_records(table: CsvTable) -> Iterator[Row]:
    """Convert each CSV row to a record whose value is a JSON object, keyed by column name."""
    for row in table:
        yield None if table.key is None else row[table.key].encode(), _encode_json(row).encode()
