"""A fake queue partition for tests of workers and their leases."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.net.router import Router
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.receive_calls import WorkerSettings
from raftmq.client.queues.worker import QueueWorker
from raftmq.client.retry import RetryPolicy
from raftmq.errors import InvalidArgument
from raftmq.v1 import queue_pb2

LEASE_MS = 60_000


class Partition:
    """A fake partition with the given number of messages, which accepts every settlement."""

    def __init__(self, messages: int) -> None:
        self.policy = RetryPolicy(initial_ms=1, max_ms=1)
        self.metadata = SimpleNamespace(topic=self._topic, watchers=set())
        self.extended: list[list[bytes]] = []
        """The tokens of each call."""
        self.given_back: list[bytes] = []
        self.acked: list[bytes] = []
        self.waiting = 0
        self.ready = list(range(messages))
        self._has_come = asyncio.Event()

    def come(self, *offsets: int) -> None:
        """Make the messages at these offsets ready."""
        self.ready += offsets
        self._has_come.set()

    async def to_partition(self, _topic: str, _partition: int, _select: Any, request: Any, **_: object) -> Any:
        match request:
            case queue_pb2.ExtendRequest():
                self.extended.append(sorted(request.tokens))
                extended = queue_pb2.ExtendResponse()
                extended.lease.FromMilliseconds(LEASE_MS)
                return extended
            case queue_pb2.ReleaseRequest():
                self.given_back += request.tokens
                self.come(*map(int, request.tokens))
            case queue_pb2.AckRequest():
                self.acked += request.tokens
            case queue_pb2.ReceiveRequest():
                self.acked += request.acks
                answer = await self._receive(request)
                if request.acks:
                    answer.acked.SetInParent()
                return answer
        return queue_pb2.AckResponse()

    async def _receive(self, request: queue_pb2.ReceiveRequest) -> queue_pb2.ReceiveResponse:
        while not self.ready and request.max_wait.ToMilliseconds():
            self.waiting += 1
            self._has_come.clear()
            try:
                await self._has_come.wait()
            finally:
                self.waiting -= 1
        taken = self.ready[: request.max_messages]
        self.ready = self.ready[request.max_messages :]
        messages = [queue_pb2.QueueMessage(offset=offset, token=b"%d" % offset, attempt=1) for offset in taken]
        answer = queue_pb2.ReceiveResponse(messages=messages)
        answer.lease.FromMilliseconds(LEASE_MS)
        return answer

    def worker(self, prefetch: int | None = None, lease_ms: int | None = None) -> QueueWorker:
        settings = WorkerSettings("w", lease_ms, prefetch, 1000, None, unavailable_timeout_ms=60_000)
        return QueueWorker(cast(Router, self), "orders", "billing", settings, OpenObjects())

    @staticmethod
    async def _topic(_: str, _partitions: object) -> Any:
        return SimpleNamespace(topic_id=1, partitions=[SimpleNamespace(partition=0)])


async def until(holds: Callable[[], object]) -> None:
    """Yield to the event loop until the condition holds."""
    async with asyncio.timeout(60):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0)


class FailureRecordingPartition(Partition):
    """Records failed messages. `rejection` is the response to the next request to park a message."""

    def __init__(self, messages: int) -> None:
        super().__init__(messages)
        self.retried: list[str] = []
        self.parked: list[str] = []
        self.rejection: InvalidArgument | None = None
        self.is_last_attempt = False

    async def to_partition(self, topic: str, partition: int, method: Any, request: Any, **more: object) -> Any:
        match request:
            case queue_pb2.RetryRequest():
                self.retried.append(request.error)
                return queue_pb2.RetryResponse(at_end=[0] if self.is_last_attempt else [])
            case queue_pb2.ParkRequest():
                if self.rejection is not None:
                    raise self.rejection
                self.parked.append(request.reason)
        return await super().to_partition(topic, partition, method, request, **more)


async def work(
    worker: QueueWorker, handle: Callable[[QueueMessage], object], messages: int = 1, concurrency: int = 1
) -> None:
    """Run the worker until `messages` messages are settled."""
    stop = asyncio.Event()
    count = 0

    def forget(*deliveries: Any) -> None:
        nonlocal count
        count += len(deliveries)
        settled(*deliveries)
        if count == messages:
            stop.set()

    async with worker:
        settled = worker._leases.forget
        worker._leases.forget = forget
        await worker.run(handle, concurrency=concurrency, stop=stop)
