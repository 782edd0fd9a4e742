"""Reads the records that a partition's queue groups hold outside the log."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice

from raftmq.common.ids import Generation, Offset
from raftmq.core.partition.queues.held_records import HeldRecords, held_key
from raftmq.errors import DataLoss, NotLeader
from raftmq.node.io_interfaces import StateKind, Store
from raftmq.node.queues.record_cache import held_wall_ms
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.replica.stored_state import QueuedState

AHEAD_RECORDS, AHEAD_BYTES = 256, 256 * 1024
"""The most that one read from disk fetches. Reads double in size while they are sequential, as in a redrive."""


class HeldReader:
    """Finds a held record in the state machine, among the queued writes, or on disk, which it passes in that order.

    The record at an offset never changes, so one that was read ahead is valid for as long as the offset is held.
    """

    def __init__(self, held: HeldRecords, replica: Replica, replicas: ReplicaManager, reader: LogReader) -> None:
        self._held = held
        self._replica = replica
        self._generation = replica.generation
        self._replicas = replicas
        self._reader = reader
        self._read_ahead_records: dict[int, bytes] = {}

    async def get(self, offset: Offset) -> bytes | None:
        """Return the record, or None if it is not held. Raises DataLoss, NotLeader or Unavailable."""
        for is_last in (False, True):  # try twice: damage persists, but a transient bit flip does not
            if offset not in self._held:
                return None
            if (record := self._held.records.get(offset, self._read_ahead_records.get(offset))) is not None:
                return record
            try:
                # The offset may be damaged, or one that follows it.
                self._read_ahead_records = records = await self._read(
                    [offset] if is_last else self._offsets_to_read_ahead(offset)
                )
            except DataLoss:
                continue
            if offset in records:
                return records[offset]
        if offset not in self._held:
            return None
        replica = self._replica
        if not replica.status.is_running or replica.row.generation != self._generation:
            raise NotLeader("this node does not lead the partition any more")
        problem = f"the copy of the record at offset {offset} that a queue keeps outside the log cannot be read"
        self._replicas.on_damage_found(replica, problem)
        raise DataLoss(problem)

    async def first_offset_since(self, first: int, end: Offset, wall_ms: int) -> Offset:
        """Return the first offset in [`first`, `end`) whose record is held and was appended at or after `wall_ms`, or
        else `end`. Times never fall with the offset, so a binary search finds it.
        """
        first_offset = end
        low = first
        high = int(end)
        while low < high:
            middle = (low + high) // 2
            offset = next(self._held.offsets.offsets(middle), high)
            if offset >= high:
                high = middle
            elif (record := await self.get(Offset(offset))) is None:
                continue  # it was freed meanwhile
            elif held_wall_ms(record) >= wall_ms:
                first_offset = Offset(offset)
                high = middle
            else:
                low = offset + 1
        return first_offset

    def _offsets_to_read_ahead(self, first: int) -> list[int]:
        held = self._held.offsets
        offsets = list[int]()
        size = 0
        is_sequential = (
            self._read_ahead_records and next(held.offsets(max(self._read_ahead_records) + 1), None) == first
        )
        for offset in islice(
            held.offsets(first), min(2 * len(self._read_ahead_records), AHEAD_RECORDS) if is_sequential else 1
        ):
            size += self._held.size_of(offset)
            if offsets and size > AHEAD_BYTES:
                break
            offsets.append(offset)
        return offsets

    async def _read(self, offsets: Sequence[int]) -> dict[int, bytes]:
        keys = [held_key(offset) for offset in offsets]
        queued = QueuedState(self._replicas.queued_ops(), self._generation).values[StateKind.QUEUE_HELD]
        stored = await self._reader.read(
            partial(_read_held_values, self._generation, keys), self._generation, "a held record"
        )
        records = [queued.get(key) or value for key, value in zip(keys, stored, strict=True)]
        return {offset: record for offset, record in zip(offsets, records, strict=True) if record is not None}


def _read_held_values(generation: Generation, keys: Sequence[bytes], store: Store) -> list[bytes | None]:
    return store.state_values(generation, StateKind.QUEUE_HELD, keys)
