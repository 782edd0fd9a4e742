"""Node processes: when they refuse to start, how they exit, and how they recover."""

from __future__ import annotations

import asyncio
import errno
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.types import Acks
from raftmq.common.ids import NodeId
from raftmq.config import dump
from raftmq.errors import RaftmqError, Unavailable
from raftmq.node.io_interfaces import StorageError, StorageExhausted, StorageRefused, StorageRepaired
from raftmq.node.storage.data_directory import MARKER
from raftmq.node.wiring import NodeCore
from raftmq.server.main import (
    EXIT_NOT_YET,
    EXIT_REFUSED,
    EXIT_STORAGE_FAILED,
    Node,
    _fail_stop,
    _is_transient_startup_error,
    run,
)
from raftmq.server.observe.logs import logging_to
from tests.integration.clusters import alone, configuration
from tests.integration.workload import Workload, until, until_logged

pytestmark = pytest.mark.integration

ONE = NodeId(1)


@pytest.fixture
async def single(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """A node that has not been started."""
    cluster = LocalCluster(alone(tmp_path))
    yield cluster
    await cluster.kill(ONE)


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    cluster = LocalCluster(configuration(tmp_path))
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        yield cluster
    finally:
        for node in cluster.nodes:
            await cluster.kill(node)
            print(f"--- node {node}", cluster.log_tail(node, 30), sep="\n")


def serve(cluster: LocalCluster, *flags: str, node: int = 1) -> subprocess.Popen[str]:
    """Start a node whose output the test reads."""
    command = [
        sys.executable, *flags, "-m", "raftmq", "serve", "--node", str(node), "--config", str(cluster.config_file),
    ]  # fmt: skip
    process = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    cluster._pid_file(NodeId(node)).write_text(f"{process.pid}\n")  # so that the cluster can be asked about it
    return process


async def wait_for_exit(process: subprocess.Popen[str]) -> tuple[int, str]:
    """Return the exit status and all output."""
    output, _ = await asyncio.to_thread(process.communicate)
    return process.returncode, output


def operator_message(output: str) -> str:
    """Return the single line for the operator, and check that there is no traceback."""
    assert "Traceback" not in output
    (line,) = [line for line in output.splitlines() if line.startswith("raftmq")]
    return line


# -- what it refuses ---------------------------------------------------------------------------------------------------


async def test_node_refuses_to_start_with_assertions_disabled(single: LocalCluster) -> None:
    status, output = await wait_for_exit(serve(single, "-O"))
    assert status == EXIT_REFUSED
    assert "does not run under python -O" in operator_message(output)
    assert not single.config.node(ONE).data_directory.exists()


async def test_node_refuses_a_data_directory_in_use_by_another_process(single: LocalCluster, tmp_path: Path) -> None:
    await single.start(ONE)
    await single.wait_answering(ONE)
    other = LocalCluster(alone(tmp_path / "other"))
    data = single.config.node(ONE).data_directory
    same = other.config.nodes[0].model_copy(update={"data": data})
    other = LocalCluster(other.config.model_copy(update={"nodes": (same,)}), config_file=other.config_file)
    other.config_file.write_text(dump(other.config))
    status, output = await wait_for_exit(serve(other))
    assert status == EXIT_REFUSED
    assert "is in use by a running process" in operator_message(output)
    await single.wait_answering(ONE)


async def test_node_refuses_a_data_directory_with_unrelated_files(single: LocalCluster) -> None:
    directory = single.config.node(ONE).data_directory
    directory.mkdir(parents=True)
    (directory / "thesis.txt").write_text("years of work")
    status, output = await wait_for_exit(serve(single))
    assert status == EXIT_REFUSED
    assert "thesis.txt" in operator_message(output)
    assert os.listdir(directory) == ["thesis.txt"]


async def test_node_refuses_another_nodes_data_directory(three: LocalCluster) -> None:
    for node in (NodeId(1), NodeId(2)):
        await three.stop(node)
    first, second = (three.config.node(node).data_directory for node in (1, 2))
    shutil.rmtree(second)
    shutil.copytree(first, second)
    status, output = await wait_for_exit(serve(three, node=2))
    assert status == EXIT_REFUSED
    assert "data directory of node 1, not of node 2:" in operator_message(output)


@pytest.mark.parametrize("key", ["http_port", "peer_port", "client_port"])
async def test_node_reports_a_port_in_use_in_one_line(single: LocalCluster, key: str) -> None:
    with socket.create_server((single.config.nodes[0].host, getattr(single.config.nodes[0], key))):
        status, output = await wait_for_exit(serve(single))
    assert status == EXIT_NOT_YET, "it may be free in a moment"
    assert "cannot start: " in operator_message(output)
    assert "address already in use" in operator_message(output).lower()


def test_read_error_during_a_start_asks_the_service_manager_to_try_again() -> None:
    assert _is_transient_startup_error(StorageRefused(f"data cannot be opened: {os.strerror(errno.EIO)}"))
    assert not _is_transient_startup_error(StorageRefused("data belongs to another node"))


# -- how it ends -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (StorageExhausted("a write failed: No space left on device"), EXIT_NOT_YET),
        (StorageExhausted("a write failed: Permission denied"), EXIT_REFUSED),
        (StorageRepaired("a write failed: Corruption"), EXIT_NOT_YET),
        (StorageError("a sync failed: Input/output error"), EXIT_STORAGE_FAILED),
        (AssertionError("a bug"), EXIT_STORAGE_FAILED),
    ],
)
def test_storage_failure_exits_with_the_retry_code_only_for_a_full_disk_or_repaired_corruption(
    error: Exception, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait_for_exit: list[int] = []
    monkeypatch.setattr(os, "_exit", wait_for_exit.append)
    with open(os.devnull, "wb") as nowhere, logging_to(nowhere.fileno(), ONE) as sink:
        _fail_stop(error, sink)
    assert wait_for_exit == [status]


def test_node_started_on_a_full_disk_exits_with_the_retry_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    real = os.statvfs
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result([*real(path)[:4], 0, *real(path)[5:], 0]))
    monkeypatch.setattr(os, "umask", lambda mask: None)  # of this process
    assert run(alone(tmp_path), ONE) == EXIT_NOT_YET
    assert "No space left on device: free disk space" in operator_message(capfd.readouterr().err)


async def test_a_failed_write_ends_the_process_and_nothing_acknowledged_is_lost(single: LocalCluster) -> None:
    """No file of the process may grow any more, from one moment to the next: as if its disk were full."""
    process = serve(single)
    await single.wait_ready([ONE])
    acked: list[bytes] = []
    refused: list[RaftmqError] = []
    async with raftmq.connect(single.bootstrap) as client:
        await client.admin.create_topic("orders", partitions=1, replication_factor=1)
        async with client.producer("orders", acks=Acks.QUORUM) as producer:
            for number in range(20):
                await producer.send(value=b"%d" % number)
                acked.append(b"%d" % number)
        async with client.producer("orders", acks=Acks.QUORUM, delivery_timeout_ms=3_000) as producer:
            resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (1, resource.RLIM_INFINITY))
            try:
                await producer.send(value=b"one too many")
            except RaftmqError as error:
                refused.append(error)
    status, output = await wait_for_exit(process)
    assert status == EXIT_STORAGE_FAILED
    assert "storage failed: this node stops" in output
    assert len(refused) == 1
    await single.start(ONE)
    await single.wait_ready([ONE])
    async with (
        raftmq.connect(single.bootstrap) as client,
        client.consumer("orders", start="earliest", until="high_watermark") as consumer,
    ):
        kept = [record.value async for record in consumer]
    assert kept[:20] == acked
    assert set(kept[20:]) <= {b"one too many"}, "nobody knows whether that one was kept"


@pytest.mark.parametrize(
    ("error", "expected_text"),
    [(ValueError("a bug"), "a bug"), (asyncio.CancelledError(), "a background task of this node ended unexpectedly")],
)
async def test_node_fails_if_its_background_maintenance_task_raises(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException, expected_text: str
) -> None:
    async def upkeep(_: NodeCore) -> None:
        raise error

    monkeypatch.setattr(NodeCore, "run_background_tasks", upkeep)
    node = Node(alone(tmp_path).node(ONE), lambda: 0)
    try:
        await node.start()
        assert str(await node.failed) == expected_text
    finally:
        await node.stop()


async def test_cleanly_stopped_node_is_not_marked_failed(tmp_path: Path) -> None:
    node = Node(alone(tmp_path).node(ONE), lambda: 0)
    await node.start()
    await node.stop()
    assert not node.failed.done()


async def test_health_checks_are_answered_while_replicas_are_loaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = alone(tmp_path).node(ONE)
    answers: list[tuple[int, str]] = []
    build = NodeCore.__init__

    def ask_and_build(*arguments: Any, **options: Any) -> None:
        for path in ("/healthz", "/readyz"):
            with closing(HTTPConnection("127.0.0.1", config.entry.http_port, timeout=60)) as connection:
                connection.request("GET", path)
                response = connection.getresponse()
                answers.append((response.status, response.read().decode()))
        build(*arguments, **options)

    monkeypatch.setattr(NodeCore, "__init__", ask_and_build)
    node = Node(config, lambda: 0)
    try:
        await node.start()
    finally:
        await node.stop()
    assert [status for status, _ in answers] == [200, 503]
    assert "[-] replicas" in answers[1][1]


async def test_sigterm_shuts_the_node_down_cleanly(single: LocalCluster) -> None:
    process = serve(single)
    await single.wait_ready([ONE])
    process.send_signal(signal.SIGTERM)
    status, output = await wait_for_exit(process)
    assert status == 0
    assert "stopped" in output
    assert "Traceback" not in output


async def test_sigterm_stops_a_node_that_is_waiting_for_its_peers(tmp_path: Path) -> None:
    cluster = LocalCluster(configuration(tmp_path))
    process = serve(cluster)
    assert process.stdout is not None
    lines = [await asyncio.to_thread(process.stdout.readline)]
    while "not in a cluster yet" not in lines[-1]:
        lines.append(await asyncio.to_thread(process.stdout.readline))
    assert "node 2 does not answer yet" in lines[-1]
    process.send_signal(signal.SIGTERM)
    status, output = await wait_for_exit(process)
    assert status == 0
    assert "Traceback" not in output


# -- how it comes back -------------------------------------------------------------------------------------------------


async def in_sync(load: Workload, node: int) -> bool:
    topic = await load.client.admin.describe_topic("orders")
    return all(node in partition.in_sync for partition in topic.partitions)


async def is_trusted_again(load: Workload, node: int) -> bool:
    """Return whether none of the node's replicas is suspect, and all are in sync."""
    try:
        replicas = await load.client.cluster.list_replicas(node)
    except Unavailable:
        return False  # it starts
    return not any(replica.suspect for replica in replicas) and await in_sync(load, node)


async def test_wiped_node_waits_for_repair_while_the_others_keep_serving(three: LocalCluster) -> None:
    async with Workload(three) as load:
        await load.more()
        await three.stop(NodeId(3))
        shutil.rmtree(three.config.node(3).data_directory)
        await three.start(NodeId(3))
        await until_logged(three, NodeId(3), lambda log: "another disk" in log and "repair-node 3" in log)
        await load.more()
        assert not await in_sync(load, 3)
        await load.stop()
        assert load.errors == []


async def test_node_that_lost_its_wal_sync_checkpoint_file_warns_of_data_loss_once_and_catches_up(
    three: LocalCluster,
) -> None:
    async with Workload(three) as load:
        await load.more()
        await three.stop(NodeId(3))
        (three.config.node(3).data_directory / MARKER).unlink()
        await load.more()
        await three.start(NodeId(3))
        await load.more()
        await until(lambda: is_trusted_again(load, 3))
        assert "may have lost synced data" in three.log_file(NodeId(3)).read_text()
        # Its word counts again: it makes the majority with one of the others.
        await three.kill(NodeId(1))
        await load.more()
        await three.start(NodeId(1))
        await three.wait_ready()
        # And its disk is believed when it starts the next time.
        marked = three.log_file(NodeId(3)).read_text().count("may have lost synced data")
        await three.stop(NodeId(3))
        await three.start(NodeId(3))
        await until(lambda: in_sync(load, 3))
        assert three.log_file(NodeId(3)).read_text().count("may have lost synced data") == marked
        await load.check()


async def test_node_that_lost_its_wal_sync_checkpoint_file_can_lead_a_new_single_replica_partition(
    three: LocalCluster,
) -> None:
    """A lost sync checkpoint makes the existing replicas suspect, but none that is created later."""
    await three.stop(NodeId(3))
    (three.config.node(3).data_directory / MARKER).unlink()
    await three.start(NodeId(3))
    await three.wait_ready()
    async with raftmq.connect(three.bootstrap) as client:
        topic = await client.admin.create_topic("later", partitions=3, replication_factor=1)
        assert {partition.leader for partition in topic.partitions} == {1, 2, 3}


async def test_sighup_reopens_a_rotated_log_and_the_node_keeps_serving(single: LocalCluster) -> None:
    await single.start_all()
    await single.wait_ready()
    log = single.log_file(ONE)
    pid = single.pid(ONE)
    log.rename(log.with_suffix(".1"))
    os.kill(pid, signal.SIGHUP)

    async def is_reopened() -> bool:
        return log.exists() and log.stat().st_size > 0

    await until(is_reopened)
    await single.wait_ready()
    assert single.pid(ONE) == pid
