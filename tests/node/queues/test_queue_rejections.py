"""The calls that a partition's queues reject, and their responses for unregistered groups. The nodes are simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from dataclasses import replace
from typing import Any

import pytest

from raftmq.common.ids import Offset, QueueId
from raftmq.core.partition.queues import commands
from raftmq.core.partition.queues.commands import Rejected, RejectReason, Status
from raftmq.core.partition.queues.delivery_state import OPEN_STATES
from raftmq.errors import (
    DeadlineExceeded,
    LeaseExpired,
    NotLeader,
    OffsetOutOfRange,
    Outcome,
    QueuePaused,
    RaftmqError,
    UnknownQueueGroup,
)
from raftmq.node.partition.leader.append import Ack
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.queues.peek import RedriveCount
from raftmq.node.queues.request_types import DeliveryToken, ExtendRequest, GroupDepth, SettleKind
from tests.node.controller.nodes import formed
from tests.support.replica.appends import request
from tests.support.replica.host import batch
from tests.support.replica.queue_calls import ask, peek, publish, receive, redrive, settle, tokens_of, unrouted
from tests.support.replica.queue_holding import GROUP, Queue

pytestmark = pytest.mark.extended

LIMIT_MS = 5_000
SECRET = bytes(16)


class TwoMessageQueue(Queue):
    """A partition with two records, and helpers that call its leader."""

    def fill(self) -> None:
        self.form(retention_bytes=0)
        for value in (b"0", b"1"):
            self.produce(self.lead, value)

    @property
    def queues(self) -> LocalQueues:
        return self.node_core(self.lead).queues

    def run_there(self, work: Coroutine[Any, Any, Any]) -> Any:
        return self.do(self.lead, work)

    def take(self, lease_ms: int = 30_000) -> list[DeliveryToken]:
        received = self.run_there(receive(self.queues, self.known, 2, lease_ms, LIMIT_MS))
        return tokens_of(received)

    def rule(self, claims: list[DeliveryToken], verdict: SettleKind = SettleKind.ACK) -> list[Status]:
        statuses: list[Status] = self.run_there(settle(self.queues, self.known, claims, verdict))
        return statuses

    def extend(self, claims: list[DeliveryToken]) -> list[Status]:
        statuses, left_ms = self.run_there(
            ask(self.queues, self.known, lambda group: group.extend(ExtendRequest(claims, 60_000, LIMIT_MS)))
        )
        assert (left_ms is not None) == (Status.OK in statuses)
        assert left_ms is None or 50_000 < left_ms <= 60_000
        return list(statuses)

    def hand_over(self, claims: list[DeliveryToken]) -> Ack | list[int]:
        answer: Ack | list[int] = self.run_there(publish(self.queues, self.known, claims, request(batch(b"result"))))
        return answer


@pytest.fixture
def queue() -> Iterator[TwoMessageQueue]:
    with formed(TwoMessageQueue()) as cluster:
        cluster.fill()
        yield cluster


def invalid_tokens(claim: DeliveryToken) -> dict[str, DeliveryToken]:
    """Return delivery tokens that were never issued."""
    return {
        "another lease": claim._replace(lease=claim.lease + 1),
        "no lease": claim._replace(lease=0),
        "another secret": claim._replace(secret=bytes(len(claim.secret) - 1) + b"\1"),
        "no secret": claim._replace(secret=b""),
        "a record beyond the log": claim._replace(offset=2**62),
    }


@pytest.mark.parametrize("what", list(invalid_tokens(DeliveryToken(1, 0, SECRET))))
def test_invalid_delivery_token_is_rejected_as_lease_expired(queue: TwoMessageQueue, what: str) -> None:
    mine = queue.take()
    claim = invalid_tokens(mine[0])[what]
    for verdict in SettleKind:
        assert queue.rule([claim], verdict) == [Status.LEASE_EXPIRED]
    if claim.offset == mine[0].offset:  # a lease is extended whole: which of its messages is named does not matter
        assert queue.extend([claim]) == [Status.LEASE_EXPIRED]
    with pytest.raises(LeaseExpired) as refused:
        queue.hand_over([claim])
    assert refused.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(LeaseExpired):
        queue.hand_over([mine[1], claim])
    assert queue.machine.next_offset == 2
    assert queue.rule([mine[0], claim, mine[1]]) == [Status.OK, Status.LEASE_EXPIRED, Status.OK]


def test_expired_lease_rejects_ack_extend_and_publish(queue: TwoMessageQueue) -> None:
    mine = queue.take(lease_ms=500)
    queue.pass_time(3)
    assert queue.rule(mine) == queue.extend(mine) == [Status.LEASE_EXPIRED] * 2
    with pytest.raises(LeaseExpired):
        queue.hand_over(mine)
    assert [claim.offset for claim in queue.take()] == [0, 1]


def test_acked_message_cannot_be_retried_or_republished(queue: TwoMessageQueue) -> None:
    mine = queue.take()
    assert queue.rule(mine[:1]) == [Status.OK]
    assert queue.rule(mine[:1], SettleKind.RETRY) == [Status.LEASE_EXPIRED]
    with pytest.raises(LeaseExpired):
        queue.hand_over(mine[:1])
    assert queue.rule(mine[:1]) == [Status.DUPLICATE]
    assert queue.extend(mine[1:]) == [Status.OK]


def test_paused_queue_group_rejects_receives_but_accepts_acks(queue: TwoMessageQueue) -> None:
    mine = queue.take()
    known = queue.known
    paused = replace(known, settings=replace(known.settings, paused=True), version=known.version + 1)
    with pytest.raises(QueuePaused) as refused:
        queue.run_there(receive(queue.queues, paused, 1, 1_000, 0))
    assert refused.value.retry_after_ms > 0
    assert queue.rule(mine) == [Status.OK, Status.OK]


@pytest.mark.parametrize("offset", [2, 3, 2**62])
def test_cancelling_an_offset_beyond_the_log_is_out_of_range(queue: TwoMessageQueue, offset: int) -> None:
    with pytest.raises(OffsetOutOfRange) as refused:
        queue.run_there(ask(queue.queues, queue.known, lambda group: group.cancel(Offset(offset), LIMIT_MS)))
    assert (refused.value.field, refused.value.outcome) == ("offset", Outcome.NOT_APPLIED)


def test_cancel_scheduled_does_not_cancel_a_message_that_is_already_deliverable(queue: TwoMessageQueue) -> None:
    assert queue.run_there(ask(queue.queues, queue.known, lambda group: group.cancel(Offset(0), LIMIT_MS))) is False
    assert queue.take()[0].offset == 0, "it is delivered"


def test_queue_group_not_yet_known_to_the_partition_shows_no_messages_and_rejects_acks(queue: TwoMessageQueue) -> None:
    new = replace(queue.known, id=99, name="new")
    queues = queue.queues
    for place in OPEN_STATES:
        assert queue.run_there(peek(queues, new, place)) == ([], None)
    assert queue.run_there(unrouted(queues, new)) == ([], None)
    assert queue.run_there(ask(queues, new, lambda group: group.look_up_processed([b"k"], LIMIT_MS))) == []
    count = queue.run_there(redrive(queues, new))
    assert count == RedriveCount(0, 0, 0)
    assert queue.run_there(queues.group(GROUP, new)).depth() == GroupDepth(None, 2)
    claims = [DeliveryToken(1, 0, SECRET)]
    statuses = queue.run_there(settle(queues, new, claims))
    assert statuses == [Status.LEASE_EXPIRED]
    with pytest.raises(LeaseExpired):
        queue.run_there(publish(queues, new, claims, request(batch(b"result"))))


def test_redrive_and_dead_letter_forwarding_ignore_offsets_that_are_not_dead_letters(queue: TwoMessageQueue) -> None:
    queue.rule(queue.take()[:1], SettleKind.PARK)
    count = queue.run_there(redrive(queue.queues, queue.known, 10, {0, 1, 7}, dry_run=True))
    assert count == RedriveCount(1, 0, 0)
    group = QueueId(queue.known.id)
    for op in (commands.Redrive(group, (1, 7)), commands.MarkDeadLettersRouted(group, (1, 7), True, (1, 1))):
        leader = queue.run_there(queue.queues.group(GROUP, queue.known))
        queue.run_there(leader.execute(op, LIMIT_MS))
    assert list(queue.machine.queues.groups[group].parked.offsets) == [0]


def test_raft_command_to_exempt_a_message_from_retention_is_rejected_if_no_queue_needs_the_message(
    queue: TwoMessageQueue,
) -> None:
    queue.rule(queue.take())
    for offset in (0, 7):
        leader = queue.run_there(queue.queues.group(GROUP, queue.known))
        answer = queue.run_there(leader.execute(commands.HoldRecordCopy(Offset(offset), b"record"), LIMIT_MS))
        assert answer == Rejected(RejectReason.NOT_NEEDED)
    assert queue.machine.queues.held.bytes == 0


def test_queue_call_on_a_follower_raises_not_leader(queue: TwoMessageQueue) -> None:
    mine = queue.take()
    other = queue.others(queue.lead)[0]
    with pytest.raises(NotLeader) as refused:
        queue.do(other, queue.node_core(other).queues.group(GROUP, queue.known))
    assert refused.value.outcome is Outcome.NOT_APPLIED
    assert queue.rule(mine) == [Status.OK, Status.OK]


def test_ack_has_an_unknown_outcome_without_a_quorum_or_after_lost_leadership(queue: TwoMessageQueue) -> None:
    mine = queue.take()
    lead = queue.lead
    queues = queue.queues
    known = queue.known
    queue.hang_followers()
    with pytest.raises(DeadlineExceeded) as late:
        queue.do(lead, settle(queues, known, mine[:1], SettleKind.ACK, 50))
    assert late.value.outcome is Outcome.UNKNOWN
    queue.cut_off(lead)
    queue.hang_followers(hung=False)
    task = queue.process(lead).loop.create_task(settle(queues, known, mine[1:], SettleKind.ACK, 60_000))
    queue.until(task.done)
    error = task.exception()
    assert isinstance(error, RaftmqError)
    assert error.outcome is Outcome.UNKNOWN


def test_deleting_a_queue_group_fails_waiting_receives(queue: TwoMessageQueue) -> None:
    mine = queue.take()
    lead = queue.lead
    known = queue.known
    waiting: asyncio.Task[Any] = queue.process(lead).loop.create_task(receive(queue.queues, known, 1, 1_000, 60_000))
    queue.pass_time(1)
    leader = queue.leader()
    queue.do(leader, queue.at(leader).queue_groups.delete("orders", "workers", 10_000))
    queue.until(waiting.done)
    assert isinstance(waiting.exception(), UnknownQueueGroup)
    queue.until(lambda: not queue.machine.queues.groups)
    statuses = queue.do(lead, settle(queue.queues, known, mine))
    assert statuses == [Status.LEASE_EXPIRED] * 2
