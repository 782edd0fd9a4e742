"""Receive calls that are retried with the same attempt id because a response was lost. The nodes are simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import count

import pytest

from raftmq.common.ids import QueueId
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.partition.queues.commands import SettleKind, Status
from raftmq.errors import DeadlineExceeded, QueuePaused
from raftmq.node.queues import pending_receives
from raftmq.node.queues.request_types import DeliveryToken, ReceiveRequest, ReceiveResult, SettleRequest
from raftmq.settings import QueueSettings
from tests.node.controller.nodes import formed
from tests.support.replica.queue_calls import ask
from tests.support.replica.queue_holding import GROUP, Queue

pytestmark = pytest.mark.extended

LEASE_MS = 30_000


class RetryQueue(Queue):
    """A partition with helpers that send receive calls to its leader."""

    def call(self, attempt_id: str, wait_ms: int = 0, messages: int = 2) -> asyncio.Task[ReceiveResult]:
        """Start a receive call and run it until it waits."""
        request = ReceiveRequest("w", messages, 1 << 20, LEASE_MS, wait_ms, attempt_id)
        work = ask(self.node_core(self.lead).queues, self.known, lambda group: group.receive(request))
        task = self.process(self.lead).loop.create_task(work)
        self.pass_time(0.2)
        return task

    def ask(self, attempt_id: str, wait_ms: int = 0) -> ReceiveResult:
        task = self.call(attempt_id, wait_ms)
        self.until(task.done)
        return task.result()

    @property
    def leased(self) -> int:
        return self.machine.queues.groups[QueueId(self.known.id)].leases.outstanding


@pytest.fixture
def queue() -> Iterator[RetryQueue]:
    with formed(RetryQueue()) as cluster:
        cluster.form(retention_bytes=0)
        yield cluster


def test_retried_receive_returns_the_same_messages_with_the_remaining_lease(queue: RetryQueue) -> None:
    for value in (b"0", b"1", b"2"):
        queue.produce(queue.lead, value)
    first = queue.ask("a")
    assert [delivery.offset for delivery in first.deliveries] == [0, 1]
    queue.pass_time(10)
    again = queue.ask("a", wait_ms=20_000)
    assert (again.secret, again.deliveries, again.waited_ms) == (first.secret, first.deliveries, 0)
    assert 0 < again.lease_ms <= LEASE_MS - 10_000
    assert [delivery.offset for delivery in queue.ask("b").deliveries] == [2], "another call gets others"
    queue.pass_time(LEASE_MS / 1000)
    late = queue.ask("a", wait_ms=20_000)
    assert late.secret != first.secret, "what it got is not its own any more"


def test_receive_with_piggybacked_acks_commits_the_acks_and_the_new_lease_in_one_raft_entry(queue: RetryQueue) -> None:
    for value in (b"0", b"1", b"2"):
        queue.produce(queue.lead, value)
    first = queue.ask("a")
    tokens = [DeliveryToken(delivery.lease, delivery.offset, first.secret) for delivery in first.deliveries]
    late = DeliveryToken(99, 0, first.secret)
    acks = SettleRequest([*tokens, late], SettleKind.ACK, 10_000)
    request = ReceiveRequest("w", 2, 1 << 20, LEASE_MS)
    entries = queue.machine.applied_index
    work = ask(queue.node_core(queue.lead).queues, queue.known, lambda group: group.receive(request, acks))
    task = queue.process(queue.lead).loop.create_task(work)
    queue.until(task.done)
    received = task.result()
    assert received.acked == [Status.OK, Status.OK, Status.LEASE_EXPIRED]
    assert [delivery.offset for delivery in received.deliveries] == [2]
    assert (queue.leased, queue.machine.applied_index - entries) == (1, 1)


def test_receive_releases_its_new_lease_if_the_piggybacked_ack_fails(queue: RetryQueue) -> None:
    for value in (b"0", b"1", b"2"):
        queue.produce(queue.lead, value)
    first = queue.ask("a")
    tokens = [DeliveryToken(delivery.lease, delivery.offset, first.secret) for delivery in first.deliveries]
    acks = SettleRequest(tokens, SettleKind.ACK, timeout_ms=0)
    request = ReceiveRequest("w", 2, 1 << 20, LEASE_MS)
    work = ask(queue.node_core(queue.lead).queues, queue.known, lambda group: group.receive(request, acks))
    task = queue.process(queue.lead).loop.create_task(work)
    queue.until(task.done)
    assert isinstance(task.exception(), DeadlineExceeded)
    queue.pass_time(1)
    assert queue.leased == 0
    assert [delivery.offset for delivery in queue.ask("b").deliveries] == [2]


def test_retried_receive_replaces_the_waiting_call(queue: RetryQueue) -> None:
    first = queue.call("a", wait_ms=60_000)
    second = queue.call("a", wait_ms=50_000)
    assert first.result().deliveries == []
    queue.pass_time(5)
    queue.produce(queue.lead, b"0")
    queue.until(second.done)
    received = second.result()
    assert [delivery.offset for delivery in received.deliveries] == [0]
    assert 5_000 <= received.waited_ms < 6_000
    assert received.lease_ms == LEASE_MS


def test_retried_receive_without_a_wait_ends_the_original_long_poll(queue: RetryQueue) -> None:
    first = queue.call("a", wait_ms=60_000)
    began = queue.agenda.now
    assert queue.ask("a").deliveries == []
    assert queue.agenda.now - began < 1_000_000
    assert first.result().deliveries == []
    queue.produce(queue.lead, b"0")
    queue.pass_time(2)
    assert queue.leased == 0


def test_retry_of_a_cancelled_receive_leases_no_messages(queue: RetryQueue) -> None:
    first = queue.call("a", wait_ms=60_000)
    first.cancel()
    queue.pass_time(0.1)
    queue.produce(queue.lead, b"0")
    assert queue.ask("a").deliveries == []
    assert len(queue.ask("b").deliveries) == 1


def test_cancelled_receive_does_not_release_messages_taken_over_by_its_retry(queue: RetryQueue) -> None:
    queue.produce(queue.lead, b"0")
    request = ReceiveRequest("w", 2, 1 << 20, LEASE_MS, 20_000, "a")
    loop = queue.process(queue.lead).loop
    queues = queue.node_core(queue.lead).queues
    first, second = (loop.create_task(ask(queues, queue.known, lambda group: group.receive(request))) for _ in range(2))
    loop.call_soon(lambda: loop.call_soon(first.cancel))
    queue.until(second.done)
    queue.pass_time(2)
    assert [delivery.offset for delivery in second.result().deliveries] == [0]
    assert queue.leased == 1


def test_failed_receive_can_be_retried_with_the_same_attempt_id(queue: RetryQueue) -> None:
    first = queue.call("a", wait_ms=60_000)
    controller = queue.leader()
    for paused in (True, False):
        wish = SetQueueGroup("orders", "workers", QueueSettings(paused=paused))
        queue.do(controller, queue.at(controller).queue_groups.set(wish, 10_000))
        queue.pass_time(2)
    assert isinstance(first.exception(), QueuePaused)
    queue.produce(queue.lead, b"0")
    assert len(queue.ask("a").deliveries) == 1


def change_leader(queue: RetryQueue) -> None:
    before = queue.lead
    queue.node_core(before).replicas.transfer(GROUP, None)
    queue.until(lambda: queue.lead != before)


def test_new_leader_gives_a_retried_receive_the_lease_that_the_old_leader_granted(queue: RetryQueue) -> None:
    queue.produce(queue.lead, b"0")
    first = queue.ask("a")
    queue.pass_time(10)
    change_leader(queue)
    queue.produce(queue.lead, b"1")
    assert [delivery.offset for delivery in queue.ask("b").deliveries] == [1]
    for _ in range(2):
        again = queue.ask("a", wait_ms=20_000)
        assert (again.secret, again.deliveries) == (first.secret, first.deliveries)
        assert 0 < again.lease_ms <= LEASE_MS - 10_000


def test_new_leader_treats_a_retried_receive_as_a_new_call_once_its_lease_has_expired(queue: RetryQueue) -> None:
    queue.produce(queue.lead, b"0")
    first = queue.ask("a")
    change_leader(queue)
    assert queue.ask("b").deliveries == []
    queue.pass_time(LEASE_MS / 1000)
    (again,) = queue.ask("a", wait_ms=20_000).deliveries
    assert (again.attempt, again.lease != first.deliveries[0].lease) == (2, True)


def test_remembered_receive_attempts_are_limited_in_number_and_age(
    queue: RetryQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending_receives, "REMEMBERED_MAX", 3)
    for value in (b"0", b"1"):
        queue.produce(queue.lead, value)
    names = (f"call {number}" for number in count())
    queue.call("a", messages=1)
    queue.call("b", messages=1)
    known = queue.node_core(queue.lead).queues.driver(GROUP).leader.receive_retries
    for _ in range(2):
        queue.ask(next(names))
    assert len(known) == 3
    assert [delivery.offset for delivery in queue.ask("b").deliveries] == [1]
    assert queue.ask("a").deliveries == [], "it is a new call: both messages are leased"
    queue.pass_time(pending_receives.REMEMBERED_MS / 1000 + 2)
    assert len(known) == 0
