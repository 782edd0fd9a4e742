"""Tests the outcome of a settlement whose response was lost, and a worker's estimate of its remaining lease."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.client.admin.queues import Queues, QueueSettings
from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.net.router import Router
from raftmq.client.queues import polling
from raftmq.client.queues.acknowledgements import ERROR_BYTES_MAX, AckReceipt, SettleKind, Settler
from raftmq.client.queues.leases import Lease, LeasedDelivery
from raftmq.client.queues.message import QueueMessage, ack_and_publish
from raftmq.client.queues.receive_calls import WorkerSettings
from raftmq.client.queues.worker import QueueWorker
from raftmq.client.retry import RetryPolicy
from raftmq.client.types import Acks, NewRecord
from raftmq.common import grpc_status
from raftmq.errors import (
    InvalidArgument,
    LeaseExpired,
    MessageTooLarge,
    NoLeader,
    Outcome,
    QueuePaused,
    RaftmqError,
    Unavailable,
)
from raftmq.v1 import queue_pb2, types_pb2
from tests.clock import LoopClock
from tests.support.client.settling import Holder, ScriptedRouter

REFUSED = grpc_status.to_message(LeaseExpired("somebody else may have the message"))


def rejection() -> queue_pb2.AckResponse:
    return queue_pb2.AckResponse(failures=[queue_pb2.VerdictFailure(position=0, error=REFUSED)])


async def ack(*answers: Any, timeout_ms: int = 60_000) -> object:
    settler = Settler(cast(Router, ScriptedRouter(*answers)), "orders", "billing", 0, timeout_ms)
    return await settler.settle(b"token", SettleKind.ACK, None, "", "", b"")


async def test_extending_a_message_lease_without_a_duration_uses_the_duration_the_broker_returns() -> None:
    """`extend` without a duration must not keep reporting the remainder of the old lease."""
    response = queue_pb2.ExtendResponse()
    response.lease.FromMilliseconds(40_000)
    settler = Settler(cast(Router, ScriptedRouter(response)), "orders", "billing", 0, 1_000)
    holder = cast(
        Any, SimpleNamespace(topic="orders", _settler=lambda _: settler, _on_message_abandoned=lambda _: None)
    )
    message = QueueMessage(holder, queue_pb2.QueueMessage(), Lease(1, 0.0))
    assert message.lease_left_ms == 0
    await message.extend()
    assert 0 < message.lease_left_ms <= 40_000


async def test_ack_after_lease_expiry_raises_lease_expired_with_outcome_not_applied() -> None:
    with pytest.raises(LeaseExpired) as caught:
        await ack(NoLeader("nobody leads"), rejection())
    assert caught.value.outcome is Outcome.NOT_APPLIED


async def test_ack_rejected_after_a_lost_response_has_an_unknown_outcome() -> None:
    """The first attempt may have been applied, and its lease forgotten since."""
    with pytest.raises(LeaseExpired) as caught:
        await ack(Unavailable("the connection broke", outcome=Outcome.UNKNOWN), rejection())
    assert caught.value.outcome is Outcome.UNKNOWN


async def test_ack_that_times_out_after_a_lost_response_has_an_unknown_outcome() -> None:
    lost = Unavailable("the connection broke", outcome=Outcome.UNKNOWN)
    with pytest.raises(RaftmqError) as caught:
        await ack(lost, NoLeader("nobody leads"), timeout_ms=50)
    assert caught.value.outcome is Outcome.UNKNOWN


def published() -> queue_pb2.AckAndPublishResponse:
    return queue_pb2.AckAndPublishResponse(receipt=types_pb2.Receipt(topic="orders", base_offset=7, count=1))


async def publish(*answers: Any) -> AckReceipt:
    settler = Settler(cast(Router, ScriptedRouter(*answers)), "orders", "billing", 0, 60_000)
    return await settler.ack_and_publish([b"token"], [], [NewRecord(b"result")], Acks.ALL)


async def test_ack_and_publish_is_retried_after_a_lost_response() -> None:
    result = await publish(Unavailable("the connection broke", outcome=Outcome.UNKNOWN), published())
    assert result.receipt is not None
    assert (result.receipt.base_offset, result.receipt.attempts) == (7, 2)


async def test_atomic_ack_and_publish_after_lease_expiry_raises_lease_expired_with_outcome_not_applied() -> None:
    with pytest.raises(LeaseExpired) as caught:
        await publish(NoLeader("nobody leads"), LeaseExpired("over"))
    assert caught.value.outcome is Outcome.NOT_APPLIED


async def test_ack_and_publish_rejected_on_retry_has_an_unknown_outcome() -> None:
    with pytest.raises(LeaseExpired) as caught:
        await publish(Unavailable("the connection broke", outcome=Outcome.UNKNOWN), LeaseExpired("over"))
    assert caught.value.outcome is Outcome.UNKNOWN


@pytest.mark.parametrize(
    ("answer", "free"),
    [
        (published(), 2),
        (queue_pb2.AckAndPublishResponse(already_processed=[1]), 1),
        (LeaseExpired("over"), 2),
        (MessageTooLarge("by far"), 0),
    ],
    ids=["published", "done before", "lease over", "refused"],
)
async def test_atomic_ack_and_publish_frees_prefetch_slots_only_if_it_succeeds_or_the_lease_expired(
    answer: Any, free: int
) -> None:
    holder = Holder(answer)
    messages = [QueueMessage(holder, queue_pb2.QueueMessage(offset=offset), Lease(30_000, 0.0)) for offset in (0, 1)]
    with contextlib.suppress(RaftmqError):
        await ack_and_publish(messages, [NewRecord(b"result")], [], Acks.ALL)
    assert holder.free == free


class SlowRouter:
    """A partition with slow responses, which repeats its response to a retried receive and then runs out of
    messages."""

    metadata = SimpleNamespace(topic=lambda *_: _topic(), watchers=set())
    way_back_s = 0.05

    def __init__(self, *answers: queue_pb2.ReceiveResponse) -> None:
        self.policy = RetryPolicy(initial_ms=1, max_ms=1)
        self.given_back: list[bytes] = []
        self.left: list[str] = []
        self.on_its_way = asyncio.Event()
        self.breaks = 0
        """So many answers are lost, with the connection."""
        self.pauses: list[Callable[[], object]] = []
        """Each entry makes one call report a paused group, and runs once the worker has received that response."""
        self._answers = list(answers)
        self._given: dict[str, queue_pb2.ReceiveResponse] = {}

    async def to_partition(self, _topic: str, _partition: int, method: Any, request: Any, **_: object) -> Any:
        if isinstance(request, queue_pb2.ReleaseRequest):
            self.given_back += request.tokens
            return queue_pb2.ReleaseResponse()
        if request.leave:
            self.left.append(request.worker)
            return queue_pb2.ReceiveResponse()
        if self.pauses:
            asyncio.get_running_loop().call_soon(self.pauses.pop())
            raise QueuePaused("somebody wants it so", retry_after_ms=1_000)
        answer = self._given.get(request.attempt_id)
        if answer is None and self._answers:
            answer = self._given[request.attempt_id] = self._answers.pop(0)
        if answer is None and request.max_wait.ToMilliseconds():
            await asyncio.Event().wait()
        self.on_its_way.set()
        await asyncio.sleep(self.way_back_s)
        if self.breaks:
            self.breaks -= 1
            raise Unavailable("the connection broke", outcome=Outcome.UNKNOWN)
        return answer or queue_pb2.ReceiveResponse()

    def worker(self) -> QueueWorker:
        settings = WorkerSettings(
            worker="w", lease_ms=None, prefetch=1, max_bytes=1000, partitions=None, unavailable_timeout_ms=60_000
        )
        return QueueWorker(cast(Router, self), "orders", "billing", settings, OpenObjects())


def leased(offset: int, lease_ms: int) -> queue_pb2.ReceiveResponse:
    message = queue_pb2.QueueMessage(partition=0, offset=offset, attempt=1, token=b"%d" % offset)
    answer = queue_pb2.ReceiveResponse(messages=[message])
    answer.lease.FromMilliseconds(lease_ms)
    return answer


class Broker:
    """A broker that accepts the settlements of one worker's messages."""

    topic = "orders"

    def __init__(self) -> None:
        self._open_objects = OpenObjects()
        self.policy = RetryPolicy(initial_ms=1, max_ms=1)
        self.asked: list[Any] = []
        self._settles = Settler(cast(Router, self), "orders", "billing", 0, 60_000)

    async def to_partition(self, _topic: str, _partition: int, _select: Any, request: Any, **_: object) -> Any:
        if any(len(key) > 256 for key in getattr(request, "processed_keys", ())):
            raise InvalidArgument("a key has at most 256 bytes", field="processed_keys")
        self.asked.append(request)
        return queue_pb2.AckResponse()

    def _settler(self, _partition: int) -> Settler:
        return self._settles

    def _forget(self, _delivery: LeasedDelivery) -> None:
        """Do nothing, because no test checks this."""

    _on_message_abandoned = _forget

    def _acknowledge_in_background(self, _message: QueueMessage) -> bool:
        return False

    def message(self, offset: int) -> QueueMessage:
        return QueueMessage(self, queue_pb2.QueueMessage(offset=offset, token=b"%d" % offset), Lease(30_000, 0.0))


@pytest.mark.parametrize("text", ["half of a character: \ud83d", "誤り" * 500], ids=["half a character", "long"])
async def test_queue_handler_exception_with_long_or_invalid_text_nacks_with_a_size_limited_error_text(
    text: str,
) -> None:
    """JSON may contain lone surrogates. Reporting one must not block the worker or the next message."""
    broker = Broker()
    with pytest.raises(ValueError, match=text[:9]):
        async with broker.message(7):
            raise ValueError(text)
    (retry,) = broker.asked
    assert retry.tokens == [b"7"]
    assert retry.error.startswith(f"ValueError: {text[:9]}")
    assert len(retry.error.encode()) <= ERROR_BYTES_MAX


async def test_ack_with_a_non_bytes_deduplication_key_fails_without_blocking_concurrent_acks() -> None:
    broker = Broker()

    async def work(offset: int, key: Any) -> None:
        async with broker.message(offset) as message:
            await message.ack(processed_key=key)

    results = await asyncio.gather(work(7, b"7"), work(8, "8"), work(9, b"9"), return_exceptions=True)
    assert [type(one) for one in results] == [type(None), InvalidArgument, type(None)]
    assert sorted(token for verdict in broker.asked for token in verdict.tokens) == [b"7", b"8", b"9"]
    [retry] = [verdict for verdict in broker.asked if isinstance(verdict, queue_pb2.RetryRequest)]
    assert retry.tokens == [b"8"]
    assert "processed_keys: ['8'] has the wrong type or is out of range" in retry.error


async def test_ack_rejected_by_the_broker_does_not_fail_other_acks() -> None:
    broker = Broker()
    keys = [b"", b"x" * 257, b"", b"x" * 300, b""]
    acks = (broker.message(number).ack(processed_key=key) for number, key in enumerate(keys))
    results = await asyncio.gather(*acks, return_exceptions=True)
    assert [type(one) for one in results] == [bool, InvalidArgument, bool, InvalidArgument, bool]
    assert sorted(token for ack in broker.asked for token in ack.tokens) == [b"0", b"2", b"4"]


async def test_queue_worker_subtracts_the_response_latency_from_a_messages_remaining_lease_time() -> None:
    """The lease is counted from when the request was sent, plus the time that it waited at the broker."""
    answer = leased(7, 30_000)
    answer.waited.FromMilliseconds(20)
    router = SlowRouter(answer)
    async with router.worker() as worker:
        message = await anext(worker)
        assert 0 < message.lease_left_ms <= 30_000 + 20 - router.way_back_s * 1000
        await message.release()


async def test_message_whose_lease_expired_in_transit_is_not_delivered() -> None:
    router = SlowRouter(leased(7, lease_ms=1), leased(8, lease_ms=30_000))
    async with router.worker() as worker:
        assert (await anext(worker)).offset == 8  # of two, and with room for one: the first takes none any more
        assert router.given_back == [b"7"]


async def test_message_in_transit_is_released_when_the_worker_closes() -> None:
    """It must not stay leased to a worker that never saw it."""
    router = SlowRouter(leased(7, lease_ms=600_000))
    async with router.worker():
        await router.on_its_way.wait()
    assert router.given_back == [b"7"]


@pytest.mark.parametrize("is_single", [False, True])
async def test_closing_queue_worker_sends_a_leave_request_only_in_single_active_consumer_mode(is_single: bool) -> None:
    """In any other queue, an older node would answer the request by leasing a message."""
    answer = leased(7, lease_ms=600_000)
    answer.single_active_worker = is_single
    router = SlowRouter(answer)
    async with router.worker() as worker:
        (await anext(worker)).settled()
    assert router.left == ["w"] * is_single


async def test_queue_worker_stops_auto_renewing_a_message_whose_lease_was_extended_individually(
    clock: LoopClock,
) -> None:
    """The message also frees its prefetch slot when that lease expires."""
    router = SlowRouter(leased(7, lease_ms=3_000), leased(8, lease_ms=600_000))
    asked = list[Any]()
    router.way_back_s, others = 0, router.to_partition

    async def to_partition(topic: str, partition: int, method: Any, request: Any, **_: object) -> Any:
        if not isinstance(request, queue_pb2.ExtendRequest):
            return await others(topic, partition, method, request)
        asked.append(request)
        return queue_pb2.ExtendResponse(lease=request.lease)

    router.to_partition = to_partition  # type: ignore[method-assign]
    async with router.worker() as worker:
        message = await anext(worker)
        await message.extend(9_000, alone=True)
        assert 3_000 < message.lease_left_ms <= 9_000
        clock.advance(10)
        following = await anext(worker)
        following.settled()
    assert (following.offset, [(request.alone, list(request.tokens)) for request in asked]) == (8, [(True, [b"7"])])


async def test_message_received_as_the_worker_is_cancelled_is_released() -> None:
    """A message must not stay leased if the cancellation comes between its arrival and its handler."""
    router = SlowRouter(leased(7, lease_ms=600_000))

    async def handle(_: QueueMessage) -> None:
        await asyncio.Event().wait()

    async with router.worker() as worker:
        working = asyncio.create_task(worker.run(handle))
        while not worker._buffer.ready:  # noqa: ASYNC110  turns of the loop are what counts
            await asyncio.sleep(0)
        while worker._buffer.ready:  # noqa: ASYNC110
            await asyncio.sleep(0)
        working.cancel()
        await asyncio.wait({working})
    assert router.given_back == [b"7"]


async def test_worker_close_does_not_wait_for_an_unresponsive_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(polling, "ENDING_MS", 10)
    router = SlowRouter(leased(7, lease_ms=600_000))
    router.way_back_s = 1_000_000
    async with router.worker():
        await router.on_its_way.wait()
    assert router.given_back == []


async def test_receive_is_retried_with_the_same_attempt_id_after_a_disconnect() -> None:
    router = SlowRouter(leased(7, lease_ms=600_000), leased(8, lease_ms=600_000))
    router.breaks = 2
    async with router.worker() as worker:
        message = await anext(worker)
        assert message.offset == 7
        await message.release()


async def test_queue_worker_does_not_time_out_while_its_queue_is_paused(clock: LoopClock) -> None:
    """The unavailable timeout does not apply to a pause."""
    router = SlowRouter(leased(7, lease_ms=600_000))
    router.pauses = [partial(clock.advance, 50)] * 4
    async with router.worker() as worker:
        message = await anext(worker)
        assert (message.offset, router.pauses) == (7, [])
        await message.release()


async def test_extending_a_lease_beyond_the_maximum_is_rejected() -> None:
    router = SlowRouter(leased(7, 30_000))
    async with router.worker() as worker:
        message = await anext(worker)
        with pytest.raises(InvalidArgument, match="lease_ms"):
            await message.extend(13 * 3_600_000)
        await message.release()


async def test_out_of_range_queue_setting_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="settings"):
        await Queues(cast(Router, None)).set_group("orders", "billing", QueueSettings(drain_per_s=2**32))


async def _topic() -> Any:
    return SimpleNamespace(topic_id=1, partitions=[SimpleNamespace(partition=0)])
