"""RabbitMQ's clients, used as their users do, while the node that they are connected to is killed.

Each program of tests/clients publishes 300 messages with confirms and consumes them, putting every tenth back once. It
connects to the first address that answers, and runs the command that it is given when half is published. It counts a
message as done if it came with its header and, where it was put back, as redelivered.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.integration.toolchains import built, copied, fetched, tool
from tests.support.integration.amqp_clients import addresses, kill_first, told

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]

COUNT = 300
CONNECTIONS_UNDISTURBED = 3
"""To publish, to consume, and to delete the queue."""


async def survives(cluster: LocalCluster, command: Sequence[str], directory: Path, **variables: str) -> None:
    arguments = ",".join(addresses(cluster)), "work", kill_first(cluster)
    said = await told([*command, *arguments], directory, **variables)
    assert cluster.running == cluster.nodes[1:]
    assert (said["done"], said["requeued"]) == (COUNT, COUNT // 10)
    assert said["moved"] if "moved" in said else said["connections"] > CONNECTIONS_UNDISTURBED


async def test_pika(cluster: LocalCluster, tmp_path: Path) -> None:
    await survives(cluster, [sys.executable, "check.py"], copied("pika", tmp_path))


async def test_aio_pika(cluster: LocalCluster, tmp_path: Path) -> None:
    place = copied("aio-pika", tmp_path)
    fetched([sys.executable, "-m", "pip", "install", "--quiet", "--target", "build", "aio-pika"], place)
    await survives(cluster, [sys.executable, "check.py"], place, PYTHONPATH="build")


async def test_amqplib(cluster: LocalCluster, tmp_path: Path) -> None:
    place = copied("amqplib", tmp_path)
    fetched([tool("npm"), "install", "--ignore-scripts", "--no-audit", "--no-fund"], place)
    await survives(cluster, [tool("node"), "check.js"], place)


async def test_amqp091_go(cluster: LocalCluster, tmp_path: Path) -> None:
    go, place = tool("go"), copied("amqp091-go", tmp_path)
    fetched([go, "mod", "download"], place, GOTOOLCHAIN="local")
    built([go, "build", "-o", "build/check", "."], place, GOTOOLCHAIN="local")
    await survives(cluster, [str(place / "build/check")], place)


@pytest.mark.parametrize("client", ["amqp-java", "amqp-spring"])
async def test_those_for_java(cluster: LocalCluster, tmp_path: Path, client: str) -> None:
    place = copied(client, tmp_path)
    fetched([tool("mvn"), "--quiet", "--batch-mode", "dependency:copy-dependencies", "-DoutputDirectory=libs"], place)
    built([tool("javac"), "-cp", "libs/*", "-d", "build", "src/main/java/Check.java"], place)
    await survives(cluster, [tool("java"), "-cp", "libs/*:build", "Check"], place)
