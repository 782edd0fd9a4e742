"""Runs the steps of a sequence whose group is a share group, as that group's only member and as its operator."""

from __future__ import annotations

import asyncio
from base64 import urlsafe_b64encode
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from tests.differential.kafka_driver import POLL_S, TIMEOUT_MS, Driver, error_of
from tests.differential.kafka_records import read_records
from tests.differential.kafka_sequences import RELEASE, RENEW
from tests.integration.workload import until
from tests.support.kafka.connection import Connection

GROUP_RESOURCE = 32
GAP = 0
PARTITIONS = (0, 1)
WAIT_MS = 100
COMMON_CONFIGS = {"share.isolation.level": "read_committed", "share.record.lock.duration.ms": "60000"}
"""The first is a documented difference: it is raftmq's only isolation level. The second keeps locks from expiring."""


class ShareDriver(Driver):
    def __init__(self, connection: Connection, name: str) -> None:
        super().__init__(connection, name)
        self._identity = {"group_id": name, "member_id": new_member_id()}
        self._member_epoch = self._session_epoch = 0
        self._held: dict[tuple[int, int], tuple[Any, ...]] = {}
        """The delivery count and the content of each record that the member has acquired, by partition and offset."""
        self._has_group = self._has_fetched = False
        self._was_reset = False
        """Whether offsets were reset or deleted after a fetch. Kafka may then go on with the state in its cache, so
        records are no longer compared."""
        self._finished: set[int] = set()
        """The partitions in which a record has been accepted or rejected."""

    async def clean_up(self) -> None:
        await self.leave_share_group()
        await self.delete_share_group()
        await super().clean_up()

    # -- configs -----------------------------------------------------------------------------------------------------

    async def _alter_group(self, configs: dict[str, str], **fields: Any) -> Any:
        changes = [{"name": name, "value": value} for name, value in configs.items()]
        resources = [{"resource_type": GROUP_RESOURCE, "resource_name": self._name, "configs": changes}]
        return error_of(await self._call(ApiKey.INCREMENTAL_ALTER_CONFIGS, resources=resources, **fields))

    async def configure_share_group(self, configs: dict[str, str]) -> Any:
        error = await self._alter_group(configs | COMMON_CONFIGS)

        async def is_known() -> bool:
            return bool(await self.describe_share_configs())

        await until(is_known)
        return error

    async def validate_share_config(self, name: str, value: str) -> Any:
        return await self._alter_group({name: value}, validate_only=True)

    async def describe_share_configs(self) -> Any:
        resources = [{"resource_type": GROUP_RESOURCE, "resource_name": self._name}]
        (found,) = (await self._call(ApiKey.DESCRIBE_CONFIGS, resources=resources)).results
        return {one.name: (one.value, one.config_source) for one in found.configs if one.config_source != 5}

    # -- membership --------------------------------------------------------------------------------------------------

    async def _heartbeat(self, **fields: Any) -> Any:
        request = self._identity | {"member_epoch": self._member_epoch} | fields
        return await self._call(ApiKey.SHARE_GROUP_HEARTBEAT, **request)

    async def _join(self) -> None:
        """Join the group, and wait for both partitions, which Kafka assigns after it has initialized their state."""
        assigned: set[int] = set()
        while len(assigned) < len(PARTITIONS):
            response = await self._heartbeat(subscribed_topic_names=[self._data])
            assert not response.error_code, response
            self._member_epoch = response.member_epoch
            self._has_group = True
            for topic in response.assignment.topic_partitions if response.assignment else ():
                assigned.update(topic.partitions)
            await asyncio.sleep(POLL_S)

    async def share_heartbeat(self, fault: str | None) -> Any:
        if not self._member_epoch and fault is None:
            return None
        faults: dict[str | None, dict[str, Any]] = {
            "epoch": {"member_epoch": self._member_epoch + 1_000},
            "member": {"member_id": new_member_id(), "member_epoch": 1},
            "no topics": {"member_id": new_member_id(), "member_epoch": 0, "subscribed_topic_names": []},
        }
        response = await self._heartbeat(**faults.get(fault, {}))
        self._member_epoch = self._member_epoch if response.error_code else response.member_epoch
        return error_of(response) or response.heartbeat_interval_ms

    async def leave_share_group(self) -> Any:
        if not self._member_epoch:
            return None
        await self.close_share_session()
        response = await self._heartbeat(member_epoch=-1)
        self._member_epoch, self._identity["member_id"] = 0, new_member_id()
        return error_of(response) or response.member_epoch

    # -- records -----------------------------------------------------------------------------------------------------

    async def _in_session(self, key: ApiKey, batches: dict[int, list[dict[str, Any]]], **fields: Any) -> Any:
        partitions = [{"partition_index": at, "acknowledgement_batches": some} for at, some in batches.items()]
        topics = [{"topic_id": self._topic_ids["data"], "partitions": partitions}] if partitions else []
        request = self._identity | {"share_session_epoch": self._session_epoch, "topics": topics} | fields
        response = await self._connection.call(key, **request)
        self._session_epoch += not response.error_code
        return response

    async def share_fetch(self, max_records: int) -> Any:
        """Acquire all available records, and return all that the member holds, with their delivery counts.

        The brokers divide them differently among the responses, and only Kafka sends transaction markers.
        """
        if not self._member_epoch:
            await self._join()
        if self._was_reset:
            return None
        self._has_fetched = True
        limits = {"max_wait_ms": WAIT_MS, "min_bytes": 1, "max_records": max_records, "batch_size": max_records}
        has_more = True
        while has_more:
            added: dict[int, Any] = {} if self._session_epoch else dict.fromkeys(PARTITIONS, ())
            response = await self._in_session(ApiKey.SHARE_FETCH, added, share_acquire_mode=1, **limits)
            if error := error_of(response):
                return error
            has_more = False
            for partition in (partition for topic in response.responses for partition in topic.partitions):
                stored = dict(read_records(SimpleNamespace(records=partition.records, aborted_transactions=())))
                at = partition.partition_index
                for run in partition.acquired_records:
                    has_more = True
                    for offset in range(run.first_offset, run.last_offset + 1):
                        if stored.get(offset) is None:
                            await self._in_session(ApiKey.SHARE_ACKNOWLEDGE, {at: [_batch(offset, GAP)]})
                        else:
                            self._held[at, offset] = run.delivery_count, stored[offset]
        return sorted(self._held.items()), response.acquisition_lock_timeout_ms

    async def share_acknowledge(self, types: list[int | None], fault: str | None, in_fetch: bool) -> Any:
        """Acknowledge the acquired records with `types` in turn. None leaves a record out."""
        if not self._session_epoch:
            return None
        chosen = {key: kind for at, key in enumerate(sorted(self._held)) if (kind := types[at % len(types)])}
        batches: dict[int, list[dict[str, Any]]] = {}
        for (partition, offset), kind in chosen.items():
            batches.setdefault(partition, []).append(_batch(offset, kind))
        fields: dict[str, Any] = {"is_renew_ack": RENEW in chosen.values()}
        if fault == "epoch":
            fields["share_session_epoch"] = self._session_epoch + 5
        elif fault == "session":
            fields["member_id"] = new_member_id()
        elif fault and batches:
            some = batches[min(batches)]
            some += {
                "not acquired": [_batch(10_000, 1)],
                "overlap": [some[0] | {"first_offset": -1}],
                "type": [_batch(10_000, 9)],
                "count": [_batch(10_000, 1) | {"acknowledge_types": [1, 1]}],
            }[fault]
        key = ApiKey.SHARE_FETCH if in_fetch and fields["is_renew_ack"] else ApiKey.SHARE_ACKNOWLEDGE
        response = await self._in_session(key, batches, max_bytes=0, **fields)
        if response.error_code:
            return error_of(response)
        codes = {
            one.partition_index: one.acknowledge_error_code if key is ApiKey.SHARE_FETCH else one.error_code
            for topic in response.responses
            for one in topic.partitions
        }
        for held, kind in chosen.items():
            if kind != RENEW and not codes[held[0]]:
                del self._held[held]
                self._finished |= set() if kind == RELEASE else {held[0]}
        # A documented difference: Kafka has another code for offsets beyond those that it has ever delivered.
        return {at: bool(code) for at, code in codes.items()} if fault == "not acquired" else codes

    async def close_share_session(self) -> Any:
        if not self._session_epoch:
            return None
        response = await self._in_session(ApiKey.SHARE_ACKNOWLEDGE, {}, share_session_epoch=-1)
        self._session_epoch = 0
        self._held.clear()
        return error_of(response)

    # -- administration ----------------------------------------------------------------------------------------------

    async def describe_share_group(self) -> Any:
        request = {"group_ids": [self._name], "include_authorized_operations": True}
        (found,) = (await self._call(ApiKey.SHARE_GROUP_DESCRIBE, **request)).groups
        members = [
            (one.client_id, one.client_host, one.subscribed_topic_names, topic.topic_name, sorted(topic.partitions))
            for one in found.members
            for topic in one.assignment.topic_partitions
        ]
        everything = (await self._call(ApiKey.LIST_GROUPS, types_filter=["Share"])).groups
        listed = [vars(group) for group in everything if group.group_id == self._name]
        return error_of(found) or (found.group_state, found.assignor_name, members, found.authorized_operations), listed

    async def describe_share_offsets(self, named: bool) -> Any:
        """Acquire all available records, and return them with the lag of each partition.

        Kafka releases the records of a closed session late. Because they are in the result, the step is then repeated.
        """
        held = await self.share_fetch(500) if self._member_epoch else None
        topics = [{"topic_name": self._data, "partitions": PARTITIONS}] if named else None
        groups = [{"group_id": self._name, "topics": topics}]
        (found,) = (await self._call(ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS, groups=groups)).groups
        # Kafka reports the state that it has stored: none before an acknowledgement, and a start that can be behind.
        known = self._finished if self._member_epoch and not (self._in_transaction or self._was_reset) else ()
        lags = {
            one.partition_index: one.lag if one.partition_index in known else None
            for topic in found.topics
            for one in topic.partitions
        }
        return error_of(found) or lags, held

    async def alter_share_offsets(self, partition: int) -> Any:
        """Reset one partition to its first record."""
        wanted = [{"partition_index": partition, "start_offset": 0}]
        topics = [{"topic_name": self._data, "partitions": wanted}]
        response = await self._call(ApiKey.ALTER_SHARE_GROUP_OFFSETS, group_id=self._name, topics=topics)
        self._has_group |= not response.error_code
        return self._reset(response)

    async def delete_share_offsets(self, topic: str) -> Any:
        topics = [{"topic_name": self._topic(topic)}]
        return self._reset(await self._call(ApiKey.DELETE_SHARE_GROUP_OFFSETS, group_id=self._name, topics=topics))

    async def delete_share_group(self) -> Any:
        error = self._reset(await self._call(ApiKey.DELETE_GROUPS, groups_names=[self._name]))
        self._has_group &= bool(error)
        return error

    def _reset(self, response: Any) -> str | None:
        self._was_reset |= self._has_fetched and not error_of(response)
        return error_of(response)

    async def use_as_consumer_group(self, request: str) -> Any:
        if not self._has_group:
            return None
        if request == "join":
            protocol = {"protocol_type": "consumer", "protocols": [{"name": "range", "metadata": b""}]}
            timeouts = {"session_timeout_ms": TIMEOUT_MS, "rebalance_timeout_ms": TIMEOUT_MS}
            return error_of(await self._call(ApiKey.JOIN_GROUP, group_id=self._name, **protocol, **timeouts))
        if request == "commit":
            return await self.commit_offsets("standalone", {0: 0}, "")
        member = {"group_id": self._name, "member_id": new_member_id(), "rebalance_timeout_ms": TIMEOUT_MS}
        subscription = {"subscribed_topic_names": [self._data], "topic_partitions": []}
        return error_of(await self._call(ApiKey.CONSUMER_GROUP_HEARTBEAT, **member, **subscription))


def new_member_id() -> str:
    return urlsafe_b64encode(uuid4().bytes).decode().rstrip("=")


def _batch(offset: int, kind: int) -> dict[str, Any]:
    return {"first_offset": offset, "last_offset": offset, "acknowledge_types": [kind]}
