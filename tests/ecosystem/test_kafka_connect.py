"""Kafka Connect: a worker that keeps its connectors, offsets and statuses in topics."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from functools import partial
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.request import Request, urlopen

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.ecosystem.programs import Programs, bootstrap, kill_leader, read
from tests.integration.clusters import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]

LINES = 2_000
ANSWER_S = 30


class Worker:
    """The only worker of a distributed Kafka Connect group, and a client for its REST API."""

    def __init__(self, cluster: LocalCluster, programs: Programs, exactly_once: bool) -> None:
        (port,) = free_ports(1)
        self._address = f"http://127.0.0.1:{port}/connectors"
        text = "org.apache.kafka.connect.storage.StringConverter"
        settings = {
            "bootstrap.servers": bootstrap(cluster),
            "listeners": f"http://127.0.0.1:{port}",
            "group.id": "connect",
            "config.storage.topic": "connect-configs",
            "offset.storage.topic": "connect-offsets",
            "offset.storage.partitions": 3,
            "status.storage.topic": "connect-status",
            "status.storage.partitions": 3,
            "key.converter": text,
            "value.converter": text,
            "offset.flush.interval.ms": 1_000,
            "session.timeout.ms": 10_000,  # until the work of a killed worker is its successor's
            "consumer.session.timeout.ms": 10_000,
            "scheduled.rebalance.max.delay.ms": 0,
            "plugin.discovery": "service_load",
            "exactly.once.source.support": "enabled" if exactly_once else "disabled",
        }
        self.program = programs.start_java("connect", "org.apache.kafka.connect.cli.ConnectDistributed", settings)

    def add(self, name: str, **settings: object) -> bool:
        """Create a connector, and return whether the worker accepted it, which it does not while it starts."""
        config = {name.replace("_", "."): str(value) for name, value in settings.items()}
        return self._ask("", {"name": name, "config": {"tasks.max": "1", **config}}) is not None

    def runs(self, *names: str) -> bool:
        statuses = [self._ask(f"/{name}/status", None) for name in names]
        return all(status and [task["state"] for task in status["tasks"]] == ["RUNNING"] for status in statuses)

    def _ask(self, path: str, content: object) -> dict | None:
        """Return the worker's response, or None if the request fails."""
        data = None if content is None else json.dumps(content).encode()
        request = Request(self._address + path, data, {"Content-Type": "application/json"})
        try:
            with urlopen(request, timeout=ANSWER_S) as answer:
                return json.load(answer)
        except (URLError, TimeoutError, ConnectionError) as error:
            print(f"{path}: {error}")
            if isinstance(error, HTTPError):
                error.close()
            return None


def append(file: Path, numbers: range) -> None:
    with file.open("a") as lines:
        lines.writelines(f"line {number}\n" for number in numbers)


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_kafka_connect_copies_a_file_despite_node_and_worker_kills(
    cluster: LocalCluster, programs: Programs, exactly_once: bool
) -> None:
    """A node is killed while lines flow, and then the worker. The next worker recovers the connectors and their
    offsets."""
    folder = programs.folder()
    source = folder / "source"
    sink = folder / "sink"

    def has_written(count: int) -> bool:
        return sink.exists() and set(sink.read_text().splitlines()) >= {f"line {number}" for number in range(count)}

    append(source, range(LINES))
    worker = Worker(cluster, programs, exactly_once)
    kind = "org.apache.kafka.connect.file.FileStream"
    await worker.program.until(
        lambda: worker.add("source", connector_class=f"{kind}SourceConnector", file=source, topic="copied")
    )
    await worker.program.until(
        lambda: worker.add("sink", connector_class=f"{kind}SinkConnector", file=sink, topics="copied")
    )
    await worker.program.until(lambda: has_written(LINES))
    await worker.program.until(lambda: read(cluster, "connect-offsets"))
    killed, count = await worker.program.works_through(
        partial(kill_leader, cluster, "copied"), LINES, partial(append, source), has_written
    )
    worker.program.kill()
    await cluster.start(killed)
    append(source, range(count, count + LINES))
    worker = Worker(cluster, programs, exactly_once)
    await worker.program.until(lambda: has_written(count + LINES))
    assert await asyncio.to_thread(worker.runs, "source", "sink")
    worker.program.stop()
    copies = Counter(message.value().decode() for message in await asyncio.to_thread(read, cluster, "copied"))
    assert copies.keys() == {f"line {number}" for number in range(count + LINES)}
    if exactly_once:
        assert set(copies.values()) == {1}
    else:
        assert copies["line 0"] == 1, "a successor goes on where it was, and does not begin again"
