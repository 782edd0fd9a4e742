"""A simulated cluster with front ends, and minimal Kafka, AMQP and SQS clients that connect to it without sockets."""

from __future__ import annotations

import asyncio
import json
import struct
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any
from urllib.parse import urlencode

from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.node import FRONT_END_PORTS
from raftmq.testing.sim.world.sockets import open_connection
from tests.protocols.amqp.client import Client as AmqpClient
from tests.protocols.sqs.speaker import Json, Refused, SqsJsonClient
from tests.support.kafka.batches import batch_of
from tests.support.kafka.connection import Connection

NODES = (1, 2, 3)
SETTINGS = {"heartbeat_ms": 200, "election_ms": 2_000, "front_ends": True}
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class SqsClient(SqsJsonClient):
    """Sends SQS requests over one HTTP connection."""

    def __init__(self, streams: Streams) -> None:
        self.reader, self.writer = streams

    async def post(self, operation: str, body: bytes) -> Json:
        head = f"POST / HTTP/1.1\r\nHost: sim\r\nX-Amz-Target: AmazonSQS.{operation}\r\nContent-Length: {len(body)}"
        status, content = await self._exchange(head, body)
        if status != 200:
            raise Refused(status, json.loads(content))
        return json.loads(content)

    async def query(self, action: str, **parameters: str) -> None:
        """Send an SNS request in the query protocol. It must succeed."""
        body = urlencode({"Action": action, "Version": "2010-03-31", **parameters}).encode()
        form = "Content-Type: application/x-www-form-urlencoded"
        head = f"POST / HTTP/1.1\r\nHost: sim\r\n{form}\r\nContent-Length: {len(body)}"
        status, content = await self._exchange(head, body)
        assert status == 200, content

    async def _exchange(self, head: str, body: bytes) -> tuple[int, bytes]:
        self.writer.write(f"{head}\r\n\r\n".encode() + body)
        status_line, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().lower().splitlines()
        length = next(int(line.partition(":")[2]) for line in lines if line.startswith("content-length:"))
        return int(status_line.split()[1]), await self.reader.readexactly(length)


class KafkaClient:
    """Sends Kafka requests to one node, in the oldest versions that have what the tests need."""

    def __init__(self, streams: Streams) -> None:
        self.reader, self.writer = streams

    async def _call(self, key: int, version: int, body: bytes) -> bytes:
        request = struct.pack(">hhih", key, version, 1, -1) + body
        self.writer.write(struct.pack(">i", len(request)) + request)
        (size,) = struct.unpack(">i", await self.reader.readexactly(4))
        return (await self.reader.readexactly(size))[4:]

    async def metadata(self, topic: str) -> None:
        """Ask for a topic's metadata, which creates a missing topic."""
        await self._call(3, 4, _one_topic(topic) + b"\1")

    async def produce(self, topic: str, value: bytes) -> int:
        """Send one record to partition 0 with acks=all, and return the error code."""
        batch = batch_of(records=[(None, value, [])])
        topics = _one_topic(topic)
        body = struct.pack(">hhi", -1, -1, 10_000) + topics + struct.pack(">iii", 1, 0, len(batch)) + batch
        return struct.unpack_from(">h", await self._call(0, 3, body), len(topics) + 8)[0]


def _one_topic(name: str) -> bytes:
    return struct.pack(">ih", 1, len(name)) + name.encode()


class FrontEndCluster:
    """Simulated nodes, and one client process that connects to them."""

    def __init__(self, plan: Plan) -> None:
        self.sim = SimCluster(plan)
        self.process = self.sim.client_process("clients")

    def run(self, work: Coroutine[Any, Any, Any], limit_s: float = 120) -> Any:
        return self.sim.finish(self.process, work, limit_s)

    def grpc(self):
        return self.sim.create_client_in_process(self.process, "grpc")

    @asynccontextmanager
    async def _connected(self, node: int, port_name: str) -> AsyncIterator[Streams]:
        streams = await open_connection(self.sim.network, self.process, node, FRONT_END_PORTS[port_name] + node)
        try:
            yield streams
        finally:
            streams[1].transport.abort()

    @asynccontextmanager
    async def amqp(
        self, node: int, vhost: str = "/", heartbeat: int = 0, *, confirms: bool = True
    ) -> AsyncIterator[AmqpClient]:
        async with self._connected(node, "amqp_port") as streams:
            client = AmqpClient(*streams)
            client.confirms = confirms
            await client.open("guest", "guest", vhost=vhost, heartbeat=heartbeat)
            yield client

    @asynccontextmanager
    async def sqs(self, node: int) -> AsyncIterator[SqsClient]:
        async with self._connected(node, "sqs_port") as streams:
            yield SqsClient(streams)

    @asynccontextmanager
    async def kafka(self, node: int) -> AsyncIterator[KafkaClient]:
        async with self._connected(node, "kafka_port") as streams:
            yield KafkaClient(streams)

    @asynccontextmanager
    async def kafka_requests(self, node: int) -> AsyncIterator[Connection]:
        """Yield a connection that can send any Kafka request."""
        async with self._connected(node, "kafka_port") as streams:
            yield Connection(*streams)


@contextmanager
def front_end_cluster(seed: int = 0, nodes: int = len(NODES), plan: Plan | None = None) -> Iterator[FrontEndCluster]:
    """Yield a cluster that has formed. A `plan` replaces the default one, and must have the same number of nodes."""
    cluster = FrontEndCluster(plan or Plan(seed, nodes, nodes, **SETTINGS))
    sim = cluster.sim
    try:
        sim.start()
        sim.expect(
            60_000_000,
            lambda: [len(core.controller.image.nodes) for core in sim.node_cores] == [nodes] * nodes,
            "the cluster did not form",
        )
        yield cluster
    finally:
        sim.close()
