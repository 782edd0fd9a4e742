"""A rolling upgrade from the last release and back under load, and what happens to the nodes of earlier ones."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from asyncio.subprocess import PIPE
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest
import yaml

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import load as load_config
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION, MIN_VERSION
from raftmq.testing.chaos.verdict import RunOutcome
from raftmq.testing.cluster_launcher import running_cluster
from tests.integration.clusters import configuration, free_ports, show_logs
from tests.integration.workload import until
from tests.protocols.amqp.client import dialled
from tests.support.integration import released_data
from tests.support.integration.management_api import Node
from tests.support.releases import RELEASES, Release
from tests.testing.chaos import short_runs

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
ORDERS_PER_STEP = 50


@pytest.fixture
def release() -> Release:
    return RELEASES[-1]


@pytest.fixture
def released_python(release: Release, tmp_path: Path) -> str:
    """A script that starts Python with the source of `release`."""
    archive = subprocess.run(["git", "archive", release.commit, "raftmq"], cwd=ROOT, capture_output=True, check=False)
    assert archive.returncode == 0, f"this test needs the commit {release.commit}: run 'git fetch --unshallow'"
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    script = tmp_path / "python"
    script.write_text(f'#!/bin/sh\ncd "{tmp_path}" && exec "{sys.executable}" "$@"\n')
    script.chmod(0o755)
    return str(script)


class Load:
    """A producer of orders, and a queue worker that bills each order in a transaction."""

    def __init__(self, client: raftmq.Client) -> None:
        self._client = client
        self._progress = asyncio.Condition()
        self.is_stopping = False
        self.ordered = 0
        self.billed: set[bytes] = set()

    async def produce(self) -> None:
        async with self._client.producer("orders", delivery_timeout_ms=120_000) as producer:
            while not self.is_stopping:
                await producer.send(b"%d" % self.ordered, partition=self.ordered % 3)
                self.ordered += 1
                await self.until_billed(self.ordered - ORDERS_PER_STEP)

    async def bill(self) -> None:
        async with self._client.queue("orders", "billing") as worker:
            async for message in worker:
                try:
                    async with self._client.transaction("biller") as transaction:
                        await transaction.send("bills", message.value)
                        await transaction.ack(message)
                except raftmq.RaftmqError as error:
                    if error.outcome is raftmq.Outcome.NOT_APPLIED:
                        continue  # the message is delivered again
                async with self._progress:
                    self.billed.add(message.value)
                    self._progress.notify_all()

    async def until_billed(self, count: int) -> None:
        async with self._progress:
            await self._progress.wait_for(lambda: len(self.billed) >= count)


async def read(client: raftmq.Client, topic: str) -> list[raftmq.ConsumedRecord]:
    async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
        return [record async for record in consumer]


@pytest.fixture
def released_cluster(tmp_path: Path, released_python: str) -> Iterator[LocalCluster]:
    """Three nodes that will start with the source of `release`."""
    cluster = LocalCluster(configuration(tmp_path / "cluster"), python=released_python)
    # An earlier release rejects keys that were added since, so the file names only those that differ from the default.
    cluster.config_file.write_text(yaml.safe_dump(cluster.config.model_dump(exclude_defaults=True)))
    yield cluster
    show_logs(cluster)


async def until_registered(client):
    """Wait until the cluster has taken note of this release. Nodes are ready up to a maintenance round before that."""

    async def is_registered():
        known = (await client.cluster.describe()).version
        return known.newest == CLUSTER_VERSION and known.version >= MIN_VERSION

    await until(is_registered)


@pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated")
@pytest.mark.parametrize("release", RELEASES[-3:-1], ids=lambda release: release.version)
async def test_rolling_upgrade_from_an_earlier_release_stops_at_the_first_node(
    release, released_python, released_cluster
):
    cluster = released_cluster
    node = cluster.config.node(1).entry

    async def restart_first_node(python):
        await cluster.stop(1)
        cluster.python = python
        await cluster.start(1)

    async def explains_rejection():
        with suppress(aiohttp.ClientError):
            async with aiohttp.request("GET", f"http://{node.host}:{node.http_port}/readyz") as response:
                return response.status == 503 and "on nodes 2, 3 is older than 0.8.0" in await response.text()

    async with running_cluster(cluster), raftmq.connect(cluster.bootstrap) as client:
        await client.cluster.raise_version(release.cluster_version)
        await released_data.fill(client, node, release.cluster_version)
        await restart_first_node(sys.executable)
        await until(explains_rejection)
        status = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "raftmq", "cluster", "status", "--bootstrap", cluster.bootstrap, stdout=PIPE
        )
        assert "nodes 2, 3 is older than 0.8.0" in " ".join((await status.communicate())[0].decode().split())
        await restart_first_node(released_python)
        await cluster.wait_ready()
        await cluster.stop_all()
    cluster.python = sys.executable
    async with running_cluster(cluster), raftmq.connect(cluster.bootstrap) as client:
        await until_registered(client)
        assert (await client.cluster.describe()).version.version == MIN_VERSION
        await released_data.check(client, node, release.cluster_version)


async def test_rolling_upgrade_and_downgrade_under_load_lose_no_record(release, released_python, released_cluster):
    cluster = released_cluster
    async with running_cluster(cluster), raftmq.connect(cluster.bootstrap) as client, asyncio.TaskGroup() as tasks:
        await client.admin.create_topic(
            "orders", partitions=3, queue_groups={"billing": raftmq.QueueSettings(lease_ms=3_000)}
        )
        await client.admin.create_topic("bills", partitions=3)
        load = Load(client)
        producing = tasks.create_task(load.produce())
        billing = tasks.create_task(load.bill())

        async def roll(python: str) -> None:
            cluster.python = python
            for node in cluster.nodes:
                await (cluster.kill if node == 2 else cluster.stop)(node)
                await cluster.start(node)
                await cluster.wait_ready()
                await load.until_billed(len(load.billed) + ORDERS_PER_STEP)

        for python in (sys.executable, released_python, sys.executable):
            await roll(python)
            assert (await client.cluster.describe()).version.version == release.cluster_version
            running = {node.software_version for node in (await client.cluster.survey()).cluster.nodes}
            assert (
                (running == {raftmq.__version__}) if python == sys.executable else (raftmq.__version__ not in running)
            )
        await until_registered(client)
        await client.cluster.raise_version(CLUSTER_VERSION)
        await roll(sys.executable)

        load.is_stopping = True
        await producing
        await load.until_billed(load.ordered)
        billing.cancel()
        orders = await read(client, "orders")
        for partition in range(3):
            stored = [int(record.value) for record in orders if record.partition == partition]
            assert stored == list(range(partition, load.ordered, 3))
        assert sorted(int(record.value) for record in await read(client, "bills")) == list(range(load.ordered))


async def test_ignored_amqp_arguments_are_stored_only_once_no_node_can_be_downgraded(tmp_path, released_python):
    ports = dict(zip(("client_port", "peer_port", "http_port", "amqp_port"), free_ports(4), strict=True))
    (file := tmp_path / "cluster.yml").write_text(
        yaml.safe_dump({"cluster": "old", "nodes": [{"id": 1, "data": "n1", **ports}]})
    )
    cluster = LocalCluster(load_config(file), config_file=file, python=released_python)
    api = Node(f"http://127.0.0.1:{ports['http_port']}", login="guest:guest")
    limit = {"x-max-length": 5}
    lazy = {"arguments": limit | {"x-queue-mode": "lazy"}}
    writes = [
        ("PUT queues/%2F/put", lazy),
        ("PUT exchanges/%2F/put", lazy),
        ("POST bindings/%2F/e/amq.headers/q/declared", {"arguments": {"a": "b"}}),
    ]
    async with running_cluster(cluster), raftmq.connect(cluster.bootstrap) as client:
        await cluster.stop(1)
        cluster.python = sys.executable
        await cluster.start(1)
        await cluster.wait_ready()
        await until_registered(client)
        async with dialled(ports["amqp_port"]) as amqp:
            await amqp.open("guest", "guest")
            await amqp.declare("declared", x_max_length=5, x_queue_mode="lazy")
            await amqp.exchange("declared", "headers", **lazy)
            await amqp.bind("declared", "declared", arguments={"a": "b"})
        imported = {"name": "imported", "type": "headers", **lazy}
        bound = {"source": "imported", "destination": "imported", "destination_type": "queue", "arguments": {"a": "b"}}
        await api.write(
            "POST definitions/%2F",
            {"queues": [imported | {"type": "classic"}], "exchanges": [imported], "bindings": [bound]},
        )
        await api.write("PUT queues/%2F/declared", lazy)
        for line, body in writes:
            method, path = line.split()
            status, reply = await api.request(path, None, method, body)
            assert (status, "needs cluster version 17" in reply["reason"]) == (400, True)
        exchanges = await client.exchanges.list()
        labels = [topic.amqp_settings for topic in await client.admin.list_topics()]
        labels += [one.label for exchange in exchanges for one in (exchange, *exchange.bindings)]
        assert (len(labels), [label for label in labels if "ignored" in label]) == (6, [])

        await client.cluster.raise_version(CLUSTER_VERSION)
        for line, body in writes:
            await api.write(line, body)
        await client.admin.create_topic("native")
        assert await api.status("PUT queues/%2F/native", {"arguments": {"x-queue-mode": "lazy"}}) == 400


async def test_chaos_upgrade_from_a_previous_release_passes_and_raises_the_cluster_version(
    tmp_path, release, released_python
):
    executable = tmp_path / "released"
    executable.write_text(f'#!/bin/sh\nexec "{released_python}" -m raftmq "$@"\n')
    executable.chmod(0o755)
    plan = short_runs.short("[{fault: upgrade, raise_version: true, at: 3}]")
    _, verdict, _ = await short_runs.run(plan, tmp_path, executable)
    assert verdict.level is RunOutcome.PASS, verdict.reasons
    assert verdict.faults[0]["evidence"]["cluster_version"] == [release.cluster_version, CLUSTER_VERSION]
