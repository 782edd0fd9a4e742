"""A waiting worker's lease, and its acknowledgements, are committed together with the next record."""

from __future__ import annotations

import pytest

from raftmq.common.ids import QueueId
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.partition.queues.commands import SettleKind, Status
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.errors import NotLeader, Outcome, QueuePaused
from raftmq.node.queues.group_leader import ACK_LINGER_MS, LEASE_MARGIN_MS
from raftmq.node.queues.request_types import ReceiveRequest, SettleRequest
from raftmq.settings import QueueSettings
from tests.node.controller.nodes import formed
from tests.support.coordinator.transacted_queues import GROUP as WORKERS
from tests.support.coordinator.transacted_queues import Queues
from tests.support.replica.queue_calls import ask, tokens_of
from tests.support.replica.queue_holding import GROUP, Queue

pytestmark = pytest.mark.extended

MOMENT_S = 0.02


class Flow(Queue):
    def wait(self, after=None, lease_ms=30_000, **options):
        """Start a long poll that acknowledges the messages of the response `after`."""
        request = ReceiveRequest("w", 10, 1 << 20, lease_ms, wait_ms=20_000, **options)
        acks = after and SettleRequest(tokens_of(after), SettleKind.ACK, 10_000)
        work = ask(self.node_core(self.lead).queues, self.known, lambda group: group.receive(request, acks))
        task = self.process(self.lead).loop.create_task(work)
        self.process(self.lead)._schedule_turn()
        self.pass_time(MOMENT_S)
        return task

    def deliver(self, task, value):
        self.produce(self.lead, value)
        self.until(task.done)
        assert [delivery.record.value for delivery in task.result().deliveries] == [value]
        return task.result()

    @property
    def acknowledged(self):
        return self.machine.queues.groups[QueueId(self.known.id)].counters[QueueCounter.ACKED]


@pytest.fixture
def flow():
    with formed(Flow()) as cluster:
        cluster.form(retention_bytes=0)
        cluster.pass_time(2)
        yield cluster


@pytest.mark.quick
def test_ack_piggybacked_on_a_long_poll_commits_together_with_the_next_record_and_its_lease(flow):
    first = flow.deliver(flow.wait(), b"first")
    node = flow.group(flow.lead, GROUP).node
    before = node.last_index
    task = flow.wait(first)
    commits = set()
    assert (node.last_index, flow.acknowledged) == (before, 0)
    flow.begin(flow.lead, b"second")
    flow.until(lambda: commits.add(node.commit_index) or task.done())
    assert node.last_index == before + 2
    assert before + 1 not in commits, "the record and its lease commit together"
    assert (task.result().acked, flow.acknowledged) == ([Status.OK], 1)
    assert [delivery.record.value for delivery in task.result().deliveries] == [b"second"]


def test_ack_piggybacked_on_a_long_poll_commits_after_a_short_delay_if_no_record_arrives(flow):
    task = flow.wait(flow.deliver(flow.wait(), b"first"))
    flow.pass_time(ACK_LINGER_MS / 1000 + MOMENT_S)
    assert flow.acknowledged == 1
    assert not task.done()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("settings", "lease_ms"),
    [
        ({}, LEASE_MARGIN_MS),
        ({"ordered_by_key": True}, 30_000),
        ({"single_active_worker": True}, 30_000),
        ({"max_depth_records": 1}, 30_000),
    ],
)
def test_ack_sent_with_a_long_poll_commits_at_once_if_its_lease_is_short_or_it_may_unblock_others(
    flow, settings, lease_ms
):
    flow.do(flow.leader(), flow.at(flow.leader()).queue_groups.delete("orders", "workers", 10_000))
    change = SetQueueGroup("orders", "workers", QueueSettings(**settings))
    flow.do(flow.leader(), flow.at(flow.leader()).queue_groups.set(change, 10_000))
    flow.pass_time(1)
    flow.wait(flow.deliver(flow.wait(lease_ms=lease_ms), b"first"))
    assert flow.acknowledged == 1


@pytest.mark.quick
def test_deposed_leader_fails_a_waiting_receive_and_never_delivers_the_uncommitted_record(flow):
    old = flow.lead
    task = flow.wait()
    driver = flow.node_core(old).queues.driver(GROUP)
    flow.cut_off(old)
    lost = flow.begin(old, b"lost")
    flow.pass_time(MOMENT_S)
    assert driver.records._batches
    assert not task.done(), "nothing is delivered before it is committed"
    flow.until(lambda: task.done() and lost.done())
    assert isinstance(task.exception(), NotLeader)
    assert lost.exception() is not None
    assert not driver.records._batches
    flow.deliver(flow.wait(), b"kept")


@pytest.mark.parametrize("is_lease_in_flight", [False, True])
def test_deposed_leader_reports_the_committed_acks_of_a_waiting_receive(flow, is_lease_in_flight):
    old = flow.lead
    task = flow.wait(flow.deliver(flow.wait(), b"first"))
    flow.pass_time(ACK_LINGER_MS / 1000 + MOMENT_S)
    assert flow.acknowledged == 1
    flow.cut_off(old)
    lost = [flow.begin(old, b"lost")] if is_lease_in_flight else []
    flow.until(lambda: all(one.done() for one in (task, *lost)))
    assert (task.result().acked, task.result().deliveries) == ([Status.OK], [])
    assert all(one.exception() for one in lost)


@pytest.mark.parametrize("is_paused_first", [False, True])
def test_receive_that_fails_after_its_acks_are_committed_has_an_unknown_outcome(flow, is_paused_first):
    def pause():
        change = SetQueueGroup("orders", "workers", QueueSettings(paused=True))
        flow.do(flow.leader(), flow.at(flow.leader()).queue_groups.set(change, 10_000))
        flow.pass_time(1)

    first = flow.deliver(flow.wait(), b"first")
    if is_paused_first:
        pause()
    task = flow.wait(first)
    pause()
    assert (type(task.exception()), task.exception().outcome, flow.acknowledged) == (QueuePaused, Outcome.UNKNOWN, 1)
    assert flow.wait().exception().outcome is Outcome.NOT_APPLIED


def test_leaving_worker_gets_the_results_of_its_acks(flow):
    task = flow.wait(flow.deliver(flow.wait(), b"first"), leaves=True)
    flow.until(task.done)
    assert (task.result().acked, flow.acknowledged) == ([Status.OK], 1)


@pytest.mark.quick
def test_record_of_an_open_transaction_is_not_leased():
    with formed(Queues()) as cluster:
        cluster.begin()
        assert cluster.receive() == []
        leader = cluster.leader(GROUP)
        record = cluster.at(leader).queue_groups.find_group("orders", WORKERS)
        request = ReceiveRequest("w", 10, 1 << 20, 30_000, wait_ms=50_000)
        work = ask(cluster.node_core(leader).queues, record, lambda group: group.receive(request))
        task = cluster.process(leader).loop.create_task(work)
        transaction = cluster.take_over()
        cluster.produce("aborted", transaction)
        cluster.produce("behind it")
        cluster.pass_time(1)
        assert not task.done()
        cluster.end(transaction, commit=False)
        cluster.until(task.done)
        assert [delivery.record.value for delivery in task.result().deliveries] == [b"behind it"]
