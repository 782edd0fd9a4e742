"""A quorum is lost and restored. The minority rejects writes, and never acknowledges one that it cannot commit."""

from __future__ import annotations

import socket

import aiohttp
import pytest
from grpc import aio

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.core.records.batch import make_batch
from raftmq.errors import DeadlineExceeded, Outcome, RaftmqError
from raftmq.v1 import broker_pb2, broker_pb2_grpc, types_pb2
from tests.integration.links import Links
from tests.integration.workload import TOPIC, UNKNOWN, Workload, until
from tests.statuses import error_of

pytestmark = pytest.mark.integration


async def test_produce_is_rejected_without_a_quorum_and_no_record_is_lost(cluster: LocalCluster) -> None:
    async with Workload(cluster) as load:
        await load.more()
        await load.stop()
        survivor = NodeId(await load.leader_of(0))
        for node in cluster.nodes:
            if node != survivor:
                await cluster.kill(node)
        rejections = [await _refused(cluster, survivor) for _ in range(3)]
        for error in rejections:
            assert error.reason in {"NOT_ENOUGH_REPLICAS", "NO_LEADER", "LEADERSHIP_LOST", "DEADLINE_EXCEEDED"}
        # Once the survivor knows that it is alone, nothing is taken in any more, and it says so.
        assert rejections[-1].outcome is Outcome.NOT_APPLIED, rejections
        await cluster.start_all()
        await cluster.wait_ready()
        await until(load.can_produce)
        await load.check_log()


async def _refused(cluster: LocalCluster, survivor: NodeId) -> RaftmqError:
    """Return the surviving node's error for a single produce request with a generous timeout."""
    async with aio.insecure_channel(str(cluster.config.node(survivor).client_address)) as channel:
        batch = make_batch([types_pb2.Record(value=UNKNOWN)])
        request = broker_pb2.ProduceRequest(topic=TOPIC, partition=0, batch=batch)
        with pytest.raises(aio.AioRpcError) as refused:
            await broker_pb2_grpc.BrokerStub(channel).Produce(request, timeout=90)
    return error_of(refused.value)


async def test_isolated_leader_steps_down_and_the_majority_keeps_accepting_writes(
    linked: tuple[LocalCluster, Links],
) -> None:
    cluster, links = linked
    async with Workload(cluster) as load:
        await load.more()
        isolated = await load.leader_of(0)
        links.isolate(isolated)

        async def stepped_down() -> bool:
            replicas = await load.client.cluster.list_replicas(isolated)
            return all(replica.role != "leader" for replica in replicas)

        await until(stepped_down)
        await load.more(1_000)
        links.heal()
        await load.more()
        await load.check()


async def test_produce_to_an_isolated_leader_fails_with_an_unknown_outcome(
    linked: tuple[LocalCluster, Links],
) -> None:
    cluster, links = linked
    async with Workload(cluster) as load:
        await load.more()
        await load.stop()
        error = await _error_from_isolated_leader(cluster, load, links)
        while error.outcome is Outcome.NOT_APPLIED:  # It had stepped down before it got the record.
            links.heal()
            error = await _error_from_isolated_leader(cluster, load, links)
        assert error.outcome is Outcome.UNKNOWN
        assert isinstance(error, DeadlineExceeded) or error.reason == "LEADERSHIP_LOST"
        links.heal()
        await load.check_log()


async def _error_from_isolated_leader(cluster: LocalCluster, load: Workload, links: Links) -> RaftmqError:
    isolated = NodeId(await load.leader_of(0))
    async with (
        raftmq.connect(str(cluster.config.node(isolated).client_address)) as client,
        client.producer(TOPIC, delivery_timeout_ms=3_000, idempotent=False) as producer,
    ):
        links.isolate(isolated)
        with pytest.raises(RaftmqError) as caught:
            await producer.send(UNKNOWN, partition=0)
    return caught.value


async def test_last_node_closes_its_ports_until_a_majority_is_back(cluster: LocalCluster) -> None:
    survivor = cluster.config.nodes[0]

    def accepts(port: int) -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex((survivor.host, port))

    async def all_ports_are(is_open: bool) -> bool:
        return all(accepts(port) == is_open for port in (survivor.kafka_port, survivor.amqp_port, survivor.sqs_port))

    for node in cluster.nodes[1:]:
        await cluster.kill(node)
    await until(lambda: all_ports_are(is_open=False))
    async with aiohttp.ClientSession(f"http://{survivor.host}:{survivor.http_port}") as http:
        assert "[-] clients" in await (await http.get("/readyz")).text()
        assert "raftmq_node_cut_off 1" in await (await http.get("/metrics")).text()
    async with raftmq.connect(cluster.bootstrap) as client:
        assert await client.cluster.list_replicas(survivor.id)
    await cluster.start_all()
    await until(lambda: all_ports_are(is_open=True))
