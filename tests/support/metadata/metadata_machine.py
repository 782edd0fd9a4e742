"""Builds entries of the metadata log."""

from __future__ import annotations

from typing import Any

from raftmq.common.ids import LogIndex, Offset, Term
from raftmq.core.metadata import events
from raftmq.core.metadata.events import Event
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import CHAIN_START, LogEntry, build_entry


def entry(index: int, kind: EntryKind, happened: list[Event] | None = None, **overrides: Any) -> LogEntry:
    fields: dict[str, Any] = {
        "previous_chain": CHAIN_START,
        "index": LogIndex(index),
        "term": Term(4),
        "kind": kind,
        "version": 1,
        "base_offset": Offset(0),
        "count": 0,
        "log_tick": 10 * index,
        "wall_ms": 1000 * index,
        "inline": events.encode(happened or []),
    }
    return build_entry(**fields | overrides)
