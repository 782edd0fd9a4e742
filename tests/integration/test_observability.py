"""The metrics, health checks and logs of real nodes."""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from grpc import aio
from grpc_health.v1 import health_pb2, health_pb2_grpc

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common import rpc_methods
from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig, dump
from raftmq.config.models import NodeEntry
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.errors import OverflowDropped, QueueFull, QuotaExceeded, RaftmqError
from raftmq.server.observe.metrics import CATALOGUE
from raftmq.settings import OverflowPolicy
from raftmq.v1 import broker_pb2, broker_pb2_grpc, types_pb2
from tests.integration.clusters import free_ports
from tests.integration.workload import TOPIC, Workload, until
from tests.server.observe.asking import page
from tests.support.integration.observe import CLOCK, Samples, over_all, scrape, total

pytestmark = [pytest.mark.integration, pytest.mark.new_nodes]

RECORDS = 500


async def test_metrics_match_produced_records_cluster_state_and_group_lag(cluster: LocalCluster) -> None:
    assert await over_all(cluster, "raftmq_produced_records_total") == 0
    async with Workload(cluster) as load:
        await load.more(RECORDS)
        await load.check()  # reads all of it back
        acknowledged = len(load.acked)
    scrapes = [await scrape(cluster, node) for node in cluster.nodes]
    assert sum(total(scrape, "raftmq_produced_records_total", topic=TOPIC) for scrape in scrapes) == acknowledged
    assert sum(total(scrape, "raftmq_fetched_records_total", topic=TOPIC) for scrape in scrapes) >= acknowledged
    batches = sum(total(scrape, "raftmq_produced_batches_total") for scrape in scrapes)
    assert sum(total(scrape, "raftmq_produce_latency_seconds_count", stage="sync") for scrape in scrapes) == batches
    ends = [total(scrape, "raftmq_partition_high_watermark_offset", topic=TOPIC) for scrape in scrapes]
    assert sum(ends) == acknowledged
    for one in scrapes:
        assert total(one, "raftmq_storage_sync_seconds_count") > 0
        assert total(one, "raftmq_link_up") == 4
        assert total(one, "raftmq_replicas") == 4
        assert total(one, "raftmq_cluster_nodes", state="live") == 3
        assert total(one, "raftmq_cluster_version") >= 2
        assert total(one, "raftmq_cluster_version_newest") == CLUSTER_VERSION
        assert total(one, "raftmq_node_boot_count") == 1
        assert total(one, "raftmq_storage_size_bytes") > acknowledged
        assert total(one, "process_resident_memory_bytes") > 10_000_000
        assert total(one, "raftmq_partitions_under_replicated") == 0
    assert sum(total(scrape, "raftmq_controller_leader") for scrape in scrapes) == 1
    await check_group_lag_metrics(cluster)


async def check_group_lag_metrics(cluster: LocalCluster) -> None:
    """Lag is reported in records and seconds, as in ``describe``. Only a group's coordinator reports it."""
    committed = {f"team-{number}": number % 6 for number in range(24)}
    lags = {name: 5 - offset for name, offset in committed.items()}
    scrapes: list[Samples] = []

    async def every_node_tells() -> bool:
        scrapes[:] = [await scrape(cluster, node) for node in cluster.nodes]
        records = [samples_by_group(one, "raftmq_group_lag_records") for one in scrapes]
        return all(records) and sorted(chain(*(record.items() for record in records))) == sorted(lags.items())

    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("read", partitions=1, replication_factor=3)
        async with client.producer("read") as producer:
            appended_ms = [(await producer.send(b"x")).timestamp_ms for _ in range(5)]
        began_ms = CLOCK.wall_ms()
        commits = [client.groups.commit_offsets(name, {("read", 0): offset}) for name, offset in committed.items()]
        await asyncio.gather(*commits)
        await until(every_node_tells)
        described = [await client.groups.describe(name) for name in committed]
    assert {one.group: one.partitions[0].lag for one in described} == lags
    seconds = {name: lag for one in scrapes for name, lag in samples_by_group(one, "raftmq_group_lag_seconds").items()}
    now_ms = CLOCK.wall_ms()
    for one in described:
        offset = committed[one.group]
        for lag_ms in (round(1000 * seconds[one.group]), one.partitions[0].lag_ms):
            assert lag_ms is not None
            if offset == len(appended_ms):
                assert lag_ms == 0
            else:  # from the first unread record to a moment since the first commit
                assert began_ms <= appended_ms[offset] + lag_ms <= now_ms


def samples_by_group(samples: Samples, name: str) -> dict[str, float]:
    """The series of a name by their group."""
    return {dict(labels)["group"]: value for (each, labels), value in samples.items() if each == name}


async def test_exposed_metrics_match_the_metric_catalogue(
    cluster: LocalCluster,
) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("prices", partitions=1, cleanup_policy="compact", min_dirty_percent=0)
        async with client.producer("prices") as producer:
            for _ in range(2):
                await producer.send(b"1", b"compacted until the end of this test")
    async with Workload(cluster) as load:
        await load.more()
        await load.check()
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.exchanges.declare("events", "fanout")
        await client.exchanges.bind("events", topic=TOPIC)
        assert (await client.publish("events", b"counted")).routed
        await client.groups.reset("billing", TOPIC, "earliest")

        async def is_told_late() -> bool:
            metric_names = {name for node in cluster.nodes for name, _ in await scrape(cluster, node)}
            return {"raftmq_group_lag_seconds", "raftmq_partition_compacted_bytes"} <= metric_names

        await until(is_told_late)
        async with client.queue(TOPIC, "workers") as worker:
            message = await worker.get(60_000)
            assert message is not None
            await message.ack()
        await exceed_limits(client, cluster)
    seen = {name for node in cluster.nodes for name, _ in await scrape(cluster, node)}
    families = {re.sub(r"_(bucket|sum|count)$", "", name) for name in seen if name != "raftmq_node_boot_count"}
    elsewhere = {one.name for one in CATALOGUE if "_certificate_" in one.name}  # These need TLS.
    elsewhere |= {"raftmq_mirror_lag", "raftmq_mirror_report_age_seconds"}  # These need a mirrored topic.
    elsewhere |= {"raftmq_mirror_differences"}
    elsewhere |= {one.name for one in CATALOGUE if one.name.startswith("raftmq_tier_")}  # See test_tiered_storage.
    waiting = {"raftmq_queue_stuck", "raftmq_queue_oldest_age_seconds"}  # These need a backlog at a sample.
    families = families - waiting
    elsewhere = elsewhere | waiting
    known = {metric.name for metric in CATALOGUE} - {"raftmq_node_boot_count"} - elsewhere
    own = {name for name in families if name.startswith("raftmq_")}
    assert own == known
    assert {name.split("_")[0] for name in families - own} == {"process", "python"}


async def exceed_limits(client: raftmq.Client, cluster: LocalCluster) -> None:
    """Exceed a depth limit and a quota in each way that has a metric."""
    full: dict[OverflowPolicy, type[RaftmqError]] = {"reject": QueueFull, "sample": OverflowDropped}
    for policy, error in full.items():
        await client.admin.create_topic(
            policy, partitions=1, replication_factor=3, max_depth_records=1, overflow=policy, sample_one_in=1000
        )
        await until(partial(_refused, client, policy, error))
    async with raftmq.connect(cluster.bootstrap, client_id="greedy") as greedy:
        await client.admin.set_quota("greedy", produce_bytes_per_s=30_000, fetch_bytes_per_s=1)
        await until(partial(_refused, greedy, TOPIC, QuotaExceeded))
        broker: Any = broker_pb2_grpc.BrokerStub(greedy._router.metadata.channels()[0]._acquire_link().channel)
        stream = broker.Subscribe(metadata=(("raftmq-client-id", "greedy"),))
        wanted = broker_pb2.Subscription(topic=TOPIC, partition=0, offset=0)
        await stream.write(broker_pb2.SubscribeRequest(subscription=wanted, records=1_000))
        assert (await stream.read()).batches

        async def is_held_back() -> bool:
            return await over_all(cluster, "raftmq_quota_delayed_total", quota="fetch_bytes_per_s") > 0

        await until(is_held_back)
        stream.cancel()


async def _refused(client: raftmq.Client, topic: str, error: type[RaftmqError]) -> bool:
    """One more request is rejected as exceeding the limit."""
    node = client._router.metadata.channels()[0]
    try:
        await node.call(rpc_methods.PRODUCE, _one_record(topic), timeout_ms=60_000)
    except error:
        return True
    except QueueFull:
        return False  # nothing is dropped before the leader knows who reads the topic
    return False


def _one_record(topic: str) -> broker_pb2.ProduceRequest:
    """Return a request that is larger than one second of the quota."""
    return broker_pb2.ProduceRequest(topic=topic, partition=0, records=[types_pb2.Record(value=b"x" * 20_000)])


async def test_killed_node_shows_in_the_metrics_of_its_peers(cluster: LocalCluster) -> None:
    async with Workload(cluster) as load:
        await load.more()
        victim = NodeId(await load.leader_of(0))
        left = [node for node in cluster.nodes if node != victim]
        before = {node: await scrape(cluster, node) for node in left}
        await cluster.kill(victim)
        await load.more()

        async def seen() -> bool:
            now = [await scrape(cluster, node) for node in left]
            won = sum(total(one, "raftmq_elections_won_total") for one in now)
            return (
                won > sum(total(before[node], "raftmq_elections_won_total") for node in left)
                and sum(total(one, "raftmq_partitions_under_replicated") for one in now) == 4
                and all(total(one, "raftmq_link_up", peer=str(victim)) == 0 for one in now)
                and all(total(one, "raftmq_cluster_nodes", state="fenced") == 1 for one in now)
            )

        await until(seen)
        await cluster.start(victim)
        await cluster.wait_ready()

        async def well() -> bool:
            return await over_all(cluster, "raftmq_partitions_under_replicated") == 0

        await until(well)
        assert total(await scrape(cluster, victim), "raftmq_node_boot_count") == 2
        await load.check()


# -- health --------------------------------------------------------------------------------------------------------


async def test_stopping_node_reports_not_ready_before_it_exits(cluster: LocalCluster) -> None:
    node = cluster.config.node(NodeId(1))
    port = node.entry.http_port
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic(TOPIC, partitions=1, replication_factor=3)
    assert await page(port, "/healthz") == (200, "[+] process: runs\nok\n")
    status, text = await page(port, "/readyz")
    assert (status, text.splitlines()[-1]) == (200, "ok")
    async with aio.insecure_channel(str(node.client_bind)) as channel:
        watched = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest(service="raftmq.v1.Broker"))
        assert (await watched.read()).status == health_pb2.HealthCheckResponse.SERVING
        # The node waits a while for this in-flight call.
        fetch = broker_pb2_grpc.BrokerStub(channel).Fetch(
            broker_pb2.FetchRequest(topic=TOPIC, partition=0, offset=0, max_wait=Duration(seconds=30))
        )
        await until(lambda: _waits_for_records(cluster))
        pid = cluster.pid(NodeId(1))
        assert pid is not None
        os.kill(pid, signal.SIGTERM)
        assert (await watched.read()).status == health_pb2.HealthCheckResponse.NOT_SERVING
        status, text = await page(port, "/readyz")
        assert status == 503
        assert "[-] clients: the node is stopping\n" in text
        assert (await page(port, "/healthz"))[0] == 200
        fetch.cancel()
    assert await cluster.stop(NodeId(1))
    with pytest.raises(ConnectionRefusedError):
        await page(port, "/readyz")


async def _waits_for_records(cluster: LocalCluster) -> bool:
    """Return whether every node knows the partition's leader, so that the fetch has reached it."""
    return await over_all(cluster, "raftmq_cluster_partitions_leaderless") == 0


async def test_node_without_a_quorum_is_live_but_not_ready(cluster: LocalCluster) -> None:
    port = cluster.config.node(NodeId(1)).entry.http_port
    for node in (NodeId(2), NodeId(3)):
        await cluster.kill(node)

    async def alone() -> bool:
        status, text = await page(port, "/readyz")
        return status == 503 and "[-] controller: no leader is known\n" in text

    await until(alone)
    assert (await page(port, "/healthz"))[0] == 200
    await cluster.start_all()

    async def ready() -> bool:
        return (await page(port, "/readyz"))[0] == 200

    await until(ready)


async def test_readyz_names_the_unreachable_peer_during_cluster_bootstrap(
    tmp_path: Path, cluster: LocalCluster
) -> None:
    entry = cluster.config.node(NodeId(1)).entry
    client, peer, http = free_ports(3)
    fresh = entry.model_copy(
        update={
            "client_port": client,
            "peer_port": peer,
            "http_port": http,
            "kafka_port": None,
            "amqp_port": None,
            "sqs_port": None,
            "data": tmp_path / "fresh" / "n1",
        }
    )
    down = cluster.config.node(NodeId(2)).entry.model_copy(update={"peer_port": free_ports(1)[0]})
    lonely = LocalCluster(ClusterConfig(cluster="lonely", nodes=(fresh, down)))
    await lonely.start(NodeId(1))
    try:

        async def waits() -> bool:
            try:
                status, text = await page(http, "/readyz")
            except ConnectionRefusedError:
                return False
            return status == 503 and "[-] cluster: not in a cluster yet: node 2 does not answer yet" in text

        await until(waits)
        assert await page(http, "/healthz") == (200, "[+] process: runs\nok\n")
        assert "raftmq_node_ready 0.0\n" in (await page(http, "/metrics"))[1]
    finally:
        await lonely.kill(NodeId(1))


# -- logs ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def full_pipe() -> Iterator[tuple[int, int]]:
    """Yield the read and write ends of a full pipe."""
    reader, writer = os.pipe()
    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4096)
    os.set_blocking(writer, False)
    try:
        while True:
            os.write(writer, b"." * 1024)
    except BlockingIOError:
        os.set_blocking(writer, True)
    yield reader, writer
    os.close(reader)
    os.close(writer)


@pytest.mark.parametrize("reader_comes_back", [False, True])
async def test_node_serves_and_stops_cleanly_while_its_log_output_is_blocked(
    tmp_path: Path, full_pipe: tuple[int, int], reader_comes_back: bool
) -> None:
    client_port, peer_port, http_port = free_ports(3)
    entry = NodeEntry(
        id=1, client_port=client_port, peer_port=peer_port, http_port=http_port, data=tmp_path / "n1"
    )  # fmt: skip
    file = tmp_path / "cluster.yml"
    file.write_text(dump(ClusterConfig(cluster="one", nodes=(entry,))))
    reader, writer = full_pipe
    node = subprocess.Popen(  # noqa: ASYNC220  done in a millisecond
        [sys.executable, "-m", "raftmq", "serve", "--node", "1", "--config", str(file)], stdout=writer, stderr=writer
    )
    try:
        async with raftmq.connect(f"127.0.0.1:{client_port}", connect_timeout_ms=60_000) as client:
            await client.admin.create_topic(TOPIC, partitions=3, replication_factor=1)
            async with client.producer(TOPIC) as producer:
                receipts = [await producer.send(b"x", partition=number % 3) for number in range(30)]
        assert {receipt.offset for receipt in receipts} == set(range(10))
        assert (await page(http_port, "/readyz"))[0] == 200
        if reader_comes_back:
            output = b""
            while b"event='serving clients'" not in output:
                output += os.read(reader, 65536)
            assert b"event='starting'" in output
        node.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(node.wait) == 0
    finally:
        node.kill()
        node.wait()
