"""Ack-and-publish to a full partition whose overflow policy blocks producers. The nodes are simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace

import pytest

from raftmq.core.records.batch import check_batch, make_batch
from raftmq.errors import LeaseExpired, Outcome, Overloaded, QueueFull
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.queues.request_types import DeliveryToken
from raftmq.settings import DepthLimit, Overflow
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import formed
from tests.support.replica.appends import append, request
from tests.support.replica.depth import batch
from tests.support.replica.queue_calls import publish, receive, settle, tokens_of
from tests.support.replica.queue_holding import GROUP, Queue

pytestmark = pytest.mark.extended

LIMIT = DepthLimit(max_records=3, overflow=Overflow.BLOCK)
LEASE_MS = 30_000


class FullQueue(Queue):
    """A partition at its record limit, with all messages leased."""

    def fill(self, lease_ms: int = LEASE_MS) -> list[DeliveryToken]:
        self.form(retention_bytes=0)
        for value in (b"0", b"1", b"2"):
            self.produce(self.lead, value)
        return self.take(3, lease_ms)

    def take(self, count: int, lease_ms: int = LEASE_MS) -> list[DeliveryToken]:
        queues = self.node_core(self.lead).queues
        received = self.do(self.lead, receive(queues, self.known, 10, lease_ms))
        assert len(received.deliveries) == count
        return tokens_of(received)

    def ack(self, claim: DeliveryToken) -> None:
        queues = self.node_core(self.lead).queues
        self.do(self.lead, settle(queues, self.known, [claim]))

    def hand_over(
        self, claim: DeliveryToken, timeout_ms: int = 20_000, limit: DepthLimit = LIMIT
    ) -> asyncio.Task[Ack | list[int]]:
        asked = check_batch(
            make_batch([types_pb2.Record(value=b"result")], message_id=f"{claim.offset}"), max_batch_bytes=1 << 20
        )
        queues = self.node_core(self.lead).queues
        work = publish(queues, self.known, [claim], request(asked, depth=limit), timeout_ms)
        return self.process(self.lead).loop.create_task(work)


@pytest.fixture
def full() -> Iterator[FullQueue]:
    with formed(FullQueue()) as cluster:
        yield cluster


def test_ack_and_publish_blocked_by_a_full_queue_is_admitted_in_fifo_order_with_other_producers(
    full: FullQueue,
) -> None:
    claims = full.fill()
    first = full.hand_over(claims[2])
    full.pass_time(1)
    loop = full.process(full.lead).loop
    host = full.host(full.lead)
    second = loop.create_task(append(host, GROUP, batch(), Acks.ALL, 2, 20_000, None, LIMIT))
    full.pass_time(3)
    assert not first.done()
    assert not second.done()
    full.ack(claims[0])  # also: a verdict need not wait for those who wait for room
    full.until(first.done)
    answer = first.result()
    assert isinstance(answer, Ack)
    assert (answer.base_offset, second.done()) == (3, False)
    full.ack(claims[1])  # the one behind it was acknowledged with what was published
    full.until(second.done)
    assert second.result().base_offset == 4
    assert host.held_bytes == 0


def test_blocked_ack_and_publish_gets_queue_full_before_its_deadline(full: FullQueue) -> None:
    claims = full.fill()
    began = full.agenda.now
    task = full.hand_over(claims[0], timeout_ms=2_000)
    full.until(task.done)
    assert 1_000_000 < full.agenda.now - began <= 2_000_000
    with pytest.raises(QueueFull) as refused:
        task.result()
    assert refused.value.outcome is Outcome.NOT_APPLIED
    assert full.host(full.lead).held_bytes == 0
    full.ack(claims[0])


@pytest.mark.parametrize("limit", [replace(LIMIT, overflow=Overflow.REJECT), replace(LIMIT, max_records=4)])
def test_ack_and_publish_fails_at_once_on_a_full_rejecting_queue_and_succeeds_if_not_full(
    full: FullQueue, limit: DepthLimit
) -> None:
    claims = full.fill()
    began = full.agenda.now
    task = full.hand_over(claims[0], limit=limit)
    full.until(task.done)
    assert full.agenda.now - began < 1_000_000
    error = task.exception()
    assert isinstance(error, QueueFull) if limit.overflow is Overflow.REJECT else error is None


def test_ack_and_publish_counts_the_bytes_of_its_acks_toward_the_backlog_byte_limit(full: FullQueue) -> None:
    claims = full.fill()
    rejected = full.hand_over(claims[2], limit=DepthLimit(max_bytes=300, overflow=Overflow.REJECT))
    full.until(rejected.done)
    with pytest.raises(QueueFull) as error:
        rejected.result()
    needed = int(error.value.metadata["depth"])
    accepted = full.hand_over(claims[2], limit=DepthLimit(max_bytes=needed, overflow=Overflow.REJECT))
    full.until(accepted.done)
    assert isinstance(accepted.result(), Ack)
    assert full.node_core(full.lead).replicas.groups[GROUP].extents.record_bytes == needed


def test_blocked_ack_and_publish_appends_nothing_if_its_lease_expires(full: FullQueue) -> None:
    claims = full.fill(lease_ms=2_000)
    task = full.hand_over(claims[0])
    full.until(task.done, seconds=10)
    with pytest.raises(LeaseExpired) as refused:
        task.result()
    assert refused.value.outcome is Outcome.NOT_APPLIED
    assert full.machine.next_offset == 3


def test_blocked_ack_and_publish_counts_toward_the_producer_memory_limit(full: FullQueue) -> None:
    claims = full.fill()
    lead = full.lead
    host = full.host(lead)
    waiting = [full.hand_over(claim) for claim in claims]
    full.pass_time(1)
    assert host.held_bytes > 0
    host.memory_bytes = host.held_bytes
    refused = full.hand_over(claims[0])
    full.until(refused.done)
    assert isinstance(refused.exception(), Overloaded)
    for task in waiting:
        task.cancel()
    full.pass_time(1)
    assert host.held_bytes == 0
    for claim in claims:
        full.ack(claim)
    assert full.machine.next_offset == 3, "those who went have published nothing"


def test_ack_and_publish_cancelled_right_after_its_append_releases_its_reserved_memory_only_once(
    full: FullQueue,
) -> None:
    """The batch is already in the log, so only the pending acknowledgement may release its memory."""
    claims = full.fill()
    host = full.host(full.lead)
    leader = full.node_core(full.lead).queues.driver(GROUP).leader.outputs
    task = full.hand_over(claims[0], limit=replace(LIMIT, max_records=10))
    appended = leader.when_idle

    def when_idle(callback: object) -> None:
        def on_idle(error: object) -> None:
            callback(error)  # type: ignore[operator]
            task.cancel()

        appended(on_idle)

    leader.when_idle = when_idle  # type: ignore[method-assign]
    full.until(task.done)
    assert task.cancelled()
    full.until(lambda: full.machine.next_offset == 4)
    full.pass_time(1)
    assert host.held_bytes == 0
