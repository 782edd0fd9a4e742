"""Reads a state machine's state from disk as of its applied index, although the disk lags behind.

    the state at the applied index  =  the stored rows  +  the queued writes that are not reported as done

The storage thread may have carried out any number of those writes when the rows are opened. Each sets or deletes rows
whatever they held before, so applying all of them again gives the same result. No later write can be among the rows,
because writes are queued on the event loop, where the rows are opened in one step.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from heapq import merge
from typing import Protocol

from raftmq.common.ids import Generation
from raftmq.core.records.state_machine import StateMachine
from raftmq.node.io_interfaces import DropState, PutState, StateKind, WriteOp

StateRow = tuple[StateKind, bytes, bytes]
_LENGTHS = struct.Struct(">BII")


class StateSource(Protocol):
    """The part of ``Store`` that reads persisted state."""

    def state(
        self, generation: Generation, kind: StateKind, begin: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]: ...


def take_state_ops(machine: StateMachine, generation: Generation) -> list[WriteOp]:
    """Return the writes that bring the stored state up to the machine's applied index. They belong in one batch."""
    ops: list[WriteOp] = [DropState(generation, *keys) for keys in machine.take_deleted_ranges()]
    ops += [PutState(generation, kind, key, value) for kind, key, value in machine.take_changed_rows()]
    return ops


class QueuedState:
    """The combined effect of the writes `ops` on the state of one generation."""

    def __init__(self, ops: Iterable[WriteOp], generation: Generation) -> None:
        self._generation = generation
        self._dropped_ranges_by_kind: defaultdict[int, list[DropState]] = defaultdict(list)
        self.values: defaultdict[int, dict[bytes, bytes | None]] = defaultdict(dict)
        """The last value written to each key. None means that the key was deleted."""
        for op in ops:
            if isinstance(op, PutState) and op.generation == generation:
                self.values[op.kind][op.key] = op.value
            elif isinstance(op, DropState) and op.generation == generation:
                self._dropped_ranges_by_kind[op.kind].append(op)
                self.values[op.kind] = {
                    key: value for key, value in self.values[op.kind].items() if not _range_contains_key(op, key)
                }

    def open_rows(self, store: StateSource) -> Iterator[StateRow]:
        """Return all rows as they will be after the writes, in order of kind and key.

        Later writes do not change the result, which may be read on another thread. Raises StorageError, now or then.
        """
        opened = [(kind, store.state(self._generation, kind)) for kind in StateKind]
        return ((kind, key, value) for kind, stored in opened for key, value in self._overlay_changes(kind, stored))

    def _overlay_changes(self, kind: StateKind, stored: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        values = self.values[kind]
        dropped = self._dropped_ranges_by_kind[kind]
        if not (values or dropped):
            return stored
        kept = (
            row for row in stored if row[0] not in values and not any(_range_contains_key(op, row[0]) for op in dropped)
        )
        return merge(kept, sorted((key, value) for key, value in values.items() if value is not None))


def _range_contains_key(op: DropState, key: bytes) -> bool:
    return op.begin <= key and (op.end is None or key < op.end)


class StateDigest:
    """A 16-byte hash of a state machine's keys and values, computed part by part."""

    def __init__(self) -> None:
        self._total = blake2b(digest_size=16)

    @property
    def value(self) -> bytes:
        return self._total.digest()

    def add(self, rows: Iterable[StateRow]) -> None:
        for kind, key, value in rows:
            self._total.update(_LENGTHS.pack(kind, len(key), len(value)) + key + value)
