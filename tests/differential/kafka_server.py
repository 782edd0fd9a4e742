"""Runs Kafka brokers on loopback, from an installation with its jars in ``libs``."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Self

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from tests.integration.clusters import free_ports
from tests.support.kafka.connection import connect

PROPERTIES = """
process.roles={roles}
node.id={node}
controller.quorum.voters=1@{controller}
controller.listener.names=CONTROLLER
listeners={listeners}
log.dirs=data{node}
num.partitions=3
offsets.topic.replication.factor=1
offsets.topic.num.partitions=2
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=2
transaction.max.timeout.ms=3600000
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
share.coordinator.state.topic.num.partitions=2
group.initial.rebalance.delay.ms=0
broker.session.timeout.ms={session_ms}
log.initial.task.delay.ms=86400000
"""
"""The last line keeps retention from removing the records, whose timestamps are old."""


class KafkaCluster:
    """Brokers with their data and logs in `directory`. Broker 1 is also the controller."""

    def __init__(self, installation: Path, directory: Path, count: int) -> None:
        self._controller_port, *ports = free_ports(count + 1)
        self.addresses = {node: f"127.0.0.1:{port}" for node, port in enumerate(ports, 1)}
        self._installation = installation
        self._directory = directory
        self._brokers: dict[int, asyncio.subprocess.Process] = {}

    async def __aenter__(self) -> Self:
        try:
            await asyncio.gather(*map(self._format, self.addresses))
            await asyncio.gather(*map(self.start, self.addresses))
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in list(self._brokers):
            await self.kill(node)

    async def start(self, node: int) -> None:
        broker = self._brokers[node] = await self._java(node, "kafka.Kafka", f"{node}.properties")
        while not await _is_up(self.addresses[node]):
            assert broker.returncode is None, f"Kafka has exited; see {self._directory}/{node}.log"
            await asyncio.sleep(0.2)

    async def kill(self, node: int) -> None:
        broker = self._brokers.pop(node)
        with suppress(ProcessLookupError):
            broker.kill()
        await broker.wait()

    async def _format(self, node: int) -> None:
        controller = f"127.0.0.1:{self._controller_port}"
        properties = PROPERTIES.format(
            node=node,
            roles="broker" + ",controller" * (node == 1),
            listeners=f"PLAINTEXT://{self.addresses[node]}" + f",CONTROLLER://{controller}" * (node == 1),
            controller=controller,
            session_ms=120_000 if len(self.addresses) == 1 else 18_000,  # a restarted broker waits for that long
        )
        (self._directory / f"{node}.properties").write_text(properties)
        arguments = "format", "-t", "differential-tests-000", "-c", f"{node}.properties"
        formatting = await self._java(node, "kafka.tools.StorageTool", *arguments)
        assert await formatting.wait() == 0, f"see {self._directory}/{node}.log"

    async def _java(self, node: int, *arguments: str) -> asyncio.subprocess.Process:
        java = ["java", "-Xmx768m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
        java += ["-cp", f"{self._installation}/libs/*", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
        with (self._directory / f"{node}.log").open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *java, *arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self._directory
            )


async def _is_up(address: str) -> bool:
    try:
        async with connect(address) as connection:
            return bool((await connection.call(ApiKey.METADATA, topics=[])).brokers)
    except OSError, EOFError:
        return False
