"""Retries requests that the broker deduplicates by id, even if an earlier attempt may have been applied."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from raftmq.client.net import protobuf_conversion
from raftmq.client.net.router import HasHeader, Router
from raftmq.client.publishing.grouping import GroupingSender
from raftmq.client.types import BatchReceipt
from raftmq.common import grpc_status, rpc_methods
from raftmq.common.rpc import Method
from raftmq.errors import DeadlineExceeded, Outcome, QueueFull, RaftmqError
from raftmq.v1 import broker_pb2, types_pb2

ATTEMPT_TIMEOUT_MS = 10_000


class IdempotentRetrier:
    """Makes the attempts of one call of the application, which all share `timeout_ms`."""

    def __init__(self, router: Router, sender: GroupingSender, timeout_ms: int, wait_if_full: bool = True) -> None:
        self._router = router
        self._sender = sender
        self._timeout_ms = timeout_ms
        self._wait_if_full = wait_if_full
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time()
        self._count = 0
        self.outcome = Outcome.NOT_APPLIED
        """The combined outcome of the failed attempts: UNKNOWN once any of them may have been applied."""

    @property
    def left_ms(self) -> int:
        return max(1, self._timeout_ms - int((self._loop.time() - self._began) * 1000))

    async def run_with_retries[Result](self, attempt: Callable[[], Awaitable[Result]]) -> Result:
        """Retry `attempt` until it succeeds or the timeout expires, and return its result."""
        return await self._router.policy.call(attempt, self.may_retry, timeout_ms=self.left_ms)

    def may_retry(self, error: RaftmqError) -> bool:
        return error.retriable and (self._wait_if_full or not isinstance(error, QueueFull))

    async def send_once[Reply: HasHeader](self, method: Method[Any, Reply], request: Any) -> Reply:
        """Send the request to one node, without retries."""
        self._count += 1
        return await self._sender.send(method, request, min(self.left_ms, ATTEMPT_TIMEOUT_MS))

    async def produce(self, request: broker_pb2.ProduceRequest, *, may_wait: bool = True) -> list[types_pb2.Receipt]:
        """Append with retries, and return each partition's receipt. Without `may_wait`, QueueFull is raised at once."""
        reason: RaftmqError | None = None

        async def attempt() -> list[types_pb2.Receipt]:
            nonlocal reason
            try:
                return _receipts_or_raise(await self.send_once(rpc_methods.PRODUCE, request))
            except RaftmqError as error:
                self.note_failure(error)
                reason = error if reason is None or not isinstance(error, DeadlineExceeded) else reason
                raise

        def may_retry(error: RaftmqError) -> bool:
            return self.may_retry(error) and (may_wait or not isinstance(error, QueueFull))

        try:
            return await self._router.policy.call(attempt, may_retry, timeout_ms=self.left_ms)
        except DeadlineExceeded as error:
            if reason is None or error.outcome is Outcome.APPLIED:
                raise
            # The last attempt ran out of time, so the error of an earlier attempt is more useful.
            reason.outcome = self.outcome
            raise reason from None

    def note_failure(self, error: RaftmqError) -> None:
        """Record a failed attempt, and update `error` to say whether any attempt so far may have been applied."""
        if error.outcome is not Outcome.NOT_APPLIED:
            self.outcome = Outcome.UNKNOWN
        if error.outcome is not Outcome.APPLIED:
            error.outcome = self.outcome

    def receipt(self, wire: types_pb2.Receipt) -> BatchReceipt:
        latency_us = int((self._loop.time() - self._began) * 1_000_000)
        return protobuf_conversion.receipt(wire, latency_us=latency_us, attempts=self._count)


def _receipts_or_raise(response: broker_pb2.ProduceResponse) -> list[types_pb2.Receipt]:
    """Return the receipt of each partition, or raise the error of the first partition that rejected its records."""
    if not response.results:
        return [response.receipt]
    for result in response.results:
        if result.HasField("error"):
            error = grpc_status.from_message(result.error)
            error.outcome = Outcome.UNKNOWN  # for the whole call, since other partitions stored their records
            raise error
    return [result.receipt for result in response.results]
