"""Invalid requests to the Backup service."""

from __future__ import annotations

from collections.abc import Iterator

from raftmq.v1 import backup_pb2
from tests.hostile.node import bodies
from tests.hostile.rows import Row, row

BACKUP = "/raftmq.v1.Backup"
INVALID = "INVALID_ARGUMENT"
UNKNOWN = "UNKNOWN_PARTITION"
FAR = 2**64 - 1


def backup_rows() -> Iterator[Row]:
    unknown = backup_pb2.GetLogEndRequest(group_id=FAR)
    yield row(f"{BACKUP}/GetLogEnd", "of no partition", unknown, UNKNOWN, "group_id")
    too_many = backup_pb2.ListLogEndsRequest(group_ids=range(1_001))
    yield row(f"{BACKUP}/ListLogEnds", "of too many partitions", too_many, INVALID, "group_ids")
    for what, field, reason, request in (
        ("of no partition", "group_id", UNKNOWN, backup_pb2.ReadLogRequest(group_id=FAR, first_index=1, last_index=1)),
        ("from before the log", "first_index", INVALID, backup_pb2.ReadLogRequest(last_index=1)),
        ("from 2^64 - 1", "first_index", INVALID, backup_pb2.ReadLogRequest(first_index=FAR, last_index=FAR)),
        ("backwards", "last_index", INVALID, backup_pb2.ReadLogRequest(first_index=2, last_index=1)),
        ("to 2^64 - 1", "last_index", INVALID, backup_pb2.ReadLogRequest(first_index=1, last_index=FAR)),
        (
            "four gibibytes",
            "max_bytes",
            INVALID,
            backup_pb2.ReadLogRequest(first_index=1, last_index=1, max_bytes=2**32 - 1),
        ),
    ):
        yield row(f"{BACKUP}/ReadLog", what, request, reason, field)
    for what, field, reason, asked in (
        ("of no partition", "group_id", UNKNOWN, backup_pb2.ReadStateRequest(group_id=FAR)),
        ("of 2^64 - 1", "min_index", INVALID, backup_pb2.ReadStateRequest(group_id=1, min_index=FAR)),
    ):
        yield Row(what, f"{BACKUP}/ReadState", bodies([asked]), reason, field)
