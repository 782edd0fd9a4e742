"""Selects the entries of a backup that can replace lost records of a running cluster."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from tempfile import TemporaryFile

from raftmq.core.records.log_entry import LogEntry

PART_BYTES = 1024 * 1024


def newest_first(
    entries: Iterable[LogEntry], offsets: range, scratch: Path | None = None
) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the headers and payloads of the `entries` that hold `offsets` or border on them without records, in parts.

    The newest part comes first, because a node proves each copy with the chain hash of the entry after it. The parts
    wait in a temporary file in `scratch`.
    """
    with TemporaryFile(dir=scratch) as file:
        places = []
        for part in _chunk_matching_entries(entries, offsets):
            places.append((file.tell(), [(len(row), len(payload)) for row, payload in part]))
            file.writelines(chain.from_iterable(part))
        for position, sizes in reversed(places):
            file.seek(position)
            yield [(file.read(row_bytes), file.read(payload_bytes)) for row_bytes, payload_bytes in sizes]


def _chunk_matching_entries(entries: Iterable[LogEntry], offsets: range) -> Iterator[list[tuple[bytes, bytes]]]:
    part = list[tuple[bytes, bytes]]()
    size = 0
    for entry in entries:
        if entry.base_offset > offsets.stop:
            break
        if entry.next_offset >= offsets.start and not entry.is_placeholder:
            if part and size + entry.size > PART_BYTES:
                yield part
                part = []
                size = 0
            part.append((entry.row, entry.payload))
            size += entry.size
    if part:
        yield part
