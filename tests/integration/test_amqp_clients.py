"""RabbitMQ client libraries in ordinary use, while the node that they are connected to is killed.

Each program in tests/clients publishes 300 messages with confirms and consumes them, requeueing every tenth once. It
connects to the first address that responds, and runs a given command when half of the messages are published. It counts
a message as done if it arrived with its header and, if it was requeued, with the redelivered flag.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.integration.toolchains import copy_client, fetch_jars, fetch_or_skip, run_build, tool
from tests.support.integration.amqp_clients import addresses, kill_first, told

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]

COUNT = 300
CONNECTIONS_UNDISTURBED = 3
"""To publish, to consume, and to delete the queue."""


async def check_survives_node_kill(
    cluster: LocalCluster, command: Sequence[str], directory: Path, **variables: str
) -> None:
    arguments = ",".join(addresses(cluster)), "work", kill_first(cluster)
    report = await told([*command, *arguments], directory, **variables)
    assert cluster.running == cluster.nodes[1:]
    assert (report["done"], report["requeued"]) == (COUNT, COUNT // 10)
    assert report["moved"] if "moved" in report else report["connections"] > CONNECTIONS_UNDISTURBED


async def test_pika_client_survives_a_node_kill(cluster: LocalCluster, tmp_path: Path) -> None:
    await check_survives_node_kill(cluster, [sys.executable, "check.py"], copy_client("pika", tmp_path))


async def test_aio_pika_client_survives_a_node_kill(cluster: LocalCluster, tmp_path: Path) -> None:
    place = copy_client("aio-pika", tmp_path)
    fetch_or_skip([sys.executable, "-m", "pip", "install", "--quiet", "--target", "build", "aio-pika"], place)
    await check_survives_node_kill(cluster, [sys.executable, "check.py"], place, PYTHONPATH="build")


async def test_amqplib_client_survives_a_node_kill(cluster: LocalCluster, tmp_path: Path) -> None:
    place = copy_client("amqplib", tmp_path)
    fetch_or_skip([tool("npm"), "install", "--ignore-scripts", "--no-audit", "--no-fund"], place)
    await check_survives_node_kill(cluster, [tool("node"), "check.js"], place)


async def test_amqp091_go_client_survives_a_node_kill(cluster: LocalCluster, tmp_path: Path) -> None:
    go = tool("go")
    place = copy_client("amqp091-go", tmp_path)
    fetch_or_skip([go, "mod", "download"], place, GOTOOLCHAIN="local")
    run_build([go, "build", "-o", "build/check", "."], place, GOTOOLCHAIN="local")
    await check_survives_node_kill(cluster, [str(place / "build/check")], place)


@pytest.mark.parametrize("client", ["amqp-java", "amqp-spring"])
async def test_java_and_spring_amqp_clients_survive_a_node_kill(
    cluster: LocalCluster, tmp_path: Path, client: str
) -> None:
    place = copy_client(client, tmp_path)
    fetch_jars(place)
    run_build([tool("javac"), "-cp", "libs/*", "-d", "build", "src/main/java/Check.java"], place)
    await check_survives_node_kill(cluster, [tool("java"), "-cp", "libs/*:build", "Check"], place)
