"""Receive calls on a Work stream, from the client's channel to a node with a real gRPC server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from raftmq.client.net import receive_streams
from raftmq.client.net.connection import Address, NodeChannel
from raftmq.common import grpc_status, rpc_methods
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.errors import DeadlineExceeded, InvalidArgument, QueuePaused
from raftmq.node.broker.queues import worker_stream
from raftmq.node.broker.security.quotas import Quotas
from raftmq.node.queues.request_types import Delivery, ReceiveRequest, ReceiveResult
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.settings import QueueSettings
from raftmq.v1 import broker_pb2, queue_pb2, types_pb2
from tests.node.broker.cluster import Node, open_streams, rejection, running
from tests.node.broker.fakes import FakeQueues

pytestmark = pytest.mark.extended

TIMEOUT_MS = 600_000


@dataclass
class Queue:
    """A queue group that returns one message per call. Calls wait while `is_open` is not set."""

    ready: int = 1_000
    error: Exception | None = None
    attempts: list[str] = field(default_factory=list)
    is_open: asyncio.Event = field(default_factory=asyncio.Event)
    is_called: asyncio.Event = field(default_factory=asyncio.Event)
    is_cancelled: asyncio.Event = field(default_factory=asyncio.Event)

    async def receive(self, request: ReceiveRequest, acks: object = None) -> ReceiveResult:
        self.attempts.append(request.attempt_id)
        self.is_called.set()
        try:
            await self.is_open.wait()
        except asyncio.CancelledError:
            self.is_cancelled.set()
            raise
        if self.error is not None:
            raise self.error
        delivery = Delivery(1, len(self.attempts), types_pb2.Record(), 1, 0, 5)
        return ReceiveResult(bytes(16), 1_000, 0, [delivery], self.ready)


class Worker:
    """Sends Receive requests to one node."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.channel = NodeChannel(Address("127.0.0.1", node.port))

    @property
    def unary_calls(self) -> int:
        return self.node.server.counts.snapshot().get(("/raftmq.v1.Queue/Receive", "OK"), 0)

    async def receive(self, attempt_id: str = "id", *, wait_ms: int = 0, timeout_ms: int = TIMEOUT_MS) -> int:
        request = queue_pb2.ReceiveRequest(topic="orders", group="billing", partition=0, attempt_id=attempt_id)
        request.max_wait.FromMilliseconds(wait_ms)
        response = await self.channel.call(rpc_methods.RECEIVE, request, timeout_ms=timeout_ms)
        return int(response.messages[0].offset)

    async def blocked(self, queue: Queue, timeout_ms: int = TIMEOUT_MS) -> asyncio.Task[int]:
        """Start a call on the stream, and return once it waits in the queue."""
        await self.receive()
        queue.is_open.clear()
        queue.is_called.clear()
        call = asyncio.create_task(self.receive(timeout_ms=timeout_ms))
        await queue.is_called.wait()
        assert self.node.calls.open_streams == 1
        return call


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> Queue:
    queue = Queue()
    queue.is_open.set()
    monkeypatch.setattr(FakeQueues, "leaders", lambda *_: queue)
    monkeypatch.setattr(receive_streams, "IDLE_S", 600.0)
    return queue


@pytest.fixture
async def workers(queue: Queue) -> AsyncIterator[list[Worker]]:
    """A worker that calls the partition's leader, and one that calls another node."""
    async with running(1, 2) as nodes:
        for node in nodes:
            node.cluster.image = node.cluster.image.replay(QueueGroupSet(1, 1, "billing", QueueSettings()))
            cast(Any, node.host).budget = MemoryBudget()
        workers = [Worker(node) for node in nodes]
        yield workers
        for worker in workers:
            await worker.channel.close()


@pytest.fixture
def worker(workers: list[Worker]) -> Worker:
    return workers[0]


async def test_client_sends_its_first_receive_as_a_unary_call_and_later_ones_on_one_grpc_stream(
    worker: Worker, queue: Queue
) -> None:
    assert [await worker.receive(attempt_id) for attempt_id in "abcd"] == [1, 2, 3, 4]
    assert queue.attempts == list("abcd")
    assert (worker.unary_calls, worker.node.calls.open_streams) == (1, 1)


async def test_client_opens_no_receive_stream_for_a_long_poll_or_a_queue_without_a_backlog(
    worker: Worker, queue: Queue
) -> None:
    queue.ready = 0
    await worker.receive()
    queue.ready = 1
    await worker.receive()
    await worker.receive(wait_ms=1_000)
    assert (worker.unary_calls, worker.node.calls.open_streams) == (3, 0)


async def test_client_keeps_using_unary_receives_through_a_node_that_forwards_them(workers: list[Worker]) -> None:
    """The forwarding node may run an older release than the leader."""
    for _ in range(3):
        await workers[1].receive()
    assert workers[1].unary_calls == 3


async def test_client_receives_by_unary_grpc_calls_instead_of_a_stream_while_quotas_are_configured(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    await worker.receive()
    monkeypatch.setattr(Quotas, "active", True)
    for _ in range(3):
        await worker.receive()
    assert worker.unary_calls == 3
    await open_streams(worker.node, 0)


async def test_receive_stream_error_matches_the_unary_error_and_ends_the_stream(worker: Worker, queue: Queue) -> None:
    await worker.receive()
    queue.error = QueuePaused("paused", field="group", retry_after_ms=7)
    with pytest.raises(QueuePaused) as raised:
        await worker.receive()
    assert (raised.value.field, raised.value.retry_after_ms) == ("group", 7)
    queue.error = None
    await worker.receive()
    assert (worker.unary_calls, worker.node.calls.open_streams) == (2, 0)


async def test_cancelling_a_streamed_receive_cancels_it_on_the_node(worker: Worker, queue: Queue) -> None:
    (await worker.blocked(queue)).cancel()
    await queue.is_cancelled.wait()
    await open_streams(worker.node, 0)


async def test_client_falls_back_to_unary_receives_after_a_streamed_receive_times_out(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    await worker.receive()
    monkeypatch.setattr(worker_stream.ReceiveCalls, "serve", lambda *_: asyncio.Event().wait())
    with pytest.raises(DeadlineExceeded) as raised:
        await worker.receive(timeout_ms=1)
    assert grpc_status.is_transport_error(raised.value)
    await worker.receive()
    await worker.receive()
    assert worker.unary_calls == 3


async def test_shutdown_answers_the_receive_in_flight_before_closing_its_grpc_stream(
    worker: Worker, queue: Queue
) -> None:
    call = await worker.blocked(queue)
    worker.node.calls.end_streams()
    await worker.node.broker.GetServerInfo(broker_pb2.GetServerInfoRequest())
    queue.is_open.set()
    assert await call == 2
    await open_streams(worker.node, 0)


async def test_idle_receive_stream_is_closed(worker: Worker, queue: Queue) -> None:
    call = await worker.blocked(queue)
    streams = worker.channel._links[0].receive_callable()
    queue.is_open.set()
    await call
    streams._close_unused()
    assert streams._idle_streams
    streams._close_unused()
    await open_streams(worker.node, 0)


async def test_receive_stream_is_closed_when_the_credentials_change(worker: Worker) -> None:
    await worker.receive()
    await worker.receive()
    worker.channel._session.metadata = (("raftmq-client-id", "other"),)
    await worker.receive()
    assert worker.unary_calls == 2
    await open_streams(worker.node, 0)


async def test_grpc_receive_stream_in_request_response_mode_rejects_a_flow_control_credit_message(
    worker: Worker,
) -> None:
    call = cast(Any, worker.node.queue.Work)()
    request = queue_pb2.ReceiveRequest(topic="orders", group="billing", partition=0)
    await call.write(queue_pb2.WorkRequest(subscription=request, receive_timeout_ms=TIMEOUT_MS))
    assert len((await call.read()).messages.messages) == 1
    await call.write(queue_pb2.WorkRequest(credit=queue_pb2.WorkCredit(messages=1)))
    error = await rejection(call.read())
    assert (type(error), error.field) == (InvalidArgument, "receive_timeout_ms")
