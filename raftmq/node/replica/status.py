"""Whether a replica takes part in its Raft group, and what may change that."""

from __future__ import annotations

from enum import Enum, auto


class ReplicaEvent(Enum):
    """What changes the status of a replica."""

    BEGIN_SWITCH = auto()
    """The writes that replace its data with a snapshot were queued."""
    END_SWITCH = auto()
    """Those writes are durable."""
    HALT = auto()
    FIND_DAMAGE = auto()


class ReplicaStatus(Enum):
    """The status of one ``Replica`` object. A halt is final: a repair opens another object in its place."""

    RUNNING = "running"
    SWITCHING = "switching"
    """It ignores all input until the snapshot that replaces its data is durable."""
    HALTED = "halted"
    """It neither sends nor votes again."""
    DAMAGED = "damaged"
    """It is halted because its stored data is unreadable or has diverged, which a repair or a rebuild may cure."""

    def __init__(self, value: str) -> None:
        # These are read for every message, so they are not properties.
        self.is_running = value == "running"
        self.is_halted = value in ("halted", "damaged")

    def after_event(self, event: ReplicaEvent) -> ReplicaStatus:
        """Return the status after `event`, which must be possible in this one."""
        assert event in TRANSITIONS[self], f"{event.name} is impossible while a replica is {self.value}"
        return TRANSITIONS[self][event]


_HALTS = {ReplicaEvent.HALT: ReplicaStatus.HALTED, ReplicaEvent.FIND_DAMAGE: ReplicaStatus.DAMAGED}
TRANSITIONS = {
    ReplicaStatus.RUNNING:   {**_HALTS, ReplicaEvent.BEGIN_SWITCH: ReplicaStatus.SWITCHING},
    ReplicaStatus.SWITCHING: {**_HALTS, ReplicaEvent.END_SWITCH: ReplicaStatus.RUNNING},
    ReplicaStatus.HALTED:    {**_HALTS, ReplicaEvent.END_SWITCH: ReplicaStatus.HALTED},
    ReplicaStatus.DAMAGED:   {**_HALTS, ReplicaEvent.END_SWITCH: ReplicaStatus.DAMAGED},
}  # fmt: skip
"""A replica can halt in any status, and the latest halt counts. A switch that has begun ends even after a halt."""
