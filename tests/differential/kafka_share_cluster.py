"""Observes a share group with several members on three nodes, one of which crashes while records are in flight."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.differential.kafka_driver import POLL_S, RETRIED, error_codes
from tests.differential.kafka_records import read_records
from tests.differential.kafka_share_driver import GROUP_RESOURCE, new_member_id
from tests.support.kafka.batches import batch_of as records_of
from tests.support.kafka.connection import connect
from tests.support.kafka.share import ShareMember, partitions_of

TOPIC = "orders"
DEAD_LETTERS = "dlq.orders"
GROUP = "billing"
ACCEPT = 1
RELEASE = 2
REJECT = 3
CRASHING = 2
"""The only replica of partition 1 is on this node."""
CONFIGS = {
    "share.auto.offset.reset": "earliest",
    "share.delivery.count.limit": "2",
    "share.record.lock.duration.ms": "60000",
    "errors.deadletterqueue.topic.name": DEAD_LETTERS,
    "errors.deadletterqueue.copy.record.enable": "true",
}
NOT_YET = {*RETRIED, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID}


class Node:
    """Sends each request on a new connection, and repeats it until the node is ready for it."""

    def __init__(self, address: str) -> None:
        self.address = address

    async def call(self, key: ApiKey, version: int | None = None, also: tuple[int, ...] = (), **fields: Any) -> Any:
        while True:
            with suppress(OSError, EOFError):
                async with connect(self.address) as connection:
                    response = await connection.call(key, version, **fields)
                if NOT_YET.union(also).isdisjoint(error_codes(response)):
                    return response
            await asyncio.sleep(POLL_S)


async def observe_share_group(addresses: Mapping[int, str], cluster: Any) -> dict[str, Any]:
    """Return what the members and a reader of the dead letters see. `cluster` can kill and start its nodes."""
    nodes = {number: Node(address) for number, address in addresses.items()}
    await _prepare(nodes)
    members = list[ShareMember]()
    seen = dict[str, Any]()
    for count in range(1, 8):
        members.append(ShareMember(nodes[1], GROUP, TOPIC, new_member_id()))
        seen[f"{count} members"] = await _spread(nodes, members)
    member = members[0]
    member.partitions = [1]
    async with connect(addresses[CRASHING]) as member.kafka:
        seen["first"] = await _acquire(member, 5)
        seen["acknowledged"] = await member.acknowledge(0, ACCEPT, RELEASE, RELEASE, REJECT, partition=1)
        seen["second"] = await _acquire(member, 2)
        seen["exhausted"] = await member.acknowledge(2, RELEASE, partition=1)
        seen["dead letters"] = await _dead_letters(nodes[1], 2)
        await asyncio.sleep(2)  # both brokers store afterwards that the dead letters were copied
        await cluster.kill(CRASHING)
    await cluster.start(CRASHING)
    await _produce(nodes[CRASHING], 1)
    async with connect(addresses[CRASHING]) as member.kafka:
        member.session_epoch = 0
        seen["after the crash"] = await _acquire(member, 3)
    return seen


async def _prepare(nodes: Mapping[int, Node]) -> None:
    topics = [
        _topic(TOPIC, [1, 2, 3], {}),
        _topic(DEAD_LETTERS, [1], {"errors.deadletterqueue.group.enable": "true"}),
    ]
    not_registered = (ErrorCode.INVALID_REPLICA_ASSIGNMENT,)
    for topic in topics:
        created = await nodes[1].call(ApiKey.CREATE_TOPICS, also=not_registered, topics=[topic], timeout_ms=60_000)
        assert not any(error_codes(created)), created
    await _produce(nodes[CRASHING], 5)
    changes = [{"name": name, "value": value} for name, value in CONFIGS.items()]
    resources = [{"resource_type": GROUP_RESOURCE, "resource_name": GROUP, "configs": changes}]
    altered = await nodes[1].call(ApiKey.INCREMENTAL_ALTER_CONFIGS, resources=resources)
    assert not any(error_codes(altered)), altered


def _topic(name: str, leaders: list[int], configs: Mapping[str, str]) -> dict[str, Any]:
    return {
        "name": name,
        "num_partitions": -1,
        "replication_factor": -1,
        "assignments": [{"partition_index": at, "broker_ids": [node]} for at, node in enumerate(leaders)],
        "configs": [{"name": config, "value": value} for config, value in configs.items()],
    }


async def _produce(node: Node, count: int) -> None:
    for _ in range(count):
        data = [{"index": 1, "records": records_of(records=[(None, b"order", [])])}]
        await node.call(
            ApiKey.PRODUCE, 9, acks=-1, timeout_ms=60_000, topic_data=[{"name": TOPIC, "partition_data": data}]
        )


async def _spread(nodes: Mapping[int, Node], members: list[ShareMember]) -> tuple[list[int], list[int]]:
    """Send heartbeats until nothing changes. Return the partitions per member, and the members per partition."""
    before = None
    while True:
        (found,) = (await nodes[1].call(ApiKey.FIND_COORDINATOR, coordinator_keys=[GROUP])).coordinators
        async with connect(nodes[found.node_id].address) as coordinator:
            responses = [await member.heartbeat(coordinator) for member in members]
        for member, response in zip(members, responses, strict=True):
            member.member_epoch *= response.error_code != ErrorCode.UNKNOWN_MEMBER_ID
        shares = [sorted(member.partitions) for member in members]
        if all(shares) and shares == before and not any(error_codes(responses)):
            return sorted(map(len, shares)), sorted(Counter(at for share in shares for at in share).values())
        before = shares
        await asyncio.sleep(1.5)  # Kafka computes an assignment at most once a second


async def _acquire(member: ShareMember, count: int) -> list[tuple[int, int]]:
    """Return the offsets and delivery counts of `count` records, or of those that arrive well before locks expire."""
    found: list[tuple[int, int]] = []
    for _ in range(60):
        response = await member.request(ApiKey.SHARE_FETCH, max_records=10, batch_size=10, min_bytes=1, max_wait_ms=200)
        if any(error_codes(response)):  # the partition is still being loaded
            member.session_epoch = 0
        for run in (run for partition in partitions_of(response) for run in partition.acquired_records):
            found += [(offset, run.delivery_count) for offset in range(run.first_offset, run.last_offset + 1)]
        if len(found) >= count:
            break
        await asyncio.sleep(0.3)
    return sorted(found)


async def _dead_letters(node: Node, count: int) -> list[Any]:
    """Return Kafka's own headers of the dead letters."""
    topics = [{"topic": DEAD_LETTERS, "partitions": [{"partition": 0, "partition_max_bytes": 100_000}]}]
    while True:
        response = await node.call(ApiKey.FETCH, 12, replica_id=-1, max_bytes=100_000, topics=topics)
        stored = SimpleNamespace(records=response.responses[0].partitions[0].records, aborted_transactions=())
        if len(letters := list(read_records(stored))) >= count:
            return sorted(sorted(one for one in record[-1] if "__dlq" in str(one[0])) for _, record in letters)
        await asyncio.sleep(POLL_S)
