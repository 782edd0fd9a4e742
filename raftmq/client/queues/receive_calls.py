"""Sends the Receive requests of a worker."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import repeat
from os import getpid
from socket import gethostname

from raftmq.client.net.connection import CallSize
from raftmq.client.net.router import Router
from raftmq.client.queues.acknowledgements import tokens_of
from raftmq.client.queues.leases import Lease
from raftmq.client.queues.message import MessageOwner, QueueMessage
from raftmq.client.retry import RetryCheck
from raftmq.client.values import Codec
from raftmq.common import rpc_methods
from raftmq.errors import (
    RaftmqError,
    Unavailable,
    UnknownPartition,
)
from raftmq.v1 import queue_pb2

ANSWER_MARGIN_MS = 8_000


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The settings of a queue worker. See `Client.queue`."""

    worker: str
    lease_ms: int | None
    prefetch: int | None
    max_bytes: int
    partitions: tuple[int, ...] | None
    unavailable_timeout_ms: int
    key_run_max: int = 1
    create_group: bool = True
    codec: Codec | None = None


class ReceiveCalls:
    """Sends the Receive requests of a worker, and piggybacks its pending acknowledgements on them."""

    def __init__(self, router: Router, worker: MessageOwner, settings: WorkerSettings) -> None:
        self._router = router
        self._worker = worker
        self._settings = settings
        self._name = settings.worker or f"{gethostname()[:64]}-{getpid()}-{router.policy.rng.getrandbits(32):08x}"
        self._is_single_active_candidate = False
        """Whether the group has a single active worker, and may consider this one for that role."""
        self.is_rate_limited = False
        self.has_received = False
        """Whether the group has delivered messages. Recreating it after a deletion would deliver them all again."""

    def request(self, partition: int, count: int, wait_ms: int) -> queue_pb2.ReceiveRequest:
        """Build a Receive request for at most `count` messages, with a new attempt id."""
        settings = self._settings
        request = queue_pb2.ReceiveRequest(
            topic=self._worker.topic,
            group=self._worker.group,
            partition=partition,
            max_messages=count,
            max_bytes=settings.max_bytes,
            worker=self._name,
            attempt_id=f"{self._router.policy.rng.getrandbits(128):032x}",
            only_existing_group=self.has_received or not settings.create_group,
        )
        request.max_wait.FromMilliseconds(wait_ms)
        if settings.key_run_max > 1:
            request.key_run_max = settings.key_run_max
        if settings.lease_ms is not None:
            request.lease.FromMilliseconds(settings.lease_ms)
        return request

    async def leave(self, partitions: Iterable[int], timeout_ms: int) -> None:
        """Give up the role of a queue's single active consumer, so that the next consumer takes over immediately.

        If this fails, the next worker takes over a few seconds later.
        """

        async def leave_one(partition: int) -> None:
            request = self.request(partition, 1, 0)
            request.leave = True
            with contextlib.suppress(RaftmqError, TimeoutError):
                async with asyncio.timeout(timeout_ms / 1000):
                    await self.ask(request, lambda error: isinstance(error, Unavailable), timeout_ms)

        if self._is_single_active_candidate:
            await asyncio.gather(*map(leave_one, partitions))
            self._is_single_active_candidate = False

    async def ask(
        self, request: queue_pb2.ReceiveRequest, may_retry: RetryCheck, timeout_ms: int
    ) -> list[QueueMessage]:
        """Send a Receive request, and return its messages.

        If the response is lost and `may_retry` allows, the request is repeated and returns the same messages.
        """
        loop = asyncio.get_running_loop()
        settler = self._worker._settler(request.partition)

        async def attempt() -> tuple[queue_pb2.ReceiveResponse, float]:
            sent = loop.time()
            wait_ms = request.max_wait.ToMilliseconds()
            acks = (
                [] if wait_ms else settler.take_acks_to_piggyback()
            )  # a long poll would delay the acknowledgements' results
            request.acks[:] = tokens_of(acks)
            try:
                response = await self._router.to_partition(
                    self._worker.topic,
                    request.partition,
                    rpc_methods.RECEIVE,
                    request,
                    timeout_ms=wait_ms + ANSWER_MARGIN_MS,
                    load=CallSize(received=request.max_bytes),
                )
            except BaseException:
                settler.requeue_acks(acks)
                raise
            settler.report_ack_results(acks, response)
            return response, sent + response.waited.ToMilliseconds() / 1000

        def judge(error: RaftmqError) -> bool:
            """Return whether to retry after an error. A node that does not know a new partition yet is also retried."""
            return may_retry(error) or (
                isinstance(error, UnknownPartition)
                and self._router.metadata.image.has_partition(self._worker.topic, request.partition)
            )

        response, leased = await self._router.policy.call(attempt, judge, timeout_ms=timeout_ms)
        self._is_single_active_candidate = response.single_active_worker
        self.is_rate_limited = response.is_rate_limited
        self.has_received = self.has_received or bool(response.messages)
        lease = Lease(response.lease.ToMilliseconds(), leased, is_suspect=response.is_suspect, received_at=loop.time())
        lease.message_bytes = response.ByteSize() // max(1, len(response.messages))
        kind: type[QueueMessage] = QueueMessage
        return list(map(kind, repeat(self._worker), response.messages[:], repeat(lease)))
