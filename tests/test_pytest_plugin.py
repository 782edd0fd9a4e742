"""Tests the pytest plugin in a separate pytest process, as a user's project would load it."""

from __future__ import annotations

import os
import re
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

ISOLATED = """
import boto3
import pika
import pytest
import raftmq

folders = []

@pytest.fixture
def client(raftmq_cluster):
    folders.append(raftmq_cluster.folder)
    with raftmq.blocking.connect() as client:
        yield client

def use_everything(cluster, client):
    assert not (client.sync.admin.list_topics() or client.sync.groups.list() or client.sync.admin.list_quotas())
    assert not client.sync.transactions.list("open")
    client.sync.admin.create_topic("orders", partitions=1)
    client.sync.exchanges.declare("events", "fanout")
    client.sync.exchanges.bind("events", topic="orders")
    [receipt] = client.send_once("orders", [raftmq.NewRecord("a", id="a")])
    assert (receipt.base_offset, receipt.duplicate) == (0, False)
    seen = []
    client.serve(
        client.queue("orders", "q").handled_by(seen.append),
        client.consumer("orders", group="g").handled_by(seen.append),
        until="empty",
    )
    assert len(seen) == 2
    with pika.BlockingConnection(pika.URLParameters(cluster.amqp_urls[0])) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        assert channel.queue_declare("mail", durable=True).method.message_count == 0
        channel.queue_bind("mail", "amq.direct", "mail")
        channel.basic_publish("amq.direct", "mail", b"a")
    keys = {"aws_access_key_id": "x", "aws_secret_access_key": "x", "region_name": "x"}
    sqs = boto3.client("sqs", endpoint_url=cluster.sqs_endpoints[0], **keys)
    sqs.send_message(QueueUrl=sqs.create_queue(QueueName="jobs")["QueueUrl"], MessageBody="a")
    transaction = client.transaction("left-open").open()
    transaction.send("orders", "b")
    client.run(transaction._inner._manager.wait_for_delivery())

def test_first(raftmq_cluster, client):
    use_everything(raftmq_cluster, client)

def test_second_gets_the_same_nodes_and_changes_what_is_not_reset(raftmq_cluster, client):
    use_everything(raftmq_cluster, client)
    assert folders[0] == folders[1]
    client.sync.admin.set_quota("reports", requests_per_s=1)

def test_third_gets_new_nodes_and_kills_one(raftmq_cluster, client):
    use_everything(raftmq_cluster, client)
    raftmq_cluster.kill(1)

def test_fourth_gets_new_nodes(client):
    assert len(set(folders)) == 3
"""


WITH_SHARED_CLIENT = """
@pytest.fixture
def checkout(fresh_client):
    fresh_client.sync.admin.create_topic("orders", partitions=1)
    assert checkout_status(Order("a", 1)) == 202
    assert fresh_client.list_offsets("orders")[0].high_watermark == 1

def test_first(checkout):
    pass

def test_second_has_the_same_nodes_and_kills_one(checkout, raftmq_cluster):
    raftmq_cluster.kill(1)

def test_third_has_new_nodes(checkout):
    pass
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


def toxiproxy_variable(with_proxies: bool) -> dict[str, str]:
    from raftmq.testing.chaos.proxies import BINARY_VARIABLE, SWITCHED_OFF, find_toxiproxy_binary

    server = find_toxiproxy_binary() if with_proxies else SWITCHED_OFF
    if server is None:
        pytest.skip("there is no toxiproxy-server")
    return {BINARY_VARIABLE: str(server)}


def test_unused_pytest_plugin_imports_neither_the_client_nor_the_server(tmp_path: Path) -> None:
    run_pytest(UNUSED, tmp_path)


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.parametrize("with_proxies", [True, False])
def test_pytest_cluster_fixture_can_kill_pause_partition_and_heal(tmp_path: Path, with_proxies: bool) -> None:
    run_pytest(USED, tmp_path, **toxiproxy_variable(with_proxies))


@pytest.mark.integration
@pytest.mark.parametrize("with_proxies", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_pytest_session_fixture_shares_one_cluster(tmp_path: Path, with_proxies: bool) -> None:
    run_pytest(SHARED, tmp_path, **toxiproxy_variable(with_proxies))


@pytest.mark.integration
def test_pytest_cluster_fixture_reuses_nodes_but_nothing_that_a_test_has_made(tmp_path: Path) -> None:
    run_pytest(ISOLATED, tmp_path, **toxiproxy_variable(with_proxies=False))


@pytest.mark.integration
def test_shared_client_of_the_manual_follows_the_fixture_from_test_to_test(tmp_path: Path) -> None:
    page = (Path(__file__).parents[1] / "docs/build/services.md").read_text()
    examples = "\n\n".join(re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE))
    source = examples.replace("seconds=10", "seconds=120") + WITH_SHARED_CLIENT
    run_pytest(source, tmp_path, **toxiproxy_variable(with_proxies=False))
