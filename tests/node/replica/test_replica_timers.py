"""When the replica timers wake Raft groups."""

from dataclasses import dataclass
from typing import cast

from raftmq.common.ids import GroupId, ReplicaId, Term, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.liveness.replica_timers import ReplicaTimers
from raftmq.node.replica.replica import Replica
from tests.support.replica.world import Time


@dataclass
class FakeReplica:
    id: int
    wanted: int | None
    leadership: object = "leads"

    def deadline(self) -> int | None:
        return self.wanted

    def tick(self, now: Tick) -> bool:
        return True

    def idle_while_alive(self, since: Tick) -> list[ReplicaId]:
        return []


def no_term(_: GroupId) -> Term | None:
    return None


def test_rescheduled_replica_timer_does_not_fire_at_its_old_deadline() -> None:
    groups = {number: FakeReplica(number, None) for number in (1, 2)}
    touched: list[int] = []
    hosted = cast("dict[GroupId, Replica]", groups)
    deadlines = ReplicaTimers(hosted, NodeHeartbeats(no_term), Time(), touched.append, RaftConfig())

    def moves(number: int, to: int | None) -> None:
        groups[number].wanted = to
        deadlines.reschedule(cast(Replica, groups[number]))

    for at in range(10, 20):
        moves(1, at)
    moves(2, 30)
    assert deadlines.earliest_deadline(Tick(1000)) == 19
    moves(1, None)
    assert deadlines.earliest_deadline(Tick(1000)) == 30
    assert deadlines.earliest_deadline(Tick(25)) == 25
    deadlines.tick(Tick(29))
    assert not touched
    deadlines.tick(Tick(30))
    assert touched == [2]
    assert deadlines.earliest_deadline(Tick(1000)) == 1000
    moves(2, 40)
    del groups[2]
    assert deadlines.earliest_deadline(Tick(1000)) == 1000


def test_raft_timeouts_are_postponed_after_an_event_loop_stall_but_not_twice_in_a_row() -> None:
    group = FakeReplica(1, 1000)
    touched = list[int]()
    time = Time()
    hosted = cast("dict[GroupId, Replica]", {1: group})
    deadlines = ReplicaTimers(hosted, NodeHeartbeats(no_term), time, touched.append, RaftConfig())
    deadlines.reschedule(cast(Replica, group))
    deadlines.tick(Tick(200))
    deadlines.tick(Tick(1500))
    assert not touched
    assert deadlines.earliest_deadline(Tick(1600)) == 1600, "it does not look again and again meanwhile"
    deadlines.tick(Tick(1550))
    assert not touched
    deadlines.tick(Tick(3000))
    assert touched == [1], "not twice in a row"
