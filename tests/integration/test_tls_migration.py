"""An unsecured cluster of real nodes is secured under load, following the steps in docs/operate/security.md."""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, Producer

import raftmq
from raftmq.cli.local_cluster import LocalCluster, SupervisorError
from raftmq.common.ids import NodeId
from raftmq.config import dump, load
from tests.cli.conftest import Command, raftmq_command
from tests.integration.clusters import configuration, end
from tests.integration.workload import until

__all__ = ["raftmq_command"]

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]

BOTH = "tls: {allow_plain_text: true}\n"
CLOSED = "tls:\npermissions: {administrators: [admin]}\n"
PASSWORD = "correct horse battery"
PRODUCERS = ("shop", "kafka")
READERS = ("billing", "packing", "kafka")


class Programs:
    """The cluster's clients: a producer, a consumer group, a queue worker, and a Kafka client that produces and
    consumes."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._bootstrap = cluster.bootstrap
        self._kafka_ports = ",".join(f"127.0.0.1:{node.kafka_port}" for node in cluster.config.nodes)
        self.sent = dict.fromkeys(PRODUCERS, 0)
        """How many records of each producer were acknowledged."""
        self.read: dict[str, set[str]] = {reader: set() for reader in READERS}
        self._is_over = threading.Event()
        self._producing: list[asyncio.Task[None]] = []
        self._reading: list[asyncio.Task[None]] = []

    def start(self, tls: Callable[[str], Path | None], **kafka: str) -> None:
        """Start the programs. `tls` returns a program's certificate, and `kafka` has the Kafka client's connection
        settings."""
        self._is_over.clear()
        self._producing = [asyncio.create_task(self._produce(tls("shop"))), asyncio.create_task(self._kafka(kafka))]
        self._reading = [
            asyncio.create_task(self._consume(tls("billing"))), asyncio.create_task(self._work(tls("packing"))),
        ]  # fmt: skip

    async def stop(self) -> None:
        """Shut down all programs gracefully, and raise any error that one of them hit."""
        self._is_over.set()
        await asyncio.gather(*self._producing)
        for task in self._reading:
            task.cancel()
        for ended in await asyncio.gather(*self._reading, return_exceptions=True):
            if not isinstance(ended, asyncio.CancelledError):
                raise AssertionError("a reader ended unexpectedly") from ended

    async def abandon(self) -> None:
        """Stop all threads, even after a failure."""
        self._is_over.set()
        if self._producing:
            await asyncio.wait(self._producing)

    def expected(self) -> list[str]:
        """All records that were acknowledged."""
        return sorted(f"{producer} {number}" for producer, count in self.sent.items() for number in range(count))

    async def wait_until_reading(self) -> None:
        async def have_read() -> bool:
            return all(self.read.values())

        await until(have_read)

    async def go_on(self) -> None:
        """Return when each reader has had every record that was sent before this call."""
        sent = set(self.expected())

        async def have_read() -> bool:
            for task in (*self._producing, *self._reading):
                if task.done():
                    await task
            return all(sent <= read for read in self.read.values())

        await until(have_read)

    async def _produce(self, tls: Path | None) -> None:
        async with raftmq.connect(self._bootstrap, tls=tls) as client, client.producer("orders") as producer:
            while not self._is_over.is_set():
                await producer.send(f"shop {self.sent['shop']}".encode())
                self.sent["shop"] += 1
                await asyncio.sleep(0.01)  # the nodes have to start beside this

    async def _consume(self, tls: Path | None) -> None:
        async with (
            raftmq.connect(self._bootstrap, tls=tls) as client,
            client.consumer("orders", group="billing", start="earliest") as consumer,
        ):
            async for record in consumer:
                self.read["billing"].add(record.value.decode())

    async def _work(self, tls: Path | None) -> None:
        async def handle(message: raftmq.QueueMessage) -> None:
            async with message:
                self.read["packing"].add(message.value.decode())

        async with (
            raftmq.connect(self._bootstrap, tls=tls) as client,
            client.queue("orders", "packing") as worker,
            asyncio.TaskGroup() as handling,
        ):
            async for message in worker:
                handling.create_task(handle(message))

    async def _kafka(self, how: dict[str, str]) -> None:
        failed = await asyncio.to_thread(self._use_kafka, {"bootstrap.servers": self._kafka_ports, **how})
        assert failed == []

    def _use_kafka(self, settings: dict[str, Any]) -> list[KafkaError]:
        """Produce and consume until stopped, and return the errors."""
        failed: list[KafkaError] = []
        producer = Producer(settings | {"enable.idempotence": True, "linger.ms": 5})
        consumer = Consumer(settings | {"group.id": "kafka", "auto.offset.reset": "earliest"})
        consumer.subscribe(["orders"])

        def receipt(error: KafkaError | None, _message: object) -> None:
            if error is not None:
                failed.append(error)

        while not (self._is_over.is_set() or failed):
            producer.produce("orders", f"kafka {self.sent['kafka']}", on_delivery=receipt)
            self.sent["kafka"] += 1
            producer.poll(0)
            for message in consumer.consume(100, timeout=0.05):
                if message.error() is not None:
                    failed.append(message.error())
                else:
                    self.read["kafka"].add(message.value().decode())
        assert producer.flush(60) == 0
        consumer.close()
        return failed


class TlsMigration:
    """The cluster, with one configuration file for all nodes. Each node reads it when it is restarted."""

    def __init__(self, folder: Path, command: Command) -> None:
        self.cluster = LocalCluster(configuration(folder))
        self._nodes = dump(self.cluster.config)
        self._command = command

    async def run(self, line: str, stdin: str = "") -> str:
        """Run a command line and return its output."""
        ended = await self._command(*line.split()[1:], stdin=stdin.encode())
        assert ended.code == 0, ended.err
        return ended.out

    async def says(self, expected: str) -> None:
        """Wait until ``raftmq cluster status`` has this line."""

        async def said() -> bool:
            return expected in " ".join((await self.run("raftmq cluster status")).split())

        await until(said)

    async def scrape(self, user: str) -> None:
        """Read a node's metrics as Prometheus does."""
        certs = self.cluster.config_file.parent / "certs"
        port = self.cluster.config.node(1).http_bind.port
        context = ssl.create_default_context(cafile=certs / "ca.pem")
        context.load_cert_chain(certs / f"{user}.pem")
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
        assert (await reader.read()).startswith(b"HTTP/1.0 200")
        writer.close()

    def write(self, access: str) -> None:
        self.cluster.config_file.write_text(self._nodes + access)
        self.cluster.config = load(self.cluster.config_file)

    async def restart(self, *nodes: int) -> None:
        for node in map(NodeId, nodes):
            assert await self.cluster.stop(node)
            await self.cluster.start(node)
            await self.cluster.wait_ready()


async def test_unsecured_cluster_migrates_to_tls_and_acls_under_load(tmp_path: Path, raftmq_command: Command) -> None:
    closing = TlsMigration(tmp_path, raftmq_command)
    certs = tmp_path / "certs"
    programs = Programs(closing.cluster)
    await closing.cluster.start_all()
    try:
        await closing.cluster.wait_ready()
        await closing.run("raftmq topic create orders --partitions 2")
        await closing.run("raftmq certs create")
        programs.start(lambda name: None)
        await programs.wait_until_reading()  # The consumers create __groups, whose elections a stop would delay.

        closing.write(CLOSED)  # a step too far
        await closing.cluster.stop(NodeId(1))
        await closing.cluster.start(NodeId(1))
        with pytest.raises(SupervisorError, match="it would be cut off"):
            await closing.cluster.wait_ready([NodeId(1)])

        closing.write(BOTH)
        await closing.restart(1)
        await closing.says("plain text are accepted by node 1. Next: restart nodes 2, 3")
        await closing.restart(2, 3)
        await closing.says("last hour, from 127.0.0.1")

        await programs.stop()
        for name in ("shop", "billing", "packing"):
            await closing.run(f"raftmq certs client {name}")
        await closing.run("raftmq user add kafka", f"{PASSWORD}\n")
        programs.start(
            lambda name: certs / f"{name}.pem",
            **{"security.protocol": "SASL_SSL", "ssl.ca.location": str(certs / "ca.pem"), "sasl.mechanism": "PLAIN"},
            **{"sasl.username": "kafka", "sasl.password": PASSWORD},
        )
        await closing.scrape("billing")
        await closing.says("raftmq acl allow billing describe --cluster")
        await closing.says("raftmq acl allow packing read --group packing --topic orders")
        await programs.go_on()
        for line in (await closing.run("raftmq cluster status")).splitlines():
            if line.startswith("  raftmq acl"):
                await closing.run(line)
        assert "raftmq acl" not in await closing.run("raftmq cluster status")

        closing.write(CLOSED)
        await closing.restart(1, 2)
        await closing.says("TLS is required by nodes 1, 2. Next: restart node 3")
        await closing.restart(3)
        assert "Next:" not in await closing.run("raftmq cluster status")
        await closing.scrape("billing")
        await programs.go_on()

        await closing.run("raftmq acl disable")
        closing.write(BOTH)  # a step back
        await closing.restart(2)
        await programs.go_on()
        await programs.stop()
        async with (
            raftmq.connect(closing.cluster.bootstrap, tls=certs / "admin.pem") as client,
            client.consumer("orders", start="earliest", until="high_watermark") as consumer,
        ):
            found = [record.value.decode() async for record in consumer]
        assert sorted(found) == programs.expected(), "each once"
    finally:
        await programs.abandon()
        await end(closing.cluster)
