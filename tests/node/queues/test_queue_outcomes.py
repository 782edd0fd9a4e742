"""The outcome of a queue call that involves several operations or several attempts."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.common.ids import LeaseId
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import Extend, LeaseExtended, QueueAnswer, QueueOp, SettleKind, Status
from raftmq.core.partition.queues.delivery_state import RecordState
from raftmq.core.partition.queues.settings import QueueSettings as Rules
from raftmq.core.partition.queues.settings import RetriesExhaustedAction
from raftmq.errors import LeadershipLost, NotLeader, Outcome, Overloaded, RaftmqError
from raftmq.node.queues import peek
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.peek import ParkedFilter, RedriveCount, RedriveRequest, describe, offsets_in_delivery_state
from raftmq.node.queues.request_types import DeliveryToken, ExtendRequest, SettleRequest
from raftmq.settings import QueueSettings
from tests.clock import LoopClock
from tests.core.partition.queues.build import Partition
from tests.support.replica.handing_over import drive, host_of
from tests.support.replica.verdicts_with_batch import GROUP, SECRET, leased
from tests.support.replica.world import GROUP as PARTITION
from tests.support.replica.world import World

RECORD = QueueGroupRecord(int(GROUP), 1, "workers", QueueSettings())
LIMIT_MS = 60_000


def group_of(world: World) -> GroupCalls:
    return GroupCalls(host_of(world).driver(PARTITION), RECORD)


def park_all(group: GroupCalls) -> asyncio.Task[list[Status]]:
    tokens = [DeliveryToken(1, at, SECRET) for at in range(20)]
    return asyncio.create_task(group.settle(SettleRequest(tokens, SettleKind.PARK, LIMIT_MS)))


def redrive(group: GroupCalls) -> asyncio.Task[RedriveCount]:
    return asyncio.create_task(peek.redrive(group, RedriveRequest(ParkedFilter(), 20, LIMIT_MS)))


@pytest.mark.parametrize(
    ("rejection", "expected"), [(NotLeader("gone"), LeadershipLost), (Overloaded("full", retry_after_ms=7), Overloaded)]
)
async def test_partly_applied_lease_extension_has_an_unknown_outcome(
    rejection: RaftmqError, expected: type[RaftmqError]
) -> None:
    group = group_of(leased())
    answers: list[QueueAnswer | RaftmqError] = [LeaseExtended(1), rejection]

    def submit(op: QueueOp, done, *_) -> None:
        assert isinstance(op, Extend)
        done(answers.pop(0))

    group.leader.outputs.submit = submit
    claims = [DeliveryToken(1, 0, SECRET), DeliveryToken(2, 1, SECRET)]
    with pytest.raises(expected) as caught:
        await group.extend(ExtendRequest(claims, 1_000, LIMIT_MS))
    assert caught.value.outcome is Outcome.UNKNOWN
    answers += [rejection, rejection]
    with pytest.raises(type(rejection)) as caught:
        await group.extend(ExtendRequest(claims, 1_000, LIMIT_MS))
    assert caught.value.outcome is Outcome.NOT_APPLIED


async def test_interrupted_redrive_returns_its_partial_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """If it reported that nothing was applied, the forwarding node would retry and redrive as many messages again."""
    monkeypatch.setattr(peek, "REDRIVE_STEP", 5)
    monkeypatch.setattr(peek, "SCAN_STEP", 3)
    world = leased(records=20)
    group = group_of(world)
    await drive(world, park_all(group))
    asked = 0
    real = group.driver.execute

    async def ask(*arguments):
        nonlocal asked
        asked += 1
        if asked > 2:
            raise NotLeader("gone")
        return await real(*arguments)

    group.driver.execute = ask  # type: ignore[method-assign]
    task = redrive(group)
    await drive(world, task)
    count = task.result()
    assert (asked, count.matched, count.redriven) == (3, 20, 10)
    with pytest.raises(NotLeader):
        await redrive(group)


async def test_redrive_near_its_deadline_starts_no_more_batches_and_returns_a_partial_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A step that does not commit in time would make the outcome unknown, although most messages were redriven."""
    monkeypatch.setattr(peek, "REDRIVE_STEP", 5)
    world = leased(records=20)
    group = group_of(world)
    await drive(world, park_all(group))
    clock = LoopClock()
    real = group.driver.execute
    late = clock.at_call(2, LIMIT_MS / 1000 - 1)

    async def ask(*arguments):
        answer = await real(*arguments)
        late()
        return answer

    group.driver.execute = ask  # type: ignore[method-assign]
    task = redrive(group)
    await drive(world, task)
    assert (task.result().matched, task.result().redriven) == (20, 10)


async def test_ack_reusing_another_messages_idempotency_key_always_reports_already_processed() -> None:
    world = leased(records=2)
    group = group_of(world)
    expected = [[Status.OK], [Status.ALREADY_PROCESSED], [Status.ALREADY_PROCESSED], [Status.DUPLICATE]]
    for offset, status in zip((0, 1, 1, 0), expected, strict=True):
        tokens = [DeliveryToken(1, offset, SECRET)]
        request = SettleRequest(tokens, SettleKind.ACK, LIMIT_MS, processed_keys=(b"order-7",))
        acking = asyncio.create_task(group.settle(request))
        await drive(world, acking)
        assert acking.result() == status


@pytest.mark.parametrize(
    ("end", "status"), [(RetriesExhaustedAction.PARK, Status.PARKED), (RetriesExhaustedAction.DROP, Status.DROPPED)]
)
async def test_retried_nack_of_a_last_delivery_attempt_still_reports_the_message_dead_lettered_or_dropped(
    end: RetriesExhaustedAction, status: Status
) -> None:
    """Otherwise a worker that lost the first response would expect the message to be redelivered."""
    world = leased(2, Rules(lease_ms=500, attempts_max=1, at_end=end))
    group = group_of(world)
    for _ in range(2):
        request = SettleRequest([DeliveryToken(1, 0, SECRET)], SettleKind.RETRY, LIMIT_MS)
        retrying = asyncio.create_task(group.settle(request))
        await drive(world, retrying)
        assert retrying.result() == [status]


def test_peek_shows_the_worker_and_remaining_lease_of_each_message() -> None:
    partition = Partition(Rules(), 6)
    for worker, count in (("a", 2), ("b", 1), ("c", 3)):
        partition.grant(count, worker=worker, lease_ms=1_000)
    partition.ack(LeaseId(3), 4)
    found = offsets_in_delivery_state(partition.group, RecordState.LEASED, 1, 10)
    peeked = describe(partition.group, RecordState.LEASED, found, (400, 0))
    assert [(one.offset, one.worker, one.attempts) for one in peeked] == [
        (1, "a", 1), (2, "b", 1), (3, "c", 1), (5, "c", 1)
    ]  # fmt: skip
    assert {one.remaining_ms for one in peeked} == {600}
