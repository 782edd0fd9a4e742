"""Single requests on real nodes, for each case in which raftmq once responded differently from Kafka.

The expected results are those of Kafka 4.4. ``tests/differential/test_kafka.py`` looks for further differences.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any
from uuid import UUID

import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.core.records.kafka_batch import SEQUENCES
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.differential.kafka_driver import RETRIED, error_codes, error_of
from tests.differential.kafka_records import NOW, Producer, read_records, visible_time, write_batch
from tests.differential.kafka_sequences import EPOCH_MS, Record
from tests.integration.workload import until, until_logged
from tests.support.integration.kafka import until_newest_version
from tests.support.kafka.connection import Connection, connect

pytestmark = pytest.mark.integration

TOPIC = "orders"
GROUP = "billing"
TIMEOUT_MS = 30_000
RECORD = Record(EPOCH_MS, b"key", b"value", [])


class Nodes:
    """A connection to each node. Node 1 leads the partitions of `TOPIC`."""

    def __init__(self, connections: dict[int, Connection]) -> None:
        self.connections = connections

    async def call(self, key: ApiKey, node: int = 1, *, unless: str = "", **fields: Any) -> Any:
        """Send a request until its error is neither one that clients retry, nor the one named `unless`."""
        while True:
            response = await self.connections[node].call(key, **fields)
            if RETRIED.isdisjoint(error_codes(response)) and error_of(response) != unless:
                return response
            await asyncio.sleep(0.02)

    async def create(self, *replicas: list[int], **configs: str) -> Any:
        """Create `TOPIC`, and wait until all nodes can serve it."""
        topic = {
            "name": TOPIC,
            "num_partitions": -1,
            "replication_factor": -1,
            "assignments": [{"partition_index": at, "broker_ids": ids} for at, ids in enumerate(replicas or [[1]])],
            "configs": [{"name": name.replace("_", "."), "value": value} for name, value in configs.items()],
        }
        (created,) = (await self.call(ApiKey.CREATE_TOPICS, topics=[topic], timeout_ms=TIMEOUT_MS)).topics
        for node in () if created.error_code else self.connections:
            await self.topic(node, unless="UNKNOWN_TOPIC_OR_PARTITION")
        return created

    async def topic(self, node: int = 1, unless: str = "") -> Any:
        wanted = {"topics": [{"name": TOPIC}], "allow_auto_topic_creation": False}
        return (await self.call(ApiKey.METADATA, node, unless=unless, **wanted)).topics[0]

    async def produce(self, batch: bytes) -> Any:
        """Send a batch once."""
        response = await self.connections[1].call(ApiKey.PRODUCE, **produce_request(batch))
        return response.responses[0].partition_responses[0]

    async def fetch(self, offset: int) -> Any:
        topics = [{"topic": TOPIC, "partitions": [{"fetch_offset": offset, "partition_max_bytes": 2**20}]}]
        return (await self.call(ApiKey.FETCH, max_bytes=2**20, topics=topics)).responses[0].partitions[0]

    async def coordinator(self) -> int:
        return int((await self.call(ApiKey.FIND_COORDINATOR, coordinator_keys=[GROUP])).coordinators[0].node_id)


def produce_request(batch: bytes, acks: int = -1, partitions: int = 1) -> dict[str, Any]:
    data = [{"index": index, "records": batch} for index in range(partitions)]
    return {"acks": acks, "timeout_ms": TIMEOUT_MS, "topic_data": [{"name": TOPIC, "partition_data": data}]}


def plain(*records: Record) -> bytes:
    return write_batch(records, "none", Producer(), -1, transactional=False)


@pytest.fixture
async def nodes(cluster: LocalCluster) -> AsyncIterator[Nodes]:
    await until_newest_version(cluster)
    async with AsyncExitStack() as stack:
        ports = {node.id: node.kafka_port for node in cluster.config.nodes}
        yield Nodes({at: await stack.enter_async_context(connect(f"127.0.0.1:{port}")) for at, port in ports.items()})


async def test_unknown_kafka_producer_retrying_in_order_is_accepted_across_a_sequence_wraparound(nodes: Nodes) -> None:
    await nodes.create()
    producer = Producer((await nodes.call(ApiKey.INIT_PRODUCER_ID)).producer_id, 0)

    async def send(sequence: int) -> int | str:
        found = await nodes.produce(write_batch([RECORD], "none", producer, sequence, transactional=False))
        return error_of(found) or found.base_offset

    first = SEQUENCES - 2
    second = SEQUENCES - 1
    retry = "NOT_ENOUGH_REPLICAS"
    assert [await send(sequence) for sequence in (second, first, second)] == [retry] * 3
    assert [await send(sequence) for sequence in (first, second, 0, 1)] == [0, 1, 2, 3]
    assert [await send(sequence) for sequence in (second, 0)] == [1, 2], "duplicates"
    assert await send(first - 1) == "OUT_OF_ORDER_SEQUENCE_NUMBER", "it was never stored, so it is no duplicate"


async def test_init_producer_id_succeeds_after_the_transactional_id_expired(nodes: Nodes) -> None:
    old = {"producer_id": (await nodes.call(ApiKey.INIT_PRODUCER_ID)).producer_id, "producer_epoch": 3}
    request = {"transactional_id": f"expired-{old['producer_id']}", "transaction_timeout_ms": 3_600_000}
    new = await nodes.call(ApiKey.INIT_PRODUCER_ID, **request, **old)
    assert (error_of(new), new.producer_epoch) == (None, 0)
    assert error_of(await nodes.call(ApiKey.INIT_PRODUCER_ID, **request, **old)) == "PRODUCER_FENCED"
    request["transaction_timeout_ms"] += 1
    assert error_of(await nodes.call(ApiKey.INIT_PRODUCER_ID, **request)) == "INVALID_TRANSACTION_TIMEOUT"


async def test_failed_produce_with_acks_0_closes_the_connection(nodes: Nodes) -> None:
    await nodes.create()
    for node in (1, 2):
        nodes.connections[node].send(ApiKey.PRODUCE, 12, **produce_request(plain(RECORD), acks=0))
    assert (await nodes.topic(1)).name == TOPIC, "the leader keeps the connection"
    with pytest.raises((EOFError, ConnectionError)):
        await nodes.topic(2)


async def test_kafka_request_may_exceed_the_grpc_message_size_limit(nodes: Nodes) -> None:
    request = produce_request(plain(RECORD._replace(value=bytes(10**6))), partitions=20)
    assert error_of(await nodes.call(ApiKey.PRODUCE, **request)) == "UNKNOWN_TOPIC_OR_PARTITION"


async def test_log_compaction_changes_neither_null_headers_nor_timestamps(nodes: Nodes) -> None:
    await nodes.create(cleanup_policy="compact", max_compaction_lag_ms="1", min_cleanable_dirty_ratio="0")
    kept = [Record(0, b"a", b"", []), Record(-1, b"b", b"", []), Record(5, b"c", b"", [("n", None), ("e", b"")])]
    for record in (*kept, RECORD, RECORD):
        assert not error_of(await nodes.produce(plain(record)))
    expected = [(at, (one.timestamp, 0, one.key, one.value, one.headers)) for at, one in enumerate(kept)]
    while 3 in dict(found := list(read_records(await nodes.fetch(0)))):
        assert found[:3] == expected
        await nodes.produce(plain(RECORD))
        await asyncio.sleep(0.1)
    assert found[:3] == expected
    assert error_of(await nodes.fetch(-1)) == "OFFSET_OUT_OF_RANGE"


async def test_produce_response_has_the_log_append_time(nodes: Nodes) -> None:
    await nodes.create(message_timestamp_type="LogAppendTime")
    assert visible_time((await nodes.produce(plain(RECORD))).log_append_time_ms) == NOW


async def test_kafka_offset_commit_can_rewind_and_committing_minus_one_deletes_the_offset(nodes: Nodes) -> None:
    await nodes.create([1], [1])
    node = await nodes.coordinator()

    async def commit(offset: int, **member: Any) -> tuple[str | None, int]:
        partitions = [{"committed_offset": offset}, {"partition_index": 9, "committed_offset": 1}]
        topics = [{"name": TOPIC, "partitions": partitions}]
        done = await nodes.call(ApiKey.OFFSET_COMMIT, node, group_id=GROUP, topics=topics, **member)
        groups = [{"group_id": GROUP, "topics": [{"name": TOPIC, "partition_indexes": [0]}]}]
        (found,) = (await nodes.call(ApiKey.OFFSET_FETCH, node, groups=groups)).groups[0].topics[0].partitions
        return error_of(done.topics[0].partitions[0]), found.committed_offset

    for offset in (-1, 90, 50, -1, 20):
        assert await commit(offset) == (None, offset)
    begun = await nodes.call(ApiKey.INIT_PRODUCER_ID, transactional_id=GROUP, transaction_timeout_ms=TIMEOUT_MS)
    producer = {"transactional_id": GROUP, "producer_id": begun.producer_id, "producer_epoch": begun.producer_epoch}
    other = [{"name": TOPIC, "partitions": [{"partition_index": 1, "committed_offset": 1}]}]
    assert not error_of(await nodes.call(ApiKey.TXN_OFFSET_COMMIT, node, group_id=GROUP, topics=other, **producer))
    assert await commit(7) == (None, 7), "a transaction in another partition makes no difference"
    await nodes.call(ApiKey.END_TXN, **producer, committed=False)
    join = {"session_timeout_ms": TIMEOUT_MS, "protocol_type": "connect", "protocols": [{"name": "sessioned"}]}
    joined = await nodes.call(ApiKey.JOIN_GROUP, node, group_id=GROUP, group_instance_id="worker", **join)
    member = {"member_id": joined.member_id, "generation_id": joined.generation_id}
    await nodes.call(ApiKey.SYNC_GROUP, node, group_id=GROUP, **member)
    assert await commit(-1) == ("UNKNOWN_MEMBER_ID", 7)
    assert await commit(-1, **member | {"generation_id": 99}) == ("ILLEGAL_GENERATION", 7)
    assert await commit(-1, **member) == (None, -1)
    listed = (await nodes.call(ApiKey.LIST_GROUPS, node, states_filter=["stable"])).groups
    described = (await nodes.call(ApiKey.DESCRIBE_GROUPS, node, groups=[GROUP])).groups
    assert [group.protocol_type for group in (*listed, *described)] == ["connect", "connect"]
    await nodes.call(ApiKey.LEAVE_GROUP, node, group_id=GROUP, members=[member])


async def test_kafka_consumer_heartbeat_accepts_a_subscription_to_more_than_100_topics(nodes: Nodes) -> None:
    node = await nodes.coordinator()
    member = {"group_id": GROUP, "member_id": "sink"}
    names = [f"table-{number}" for number in range(101)]
    joined = await nodes.call(ApiKey.CONSUMER_GROUP_HEARTBEAT, node, **member, subscribed_topic_names=names)
    assert error_of(joined) is None
    await nodes.call(ApiKey.CONSUMER_GROUP_HEARTBEAT, node, **member, member_epoch=-1)


async def test_kafka_create_topics_honours_manual_replica_assignments_and_delete_topics_accepts_ids(
    nodes: Nodes, cluster: LocalCluster
) -> None:
    for invalid in ([[1, 1]], [[1], [1, 2]], [[9]], [[-1]], [[]]):
        assert error_of(await nodes.create(*invalid)) == "INVALID_REPLICA_ASSIGNMENT"
    created = await nodes.create([3, 1], [2, 3], min_insync_replicas="1")
    await until_logged(cluster, 1, lambda log: "a topic with two replicas tolerates no node failure" in log)
    more = {"name": TOPIC, "count": 3, "assignments": [{"broker_ids": [1, 2]}]}
    assert not error_of(await nodes.call(ApiKey.CREATE_PARTITIONS, topics=[more], timeout_ms=TIMEOUT_MS))

    async def has_grown() -> bool:
        return len((await nodes.topic()).partitions) == 3

    await until(has_grown)
    assert [partition.replica_nodes for partition in (await nodes.topic()).partitions] == [[3, 1], [2, 3], [1, 2]]
    deletions = [{"topic_id": UUID(int=2**100)}, {"topic_id": created.topic_id}]
    unknown, deleted = (await nodes.call(ApiKey.DELETE_TOPICS, topics=deletions)).responses
    assert (error_of(unknown), error_of(deleted), deleted.name) == ("UNKNOWN_TOPIC_ID", None, TOPIC)


async def test_the_internal_topics_of_kafka_are_not_created_on_demand(nodes: Nodes) -> None:
    response = await nodes.connections[1].call(ApiKey.METADATA, topics=[{"name": "__consumer_offsets"}])
    assert response.topics[0].error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
