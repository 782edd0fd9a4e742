"""Selects the entries of a backup that can replace lost records of a running cluster."""

from __future__ import annotations

import marshal
from collections.abc import Iterable, Iterator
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
        positions = []
        for part in _parts(entries, offsets):
            positions.append(file.tell())
            marshal.dump(part, file)
        for position in reversed(positions):
            file.seek(position)
            yield marshal.load(file)  # noqa: S302  this function has just written it


def _parts(entries: Iterable[LogEntry], offsets: range) -> Iterator[list[tuple[bytes, bytes]]]:
    part, size = list[tuple[bytes, bytes]](), 0
    for entry in entries:
        if entry.base_offset > offsets.stop:
            break
        if entry.next_offset >= offsets.start and not entry.is_placeholder:
            if part and size + entry.size > PART_BYTES:
                yield part
                part, size = [], 0
            part.append((entry.row, entry.payload))
            size += entry.size
    if part:
        yield part
