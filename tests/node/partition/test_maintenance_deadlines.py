"""A background task visits a Raft group when its deadline has passed on either clock."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from raftmq.common.ids import Tick
from raftmq.node.partition.maintenance_schedule import Deadlines
from raftmq.node.replica.log import LogClock

WALL_MS = 1_700_000_000_000


def leader(group: int) -> Any:
    return SimpleNamespace(id=group, stamp=LogClock(Tick(0), WALL_MS, 0, 0).stamp)


def test_per_group_maintenance_timer_fires_once_and_can_be_rescheduled_or_cancelled() -> None:
    deadlines = Deadlines()
    for group, wait_ms in ((1, 100), (2, 100), (3, 100), (4, 0), (2, 500), (3, None)):
        deadlines.set(leader(group), wait_ms, Tick(0), WALL_MS)
    due = [deadlines.take_due(Tick(ms), WALL_MS + ms) for ms in (0, 99, 100, 499, 500, 10_000)]
    assert due == [[4], [], [1], [], [2], []]


def test_maintenance_deadline_fires_when_the_wall_clock_jumps_forward_to_it() -> None:
    deadlines = Deadlines()
    deadlines.set(leader(1), 5_000, Tick(0), WALL_MS)
    assert deadlines.take_due(Tick(10), WALL_MS + 5_000) == [1]


def test_maintenance_deadline_fires_on_time_when_the_wall_clock_jumps_back() -> None:
    deadlines = Deadlines()
    deadlines.set(leader(1), 5_000, Tick(0), WALL_MS)
    assert deadlines.take_due(Tick(5_000), WALL_MS - 86_400_000) == [1]
