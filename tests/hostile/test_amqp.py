"""A real node answers invalid AMQP and greedy clients with an error or a disconnect, and serves the next client."""

from __future__ import annotations

import asyncio
import struct
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random

import pytest
import pytest_asyncio
from pamqp.commands import Connection, Queue

from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig
from raftmq.config.models import Limits
from raftmq.protocols.amqp.wire import methods
from raftmq.protocols.amqp.wire.field_tables import encode_bare_table
from raftmq.protocols.amqp.wire.message_envelope import encode_properties
from raftmq.testing import cluster_launcher
from tests.integration.clusters import end, free_ports
from tests.integration.workload import until_logged
from tests.protocols.amqp.client import connected, dialled, rejection

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LocalCluster]:
    *ports, amqp = free_ports(4)
    entry = cluster_launcher.entry(1, tmp_path_factory.mktemp("amqp"), tuple(ports), amqp_port=amqp)
    running = LocalCluster(ClusterConfig(cluster="one", nodes=(entry,), limits=Limits(temporary_queue_bytes=2**20)))
    try:
        await running.start_all()
        await running.wait_ready()
        yield running
        assert "bug" not in running.log_file(NodeId(1)).read_text()
    finally:
        await end(running)


def method(name: str, /, channel: int = 1, **values: object) -> bytes:
    return methods.frame(methods.METHOD, channel, methods.encode(name, **values))


def head(size: int, properties: bytes = b"\0\0") -> bytes:
    return methods.frame(methods.HEADER, 1, struct.pack(">HHQ", 60, 0, size) + properties)


PUBLISH = method("basic.publish", key=b"q")
REFUSED = {
    "a frame of 4 GiB": (b"\1\0\1\xff\xff\xff\xff", 501),
    "a frame without its end": (method("tx.select")[:-1] + b"\0", 501),
    "a frame of an unknown type": (methods.frame(9, 1, b""), 501),
    "a heartbeat on a channel": (methods.frame(8, 1, b""), 505),
    "a body longer than it said": (PUBLISH + head(1) + methods.frame(3, 1, b"ab"), 501),
    "a method that is cut short": (methods.frame(1, 1, methods.encode("queue.declare")[:7]), 502),
    "a name that is no UTF-8": (method("queue.declare", name=b"\xff"), 502),
    "properties that lie": (PUBLISH + head(0, b"\x80\0\x09a"), 502),
    "headers of an unknown type": (PUBLISH + head(0, encode_properties({"headers": b"\1a?"})), 502),
    "what only a server says": (method("basic.deliver"), 503),
    "a second start": (method("connection.start_ok", 0), 503),
    "a channel that is not open": (method("tx.select", 2), 504),
    "a channel that is open": (method("channel.open"), 504),
    "a header without a method": (head(0), 505),
    "a body without a header": (PUBLISH + methods.frame(3, 1, b"a"), 505),
    "a method within a message": (PUBLISH + head(5) + method("tx.select"), 505),
    "content on channel 0": (methods.frame(3, 0, b"a"), 505),
    "a channel beyond the last": (method("channel.open", 60_000), 530),
    "an unknown method": (methods.frame(1, 1, b"\0\x63\0\x63"), 540),
    "a message of an exabyte": (PUBLISH + head(2**60), 406),
    "an expiration that is no number": (PUBLISH + head(0, encode_properties({"expiration": b"-1"})), 406),
    "another's user id": (PUBLISH + head(0, encode_properties({"user_id": b"admin"})), 406),
    "copies that are no list": (PUBLISH + head(0, encode_properties({"headers": encode_bare_table({"CC": "q"})})), 406),
    "an invalid consumer of a missing queue": (method("basic.consume", name="gone", arguments={"x-priority": ""}), 404),
    "an acknowledgement of nothing": (method("basic.ack", tag=9), 406),
    "a binding with too many headers": (
        method("queue.declare", exclusive=True)
        + method("queue.bind", source="amq.match", arguments=dict.fromkeys("abcdefghijklmnopq", 1)), 406,
    ),
}  # fmt: skip


@pytest.mark.parametrize("what", REFUSED)
async def test_invalid_amqp_frame_is_rejected_with_the_right_reply_code(node: LocalCluster, what: str) -> None:
    data, code = REFUSED[what]
    async with connected(node) as client:
        client.writer.write(data)
        refused = await rejection(client.delivery())
        assert (refused.code, refused.connection) == (code, code >= 500)


@pytest.mark.parametrize("greeting", [b"GET / HTTP/1.1\r\n\r\n", b"AMQP\0\1\0\0", b"\x16\3\1"])
async def test_wrong_protocol_header_is_answered_with_the_amqp_header(node: LocalCluster, greeting: bytes) -> None:
    async with dialled(node.config.nodes[0].amqp_port) as client:
        client.writer.write(greeting)
        assert await client.reader.read() == methods.PROTOCOL


async def test_unauthenticated_amqp_client_is_rejected_if_it_sends_a_large_frame_or_opens_a_channel(
    node: LocalCluster,
) -> None:
    for data, code in ((b"\1\0\0\0\1\0\0", 501), (method("channel.open"), 505), (method("connection.open", 0), 503)):
        async with dialled(node.config.nodes[0].amqp_port) as client:
            client.writer.write(methods.PROTOCOL + data)
            assert (await rejection(client.delivery())).code == code


async def test_amqp_socket_stays_open_after_close_ok_until_the_client_closes_it(node: LocalCluster) -> None:
    async with dialled(node.config.nodes[0].amqp_port) as client:
        await client.open("guest", "guest")
        await client.close()
        await client.close()  # Only a socket that is still open can answer this.


@pytest.mark.slow
async def test_amqp_client_over_the_connection_limit_is_rejected_with_the_reason(tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nulimit -n 320\nexec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    *ports, amqp = free_ports(4)
    config = ClusterConfig(cluster="one", nodes=(cluster_launcher.entry(1, tmp_path, tuple(ports), amqp_port=amqp),))
    async with (
        cluster_launcher.running_cluster(LocalCluster(config, python=str(python))) as small,
        AsyncExitStack() as clients,
    ):
        admitted = []

        async def connect_all() -> None:
            while True:
                admitted.append(await clients.enter_async_context(connected(small)))

        refused = await rejection(connect_all())
        assert (refused.code, f"connection limit ({len(admitted)})" in refused.text) == (530, True)
        await until_logged(small, NodeId(1), lambda log: "connection rejected" in log)


async def test_amqp_client_that_sends_no_heartbeats_is_disconnected(node: LocalCluster) -> None:
    async with dialled(node.config.nodes[0].amqp_port) as client:
        await client.open("guest", "guest", heartbeat=1)
        with pytest.raises((EOFError, ConnectionError)):
            await client.delivery()
        assert client.unasked, "it was sent some"


async def test_too_many_incomplete_amqp_messages_cause_a_resource_error(node: LocalCluster) -> None:
    async with connected(node) as client:
        for channel in range(2, 20):
            client.writer.write(method("channel.open", channel) + method("basic.publish", channel, key=b"q"))
            client.writer.write(methods.frame(2, channel, struct.pack(">HHQH", 60, 0, 16_000_000, 0)))
        assert (await rejection(client.delivery())).code == 506


async def test_publishers_are_blocked_while_transient_queues_are_at_their_memory_limit(node: LocalCluster) -> None:
    async with connected(node) as publisher, connected(node) as consumer:
        await consumer.declare("full", lasts=False, exclusive=True)
        for _ in range(4):
            publisher.begin_publish("full", bytes(600_000))
        assert "memory" in (await publisher.expect(Connection.Blocked)).reason
        assert await consumer.count("full") == 2
        await consumer.consume("full", no_ack=True)
        for _ in range(4):
            await consumer.delivery()
        await publisher.expect(Connection.Unblocked)
        await publisher.until_confirmed()


async def test_amqp_deliveries_pause_while_the_consumer_does_not_read_from_its_socket(node: LocalCluster) -> None:
    async with connected(node) as publisher, connected(node) as deaf:
        await publisher.declare("deep")
        await deaf.consume("deep")
        deaf.writer.transport.pause_reading()
        await publisher.publish("deep", *[bytes(500_000)] * 60)
        assert await publisher.count("deep") > 20
        deaf.writer.transport.resume_reading()
        for _ in range(60):
            await deaf.delivery()


def random_frames(rng: Random) -> bytes:
    """Return client methods in random order, with a few bytes corrupted."""
    names = ["", "a", "b@", "amq.topic", "amq.rabbitmq.reply-to"]
    numbers = [0, 1, 2, 65_535]
    arguments = [{}, {"x-max-length": 1}, {"x-message-ttl": 0, "x-dead-letter-exchange": ""}, {"x-match": 3}]
    method_names = [name for name in methods.METHODS if not name.startswith("connection") and not name.endswith("_ok")]
    data = bytearray()
    for _ in range(30):
        name = rng.choice([*method_names, *["basic.publish", "queue.declare", "basic.consume"] * 5])
        choices = {"s": names, "r": names, "F": arguments, "b": [False, False, True]}
        values = {field: rng.choice(choices.get(kind, numbers)) for field, kind in methods.METHODS[name].fields}
        data += method(name, **values | {"durable": False, "immediate": False, "type": "topic", "size": 0, "_": 0})
        data += head(1) + methods.frame(3, 1, b"x") if name == "basic.publish" else b""
        data += (
            method("channel.close") + method("channel.close_ok") + method("channel.open") if rng.random() < 0.3 else b""
        )
    for _ in range(rng.randrange(3)):
        data[rng.randrange(len(data))] = rng.randrange(256)
    return bytes(data)


async def test_fuzzed_amqp_frames_cause_no_internal_error(node: LocalCluster) -> None:
    codes = set()
    for seed in range(150):
        async with dialled(node.config.nodes[0].amqp_port) as client:
            await client.open("guest", "guest")
            client.writer.write(random_frames(Random(seed)) + method("connection.close", 0))
            client.writer.write_eof()
            with suppress(ConnectionError):
                answers = await asyncio.wait_for(client.reader.read(), 120)
            codes |= {word for word in (b"INTERNAL_ERROR", b"NOT_FOUND", b"FRAME_ERROR") if word in answers}
    assert codes == {b"NOT_FOUND", b"FRAME_ERROR"}
    async with connected(node) as client:
        queue = (await client.call(Queue.Declare(exclusive=True))).queue
        await client.publish(queue, b"well")
        assert await client.drain(queue) == [b"well"]
