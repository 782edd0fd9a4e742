"""Runs the steps of a sequence against one broker, and returns what an application would see of each.

The driver behaves like a client: it retries the errors that clients retry, and keeps its own producer ids, sequences
and member id. Results contain nothing that two correct brokers would choose differently, such as ids or clock times.
Each place that hides a real difference says so, and docs/build/kafka.md lists them.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from uuid import UUID

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.differential.kafka_records import NOW, Producer, read_records, visible_time, write_batch
from tests.differential.kafka_sequences import EARLIEST, LATEST, MAX_TIMESTAMP, Record
from tests.integration.workload import until
from tests.support.kafka.connection import Connection

TIMEOUT_MS = 600_000
POLL_S = 0.05
RETRIED = {
    ErrorCode.LEADER_NOT_AVAILABLE,
    ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.NOT_COORDINATOR,
    ErrorCode.NOT_ENOUGH_REPLICAS,
    ErrorCode.NOT_CONTROLLER,
    ErrorCode.CONCURRENT_TRANSACTIONS,
}
OTHER_DEFAULTS = ("retention.ms", "max.message.bytes")
"""A documented difference: the defaults of these configs."""
TOPIC_RESOURCE = 2
SET_FOR_TOPIC = 1
UNKNOWN_ID = UUID(int=2**40)


def error_codes(response: Any) -> Iterator[int]:
    """Yield the error codes at all levels of a response."""
    if isinstance(response, SimpleNamespace):
        for name, value in vars(response).items():
            yield from [value] if name == "error_code" else error_codes(value)
    elif isinstance(response, list):
        for item in response:
            yield from error_codes(item)


def error_of(response: Any) -> str | None:
    """Return the name of the first error in a response, or None if there is none."""
    code = next(filter(None, error_codes(response)), None)
    return None if code is None else next((known.name for known in ErrorCode if known == code), f"error {code}")


class Driver:
    """One sequence's client of a broker with a single node. `name` is its group, transactional id and topic prefix."""

    def __init__(self, connection: Connection, name: str) -> None:
        self._connection = connection
        self._name = name
        self._data = self._topic("data")
        self._data_configs: dict[str, str] = {}
        self._topic_ids: dict[str, UUID] = {}
        self._producers: dict[str, Producer] = {"plain": Producer()}
        self._kip_890 = False
        self._in_transaction = False
        self._pending: set[int] = set()
        """The partitions whose offsets the open transaction commits."""
        self._member: dict[str, Any] = {}
        """The member id, generation and instance id, while the driver is a member of its group."""
        self._protocol_type = ""

    async def _call(self, key: ApiKey, version: int | None = None, **fields: Any) -> Any:
        while True:
            response = await self._connection.call(key, version, **fields)
            if RETRIED.isdisjoint(error_codes(response)):
                return response
            await asyncio.sleep(POLL_S)

    def _topic(self, topic: str) -> str:
        return f"{self._name}-{topic}"

    async def start(self) -> None:
        """Look up the coordinators, which makes a new broker create them."""
        for key_type in (0, 1):
            await self._call(ApiKey.FIND_COORDINATOR, key_type=key_type, coordinator_keys=[self._name])

    async def clean_up(self) -> None:
        await self.end_transaction(commit=False)
        await self.leave_group()
        await self._call(ApiKey.DELETE_TOPICS, 5, topic_names=[self._data, self._topic("other")], timeout_ms=TIMEOUT_MS)

    # -- topics ------------------------------------------------------------------------------------------------------

    async def create_topic(
        self, topic: str, partitions: int, configs: dict[str, str], assignments: dict[int, list[int]] | None = None
    ) -> Any:
        wanted = {
            "name": self._topic(topic),
            "num_partitions": partitions,
            "replication_factor": -1,
            "assignments": [{"partition_index": at, "broker_ids": ids} for at, ids in (assignments or {}).items()],
            "configs": [{"name": name, "value": value} for name, value in configs.items()],
        }
        (created,) = (await self._call(ApiKey.CREATE_TOPICS, topics=[wanted], timeout_ms=TIMEOUT_MS)).topics
        if created.error_code:
            return error_of(created)
        self._topic_ids[topic] = created.topic_id
        if topic == "data":
            self._data_configs = configs
        await self._until_served(topic, created.num_partitions)
        return created.num_partitions, created.replication_factor, _configs(created.configs)

    async def _until_served(self, topic: str, count: int) -> None:
        """Wait until the broker serves all partitions. Kafka's controller responds before its broker knows them."""
        wanted = [{"partition_index": number, "timestamp": LATEST} for number in range(count)]
        topics = [{"name": self._topic(topic), "partitions": wanted}]

        async def is_served() -> bool:
            return not error_of(await self._call(ApiKey.LIST_OFFSETS, replica_id=-1, topics=topics))

        await until(is_served)

    async def describe_topic(self, topic: str) -> Any:
        wanted = [{"name": self._topic(topic)}]
        options = {"allow_auto_topic_creation": False, "include_topic_authorized_operations": True}
        (found,) = (await self._call(ApiKey.METADATA, topics=wanted, **options)).topics
        partitions = sorted((one.partition_index, one.leader_id, one.isr_nodes) for one in found.partitions)
        has_its_id = found.topic_id == self._topic_ids.get(topic)
        return error_of(found) or (partitions, has_its_id, found.topic_authorized_operations)

    async def add_partitions(self, topic: str, count: int, assigned: bool) -> Any:
        wanted = {
            "name": self._topic(topic),
            "count": count,
            "assignments": [{"broker_ids": [1]}] if assigned else None,
        }
        error = error_of(await self._call(ApiKey.CREATE_PARTITIONS, topics=[wanted], timeout_ms=TIMEOUT_MS))
        if not error:
            await self._until_served(topic, count)
        return error

    async def delete_topic(self, topic: str, by_id: bool) -> Any:
        wanted = {"topic_id": self._topic_ids.get(topic, UNKNOWN_ID)} if by_id else {"name": self._topic(topic)}
        error = error_of(await self._call(ApiKey.DELETE_TOPICS, topics=[wanted], timeout_ms=TIMEOUT_MS))

        async def is_gone() -> bool:
            return not await self._exists(topic)

        if not error:
            await until(is_gone)
        return error

    async def _exists(self, topic: str) -> bool:
        return bool(await self.describe_topic(topic) != ErrorCode.UNKNOWN_TOPIC_OR_PARTITION.name)

    async def recreate_topic(self) -> Any:
        """Replace the topic "data". The idempotent producer continues with sequences that are unknown there."""
        await self.end_transaction(commit=False)
        await self.delete_topic("data", by_id=False)
        self._producers.pop("transactional", None)
        for producer in self._producers.values():
            producer.last_batches.clear()

        async def has_no_offsets() -> bool:
            return not await self.fetch_offsets(None, stable=False)

        await until(has_no_offsets)
        return await self.create_topic("data", 2, self._data_configs)

    async def describe_configs(self, topic: str, names: list[str] | None) -> Any:
        wanted = {"resource_type": TOPIC_RESOURCE, "resource_name": self._topic(topic), "configuration_keys": names}
        (found,) = (await self._call(ApiKey.DESCRIBE_CONFIGS, resources=[wanted])).results
        return error_of(found) or _configs(found.configs)

    async def replace_configs(self, configs: dict[str, str]) -> Any:
        return await self._alter(ApiKey.ALTER_CONFIGS, [{"name": name, "value": at} for name, at in configs.items()])

    async def change_configs(self, changes: list[tuple[str, int, str]]) -> Any:
        configs = [{"name": name, "config_operation": operation, "value": value} for name, operation, value in changes]
        return await self._alter(ApiKey.INCREMENTAL_ALTER_CONFIGS, configs)

    async def _alter(self, key: ApiKey, configs: list[dict[str, Any]]) -> Any:
        wanted = {"resource_type": TOPIC_RESOURCE, "resource_name": self._topic("other"), "configs": configs}
        error = error_of(await self._call(key, resources=[wanted]))
        return error if await self._exists("other") else bool(error)  # the request may have two faults

    # -- records -----------------------------------------------------------------------------------------------------

    async def produce(self, producer: str, partition: int, codec: str, fault: str | None, records: list[Record]) -> Any:
        """Send a batch. The `fault` "repeat" sends the last batch again instead, and "gap" skips a sequence number."""
        sender = await self._producer(producer)
        transactional = producer == "transactional"
        if transactional and not self._kip_890 and (error := await self._add_to_transaction(partition)):
            return error
        if transactional or partition not in sender.last_batches:
            fault = None
        sequence = sender.sequences.get(partition, 0)
        first = -1 if sender.id < 0 else sequence + (fault == "gap")
        batch = write_batch(records, codec, sender, first, transactional=transactional)
        batch = sender.last_batches[partition] if fault == "repeat" else batch
        response = await self._call(
            ApiKey.PRODUCE,
            12 if self._kip_890 else 11,
            transactional_id=self._name if transactional else None,
            acks=-1,
            timeout_ms=TIMEOUT_MS,
            topic_data=[{"name": self._data, "partition_data": [{"index": partition, "records": batch}]}],
        )
        if error := error_of(response):
            if transactional:  # clients must abort after an error
                await self._add_to_transaction(partition)  # a documented difference: only Kafka has done so
                await self.init_transactions(TIMEOUT_MS, self._kip_890)
            return error
        self._in_transaction |= transactional
        if fault != "repeat":
            sender.sequences[partition], sender.last_batches[partition] = sequence + len(records), batch
        (appended,) = response.responses[0].partition_responses
        # For a duplicate, Kafka returns the batch's highest timestamp as its append time.
        return appended.base_offset, None if fault == "repeat" else visible_time(appended.log_append_time_ms)

    async def _producer(self, kind: str) -> Producer:
        if kind == "transactional" and kind not in self._producers:
            await self.init_transactions(TIMEOUT_MS, self._kip_890)
        if kind not in self._producers:
            found = await self._call(ApiKey.INIT_PRODUCER_ID)
            self._producers[kind] = Producer(found.producer_id, found.producer_epoch)
        return self._producers[kind]

    async def fetch(self, partition: int, offset: int | None, committed: bool) -> Any:
        """Read from `offset`, or from the first record if that is None, to the end of the partition."""
        position = (await self.list_offsets(partition, EARLIEST, committed=False))[0] if offset is None else offset
        records = []
        while True:
            wanted = {"partition": partition, "fetch_offset": position, "partition_max_bytes": 2**20}
            topics = [{"topic": self._data, "partitions": [wanted]}]
            response = await self._call(
                ApiKey.FETCH, replica_id=-1, max_bytes=2**20, isolation_level=int(committed), topics=topics
            )
            if error := error_of(response):
                return error
            (found,) = response.responses[0].partitions
            new = [record for record in read_records(found) if record[0] >= position]
            records += [record for record in new if record[1] is not None]
            if not new:
                return found.log_start_offset, found.last_stable_offset, found.high_watermark, records
            position = new[-1][0] + 1

    async def list_offsets(self, partition: int, timestamp: int, committed: bool) -> Any:
        if timestamp == MAX_TIMESTAMP:  # a documented difference: Kafka considers deleted and uncommitted records too
            has_deleted = (await self.list_offsets(partition, EARLIEST, committed))[0] != 0
            timestamp = LATEST if has_deleted else timestamp
            committed = committed and not self._in_transaction
        topics = [{"name": self._data, "partitions": [{"partition_index": partition, "timestamp": timestamp}]}]
        response = await self._call(ApiKey.LIST_OFFSETS, replica_id=-1, isolation_level=int(committed), topics=topics)
        (found,) = response.topics[0].partitions
        time = visible_time(found.timestamp)
        is_by_clock = timestamp == MAX_TIMESTAMP and time == NOW  # it depends on which appends share a millisecond
        return error_of(found) or (None if is_by_clock else found.offset, time)

    async def delete_records(self, partition: int, offset: int) -> Any:
        if self._data_configs.get("cleanup.policy") == "compact" or self._in_transaction:
            return None  # documented differences: only Kafka rejects the first, and only raftmq waits for the second
        topics = [{"name": self._data, "partitions": [{"partition_index": partition, "offset": offset}]}]
        response = await self._call(ApiKey.DELETE_RECORDS, topics=topics, timeout_ms=TIMEOUT_MS)
        return error_of(response) or response.topics[0].partitions[0].low_watermark

    # -- transactions ------------------------------------------------------------------------------------------------

    def _transaction(self) -> dict[str, Any]:
        producer = self._producers["transactional"]
        return {"transactional_id": self._name, "producer_id": producer.id, "producer_epoch": producer.epoch}

    async def _add_to_transaction(self, partition: int) -> str | None:
        topics = [{"name": self._data, "partitions": [partition]}]
        error = error_of(await self._call(ApiKey.ADD_PARTITIONS_TO_TXN, **self._transaction(), topics=topics))
        self._in_transaction |= not error
        return error

    async def init_transactions(self, timeout_ms: int, kip_890: bool) -> Any:
        """Start a new transactional producer, which aborts the open transaction of its predecessor."""
        found = await self._call(
            ApiKey.INIT_PRODUCER_ID, transactional_id=self._name, transaction_timeout_ms=timeout_ms
        )
        if not found.error_code:
            self._producers["transactional"] = Producer(found.producer_id, found.producer_epoch)
            self._kip_890 = kip_890
            self._in_transaction = False
        return error_of(found)

    async def end_transaction(self, commit: bool) -> Any:
        """End the open transaction, if there is one, and wait until its markers are written."""
        if not self._in_transaction:
            return None
        ended = await self._call(ApiKey.END_TXN, 5 if self._kip_890 else 4, **self._transaction(), committed=commit)
        if ended.error_code:
            return error_of(ended)
        self._in_transaction = False
        if self._kip_890:
            self._producers["transactional"] = Producer(ended.producer_id, ended.producer_epoch)

        async def is_complete() -> bool:
            found = await self._call(ApiKey.DESCRIBE_TRANSACTIONS, transactional_ids=[self._name])
            return bool(found.transaction_states[0].transaction_state == f"Complete{'Commit' if commit else 'Abort'}")

        await until(is_complete)
        return None

    # -- offsets -----------------------------------------------------------------------------------------------------

    async def commit_offsets(self, committer: str, offsets: dict[int, int], metadata: str | None) -> Any:
        """Commit as the "current" member if there is one, as a "standalone" consumer, as a member with a "stale"
        generation, or in a "transaction"."""
        if not self._in_transaction:
            self._pending.clear()
        if committer != "transaction" and self._pending & offsets.keys():
            return None  # a documented difference: which of the two commits wins
        partitions = [
            {"partition_index": partition, "committed_offset": offset, "committed_metadata": metadata}
            for partition, offset in offsets.items()
        ]
        request = {"group_id": self._name, "topics": [{"name": self._data, "partitions": partitions}]}
        request |= {} if committer == "standalone" else self._member
        if committer == "stale" and self._member:
            request["generation_id"] = self._member["generation_id"] - 1
        if committer == "transaction":
            await self._producer("transactional")
            await self._call(ApiKey.ADD_OFFSETS_TO_TXN, **self._transaction(), group_id=self._name)
            self._in_transaction = True
            self._pending |= offsets.keys()
            response = await self._call(ApiKey.TXN_OFFSET_COMMIT, 3, **self._transaction(), **request)
        else:
            response = await self._call(ApiKey.OFFSET_COMMIT, **request)
        errors = {one.partition_index: error_of(one) for one in response.topics[0].partitions}
        return errors | {2: bool(errors.get(2))}  # if partition 2 does not exist, the request may have two faults

    async def fetch_offsets(self, partitions: list[int] | None, stable: bool) -> Any:
        topics = None if partitions is None else [{"name": self._data, "partition_indexes": partitions}]
        groups = [{"group_id": self._name, "topics": topics}]
        (found,) = (await self._call(ApiKey.OFFSET_FETCH, groups=groups, require_stable=stable)).groups
        # Documented differences: a negative offset is not stored, and an added partition starts at offset 0.
        return {
            one.partition_index: error_of(one) or (one.committed_offset, one.metadata)
            for topic in found.topics
            for one in topic.partitions
            if one.committed_offset >= (1 if one.partition_index == 2 else 0)
            or (one.error_code and partitions is not None)
        }

    async def delete_offsets(self, partition: int) -> Any:
        topics = [{"name": self._data, "partitions": [{"partition_index": partition}]}]
        error = _unless_absent(error_of(await self._call(ApiKey.OFFSET_DELETE, group_id=self._name, topics=topics)))
        return error if self._protocol_type != "connect" else bool(error)  # see docs/build/kafka.md on error codes

    # -- groups ------------------------------------------------------------------------------------------------------

    async def join_group(self, protocol_type: str, static: bool) -> Any:
        """Join as the only member. If a static member joins again, it acts as its own restarted instance."""
        instance = "instance" if static else None
        if not (static and self._member.get("group_instance_id") and self._protocol_type == protocol_type):
            await self.leave_group()
        before = self._member.get("generation_id")
        self._protocol_type = protocol_type
        subscription = struct.pack(">hih", 0, 1, len(self._data)) + self._data.encode() + struct.pack(">i", 4)
        request = {
            "group_id": self._name,
            "session_timeout_ms": TIMEOUT_MS,
            "rebalance_timeout_ms": TIMEOUT_MS,
            "group_instance_id": instance,
            "protocol_type": protocol_type,
            "protocols": [{"name": "range", "metadata": subscription + (b"old " if before is None else b"new ")}],
        }
        joined = await self._call(ApiKey.JOIN_GROUP, **request)
        if joined.error_code == ErrorCode.MEMBER_ID_REQUIRED:
            joined = await self._call(ApiKey.JOIN_GROUP, **request, member_id=joined.member_id)
        if joined.error_code:
            return error_of(joined)
        member = {"member_id": joined.member_id, "generation_id": joined.generation_id, "group_instance_id": instance}
        self._member = member
        assignments = [{"member_id": one.member_id, "assignment": b"share"} for one in joined.members]
        synced = await self._call(ApiKey.SYNC_GROUP, group_id=self._name, **member, assignments=assignments)
        has_rebalanced = joined.generation_id != before
        return error_of(synced) or (has_rebalanced, joined.protocol_name, len(joined.members), synced.assignment)

    async def heartbeat(self) -> Any:
        member = self._member or {"member_id": "unknown", "generation_id": 1}
        return error_of(await self._call(ApiKey.HEARTBEAT, group_id=self._name, **member))

    async def leave_group(self) -> Any:
        member = self._member
        self._member = {}
        return error_of(await self._call(ApiKey.LEAVE_GROUP, group_id=self._name, members=[member])) if member else None

    async def describe_group(self) -> Any:
        response = await self._call(ApiKey.DESCRIBE_GROUPS, groups=[self._name], include_authorized_operations=True)
        (found,) = response.groups
        if found.group_state in ("Empty", "Dead"):  # see `_unless_absent`
            return error_of(found), found.members
        members = [(one.group_instance_id, one.member_metadata, one.member_assignment) for one in found.members]
        return found.group_state, found.protocol_type, found.protocol_data, members, found.authorized_operations

    async def list_groups(self) -> Any:
        listed = await self._call(ApiKey.LIST_GROUPS, states_filter=["stable"])
        return [(group.protocol_type, group.group_state) for group in listed.groups if group.group_id == self._name]

    async def delete_group(self) -> Any:
        if self._in_transaction:  # a documented difference: raftmq waits for the transaction
            return None
        return _unless_absent(error_of(await self._call(ApiKey.DELETE_GROUPS, groups_names=[self._name])))


def _unless_absent(error: str | None) -> str | None:
    """Hide a documented difference: raftmq forgets a group without members and offsets at once, and Kafka later."""
    return None if error == ErrorCode.GROUP_ID_NOT_FOUND.name else error


def _configs(configs: list[Any]) -> dict[str, Any]:
    """Return the value of each of Kafka's configs, and whether it is set for the topic.

    A documented difference: raftmq removes the spaces from lists. Kafka lowers the case of booleans, but not at once.
    """
    return {
        config.name: (config.value.replace(" ", "").lower(), config.config_source == SET_FOR_TOPIC)
        for config in configs
        if config.config_source == SET_FOR_TOPIC or ("_" not in config.name and config.name not in OTHER_DEFAULTS)
        if config.name != "overflow"
    }
