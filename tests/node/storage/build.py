"""Logs and rows for the tests of the stores."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId, Offset, ReplicaId, StoreId, Term
from raftmq.core.raft.types import EntryKind, HardState, Membership
from raftmq.core.records.log_entry import CHAIN_START, LogEntry, build_entry
from raftmq.node.io_interfaces import (
    DropReplica,
    PutCompacted,
    PutEntries,
    PutReplica,
    PutState,
    ReplicaRow,
    StateKind,
    StorageStalled,
    Store,
    TrimBefore,
    TrimPoint,
    TruncateFrom,
    WriteOp,
)

NODE = NodeId(1)
GROUP = GroupId(5)
GENERATION = Generation(7)
EVERYTHING = 1 << 40


def replica_id(node: int) -> ReplicaId:
    return ReplicaId(NodeId(node), StoreId(1000 + node))


MEMBERS = Membership(frozenset(replica_id(node) for node in (1, 2, 3)))


def sealed(before: LogEntry | None = None, **fields: Any) -> LogEntry:
    """Build the entry after `before`, or a log's first entry. It has one empty record, unless `fields` override the
    arguments of ``build_entry``."""
    follows = {
        "previous_chain": CHAIN_START if before is None else before.chain,
        "index": 1 if before is None else before.index + 1,
        "base_offset": 0 if before is None else before.next_offset,
        "log_tick": 0 if before is None else before.log_tick,
        "wall_ms": 0 if before is None else before.wall_ms,
    }
    return build_entry(
        **{"term": 1, "kind": EntryKind.DATA, "version": 1, "count": 1, "inline": b"", **follows, **fields}
    )


class LogBuilder:
    """Makes entries that follow one another."""

    def __init__(self, first: int = 1, offset: int = 0) -> None:
        self.entries: list[LogEntry] = []
        self._first = first
        self._offset = offset

    @property
    def next_index(self) -> int:
        return self._first + len(self.entries)

    @property
    def next_offset(self) -> int:
        return self.entries[-1].next_offset if self.entries else self._offset

    def data(self, count: int = 3, *, payload: bytes | None = None, term: int = 1, wall_ms: int = 0) -> LogEntry:
        payload = b"payload %d of term %d" % (self.next_index, term) if payload is None else payload
        return self._seal(EntryKind.DATA, count, payload, term, wall_ms)

    def noop(self, *, term: int = 1, wall_ms: int = 0) -> LogEntry:
        before = self.entries[-1].wall_ms if self.entries else 0
        return self._seal(EntryKind.NOOP, 0, b"", term, max(wall_ms, before))

    def cut(self, index: int) -> TruncateFrom:
        """Remove the entries from `index` on, and return the operation that truncates a store in the same way."""
        at = index - self._first
        offset = self.entries[at].base_offset if at < len(self.entries) else self.next_offset
        del self.entries[at:]
        return TruncateFrom(GENERATION, LogIndex(index), Offset(offset))

    def start(self, index: int) -> TrimPoint:
        """Return the trim point at which the log would begin with the entry at `index`."""
        at = index - self._first
        before = self.entries[at - 1] if at else None
        if before is None:
            return TrimPoint(LogIndex(index), Offset(self._offset), 0)
        return TrimPoint(LogIndex(index), before.next_offset, before.wall_ms)

    def trimmed(self, end: int, begin: int = 1) -> TrimBefore:
        """Return the operation that trims a store from entry `begin` up to `end`. The builder keeps its entries."""
        return TrimBefore(GENERATION, self.start(begin), self.start(end))

    def _seal(self, kind: EntryKind, count: int, payload: bytes, term: int, wall_ms: int) -> LogEntry:
        index = self.next_index
        before = self.entries[-1] if self.entries else None
        entry = sealed(
            before, index=index, term=term, kind=kind, base_offset=self.next_offset, count=count, log_tick=index,
            wall_ms=wall_ms, inline=b"header %d" % index, payload=payload,
        )  # fmt: skip
        self.entries.append(entry)
        return entry


def mixed_log(length: int, first: int = 1, offset: int = 0) -> LogBuilder:
    """A no-op, then data with another no-op now and then."""
    log = LogBuilder(first, offset)
    for number in range(length):
        if number % 4 == 0:
            log.noop()
        else:
            log.data(wall_ms=400 * number)
    return log


def put(entries: Sequence[LogEntry], generation: int = GENERATION) -> PutEntries:
    return PutEntries(Generation(generation), tuple(entries))


def row(group: int = GROUP, generation: int = GENERATION, term: int = 1, *, suspect: bool = False) -> ReplicaRow:
    return ReplicaRow(
        group=GroupId(group),
        generation=Generation(generation),
        hard_state=HardState(Term(term), replica_id(2)),
        memberships=((LogIndex(0), MEMBERS),),
        suspect=suspect,
    )


def put_row(group: int = GROUP, generation: int = GENERATION, term: int = 1) -> PutReplica:
    return PutReplica(row(group, generation, term))


def put_state(key: bytes, value: bytes | None, kind: StateKind = StateKind.PRODUCER) -> PutState:
    return PutState(GENERATION, kind, key, value)


def held(*rows: tuple[bytes, bytes | None], generation: int = GENERATION) -> PutCompacted:
    return PutCompacted(Generation(generation), rows)


def drop(group: int = GROUP, generation: int = GENERATION) -> DropReplica:
    return DropReplica(GroupId(group), Generation(generation))


def write_past_stalls(store: Store, ops: Sequence[WriteOp]) -> None:
    """Retry stalled writes, as a node does. Small memtables fill faster than a busy machine flushes them."""
    while True:
        try:
            return store.write(ops)
        except StorageStalled as stall:
            time.sleep(stall.pause_s)
