"""Queues in other nodes' memory, as this node uses them. ``guests`` answers at the other end."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from enum import IntEnum
from itertools import count
from typing import Any

from raftmq.common.ids import NodeId
from raftmq.errors import Exhausted, QueueFull, RaftmqError, Unavailable
from raftmq.internal.v1 import amqp_pb2
from raftmq.protocols.amqp.context import Parts
from raftmq.protocols.amqp.envelopes import Envelope
from raftmq.protocols.amqp.leased_queue import Received
from raftmq.protocols.amqp.outbox import Outbox
from raftmq.protocols.amqp.queue import Message, Receipt, Verdict
from raftmq.protocols.amqp.transient.directory import Home

PUT, CALL = "raftmq.amqp/Put", "raftmq.amqp/Call"
CALL_MS = 5_000


class Call(IntEnum):
    """The numbers are on the wire."""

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


class OtherNode(Outbox[amqp_pb2.QueuedMessage]):
    """Takes messages to all queues of one node. `look_for`: finds out whether that node is still there.

    What may have arrived is not sent again: its publisher gets a nack.
    """

    def __init__(self, parts: Parts, node: NodeId, look_for: Callable[[NodeId], Awaitable[None]]) -> None:
        super().__init__(parts)
        self._node = node
        self._look_for = look_for

    def put(self, queue: str, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int) -> None:
        if self._waiting and self._waiting[-1][2] is receipt:  # one message for several queues travels once
            self._waiting[-1][0].queues.append(queue)
            return
        message = amqp_pb2.QueuedMessage(envelope=envelope.whole, body=body, queues=[queue], delay_ms=delay_ms)
        self._add(message, envelope.size + len(body), receipt)

    async def _send(self, items: list[amqp_pb2.QueuedMessage]) -> Sequence[RaftmqError | None]:
        request = amqp_pb2.PutMessagesRequest(messages=items).SerializeToString()
        for tries in count(1):
            try:
                answer = await self.ask(PUT, request, CALL_MS)
                break
            except Exhausted as error:
                await self._pause(error, tries)
            except RaftmqError as error:
                return [Unavailable(f"the node that has the queue does not answer: {error.message}")] * len(items)
        refused = set(amqp_pb2.PutMessagesResponse.FromString(answer).refused)
        full = QueueFull("the queue is as long as it may be")
        return [full if position in refused else None for position in range(len(items))] if refused else ()

    async def ask(self, method: str, request: bytes, within_ms: int) -> bytes:
        try:
            return await self._parts.forward(self._node, method, request, within_ms)
        except Unavailable:
            await self._look_for(self._node)
            raise


class RemoteQueue:
    """The `Target` and the `Source` of a queue that is at `home`."""

    def __init__(self, key: str, home: Home, node: OtherNode) -> None:
        self.declared = home.declared
        self.identity = self.home = home
        self._key = key
        self._node = node

    def put(self, envelope: Envelope, body: bytes, receipt: Receipt, delay_ms: int = 0) -> None:
        self._node.put(self._key, envelope, body, receipt, delay_ms)

    async def ask(self, call: Call, **fields: Any) -> amqp_pb2.QueueCallResponse:
        request = amqp_pb2.QueueCall(call=call, queue=self._key, born=self.home.born, **fields)
        answer = await self._node.ask(CALL, request.SerializeToString(), CALL_MS + request.wait_ms)
        return amqp_pb2.QueueCallResponse.FromString(answer)

    async def receive(
        self, worker: str, attempt: str, count: int, wait_ms: int, acks: Sequence[bytes] = ()
    ) -> Received:
        late = await self.settle(Verdict.ACK, acks) if acks else 0
        response = await self.ask(Call.RECEIVE, worker=worker, attempt_id=attempt, count=count, wait_ms=wait_ms)
        taken = [
            Message(Envelope.parse(one.envelope), one.body, one.deliveries, one.token) for one in response.messages
        ]
        return Received(taken, response.count, late)

    async def leave(self, worker: str) -> None:
        await self.ask(Call.LEAVE, worker=worker)

    async def settle(self, verdict: Verdict, tokens: Sequence[bytes]) -> int:
        return (await self.ask(Call.SETTLE, verdict=verdict, tokens=tokens)).count

    async def extend(self, tokens: Sequence[bytes]) -> None:
        await self.ask(Call.EXTEND, tokens=tokens)

    async def flush(self) -> None:
        await self._node.flush()

    async def has_dead_letters(self) -> bool:
        return False  # they leave at once

    async def count(self, *, is_use: bool) -> int:
        return (await self.ask(Call.USE if is_use else Call.COUNT)).count

    async def purge(self) -> int:
        return (await self.ask(Call.PURGE)).count
