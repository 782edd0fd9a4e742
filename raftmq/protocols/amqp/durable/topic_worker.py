"""Turns the feed of a durable queue's worker into AMQP messages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from raftmq.node.client_context import Credit, Feed
from raftmq.protocols.amqp.queues.consumer_selection import Demand
from raftmq.protocols.amqp.queues.lease_source import ReceiveResult
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.v1.queue_pb2 import ReceiveResponse


class TopicWorker:
    """See ``LeaseWorker``."""

    def __init__(
        self, feed: Feed, messages_of: Callable[[ReceiveResponse], list[Message]], leave: Callable[[], Awaitable[None]]
    ) -> None:
        self._feed = feed
        self._messages_of = messages_of
        self._leave = leave

    @property
    def has_credit(self) -> bool:
        return self._feed.has_credit

    async def receive(self, demand: Demand, count: int, wait_ms: int) -> ReceiveResult:
        return self._result_of(await self._feed.receive(Credit(count, *demand), wait_ms))

    async def revoke_credit(self) -> ReceiveResult:
        return self._result_of(await self._feed.revoke())

    def interrupt(self) -> None:
        self._feed.interrupt()

    def close(self) -> None:
        self._feed.close()

    async def leave(self) -> None:
        await self._leave()

    def _result_of(self, responses: list[ReceiveResponse]) -> ReceiveResult:
        leases = [self._messages_of(response) for response in responses if response.messages]
        return ReceiveResult(leases, responses[-1].ready if responses else 0)
