"""Builds the entries of a partition's log."""

from __future__ import annotations

from typing import Any

from raftmq.common.ids import LogIndex, Offset, Term
from raftmq.core.partition import commands
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.core.records.log_entry import CHAIN_START, LogEntry, build_entry
from raftmq.v1 import types_pb2


class LogBuilder:
    """Builds the entries that a correct leader would append. Arguments override their fields."""

    def __init__(self) -> None:
        self.index = 0
        self.offset = 0
        self.tick = 0
        self.wall = 1_700_000_000_000

    def entry(self, kind: EntryKind, elapsed: int = 0, **overrides: Any) -> LogEntry:
        self.index += 1
        self.tick += elapsed
        self.wall += elapsed
        fields: dict[str, Any] = {
            "previous_chain": CHAIN_START,
            "index": LogIndex(self.index),
            "term": Term(2),
            "kind": kind,
            "version": 1,
            "base_offset": Offset(self.offset),
            "count": 0,
            "log_tick": self.tick,
            "wall_ms": self.wall,
            "inline": b"",
        }
        entry = build_entry(**fields | overrides)
        self.offset = entry.next_offset
        return entry

    def data(
        self, records: int = 1, *, producer: tuple[int, int, int] = (0, 0, 0), message_id: str = "", **overrides: Any
    ) -> LogEntry:
        producer_id, epoch, sequence = producer
        batch = make_batch(
            [types_pb2.Record(value=b"v")] * records,
            producer_id=producer_id,
            producer_epoch=epoch,
            first_sequence=sequence,
            message_id=message_id,
        )
        checked = check_batch(batch, max_batch_bytes=2**20)
        fields: dict[str, Any] = {"inline": checked.header_bytes, "payload": checked.payload, "count": records}
        return self.entry(EntryKind.DATA, **fields | overrides)

    def take_back(self, entry: LogEntry, elapsed: int) -> None:
        """Undo the newest entry, as if it had never been proposed."""
        self.index, self.offset = entry.index - 1, entry.base_offset
        self.tick, self.wall = self.tick - elapsed, self.wall - elapsed

    def command(self, command: commands.PartitionCommand, elapsed: int = 0) -> LogEntry:
        version = commands.required_entry_version(command)
        return self.entry(EntryKind.COMMAND, elapsed, inline=commands.encode(command), version=version)
