"""Chooses the next step that brings a replica's compacted segment closer to its target. ``cleaner`` carries it out."""

from __future__ import annotations

from raftmq.common.ids import LogIndex
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.compacted_segment import SegmentSummary
from raftmq.node.partition.compaction.segment import SLICE_BYTES, CompactionStep
from raftmq.node.replica.replica import Replica


def begin_step(replica: Replica) -> CompactionStep | None:
    """Plan the next compaction step and mark it as in progress, or return None if no step can run now."""
    machine = replica.machine
    if (
        not isinstance(machine, PartitionMachine)
        or not replica.status.is_running
        or not replica.compaction_state.may_begin_step
    ):
        return None
    step = _plan_step(replica, machine)
    if step is not None:
        replica.compaction_state.begin(step)
    return step


def _plan_step(replica: Replica, machine: PartitionMachine) -> CompactionStep | None:
    """Choose the next compaction step, or return None if there is no work.

    Records below the log start offset are removed first, because the removal of old log entries waits for that.
    Then entries are moved into the compacted segment. Tombstones are removed last, so that each of them has been in
    the segment.
    """
    first = replica.row.raft_start
    target = machine.compaction_target
    segment = replica.compaction_state.segment
    if segment is None:
        segment = SegmentSummary(before=replica.row.anchor.offset, log_start=machine.log_start_offset)
    if segment.log_start < machine.log_start_offset:
        return CompactionStep(replica.generation, segment, first, log_start=machine.log_start_offset)
    if target is None:
        return None
    end = LogIndex(min(target.index, replica.node.persisted_index + 1))
    if first < end:
        return _plan_move(replica, machine, segment, end)
    deletions_before = min(target.deletions_before, segment.before)
    if segment.deletions_before < deletions_before:
        return CompactionStep(replica.generation, segment, first, deletions_before=deletions_before)
    return None


def _plan_move(replica: Replica, machine: PartitionMachine, segment: SegmentSummary, end: LogIndex) -> CompactionStep:
    """Plan a compaction step that moves the log entries before `end` into the compacted segment. The step is
    limited to about ``SLICE_BYTES``, because it lists its aborted transactions and a long log may have many."""
    assert machine.compaction_target is not None
    first = replica.row.raft_start
    size = 0
    until = machine.compaction_target.before
    for extent in replica.extents:
        size += extent.size
        if extent.last_index >= first and size >= SLICE_BYTES:
            end = LogIndex(min(end, extent.last_index + 1))
            until = min(until, extent.next_offset)
            break
    aborted = tuple(machine.transactions.aborted_in(segment.before, until))
    return CompactionStep(replica.generation, segment, first, end, machine.compaction_target.before, aborted)
