"""A scripted AMQP client. It encodes and decodes with pamqp, so that it shares no code with the listener."""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from pamqp import body, commands, frame, header
from pamqp.commands import Basic, Channel, Confirm, Connection, Exchange, Queue

from raftmq.cli.local_cluster import LocalCluster

TIMEOUT_S = 120
CAPABILITIES = dict.fromkeys(("consumer_cancel_notify", "connection.blocked", "authentication_failure_close"), True)


class Closed(Exception):
    """The node closed the channel or the connection."""

    def __init__(self, code: int, text: str, *, connection: bool) -> None:
        super().__init__(f"{code} {text}")
        self.code = code
        self.text = text
        self.connection = connection


@dataclass
class Message:
    method: Any
    properties: Any
    written: bytes
    """The properties, as they came."""
    body: bytes

    @property
    def tag(self) -> int:
        return self.method.delivery_tag


class Client:
    """One connection. It uses only channel 1, and reopens it after the node has closed it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.unasked: deque[Any] = deque()
        """What has come while something else was waited for."""
        self.published = self.confirmed = 0
        self.refused: list[int] = []
        self.confirms = True

    async def authenticate(self, user: str, password: str, mechanism: str = "PLAIN") -> Connection.Tune:
        self.writer.write(b"AMQP\0\0\x09\x01")
        self.server = await self.expect(Connection.Start)
        self.send(Connection.StartOk({"capabilities": CAPABILITIES}, mechanism, f"\0{user}\0{password}"), 0)
        return await self.expect(Connection.Tune)

    async def open(
        self, user: str, password: str, mechanism: str = "PLAIN", vhost: str = "/", heartbeat: int = 0
    ) -> None:
        tune = await self.authenticate(user, password, mechanism)
        self.send(Connection.TuneOk(tune.channel_max, tune.frame_max, heartbeat), 0)
        self.send(Connection.Open(vhost), 0)
        await self.expect(Connection.OpenOk)
        await self.open_channel()

    async def open_channel(self) -> None:
        self.published = self.confirmed = 0
        await self.call(Channel.Open())
        if self.confirms:
            await self.call(Confirm.Select())

    def send(self, method: Any, channel: int = 1) -> None:
        self.writer.write(frame.marshal(method, channel))

    async def _frame(self) -> tuple[Any, bytes]:
        head = await self.reader.readexactly(7)
        data = head + await self.reader.readexactly(int.from_bytes(head[3:], "big") + 1)
        return frame.unmarshal(data)[2], data

    async def _next(self) -> Any:
        found, _ = await self._frame()
        if isinstance(found, Connection.Close):
            self.send(Connection.CloseOk(), 0)
            raise Closed(found.reply_code, found.reply_text, connection=True)
        if isinstance(found, Channel.Close):
            self.send(Channel.CloseOk())
            await self.open_channel()
            raise Closed(found.reply_code, found.reply_text, connection=False)
        if isinstance(found, Basic.Ack | Basic.Nack):
            assert found.delivery_tag > self.confirmed
            assert found.multiple or found.delivery_tag == self.confirmed + 1
            self.refused += range(self.confirmed + 1, found.delivery_tag + 1) if isinstance(found, Basic.Nack) else ()
            self.confirmed = found.delivery_tag
        if not isinstance(found, Basic.Deliver | Basic.GetOk | Basic.Return):
            return found
        head, data = await self._frame()
        content = bytearray()
        while len(content) < head.body_size:
            content += (await self._frame())[0].value
        return Message(found, head.properties, data[19:-1], bytes(content))

    async def expect(self, *kinds: type) -> Any:
        """Return the first method of one of these kinds, or its message if it carries one."""
        at = 0
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                if at == len(self.unasked):
                    found = await self._next()
                    if isinstance(found, Basic.Ack | Basic.Nack) and type(found) not in kinds:
                        continue
                    self.unasked.append(found)
                if isinstance(getattr(found := self.unasked[at], "method", found), kinds):
                    del self.unasked[at]
                    return found
                at += 1

    async def call(self, method: Any) -> Any:
        self.send(method)
        names = (name.split(".") for name in method.valid_responses)
        return await self.expect(*(getattr(getattr(commands, group), name) for group, name in names))

    async def declare(self, name: str = "", *, lasts: bool = True, **more: Any) -> Any:
        """Declare a queue. Keyword arguments that begin with x_ go into its arguments table."""
        table = {key.replace("_", "-"): more.pop(key) for key in list(more) if key.startswith("x_")}
        return await self.call(Queue.Declare(queue=name, durable=lasts, arguments=table, **more))

    async def count(self, queue: str) -> int:
        return (await self.call(Queue.Declare(queue=queue, passive=True))).message_count

    async def exchange(self, name: str, kind: str = "direct", **more: Any) -> None:
        await self.call(Exchange.Declare(exchange=name, exchange_type=kind, durable=True, **more))

    async def bind(self, queue: str, exchange: str, key: str = "", arguments: Any = None) -> None:
        await self.call(Queue.Bind(queue=queue, exchange=exchange, routing_key=key, arguments=arguments))

    def begin_publish(
        self, key: str, content: bytes, exchange: str = "", *, mandatory: bool = False, **more: Any
    ) -> None:
        self.published += 1
        self.send(Basic.Publish(exchange=exchange, routing_key=key, mandatory=mandatory))
        self.send(header.ContentHeader(body_size=len(content), properties=Basic.Properties(**more)))
        for at in range(0, len(content), 100_000):
            self.send(body.ContentBody(content[at : at + 100_000]))

    async def until_confirmed(self) -> None:
        while self.confirmed < self.published:
            await self.expect(Basic.Ack, Basic.Nack)

    async def publish(self, key: str, *contents: bytes, exchange: str = "", **more: Any) -> None:
        for content in contents:
            self.begin_publish(key, content, exchange, **more)
        await self.until_confirmed()

    async def get(self, queue: str, *, no_ack: bool = True) -> Message | None:
        found = await self.call(Basic.Get(queue=queue, no_ack=no_ack))
        return found if isinstance(found, Message) else None

    async def drain(self, queue: str) -> list[bytes]:
        found = []
        while (message := await self.get(queue)) is not None:
            found.append(message.body)
        return found

    async def consume(self, queue: str, prefetch: int = 0, **more: Any) -> str:
        await self.call(Basic.Qos(prefetch_count=prefetch))
        return (await self.call(Basic.Consume(queue=queue, **more))).consumer_tag

    async def delivery(self) -> Message:
        return await self.expect(Basic.Deliver)

    async def close(self) -> None:
        self.send(Connection.Close(200, "", 0, 0), 0)
        await self.expect(Connection.CloseOk)


@asynccontextmanager
async def dialled(port: int, tls: ssl.SSLContext | None = None) -> AsyncIterator[Client]:
    client = Client(*await asyncio.open_connection("localhost" if tls else "127.0.0.1", port, ssl=tls))
    try:
        yield client
    finally:
        client.writer.transport.abort()
        with suppress(OSError):
            await client.writer.wait_closed()


@asynccontextmanager
async def connected(cluster: LocalCluster, node: int = 1, *, confirms: bool = True) -> AsyncIterator[Client]:
    """Yield an open connection. It is closed gracefully if possible, so that its exclusive queues are gone before the
    next test."""
    async with dialled(cluster.config.nodes[node - 1].amqp_port) as client:
        client.confirms = confirms
        await client.open("guest", "guest")
        yield client
        if not client.writer.is_closing():
            with suppress(Closed, OSError, EOFError):
                await client.close()


async def rejection(answer: Awaitable[Any]) -> Closed:
    try:
        found = await answer
    except Closed as closed:
        return closed
    raise AssertionError(f"it was not refused: {found}")


async def until(holds: Callable[[], Awaitable[Any]]) -> Any:
    async with asyncio.timeout(TIMEOUT_S):
        while not (found := await holds()):  # noqa: ASYNC110  it asks the nodes
            await asyncio.sleep(0.02)
    return found
