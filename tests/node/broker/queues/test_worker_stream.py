"""The Work stream, which pushes messages and accepts their settlements. Most tests cover AckAndPublish."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest
from google.protobuf.duration_pb2 import Duration
from grpc import aio
from grpc.aio import EOF  # type: ignore[attr-defined]

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import LogIndex, NodeId, Offset, Term
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.core.partition.queues.commands import Status
from raftmq.errors import InvalidArgument, LeaseExpired, Outcome, QueueFull, ShuttingDown
from raftmq.node.broker.dispatch.streaming_rpc import Stream
from raftmq.node.broker.queues import worker_stream
from raftmq.node.broker.queues.receive import pack_token
from raftmq.node.partition.leader.append import Ack
from raftmq.node.queues.request_types import Delivery, PublishRequest, ReceiveRequest, ReceiveResult, SettleRequest
from raftmq.settings import QueueSettings
from raftmq.v1 import queue_pb2, types_pb2
from tests.node.broker.cluster import Node, open_streams, rejection, running
from tests.node.broker.fakes import FakeQueues
from tests.support.broker.work import Request, opened, result

pytestmark = pytest.mark.extended

TOKEN = pack_token(0, 1, 7, bytes(16))
ACK = Ack(Offset(8), 1, Term(2), LogIndex(9), 5, (NodeId(1), NodeId(2)), False, 0, 0, 0)


class Queues:
    """Fake queue partitions. Publishing blocks until `let_go` is set."""

    def __init__(self) -> None:
        self.published: list[PublishRequest] = []
        self.answer: Ack | list[int] | Exception = ACK
        self.let_go = asyncio.Event()
        self.gone = asyncio.Event()

    async def receive(self, _: ReceiveRequest, acks: object = None) -> ReceiveResult:
        await asyncio.Event().wait()
        raise AssertionError

    async def settle(self, request: SettleRequest) -> list[Status]:
        return [Status.OK] * len(request.tokens)

    async def publish(self, request: PublishRequest) -> Ack | list[int]:
        self.published.append(request)
        try:
            await self.let_go.wait()
        except asyncio.CancelledError:
            self.gone.set()
            raise
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


@pytest.fixture
def queues(monkeypatch: pytest.MonkeyPatch) -> Queues:
    queues = Queues()
    monkeypatch.setattr(FakeQueues, "leaders", lambda *_: queues)
    return queues


@pytest.fixture
async def nodes(queues: Queues) -> AsyncIterator[list[Node]]:
    async with running(1, 2) as nodes:
        for node in nodes:
            event = QueueGroupSet(1, 1, "billing", QueueSettings())
            node.cluster.image = node.cluster.image.replay(event)
        yield nodes


def publish(number: int, size: int = 1, **values: Any) -> queue_pb2.WorkRequest:
    defaults: dict[str, Any] = {
        "topic": "orders",
        "group": "billing",
        "tokens": [TOKEN],
        "records": [types_pb2.Record(value=b"r" * size)],
    }
    asked = queue_pb2.AckAndPublishRequest(**(defaults | values))
    return Request(correlation_id=number, ack_and_publish=asked)


def ack(number: int) -> queue_pb2.WorkRequest:
    return Request(correlation_id=number, ack=queue_pb2.AckRequest(topic="orders", group="billing", tokens=[TOKEN]))


@pytest.mark.parametrize("asked", [0, 1])
async def test_atomic_ack_and_publish_on_a_queue_consumer_stream_succeeds_through_any_node(
    nodes: list[Node], queues: Queues, asked: int
) -> None:
    queues.let_go.set()
    call = await opened(nodes[asked])
    await call.write(publish(3, timeout=Duration(seconds=70)))
    response = await result(call)
    assert (response.correlation_id, response.error.reason, list(response.failures)) == (3, "", [])
    assert (response.receipt.topic, response.receipt.partition, response.receipt.base_offset) == ("orders", 0, 8)
    (request,) = queues.published
    assert [token.offset for token in request.acks.tokens] == [7]
    assert 60_000 < request.acks.timeout_ms <= 70_000
    await call.done_writing()
    assert await call.read() is EOF


async def test_queue_consumer_stream_stays_open_after_a_rejected_publish(nodes: list[Node], queues: Queues) -> None:
    queues.let_go.set()
    call = await opened(nodes[0])
    for error in (LeaseExpired("it is over"), QueueFull("no room"), ValueError("a bug")):
        queues.answer = error
        await call.write(publish(1))
        response = await result(call)
        assert response.error.reason == getattr(error, "reason", "INTERNAL")
        assert not response.HasField("receipt")
    queues.answer = [0]
    await call.write(publish(2, processed_keys=[b"k"]))
    response = await result(call)
    assert (list(response.already_processed), response.HasField("receipt"), response.error.reason) == ([0], False, "")
    failures = {(rpc_methods.WORK.path, reason): 1 for reason in ("INTERNAL", "LEASE_EXPIRED", "QUEUE_FULL")}
    assert nodes[0].server.counts.snapshot() == failures
    call.cancel()


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"topic": ""}, "topic"),
        ({"group": ""}, "group"),
        ({"tokens": []}, "tokens"),
        ({"tokens": [b"x"]}, "tokens[0]"),
        ({"tokens": [TOKEN, pack_token(1, 1, 7, bytes(16))]}, "tokens[1]"),
        ({"processed_keys": [b"a", b"b"]}, "processed_keys"),
        ({"records": []}, "records"),
        ({"acks": types_pb2.ACKS_LEADER}, "acks"),
        ({"timeout": Duration(seconds=-1)}, "timeout"),
    ],
)
async def test_invalid_atomic_ack_and_publish_request_is_rejected_with_an_error_naming_the_field(
    nodes: list[Node], queues: Queues, values: dict[str, Any], field: str
) -> None:
    call = await opened(nodes[0])
    await call.write(publish(5, **values))
    response = await result(call)
    refused = grpc_status.from_message(response.error)
    assert (response.correlation_id, refused.reason, refused.field) == (5, "INVALID_ARGUMENT", field)
    assert not queues.published
    await call.write(ack(6))
    assert (await result(call)).correlation_id == 6
    call.cancel()


async def test_blocked_publishes_do_not_block_later_acks_on_a_queue_consumer_stream(
    nodes: list[Node], queues: Queues
) -> None:
    """Those acknowledgements may be what frees space in the queue."""
    call = await opened(nodes[0])
    for number in range(worker_stream.PUBLISHED_MAX + 1):
        await call.write(publish(number))
    response = await result(call)
    assert (response.correlation_id, response.error.reason) == (worker_stream.PUBLISHED_MAX, "OVERLOADED")
    assert grpc_status.from_message(response.error).outcome is Outcome.NOT_APPLIED
    await call.write(ack(1_000))
    assert (await result(call)).correlation_id == 1_000
    queues.let_go.set()
    numbers = sorted([(await result(call)).correlation_id for _ in range(worker_stream.PUBLISHED_MAX)])
    assert numbers == list(range(worker_stream.PUBLISHED_MAX))
    await call.write(publish(2_000))
    assert (await result(call)).HasField("receipt")
    call.cancel()


async def test_queue_consumer_stream_limits_the_bytes_of_pending_publishes(
    nodes: list[Node], queues: Queues, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_stream, "PUBLISHED_BYTES_MAX", 1_000)
    call = await opened(nodes[0])
    await call.write(publish(1, size=5_000))  # alone it may be larger
    await call.write(publish(2))
    response = await result(call)
    assert (response.correlation_id, response.error.reason) == (2, "OVERLOADED")
    queues.let_go.set()
    assert (await result(call)).correlation_id == 1
    await call.write(publish(3))
    assert (await result(call)).HasField("receipt")
    call.cancel()


async def test_pending_publish_is_cancelled_when_the_worker_disconnects(nodes: list[Node], queues: Queues) -> None:
    call = await opened(nodes[0])
    await call.write(publish(1))
    await call.write(ack(2))
    assert (await result(call)).correlation_id == 2
    call.cancel()
    await queues.gone.wait()
    await open_streams(nodes[0], 0)


async def test_shutdown_returns_pending_publish_results_before_ending_the_stream(
    nodes: list[Node], queues: Queues
) -> None:
    call = await opened(nodes[0])
    await call.write(publish(1))
    await call.write(ack(2))
    assert (await result(call)).correlation_id == 2
    nodes[0].calls.end_streams()
    queues.let_go.set()
    assert (await result(call)).HasField("receipt")
    assert isinstance(await rejection(call.read()), ShuttingDown)


async def test_second_subscription_on_a_queue_consumer_stream_is_rejected(nodes: list[Node]) -> None:
    call = await opened(nodes[0])
    await call.write(Request(subscription=queue_pb2.ReceiveRequest(topic="orders", group="billing")))
    refused = await rejection(call.read())
    assert isinstance(refused, InvalidArgument)
    assert refused.field == "subscription"


async def test_single_active_consumer_leaves_its_queue_when_its_grpc_stream_is_cancelled(
    nodes: list[Node], queues: Queues, monkeypatch: pytest.MonkeyPatch
) -> None:
    left: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def receive(request: ReceiveRequest, acks: object = None) -> ReceiveResult:
        if request.leaves:
            left.set_result(request.worker)
        return ReceiveResult(
            bytes(16), 1_000, 0, [] if request.leaves else [Delivery(1, 7, types_pb2.Record(), 1, 0, 5)]
        )

    monkeypatch.setattr(queues, "receive", receive)
    for node in nodes:
        event = QueueGroupSet(1, 1, "billing", QueueSettings(single_active_worker=True))
        node.cluster.image = node.cluster.image.replay(event)
    call = cast(Any, nodes[0].queue.Work)()
    subscription = queue_pb2.ReceiveRequest(topic="orders", group="billing", partition=0, worker="ann")
    await call.write(Request(subscription=subscription))
    await call.write(Request(credit=queue_pb2.WorkCredit(messages=1)))
    assert (await call.read()).HasField("messages")
    call.cancel()
    assert await left == "ann"


async def test_single_active_worker_that_got_no_message_leaves_the_group_when_it_disconnects(
    nodes: list[Node], queues: Queues, monkeypatch: pytest.MonkeyPatch
) -> None:
    waiting = asyncio.Event()
    left: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def receive(request: ReceiveRequest, acks: object = None) -> ReceiveResult:
        if request.leaves:
            left.set_result(request.worker)
        else:
            waiting.set()
            await asyncio.Event().wait()
        return ReceiveResult(bytes(16), 1_000, 0, [])

    monkeypatch.setattr(queues, "receive", receive)
    for node in nodes:
        event = QueueGroupSet(1, 1, "billing", QueueSettings(single_active_worker=True))
        node.cluster.image = node.cluster.image.replay(event)
    call = cast(Any, nodes[0].queue.Work)()
    subscription = queue_pb2.ReceiveRequest(topic="orders", group="billing", partition=0, worker="ann")
    await call.write(Request(subscription=subscription))
    await call.write(Request(credit=queue_pb2.WorkCredit(messages=1)))
    await waiting.wait()
    call.cancel()
    assert await left == "ann"


@pytest.fixture
async def asyncio_errors():
    """The messages that asyncio would log as errors."""
    found = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: found.append(context["message"]))
    return found


@pytest.mark.parametrize("fails_first", [True, False])
async def test_grpc_stream_logs_no_asyncio_error_if_a_send_fails_as_the_client_disconnects(asyncio_errors, fails_first):
    async def send(_):
        try:
            handler.cancel()
            await asyncio.sleep(0 if fails_first else 60)
        finally:
            raise aio.InternalError("the client has gone")

    stream = Stream(rpc_methods.WORK, None, send, None, NODE)
    handler = asyncio.create_task(stream.await_unless_ended(stream.send(queue_pb2.WorkResponse())))
    await asyncio.wait([handler])
    assert handler.cancelled()
    handler = None
    gc.collect()
    assert asyncio_errors == []


@pytest.mark.parametrize("request_of", [ack, publish])
async def test_worker_stream_logs_no_asyncio_error_if_sending_a_publish_result_fails(
    nodes, queues, asyncio_errors, monkeypatch, request_of
):
    has_failed = asyncio.Event()

    async def send(*_):
        has_failed.set()
        raise aio.InternalError("the client has gone")

    monkeypatch.setattr(Stream, "send", send)
    queues.let_go.set()
    call = await opened(nodes[0])
    await call.write(request_of(1))
    await has_failed.wait()
    call.cancel()
    await open_streams(nodes[0], 0)
    gc.collect()
    assert asyncio_errors == []


async def test_stream_without_credit_counts_as_a_reader_of_its_topic(nodes):
    call = await opened(nodes[0])
    await call.write(ack(1))
    await result(call)
    assert "orders" in nodes[0].calls.readers.present
    await call.done_writing()
    await open_streams(nodes[0], 0)
    assert not nodes[0].calls.readers.present
