"""Reads whole records from JSON lines, as ``raftmq consume --json`` and ``raftmq mirror failback`` write them."""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from raftmq.cli.input import line_reader
from raftmq.cli.input.line_splitter import ReadOptions, RowError
from raftmq.cli.input.record_parser import parse_json_lines, parse_json_object
from raftmq.core.records.column_decoder import NullHeaderValue
from raftmq.core.records.header_signatures import SEAL_HEADERS


class WholeRecord(NamedTuple):
    value: bytes | None
    key: bytes | None
    partition: int | None
    headers: list[tuple[str, bytes]]
    timestamp_ms: int | None
    deliver_at_ms: int
    expires_at_ms: int
    priority: int


async def read_records(files: Sequence[Path], *, quiet: bool = False) -> AsyncIterator[WholeRecord]:
    """Yield the records of `files`. An invalid line raises CommandError."""
    batches = line_reader.read_rows(files, ReadOptions(), lambda lines, _: parse_json_lines(lines, parse), quiet=quiet)
    async for batch in batches:
        for record in batch:
            yield record


def parse(line: bytes) -> WholeRecord:
    """Convert a line to a record. Seals are left out, because only a node may set them. Raises RowError."""
    fields = parse_json_object(line)
    if "value" not in fields and "value_base64" not in fields:
        raise RowError("a record needs the field value or value_base64")
    headers = fields.get("headers", [])
    if not (
        isinstance(headers, list)
        and all(isinstance(header, dict) and isinstance(header.get("name"), str) for header in headers)
    ):
        raise RowError("headers must be a list of objects with a name and a value")
    return WholeRecord(
        _bytes_field(fields, "value"),
        _bytes_field(fields, "key"),
        _integer_field(fields, "partition"),
        [(header["name"], _header_value(header)) for header in headers if header["name"] not in SEAL_HEADERS],
        _integer_field(fields, "timestamp_ms") or None,
        _integer_field(fields, "deliver_at_ms") or 0,
        _integer_field(fields, "expires_at_ms") or 0,
        _integer_field(fields, "priority") or 0,
    )


def _header_value(header: dict[str, Any]) -> bytes:
    value = _bytes_field(header, "value")
    return NullHeaderValue() if value is None else value


def _bytes_field(fields: dict[str, Any], name: str) -> bytes | None:
    text = fields.get(name)
    encoded = fields.get(f"{name}_base64")
    try:
        if encoded is not None:
            return base64.b64decode(encoded, validate=True)
        return None if text is None else str.encode(text)
    except TypeError, ValueError:
        raise RowError(f"{name} must be a string, and {name}_base64 must be valid Base64") from None


def _integer_field(fields: dict[str, Any], name: str) -> int | None:
    value = fields.get(name)
    if value is None or type(value) is int:
        return value
    raise RowError(f"{name} must be an integer")
