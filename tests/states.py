"""Describes the in-memory state of a state machine as plain values, so that a test can compare two machines.

Comparing rows with rows cannot find a field that is never written. `state_of` walks every attribute instead, so a new
field is compared unless it is listed here as a cache.
"""

from __future__ import annotations

from array import array
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from typing import Any

from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.pending_offsets import PendingOffsets
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.partition.message_id_pages import IdPages
from raftmq.core.partition.producer_state import BatchMetadata, ProducerTable
from raftmq.core.partition.queues.dead_letters import DeadLetterStore
from raftmq.core.partition.queues.delivery_index import OffsetsByHash, ReadyQueue, SortedOffsetList, TimerQueue
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.held_records import HeldRecords
from raftmq.core.partition.queues.leases import Leases
from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.core.partition.queues.record_state import Column, ProcessedKeys, Records
from raftmq.core.partition.queues.state_machine import Queues
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.partition.transactions import AbortedHistory
from raftmq.core.state_machine_factory import LogMachine
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.node.io_interfaces import StateKind

_CACHES: dict[type, set[str]] = {
    PartitionMachine: {"_dirty", "_dirty_ids", "_dirty_aborted", "_taken_index", "is_busy"},
    BatchMetadata: {"encoded"},
    GroupsMachine: {"_dirty", "_dirty_offsets", "_dirty_producers", "_taken_index"},
    TransactionsMachine: {"_dirty", "_taken_index"},
    ConsumerGroup: {"_views", "_shares", "is_new"},
    PendingOffsets: {"changed"},
    Queues: {"_changed", "_removed_groups", "_due"},
    Leases: {"changed", "_workers", "_ends", "_due", "_settled"},
    Records: {"changed", "_columns"},
    ProcessedKeys: {"changed"},
    ReadyQueue: {"_lanes"},
    QueueGroup: {"_totals", "aging"},
}
"""Attributes that may differ between equal states: what has yet to be written, and indexes that are cleaned lazily."""

_VIEWS: dict[type, Callable[[Any], object]] = {
    OffsetSet: lambda offsets: {page: offsets.page(page) for page in offsets.pages()},
    Column: lambda column: {number: page for number in column.pages if (page := column.stored_page(number))},
    DeadLetterStore: lambda parked: {offset: parked.get(offset) for offset in parked.offsets},
    HeldRecords: lambda held: (held.offsets, held.bytes, held.paged_below, held._sizes, sorted(held.all_rows())),
    IdPages: lambda pages: (pages.first, pages.end, pages._pages),
    ProducerTable: lambda table: (table.expiry_ms, dict(table)),
    AbortedHistory: list,
    TimerQueue: lambda schedule: schedule.late,
    OffsetsByHash: lambda lines: {
        **vars(lines),
        "_packed": None,
        "_lines": {
            key: list(line) if isinstance(line, SortedOffsetList) else [line]
            for key, line in (*lines._lines.items(), *lines._packed.items())
        },
    },
    Counter: lambda counts: {key: count for key, count in counts.items() if count},
}
"""The content of containers whose layout depends on their history."""


def state_of(value: Any) -> object:
    """Return nested lists and dicts that are equal exactly if two objects hold the same state."""
    if value is None or isinstance(value, int | str | bytes | array | set | frozenset | Enum):
        return value
    for kind, view in _VIEWS.items():
        if isinstance(value, kind):
            return state_of(view(value))
    if isinstance(value, Mapping):
        return {key: state_of(item) for key, item in value.items()}
    if isinstance(value, list | tuple | deque):
        return [state_of(item) for item in value]
    names = [*getattr(value, "__dict__", ()), *getattr(value, "__slots__", ())]
    assert names, f"the state of {value!r} cannot be described"
    return {name: state_of(getattr(value, name)) for name in names if name not in _CACHES.get(type(value), ())}


def restarted[Machine: LogMachine](
    machine: Machine, rows: Iterable[tuple[StateKind, bytes, bytes]] | None = None
) -> Machine:
    """Restore a new machine from `rows`, by default all rows of `machine`, and assert that it has the same state."""
    again = type(machine)()
    again.restore(machine.all_rows() if rows is None else rows)
    assert state_of(again) == state_of(machine)
    return again
