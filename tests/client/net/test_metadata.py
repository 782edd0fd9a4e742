"""Tests the client's metadata cache, which merges by versions and epochs and shares one refresh among its callers."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import grpc
import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client
from raftmq.client.admin.cluster import Cluster as ClusterApi
from raftmq.client.net.connection import ConnectionPool, NodeChannel, parse_addresses
from raftmq.client.net.router import ClusterImage, Leader, MetadataCache, Router
from raftmq.common import rpc_methods
from raftmq.common.tls.certificate_authority import Authority
from raftmq.common.tls.client import Credentials
from raftmq.errors import TlsFailed
from raftmq.v1 import broker_pb2, types_pb2
from tests.client.conftest import QUICK
from tests.common.tls.files import write_client
from tests.support.client.cluster import Cluster, Fault


def answer(
    version: int, *, leader: int, epoch: int, topic_id: int = 1, cluster: str = "c"
) -> broker_pb2.GetMetadataResponse:
    partition = broker_pb2.PartitionInfo(partition=0, group_id=1, leader_node_id=leader, leader_epoch=epoch)
    return broker_pb2.GetMetadataResponse(
        header=types_pb2.ResponseHeader(cluster_id=cluster),
        nodes=[broker_pb2.NodeInfo(node_id=version, host="h", port=1)],
        topics=[broker_pb2.TopicInfo(name="t", topic_id=topic_id, partitions=[partition])],
        metadata_version=version,
    )


def test_client_cache_takes_only_leaders_with_a_newer_epoch_from_an_outdated_metadata_response() -> None:
    image = ClusterImage()
    image.merge(answer(5, leader=1, epoch=3))
    image.merge(answer(4, leader=2, epoch=2))
    assert sorted(image.nodes) == [5]
    assert image.leader("t", 0) == Leader(1, 3)
    image.merge(answer(4, leader=2, epoch=4))
    assert sorted(image.nodes) == [5]
    assert image.leader("t", 0) == Leader(2, 4)


def test_client_metadata_cache_ignores_a_no_leader_update_with_the_same_leader_epoch() -> None:
    image = ClusterImage()
    image.merge(answer(1, leader=0, epoch=3))
    assert image.leader("t", 0) == Leader(None, 3)
    image.merge(answer(1, leader=2, epoch=3))
    image.merge(answer(1, leader=0, epoch=3))
    assert image.leader("t", 0) == Leader(2, 3)
    image.merge(answer(1, leader=0, epoch=4))
    assert image.leader("t", 0) == Leader(None, 4)


def test_client_metadata_cache_accepts_a_lower_leader_epoch_for_a_recreated_topic() -> None:
    image = ClusterImage()
    image.merge(answer(1, leader=1, epoch=9))
    image.merge(answer(2, leader=2, epoch=1, topic_id=2))
    assert image.leader("t", 0) == Leader(2, 1)


def test_metadata_from_another_cluster_is_rejected() -> None:
    image = ClusterImage()
    image.merge(answer(1, leader=1, epoch=1))
    with pytest.raises(errors.PreconditionFailed):
        image.merge(answer(2, leader=1, epoch=1, cluster="d"))


async def test_concurrent_callers_share_one_metadata_refresh(cluster: Cluster, client: Client) -> None:
    gate = asyncio.Event()
    before = cluster.count("GetMetadata")
    cluster.script("GetMetadata", Fault(gate=gate))
    waiting = [asyncio.ensure_future(client.cluster.nodes()) for _ in range(10)]
    await cluster.called("GetMetadata", before + 1)
    waiting[0].cancel()  # Who gives up does not take the answer from the others.
    gate.set()
    answers = await asyncio.gather(*waiting[1:])
    assert cluster.count("GetMetadata") == before + 1
    assert [node.node_id for node in answers[0]] == [1, 2]


async def test_failed_metadata_refresh_tries_the_next_node(cluster: Cluster, client: Client) -> None:
    cluster.script("GetMetadata", Fault(bare=grpc.StatusCode.UNAVAILABLE), Fault(refuse=errors.NotReady("starting")))
    cluster.script("GetMetadata", *[None] * 10)
    before = cluster.count("GetMetadata")
    with pytest.raises(errors.NotReady):
        await client.cluster.nodes()
    assert cluster.count("GetMetadata") == before + 2
    assert len(await client.cluster.nodes()) == 2


@pytest.mark.parametrize("failure", [None, errors.DeadlineExceeded("late"), errors.InternalError("a bug")])
async def test_producer_finds_a_topic_that_one_node_does_not_know_yet(
    cluster: Cluster, client: Client, failure: errors.RaftmqError | None
) -> None:
    """A second node may fail before the client asks one that knows the topic."""
    cluster.create("t")
    cluster.script("GetMetadata", None, Fault(refuse=failure))

    before = cluster.count("GetMetadata")
    cluster.edits["GetMetadata"] = lambda response: (
        cluster.count("GetMetadata") > before + 1 or response.ClearField("topics")
    )
    async with client.producer("t") as producer:
        await producer.send(b"a")


async def test_connect_skips_an_unreachable_bootstrap_address(cluster: Cluster) -> None:
    addresses = f"127.0.0.1:1,{cluster.addresses}"
    async with raftmq.connect(addresses, retry=QUICK) as client:
        assert client.cluster_id == cluster.call(rpc_methods.GET_METADATA).header.cluster_id


async def test_connect_raises_unavailable_if_no_bootstrap_address_answers() -> None:
    with pytest.raises(errors.Unavailable, match=r"127\.0\.0\.1:1") as caught:
        async with raftmq.connect("127.0.0.1:1", connect_timeout_ms=20, retry=QUICK):
            pass
    assert caught.value.outcome is errors.Outcome.NOT_APPLIED


async def test_address_map_rewrites_advertised_addresses(cluster: Cluster) -> None:
    real = dict(cluster.ports)
    asked: list[tuple[str, int]] = []
    cluster.create("t", leader=2)

    def address_map(host: str, port: int) -> tuple[str, int]:
        asked.append((host, port))
        return "127.0.0.1", real[port]

    bootstrap = f"127.0.0.1:{real[1]}"
    cluster.ports = {1: 1, 2: 2}  # What the nodes advertise leads nowhere.
    async with (
        raftmq.connect(bootstrap, retry=QUICK, address_map=address_map) as client,
        client.producer("t") as producer,
    ):
        await producer.send(b"a")
    assert ("127.0.0.1", 2) in asked
    assert cluster.count("Produce", 2) == 1


@pytest.mark.parametrize("text", ["", " , ", "host", "host:", ":1", "host:0", "host:65536", "host:x", "::1:9401"])
def test_connect_rejects_malformed_addresses(text: str) -> None:
    with pytest.raises(errors.InvalidArgument) as caught:
        raftmq.connect(text)
    assert caught.value.field == "addresses"


@pytest.mark.parametrize("client_id", ["a b", "\xe4", "x" * 129])
def test_connect_rejects_invalid_client_ids(client_id: str) -> None:
    with pytest.raises(errors.InvalidArgument) as caught:
        raftmq.connect("127.0.0.1:1", client_id=client_id)
    assert caught.value.field == "client_id"


async def test_produce_response_from_another_cluster_is_an_error(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    async with client.producer("t") as producer:
        await producer.send(b"a")
        cluster.edits["Produce"] = lambda response: setattr(response.header, "cluster_id", "another")
        with pytest.raises(errors.PreconditionFailed) as caught:
            await producer.send(b"b")
        assert caught.value.outcome is errors.Outcome.UNKNOWN


@pytest.mark.parametrize("order", ["{live},127.0.0.1:1", "127.0.0.1:1,{live}"])
async def test_tls_failure_is_reported_even_if_another_node_is_down(
    cluster: Cluster, tmp_path: Path, order: str
) -> None:
    bundle = write_client(tmp_path / "client.pem", Authority.create("tests"))
    addresses = parse_addresses(order.format(live=cluster.addresses))
    pool = ConnectionPool(open_channel=partial(NodeChannel, credentials=Credentials(bundle)))
    metadata = MetadataCache(pool, addresses)
    try:
        for call in (metadata.refresh, ClusterApi(Router(metadata, QUICK)).survey):
            with pytest.raises(TlsFailed):
                await call()
    finally:
        await metadata.close()
        await pool.close()
