"""The leader's side of a mirrored partition: admitting mirrored batches, fencing the mirror, and tracking its lag."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from raftmq.common.ids import Offset, Tick
from raftmq.core.partition.machine import PartitionMachine
from raftmq.core.partition.mirror import MirrorState
from raftmq.errors import MirrorFenced, PreconditionFailed
from raftmq.node.replica.replica import Replica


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
    """Applies the rules of ``partition.mirror`` to the entries that one leader proposes in one term.

    A leader serves only once it has applied every entry of earlier terms. So the applied state and its own proposals
    are all that can precede its next entry, and an entry that it admits is valid on every replica.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._proposed: MirrorState | None = None
        """The state after this term's proposals, or None if there were none."""
        self._report: tuple[Offset, Tick] | None = None
        """The source's end offset and the time of its last report. Reports are not replicated, so that an idle mirror
        does not grow the log."""

    @property
    def applied(self) -> MirrorState:
        machine = self._replica.machine
        assert isinstance(machine, PartitionMachine), "only the topics of users are mirrored"
        return machine.mirror

    @property
    def _state(self) -> MirrorState:
        return self._proposed or self.applied

    def admit(self) -> None:
        """Raise an error unless the mirror may change the partition now. The leader must be serving."""
        if self._state.is_fenced:
            raise MirrorFenced(
                "the partition no longer accepts mirrored records, because the topic is being promoted to a writable "
                "topic"
            )
        if not self._state.accepts(self._replica.end_offset):
            raise PreconditionFailed(
                f"the partition cannot be mirrored: it has other records from offset {self._state.end_offset} on"
            )

    def batch_proposed(self) -> None:
        """Record that the last entry of the log is a mirrored batch."""
        self._proposed = replace(self._state, end_offset=self._replica.end_offset)

    def fence_proposed(self) -> None:
        self._proposed = replace(self._state, is_fenced=True)

    def report(self, source_end_offset: Offset, now: Tick) -> None:
        self._report = source_end_offset, now

    def lag(self, now: Tick, wall_ms: int) -> MirrorLag:
        """Return the lag according to the last report in this term, or else according to the last mirrored batch."""
        state = self.applied
        source_end, age_ms = state.source_end_offset, max(0, wall_ms - state.wall_ms) if state.wall_ms else None
        if self._report is not None:
            source_end, age_ms = max(source_end, self._report[0]), now - self._report[1]
        return MirrorLag(state.end_offset, max(source_end, state.end_offset), age_ms)
