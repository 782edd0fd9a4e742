"""Reads one replica's stored data in small steps, and reports its damage for repair."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import NamedTuple

import structlog

from raftmq.common.ids import Generation, LogIndex, Offset
from raftmq.core.records.log_entry import is_chain_hash_valid
from raftmq.errors import Unavailable
from raftmq.node.io_interfaces import SegmentDamaged, StateKind, StorageError, Store
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.replica.tiers.stored_segment import read_compacted_records

STEP_BYTES, STEP_ENTRIES = 256 * 1024, 128
"""The most that one read takes, so that it holds the GIL for about a millisecond."""
ENTRY_COST_BYTES, STEP_COST_BYTES = 1024, 32 * 1024
"""What an entry and a read count against a rate limit, beyond their size. This limits the CPU time too."""

_log = structlog.get_logger(__name__)


class ScanStep(NamedTuple):
    """What one read has verified."""

    size: int
    entries: int = 0

    @property
    def cost_bytes(self) -> int:
        return self.size + self.entries * ENTRY_COST_BYTES + STEP_COST_BYTES


class ReplicaScan:
    """One pass over a replica, which ends early if the replica halts or its data is replaced.

    The caller sets the pace between the steps. `retry_s` is the pause after a read that was not possible at the moment.
    """

    def __init__(self, replicas: ReplicaManager, reader: LogReader, replica: Replica, retry_s: float) -> None:
        self._replicas = replicas
        self._reader = reader
        self._replica = replica
        self._generation = replica.generation
        self._retry_s = retry_s
        self._has_met_damage = False
        self.next_index = LogIndex(0)
        """The log entry with which the scan continues."""

    @property
    def is_clean(self) -> bool:
        """Whether every read so far has succeeded, and the replica still uses the data that was read."""
        return not self._has_met_damage and self._is_current()

    async def verify_records(self) -> AsyncIterator[ScanStep]:
        """Verify the applied entries from `next_index` on, and the compacted records."""
        async for step in self._report_damage(self._verify_log(), self._verify_compacted_segment()):
            yield step

    async def verify_everything(self) -> AsyncIterator[ScanStep]:
        """Verify the records, the stored state, and last the entries that were applied meanwhile.

        The state has the only copy of the messages that a queue keeps beyond retention.
        """
        parts = self._verify_log(), self._verify_compacted_segment(), self._verify_state(), self._verify_log()
        async for step in self._report_damage(*parts):
            yield step

    async def _report_damage(self, *parts: AsyncIterator[ScanStep]) -> AsyncIterator[ScanStep]:
        try:
            for part in parts:
                async for step in part:
                    yield step
        except StorageError as error:
            self._has_met_damage = True
            if self._is_current():
                _log.error("stored records are damaged", group=self._replica.id, error=str(error))
                self._replicas.on_damage_found(self._replica, error)

    async def _verify_log(self) -> AsyncIterator[ScanStep]:
        replica = self._replica
        end = applied_and_stored(replica)
        chain = None

        def is_stored() -> bool:
            return self._is_current() and replica.row.raft_start <= self.next_index

        while self._is_current():
            if self.next_index <= replica.row.raft_start:
                self.next_index = replica.row.raft_start
                chain = replica.row.anchor.chain
            if self.next_index > end:
                return
            last = LogIndex(min(end, self.next_index + STEP_ENTRIES - 1))
            work = partial(_check_entries, self._generation, self.next_index, last, chain)
            try:
                result = await self._read(work, is_stored)
            except SegmentDamaged as damage:
                self._has_met_damage = True
                self._replicas.on_damage_found(replica, damage)
                self.next_index = damage.next_index  # The repair verifies the whole file.
                chain = None
                continue
            if result is not None:
                step, chain = result
                self.next_index = LogIndex(self.next_index + step.entries)
                yield step

    async def _verify_compacted_segment(self) -> AsyncIterator[ScanStep]:
        offset = Offset(0)
        while self._replica.compaction_state.segment is not None and self._is_current():
            work = partial(
                read_compacted_records, generation=self._generation, offset=offset, max_bytes=STEP_COST_BYTES
            )
            if not (records := await self._read(work, self._is_current)):
                return
            offset = Offset(records[-1][0] + 1)
            yield ScanStep(sum(len(value) for _, value in records))

    async def _verify_state(self) -> AsyncIterator[ScanStep]:
        position: tuple[StateKind, bytes] | None = min(StateKind), b""
        while position is not None and self._is_current():
            result = await self._read(partial(_check_state, self._generation, *position), self._is_current)
            if result is None:
                return
            step, position = result
            yield step

    async def _read[T](self, work: Callable[[Store], T], is_stored: Callable[[], bool]) -> T | None:
        """Return the result of `work`, or None if it failed because the data was removed meanwhile.

        Raises StorageError after two failures, because a single one may be a transient bit flip.
        """
        has_failed = False
        while True:
            try:
                result = await self._reader.read(
                    partial(_result_or_storage_error, work), self._generation, "records for verification"
                )
            except Unavailable:
                await asyncio.sleep(self._retry_s)
                continue
            if not isinstance(result, StorageError):
                return result
            if not is_stored():
                return None
            if has_failed:
                raise result
            has_failed = True

    def _is_current(self) -> bool:
        replica = self._replica
        is_hosted = self._replicas.group(replica.id) is replica
        return is_hosted and replica.row.generation == self._generation and not replica.status.is_halted


def applied_and_stored(replica: Replica) -> LogIndex:
    """Return the last entry that a scan reads. Later ones may be missing from the disk, or be replaced."""
    return min(replica.machine.applied_index, replica.node.persisted_index)


def _result_or_storage_error[T](work: Callable[[Store], T], store: Store) -> T | StorageError:
    try:
        return work(store)
    except StorageError as error:
        return error


def _check_entries(
    generation: Generation, first: LogIndex, last: LogIndex, chain: bytes | None, store: Store
) -> tuple[ScanStep, bytes]:
    """Verify some entries from `first` on, which follow the running checksum `chain` if that is known. Also return the
    running checksum after them."""
    entries = store.read_entries(generation, first, last, STEP_BYTES)
    if chain is not None and not is_chain_hash_valid(chain, entries[0]):
        raise StorageError(f"the log's running checksum does not match at log index {first}")
    return ScanStep(sum(entry.size for entry in entries), len(entries)), entries[-1].chain


def _check_state(
    generation: Generation, first_kind: StateKind, begin: bytes, store: Store
) -> tuple[ScanStep, tuple[StateKind, bytes] | None]:
    """Read some rows of the state, whose checksums the store verifies. Also return where to continue, if anywhere."""
    size = rows = 0
    for kind in sorted(kind for kind in StateKind if kind >= first_kind):
        for key, value in store.state(generation, kind, begin if kind is first_kind else b""):
            if size >= STEP_BYTES or rows >= STEP_ENTRIES:
                return ScanStep(size), (kind, key)
            size += len(key) + len(value)
            rows += 1
    return ScanStep(size), None
