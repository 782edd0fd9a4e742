"""Every request of Kafka's protocol, in its oldest convenient version."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterator, Mapping
from typing import Any

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import reader, writer
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.protocols.kafka.wire.message_schemas import APIS
from tests.support.kafka.batches import batch_of

TIMEOUT_MS = 60_000
RETRIABLE = {
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.LEADER_NOT_AVAILABLE,
    ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.NOT_COORDINATOR,
    ErrorCode.CONCURRENT_TRANSACTIONS,
}
TOPIC = "kafka"
PARTITIONS = (0, 1, 2)


def _error_codes(message: Any) -> Iterator[int]:
    """Yield the error codes at all levels of a response."""
    if isinstance(message, list):
        for item in message:
            yield from _error_codes(item)
    for name, value in getattr(message, "__dict__", {}).items():
        yield from [value] if name.endswith("error_code") else _error_codes(value)


class Caller:
    """Sends a request to each node in turn, until one answers it without an error that asks for another node."""

    def __init__(self, ports: list[int]) -> None:
        self._ports = ports
        self.used: set[int] = set()

    async def __call__(self, key: ApiKey, version: int, /, expected: int = 0, **fields: Any) -> Any:
        self.used.add(key)
        async with asyncio.timeout(TIMEOUT_MS / 1000):
            while True:
                for port in self._ports:
                    response = await _request(port, key, version, {"timeout_ms": TIMEOUT_MS} | fields)
                    errors = set(_error_codes(response)) - {0}
                    if not errors & RETRIABLE:
                        assert errors == {expected} - {0}, (key.name, response)
                        return response
                await asyncio.sleep(0.05)


async def _request(port: int, key: ApiKey, version: int, fields: Mapping[str, Any]) -> Any:
    flexible = APIS[key].is_flexible(version)
    parts = [struct.pack(">hhih", key, version, 1, 0), b"\0" * flexible]
    writer(APIS[key].fields[0], version, flexible=flexible)(fields, parts)
    request = b"".join(parts)
    incoming, outgoing = await asyncio.open_connection("127.0.0.1", port)
    try:
        outgoing.write(struct.pack(">i", len(request)) + request)
        response = await incoming.readexactly(int.from_bytes(await incoming.readexactly(4), "big"))
    finally:
        outgoing.close()
        await outgoing.wait_closed()
    return reader(APIS[key].fields[1], version, flexible=flexible)(response, 4 + flexible)[0]


async def walk(ports: list[int]) -> set[int]:
    call = Caller(ports)
    await _topics(call)
    await _cluster(call)
    for partition in PARTITIONS:
        await _partition(call, partition)
    for number in range(4):
        await _classic_group(call, f"classic-{number}")
        await _consumer_group(call, f"consumer-{number}")
        await _share_group(call, f"share-{number}")
        await _transaction(call, f"transaction-{number}")
    await call(ApiKey.DELETE_TOPICS, 1, topic_names=[TOPIC])
    return call.used


async def _cluster(call: Caller) -> None:
    await call(ApiKey.DESCRIBE_ACLS, 1, ErrorCode.SECURITY_DISABLED)
    await call(ApiKey.CREATE_ACLS, 1, ErrorCode.SECURITY_DISABLED, creations=[{}])
    await call(ApiKey.DELETE_ACLS, 1, ErrorCode.SECURITY_DISABLED, filters=[{}])
    entity = {"entity_type": "user", "entity_name": "loader"}
    rate = {"key": "producer_byte_rate", "value": 1e9}
    await call(ApiKey.ALTER_CLIENT_QUOTAS, 0, entries=[{"entity": [entity], "ops": [rate]}])
    assert (await call(ApiKey.DESCRIBE_CLIENT_QUOTAS, 0)).entries
    credential = {"name": "loader", "mechanism": 2, "iterations": 4096, "salt": bytes(16), "salted_password": bytes(64)}
    await call(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, 0, upsertions=[credential])
    await call(ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, 0, users=[{"name": "loader"}])
    unchanged = {"name": TOPIC, "partitions": [{"partition_index": 0, "replicas": [1, 2, 3]}]}
    await call(ApiKey.ALTER_PARTITION_REASSIGNMENTS, 0, topics=[unchanged])
    await call(ApiKey.LIST_PARTITION_REASSIGNMENTS, 0)


async def _topics(call: Caller) -> None:
    await call(ApiKey.API_VERSIONS, 0)
    await call(ApiKey.SASL_HANDSHAKE, 1, mechanism="SCRAM-SHA-256")
    await call(ApiKey.SASL_AUTHENTICATE, 0, ErrorCode.ILLEGAL_SASL_STATE)  # on a connection without a handshake
    assert len((await call(ApiKey.DESCRIBE_CLUSTER, 0)).brokers) == 2
    await call(ApiKey.CREATE_TOPICS, 4, topics=[{"name": TOPIC, "num_partitions": 2, "replication_factor": 3}])
    await call(ApiKey.CREATE_PARTITIONS, 0, topics=[{"name": TOPIC, "count": len(PARTITIONS)}])
    await call(ApiKey.METADATA, 4, topics=[{"name": TOPIC}, {"name": "created-on-first-use"}])
    resource = {"resource_type": 2, "resource_name": TOPIC, "configs": [{"name": "retention.ms", "value": "3600000"}]}
    await call(ApiKey.ALTER_CONFIGS, 0, resources=[resource])
    await call(ApiKey.INCREMENTAL_ALTER_CONFIGS, 0, resources=[resource])
    await call(ApiKey.DESCRIBE_CONFIGS, 1, resources=[resource])
    await call(ApiKey.DESCRIBE_LOG_DIRS, 1)


async def _partition(call: Caller, partition: int) -> None:
    index = {"index": partition, "partition": partition, "partition_index": partition}

    def topics(**fields: Any) -> list[dict[str, Any]]:
        """The requests have different names for a topic and its partitions; each takes the ones that it knows."""
        partitions = [index | fields]
        return [{"name": TOPIC, "topic": TOPIC, "partitions": partitions, "partition_data": partitions}]

    await call(ApiKey.PRODUCE, 3, acks=-1, topic_data=topics(records=batch_of()))
    fetched = await call(ApiKey.FETCH, 4, replica_id=-1, max_bytes=2**20, topics=topics(partition_max_bytes=2**20))
    assert fetched.responses[0].partitions[0].records
    await call(ApiKey.LIST_OFFSETS, 1, replica_id=-1, topics=topics(timestamp=-1))
    await call(ApiKey.OFFSET_FOR_LEADER_EPOCH, 2, topics=topics(leader_epoch=1))
    await call(ApiKey.DESCRIBE_PRODUCERS, 0, topics=[{"name": TOPIC, "partition_indexes": [partition]}])
    await call(ApiKey.DELETE_RECORDS, 0, topics=topics(offset=1))


def _offsets() -> list[dict[str, Any]]:
    return [{"name": TOPIC, "partitions": [{"partition_index": 0, "committed_offset": 1}]}]


async def _classic_group(call: Caller, group: str) -> None:
    await call(ApiKey.FIND_COORDINATOR, 0, key=group)
    protocols = [{"name": "any", "metadata": b""}]
    joined = await call(
        ApiKey.JOIN_GROUP, 0, group_id=group, session_timeout_ms=TIMEOUT_MS, protocol_type="any", protocols=protocols
    )
    member = {"group_id": group, "generation_id": joined.generation_id, "member_id": joined.member_id}
    await call(ApiKey.SYNC_GROUP, 0, **member, assignments=[{"member_id": joined.member_id}])
    await call(ApiKey.HEARTBEAT, 0, **member)
    await call(ApiKey.OFFSET_COMMIT, 2, **member, topics=_offsets())
    assert (await call(ApiKey.OFFSET_FETCH, 2, group_id=group)).topics
    await call(ApiKey.DESCRIBE_GROUPS, 0, groups=[group])
    await call(ApiKey.LIST_GROUPS, 0)
    await call(ApiKey.LEAVE_GROUP, 0, **member)
    await call(ApiKey.OFFSET_DELETE, 0, group_id=group, topics=_offsets())


async def _consumer_group(call: Caller, group: str) -> None:
    member = {"group_id": group, "member_id": "member", "rebalance_timeout_ms": TIMEOUT_MS}
    await call(ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, **member, subscribed_topic_names=[TOPIC], topic_partitions=[])
    await call(ApiKey.CONSUMER_GROUP_DESCRIBE, 0, group_ids=[group])
    await call(ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, **member, member_epoch=-1)
    await call(ApiKey.OFFSET_COMMIT, 2, group_id=group, topics=_offsets())
    await call(ApiKey.DELETE_GROUPS, 0, groups_names=[group])


async def _share_group(call: Caller, group: str) -> None:
    member = {"group_id": group, "member_id": "member"}
    joined = await call(ApiKey.SHARE_GROUP_HEARTBEAT, 1, **member, subscribed_topic_names=[TOPIC])
    topics = [{"topic_id": joined.assignment.topic_partitions[0].topic_id, "partitions": [{"partition_index": 0}]}]
    await call(ApiKey.SHARE_FETCH, 1, **member, max_records=1, topics=topics)
    unopened = {"group_id": group, "member_id": "unknown", "share_session_epoch": 1}  # each call has its own connection
    await call(ApiKey.SHARE_ACKNOWLEDGE, 1, ErrorCode.SHARE_SESSION_NOT_FOUND, **unopened)
    await call(ApiKey.SHARE_GROUP_DESCRIBE, 1, group_ids=[group])
    await call(ApiKey.SHARE_GROUP_HEARTBEAT, 1, **member, member_epoch=-1)
    offsets = [{"topic_name": TOPIC, "partitions": [{"partition_index": one, "start_offset": 1} for one in PARTITIONS]}]
    await call(ApiKey.ALTER_SHARE_GROUP_OFFSETS, 0, group_id=group, topics=offsets)
    assert (await call(ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS, 0, groups=[{"group_id": group}])).groups[0].topics
    await call(ApiKey.DELETE_SHARE_GROUP_OFFSETS, 0, group_id=group, topics=offsets)
    await call(ApiKey.DELETE_GROUPS, 0, groups_names=[group])


async def _transaction(call: Caller, name: str) -> None:
    await call(ApiKey.FIND_COORDINATOR, 1, key=name, key_type=1)
    begun = await call(ApiKey.INIT_PRODUCER_ID, 0, transactional_id=name, transaction_timeout_ms=TIMEOUT_MS)
    producer = {"transactional_id": name, "producer_id": begun.producer_id, "producer_epoch": begun.producer_epoch}
    await call(ApiKey.ADD_PARTITIONS_TO_TXN, 0, **producer, topics=[{"name": TOPIC, "partitions": PARTITIONS}])
    await call(ApiKey.ADD_OFFSETS_TO_TXN, 0, **producer, group_id=name)
    await call(ApiKey.TXN_OFFSET_COMMIT, 0, **producer, group_id=name, topics=_offsets())
    await call(ApiKey.DESCRIBE_TRANSACTIONS, 0, transactional_ids=[name])
    await call(ApiKey.LIST_TRANSACTIONS, 0)
    await call(ApiKey.END_TXN, 0, **producer, committed=True)
    await call(ApiKey.WRITE_TXN_MARKERS, 1, markers=[])
