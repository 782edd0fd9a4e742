"""An AMQP consumer that reads the topic as a stream, in a simulation that combines broker features on one topic."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any

from raftmq.protocols.amqp.streams.stream_arguments import FIRST, OFFSET
from raftmq.protocols.amqp.wire import methods
from raftmq.protocols.amqp.wire.message_envelope import NO_ENVELOPE, Envelope
from raftmq.testing.sim.invariants import Violated
from raftmq.testing.sim.models.keyed_records import ID_HEADER
from raftmq.testing.sim.pairs.committed_logs import TopicLogs
from raftmq.testing.sim.pairs.feature_selection import TOPIC
from raftmq.testing.sim.pairs.invariants import FinalRead
from raftmq.testing.sim.pairs.shared_state import Context
from raftmq.testing.sim.workloads.workload import ClientTask
from raftmq.testing.sim.world.node import FRONT_END_PORTS
from raftmq.testing.sim.world.sockets import open_connection

SILENCE_S = 3.0
"""The consumer tries another node after this long without a frame."""
RETRY_PAUSE_S = 0.1
_PROPERTIES_AT = 12

Place = tuple[int, int]
"""The offset and the id of a record."""


class StreamConsumer:
    """Reads the stream from its first record on each connection, and keeps what each connection has delivered."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._deliveries_by_connection: list[list[Place]] = []

    async def run(self, task: ClientTask) -> None:
        """Consume until the process is killed."""
        cluster = self._context.cluster
        process = next(client for client in cluster.clients.values() if client.loop is asyncio.get_running_loop())
        while True:
            node = task.rng.choice(sorted(cluster.nodes))
            with suppress(OSError, EOFError):
                streams = await open_connection(cluster.network, process, node, FRONT_END_PORTS["amqp_port"] + node)
                try:
                    await self._consume(*streams, prefetch=task.rng.choice((1, 5, 100)))
                finally:
                    streams[1].transport.abort()
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _consume(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, prefetch: int) -> None:
        """Consume on one connection, until the node closes or cancels something."""

        def send(method: str, **values: Any) -> None:
            channel = int(not method.startswith("connection."))
            writer.write(methods.frame(methods.METHOD, channel, methods.encode(method, **values)))

        properties = {"capabilities": {"consumer_cancel_notify": True}}
        replies: dict[str, list[tuple[str, dict[str, Any]]]] = {
            "connection.start": [
                ("connection.start_ok", {"properties": properties, "mechanism": "PLAIN", "response": b"\0sim\0sim"})
            ],
            "connection.tune": [("connection.tune_ok", {}), ("connection.open", {"vhost": "/"})],
            "connection.open_ok": [("channel.open", {})],
            "channel.open_ok": [("basic.qos", {"count": prefetch})],
            "basic.qos_ok": [("basic.consume", {"name": TOPIC, "arguments": {OFFSET: FIRST}})],
            "basic.consume_ok": [],
            "basic.deliver": [],
        }
        self._deliveries_by_connection.append(delivered := list[Place]())
        writer.write(methods.PROTOCOL)
        while True:
            async with asyncio.timeout(SILENCE_S):
                kind, _, size = methods.FRAME_HEAD.unpack(await reader.readexactly(methods.FRAME_HEAD.size))
                payload = (await reader.readexactly(size + 1))[:-1]
            if kind == methods.HEADER:
                headers = Envelope(NO_ENVELOPE.route, payload[_PROPERTIES_AT:]).headers
                delivered.append((headers[OFFSET], int(headers[ID_HEADER])))
                self._context.counts["stream deliveries"] += 1
                send("basic.ack", tag=len(delivered))
            elif kind == methods.METHOD:
                if (name := methods.decode(payload)[0]) not in replies:
                    return
                for method, values in replies[name]:
                    send(method, **values)

    def backlog(self, read: FinalRead) -> str:
        """Return a complaint unless one connection has delivered every record of `read`."""
        wanted = {(message.offset, message.id) for message, _, _ in read.records}
        return (
            ""
            if any(map(wanted.issubset, self._deliveries_by_connection))
            else "the stream's consumer does not get to the end"
        )

    def check(self, live: TopicLogs, deleted: Sequence[TopicLogs], read: FinalRead) -> None:
        """P5: A connection gets the visible records of one topic in order, and skips none that can still be read."""
        visible, *earlier = (
            {(record.message.offset, record.message.id) for record in logs.visible} for logs in (live, *deleted)
        )
        readable = {(message.offset, message.id) for message, _, _ in read.records}
        for delivered in filter(None, self._deliveries_by_connection):
            if any(previous[0] >= other[0] for previous, other in pairwise(delivered)):
                raise Violated(f"P5 deliveries: a stream's offsets do not rise in {delivered}")
            if any(places.issuperset(delivered) for places in earlier):
                continue
            skipped = {place for place in readable if place < delivered[-1]}.difference(delivered)
            if wrong := sorted(skipped | set(delivered) - visible):
                raise Violated(f"P5 deliveries: a stream skips, or wrongly delivers, the offsets and ids {wrong}")
