"""An AMQP connection without a socket, through which the management API declares, publishes and gets.

It exchanges frames with an ordinary ``AmqpConnection``, as RabbitMQ's direct connections do. A request over HTTP
therefore has the validation, permissions, quotas and guarantees of the same request over AMQP.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

from raftmq.common.auth.principals import Caller
from raftmq.protocols.amqp.connections.connection import FRAME_BYTES, AmqpConnection
from raftmq.protocols.amqp.wire import methods
from raftmq.protocols.amqp.wire.errors import AmqpError, Code, precondition_failed
from raftmq.protocols.amqp.wire.field_tables import SHORT_BYTES_MAX
from raftmq.protocols.amqp.wire.methods import FRAME_HEAD, METHOD

_CHANNEL = 1


class _MemoryTransport(asyncio.Transport):
    """Collects what a connection writes. It needs no flow control, because its client waits for each reply."""

    def __init__(self, connection: AmqpConnection, address: object) -> None:
        super().__init__({"peername": address})
        self.output = asyncio.StreamReader()
        self._connection = connection
        self._is_closing = False

    def send(self, data: bytes) -> None:
        if not self._is_closing:
            asyncio.get_running_loop().call_soon(self._connection.data_received, data)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.output.feed_data(bytes(data))

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self.output.feed_eof()
            asyncio.get_running_loop().call_soon(self._connection.connection_lost, None)

    def abort(self) -> None:
        self.close()

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


class DirectChannel:
    """The only channel of a direct connection. Its methods raise the AmqpError with which the node closes it."""

    def __init__(self, transport: _MemoryTransport) -> None:
        self._transport = transport

    def send(self, method: str, /, **fields: Any) -> None:
        number = 0 if method.startswith("connection.") else _CHANNEL
        self._transport.send(methods.frame(METHOD, number, _encode(method, fields)))

    async def call(self, method: str, /, **fields: Any) -> SimpleNamespace:
        """Send a method, and return the fields of its reply."""
        self.send(method, **fields)
        return (await self._receive_method())[1]

    async def publish(self, exchange: str, key: str, properties: bytes, body: bytes) -> bool:
        """Publish one message, wait until it is stored, and return whether a queue has it. Call this only once."""
        await self.call("confirm.select")
        method = _encode("basic.publish", {"exchange": exchange, "key": key, "mandatory": True})
        self._transport.send(methods.content_frames(_CHANNEL, method, properties, body, FRAME_BYTES))
        reply, _ = await self._receive_method()
        if is_returned := reply == "basic.return":
            await self._receive_content()
            reply, _ = await self._receive_method()
        if reply != "basic.ack":
            raise precondition_failed("a queue has rejected the message, because it is full or unreachable")
        return not is_returned

    async def get(self, queue: str) -> tuple[SimpleNamespace, bytes, bytes] | None:
        """Take a message without acknowledging it. Return the fields of ``basic.get-ok``, the encoded properties and
        the body, or None if the queue is empty."""
        self.send("basic.get", name=queue)
        reply, fields = await self._receive_method()
        return (fields, *await self._receive_content()) if reply == "basic.get_ok" else None

    async def _receive_method(self) -> tuple[str, SimpleNamespace]:
        name, fields = methods.decode(await self._receive_payload())
        if name in ("channel.close", "connection.close"):
            raise AmqpError(Code(fields.code), fields.text.decode(errors="replace").partition(" - ")[2])
        return name, fields

    async def _receive_content(self) -> tuple[bytes, bytes]:
        header = await self._receive_payload()
        body = bytearray()
        while len(body) < int.from_bytes(header[4:12], "big"):
            body += await self._receive_payload()
        return header[12:], bytes(body)

    async def _receive_payload(self) -> bytes:
        read = self._transport.output.readexactly
        try:
            while True:
                kind, _, size = FRAME_HEAD.unpack(await read(FRAME_HEAD.size))
                payload = (await read(size + 1))[:-1]
                if kind != methods.HEARTBEAT:
                    return payload
        except asyncio.IncompleteReadError:
            raise AmqpError(Code.CONNECTION_FORCED, "the node has closed the connection") from None


@asynccontextmanager
async def direct_channel(
    connection: AmqpConnection, caller: Caller, address: object, vhost: str
) -> AsyncIterator[DirectChannel]:
    """Open a new `connection` for a `caller` that has been authenticated, and whose socket has the peer `address`.

    If the block succeeds, its acknowledgements are stored when it ends. Unacknowledged messages are requeued.
    """
    transport = _MemoryTransport(connection, address)
    connection.connection_made(transport)
    try:
        await connection.skip_login(caller)
        channel = DirectChannel(transport)
        await channel.call("connection.open", vhost=vhost)
        await channel.call("channel.open")
        yield channel
        await channel.call("connection.close")
    finally:
        transport.close()


def _encode(method: str, fields: dict[str, Any]) -> bytes:
    """Encode a method. Unlike ``methods.encode``, this rejects a name that is too long instead of truncating it."""
    for value in fields.values():
        for text in value if isinstance(value, dict) else [value]:
            if isinstance(text, str) and len(text.encode()) > SHORT_BYTES_MAX:
                raise precondition_failed(f"'{text[:40]}...' is longer than {SHORT_BYTES_MAX} bytes")
    return methods.encode(method, **fields)
