"""Sends requests to the coordinator of a consumer group or of a transactional id."""

from __future__ import annotations

import asyncio

from raftmq.client.net.connection import NodeChannel
from raftmq.client.net.router import HasHeader, Router
from raftmq.client.retry import OutcomeTracker, RetryCheck
from raftmq.common import grpc_status
from raftmq.common.rpc import Method
from raftmq.errors import (
    DeadlineExceeded,
    RaftmqError,
)

ATTEMPT_TIMEOUT_MS = 10_000


class CoordinatorClient:
    """Sends requests to a consumer group's coordinator.

    All requests of the groups API are idempotent and are retried, except for an offset reset by a relative amount.
    """

    def __init__(self, router: Router, group: str) -> None:
        self.group = group
        self.router = router
        self._coordinator_node_id: int | None = None

    async def call[Request, Reply: HasHeader](
        self,
        method: Method[Request, Reply],
        request: Request,
        *,
        timeout_ms: int,
        attempt_ms: int = ATTEMPT_TIMEOUT_MS,
        judge: RetryCheck = lambda error: error.retriable,
        doubt: OutcomeTracker | None = None,
    ) -> Reply:
        """Send a request to the group coordinator, with retries, and return the response.

        `judge` returns whether an error is retried. Each attempt may take `attempt_ms`, and all attempts together
        `timeout_ms`.

        An error's outcome covers all attempts. `doubt` records whether any failed attempt may have been applied.
        """
        doubts = OutcomeTracker() if doubt is None else doubt
        deadline = asyncio.get_running_loop().time() + timeout_ms / 1000

        async def attempt() -> Reply:
            left_ms = max(1, int((deadline - asyncio.get_running_loop().time()) * 1000))
            try:
                return await self.call_once(method, request, timeout_ms=min(left_ms, attempt_ms))
            except RaftmqError as error:
                doubts.note(error)
                raise

        try:
            return await self.router.policy.call(attempt, judge, timeout_ms=timeout_ms)
        except RaftmqError as error:
            raise doubts.of(error) from None

    async def call_once[Request, Reply: HasHeader](
        self, method: Method[Request, Reply], request: Request, *, timeout_ms: int
    ) -> Reply:
        """Make a call once, without retries."""
        channel = self._channel()
        try:
            reply = await channel.call(method, request, timeout_ms=timeout_ms)
        except RaftmqError as error:
            if error.refresh_metadata or grpc_status.is_transport_error(error) or isinstance(error, DeadlineExceeded):
                self._coordinator_node_id = None
            raise
        self.router.metadata.image.check_cluster(reply.header.cluster_id)
        self._coordinator_node_id = reply.header.leader_node_id or None
        return reply

    def _channel(self) -> NodeChannel:
        metadata = self.router.metadata
        if self._coordinator_node_id is not None and self._coordinator_node_id in metadata.image.nodes:
            channel = metadata.node(self._coordinator_node_id)
            if not channel.is_avoided:
                return channel
        return metadata.channels()[0]
