"""Writes a topic of a backup to a Parquet file. It needs pyarrow, which the ``parquet`` extra installs."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from raftmq.core.records.state_machine import TopicKind
from raftmq.node.backup.backup_reader import Backup
from raftmq.node.backup.committed_records import Placed, committed_records
from raftmq.node.backup.file_format import MissingPartition, NoBackup
from raftmq.node.backup.transaction_outcomes import Outcomes, resolve
from raftmq.node.storage.atomic_file import open_private
from raftmq.node.storage.sync_checkpoint import sync_directory

ROW_GROUP_BYTES = 32 * 1024 * 1024
_ROW_OVERHEAD_BYTES, _HEADER_OVERHEAD_BYTES = 256, 160
"""The approximate memory of the Python objects for one row and for one header."""
_TIME = pa.timestamp("ms", tz="UTC")
SCHEMA = pa.schema(
    [
        pa.field("partition", pa.int32(), nullable=False),
        pa.field("offset", pa.int64(), nullable=False),
        pa.field("timestamp", _TIME),
        pa.field("append_time", _TIME, nullable=False),
        pa.field("key", pa.binary()),
        pa.field("value", pa.binary()),
        pa.field("headers", pa.list_(pa.struct([("name", pa.string()), ("value", pa.binary())])), nullable=False),
    ]
)


@dataclass(slots=True)
class ExportResult:
    """The result of an export."""

    outcomes: Outcomes
    missing: list[MissingPartition]
    """The topic's partitions that the backup lacks."""
    records: int = 0
    malformed: list[tuple[int, int]] = field(default_factory=list)
    """The partition and first offset of each batch that was skipped, because its producer sent it malformed."""


def export_topic(
    backup: Backup, topic: str, path: Path, on_progress: Callable[[int], None] = lambda _: None
) -> ExportResult:
    """Write the committed records of `topic` to `path`, which appears only once it is complete.

    `on_progress` is called with the number of records so far. Raises NoBackup, DamagedBackup and OSError.
    """
    partitions = [held for held in backup.partitions if held.topic.name == topic]
    missing = [absence for absence in backup.missing if absence.topic == topic]
    if not partitions and not missing:
        raise NoBackup(f"the backup has no topic {topic!r}: 'raftmq verify' lists its topics")
    if backup.metadata.image.topics[topic].kind is not TopicKind.RECORDS:
        raise NoBackup(f"{topic} is an internal topic, and has no records to export")
    result = ExportResult(resolve(backup), missing)

    def rows() -> Iterator[tuple[int, Placed]]:
        for held in partitions:
            number = held.partition.partition
            malformed = list[int]()
            yield from (
                (number, record) for record in committed_records(backup, held, result.outcomes, malformed.append)
            )
            result.malformed += [(number, offset) for offset in malformed]

    unfinished = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        with open_private(unfinished, "xb") as file:
            with pq.ParquetWriter(file, SCHEMA, compression="zstd") as writer:
                for group in _row_groups(rows()):
                    writer.write_table(pa.table(list(zip(*group, strict=True)), schema=SCHEMA))
                    result.records += len(group)
                    on_progress(result.records)
            file.flush()
            os.fsync(file.fileno())
        unfinished.rename(path)
        sync_directory(path.parent)
    finally:
        unfinished.unlink(missing_ok=True)
    return result


def _row_groups(records: Iterable[tuple[int, Placed]]) -> Iterator[list[tuple[Any, ...]]]:
    rows: list[tuple[Any, ...]] = []
    size = 0
    for partition, (offset, wall_ms, record) in records:
        key = record.key if record.HasField("key") else None
        value = record.value if record.HasField("value") else None
        headers = [
            (header.name, None if header.no_value and not header.value else header.value) for header in record.headers
        ]
        appended_ms = record.source_append_time_ms or wall_ms
        rows.append((partition, offset, record.timestamp_ms or None, appended_ms, key, value, headers))
        size += _ROW_OVERHEAD_BYTES + record.ByteSize() + _HEADER_OVERHEAD_BYTES * len(headers)
        if size >= ROW_GROUP_BYTES:
            yield rows
            rows = []
            size = 0
    if rows:
        yield rows
