"""The client for transient queues on other nodes. ``remote_server`` is the other end."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Sequence
from enum import IntEnum
from itertools import count
from typing import Any

from raftmq.common.ids import NodeId
from raftmq.errors import Exhausted, QueueFull, RaftmqError, Unavailable
from raftmq.internal.v1 import amqp_pb2
from raftmq.protocols.amqp.queues.consumer_selection import Demand
from raftmq.protocols.amqp.queues.lease_source import ReceiveResult
from raftmq.protocols.amqp.queues.publish_batcher import Outbox
from raftmq.protocols.amqp.queues.queue_interface import Receipt, Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.transient.cluster_registry import QueueHome
from raftmq.protocols.amqp.wire.message_envelope import Envelope

PUT = "raftmq.amqp/Put"
CALL = "raftmq.amqp/Call"
CALL_MS = 5_000


class QueueOperation(IntEnum):
    """An operation on a remote queue. The numbers are part of the peer protocol."""

    RECEIVE = 1
    LEAVE = 2
    SETTLE = 3
    EXTEND = 4
    COUNT = 5
    USE = 6
    PURGE = 7
    DELETE = 8
    BIND = 9
    UNBIND = 10
    STORE = 11
    """Since cluster version DURABLE_AUTO_DELETE."""


class PeerPublisher(Outbox[amqp_pb2.QueuedMessage]):
    """Sends published messages to the transient queues of one peer. `probe` checks whether that peer is still up.

    A message that may have arrived is not sent again. Its publisher gets a nack.
    """

    def __init__(self, context: AmqpContext, node: NodeId, probe: Callable[[NodeId], Awaitable[None]]) -> None:
        super().__init__(context)
        self._node = node
        self._probe = probe

    def put(
        self, queue: str, home: QueueHome, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int
    ) -> None:
        if (
            self._buffered_messages and self._buffered_messages[-1][2] is receipt
        ):  # one message for several queues is sent once
            self._buffered_messages[-1][0].queues.append(queue)
            return
        message = amqp_pb2.QueuedMessage(
            envelope=envelope.whole,
            body=body,
            queues=[queue],
            delay_ms=delay_ms,
            vhost_incarnation=home.vhost_incarnation,
        )
        self._add(message, envelope.size + len(body), receipt)

    async def _send(self, items: list[amqp_pb2.QueuedMessage]) -> Sequence[RaftmqError | None]:
        request = amqp_pb2.PutMessagesRequest(messages=items).SerializeToString()
        for tries in count(1):
            try:
                response = await self.call(PUT, request, CALL_MS)
                break
            except Exhausted as error:
                await self._back_off(error, tries)
            except RaftmqError as error:
                return [Unavailable(f"the node that hosts the queue is not responding: {error.message}")] * len(items)
        refused = set(amqp_pb2.PutMessagesResponse.FromString(response).refused)
        full = QueueFull("the queue has reached its length limit")
        return [full if position in refused else None for position in range(len(items))] if refused else ()

    async def call(self, method: str, request: bytes, within_ms: int) -> bytes:
        try:
            return await self._context.forward(self._node, method, request, within_ms)
        except Unavailable:
            await self._probe(self._node)
            raise


class RemoteQueue:
    """Publishes to and leases messages from a transient queue on another node, `home`."""

    may_delay_acks = False

    def __init__(self, key: str, home: QueueHome, node: PeerPublisher) -> None:
        self.declared = home.declared
        self.identity = self.home = home
        self._key = key
        self.outbox = node

    def put(self, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int = 0) -> None:
        self.outbox.put(self._key, self.home, envelope, body, receipt, delay_ms)

    async def call(self, operation: QueueOperation, **fields: Any) -> amqp_pb2.QueueCallResponse:
        request = amqp_pb2.QueueCall(call=operation, queue=self._key, born=self.home.born, **fields)
        response = await self.outbox.call(CALL, request.SerializeToString(), CALL_MS + request.wait_ms)
        return amqp_pb2.QueueCallResponse.FromString(response)

    def new_worker(self, name: str) -> RemoteWorker:
        return RemoteWorker(self, name)

    def begin_acks(self, tokens: Sequence[bytes], done: Callable[[int | None], None]) -> bool:
        return False

    async def settle(self, settlement: Settlement, tokens: Sequence[bytes]) -> int:
        return (await self.call(QueueOperation.SETTLE, verdict=settlement, tokens=tokens)).count

    async def extend(self, tokens: Sequence[bytes]) -> None:
        await self.call(QueueOperation.EXTEND, tokens=tokens)

    async def flush(self) -> None:
        await self.outbox.flush()

    async def has_unrouted_dead_letters(self) -> bool:
        return False  # they are routed immediately

    async def count(self, *, is_use: bool) -> int:
        return (await self.call(QueueOperation.USE if is_use else QueueOperation.COUNT)).count

    async def purge(self) -> int:
        return (await self.call(QueueOperation.PURGE)).count


class RemoteWorker:
    """Leases messages from a transient queue on another node, with one call for each lease."""

    has_credit = False

    def __init__(self, queue: RemoteQueue, name: str) -> None:
        self._queue = queue
        self._name = name
        self._attempt = secrets.token_hex(8)

    async def receive(self, demand: Demand, count: int, wait_ms: int) -> ReceiveResult:
        response = await self._queue.call(
            QueueOperation.RECEIVE,
            worker=self._name,
            attempt_id=self._attempt,
            count=count,
            wait_ms=wait_ms,
            **demand._asdict(),
        )
        self._attempt = secrets.token_hex(8)
        taken = [
            Message(Envelope.parse(message.envelope), message.body, message.deliveries, message.token)
            for message in response.messages
        ]
        return ReceiveResult([taken] if taken else [], response.count)

    async def revoke_credit(self) -> ReceiveResult:
        return ReceiveResult([])

    def interrupt(self) -> None:
        """Do nothing, because a call cannot be interrupted."""

    def close(self) -> None:
        """Do nothing, because the queue forgets a silent worker."""

    async def leave(self) -> None:
        await self._queue.call(QueueOperation.LEAVE, worker=self._name)
