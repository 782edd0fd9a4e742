"""Other nodes at the queues in this node's memory: answers what ``remote`` asks.

All consumers that a queue has at another node are one *guest* here, which has room while a call of that node waits.
What a guest has taken is its own until it says what became of it, or is silent for the time of a lease.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from contextlib import suppress

from raftmq.errors import MemoryPressure, NotFound, Unimplemented
from raftmq.internal.v1 import amqp_pb2
from raftmq.protocols.amqp.context import Parts
from raftmq.protocols.amqp.declarations import LEASE_MS
from raftmq.protocols.amqp.envelopes import NO_ENVELOPE, Envelope
from raftmq.protocols.amqp.outbox import BATCH_BYTES
from raftmq.protocols.amqp.queue import Message, Receipt, Verdict
from raftmq.protocols.amqp.queues import Queues
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.protocols.amqp.transient.remote_client import Call

_NAME_BYTES = 8


class _Guest:
    """A token is the guest's `name` and a number."""

    priority = 0
    is_exclusive = False

    def __init__(self, queue: MemoryQueue, worker: str) -> None:
        self.queue = queue
        self.worker = worker
        self.name = secrets.token_bytes(_NAME_BYTES)
        self.held: dict[bytes, Message] = {}
        self.is_consumer = False
        self.silence: asyncio.TimerHandle | None = None
        self._numbers = 0
        self._attempt = ""
        self._taken: list[Message] = []
        """By the newest attempt."""
        self._room = self._room_bytes = 0
        self._answered = asyncio.Event()

    def room(self) -> int:
        return self._room if self._room_bytes > 0 else 0

    def is_busy(self) -> bool:
        return False

    def take(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self._numbers += 1
            message.token = self.name + self._numbers.to_bytes(8, "big")
            self.held[message.token] = message
            self._room_bytes -= message.envelope.size + len(message.body)
        self._taken += messages
        self._room -= len(messages)
        self._answered.set()

    def cancelled(self) -> None:
        self.is_consumer, self._room = False, 0
        self._answered.set()

    async def receive(self, attempt: str, count: int, wait_ms: int) -> list[Message]:
        if attempt != self._attempt:
            self._attempt, self._taken = attempt, []
        taken = self._taken
        if taken:  # the answer was lost
            return [message for message in taken if message.token in self.held]
        if not wait_ms:
            self._room, self._room_bytes = count, BATCH_BYTES
            if self.is_consumer:  # in its turn
                self.queue.feed()
            elif (message := (await self.queue.get())[0]) is not None:
                self.take([message])
            self._room = 0
            return taken
        self._answered.set()
        answered = self._answered = asyncio.Event()
        self._room, self._room_bytes = count, BATCH_BYTES
        if not self.is_consumer:
            self.is_consumer = True
            self.queue.guests += 1
            self.queue.add(self)
        self.queue.feed()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    await answered.wait()
        finally:
            if self._answered is answered:
                self._room = 0
        return taken

    def leave(self) -> None:
        if self.is_consumer:
            self.cancelled()
            self.queue.guests -= 1
            self.queue.remove(self)
            self.queue.feed()


class Guests:
    """Both methods raise DecodeError, and RaftmqError."""

    def __init__(self, parts: Parts, queues: Queues) -> None:
        self._parts = parts
        self._queues = queues
        self._by_worker: dict[str, _Guest] = {}
        self._by_name: dict[bytes, _Guest] = {}

    def put(self, data: bytes) -> bytes:
        if self._parts.is_memory_full:
            raise MemoryPressure(f"the queues in the memory of node {self._parts.cluster.node_id} are full")
        response = amqp_pb2.PutMessagesResponse()
        envelope, whole = NO_ENVELOPE, None
        for position, message in enumerate(amqp_pb2.PutMessagesRequest.FromString(data).messages):
            if message.envelope != whole:
                whole = message.envelope
                envelope = Envelope.parse(whole)
            receipt, body = Receipt(lambda _: None), message.body
            for key in message.queues:
                if (queue := self._queues.in_memory.get(key)) is not None:
                    queue.put(envelope, body, receipt, message.delay_ms)
            if receipt.error is not None:
                response.refused.append(position)
        return response.SerializeToString()

    async def answer(self, data: bytes) -> bytes:
        call = amqp_pb2.QueueCall.FromString(data)
        response = amqp_pb2.QueueCallResponse()
        match call.call:
            case Call.SETTLE:
                response.count = self._settle(Verdict(call.verdict), list(call.tokens))
            case Call.EXTEND:
                for name in {token[:_NAME_BYTES] for token in call.tokens} & self._by_name.keys():
                    self._heard(self._by_name[name])
            case Call.LEAVE:
                if (guest := self._by_worker.get(call.worker)) is not None:
                    guest.leave()
            case _:
                await self._answer(await self._queue(call), call, response)
        return response.SerializeToString()

    async def _queue(self, call: amqp_pb2.QueueCall) -> MemoryQueue:
        queue = self._queues.in_memory.get(call.queue)
        if queue is not None:
            await queue.claimed.wait()
        if queue is None or queue.is_gone or call.born not in (0, queue.born):
            raise NotFound(f"no queue {call.queue!r}")
        return queue

    async def _answer(self, queue: MemoryQueue, call: amqp_pb2.QueueCall, response: amqp_pb2.QueueCallResponse) -> None:
        match call.call:
            case Call.RECEIVE:
                guest = self._by_worker.get(call.worker) or _Guest(queue, call.worker)
                self._by_worker[guest.worker] = self._by_name[guest.name] = guest
                self._heard(guest, call.wait_ms)
                for message in await guest.receive(call.attempt_id, call.count, call.wait_ms):
                    response.messages.add(
                        envelope=message.envelope.whole, body=message.body, token=message.token,
                        deliveries=message.deliveries,
                    )  # fmt: skip
                response.count = await queue.count()
                self._heard(guest, is_answered=True)
            case Call.COUNT | Call.USE:
                response.count = await queue.count(is_use=call.call == Call.USE)
            case Call.PURGE:
                response.count = await queue.purge()
            case Call.DELETE:
                await self._queues.delete(queue)
            case Call.BIND | Call.UNBIND:
                await self._queues.bind(queue, call.binding, is_bound=call.call == Call.BIND)
            case _:
                raise Unimplemented(f"call {call.call} of a queue is not known here")

    def _settle(self, verdict: Verdict, tokens: list[bytes]) -> int:
        """Returns for how many it was too late."""
        found: dict[MemoryQueue, list[Message]] = {}
        late = 0
        for token in tokens:
            guest = self._by_name.get(token[:_NAME_BYTES])
            if guest is None:
                late += 1
            elif (message := guest.held.pop(token, None)) is not None:
                found.setdefault(guest.queue, []).append(message)
        for queue, messages in found.items():
            queue.settle(verdict, messages)
        return late

    def _heard(self, guest: _Guest, wait_ms: int = 0, *, is_answered: bool = False) -> None:
        loop = asyncio.get_running_loop()
        until_s = loop.time() + (wait_ms + LEASE_MS) / 1000
        if guest.silence is not None:
            if guest.silence.when() > until_s and not is_answered:
                return
            guest.silence.cancel()
        guest.silence = loop.call_at(until_s, self._forget, guest)

    def _forget(self, guest: _Guest) -> None:
        if self._by_name.pop(guest.name, None) is not None:
            del self._by_worker[guest.worker]
            guest.leave()
            guest.queue.settle(Verdict.REQUEUE, list(guest.held.values()))
