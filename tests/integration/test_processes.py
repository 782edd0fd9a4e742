"""Tests real hosts that run several processes each."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

import raftmq
from raftmq.cli import process_lookup, status_formatting
from raftmq.cli.commands.operations.cluster import take_snapshot
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.config import dump
from raftmq.config.certificates import secured_config
from raftmq.server.main import EXIT_REFUSED
from tests.integration.workload import TOPIC, Workload, until
from tests.protocols.amqp.client import connected
from tests.protocols.amqp.client import until as until_found
from tests.protocols.sqs.speaker import sqs_json_client
from tests.support.integration import kafka
from tests.support.integration.backups import command
from tests.support.integration.processes import configuration, pids, started, with_processes

pytestmark = pytest.mark.integration
HOST = NodeId(1)


async def test_supervisor_restarts_a_killed_broker_process_and_its_children_exit_when_it_dies(tmp_path: Path) -> None:
    """The host uses TLS and ACLs, with the one certificate that it would have with a single process."""
    async with started(secured_config(configuration(tmp_path, 2, hosts=1), tmp_path)) as cluster:
        kept, killed = pids(cluster, HOST)
        os.kill(killed, signal.SIGKILL)

        async def is_restarted() -> bool:
            return len(set(pids(cluster, HOST)) - {killed}) == 2

        await until(is_restarted)
        children = pids(cluster, HOST)
        assert kept in children
        supervisor = cluster.pid(HOST)
        assert supervisor is not None
        os.kill(supervisor, signal.SIGKILL)

        async def have_ended() -> bool:
            return all(map(process_lookup.has_ended, (supervisor, *children)))

        await until(have_ended)
        cluster.config_file.write_text(dump(with_processes(cluster.config, 1)))
        await cluster.start(HOST)

        async def has_exited() -> bool:
            return cluster.exit_status(HOST) is not None

        await until(has_exited)
        assert cluster.exit_status(HOST) == EXIT_REFUSED
        assert "must keep running process 1001, whose data" in " ".join(cluster.log_tail(HOST).split())


@pytest.mark.slow
async def test_adding_processes_under_load_and_killing_a_host_lose_no_record(tmp_path: Path) -> None:
    async with started(configuration(tmp_path, 1)) as cluster, Workload(cluster, partitions=6) as load:
        cluster.config = with_processes(cluster.config, 2)
        cluster.config_file.write_text(dump(cluster.config))
        for host in cluster.nodes:
            assert await cluster.stop(host)
            await cluster.start(host)
            await cluster.wait_ready([host], timeout=120)
            await load.more(50)

        async def health() -> status_formatting.Health:
            return status_formatting.health(await take_snapshot(load.client))

        async def is_healthy() -> bool:
            return "3 nodes with 6 processes" in str(await health())

        await until(is_healthy)
        await load.client.cluster.wait((await load.client.cluster.balance()).operation_id, timeout_ms=200_000)
        topic = await load.client.admin.describe_topic(TOPIC)
        assert {node for one in topic.partitions for node in one.replicas} == set(cluster.config.process_ids)
        assert all(sorted(node % 1000 for node in one.replicas) == [1, 2, 3] for one in topic.partitions)

        await cluster.kill(HOST)
        await load.more(100)

        async def is_reported() -> bool:
            return "node 1 (all 2 processes) down" in (await health()).reasons

        await until(is_reported)
        await cluster.start(HOST)
        await cluster.wait_ready(timeout=120)
        await load.check()


@pytest.mark.slow
async def test_multi_process_host_serves_all_protocols_and_restores_from_a_backup(tmp_path: Path) -> None:
    backup = str(tmp_path / "backup")
    async with started(configuration(tmp_path, 2, hosts=1)) as cluster, raftmq.connect(cluster.bootstrap) as client:
        topic = await client.admin.create_topic("events", partitions=2)
        assert {partition.leader for partition in topic.partitions} == {1, 1001}
        await asyncio.to_thread(kafka.produce, cluster, "events", 100)
        async with connected(cluster) as rabbit, sqs_json_client(cluster, HOST) as sqs:
            for name in ("a", "b"):
                await rabbit.declare(name)
                await rabbit.publish(name, b"job")
                assert (await until_found(lambda name=name: rabbit.get(name))).body == b"job"
            for name in ("c", "d"):
                await sqs.create(name)
                await sqs.send(name, "job")
        for names in ("ab", "cd"):
            assert {(await client.admin.describe_topic(name)).partitions[0].leader for name in names} == {1, 1001}
        assert (await command("backup", backup, "--bootstrap", cluster.bootstrap))[0] == 0
        assert await cluster.stop(HOST)
        assert cluster.exit_status(HOST) == 0

    new = configuration(tmp_path / "restored", 2, hosts=1)
    assert (await command("restore", backup, "--config", str(LocalCluster(new).config_file), "--node", "1"))[0] == 0
    code, report = await command("verify", str(new.nodes[0].data))
    assert (code, [process["node"] for process in report["processes"]]) == (0, [1001])
    async with (
        started(new) as cluster,
        raftmq.connect(cluster.bootstrap) as client,
        client.consumer("events", start="earliest", until="high_watermark") as consumer,
    ):
        assert len([record async for record in consumer]) == 100
