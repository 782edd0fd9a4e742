"""The leader's side of a mirrored partition: accepting the mirror's batches, rejecting them once a promotion has begun
(fencing), rejecting other writers after a demotion, and tracking the lag.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from raftmq.common.ids import Offset, Tick
from raftmq.core.partition.mirror import MirrorState
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.errors import MirrorFenced, PreconditionFailed, TopicReadOnly
from raftmq.node.replica.interfaces import LeadingReplica
from raftmq.v1 import mirrors_pb2


class MirrorLag(NamedTuple):
    """How far a mirrored partition is behind its source."""

    end_offset: Offset
    source_end_offset: Offset
    report_age_ms: int | None
    """The time since the mirror reported `source_end_offset`, or None if it never has."""

    @property
    def offsets(self) -> int:
        return self.source_end_offset - self.end_offset


class MirrorLeader:
    """Decides whether a partition's leader may accept a mirror's writes, and tracks the mirror's lag, during one Raft
    term.

    A leader serves only once it has applied every entry of earlier terms. So the applied state and its own proposals
    are all that can precede its next entry, and an entry that it admits is valid on every replica.
    """

    def __init__(self, replica: LeadingReplica) -> None:
        self._replica = replica
        self._proposed_state: MirrorState | None = None
        """The state after this term's proposals, or None if there were none."""
        self._last_progress_report: tuple[Offset, Tick] | None = None
        """The source's end offset and the time of its last report. Of a report, only a changed comparison is
        replicated, so that an idle mirror does not grow the log."""
        self.failed_groups = 0
        """The number of consumer groups whose offsets the mirror could not copy, according to that report."""
        self.comparison: mirrors_pb2.Comparison | None = None
        """The differences from the source, if that report had a comparison."""

    @property
    def _machine(self) -> PartitionMachine:
        machine = self._replica.machine
        assert isinstance(machine, PartitionMachine), "only the topics of users are mirrored"
        return machine

    @property
    def applied_state(self) -> MirrorState:
        return self._machine.mirror

    @property
    def stored_comparison(self) -> bytes:
        return self._machine.comparison

    @property
    def inherited_comparison(self) -> mirrors_pb2.Comparison | None:
        """The comparison that an earlier leader stored, until the mirror reports to this one."""
        if self._last_progress_report is None and self.stored_comparison:
            return mirrors_pb2.Comparison.FromString(self.stored_comparison)
        return None

    @property
    def _state(self) -> MirrorState:
        return self._proposed_state or self.applied_state

    def admit(self) -> None:
        """Raise an error if the partition must reject the mirror, because a promotion has begun or it has records of
        other writers. The leader must have applied all entries of earlier terms.
        """
        if self._state.is_fenced:
            raise MirrorFenced(
                "the partition no longer accepts mirrored records, because the topic is being promoted to a writable "
                "topic"
            )
        if not self._state.may_append_at(self._replica.end_offset):
            raise PreconditionFailed(
                f"the partition cannot be mirrored: its records from offset {self._state.end_offset} on were not "
                "written by a mirror"
            )

    def note_batch_proposed(self) -> None:
        """Record that the last entry of the log is a mirrored batch."""
        self._proposed_state = replace(self._state, end_offset=self._replica.end_offset)

    def note_fence_proposed(self, epoch: int) -> None:
        self._proposed_state = self._state.as_fenced(epoch)

    def note_demotion_proposed(self, epoch: int) -> None:
        """Record that the last entry of the log is a demotion. Earlier reports are about another source."""
        self._proposed_state = self._state.as_demoted(epoch, self._replica.end_offset)
        self._last_progress_report = None
        self.failed_groups = 0
        self.comparison = None

    @property
    def is_demoted(self) -> bool:
        return self._state.is_demoted

    def expect_writable(self) -> None:
        if self._state.is_demoted:
            raise TopicReadOnly("the topic has become a mirror, and is read-only until it is promoted", field="topic")

    def is_settled(self) -> bool:
        """Return whether only a mirror can extend the log of this demoted partition, and may do so at its end. The
        markers of transactions that were open at the demotion are still appended after it.
        """
        return (
            self.applied_state.is_demoted
            and self._state.may_append_at(self._replica.end_offset)
            and not self._machine.producers.has_open_transaction
        )

    def note_progress_report(
        self, source_end_offset: Offset, now: Tick, failed_groups: int, comparison: mirrors_pb2.Comparison | None
    ) -> None:
        self._last_progress_report = source_end_offset, now
        self.failed_groups = failed_groups
        self.comparison = comparison

    def lag(self, now: Tick, wall_ms: int) -> MirrorLag:
        """Return how far the partition is behind its source, according to the mirror's last progress report to this
        leader, or else to the last mirrored batch.
        """
        state = self.applied_state
        source_end = state.source_end_offset
        age_ms = max(0, wall_ms - state.wall_ms) if state.wall_ms else None
        if self._last_progress_report is not None:
            source_end = max(source_end, self._last_progress_report[0])
            age_ms = now - self._last_progress_report[1]
        return MirrorLag(state.end_offset, max(source_end, state.end_offset), age_ms)
