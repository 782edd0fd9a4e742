"""Kafka's admin requests for quotas and reassignments, on simulated nodes."""

import asyncio

import pytest

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.support.protocols.simulated import NODES, front_end_cluster

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster():
    with front_end_cluster() as cluster:
        yield cluster


async def alter_quota(kafka, name, *, entity_type="client-id", validate_only=False, **rates):
    ops = [{"key": key, "value": rate or 0, "remove": rate is None} for key, rate in rates.items()]
    entry = {"entity": [{"entity_type": entity_type, "entity_name": name}], "ops": ops}
    return (await kafka.call(ApiKey.ALTER_CLIENT_QUOTAS, entries=[entry], validate_only=validate_only)).entries[0]


async def quotas(kafka, *components):
    response = await kafka.call(ApiKey.DESCRIBE_CLIENT_QUOTAS, components=components)
    return {entry.entity[0].entity_name: {one.key: one.value for one in entry.values} for entry in response.entries}


def test_alter_client_quotas_changes_single_rates_through_any_node(cluster):
    async def scenario():
        async with cluster.kafka_requests(1) as one, cluster.kafka_requests(2) as two:
            await alter_quota(one, "loader", producer_byte_rate=1_000_000)
            await alter_quota(two, "loader", consumer_byte_rate=2_000_000)
            await alter_quota(one, None, consumer_byte_rate=3_000_000)
            await alter_quota(one, "other", validate_only=True, consumer_byte_rate=5)
            default = {None: {"consumer_byte_rate": 3e6}}
            assert await quotas(two) == {"loader": {"producer_byte_rate": 1e6, "consumer_byte_rate": 2e6}, **default}
            assert await quotas(two, {"entity_type": "client-id", "match_type": 1}) == default
            assert await quotas(two, {"entity_type": "ip", "match_type": 2}) == {}
            for name in ("loader", None, "never-set"):
                assert not (await alter_quota(two, name, producer_byte_rate=None, consumer_byte_rate=None)).error_code
            assert [dict(core.controller.image.quotas) for core in cluster.sim.node_cores].count({}) >= 1

    cluster.run(scenario())


@pytest.mark.parametrize(
    "arguments",
    [
        {"request_percentage": 50},
        {"producer_byte_rate": float("nan")},
        {"producer_byte_rate": 0.5},
        {"producer_byte_rate": 1, "entity_type": "ip"},
    ],
)
def test_alter_client_quotas_rejects_unsupported_quota_types_and_invalid_rates(cluster, arguments):
    async def scenario():
        async with cluster.kafka_requests(1) as kafka:
            result = await alter_quota(kafka, "rejected", **arguments)
            assert (result.error_code, "must" in result.error_message) == (ErrorCode.INVALID_REQUEST, True)
            assert "rejected" not in await quotas(kafka)

    cluster.run(scenario())


def test_kafka_describe_acls_returns_security_disabled_if_acls_are_not_enforced(cluster):
    async def scenario():
        async with cluster.kafka_requests(1) as kafka:
            assert (await kafka.call(ApiKey.DESCRIBE_ACLS)).error_code == ErrorCode.SECURITY_DISABLED

    cluster.run(scenario())


async def reassign(kafka, topic, replicas, **fields):
    topics = [{"name": topic, "partitions": [{"partition_index": 0, "replicas": replicas}]}]
    response = await kafka.call(ApiKey.ALTER_PARTITION_REASSIGNMENTS, topics=topics, **fields)
    return response.responses[0].partitions[0].error_code


async def reassignments(kafka):
    response = await kafka.call(ApiKey.LIST_PARTITION_REASSIGNMENTS)
    return [(one.removing_replicas, one.adding_replicas) for topic in response.topics for one in topic.partitions]


async def create(kafka, name, replicas):
    assignments = [{"partition_index": 0, "broker_ids": replicas}]
    topic = {"name": name, "num_partitions": -1, "replication_factor": -1, "assignments": assignments}
    assert not (await kafka.call(ApiKey.CREATE_TOPICS, topics=[topic], timeout_ms=10_000)).topics[0].error_code


async def replicas_when_done(kafka, name):
    while await reassignments(kafka):  # noqa: ASYNC110  the time is virtual
        await asyncio.sleep(0.1)
    return sorted((await kafka.call(ApiKey.METADATA, topics=[{"name": name}])).topics[0].partitions[0].replica_nodes)


def test_kafka_partition_reassignment_moves_a_replica_and_rejects_invalid_replica_lists(cluster):
    async def scenario():
        async with cluster.kafka_requests(1) as kafka:
            await create(kafka, "moved", [1, 2])
            for replicas, code in (
                ([2, 1], ErrorCode.NONE),
                (None, ErrorCode.NO_REASSIGNMENT_IN_PROGRESS),
                ([1, 1], ErrorCode.INVALID_REPLICA_ASSIGNMENT),
                ([1, -2], ErrorCode.INVALID_REPLICA_ASSIGNMENT),
                ([1, 9], ErrorCode.INVALID_REPLICA_ASSIGNMENT),
                ([3, 9], ErrorCode.INVALID_REPLICA_ASSIGNMENT),
            ):
                assert await reassign(kafka, "moved", replicas) == code, replicas
            assert await reassign(kafka, "missing", [1, 2]) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            assert await reassign(kafka, "moved", [1, 3]) == ErrorCode.NONE
            assert await reassignments(kafka) == [([2], [3])]
            assert await reassign(kafka, "moved", [3, 1]) == ErrorCode.NONE
            assert await replicas_when_done(kafka, "moved") == [1, 3]

    cluster.run(scenario())


def test_a_reassignment_changes_the_replication_factor_unless_that_is_forbidden(cluster):
    async def scenario():
        async with cluster.kafka_requests(1) as kafka:
            await create(kafka, "resized", [1])
            code = await reassign(kafka, "resized", list(NODES), allow_replication_factor_change=False)
            assert code == ErrorCode.INVALID_REPLICATION_FACTOR
            for replicas in (list(NODES), [2], [1, 3]):
                assert await reassign(kafka, "resized", replicas) == ErrorCode.NONE
                assert await replicas_when_done(kafka, "resized") == replicas

    cluster.run(scenario())


def test_a_reassignment_can_be_cancelled(cluster):
    async def scenario():
        async with cluster.kafka_requests(1) as kafka:
            await create(kafka, "kept", [1, 2])
            assert await reassign(kafka, "kept", [1, 3]) == ErrorCode.NONE
            assert await reassign(kafka, "kept", None) == ErrorCode.NONE
            assert await replicas_when_done(kafka, "kept") == [1, 2]

    cluster.run(scenario())


def test_alter_client_quotas_can_remove_but_not_set_a_quota_for_a_certificate_subject(cluster):
    async def scenario():
        async with cluster.kafka_requests(1) as kafka:
            for rate, code in ((1_000, ErrorCode.INVALID_REQUEST), (None, ErrorCode.NONE)):
                result = await alter_quota(kafka, "CN=billing,O=x", entity_type="user", producer_byte_rate=rate)
                assert result.error_code == code

    cluster.run(scenario())
