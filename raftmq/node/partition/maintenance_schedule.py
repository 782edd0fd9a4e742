"""Tracks when a background task must next visit each Raft group that this node leads, to skip idle ones."""

from __future__ import annotations

from math import inf

from raftmq.common.ids import GroupId, Tick
from raftmq.node.replica.replica import Replica


class Deadlines:
    """Holds at most one deadline for each Raft group. A check costs nothing until the earliest one has passed.

    A leader's wall-clock timestamps follow the wall clock, or the monotonic clock if the wall clock has jumped too far
    (``LogEnd.stamp``). A deadline is therefore kept on both clocks, and has passed as soon as either has reached it.
    """

    def __init__(self) -> None:
        self._deadlines: dict[GroupId, tuple[int, int]] = {}
        self._earliest_tick: float = inf
        self._earliest_wall_ms: float = inf

    def set(self, replica: Replica, wait_ms: int | None, now: Tick, wall_ms: int) -> None:
        """Set the deadline of a Raft group that this node leads to `wait_ms` from now, or remove it if that is None."""
        if wait_ms is None:
            self._deadlines.pop(replica.id, None)
            return
        if wait_ms > 0:
            wall_ms = replica.stamp(now, wall_ms).wall_ms
        self._deadlines[replica.id] = now + wait_ms, wall_ms + wait_ms
        self._earliest_tick = min(self._earliest_tick, now + wait_ms)
        self._earliest_wall_ms = min(self._earliest_wall_ms, wall_ms + wait_ms)

    def take_due(self, now: Tick, wall_ms: int) -> list[GroupId]:
        """Remove the deadlines that have passed, and return their Raft groups."""
        if now < self._earliest_tick and wall_ms < self._earliest_wall_ms:
            return []
        deadlines = self._deadlines
        due = [group for group, (tick, wall) in deadlines.items() if tick <= now or wall <= wall_ms]
        for group in due:
            del deadlines[group]
        self._earliest_tick = min((tick for tick, _ in deadlines.values()), default=inf)
        self._earliest_wall_ms = min((wall for _, wall in deadlines.values()), default=inf)
        return due
