"""Bugs between the core and the disk, in the order of writes and responses."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from raftmq.common.ids import LogIndex
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records import log_entry
from raftmq.core.records.state_machine import StateKind
from raftmq.node.io_interfaces import PutReplica, StorageError, StorageStalled, TruncateFrom
from raftmq.node.partition.leader.append import Acks
from raftmq.node.partition.leader.partition_leader import PartitionLeader
from raftmq.node.replica.io_driver import Driver
from raftmq.node.replica.io_rounds import RoundOutput
from raftmq.node.replica.log import EntryCache
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.replication import ReadBackBuffers
from raftmq.node.storage.sync_checkpoint import SyncCheckpointFile
from raftmq.testing.sim.world.memory_store import MemoryStore
from tests.mutants.table import Patch, instead, mutant

AREA = "pump and disk"
MEMORY_STORE = "tests/node/storage/test_memory_store.py"
REPLICATION = "tests/node/replica/test_replication.py"
SUSPICION = "tests/node/storage/test_lost_write_detection.py"


@mutant(AREA)
def acknowledge_on_append(patch: Patch) -> None:
    """A record is acknowledged as soon as the leader's disk has it, whatever was asked for."""

    @instead(patch, PartitionLeader, "note_progress")
    def progressing(progressed: Any, self: PartitionLeader, now: Any) -> None:
        if self.is_current:
            for acks in (Acks.QUORUM, Acks.ALL):
                self._complete_pending_acks(acks, self.group.node.persisted_index, now)
        progressed(self, now)


@mutant(AREA)
def answers_leave_with_the_round(patch: Patch) -> None:
    """What must wait for the sync is sent when the write is ordered."""

    @instead(patch, ReplicaManager, "round")
    def making(make: Any, self: ReplicaManager) -> Any:
        made, reads = make(self)
        if made is not None:
            self._send_after_sync(made.after, {mark.group: mark.generation for mark in made.marks})
            made.after.clear()
        return made, reads


@mutant(AREA)
def hard_state_in_another_batch(patch: Patch) -> None:
    """Term and vote are written one round after the entries and answers that rest on them."""
    make = ReplicaManager.round
    held: dict[int, list[Any]] = {}

    def making(self: ReplicaManager) -> Any:
        made, reads = make(self)
        if made is not None:
            rows = [op for op in made.ops if isinstance(op, PutReplica)]
            earlier = held.pop(id(self), [])
            made.ops[:] = earlier + [op for op in made.ops if not isinstance(op, PutReplica)]
            held[id(self)] = rows
        return made, reads

    patch.setattr(ReplicaManager, "round", making)


@mutant(AREA)
def truncation_not_written(patch: Patch) -> None:
    """Entries that another leader did not keep stay on disk."""

    @instead(patch, ReplicaManager, "round")
    def making(make: Any, self: ReplicaManager) -> Any:
        made, reads = make(self)
        if made is not None:
            made.ops[:] = [op for op in made.ops if not isinstance(op, TruncateFrom)]
        return made, reads


@mutant(
    AREA,
    "tests/node/replica/test_io_driver.py",
    "test_write_synced_by_the_io_driver_is_readable_after_a_simulated_store_crash",
)
def no_sync(patch: Patch) -> None:
    """The storage thread reports what it has written, and not synced."""

    def write_only(self: Driver, rounds: Any) -> None:
        self._write_retrying_stalls([op for each in rounds for op in each.ops])

    patch.setattr(Driver, "_write_and_sync", write_only)


@mutant(
    AREA, MEMORY_STORE, "test_simulated_disk_detects_the_loss_of_its_last_fsync_only_if_its_sync_checkpoint_is_durable"
)
def marker_before_the_sync(patch: Patch) -> None:
    """The sync checkpoint promises what is not synced yet."""

    @instead(patch, MemoryStore, "sync")
    def syncing(sync: Any, self: MemoryStore) -> None:
        disk = self._disk
        disk.mark = disk.mark._replace(sequence=disk.sequence, term=self._term, groups=self._groups)
        sync(self)


@mutant(
    AREA, SUSPICION, "test_new_raft_term_or_group_is_recorded_in_the_sync_checkpoint_file_before_the_wal_is_fsynced"
)
def marker_not_settled(patch: Patch) -> None:
    """The sync checkpoint is written, and never made durable."""
    patch.setattr(SyncCheckpointFile, "settle", lambda self: None)


@mutant(AREA)
def applied_index_without_its_effects(patch: Patch) -> None:
    """How far a partition is applied is written down, what it knows of its producers is not."""

    @instead(patch, PartitionMachine, "take_changed_rows")
    def taking(take: Any, self: PartitionMachine) -> Any:
        return [row for row in take(self) if row[0] is not StateKind.PRODUCER]


@mutant(AREA)
def effects_without_the_applied_index(patch: Patch) -> None:
    """What a partition knows of its producers is written down, how far it is applied only the first time."""

    @instead(patch, PartitionMachine, "take_changed_rows")
    def taking(take: Any, self: PartitionMachine) -> Any:
        first = not self._taken_index
        return [row for row in take(self) if first or row[0] is not StateKind.APPLIED]


@mutant(AREA, REPLICATION, "test_follower_never_persists_applied_state_ahead_of_the_log_entries_it_came_from")
def effects_ahead_of_the_log(patch: Patch) -> None:
    """Derived state is written a round before the entries that it comes from."""

    @instead(patch, Replica, "_queue_state_writes")
    def putting(take: Any, self: Replica, outbox: RoundOutput) -> None:
        at = len(outbox.round.ops)
        take(self, outbox)
        rows = outbox.round.ops[at:]
        if rows:
            with suppress(StorageError, StorageStalled):
                self._store.write(rows)
                del outbox.round.ops[at:]


@mutant(AREA, "tests/node/replica/test_entry_cache.py", "test_entry_cache_returns_none_for_evicted_offsets")
def tail_forgets_too_early(patch: Patch) -> None:
    """Entries leave the memory before the disk has them."""
    evict = EntryCache.evict
    patch.setattr(EntryCache, "evict", lambda self, budget, limit: evict(self, budget, LogIndex(1 << 60)))


@mutant(
    AREA, "tests/node/replica/test_readback.py", "test_log_truncation_clears_the_entries_cached_for_a_lagging_follower"
)
def read_back_survives_a_truncation(patch: Patch) -> None:
    """What was read from disk before a truncation is used after it."""
    patch.setattr(ReadBackBuffers, "on_log_truncated", lambda self: None)


@mutant(AREA)
def applied_before_committed(patch: Patch) -> None:
    """A replica applies whatever its log holds."""

    @instead(patch, Replica, "_apply")
    def applying(apply: Any, self: Replica, outbox: RoundOutput) -> None:
        core = self.node._core
        committed = core.commit_index
        core.commit_index = core.log.last
        try:
            apply(self, outbox)
        finally:
            core.commit_index = max(committed, core.applied_index)


@mutant(AREA, "tests/core/records/test_log_entry.py", "test_bit_flipped_or_truncated_log_entry_is_corrupt")
def checksums_not_compared(patch: Patch) -> None:
    """Whatever the disk gives back is taken for what was written."""
    real = log_entry.crc32c
    patch.setattr(log_entry, "crc32c", lambda data: _Agreeing(real(data)))


class _Agreeing(int):
    """Equal to every number."""

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = int.__hash__
