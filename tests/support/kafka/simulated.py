"""A simulated node with a Kafka listener, which leads every partition."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from raftmq.client.admin.access_rules import AccessRule
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.principals import Caller
from raftmq.common.ids import GroupId, Offset
from raftmq.node.broker.security.authentication_policy import Admission
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.protocols.kafka import connection
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from tests.support.kafka.batches import batch_of
from tests.support.kafka.connection import Connection
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

USER = "ann"


@contextmanager
def one_node() -> Iterator[FrontEndCluster]:
    with front_end_cluster(nodes=1) as cluster:
        yield cluster


async def new_topic(cluster: FrontEndCluster, partitions: int, **settings: Any) -> str:
    name = f"topic-{cluster.sim.node_cores[0].controller.image.next_topic_id}"
    async with cluster.grpc() as client:
        await client.admin.create_topic(name, partitions=partitions, **settings)
    await asyncio.sleep(1)  # virtual time
    return name


def group_of(cluster: FrontEndCluster, topic: str, partition: int) -> GroupId:
    return cluster.sim.node_cores[0].controller.image.topics[topic].partitions[partition].group


async def delete_records(cluster: FrontEndCluster, topic: str, partition: int, before: int) -> None:
    """Delete records, and tell the simulator's invariants that this is intended."""
    cluster.sim.checker.histories.deleted_below[group_of(cluster, topic, partition)] = Offset(before)
    async with cluster.grpc() as client:
        await client.admin.delete_records(topic, {partition: before})


def batch(value: bytes, **producer: int) -> bytes:
    return batch_of(records=[(None, value, [])], **producer)


async def produce(
    kafka: Connection, topic: str, partition: int, records: bytes, transaction: str | None = None, acks: int = -1
) -> None:
    data = [{"name": topic, "partition_data": [{"index": partition, "records": records}]}]
    response = await kafka.call(
        ApiKey.PRODUCE, transactional_id=transaction, acks=acks, timeout_ms=5_000, topic_data=data
    )
    assert response.responses[0].partition_responses[0].error_code == 0


async def fetch_response(
    kafka: Connection,
    topic: str,
    offsets: dict[int, int],
    version: int | None = None,
    partition_max_bytes: int = 1 << 20,
    **fields: Any,
) -> Any:
    """Fetch partitions from `offsets`. By default there is no session and no wait."""
    partitions = [
        {"partition": index, "fetch_offset": offset, "partition_max_bytes": partition_max_bytes}
        for index, offset in offsets.items()
    ]
    topics = [{"topic": topic, "partitions": partitions}] if partitions else []
    return await kafka.call(ApiKey.FETCH, version, **{"min_bytes": 1, "max_bytes": 1 << 23, "topics": topics} | fields)


def by_partition(response: Any) -> dict[int, Any]:
    return {one.partition_index: one for topic in response.responses for one in topic.partitions}


async def fetch(kafka: Connection, topic: str, offsets: dict[int, int], **fields: Any) -> dict[int, Any]:
    return by_partition(await fetch_response(kafka, topic, offsets, **fields))


def now() -> float:
    return asyncio.get_running_loop().time()


async def allow(cluster: FrontEndCluster, topic: str, operation: str) -> list[AccessRule]:
    """Let `USER` do `operation` with a topic, and return the new rules."""
    rules = [AccessRule(USER, "topic", topic, (operation,), ())]
    async with cluster.grpc() as client:
        await client.admin.add_rules(rules)
    return rules


def enforce_acls(cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Enforce the cluster's ACL rules until the test ends. New Kafka connections belong to `USER`, and gRPC clients
    may still do anything.
    """
    core = cluster.sim.node_cores[0]
    authorizer = Authorizer(Permissions(["admin"], lambda: core.controller.image.rules))
    monkeypatch.setattr(core.dispatcher, "_admission", Admission(authorizer))
    monkeypatch.setattr(core.dispatcher, "authorizer", authorizer)
    check = core.dispatcher.check
    monkeypatch.setattr(core.dispatcher, "check", lambda *call: check(*call) if call[-1].name else None)
    monkeypatch.setattr(connection, "KafkaSession", lambda *known: KafkaSession(*known[:3], Caller.user(USER)))
