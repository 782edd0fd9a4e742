"""``LocalCluster`` with real processes of a fake node: start, stop, kill, pause, wait, and the errors."""

from __future__ import annotations

import asyncio
import os
import socket
import stat
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftmq.cli import local_cluster
from raftmq.cli.local_cluster import LocalCluster, SupervisorError
from raftmq.common.ids import NodeId
from raftmq.config import Address, ClusterConfig, NodeEntry, Timeouts
from raftmq.testing.chaos.faults.processes import wait_until_stopped
from raftmq.testing.cluster_launcher import free_ports

pytestmark = pytest.mark.extended

N1 = NodeId(1)
N2 = NodeId(2)
N3 = NodeId(3)


@pytest.fixture
def python(tmp_path: Path) -> str:
    """An "interpreter" that runs the fake node."""
    script = tmp_path / "python"
    root = Path(__file__).parents[2]
    script.write_text(
        f'#!/bin/sh\nPYTHONPATH={root} exec {sys.executable} {Path(__file__).with_name("fake_node.py")} "$@"\n'
    )
    script.chmod(script.stat().st_mode | stat.S_IXUSR)
    return str(script)


@pytest.fixture
async def cluster(tmp_path: Path, python: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    for margin in ("STOP_MARGIN_MS", "KILL_MARGIN_MS"):  # a machine that is busy with other things is no failure
        monkeypatch.setattr(local_cluster, margin, 60_000)
    ports = free_ports(9)
    nodes = tuple(
        NodeEntry(
            id=i, client_port=ports.pop(), peer_port=ports.pop(), http_port=ports.pop(), data=tmp_path / f"data/n{i}"
        )
        for i in (1, 2, 3)
    )
    config = ClusterConfig(cluster="test", nodes=nodes, timeouts=Timeouts(shutdown_timeout_ms=1))
    cluster = LocalCluster(config, python=python)
    yield cluster
    for node in cluster.nodes:
        await cluster.kill(node)


def second_supervisor(cluster: LocalCluster) -> LocalCluster:
    """A supervisor that started nothing, as ``raftmq down`` has it."""
    return LocalCluster(cluster.config, config_file=cluster.config_file, python=cluster.python)


async def test_local_cluster_starts_and_stops_all_nodes(cluster: LocalCluster) -> None:
    assert await cluster.start_all() == (N1, N2, N3)
    await cluster.wait_ready()
    assert list(cluster.running) == [N1, N2, N3]
    assert "node 2 is up" in cluster.log_tail(N2)
    assert cluster.exit_status(N2) is None
    assert await cluster.stop_all() == ()
    assert [cluster.exit_status(node) for node in cluster.nodes] == [0, 0, 0]
    assert not cluster.running
    assert list((cluster.config_file.parent).glob("*.pid")) == []


async def test_second_local_cluster_instance_finds_and_stops_a_node_that_the_first_started(
    cluster: LocalCluster,
) -> None:
    await cluster.start(N1)
    await cluster.wait_answering(N1)
    other = second_supervisor(cluster)
    assert other.running == (N1,)
    assert other.pid(N1) == cluster.pid(N1)
    assert await other.stop(N1)
    assert not cluster.running


async def test_killed_local_node_can_be_restarted(cluster: LocalCluster) -> None:
    await cluster.start(N1)
    first = cluster.pid(N1)
    await cluster.kill(N1)
    assert cluster.pid(N1) is None
    await cluster.start(N1)
    await cluster.wait_answering(N1)
    assert cluster.pid(N1) not in (None, first)


async def test_running_local_node_is_not_started_twice(cluster: LocalCluster) -> None:
    await cluster.start(N1)
    await cluster.wait_answering(N1)
    with pytest.raises(SupervisorError, match=rf"node 1 is already running \(pid {cluster.pid(N1)}\)"):
        await second_supervisor(cluster).start(N1)


@pytest.mark.parametrize("key", ["client_port", "peer_port", "http_port", "kafka_port"])
async def test_port_in_use_aborts_the_cluster_start_and_names_the_process(cluster: LocalCluster, key: str) -> None:
    first, second, *others = cluster.config.nodes
    nodes = (first, second.model_copy(update={"kafka_port": free_ports(1)[0]}), *others)
    cluster = LocalCluster(cluster.config.model_copy(update={"nodes": nodes}), python=cluster.python)
    address = Address(nodes[1].bind_host, nodes[1].ports[key])
    with socket.socket() as taken:
        taken.bind((address.host, address.port))
        taken.listen()
        with pytest.raises(SupervisorError, match=f"{address} is taken by pid {os.getpid()} "):
            await cluster.start_all()
    assert not cluster.running


@pytest.mark.parametrize(
    ("host", "expected_text"),
    [
        ("192.0.2.1", r"192\.0\.2\.1:\d+ is not an address of this machine"),
        ("a..b", r"a\.\.b:\d+ has a host name that cannot be resolved"),
    ],
)
async def test_local_node_start_fails_with_the_reason_for_a_non_local_or_unresolvable_host(
    cluster: LocalCluster, host: str, expected_text: str
) -> None:
    first, *others = cluster.config.nodes
    nodes = (first.model_copy(update={"host": host}), *others)
    elsewhere = LocalCluster(cluster.config.model_copy(update={"nodes": nodes}), python=cluster.python)
    with pytest.raises(SupervisorError, match=expected_text):
        await elsewhere.start(N1)


async def test_unusable_data_directory_aborts_the_start_of_all_nodes(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    *others, last = cluster.config.nodes
    nodes = (*others, last.model_copy(update={"data": tmp_path / "file" / "below" / "n3"}))
    misplaced = LocalCluster(cluster.config.model_copy(update={"nodes": nodes}), python=cluster.python)
    with pytest.raises(SupervisorError, match=r"node 3 cannot start: .*/file/below: Not a directory"):
        await misplaced.start_all()
    assert not misplaced.running


async def test_cancelled_cluster_start_leaves_no_node_running(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = cluster.start

    async def interrupted(node: NodeId) -> None:
        await start(node)
        if node == N2:
            raise asyncio.CancelledError

    monkeypatch.setattr(cluster, "start", interrupted)
    with pytest.raises(asyncio.CancelledError):
        await cluster.start_all()
    assert not cluster.running


async def test_local_cluster_reports_a_node_that_was_started_with_another_config_file(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    await cluster.start(N1)
    await cluster.wait_answering(N1)
    copy = tmp_path / "copy.yml"
    copy.write_text(cluster.config_file.read_text())
    other = LocalCluster(cluster.config, config_file=copy, python=cluster.python)
    assert (other.running, other.other_config_file(N1), other.other_config_file(N2)) == (
        (),
        str(cluster.config_file),
        None,
    )
    assert cluster.other_config_file(N1) is None


async def test_stale_or_invalid_pid_file_is_ignored_and_removed(cluster: LocalCluster) -> None:
    pid_file = cluster.config_file.with_name("n1.pid")
    for content in (str(os.getpid()), "no number", ""):
        pid_file.write_text(content)
        assert cluster.pid(N1) is None
    assert await cluster.stop(N1)
    assert not pid_file.exists()


async def test_node_that_ignores_sigterm_is_killed(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_cluster, "STOP_MARGIN_MS", 100)
    cluster.config_file.with_name("n1.deaf").touch()
    await cluster.start(N1)
    await cluster.wait_answering(N1)
    assert not await cluster.stop(N1)
    assert not cluster.running


async def test_stop_all_stops_the_other_nodes_if_one_is_stuck(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for node in (N1, N2):
        await cluster.start(node)
        await cluster.wait_answering(node)
    stop = cluster.stop

    async def stuck(node: NodeId) -> bool:
        if node == N1:
            raise SupervisorError("did not exit")
        return await stop(node)

    monkeypatch.setattr(cluster, "stop", stuck)
    with pytest.raises(SupervisorError, match="did not exit"):
        await cluster.stop_all()
    assert cluster.running == (N1,)


async def test_paused_node_counts_as_running_and_can_be_stopped(cluster: LocalCluster) -> None:
    await cluster.start(N1)
    await cluster.wait_answering(N1)
    cluster.pause(N1)
    while await wait_until_stopped({"node": cluster.pid(N1)}) != {
        "node": "stopped"
    }:  # a signal takes effect asynchronously
        assert cluster.running == (N1,)
    assert cluster.running == (N1,)
    with pytest.raises(SupervisorError, match=r"node 1 is not ready after \d+ s"):
        await cluster.wait_answering(N1, timeout=0.0)
    cluster.resume(N1)
    await cluster.wait_answering(N1)
    cluster.pause(N1)
    assert await cluster.stop(N1)


async def test_exited_node_is_reported_with_the_end_of_its_log(cluster: LocalCluster) -> None:
    cluster.config_file.with_name("n2.broken").touch()
    await cluster.start(N2)
    with pytest.raises(SupervisorError, match=r"node 2 exited with status 1.*\n.*the disk is upside down"):
        await cluster.wait_ready([N2])


async def test_exited_node_is_reported_while_another_is_not_ready(cluster: LocalCluster) -> None:
    cluster.config_file.with_name("n1.shut").touch()
    cluster.config_file.with_name("n2.broken").touch()
    await cluster.start_all()
    with pytest.raises(SupervisorError, match="node 2 exited with status 1; its log is"):
        await cluster.wait_ready(cluster.nodes)


async def test_local_cluster_wait_ready_fails_early_if_a_node_needs_the_repair_node_command(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_cluster, "HELP_ASKED_SECONDS", 0)
    monkeypatch.setattr(local_cluster, "WHY_AFTER_SECONDS", 0)
    cluster.config_file.with_name("n3.shut").touch()
    await cluster.start_all()
    with pytest.raises(SupervisorError, match=r"node 3 is not ready after \d+ s: run 'raftmq cluster repair-node 3';"):
        await cluster.wait_ready(timeout=float("inf"))
    assert cluster.running == (N1, N2, N3)
    assert await cluster.has_controller()


async def test_local_cluster_becomes_ready_via_readyz_if_a_node_requires_authentication(cluster: LocalCluster) -> None:
    """This happens with permissions, if the nodes' certificates have no common name."""
    cluster.config_file.with_name("n1.strict").touch()
    await cluster.start_all()
    await cluster.wait_ready()
    assert await cluster.has_controller()


async def test_readiness_probe_closes_its_connection_to_a_silent_http_port(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_cluster, "_CALL_SECONDS", 0.2)
    monkeypatch.setattr(local_cluster, "WHY_AFTER_SECONDS", 0)
    address = cluster.config.node(N1).http_bind
    with socket.create_server((address.host, address.port)) as silent:
        with pytest.raises(SupervisorError, match=r"node 1 exited.*; its log is"):
            await cluster.wait_answering(N1)
        asked, _ = silent.accept()
        with asked:
            asked.settimeout(60)
            assert (await asyncio.to_thread(asked.recv, 1024)).startswith(b"GET /readyz ")
            assert not await asyncio.to_thread(asked.recv, 1024)


async def test_a_cluster_without_a_controller_is_not_ready(cluster: LocalCluster) -> None:
    cluster.config_file.with_name("n1.alone").touch()
    await cluster.start(N1)
    await cluster.wait_answering(N1)
    with pytest.raises(SupervisorError, match="the cluster has not settled"):
        await cluster.wait_ready(timeout=0.0)


async def test_stopped_node_cannot_be_paused_and_stopping_it_succeeds(cluster: LocalCluster) -> None:
    with pytest.raises(SupervisorError, match="node 3 is not running"):
        cluster.pause(N3)
    await cluster.kill(N3)
    assert await cluster.stop(N3)


async def test_local_nodes_can_be_stopped_concurrently(cluster: LocalCluster) -> None:
    await cluster.start_all()
    await cluster.wait_ready()
    assert await asyncio.gather(*(cluster.stop(node) for node in cluster.nodes)) == [True, True, True]
