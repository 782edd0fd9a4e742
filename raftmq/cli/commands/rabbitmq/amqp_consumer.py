"""Consumes one queue from an AMQP 0-9-1 broker.

It uses the AMQP listener's own codec, because a client library would decode and re-encode message properties in its own
way. All functions raise CommandError.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.protocols.amqp.wire import methods
from raftmq.protocols.amqp.wire.errors import AmqpError, Code
from raftmq.protocols.amqp.wire.message_envelope import encode_exchange_and_key
from raftmq.protocols.amqp.wire.methods import BODY, FRAME_END, FRAME_HEAD, HEADER, HEARTBEAT, METHOD

FORM = "amqp://USER:PASSWORD@HOST:PORT/VHOST, or amqps://"
PREFETCH = 2_000
FRAME_BYTES = 128 * 1024
HEARTBEAT_S = 30
SILENCE_S = 60.0
"""A broker that stays silent this long after a request is considered dead."""
_CHANNEL = 1
_PORTS = {"amqp": 5672, "amqps": 5671}
_ABOUT_ME = {
    "product": "raftmq rabbitmq move",
    "capabilities": {"consumer_cancel_notify": True, "authentication_failure_close": True},
}


@dataclass(frozen=True)
class AmqpUrl:
    """The parts of an AMQP URL."""

    host: str
    port: int
    vhost: str
    user: str
    password: str = field(repr=False)
    is_tls: bool

    @classmethod
    def parse(cls, url: str) -> AmqpUrl:
        """Parse an AMQP URL. Raises ValueError, whose message never quotes the URL because it may contain a
        password."""
        try:
            parts = urlsplit(url)
            port = parts.port or _PORTS[parts.scheme]
        except ValueError, KeyError:
            parts = urlsplit("")
        if parts.scheme not in _PORTS or not parts.hostname or parts.query or parts.fragment or "@" in parts.path:
            raise ValueError(f"the URL must have the form {FORM}; in a password, write / ? # as %2F %3F %23")
        user, password = (unquote("guest" if part is None else part) for part in (parts.username, parts.password))
        return cls(parts.hostname, port, unquote(parts.path[1:]) or "/", user, password, parts.scheme == "amqps")

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


class SourceDelivery(NamedTuple):
    """A message received from the source broker."""

    tag: int
    route: bytes
    properties: bytes
    """The encoded properties. They and `route` are in the form that an `Envelope` takes."""
    body: bytes


@asynccontextmanager
async def open_source(address: AmqpUrl, queue: str, ca: Path | None) -> AsyncIterator[SourceQueueConsumer]:
    """Connect to the source broker for the duration of the block.

    `ca` signs the broker's certificate, and None uses the system's CAs. Messages that are unacknowledged when the block
    ends return to the queue.
    """
    try:
        tls = ssl.create_default_context(cafile=ca) if address.is_tls else None
        async with asyncio.timeout(SILENCE_S):
            reader, writer = await asyncio.open_connection(address.host, address.port, ssl=tls)
    except OSError as error:
        why = error.strerror or "it does not answer"
        raise CommandError(f"{address} cannot be reached: {why}", code=ExitCode.UNAVAILABLE) from None
    source = SourceQueueConsumer(address, queue, reader, writer)
    beating = asyncio.create_task(source.send_heartbeats())
    try:
        await source.sign_in()
        yield source
    finally:
        beating.cancel()
        writer.close()


class SourceQueueConsumer:
    """A connection that consumes one queue at the source broker.

    It reads from the socket only while a caller is waiting, so unread messages stay at the broker. Every method can be
    cancelled.
    """

    def __init__(self, address: AmqpUrl, queue: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter):
        self.queue = queue
        self._address = address
        self._reader = reader
        self._writer = writer
        self._unparsed_bytes = b""
        self._received_replies: deque[tuple[str, SimpleNamespace]] = deque()
        self._ready_deliveries: list[SourceDelivery] = []
        self._deliver_arguments = SimpleNamespace()
        self._message_properties = b""
        self._body_chunks: list[bytes] = []
        self._body_bytes_left = 0
        self._consumer_tag = ""
        self._is_cancelled = False

    async def sign_in(self) -> None:
        address = self._address
        self._writer.write(methods.PROTOCOL)
        await self._wait_for_reply("connection.start")
        response = f"\0{address.user}\0{address.password}".encode()
        self._send_method(
            "connection.start_ok", properties=_ABOUT_ME, mechanism="PLAIN", response=response, locale="en_US"
        )
        offered = await self._wait_for_reply("connection.tune")
        self._send_method(
            "connection.tune_ok",
            channels=_CHANNEL,
            frame_bytes=offered.frame_bytes or FRAME_BYTES,
            heartbeat_s=HEARTBEAT_S,
        )
        await self._call_method("connection.open", vhost=address.vhost)
        await self._call_method("channel.open")

    async def send_heartbeats(self) -> None:
        """Send heartbeats, which keep the connection alive even while nothing reads from it."""
        while True:
            await asyncio.sleep(HEARTBEAT_S / 3)
            if self._writer.is_closing():
                return
            self._writer.write(methods.frame(HEARTBEAT, 0, b""))

    async def count(self) -> tuple[int, int]:
        """Return the queue's number of ready messages and of consumers."""
        answer = await self._call_method("queue.declare", name=self.queue, passive=True)
        return answer.messages, answer.consumers

    async def consume(self) -> None:
        await self._call_method("basic.qos", count=PREFETCH)
        self._consumer_tag = (await self._call_method("basic.consume", name=self.queue)).tag

    def stop(self) -> None:
        """Cancel the AMQP consumer. Messages that the broker has already sent can still be received with `take`."""
        self._send_method("basic.cancel", tag=self._consumer_tag)

    @property
    def has_stopped(self) -> bool:
        """Whether the consumer is cancelled and all messages that were in flight have been taken."""
        return self._is_cancelled and not self._ready_deliveries

    async def close(self) -> None:
        """Close the connection, and wait until the broker has processed all acknowledgements."""
        await self._call_method("channel.close", code=200)
        await self._call_method("connection.close", code=200)

    def acknowledge(self, tag: int, *, with_earlier: bool) -> None:
        self._send_method("basic.ack", tag=tag, multiple=with_earlier)

    async def take(self, wait_s: float) -> list[SourceDelivery]:
        """Return the next messages, or [] if none arrives within `wait_s`."""
        while not self._ready_deliveries and not self._is_cancelled and await self._read(wait_s):
            pass
        arrived = self._ready_deliveries
        self._ready_deliveries = []
        return arrived

    # -- frames ------------------------------------------------------------------------------------------------------

    def _send_method(self, name: str, /, **values: Any) -> None:
        if not self._writer.is_closing():  # otherwise the next read reports the error
            channel = 0 if name.startswith("connection.") else _CHANNEL
            self._writer.write(methods.frame(METHOD, channel, methods.encode(name, **values)))

    async def _call_method(self, name: str, /, **values: Any) -> SimpleNamespace:
        self._send_method(name, **values)
        return await self._wait_for_reply(f"{name}_ok")

    async def _wait_for_reply(self, name: str) -> SimpleNamespace:
        while True:
            while self._received_replies:
                if (answer := self._received_replies.popleft())[0] == name:  # other replies belong to cancelled calls
                    return answer[1]
            if not await self._read(SILENCE_S):
                raise self._connection_error(f"has not answered for {SILENCE_S:.0f} s")

    def _connection_error(self, what: str) -> CommandError:
        return CommandError(f"{self._address} {what}", code=ExitCode.UNAVAILABLE)

    async def _read(self, wait_s: float) -> bool:
        """Read and handle frames from the broker. Returns False if no data arrives within `wait_s`."""
        try:
            async with asyncio.timeout(wait_s) as limit:
                chunk = await self._reader.read(8 * FRAME_BYTES)
        except OSError as error:
            if limit.expired():
                return False
            raise self._connection_error(f"was disconnected: {error.strerror or error}") from None
        if not chunk:
            raise self._connection_error("has closed the connection")
        data = self._unparsed_bytes + chunk
        at = 0
        try:
            while len(data) - at >= FRAME_HEAD.size:
                kind, _, size = FRAME_HEAD.unpack_from(data, at)
                end = at + FRAME_HEAD.size + size
                if kind not in (METHOD, HEADER, BODY, HEARTBEAT) or data[end : end + 1] not in (b"", b"%c" % FRAME_END):
                    raise AmqpError(Code.FRAME_ERROR, f"it sent an invalid frame: {data[at : at + 20]!r}")
                if end >= len(data):
                    break
                self._on_frame(kind, data[at + FRAME_HEAD.size : end])
                at = end + 1
        except AmqpError as error:
            hint = "the usual AMQP port is 5672, or 5671 with TLS (amqps://)"
            message = f"{self._address} does not speak AMQP 0-9-1: {error}"
            raise CommandError(message, hint=hint, code=ExitCode.UNAVAILABLE) from None
        self._unparsed_bytes = data[at:]
        return True

    def _on_frame(self, kind: int, payload: bytes) -> None:
        if kind == METHOD:
            self._on_method(*methods.decode(payload))
        elif kind == HEADER:
            self._body_bytes_left, self._message_properties, self._body_chunks = (
                int.from_bytes(payload[4:12], "big"),
                payload[12:],
                [],
            )
        elif kind == BODY:
            self._body_chunks.append(payload)
            self._body_bytes_left -= len(payload)
        if kind in (HEADER, BODY) and not self._body_bytes_left:
            route = encode_exchange_and_key(self._deliver_arguments.exchange, self._deliver_arguments.key)
            self._ready_deliveries.append(
                SourceDelivery(
                    self._deliver_arguments.tag, route, self._message_properties, b"".join(self._body_chunks)
                )
            )

    def _on_method(self, name: str, values: SimpleNamespace) -> None:
        if name == "basic.deliver":
            self._deliver_arguments = values
        elif name in ("channel.close", "connection.close"):
            self._send_method(f"{name}_ok")
            code = ExitCode.UNAVAILABLE if values.code == Code.CONNECTION_FORCED else ExitCode.REFUSED
            raise CommandError(f"{self._address} reported: {values.text.decode(errors='replace')}", code=code)
        elif name == "basic.cancel_ok":
            self._is_cancelled = True
        elif name == "basic.cancel":
            raise self._connection_error(
                f"stopped delivering from queue {self.queue}: the queue was deleted, or its node is down"
            )
        else:
            self._received_replies.append((name, values))
