"""Tests the pytest plugin in a separate pytest process, as a user's project would load it."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

PLUGIN = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]["entry-points"][
    "pytest11"
]

UNUSED = """
import sys

def test_nothing_heavy_is_imported():
    assert "raftmq.pytest_plugin" in sys.modules
    assert not {"grpc", "pydantic", "raftmq.client", "raftmq.cli", "raftmq.testing"} & set(sys.modules)
"""
USED = """
import socket
from urllib.parse import urlsplit

import pytest
import raftmq

def test_records_survive(raftmq_cluster):
    cluster = raftmq_cluster
    for url in [*cluster.amqp_urls, *cluster.sqs_endpoints, *("//" + a for a in cluster.kafka_bootstrap.split(","))]:
        socket.create_connection(("127.0.0.1", urlsplit(url).port)).close()
    with pytest.raises(ValueError, match="there is no node 4"):
        cluster.kill(4)
    assert cluster.controller() in cluster.nodes
    faults = [cluster.kill, cluster.pause, cluster.partition]
    with raftmq.blocking.connect(cluster.bootstrap) as client:
        client.sync.admin.create_topic("orders", partitions=1)
        with client.producer("orders", request_timeout_ms=2_000) as producer:
            for fault in faults:
                leader = cluster.leader("orders")
                fault(leader)
                producer.send(fault.__name__.encode())
                assert cluster.leader("orders") != leader
                cluster.heal()
        with client.consumer("orders", start="earliest", until="high_watermark") as consumer:
            assert [record.value for record in consumer] == [b"kill", b"pause", b"partition"]
"""
SHARED = """
import pytest
import raftmq

@pytest.fixture(scope="session")
def orders(raftmq_session_cluster):
    with raftmq.blocking.connect(raftmq_session_cluster.bootstrap) as client:
        client.sync.admin.create_topic("orders", partitions=1)
        with client.producer("orders") as producer:
            yield producer

def test_the_first_order(orders):
    assert orders.send(b"first").offset == 0

def test_faults_still_work_beside_another_cluster(orders, raftmq_session_cluster, raftmq_cluster):
    for cluster in (raftmq_session_cluster, raftmq_cluster):
        cluster.partition(1)
    for cluster in (raftmq_session_cluster, raftmq_cluster):
        cluster.heal()
    assert orders.send(b"second").offset == 1
"""


def run_pytest(source: str, folder: Path, **variables: str) -> None:
    (folder / "test_user.py").write_text(source)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", PLUGIN["raftmq"], "--basetemp", str(folder / "temp")],
        cwd=folder,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert f"{source.count('def test_')} passed" in done.stdout, done.stdout + done.stderr
    assert done.returncode == 0


def test_unused_pytest_plugin_imports_neither_the_client_nor_the_server(tmp_path: Path) -> None:
    run_pytest(UNUSED, tmp_path)


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.parametrize("with_proxies", [True, False])
def test_pytest_cluster_fixture_can_kill_pause_partition_and_heal(tmp_path: Path, with_proxies: bool) -> None:
    from raftmq.testing.chaos.proxies import BINARY_VARIABLE, SWITCHED_OFF, find_toxiproxy_binary

    server = find_toxiproxy_binary() if with_proxies else SWITCHED_OFF
    if server is None:
        pytest.skip("there is no toxiproxy-server")
    run_pytest(USED, tmp_path, **{BINARY_VARIABLE: str(server)})


@pytest.mark.integration
def test_pytest_session_fixture_shares_one_cluster(tmp_path: Path) -> None:
    from raftmq.testing.chaos.proxies import BINARY_VARIABLE, SWITCHED_OFF, find_toxiproxy_binary

    run_pytest(SHARED, tmp_path, **{BINARY_VARIABLE: str(find_toxiproxy_binary() or SWITCHED_OFF)})
