"""Timers on the log tick continue across leader changes and restarts, and never fire early. On simulated nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from raftmq.common.ids import NodeId
from raftmq.node.partition import clock_checkpoints
from raftmq.v1 import transactions_pb2, types_pb2
from tests.node.controller.nodes import SECOND, formed
from tests.support.coordinator.transactions import Cluster
from tests.support.replica.queue_calls import receive
from tests.support.replica.queue_holding import GROUP, Queue
from tests.support.replica.world import World

pytestmark = pytest.mark.extended

LEASE_S = 20


class LeaseQueue(Queue):
    """One partition with a message that can be leased."""

    @property
    def log_tick_s(self) -> float:
        lead = self.lead
        clock = self.nodes[lead].clock
        return self.group(lead, GROUP).stamp(clock.tick(), clock.wall_ms())[0] / 1000

    def hand_over(self, to: int | None = None) -> None:
        old = self.lead
        self.node_core(old).replicas.transfer(GROUP, NodeId(to or self.others(old)[0]))
        self.until(lambda: self.lead != old)

    def kill_leader(self) -> None:
        old = self.lead
        self.stop(old)
        self.until(lambda: self.lead != old)
        self.nodes[old].boot()

    def restart_all(self) -> None:
        for number in self.nodes:
            self.stop(number)
        for node in self.nodes.values():
            node.boot()

    def hand_over_to_a_restarted_node(self) -> None:
        successor = self.others(self.lead)[0]
        self.restart(successor)
        self.pass_time(0.5)
        self.hand_over(successor)

    def lease_lasts_s(self, disturb: Callable[[LeaseQueue], None], every_s: int) -> float:
        """Lease the message, and return after how many seconds the lease expires."""
        began = self.agenda.now
        self.do(self.lead, receive(self.node_core(self.lead).queues, self.known, lease_ms=1000 * LEASE_S))
        for second in range(1, 4 * LEASE_S):
            self.pass_time(1)
            if not any(group.leases.outstanding for group in self.machine.queues.groups.values()):
                break
            if second % every_s == 0:
                disturb(self)
        return (self.agenda.now - began) / SECOND


@pytest.fixture
def leased() -> Iterator[LeaseQueue]:
    with formed(LeaseQueue()) as cluster:
        cluster.form(retention_bytes=0)
        cluster.produce(cluster.lead, b"order")
        yield cluster


@pytest.mark.parametrize("disturb", [LeaseQueue.hand_over, LeaseQueue.kill_leader])
def test_message_lease_expires_on_time_across_leader_changes_without_periodic_clock_entries_in_raft(
    leased: LeaseQueue, disturb: Callable[[LeaseQueue], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clock_checkpoints, "UNRECORDED_MIN_MS", 1 << 40)
    assert LEASE_S <= leased.lease_lasts_s(disturb, every_s=7) < LEASE_S + 5


def test_lease_expires_on_time_across_transfers_to_a_restarted_node(leased: LeaseQueue) -> None:
    assert LEASE_S <= leased.lease_lasts_s(LeaseQueue.hand_over_to_a_restarted_node, every_s=3) < LEASE_S + 3


@pytest.mark.quick
def test_lease_expires_despite_repeated_restarts_of_all_nodes(leased: LeaseQueue) -> None:
    assert LEASE_S <= leased.lease_lasts_s(LeaseQueue.restart_all, every_s=12) < 3 * LEASE_S


@pytest.mark.quick
def test_replicated_logical_clock_of_a_partition_does_not_advance_without_a_leader(leased: LeaseQueue) -> None:
    leased.pass_time(10)
    before = leased.log_tick_s
    survivor = leased.others(leased.lead)[0]
    stopped = leased.others(survivor)
    for number in stopped:
        leased.stop(number)
    leased.pass_time(30)
    leased.nodes[stopped[0]].boot()
    assert leased.log_tick_s < before + 0.5


@pytest.mark.parametrize("dies_after_ms", [0, 300])
@pytest.mark.parametrize("pauses", [(20_000,), (2_000, 20_000)])
def test_log_tick_leaves_out_a_pause_of_the_followers_in_which_the_leader_died(dies_after_ms, pauses):
    """What the leader sent before it died is read only after the pause."""
    world = World().create_group()

    def log_tick():
        return world.group(world.elect()).stamp(world.time.tick(), world.time.wall_ms())[0]

    assert world.elect() == 1
    world.run(10_000)
    before = log_tick()
    for pause in pauses:
        for follower in (2, 3):
            world.nodes[NodeId(follower)].busy_until = world.time.now + pause
        if world.nodes[NodeId(1)].up:
            world.run(dies_after_ms)
            world.crash(1)
        world.run(world.nodes[NodeId(2)].busy_until + 300 - world.time.now)
    assert before - 300 < log_tick() < before + dies_after_ms + 300


@pytest.mark.quick
def test_partition_without_leases_or_timers_writes_no_raft_entries_to_checkpoint_its_clock(leased: LeaseQueue) -> None:
    leased.pass_time(2)
    last_index = leased.group(leased.lead, GROUP).node.last_index
    leased.pass_time(30)
    before = leased.log_tick_s
    leased.hand_over()
    assert leased.group(leased.lead, GROUP).node.last_index == last_index + 1, "only the new term's first entry"
    assert leased.log_tick_s == pytest.approx(before, abs=0.2)


def test_transaction_times_out_despite_repeated_coordinator_leadership_transfers() -> None:
    with formed(Cluster()) as cluster:
        cluster.begin()
        request = transactions_pb2.BeginTransactionRequest(id="slow", timeout={"seconds": 10})
        answer = cluster.call("Transactions.BeginTransaction", request, transactions_pb2.BeginTransactionResponse)
        slow = types_pb2.Transaction(id="slow", producer_id=answer.producer_id, producer_epoch=answer.producer_epoch)
        cluster.produce("abandoned", slow)
        cluster.produce("last")
        for _ in range(3):
            cluster.pass_time(3)
            at, leader = cluster.coordinator("slow")
            cluster.node_core(leader).replicas.transfer(at, None)
        assert cluster.read() == []
        cluster.pass_time(2)
        assert cluster.read() == ["last"]
