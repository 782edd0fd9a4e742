"""Registries that keep schemas in a topic, and programs that write and read by these schemas."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.ecosystem import installed
from tests.ecosystem.programs import WAIT_S, Program, Programs, bootstrap, create, kill_leader
from tests.integration.clusters import free_ports
from tests.integration.toolchains import tool

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]

CLIENTS = Path(__file__).parent / "avro_clients.py"
COUNT = 500


def apicurio(programs: Programs, cluster: LocalCluster) -> tuple[Program, str]:
    port, metrics_port = free_ports(2)
    place = installed.archive("io.apicurio:apicurio-registry-app:3.3.3:tar.gz:all")
    started = programs.start(
        *(*installed.java(), "-jar", place / "quarkus-run.jar"),
        APICURIO_STORAGE_KIND="kafkasql",
        APICURIO_KAFKASQL_BOOTSTRAP_SERVERS=bootstrap(cluster),
        QUARKUS_HTTP_HOST="127.0.0.1",
        QUARKUS_HTTP_PORT=str(port),
        QUARKUS_MANAGEMENT_HOST="127.0.0.1",
        QUARKUS_MANAGEMENT_PORT=str(metrics_port),
    )
    return started, f"http://127.0.0.1:{port}/apis/ccompat/v7"


def karapace(programs: Programs, cluster: LocalCluster) -> tuple[Program, str]:
    """Start Karapace, which is in no package registry and must be installed manually."""
    (port,) = free_ports(1)
    started = programs.start(
        tool("karapace"),
        KARAPACE_BOOTSTRAP_URI=bootstrap(cluster),
        KARAPACE_HOST="127.0.0.1",
        KARAPACE_PORT=str(port),
        KARAPACE_ADVERTISED_HOSTNAME="127.0.0.1",
        KARAPACE_REPLICATION_FACTOR="3",
        KARAPACE_LOG_LEVEL="WARNING",
    )
    return started, f"http://127.0.0.1:{port}"


def answer(address: str, path: str) -> Any:
    """Return the registry's response, or None while it starts."""
    try:
        with urlopen(f"{address}/{path}", timeout=WAIT_S) as response:
            return json.load(response)
    except (URLError, ConnectionError) as error:
        print(error)
        return None


@pytest.mark.parametrize(
    ("start", "topic", "ready"),
    [
        (apicurio, "kafkasql-journal", ("subjects", [])),
        (karapace, "_schemas", ("master_available", {"master_available": True})),
    ],
)
async def test_schema_registry_keeps_its_schemas_after_node_and_registry_kills(
    cluster: LocalCluster,
    programs: Programs,
    start: Callable[..., tuple[Program, str]],
    topic: str,
    ready: tuple[str, object],
) -> None:
    """A node is killed, and then the registry. The next registry has the same schema ids, which the records
    refer to."""
    python = installed.python("avro", "confluent-kafka[avro,schemaregistry]==2.16.2")

    def clients(what: str, *numbers: int) -> str:
        words = [python, CLIENTS, what, bootstrap(cluster), address, *map(str, numbers)]
        return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout

    await asyncio.to_thread(create, cluster, "orders")
    registry, address = start(programs, cluster)
    await registry.until(lambda: answer(address, ready[0]) == ready[1])
    await asyncio.to_thread(clients, "write", 0, COUNT)
    killed = await kill_leader(cluster, topic)
    await asyncio.to_thread(clients, "add-note", COUNT, 2 * COUNT)
    registry.kill()
    await cluster.start(killed)
    registry, address = start(programs, cluster)
    await registry.until(lambda: answer(address, "subjects/orders-value/versions") == [1, 2])
    orders = json.loads(await asyncio.to_thread(clients, "read"))
    old = [{"number": number} for number in range(COUNT)]
    new = [{"number": number, "note": f"note {number}"} for number in range(COUNT, 2 * COUNT)]
    assert sorted(orders, key=lambda order: order["number"]) == old + new
