"""``client.queues``: settings and state of queue groups, dead letters, seeking; and settling by token."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Literal, TypedDict, Unpack

from raftmq import status
from raftmq.client import receiving_once
from raftmq.client.convert import checked, to_duration, to_timestamp, unknown_option
from raftmq.client.retry import may_retry_read
from raftmq.client.router import DEFAULT_TIMEOUT_MS, ClientPart
from raftmq.client.settling import SettleKind, SettleOptions, settle_request
from raftmq.client.temporary_queues import TemporaryQueues
from raftmq.errors import InvalidArgument, RaftmqError, UnexpectedVersion, UnknownQueueGroup
from raftmq.settings import QUEUE_GROUP_SETTINGS, OverflowPolicy
from raftmq.settings import QueueSettings as QueueSettings
from raftmq.v1 import queue_pb2

State = Literal["ready", "leased", "delayed", "parked"]


class QueueChanges(TypedDict, total=False):
    """The settings of a queue group that a call changes: see `QueueSettings`."""

    start: Literal["earliest", "latest"]
    ordered_by_key: bool
    lease_ms: int
    attempts_max: int
    backoff_first_ms: int
    backoff_factor_percent: int
    backoff_max_ms: int
    backoff_jitter_percent: int
    at_end: Literal["park", "drop"]
    drain_per_s: int
    fair_by: str
    retention: Literal["log", "delete_on_ack", "all_groups"]
    processed_keys_max: int
    breaker_failures: int
    breaker_pause_ms: int
    paused: bool
    expiry_is_failure: bool
    redrives_max: int
    dead_letter_topic: str
    dead_letter_remove: bool
    max_depth_records: int
    max_depth_bytes: int
    max_depth_age_ms: int
    overflow: OverflowPolicy
    sample_one_in: int
    depth_counts_leased: bool
    at_overflow: Literal["drop", "park"]
    message_ttl_ms: int
    at_expiry: Literal["drop", "park"]
    deliveries_max: int
    dead_letter_exchange: str
    dead_letter_routing_key: str
    priority_turns: int
    single_active_worker: bool
    late_acks: bool


@dataclass(frozen=True, slots=True)
class QueueGroupDescription:
    topic: str
    group: str
    settings: QueueSettings
    version: int


@dataclass(frozen=True, slots=True)
class QueueCounts:
    """How many of a partition's records are in which state; see `raftmq.v1.QueueCounts`."""

    partition: int
    ready: int
    waiting: int
    leased: int
    delayed: int
    parked: int
    done: int
    unseen: int
    lowest_unfinished: int
    leases: int
    start: int
    acked: int
    retried: int
    expired_leases: int
    dropped: int
    expired: int
    skipped: int
    unrouted: int = 0
    """Messages that are parked, and not sent to the dead-letter topic or exchange yet."""
    breaker_open_until_ms: int | None = None
    """Until when the circuit breaker is open, in Unix milliseconds by the partition's leader; None: it is not open."""
    breaker_trying: bool = False
    """The breaker was open, and no message has been acknowledged since: they are delivered one at a time."""
    breaker_opened: int = 0
    """How often the circuit breaker has opened."""
    overflowed: int = 0
    """Messages dropped or parked because the group was deeper than its limit; see `QueueSettings.overflow`."""
    purged: int = 0

    @property
    def backlog(self) -> int:
        """All messages that are not done, including messages that the group has not seen yet."""
        return self.ready + self.waiting + self.leased + self.delayed + self.parked + self.unseen


@dataclass(frozen=True, slots=True)
class PeekedMessage:
    """A record and its state; see `raftmq.v1.PeekedMessage`."""

    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]
    append_time_ms: int
    """When the record was appended; 0: the record cannot be read, and has no key, value and headers here."""
    attempts: int
    failures: int
    worker: str
    remaining_ms: int | None
    reason: str
    error: str
    parked_at_ms: int | None
    redrives: int
    routed: bool = False
    """The message was copied to the dead-letter topic."""
    waiting: bool = False
    """The message is ready, but waits for earlier messages of its key."""
    topic_id: int = 0
    """The id of the topic that `offset` belongs to, for `Queues.redrive` and `Queues.drop_parked`."""


@dataclass(frozen=True, slots=True)
class Redriven:
    """The result of redriving the parked messages of a partition that match a filter."""

    partition: int
    matched: int
    redriven: int
    looping: int
    """Messages that stay parked, because they were redriven as often as the group's settings allow."""
    remaining: int
    error: RaftmqError | None
    """Why the partition did not answer; then the numbers are 0. None: it answered."""


@dataclass(frozen=True, slots=True)
class Dropped:
    """The result of removing the parked messages of a partition that match a filter."""

    partition: int
    matched: int
    dropped: int
    error: RaftmqError | None
    """Why the partition did not answer; then the numbers are 0. None: it answered."""


@dataclass(frozen=True, slots=True)
class ProcessedKey:
    """A key that the group remembers as processed."""

    key: bytes
    partition: int
    offset: int
    """Offset of the message that was acknowledged with the key."""
    processed_at_ms: int
    """When the message was acknowledged, in milliseconds since the Unix epoch, by the partition's clock."""


@dataclass(frozen=True, slots=True)
class SettledTokens:
    """The result of settling several messages, by their positions in the call."""

    refused: dict[int, RaftmqError]
    """Errors of messages that were not settled: LeaseExpired, or that of a partition that did not answer."""
    at_end: tuple[int, ...] = ()
    """Messages that were to come again, but have failed, or were delivered, too often: they are parked or dropped."""
    already_processed: tuple[int, ...] = ()
    """Messages whose key was remembered before: the work had been done already, for another message."""


class Queues(ClientPart):
    """``client.queues``. Reads are repeated while errors allow it; changes only if they were surely not applied."""

    # -- groups ------------------------------------------------------------------------------------------------------

    async def set_group(
        self,
        topic: str,
        group: str,
        settings: QueueSettings | None = None,
        *,
        expected_version: int = 0,
        validate_only: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> QueueGroupDescription:
        """Create a group, or replace all of its settings; `settings` None: by the defaults. `alter_group` changes some.

        Raises InvalidArgument naming the field, UnknownTopic, UnexpectedVersion.
        """
        request = checked(queue_pb2.SetGroupRequest)(
            topic=topic,
            group=group,
            settings=settings_to_proto(settings or QueueSettings()),
            expected_version=expected_version,
            validate_only=validate_only,
        )
        answer = await self._write(lambda node: node.queue.SetGroup, request, timeout_ms)
        return _group(answer.group)

    async def alter_group(
        self, topic: str, group: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS, **changes: Unpack[QueueChanges]
    ) -> QueueGroupDescription:
        """Change some settings of a group, by their names in `QueueSettings`: ``paused=True``. The others stay as they
        are, also if another client alters the group at the same time.

        Raises InvalidArgument naming the field, UnknownQueueGroup, UnknownTopic.
        """
        for name in sorted(changes.keys() - QueueChanges.__annotations__.keys()):
            raise unknown_option(name, "a queue group", QueueChanges.__annotations__, {}, prefix="settings.")

        async def attempt() -> QueueGroupDescription:
            found = [known for known in await self.list_groups(topic, timeout_ms=timeout_ms) if known.group == group]
            if not found:
                raise UnknownQueueGroup(f"topic {topic} has no queue group {group!r}", field="group")
            settings, version = replace(found[0].settings, **changes), found[0].version
            return await self.set_group(topic, group, settings, expected_version=version, timeout_ms=timeout_ms)

        # Another client has altered the group, or the node that returned its settings had stale metadata.
        return await self._router.policy.call(
            attempt, lambda error: isinstance(error, UnexpectedVersion), timeout_ms=timeout_ms
        )

    async def delete_group(self, topic: str, group: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Delete a group and its state; the records stay. Raises UnknownQueueGroup, UnknownTopic."""
        request = checked(queue_pb2.DeleteGroupRequest)(topic=topic, group=group)
        await self._write(lambda node: node.queue.DeleteGroup, request, timeout_ms)

    async def list_groups(
        self, topic: str = "", *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[QueueGroupDescription, ...]:
        """All groups of a topic; empty: of all topics."""
        request = checked(queue_pb2.ListGroupsRequest)(topic=topic)
        answer = await self._read(lambda node: node.queue.ListGroups, request, timeout_ms)
        return tuple(map(_group, answer.groups))

    async def list_temporary(self, name_contains: str = "", *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> TemporaryQueues:
        """The queues that RabbitMQ's clients keep in the memory of nodes."""
        request = checked(queue_pb2.ListTemporaryQueuesRequest)(name_contains=name_contains)
        return TemporaryQueues.of(await self._read(lambda node: node.queue.ListTemporaryQueues, request, timeout_ms))

    async def describe_group(
        self, topic: str, group: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[QueueGroupDescription, tuple[QueueCounts, ...]]:
        """A group's settings, and how many records are in which state, by partition. Raises UnknownQueueGroup."""
        request = checked(queue_pb2.DescribeGroupRequest)(topic=topic, group=group)
        answer = await self._read(lambda node: node.queue.DescribeGroup, request, timeout_ms)
        counts = sorted(map(_counts, answer.partitions), key=lambda counted: counted.partition)
        return _group(answer.group), tuple(counts)

    # -- messages ----------------------------------------------------------------------------------------------------

    async def peek(
        self,
        topic: str,
        group: str,
        partition: int,
        state: State = "parked",
        *,
        offset: int = 0,
        max_messages: int = 100,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> tuple[tuple[PeekedMessage, ...], int | None]:
        """Records of a partition in one state, from `offset` on, about 1 MiB at most; and the offset at which to
        continue (None: there are no more). An answer may have this offset but no records."""
        wanted = queue_pb2.MessageState.Value(f"MESSAGE_STATE_{state.upper()}")
        request = checked(queue_pb2.PeekRequest)(
            topic=topic, group=group, partition=partition, state=wanted, offset=offset, max_messages=max_messages
        )
        answer = await self._read(lambda node: node.queue.Peek, request, timeout_ms)
        messages = tuple(_peeked(partition, answer.topic_id, message) for message in answer.messages)
        return messages, answer.next_offset if answer.HasField("next_offset") else None

    receive = receiving_once.receive

    async def settle(
        self,
        topic: str,
        group: str,
        tokens: Sequence[bytes],
        verdict: Literal["ack", "release", "retry", "park"],
        *,
        delay_ms: int | None = None,
        reason: str = "",
        error: str = "",
        processed_keys: Sequence[bytes] = (),
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> SettledTokens:
        """Settle 1 to 10,000 messages by their tokens (`QueueMessage.token`), also from another process than the one
        that received them. `verdict` and the other arguments: as the methods of `QueueMessage`.

        Raises InvalidArgument, UnknownQueueGroup, and the last error if no partition answered.
        """
        options = SettleOptions(SettleKind(verdict), delay_ms, reason, error)
        select, request = settle_request(topic, group, options, tokens, processed_keys)
        # A token that is settled again in the same way gets the same answer, as does one that is extended.
        answer = await self._router.to_any(select, request, timeout_ms=timeout_ms, judge=may_retry_read)
        return SettledTokens(
            _refused(answer), tuple(getattr(answer, "at_end", ())), tuple(getattr(answer, "already_processed", ()))
        )

    async def extend(
        self,
        topic: str,
        group: str,
        tokens: Sequence[bytes],
        lease_ms: int | None = None,
        *,
        alone: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> SettledTokens:
        """Extend the leases of messages by their tokens, with all other messages of these leases: to `lease_ms` from
        now; None: as the group's settings say. `alone`: as in `QueueMessage.extend`."""
        lease = None if lease_ms is None else to_duration(lease_ms)
        request = checked(queue_pb2.ExtendRequest)(topic=topic, group=group, tokens=tokens, lease=lease, alone=alone)
        answer = await self._router.to_any(
            lambda node: node.queue.Extend, request, timeout_ms=timeout_ms, judge=may_retry_read
        )
        return SettledTokens(_refused(answer))

    async def redrive(
        self,
        topic: str,
        group: str,
        *,
        partition: int | None = None,
        offsets: Sequence[int] = (),
        reason: str = "",
        error_contains: str = "",
        parked_after: datetime | None = None,
        parked_before: datetime | None = None,
        max_messages: int = 1_000,
        rate_per_s: int = 0,
        dry_run: bool = False,
        topic_id: int = 0,
        timeout_ms: int = 30_000,
    ) -> tuple[Redriven, ...]:
        """Deliver parked messages again: those that match all of the filter, up to `max_messages` of each partition, at
        most `rate_per_s` a second (0: all at once). `dry_run`: only count them. Pass `PeekedMessage.topic_id` along
        with `offsets`: the call then raises UnknownTopic if the topic has been deleted and created again.

        Raises InvalidArgument, UnknownQueueGroup. If only some partitions fail, their results have the error.
        """
        chosen = _filter(offsets, reason, error_contains, parked_after, parked_before)
        request = checked(queue_pb2.RedriveRequest)(
            topic=topic,
            group=group,
            partition=partition,
            filter=chosen,
            max_messages=max_messages,
            rate_per_s=rate_per_s,
            dry_run=dry_run,
            timeout=to_duration(timeout_ms),
            topic_id=topic_id,
        )
        answer = await self._write(lambda node: node.queue.Redrive, request, timeout_ms + DEFAULT_TIMEOUT_MS)
        return tuple(
            Redriven(
                found.partition, found.matched, found.redriven, found.looping, found.remaining,
                status.from_message(found.error) if found.HasField("error") else None,
            )
            for found in sorted(answer.partitions, key=lambda found: found.partition)
        )  # fmt: skip

    async def drop_parked(
        self,
        topic: str,
        group: str,
        *,
        partition: int | None = None,
        offsets: Sequence[int] = (),
        reason: str = "",
        error_contains: str = "",
        parked_after: datetime | None = None,
        parked_before: datetime | None = None,
        max_messages: int = 1_000,
        dry_run: bool = False,
        topic_id: int = 0,
        timeout_ms: int = 30_000,
    ) -> tuple[Dropped, ...]:
        """Remove parked messages from the group: those that match all of the filter, up to `max_messages` of each
        partition. The records stay in the topic. `dry_run`: only count them. `topic_id` and errors: see `redrive`."""
        request = checked(queue_pb2.DropParkedRequest)(
            topic=topic,
            group=group,
            partition=partition,
            filter=_filter(offsets, reason, error_contains, parked_after, parked_before),
            max_messages=max_messages,
            dry_run=dry_run,
            topic_id=topic_id,
        )
        answer = await self._write(lambda node: node.queue.DropParked, request, timeout_ms)
        return tuple(
            Dropped(
                found.partition, found.matched, found.dropped,
                status.from_message(found.error) if found.HasField("error") else None,
            )
            for found in sorted(answer.partitions, key=lambda found: found.partition)
        )  # fmt: skip

    async def find_processed(
        self,
        topic: str,
        group: str,
        keys: Sequence[bytes],
        *,
        partitions: Sequence[int] = (),
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> tuple[ProcessedKey, ...]:
        """Which of `keys` (1 to 1,000) the group remembers as processed, in these partitions (empty: in all), in the
        order of the keys. A key that is not found may have been forgotten: `QueueSettings.processed_keys_max`.

        Raises InvalidArgument, UnknownQueueGroup, and the error of a partition that failed.
        """
        request = checked(queue_pb2.FindProcessedKeysRequest)(
            topic=topic, group=group, keys=keys, partitions=partitions
        )
        answer = await self._read(lambda node: node.queue.FindProcessedKeys, request, timeout_ms)
        return tuple(
            ProcessedKey(keys[found.position], found.partition, found.offset, found.processed_at.ToMilliseconds())
            for found in answer.found
        )

    async def purge(
        self, topic: str, group: str, *, partitions: Sequence[int] = (), timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> int:
        """Let the group be done with all its messages that are neither leased nor parked, in these partitions (empty:
        all). The records stay. Returns how many there were.

        Raises UnknownQueueGroup, ClusterTooOld, and the error of a partition that failed; others may be purged then.
        """
        request = checked(queue_pb2.PurgeRequest)(topic=topic, group=group, partitions=partitions)
        return int((await self._write(lambda node: node.queue.Purge, request, timeout_ms)).purged)

    async def seek(
        self,
        topic: str,
        group: str,
        position: Literal["earliest", "latest"] | int | datetime,
        *,
        partitions: Sequence[int] = (),
        topic_id: int = 0,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> dict[int, int]:
        """Let the group begin again at an offset, at a time (with a time zone), or at the start or end of the log; in
        these partitions (empty: all). Leases end, parked messages are forgotten. Returns where each begins. See
        `redrive` for `topic_id`.

        Raises InvalidArgument, UnknownQueueGroup, and the error of a partition that failed.
        """
        request = checked(queue_pb2.SeekGroupRequest)(
            topic=topic, group=group, partitions=partitions, topic_id=topic_id
        )
        if isinstance(position, datetime):
            request.appended_at.CopyFrom(to_timestamp(position, "position"))
        elif isinstance(position, int):
            request.MergeFrom(checked(queue_pb2.SeekGroupRequest)(offset=position))
        elif position in ("earliest", "latest"):
            setattr(request, position, True)
        else:
            raise InvalidArgument('is "earliest", "latest", an offset or a time', field="position")
        answer = await self._write(lambda node: node.queue.SeekGroup, request, timeout_ms)
        for sought in answer.partitions:
            if sought.HasField("error"):
                raise status.from_message(sought.error)
        return {sought.partition: sought.offset for sought in sorted(answer.partitions, key=lambda it: it.partition)}

    async def resume(
        self, topic: str, group: str, *, partitions: Sequence[int] = (), timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> None:
        """Close the circuit breaker in these partitions; empty: in all. Raises UnknownQueueGroup, UnknownPartition, and
        the error of a partition that failed.
        """
        request = checked(queue_pb2.ResumeGroupRequest)(topic=topic, group=group, partitions=partitions)
        answer = await self._write(lambda node: node.queue.ResumeGroup, request, timeout_ms)
        for failure in answer.failures:
            raise status.from_message(failure.error)

    async def cancel_scheduled(
        self,
        topic: str,
        partition: int,
        offset: int,
        *,
        group: str = "",
        topic_id: int = 0,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Do not deliver a record that waits for its `deliver_at_ms` to `group`; empty: to any group of the topic.
        Pass the receipt's `topic_id`: the call then raises UnknownTopic if the topic was deleted and created again.

        Returns the groups that will not get it, and those for which it was too late. Raises OffsetOutOfRange.
        """
        request = checked(queue_pb2.CancelScheduledRequest)(
            topic=topic, group=group, partition=partition, offset=offset, topic_id=topic_id
        )
        answer = await self._write(lambda node: node.queue.CancelScheduled, request, timeout_ms)
        return tuple(answer.cancelled), tuple(answer.too_late)


def _refused(answer: Any) -> dict[int, RaftmqError]:
    return {failure.position: status.from_message(failure.error) for failure in answer.failures}


# -- to and from the wire ----------------------------------------------------------------------------------------------


def settings_to_proto(settings: QueueSettings) -> queue_pb2.QueueGroupSettings:
    """Raises InvalidArgument, naming the setting."""
    message = queue_pb2.QueueGroupSettings()
    for setting in QUEUE_GROUP_SETTINGS:
        if setting.low and getattr(settings, setting.name) == 0:  # nodes of earlier versions take 0 for the default
            text = f"{setting.name} is 0, which is too little; unless it is set, it is {setting.default}"
            raise InvalidArgument(text, field=f"settings.{setting.name}")
    QUEUE_GROUP_SETTINGS.write(
        {setting.name: getattr(settings, setting.name) for setting in QUEUE_GROUP_SETTINGS}, message, "settings."
    )
    return message


def _group(wire: queue_pb2.QueueGroupInfo) -> QueueGroupDescription:
    settings: dict[str, Any] = QUEUE_GROUP_SETTINGS.given(wire.settings, strict=False)
    return QueueGroupDescription(wire.topic, wire.group, QueueSettings(**settings), wire.version)


def _counts(wire: queue_pb2.QueueCounts) -> QueueCounts:
    values = {name: getattr(wire, name) for name in QueueCounts.__dataclass_fields__ if name != "breaker_open_until_ms"}
    is_open = wire.HasField("breaker_open_until")
    return QueueCounts(**values, breaker_open_until_ms=wire.breaker_open_until.ToMilliseconds() if is_open else None)


def _peeked(partition: int, topic_id: int, wire: queue_pb2.PeekedMessage) -> PeekedMessage:
    record = wire.record
    return PeekedMessage(
        partition=partition,
        offset=wire.offset,
        key=record.key if record.HasField("key") else None,
        value=record.value if record.HasField("value") else None,
        headers=tuple((header.name, header.value) for header in record.headers),
        append_time_ms=wire.append_time_ms,
        attempts=wire.attempts,
        failures=wire.failures,
        worker=wire.worker,
        remaining_ms=wire.remaining.ToMilliseconds() if wire.HasField("remaining") else None,
        reason=wire.reason,
        error=wire.error,
        parked_at_ms=wire.parked_at.ToMilliseconds() if wire.HasField("parked_at") else None,
        redrives=wire.redrives,
        routed=wire.routed,
        waiting=wire.waiting,
        topic_id=topic_id,
    )


def _filter(
    offsets: Sequence[int],
    reason: str,
    error_contains: str,
    parked_after: datetime | None,
    parked_before: datetime | None,
) -> queue_pb2.ParkedFilter:
    chosen = checked(queue_pb2.ParkedFilter)(offsets=offsets, reason=reason, error_contains=error_contains)
    if parked_after is not None:
        chosen.parked_after.CopyFrom(to_timestamp(parked_after, "parked_after"))
    if parked_before is not None:
        chosen.parked_before.CopyFrom(to_timestamp(parked_before, "parked_before"))
    return chosen
