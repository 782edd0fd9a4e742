"""Administration of consumer groups, and the settings with which a consumer becomes a member of a group."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, TypedDict, Unpack, get_args

from raftmq.client._consume.commits import (
    CommitMetadata,
    CommitMode,
    GroupSettings,
    GroupStart,
    RebalanceCallback,
    commit_for_readers,
    commit_outside,
    raise_first,
)
from raftmq.client._consume.fetcher import FetchSettings
from raftmq.client._consume.membership import CoordinatorCalls, MemberSettings, Partition
from raftmq.client._net.convert import checked, in_range, to_timestamp, unknown_option
from raftmq.client._net.router import ClientPart, Router, Select
from raftmq.client.group_consumer import GroupConsumer
from raftmq.client.retry import OutcomeTracker, may_retry_read, may_retry_write
from raftmq.client.tracing import traced
from raftmq.client.types import Isolation
from raftmq.errors import InvalidArgument, UnknownGroup
from raftmq.v1 import groups_pb2

AssignorName = Literal["sticky", "rack_aware", "uniform"]
_ASSIGNORS = {name: groups_pb2.Assignor.Value(f"ASSIGNOR_{name.upper()}") for name in get_args(AssignorName)}
_ASSIGNORS[""] = groups_pb2.ASSIGNOR_UNSPECIFIED
_WITHOUT_GROUP = {
    "partitions": "a group deals its partitions to its members",
    "until": "a member reads until it is closed",
}
"""Options that only a consumer without a group has, with the reason. None as their value is accepted."""
_ELSEWHERE = {"enable_auto_commit": 'commit="manual"', "auto_offset_reset": "start", "group_instance_id": "instance_id"}
"""Options of Kafka's clients, and what they are called here."""
TIMEOUT_MS = 30_000
_HOUR_MS = 3_600_000


class GroupOptions(TypedDict, total=False):
    """How a member of a group reads. Every option may be left out."""

    start: GroupStart
    """Where to begin in partitions for which the group has committed nothing: "earliest" (the default: nothing is
    skipped), "latest" (records that are sent after the block was entered), or "error". The offset is committed at once,
    so that the next run continues from there, even if this run processes nothing."""
    commit: CommitMode
    """"after" (the default), "before", "manual" or "none": see `GroupConsumer` for what each guarantees."""
    commit_interval_ms: int
    """With commit "after": milliseconds between two commits. Default: 1,000."""
    assignor: AssignorName
    """How partitions are assigned to members; the last member that names an assignor decides. Default: "sticky"."""
    instance_id: str
    """A name that outlives this process. The next member that joins under this name gets the same partitions at once.
    They are kept for it for as long as a session lasts."""
    session_timeout_ms: int
    """Milliseconds without a heartbeat after which a member is taken for dead. Default: 30,000; at least 1,000."""
    rebalance_timeout_ms: int
    """Milliseconds that a member may take to give partitions up. Default: 60,000; at least 1,000."""
    on_assigned: RebalanceCallback
    """Called with the newly assigned partitions; no record of them is returned before it has ended. Where it raises a
    retriable error of raftmq, it is called again. This callback and the two below may be ``async def``. A plain one is
    called in the event loop, whose objects it may use, and must not block: ``asyncio.to_thread`` is for what does."""
    on_revoked: RebalanceCallback
    """Called with the partitions that are given up: no more records of them come; offsets may still be committed."""
    on_lost: RebalanceCallback
    """Called with the partitions that were taken away because the coordinator did not receive this member's heartbeats:
    other members may read them already. Without this callback, ``on_revoked`` is called."""
    on_trimmed: Literal["error", "earliest"]
    """What to do where records were removed before they were read: "earliest" (the default) continues with the oldest
    record left, and logs a warning with the number of records missed (`GroupConsumer.trimmed`); "error" raises
    OffsetOutOfRange."""
    rack: str
    """Partitions with a replica in this rack are preferred, and read from that replica while it is in sync."""
    client_id: str
    """Shown in the group's description. Default: host name and process id."""
    isolation: Isolation
    max_bytes: int
    max_wait_ms: int
    prefetch_bytes: int
    unavailable_timeout_ms: int
    """This option and those above, from `isolation` on: as for a consumer without a group."""


def group_consumer(
    router: Router, topics: tuple[str, ...], group: str, **options: Unpack[GroupOptions]
) -> GroupConsumer:
    """See `Client.group_consumer`."""
    _expect_known(options)
    if not topics:
        raise InvalidArgument("names no topic", field="topic")
    commit, start = options.get("commit", "after"), options.get("start", "earliest")
    if commit not in ("after", "before", "manual", "none"):
        raise InvalidArgument(f'commit is "after", "before", "manual" or "none", not {commit!r}', field="commit")
    if start not in ("earliest", "latest", "error"):
        raise InvalidArgument(f'start is "earliest", "latest" or "error" in a group, not {start!r}', field="start")
    if options.get("assignor", "") not in _ASSIGNORS:
        raise InvalidArgument(f"assignor is one of {sorted(_ASSIGNORS)[1:]}", field="assignor")
    session_ms, rebalance_ms = options.get("session_timeout_ms", 30_000), options.get("rebalance_timeout_ms", 60_000)
    in_range(1_000, _HOUR_MS, session_timeout_ms=session_ms, rebalance_timeout_ms=rebalance_ms)
    interval_ms = options.get("commit_interval_ms", 1_000)
    in_range(1, _HOUR_MS, commit_interval_ms=interval_ms)
    fetch: dict[str, Any] = {
        name: value for name, value in options.items() if name in FetchSettings.__dataclass_fields__
    }
    member = MemberSettings(
        topics=tuple(dict.fromkeys(topics)),
        assignor=_ASSIGNORS[options.get("assignor", "")],
        session_timeout_ms=session_ms,
        rebalance_timeout_ms=rebalance_ms,
        instance_id=options.get("instance_id", ""),
        rack=options.get("rack", ""),
        client_id=options.get("client_id", f"{socket.gethostname()}/{os.getpid()}"),
    )
    settings = GroupSettings(
        commit=commit,
        commit_interval_ms=interval_ms,
        start=start,
        timeout_ms=min(TIMEOUT_MS, session_ms),
        revoke_wait_ms=rebalance_ms // 2,
        on_assigned=options.get("on_assigned"),
        on_revoked=options.get("on_revoked"),
        on_lost=options.get("on_lost"),
    )
    kind = traced(GroupConsumer)
    return kind(topics, router, CoordinatorCalls(router, group), FetchSettings(**fetch), member, settings)


def _expect_known(options: Mapping[str, object]) -> None:
    """Raises InvalidArgument for an option that a member of a group does not have: if a misspelt ``commit`` were
    ignored, records would be committed that were never processed."""
    for name, value in options.items():
        if name in GroupOptions.__annotations__ or (name in _WITHOUT_GROUP and value is None):
            continue
        if name in _WITHOUT_GROUP:
            raise InvalidArgument(f"{name} is for a consumer without a group: {_WITHOUT_GROUP[name]}", field=name)
        raise unknown_option(name, "a member of a group", GroupOptions.__annotations__, _ELSEWHERE)


# -- administration ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class GroupSummary:
    group: str
    members: int
    epoch: int
    topics: tuple[str, ...]
    """The topics that members read."""


@dataclass(frozen=True, slots=True)
class GroupMemberDescription:
    member_id: str
    instance_id: str
    client_id: str
    rack: str
    topics: tuple[str, ...]
    assigned: tuple[Partition, ...]
    revoking: tuple[Partition, ...]
    """Partitions that the member has to give up, and has not yet confirmed."""
    session_timeout_ms: int
    last_heard_ms: int
    """Milliseconds since the coordinator received the member's last heartbeat."""


@dataclass(frozen=True, slots=True)
class CommittedOffset:
    offset: int
    """The offset of the next record to be read: every record below it is processed."""
    metadata: str
    """The program's own text, stored with the offset. Empty: there is none."""
    committed_at_ms: int
    """In milliseconds since the Unix epoch."""


@dataclass(frozen=True, slots=True)
class GroupPartitionDescription:
    topic: str
    partition: int
    committed: int | None
    metadata: str
    committed_at_ms: int | None
    """In milliseconds since the Unix epoch."""
    member_id: str
    """The member that reads the partition. Empty: none does."""
    high_watermark: int | None
    lag: int | None
    """Records that the group has not committed. None, like `high_watermark`, where the leader did not answer."""
    lag_ms: int | None
    """Milliseconds since the first of these records was appended."""


@dataclass(frozen=True, slots=True)
class GroupDescription:
    group: str
    epoch: int
    assignor: str
    members: tuple[GroupMemberDescription, ...]
    partitions: tuple[GroupPartitionDescription, ...]
    coordinator: int | None
    """Id of the node that coordinates the group."""


@dataclass(frozen=True, slots=True)
class OffsetReset:
    partition: int
    before: int | None
    after: int


class Groups(ClientPart):
    """``client.groups``."""

    async def list(self, *, timeout_ms: int = TIMEOUT_MS) -> tuple[GroupSummary, ...]:
        """All groups that have members or committed offsets, sorted by name."""
        request = groups_pb2.ListConsumerGroupsRequest()
        answer = await self._read(lambda node: node.groups.ListConsumerGroups, request, timeout_ms)
        return tuple(
            GroupSummary(group.group, group.members, group.group_epoch, tuple(group.topics)) for group in answer.groups
        )

    async def describe(self, group: str, *, lag: bool = True, timeout_ms: int = TIMEOUT_MS) -> GroupDescription:
        """Describe a group's members, its partitions, and the lag of each partition. Raises UnknownGroup."""
        request = checked(groups_pb2.DescribeConsumerGroupRequest)(group=group, without_lag=not lag)
        calls = CoordinatorCalls(self._router, group)
        answer = await calls.call(lambda node: node.groups.DescribeConsumerGroup, request, timeout_ms=timeout_ms)
        return _described(answer)

    async def committed(
        self, group: str, *, despite_transactions: bool = False, timeout_ms: int = TIMEOUT_MS
    ) -> dict[Partition, CommittedOffset]:
        """Committed offsets by (topic, number), with their metadata. They cover every commit that was acknowledged
        before this call. Raises UnknownGroup.

        While a transaction is open that commits offsets of the group, this call waits for its end, and raises NotReady
        if that does not come in time: whoever began to read at the present offsets would process records twice.
        `despite_transactions`: return them at once, to look at.
        """
        request = checked(groups_pb2.FetchOffsetsRequest)(group=group, despite_transactions=despite_transactions)
        calls = CoordinatorCalls(self._router, group)
        answer = await calls.call(lambda node: node.groups.FetchOffsets, request, timeout_ms=timeout_ms)
        return {
            (committed.topic, committed.partition): CommittedOffset(
                committed.offset, committed.metadata, committed.committed_at.ToMilliseconds()
            )
            for committed in answer.offsets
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
        """Commit for a program that reads the partitions without being a member: for each (topic, number) the next
        offset to be read. If the group does not exist, the commit creates it.

        Works only while the group has no members, and only forwards; `reset` goes back. `beside_members`: works also
        while the group has members, for records that were processed before they joined. The members continue reading at
        their own offsets; the next reader of a partition begins at the offset that was committed last. `metadata`: at
        most 4,096 bytes in UTF-8, a text for all offsets or for each, stored with the offset until a later commit
        replaces it. Safe to repeat.

        Raises GroupNotEmpty, UnknownTopic, UnknownPartition, InvalidArgument; PreconditionFailed where a higher offset
        is committed already (``metadata["committed_offset"]`` of the error). Each offset is committed or refused by
        itself: where some are refused, the first of their errors is raised, and names all refused partitions in
        ``metadata["refused"]``, as in "orders/0 orders/3"; the others are committed.
        """
        commit = commit_for_readers if beside_members else commit_outside
        raise_first(await commit(CoordinatorCalls(self._router, group), offsets, metadata, timeout_ms))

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
        """Set the offsets of a group without members: to "earliest" or "latest", to an offset, to a time (with a time
        zone: the first record appended then or later), or by `shift` records from the committed offset. `partitions`
        empty: all. `metadata`, at most 4,096 bytes in UTF-8, replaces what is stored with the offsets.

        Raises GroupNotEmpty, UnknownTopic, InvalidArgument naming the parameter. A `shift` is not sent again where it
        may have been applied: the error's outcome is UNKNOWN then, and ``committed`` returns the offsets as they are.
        """
        request = checked(groups_pb2.ResetOffsetsRequest)(
            group=group,
            topic=checked(groups_pb2.TopicPartitions)(topic=topic, partitions=partitions),
            dry_run=dry_run,
            metadata=metadata,
        )
        if (to is None) == (shift is None):
            meant = (
                f": {topic!r} was taken for the topic, which comes before" if topic in ("earliest", "latest") else ""
            )
            raise InvalidArgument(f"give either `to`, the place, or `shift`{meant}", field="to")
        if shift is not None:
            request.MergeFrom(checked(groups_pb2.ResetOffsetsRequest)(shift=shift))
        elif isinstance(to, datetime):
            request.appended_at.CopyFrom(to_timestamp(to, "to"))
        elif isinstance(to, int):
            request.MergeFrom(checked(groups_pb2.ResetOffsetsRequest)(offset=to))
        elif to == "earliest":
            request.earliest = True
        elif to == "latest":
            request.latest = True
        else:
            raise InvalidArgument(f'to is "earliest", "latest", an offset or a time, not {to!r}', field="to")
        calls = CoordinatorCalls(self._router, group)
        judge = may_retry_read if shift is None else may_retry_write
        answer = await calls.call(lambda node: node.groups.ResetOffsets, request, timeout_ms=timeout_ms, judge=judge)
        return tuple(
            OffsetReset(changed.partition, changed.before if changed.HasField("before") else None, changed.after)
            for changed in answer.offsets
        )

    async def delete(self, group: str, *, timeout_ms: int = TIMEOUT_MS) -> None:
        """Delete a group without members, and its offsets. Raises GroupNotEmpty, UnknownGroup."""
        request = checked(groups_pb2.DeleteConsumerGroupRequest)(group=group)
        await self._forget(group, lambda node: node.groups.DeleteConsumerGroup, request, timeout_ms)

    async def delete_offsets(
        self, group: str, topic: str, partitions: Sequence[int] = (), *, timeout_ms: int = TIMEOUT_MS
    ) -> None:
        """Delete offsets of a group without members. `partitions` empty: all. Raises GroupNotEmpty, UnknownGroup."""
        request = checked(groups_pb2.DeleteOffsetsRequest)(
            group=group, topic=checked(groups_pb2.TopicPartitions)(topic=topic, partitions=partitions)
        )
        await self._forget(group, lambda node: node.groups.DeleteOffsets, request, timeout_ms)

    async def _forget(self, group: str, select: Select[Any, Any], request: Any, timeout_ms: int) -> None:
        doubt = OutcomeTracker()
        try:
            await CoordinatorCalls(self._router, group).call(select, request, timeout_ms=timeout_ms, doubt=doubt)
        except UnknownGroup:
            if not doubt.is_there:
                raise  # else an earlier attempt, whose answer was lost, has deleted it


def _described(answer: groups_pb2.DescribeConsumerGroupResponse) -> GroupDescription:
    names = {number: name for name, number in _ASSIGNORS.items()}
    members = tuple(
        GroupMemberDescription(
            wire.member_id,
            wire.instance_id,
            wire.client_id,
            wire.rack,
            tuple(wire.topics),
            _pairs(wire.assigned),
            _pairs(wire.revoking),
            wire.session_timeout.ToMilliseconds(),
            wire.last_heard.ToMilliseconds(),
        )
        for wire in answer.members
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
        for wire in answer.partitions
    )
    coordinator = answer.header.leader_node_id or None
    assignor = names.get(answer.assignor, str(answer.assignor))
    return GroupDescription(answer.group, answer.group_epoch, assignor, members, partitions, coordinator)


def _pairs(topics: Sequence[groups_pb2.TopicPartitions]) -> tuple[Partition, ...]:
    return tuple((topic.topic, number) for topic in topics for number in topic.partitions)
