"""Provides ``client.groups``, which manages consumer groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal

from raftmq.client.consuming.commits import (
    CommitMetadata,
    commit_on_behalf_of_members,
    commit_without_joining,
    raise_first_rejection,
)
from raftmq.client.consuming.group_options import ASSIGNORS
from raftmq.client.consuming.membership import Partition
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.protobuf_conversion import to_timestamp, validating_constructor
from raftmq.client.net.router import AdminApiBase
from raftmq.client.retry import OutcomeTracker, may_retry_read, may_retry_write
from raftmq.common import rpc_methods
from raftmq.common.protobuf_conversion import from_message
from raftmq.common.rpc import AnyMethod
from raftmq.errors import InvalidArgument, UnknownGroup
from raftmq.v1 import groups_pb2

TIMEOUT_MS = 30_000


@dataclass(frozen=True, slots=True)
class GroupSummary:
    """A consumer group, as listed by `Groups.list`."""

    group: str
    members: int
    epoch: int
    topics: tuple[str, ...]
    """The topics that members read."""


@dataclass(frozen=True, slots=True)
class GroupMemberDescription:
    """A member of a consumer group, and its assignment."""

    member_id: str
    instance_id: str
    client_id: str
    rack: str
    topics: tuple[str, ...]
    assigned: tuple[Partition, ...]
    revoking: tuple[Partition, ...]
    """The partitions that were revoked from the member, and that it has not yet confirmed giving up."""
    session_timeout_ms: int
    last_heard_ms: int
    """Milliseconds since the coordinator received the member's last heartbeat."""


@dataclass(frozen=True, slots=True)
class CommittedOffset:
    """A consumer group's committed offset in one partition."""

    offset: int
    """The offset of the next record to be read: every record below it is processed."""
    metadata: str
    """The application's metadata for the offset, or an empty string."""
    committed_at_ms: int
    """The commit time, in milliseconds since the Unix epoch."""


@dataclass(frozen=True, slots=True)
class GroupPartitionDescription:
    """A consumer group's committed offset and lag in one partition."""

    topic: str
    partition: int
    committed: int | None
    metadata: str
    committed_at_ms: int | None
    """The commit time, in milliseconds since the Unix epoch."""
    member_id: str
    """The member that reads the partition, or an empty string if there is none."""
    high_watermark: int | None
    lag: int | None
    """The number of records after the committed offset. Like `high_watermark`, it is None if the leader did not
    respond."""
    lag_ms: int | None
    """Milliseconds since the first of these records was appended."""


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """A consumer group with its members and partitions."""

    group: str
    epoch: int
    assignor: str
    members: tuple[GroupMemberDescription, ...]
    partitions: tuple[GroupPartitionDescription, ...]
    coordinator: int | None
    """Id of the node that coordinates the group."""


@dataclass(frozen=True, slots=True)
class OffsetReset:
    """A partition's committed offset before and after a reset."""

    partition: int
    before: int | None
    after: int


class Groups(AdminApiBase):
    """Manages consumer groups and their offsets, as ``client.groups``."""

    async def list(self, *, timeout_ms: int = TIMEOUT_MS) -> tuple[GroupSummary, ...]:
        """Return all consumer groups that have members or committed offsets, sorted by name."""
        request = groups_pb2.ListConsumerGroupsRequest()
        response = await self._read(rpc_methods.LIST_CONSUMER_GROUPS, request, timeout_ms)
        return tuple(
            GroupSummary(group.group, group.members, group.group_epoch, tuple(group.topics))
            for group in response.groups
        )

    async def describe(self, group: str, *, lag: bool = True, timeout_ms: int = TIMEOUT_MS) -> GroupDescription:
        """Describe a consumer group's members, its partitions, and the lag of each partition. Raises UnknownGroup."""
        request = validating_constructor(groups_pb2.DescribeConsumerGroupRequest)(group=group, without_lag=not lag)
        calls = CoordinatorClient(self._router, group)
        response = await calls.call(rpc_methods.DESCRIBE_CONSUMER_GROUP, request, timeout_ms=timeout_ms)
        return _to_group_description(response)

    async def committed(
        self, group: str, *, despite_transactions: bool = False, timeout_ms: int = TIMEOUT_MS
    ) -> dict[Partition, CommittedOffset]:
        """Return a consumer group's committed offsets and their metadata by (topic, partition). Raises UnknownGroup.

        The result covers every commit acknowledged before the call. If an open transaction commits offsets for the
        group, the call waits for it to end, and raises NotReady on timeout: a consumer that started from the current
        offsets would process records twice. With `despite_transactions`, the offsets are returned immediately, for
        inspection.
        """
        request = validating_constructor(groups_pb2.FetchOffsetsRequest)(
            group=group, despite_transactions=despite_transactions
        )
        calls = CoordinatorClient(self._router, group)
        response = await calls.call(rpc_methods.FETCH_OFFSETS, request, timeout_ms=timeout_ms)
        return {
            (committed.topic, committed.partition): CommittedOffset(
                committed.offset, committed.metadata, committed.committed_at.ToMilliseconds()
            )
            for committed in response.offsets
        }

    async def commit_offsets(
        self,
        group: str,
        offsets: Mapping[Partition, int],
        *,
        metadata: CommitMetadata = "",
        beside_members: bool = False,
        timeout_ms: int = TIMEOUT_MS,
    ) -> None:
        """Commit offsets for an application that reads without joining the consumer group. A missing group is created.

        `offsets` maps each (topic, partition) to the next offset to read. Offsets can only move forward; use `reset` to
        go back. The call is safe to repeat.

        The group must have no members, unless `beside_members` is set, which is meant for records processed before they
        joined. Active members keep their own positions, and a partition's next reader starts at the latest commit.

        `metadata` is stored with the offsets until a later commit replaces it. It is one string for all offsets or one
        per partition, each up to 4,096 bytes of UTF-8.

        Raises GroupNotEmpty, UnknownTopic, UnknownPartition and InvalidArgument. Raises PreconditionFailed if a higher
        offset is already committed, which is in the error's ``metadata["committed_offset"]``. Offsets succeed or fail
        independently: the first error is raised and lists all rejected partitions in ``metadata["refused"]``, as in
        "orders/0 orders/3", and the others are committed.
        """
        commit = commit_on_behalf_of_members if beside_members else commit_without_joining
        raise_first_rejection(await commit(CoordinatorClient(self._router, group), offsets, metadata, timeout_ms))

    async def reset(
        self,
        group: str,
        topic: str,
        to: Literal["earliest", "latest"] | int | datetime | None = None,
        *,
        shift: int | None = None,
        partitions: Sequence[int] = (),
        metadata: str = "",
        dry_run: bool = False,
        timeout_ms: int = TIMEOUT_MS,
    ) -> tuple[OffsetReset, ...]:
        """Reset the offsets of a consumer group that has no members.

        `to` is "earliest", "latest", an offset, or a datetime with a time zone, which selects the first record appended
        at or after it. Alternatively, `shift` moves the committed offsets by that many records. An empty `partitions`
        selects all. `metadata`, up to 4,096 bytes of UTF-8, replaces what is stored with the offsets.

        Raises GroupNotEmpty, UnknownTopic, and InvalidArgument naming the parameter. A `shift` that may have been
        applied is not retried. The error's outcome is then UNKNOWN, and `committed` shows the current offsets.
        """
        request = validating_constructor(groups_pb2.ResetOffsetsRequest)(
            group=group,
            topic=validating_constructor(groups_pb2.TopicPartitions)(topic=topic, partitions=partitions),
            dry_run=dry_run,
            metadata=metadata,
        )
        if (to is None) == (shift is None):
            meant = (
                f": {topic!r} was interpreted as the topic, which is an earlier argument"
                if topic in ("earliest", "latest")
                else ""
            )
            raise InvalidArgument(f"specify either `to` or `shift`{meant}", field="to")
        if shift is not None:
            request.MergeFrom(validating_constructor(groups_pb2.ResetOffsetsRequest)(shift=shift))
        elif isinstance(to, datetime):
            request.appended_at.CopyFrom(to_timestamp(to, "to"))
        elif isinstance(to, int):
            request.MergeFrom(validating_constructor(groups_pb2.ResetOffsetsRequest)(offset=to))
        elif to == "earliest":
            request.earliest = True
        elif to == "latest":
            request.latest = True
        else:
            raise InvalidArgument(f'to must be "earliest", "latest", an offset or a time, not {to!r}', field="to")
        calls = CoordinatorClient(self._router, group)
        judge = may_retry_read if shift is None else may_retry_write
        response = await calls.call(rpc_methods.RESET_OFFSETS, request, timeout_ms=timeout_ms, judge=judge)
        return tuple(
            OffsetReset(changed.partition, changed.before if changed.HasField("before") else None, changed.after)
            for changed in response.offsets
        )

    async def delete(self, group: str, *, timeout_ms: int = TIMEOUT_MS) -> None:
        """Delete a consumer group that has no members, together with its offsets. Raises GroupNotEmpty and
        UnknownGroup.
        """
        request = validating_constructor(groups_pb2.DeleteConsumerGroupRequest)(group=group)
        await self._send_delete_request(group, rpc_methods.DELETE_CONSUMER_GROUP, request, timeout_ms)

    async def delete_offsets(
        self, group: str, topic: str, partitions: Sequence[int] = (), *, timeout_ms: int = TIMEOUT_MS
    ) -> None:
        """Delete a topic's offsets from a consumer group that has no members. An empty `partitions` selects all.

        Raises GroupNotEmpty and UnknownGroup.
        """
        request = validating_constructor(groups_pb2.DeleteOffsetsRequest)(
            group=group, topic=validating_constructor(groups_pb2.TopicPartitions)(topic=topic, partitions=partitions)
        )
        await self._send_delete_request(group, rpc_methods.DELETE_OFFSETS, request, timeout_ms)

    async def _send_delete_request(self, group: str, method: AnyMethod, request: Any, timeout_ms: int) -> None:
        doubt = OutcomeTracker()
        try:
            await CoordinatorClient(self._router, group).call(method, request, timeout_ms=timeout_ms, doubt=doubt)
        except UnknownGroup:
            if not doubt.is_there:
                raise  # otherwise an earlier attempt deleted it, but its response was lost


def _to_group_description(response: groups_pb2.DescribeConsumerGroupResponse) -> GroupDescription:
    names = {number: name for name, number in ASSIGNORS.items()}
    members = tuple(
        from_message(
            GroupMemberDescription,
            wire,
            assigned=_topic_partition_pairs(wire.assigned),
            revoking=_topic_partition_pairs(wire.revoking),
        )
        for wire in response.members
    )
    partitions = tuple(
        GroupPartitionDescription(
            wire.topic,
            wire.partition,
            wire.committed_offset if wire.HasField("committed_offset") else None,
            wire.metadata,
            wire.committed_at.ToMilliseconds() if wire.HasField("committed_at") else None,
            wire.member_id,
            wire.high_watermark if wire.HasField("high_watermark") else None,
            wire.lag if wire.HasField("lag") else None,
            wire.lag_time.ToMilliseconds() if wire.HasField("lag_time") else None,
        )
        for wire in response.partitions
    )
    coordinator = response.header.leader_node_id or None
    assignor = names.get(response.assignor, str(response.assignor))
    return GroupDescription(response.group, response.group_epoch, assignor, members, partitions, coordinator)


def _topic_partition_pairs(topics: Sequence[groups_pb2.TopicPartitions]) -> tuple[Partition, ...]:
    return tuple((topic.topic, number) for topic in topics for number in topic.partitions)
