"""Nodes with many partitions that get little CPU time: a failure slows them down, and they settle again."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raftmq.node.replica.replica import Replica
from raftmq.testing.sim.world.node import NodeProcess
from tests.node.controller.nodes import Nodes, running

pytestmark = pytest.mark.extended

PARTITIONS = 150
TURN_MICROS = 5_000
STEP_MICROS = 8_000


class Starvation:
    """Keeps each process busy after a turn, for longer the more messages and replicas it has handled in it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._steps = 0
        self._busy: dict[NodeProcess, bool] = {}
        """The processes that are busy, and whether each has been asked for another turn meanwhile."""
        self._run = NodeProcess._run
        monkeypatch.setattr(NodeProcess, "_run", lambda process: self._turn(process))
        for name in ("step", "advance"):
            monkeypatch.setattr(Replica, name, self._counted(getattr(Replica, name)))

    def _counted(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            self._steps += 1
            return method(*arguments)

        return call

    def _turn(self, process: NodeProcess) -> None:
        if process in self._busy:
            self._busy[process] = True
            return
        self._steps, self._busy[process] = 0, False
        self._run(process)
        process.agenda.after(TURN_MICROS + STEP_MICROS * self._steps, self._free, process)

    def _free(self, process: NodeProcess) -> None:
        if self._busy.pop(process):
            self._turn(process)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    with running() as nodes:
        nodes.create_topic("orders", PARTITIONS)
        nodes.pass_time(1)
        Starvation(monkeypatch)
        nodes.pass_time(5)
        yield nodes


def led_by(cluster: Nodes, number: int) -> int:
    led = cluster.node_core(number).replicas.led_replicas.values()
    return sum(replica.can_serve() for replica in led if replica.id)


def leaderships_ended(cluster: Nodes) -> int:
    return sum(cluster.node_core(number).events.elections.leaderships_ended for number in cluster.up())


DEPOSES_LEADERS = pytest.mark.xfail(
    reason="known fault: the returning node campaigns before it hears a peer, and deposes 5 to 11 of 150 leaders",
    strict=False,
)


@pytest.mark.parametrize("crash_after_s", [0, 0.6, 0.9, pytest.param(1.0, marks=DEPOSES_LEADERS)])
def test_cpu_starved_cluster_moves_only_the_leaderships_of_a_crashed_node(cluster: Nodes, crash_after_s) -> None:
    cluster.pass_time(crash_after_s)
    victim = cluster.others(cluster.leader())[0]
    share = led_by(cluster, victim)
    cluster.stop(victim)
    cluster.pass_time(30)
    assert sum(led_by(cluster, number) for number in cluster.up()) == PARTITIONS
    assert leaderships_ended(cluster) == 0
    cluster.nodes[victim].boot()
    cluster.pass_time(25)  # leaderships are moved back only after 30 seconds
    assert sum(led_by(cluster, number) for number in cluster.up()) == PARTITIONS
    cluster.pass_time(60)
    assert [led_by(cluster, number) for number in cluster.up()] == [share] * 3
    assert leaderships_ended(cluster) <= share * 1.1, "a leadership that the returning node takes is moved back"
