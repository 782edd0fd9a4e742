"""Bugs of topics that keep the newest record of each key."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftmq.node.controller import reconciler
from raftmq.node.partition import clock_checkpoints
from raftmq.node.partition.compaction import policy, steps
from raftmq.node.partition.compaction.segment import CompactionStep
from raftmq.node.partition.leader.depth_limits import ConsumedPositions
from raftmq.node.replica.log import LogEnd
from raftmq.node.replica.undeliverable_offsets import HiddenOffsets
from tests.mutants.table import Patch, instead, mutant, rewrite

AREA = "compaction"
TIMERS = "tests/node/partition/test_log_tick_timers.py"
READING = "tests/node/partition/test_compacted_reads.py"


@mutant(AREA)
def deletions_go_at_once(patch: Patch) -> None:
    """A tombstone is removed by the next compaction, regardless of its retention time"""
    patch.setattr(policy, "tombstone_horizon", lambda target, *times: target.before)


@mutant(AREA)
def aborted_records_replace(patch: Patch) -> None:
    """Records of an aborted transaction count as the latest values of their keys"""

    @instead(patch, steps, "_plan_move")
    def moving(order: Any, *rest: Any) -> CompactionStep:
        return replace(order(*rest), aborted=())


@mutant(
    AREA,
    "tests/node/queues/test_compacted_queues.py",
    "test_delete_on_ack_removes_nothing_while_the_topic_is_compacted",
)
def acks_remove_compacted_keys(patch: Patch) -> None:
    """A queue group that deletes on acknowledgement removes the keys of a compacted topic"""

    @instead(patch, ConsumedPositions, "__init__")
    def init(original: Any, self: ConsumedPositions, find: Any, *_: Any) -> None:
        original(self, find)


@mutant(AREA, READING, "test_compaction_keeps_tombstones_and_timestamps_after_adding_partitions")
def tombstones_of_moved_keys_expire(patch: Patch) -> None:
    """Tombstones expire after partitions were added, so that values in the old partitions come back"""

    @instead(patch, reconciler, "compaction")
    def settings(original: Any, *rest: Any) -> Any:
        found = original(*rest)
        return found and replace(found, has_moved_keys=False)


@mutant(AREA, READING, "test_tombstone_at_the_end_of_an_idle_compacted_log_removes_the_value_and_then_expires")
def newest_batch_never_compacted(patch: Patch) -> None:
    """The newest batch is never compacted, so that the last tombstone of a quiet partition removes nothing"""
    rewrite(patch, policy, "_count_compactable_extents", "end += 1", "pass")


@mutant(
    AREA,
    "tests/node/replica/test_undeliverable_offsets.py",
    "test_queue_depth_counts_records_of_an_open_transaction_but_not_of_an_aborted_one",
)
def aborted_records_count_as_depth(patch: Patch) -> None:
    """Aborted records and transaction markers count against depth limits"""
    patch.setattr(HiddenOffsets, "add", lambda self, entry: None)


@mutant(AREA, TIMERS, "test_partition_without_leases_or_timers_writes_no_raft_entries_to_checkpoint_its_clock")
def timers_restart_with_each_leader(patch: Patch) -> None:
    """A new leader continues the log tick from the last entry, so that idle time is lost"""

    @instead(patch, LogEnd, "start_term")
    def start(original: Any, self: LogEnd, now: int, wall_ms: int, _led_until: int) -> None:
        original(self, now, wall_ms)


@mutant(AREA, TIMERS, "test_replicated_logical_clock_of_a_partition_does_not_advance_without_a_leader")
def timers_run_without_a_leader(patch: Patch) -> None:
    """A new leader counts the time during which the partition had no leader"""

    @instead(patch, LogEnd, "start_term")
    def start(original: Any, self: LogEnd, now: int, wall_ms: int, _led_until: int) -> None:
        original(self, now, wall_ms, now)


@mutant(AREA, TIMERS, "test_lease_expires_despite_repeated_restarts_of_all_nodes")
def no_clock_checkpoints(patch: Patch) -> None:
    """An idle leader never writes its log tick, so that repeated restarts stop all timers"""
    patch.setattr(clock_checkpoints, "UNRECORDED_MIN_MS", 1 << 40)
