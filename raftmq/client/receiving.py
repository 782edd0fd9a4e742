"""The calls by which a worker of a queue group receives messages, and acknowledges others on the way."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from os import getpid
from socket import gethostname
from typing import TYPE_CHECKING

from raftmq.client._net.connection import Load
from raftmq.client._net.router import Router
from raftmq.client._queue.leases import Lease
from raftmq.client.queue_message import QueueMessage
from raftmq.client.retry import RetryCheck, may_retry_read
from raftmq.errors import QueuePaused, RaftmqError, Unavailable, UnknownPartition
from raftmq.v1 import queue_pb2

if TYPE_CHECKING:
    from raftmq.client.queue import QueueWorker

ANSWER_MARGIN_MS = 8_000


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """See `Client.queue`."""

    worker: str
    lease_ms: int | None
    prefetch: int | None
    max_bytes: int
    partitions: tuple[int, ...] | None
    unavailable_timeout_ms: int
    key_run_max: int = 1


def may_ask_again(error: RaftmqError) -> bool:
    """Whether a call for messages is repeated after `error`."""
    return may_retry_read(error) and not isinstance(error, QueuePaused)


class ReceiveCalls:
    """Makes calls for `worker`."""

    def __init__(self, router: Router, worker: QueueWorker, settings: WorkerSettings) -> None:
        self._router = router
        self._worker = worker
        self._settings = settings
        self._name = settings.worker or f"{gethostname()[:64]}-{getpid()}-{router.policy.rng.getrandbits(32):08x}"
        self._is_in_line = False
        """The group has one active worker, and may take this one for it."""

    def request(self, partition: int, asked: int, wait_ms: int) -> queue_pb2.ReceiveRequest:
        """A call for at most `asked` messages, under an id of its own."""
        settings = self._settings
        request = queue_pb2.ReceiveRequest(
            topic=self._worker.topic,
            group=self._worker.group,
            partition=partition,
            max_messages=asked,
            max_bytes=settings.max_bytes,
            worker=self._name,
            attempt_id=f"{self._router.policy.rng.getrandbits(128):032x}",
        )
        request.max_wait.FromMilliseconds(wait_ms)
        if settings.key_run_max > 1:
            request.key_run_max = settings.key_run_max
        if settings.lease_ms is not None:
            request.lease.FromMilliseconds(settings.lease_ms)
        return request

    async def leave(self, partitions: Iterable[int], timeout_ms: int) -> None:
        """Where only one worker is active, let the next take over now. If that fails, it does so some seconds later."""

        async def leave_one(partition: int) -> None:
            request = self.request(partition, 1, 0)
            request.leave = True
            with suppress(RaftmqError, TimeoutError):
                async with asyncio.timeout(timeout_ms / 1000):
                    await self.ask(request, lambda error: isinstance(error, Unavailable), timeout_ms)

        if self._is_in_line:
            await asyncio.gather(*map(leave_one, partitions))
            self._is_in_line = False

    async def ask(
        self, request: queue_pb2.ReceiveRequest, may_retry: RetryCheck, timeout_ms: int
    ) -> list[QueueMessage]:
        """The messages of one call. If the answer is lost, and `may_retry` allows, the call is repeated and returns the
        same messages."""
        loop = asyncio.get_running_loop()
        settler = self._worker._settler(request.partition)

        async def attempt() -> tuple[queue_pb2.ReceiveResponse, float]:
            sent = loop.time()
            wait_ms = request.max_wait.ToMilliseconds()
            acks = [] if wait_ms else settler.take_acks()  # one that waits would keep them waiting for their answers
            request.acks[:] = [message.token for message in acks]
            try:
                answer = await self._router.to_partition(
                    self._worker.topic,
                    request.partition,
                    lambda node: node.queue.Receive,
                    request,
                    timeout_ms=wait_ms + ANSWER_MARGIN_MS,
                    load=Load(received=request.max_bytes),
                )
            except BaseException:
                settler.not_acked(acks)
                raise
            settler.acked(acks, answer)
            return answer, sent + answer.waited.ToMilliseconds() / 1000

        def judge(error: RaftmqError) -> bool:
            """A node may have yet to hear of a new partition."""
            return may_retry(error) or (
                isinstance(error, UnknownPartition)
                and self._router.metadata.image.has_partition(self._worker.topic, request.partition)
            )

        answer, leased = await self._router.policy.call(attempt, judge, timeout_ms=timeout_ms)
        self._is_in_line = answer.single_active_worker
        lease = Lease(answer.lease.ToMilliseconds(), leased)
        return [QueueMessage(self._worker, wire, lease) for wire in answer.messages]
