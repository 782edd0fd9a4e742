"""Speaks AMQP 0-9-1 on one channel with publisher confirms, using the listener's own codec."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from raftmq.protocols.amqp.wire import methods
from raftmq.protocols.amqp.wire.methods import BODY, FRAME_HEAD, FRAME_OVERHEAD, METHOD
from raftmq.testing.load.connections.base import Address, LoadConnection, Queue, Rejected, TrafficCounts, User

PREFETCH = 10
_CHANNEL = 1
_FRAME_BYTES = 128 * 1024
_PERSISTENT = b"\x10\x00\x02"
_CAPABILITIES = {"consumer_cancel_notify": True, "connection.blocked": True, "basic.nack": True}
# Confirms are pending under their delivery tags, which begin at 1.
_REPLY = 0
_END = -1


class AmqpConnection(LoadConnection):
    large_message_bytes = 8_000_000

    def __init__(self, address: Address, user: User, tally: TrafficCounts) -> None:
        super().__init__(address, user, tally)
        self._published_count = 0
        self._confirmed_up_to = 0
        self._should_ack_deliveries = False
        self._incoming_delivery_tag = 0
        """The tag of the delivery whose first body frame is next, or 0."""

    async def handshake(self) -> None:
        user, password = self.address.login or (self._user.client_id, "unchecked")
        self._write(methods.PROTOCOL)
        await self._expect_response(_REPLY)
        await self._call_method(
            "connection.start_ok",
            properties={"capabilities": _CAPABILITIES},
            mechanism="PLAIN",
            response=f"\0{user}\0{password}".encode(),
            locale="en_US",
        )
        self._send_method("connection.tune_ok", channels=_CHANNEL, frame_bytes=_FRAME_BYTES)
        await self._call_method("connection.open", vhost=self.address.virtual_host)
        await self._call_method("channel.open")
        await self._call_method("confirm.select")

    async def create(self, name: str) -> None:
        await self._call_method("queue.declare", name=name, durable=True, arguments={"x-queue-type": "quorum"})

    async def delete(self, name: str) -> None:
        await self._call_method("queue.delete", name=name)

    async def send(self, queue: Queue, values: Sequence[bytes], *, compress: bool = False) -> None:
        publish = methods.encode("basic.publish", key=queue.name.encode())
        confirms = [self._expect_response(self._published_count + 1 + number) for number in range(len(values))]
        self._published_count += len(values)
        self._write(
            b"".join(methods.content_frames(_CHANNEL, publish, _PERSISTENT, value, _FRAME_BYTES) for value in values)
        )
        for confirm in confirms:
            await confirm

    async def consume(self, queues: Sequence[Queue], offsets: dict[Queue, int], *, decode: bool) -> None:
        self._should_ack_deliveries = True
        await self._call_method("basic.qos", count=PREFETCH)
        await self.request_backlog(queues)
        await self._expect_response(_END)

    async def request_backlog(self, queues: Sequence[Queue]) -> None:
        for queue in queues:
            self._send_method("basic.consume", name=queue.name, tag=queue.name, no_wait=True)

    async def hold(self, queue: Queue, until: float) -> None:
        await self.request_backlog([queue])
        await self._expect_response(_END)

    def _send_method(self, method: str, /, **values: Any) -> None:
        channel = 0 if method.startswith("connection.") else _CHANNEL
        self._write(methods.frame(METHOD, channel, methods.encode(method, **values)))

    def _call_method(self, method: str, /, **values: Any) -> asyncio.Future[Any]:
        self._send_method(method, **values)
        return self._expect_response(_REPLY)

    def _parse_frames(self, data: bytearray) -> int:
        at = 0
        while len(data) - at >= FRAME_OVERHEAD:
            kind, _, size = FRAME_HEAD.unpack_from(data, at)
            if (end := at + size + FRAME_OVERHEAD) > len(data):
                break
            if kind == METHOD:
                self._on_method(*methods.decode(bytes(data[at + FRAME_HEAD.size : end - 1])))
            elif kind == BODY and self._incoming_delivery_tag:
                self._tally.note_delivery(bytes(data[at + FRAME_HEAD.size : end - 1]))
                if self._should_ack_deliveries:
                    self._send_method("basic.ack", tag=self._incoming_delivery_tag)
                self._incoming_delivery_tag = 0
            at = end
        return at

    def _on_method(self, name: str, values: Any) -> None:
        if name == "basic.deliver":
            self._incoming_delivery_tag = values.tag
        elif name in ("basic.ack", "basic.nack"):
            first = self._confirmed_up_to + 1 if values.multiple else values.tag
            for tag in range(first, values.tag + 1):
                self._resolve_response(tag, None if name == "basic.ack" else Rejected(name))
            if first == self._confirmed_up_to + 1:
                self._confirmed_up_to = max(self._confirmed_up_to, values.tag)
        elif name in ("connection.close", "channel.close"):
            self._on_closed_by_broker(f"{name}: {values.text.decode(errors='replace')}")
        elif name == "basic.cancel":
            self._on_closed_by_broker("the broker cancelled a consumer")
        elif name not in ("connection.blocked", "connection.unblocked"):
            self._resolve_response(_REPLY, values)
