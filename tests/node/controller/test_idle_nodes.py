"""The background work of idle nodes, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.common.aligned_timers import next_aligned_tick, sleep_until_aligned
from raftmq.common.ids import Tick
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.node.coordinator.transactions import TransactionCoordinator
from tests.node.controller.nodes import running

pytestmark = pytest.mark.extended


def test_group_and_transaction_coordinators_do_no_periodic_work_until_their_internal_topic_exists(monkeypatch):
    looks = []
    for kind in (Coordinator, TransactionCoordinator):
        monkeypatch.setattr(
            kind, "run_maintenance", lambda self, look=kind.run_maintenance: (looks.append(type(self)), look(self))
        )
    with running() as cluster:
        cluster.create_topic("orders")
        cluster.pass_time(1)
        looks.clear()
        cluster.pass_time(5)
        assert looks == []
        leader = cluster.leader()
        cluster.do(leader, cluster.at(leader).ensure_groups_topic(20_000))
        cluster.pass_time(5)
        assert set(looks) == {Coordinator}


def test_periodic_tasks_wake_at_multiples_of_their_interval_whenever_they_started():
    async def turns(every_s, first_s):
        await asyncio.sleep(first_s)
        for _ in range(3):
            await sleep_until_aligned(every_s)
            moments.append(round(asyncio.get_running_loop().time() * 1_000))

    async def all_turns():
        await asyncio.gather(turns(0.2, 0.013), turns(0.3, 0.171), turns(1.0, 0.999))

    moments = []
    with running() as cluster:
        cluster.do(1, all_turns())
    assert len(set(moments)) > 3
    assert {moment % 100 for moment in moments} == {0}
    assert [next_aligned_tick(Tick(now), 100) for now in (0, 1, 99, 100)] == [100, 100, 100, 200]
