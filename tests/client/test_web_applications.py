"""Tests what a web application needs: the environment, a start without the cluster, health checks and a prompt 429."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

import grpc
import pytest

import raftmq
from raftmq import NewRecord, QueueSettings, errors
from raftmq.client.net import grpc_process
from tests.client.conftest import QUICK
from tests.support.client.cluster import Fault
from tests.support.client.either_client import block, done, on_client
from tests.support.client.leases import until
from tests.support.errors import field

pytestmark = pytest.mark.extended
both_clients = pytest.mark.parametrize("kind", ["asyncio", "blocking"])
LONG_MS = 120_000


async def test_addresses_and_tls_come_from_the_environment_together(cluster, monkeypatch):
    monkeypatch.delenv("RAFTMQ_BOOTSTRAP", raising=False)
    monkeypatch.delenv("RAFTMQ_TLS", raising=False)
    with pytest.raises(errors.InvalidArgument, match="RAFTMQ_BOOTSTRAP"):
        raftmq.connect()
    monkeypatch.setenv("RAFTMQ_BOOTSTRAP", cluster.addresses)
    async with raftmq.connect() as client:
        assert client.cluster_id
    monkeypatch.setenv("RAFTMQ_TLS", "missing.pem")
    with pytest.raises(errors.InvalidArgument, check=field("tls")):
        raftmq.connect()
    async with raftmq.connect(cluster.addresses):
        pass


@both_clients
async def test_lazy_client_reads_the_environment_when_it_first_connects(cluster, monkeypatch, kind):
    (orders,) = cluster.create("orders")
    monkeypatch.delenv("RAFTMQ_BOOTSTRAP", raising=False)
    monkeypatch.setenv("RAFTMQ_TLS", "missing.pem")
    lazy = (raftmq.blocking.connect if kind == "blocking" else raftmq.connect)(lazy=True)

    async def program(_):
        async with block(lazy):
            with pytest.raises(errors.InvalidArgument, match="RAFTMQ_BOOTSTRAP"):
                await done(lazy.send_once("orders", [NewRecord("early", id="a")]))
            with pytest.raises(errors.InvalidArgument, match="RAFTMQ_BOOTSTRAP"):
                async with block(lazy.producer("orders")):
                    pass
            monkeypatch.setenv("RAFTMQ_BOOTSTRAP", cluster.addresses)
            monkeypatch.delenv("RAFTMQ_TLS")
            await done(lazy.send_once("orders", [NewRecord("late", id="a")]))

    await on_client(kind, cluster, program)
    assert orders.values() == [b"late"]


async def test_lazy_client_and_its_producer_open_while_the_cluster_is_down(cluster):
    (orders,) = cluster.create("orders")
    for method in ("GetMetadata", "GetServerInfo"):
        cluster.script(method, *[Fault(bare=grpc.StatusCode.UNAVAILABLE)] * 100_000)
    async with raftmq.connect(cluster.addresses, lazy=True, retry=QUICK) as client, client.producer("orders") as late:
        assert not await client.ping()
        async with client.producer("orders", delivery_timeout_ms=1) as impatient:
            for send in (impatient.send("lost"), impatient.send_batch([NewRecord("lost")])):
                with pytest.raises(errors.RaftmqError, check=lambda error: error.outcome is raftmq.Outcome.NOT_APPLIED):
                    await send
            assert impatient.buffered_bytes == 0
        receipts = [await late.enqueue(text) for text in "ab"]
        for method in ("GetMetadata", "GetServerInfo"):
            cluster.forget_script(method)
        await asyncio.gather(*receipts)
        assert await client.ping(timeout_ms=LONG_MS)
    assert orders.values() == [b"a", b"b"]


async def test_lazy_producer_reports_a_missing_topic_when_it_opens(cluster, monkeypatch):
    monkeypatch.setattr("raftmq.client.producing.producer.CONFIRM_MS", LONG_MS)
    async with raftmq.connect(cluster.addresses, lazy=True) as client:
        with pytest.raises(errors.UnknownTopic):
            await client.producer("missing").__aenter__()


async def test_lazy_client_learns_of_the_other_nodes_from_its_first_call(cluster):
    cluster.create("t")
    async with raftmq.connect(cluster.addresses.split(",")[0], lazy=True, retry=QUICK) as client:
        await client.send_once("t", [NewRecord("a")], message_id="a")
        await until(lambda: client._metadata.image.nodes)
        await cluster.disconnect(1)
        assert await client.ping(timeout_ms=LONG_MS)


async def test_ping_does_not_wait_for_a_node_that_hangs(cluster, client):
    cluster.script("GetServerInfo", Fault(gate=asyncio.Event()))
    assert await client.ping(timeout_ms=3_600_000)


@both_clients
async def test_full_queue_fails_at_once_but_an_outage_is_retried(cluster, client, kind):
    await client.admin.create_topic("t", partitions=1, queue_groups={"g": QueueSettings(max_depth_records=1)})
    await client.exchanges.declare("all", "fanout")
    await client.exchanges.bind("all", topic="t")
    cluster.reject("t", errors.NotEnoughReplicas("one is missing"))

    async def program(client):
        async with block(client.producer("t", wait_if_full=False, delivery_timeout_ms=3_600_000)) as producer:
            await done(producer.send("fits"))
            options = {"wait_if_full": False, "timeout_ms": 3_600_000}
            for send in (
                lambda: producer.send("more"),
                lambda: client.send_once("t", [NewRecord("more")], message_id="m", **options),
                lambda: client.publish("all", "more", **options),
            ):
                with pytest.raises(errors.QueueFull, check=lambda error: error.outcome is raftmq.Outcome.NOT_APPLIED):
                    await done(send())

    await on_client(kind, cluster, program)
    assert cluster.topics["t"][0].values() == [b"fits"]


async def test_grpc_counts_as_running_while_a_client_is_open(client, monkeypatch):
    """Its threads are recognized by name. If a release renamed them, children would hang instead of raising."""
    monkeypatch.setattr(grpc_process, "STOP_POLLS", 1)
    assert await client.ping(timeout_ms=LONG_MS)
    for hidden in ("threading.enumerate", "pathlib.Path.glob"):  # Python's threads, and then those of gRPC's core
        with monkeypatch.context() as patch:
            patch.setattr(hidden, lambda *_: [])
            assert not grpc_process.wait_until_grpc_has_stopped()


PREFORKING_SERVER = """
import asyncio, os, raftmq

async def prepare():
    async with raftmq.connect() as client:
        await client.admin.create_topic("first", partitions=1)

asyncio.run(prepare())
with raftmq.blocking.connect() as setup, setup.producer("first") as kept:
    setup.sync.admin.create_topic("orders", partitions=1)
    kept.send("a"), kept.send("b")
shared = raftmq.blocking.connect(lazy=True).open()

for number in range(3):
    if not (child := os.fork()):
        with shared, shared.producer("orders") as producer:
            producer.send(str(number))
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
with shared, shared.producer("orders") as producer:
    producer.send("parent")
"""


async def test_forked_workers_can_connect_after_their_parent_has_created_topics(cluster):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTMQ_")}
    environment["RAFTMQ_BOOTSTRAP"] = cluster.addresses
    command = [sys.executable, "-W", "error", "-c", PREFORKING_SERVER]
    await asyncio.to_thread(subprocess.run, command, env=environment, check=True, timeout=240)
    assert cluster.topics["orders"][0].values() == [b"0", b"1", b"2", b"parent"]
