"""A member of a share group, and its operator, that send single requests over one connection."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID

from raftmq.protocols.kafka.admin.configs import GROUP
from raftmq.protocols.kafka.groups.find_coordinator import GROUP as GROUP_KEY
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from tests.differential.kafka_records import read_records
from tests.support.kafka.connection import Connection

EARLIEST = {"share.auto.offset.reset": "earliest"}


class Acquired(NamedTuple):
    partition: int
    offset: int
    delivery_count: int
    value: bytes


async def configure(kafka: Connection, group: str, configs: Mapping[str, str | None], **fields: Any) -> Any:
    """Change the configs of a group, and return the response for it. None restores a default."""
    changes = [
        {"name": name, "config_operation": int(value is None), "value": value} for name, value in configs.items()
    ]
    resources = [{"resource_type": GROUP, "resource_name": group, "configs": changes}]
    return (await kafka.call(ApiKey.INCREMENTAL_ALTER_CONFIGS, resources=resources, **fields)).responses[0]


async def delete_group(kafka: Connection, group: str) -> int:
    return (await kafka.call(ApiKey.DELETE_GROUPS, groups_names=[group])).results[0].error_code


class ShareMember:
    """A member that subscribes to one topic. It has one share session, on the node to which `kafka` is connected."""

    def __init__(self, kafka: Connection, group: str, topic: str, member_id: str = "member") -> None:
        self.kafka = kafka
        self.topic = topic
        self.identity = {"group_id": group, "member_id": member_id}
        self.member_epoch = self.session_epoch = 0
        self.topic_id = UUID(int=0)
        self.partitions: Sequence[int] = ()

    async def heartbeat(self, via: Connection | None = None, **fields: Any) -> Any:
        """Send a heartbeat, through `via` if another node is the coordinator."""
        kafka = via or self.kafka
        await kafka.call(ApiKey.FIND_COORDINATOR, key_type=GROUP_KEY, coordinator_keys=[self.identity["group_id"]])
        subscription = {} if self.member_epoch else {"subscribed_topic_names": [self.topic]}
        request = self.identity | {"member_epoch": self.member_epoch} | subscription | fields
        response = await kafka.call(ApiKey.SHARE_GROUP_HEARTBEAT, **request)
        if not response.error_code:
            self.member_epoch = max(response.member_epoch, 0)
        for assigned in response.assignment.topic_partitions if response.assignment else ():
            self.topic_id, self.partitions = assigned.topic_id, assigned.partitions
        return response

    async def join(self, via: Connection | None = None) -> ShareMember:
        response = await self.heartbeat(via)
        assert response.error_code == 0, response
        return self

    async def leave(self) -> None:
        if self.session_epoch:
            await self.request(ApiKey.SHARE_ACKNOWLEDGE, share_session_epoch=-1)
        assert (await self.heartbeat(member_epoch=-1)).error_code == 0
        self.session_epoch = 0

    async def request(self, key: ApiKey, batches: Mapping[int, Sequence[Any]] | None = None, **fields: Any) -> Any:
        """Send a request in the share session. `batches` are the acknowledgements by partition."""
        if batches is None:
            batches = {} if self.session_epoch else dict.fromkeys(self.partitions, ())
        partitions = [{"partition_index": at, "acknowledgement_batches": some} for at, some in batches.items()]
        topics = [{"topic_id": self.topic_id, "partitions": partitions}]
        request = self.identity | {"share_session_epoch": self.session_epoch, "topics": topics} | fields
        response = await self.kafka.call(key, **request)
        self.session_epoch += not response.error_code
        return response

    async def fetch(self, max_records: int = 100, retriable: Sequence[int] = (), **fields: Any) -> list[Acquired]:
        """Acquire records. The request must succeed, apart from the error codes `retriable` for a partition, and must
        send exactly the records that it acquires."""
        response = await self.request(ApiKey.SHARE_FETCH, max_records=max_records, **{"max_wait_ms": 500} | fields)
        assert response.error_code == 0, response
        found = []
        for partition in partitions_of(response):
            assert partition.error_code in (0, *retriable), partition
            assert partition.acknowledge_error_code == 0, partition
            sent = dict(read_records(SimpleNamespace(records=partition.records, aborted_transactions=())))
            for run in partition.acquired_records:
                offsets = range(run.first_offset, run.last_offset + 1)
                at = partition.partition_index
                found += [Acquired(at, offset, run.delivery_count, sent.pop(offset)[3]) for offset in offsets]
            assert not sent
        return sorted(found)

    async def acknowledge(self, first: int, *types: int, partition: int = 0, **fields: Any) -> int:
        """Acknowledge consecutive records from offset `first` on, and return the error code."""
        response = await self.request(ApiKey.SHARE_ACKNOWLEDGE, {partition: [batch_of(first, *types)]}, **fields)
        return response.error_code or partitions_of(response)[0].error_code


def batch_of(first: int, *types: int) -> dict[str, Any]:
    return {"first_offset": first, "last_offset": first + len(types) - 1, "acknowledge_types": types}


def partitions_of(response: Any) -> list[Any]:
    return [partition for topic in response.responses for partition in topic.partitions]


def counts(records: Sequence[Acquired]) -> list[tuple[int, int]]:
    """Return the offset and the delivery count of each record."""
    return [(record.offset, record.delivery_count) for record in records]
