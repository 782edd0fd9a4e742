"""Provides ``client.queues``, which manages work queues (queue groups) and dead letters, and receives and acknowledges
messages without a worker.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Literal, Unpack

from raftmq.client.admin.temporary_queues import TemporaryQueues
from raftmq.client.net.protobuf_conversion import (
    in_range,
    to_duration,
    to_timestamp,
    unknown_option_error,
    validating_constructor,
)
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, SHARES, AdminApiBase
from raftmq.client.queues.acknowledgements import SettleKind, SettleOptions, build_settle_request
from raftmq.client.retry import may_retry_read, may_retry_receive
from raftmq.common import grpc_status, rpc_methods
from raftmq.common.protobuf_conversion import from_message
from raftmq.errors import InvalidArgument, RaftmqError, UnexpectedVersion, UnknownQueueGroup
from raftmq.settings import QUEUE_GROUP_SETTINGS
from raftmq.settings import QueueChanges as QueueChanges
from raftmq.settings import QueueSettings as QueueSettings
from raftmq.v1 import queue_pb2

State = Literal["ready", "leased", "delayed", "parked"]
RECEIVE_MARGIN_MS = 10_000
"""How much longer than the long poll itself a node may take to respond."""


@dataclass(frozen=True, slots=True)
class QueueGroupDescription:
    """A work queue (queue group) and its settings."""

    topic: str
    group: str
    settings: QueueSettings
    """The group's own settings, without the effect of policies."""
    version: int
    effective_settings: QueueSettings | None = None
    """The settings that are in force, if a policy makes them differ from `settings`."""
    policy: str = ""
    operator_policy: str = ""


@dataclass(frozen=True, slots=True)
class QueueCounts:
    """The number of messages in each state in one partition. See `raftmq.v1.QueueCounts`."""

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
    """The number of parked messages that have not been forwarded to the dead-letter topic or exchange yet."""
    breaker_open_until_ms: int | None = None
    """When the open circuit breaker's pause ends, in Unix milliseconds on the leader's clock. None if it is not
    open."""
    breaker_trying: bool = False
    """Whether the breaker is half-open: messages are delivered one at a time until one is acknowledged."""
    breaker_opened: int = 0
    """How often the circuit breaker has opened."""
    overflowed: int = 0
    """The number of messages dropped or parked because the group exceeded its depth limit. See
    `QueueSettings.overflow`.
    """
    purged: int = 0

    @property
    def backlog(self) -> int:
        """The number of unfinished messages in any state, including records that the queue group has not read yet."""
        return self.ready + self.waiting + self.leased + self.delayed + self.parked + self.unseen


@dataclass(frozen=True, slots=True)
class PeekedMessage:
    """A record and its delivery state in a queue, such as ready or dead-lettered. See `raftmq.v1.PeekedMessage`."""

    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]
    append_time_ms: int
    """When the record was appended. If it cannot be read, this is 0, and the key, value and headers are missing."""
    attempts: int
    failures: int
    worker: str
    remaining_ms: int | None
    reason: str
    error: str
    parked_at_ms: int | None
    redrives: int
    routed: bool = False
    """Whether the message was copied to the dead-letter topic."""
    waiting: bool = False
    """Whether the message is ready, but waits for earlier messages with the same key."""
    topic_id: int = 0
    """The id of the topic that `offset` belongs to, for `Queues.redrive` and `Queues.drop_parked`."""


@dataclass(frozen=True, slots=True)
class Redriven:
    """The result of redriving (redelivering) the dead letters of one partition that match a filter."""

    partition: int
    matched: int
    redriven: int
    looping: int
    """The number of messages that stay parked because they have reached the group's limit on redrives."""
    remaining: int
    error: RaftmqError | None
    """The error if the partition failed, in which case all counts are 0. None on success."""


@dataclass(frozen=True, slots=True)
class Dropped:
    """The result of deleting the dead letters of one partition that match a filter."""

    partition: int
    matched: int
    dropped: int
    error: RaftmqError | None
    """The error if the partition failed, in which case all counts are 0. None on success."""


@dataclass(frozen=True, slots=True)
class ProcessedKey:
    """An idempotency key that a queue consumer recorded when it acknowledged a message."""

    key: bytes
    partition: int
    offset: int
    """Offset of the message that was acknowledged with the key."""
    processed_at_ms: int
    """When the message was acknowledged, in milliseconds since the Unix epoch, by the partition's clock."""


@dataclass(frozen=True, slots=True)
class ReceivedMessage:
    """A received message, which is hidden from other consumers until it is acknowledged or rejected by its `token`, or
    its lease expires.

    The fields mean the same as in `QueueMessage`.
    """

    partition: int
    offset: int
    token: bytes
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]
    attempt: int
    failures: int
    append_time_ms: int
    first_delivery_time_ms: int | None


@dataclass(frozen=True, slots=True)
class SettledTokens:
    """The result of acknowledging or rejecting several messages. Each message is identified by its position in the
    call.
    """

    refused: dict[int, RaftmqError]
    """The errors of messages that were not settled: LeaseExpired, or the error of an unavailable partition."""
    at_end: tuple[int, ...] = ()
    """The messages that were parked or dropped instead of redelivered, after too many failures or deliveries."""
    already_processed: tuple[int, ...] = ()
    """The messages whose processed key had already been recorded for another message."""


@dataclass(frozen=True, slots=True)
class MoveBackResult:
    """The result of moving dead letters back to their source topics with `Queues.move_back`."""

    moved: int
    skipped: int
    """The number of messages that stay because their origin is unknown."""
    is_complete: bool
    """False if the call stopped early, and more messages remain."""


class Queues(AdminApiBase):
    """Manages work queues (queue groups) and dead letters, as ``client.queues``.

    Reads are retried after any retriable error. Changes are retried only if they certainly were not applied.
    """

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
        """Create a work queue (queue group), or replace all of its settings. If `settings` is None, the defaults are
        used.

        Use `alter_group` to change individual settings. Raises InvalidArgument naming the field, UnknownTopic and
        UnexpectedVersion.
        """
        request = validating_constructor(queue_pb2.SetGroupRequest)(
            topic=topic,
            group=group,
            settings=settings_to_proto(settings or QueueSettings()),
            expected_version=expected_version,
            validate_only=validate_only,
        )
        response = await self._write(rpc_methods.SET_GROUP, request, timeout_ms)
        return _to_group_description(response.group)

    async def alter_group(
        self, topic: str, group: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS, **changes: Unpack[QueueChanges]
    ) -> QueueGroupDescription:
        """Change individual settings of a queue group, named as in `QueueSettings`, such as ``paused=True``.

        The other settings are preserved, even if another client alters the group concurrently. Raises InvalidArgument
        naming the field, UnknownQueueGroup and UnknownTopic.
        """
        for name in sorted(changes.keys() - QueueChanges.__annotations__.keys()):
            raise unknown_option_error(name, "a queue group", QueueChanges.__annotations__, {}, prefix="settings.")

        async def attempt() -> QueueGroupDescription:
            matches = [
                candidate
                for candidate in await self.list_groups(topic, timeout_ms=timeout_ms)
                if candidate.group == group
            ]
            if not matches:
                raise UnknownQueueGroup(f"topic {topic} has no queue group {group!r}", field="group")
            settings = replace(matches[0].settings, **changes)
            version = matches[0].version
            return await self.set_group(topic, group, settings, expected_version=version, timeout_ms=timeout_ms)

        # Another client has altered the group, or the node that returned its settings had stale metadata.
        return await self._router.policy.call(
            attempt, lambda error: isinstance(error, UnexpectedVersion), timeout_ms=timeout_ms
        )

    async def delete_group(self, topic: str, group: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Delete a queue group and its state, but keep the records. Raises UnknownQueueGroup and UnknownTopic."""
        request = validating_constructor(queue_pb2.DeleteGroupRequest)(topic=topic, group=group)
        await self._write(rpc_methods.DELETE_GROUP, request, timeout_ms)

    async def list_groups(
        self, topic: str = "", *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[QueueGroupDescription, ...]:
        """Return the queue groups of `topic`, or of all topics if it is empty."""
        request = validating_constructor(queue_pb2.ListGroupsRequest)(topic=topic)
        response = await self._read(rpc_methods.LIST_GROUPS, request, timeout_ms)
        return tuple(map(_to_group_description, response.groups))

    async def list_temporary(self, name_contains: str = "", *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> TemporaryQueues:
        """Return the temporary AMQP queues, which nodes keep in memory."""
        request = validating_constructor(queue_pb2.ListTemporaryQueuesRequest)(name_contains=name_contains)
        return TemporaryQueues.of(await self._read(rpc_methods.LIST_TEMPORARY_QUEUES, request, timeout_ms))

    async def describe_group(
        self, topic: str, group: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[QueueGroupDescription, tuple[QueueCounts, ...]]:
        """Return a queue group's settings, and its message counts by state for each partition. Raises
        UnknownQueueGroup.
        """
        request = validating_constructor(queue_pb2.DescribeGroupRequest)(topic=topic, group=group)
        response = await self._read(rpc_methods.DESCRIBE_GROUP, request, timeout_ms)
        counts = sorted(
            (from_message(QueueCounts, partition_counts) for partition_counts in response.partitions),
            key=lambda partition_counts: partition_counts.partition,
        )
        return _to_group_description(response.group), tuple(counts)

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
        """Return a partition's messages in one delivery state, such as dead-lettered, from `offset` on, and the offset
        to continue from. The messages are not consumed.

        A page holds about 1 MiB at most, and may be empty even if more follow. The next offset is None after the last.
        """
        wanted = queue_pb2.MessageState.Value(f"MESSAGE_STATE_{state.upper()}")
        request = validating_constructor(queue_pb2.PeekRequest)(
            topic=topic, group=group, partition=partition, state=wanted, offset=offset, max_messages=max_messages
        )
        answer = await self._read(rpc_methods.PEEK, request, timeout_ms)
        messages = tuple(_to_peeked_message(partition, answer.topic_id, message) for message in answer.messages)
        return messages, answer.next_offset if answer.HasField("next_offset") else None

    async def receive(
        self,
        topic: str,
        group: str,
        max_messages: int = 10,
        *,
        wait_ms: int = 0,
        lease_ms: int | None = None,
        key_run_max: int = 1,
        worker: str = "",
    ) -> list[ReceivedMessage]:
        """Receive and lease up to `max_messages` (at most 10,000, and about 1 MiB) in one request, without a
        `QueueWorker`.

        The messages come from the first partition that has any, plus those that are ready in the responding node's
        other partitions. Their leases are not extended automatically; see `settle` and `extend`.

        - wait_ms: how long to wait for the first message, up to 60 s.
        - lease_ms: the lease duration, 100 ms to 12 h. None uses the group's setting.
        - key_run_max: in a group ordered by key, the most messages with one key to return, in order. The caller must
          keep that order, and release the later ones if one fails.

        If the response is lost, its messages are redelivered when their lease expires. Raises InvalidArgument,
        UnknownTopic, QueuePaused, and the last error if no partition responded.
        """
        in_range(1, 10_000, max_messages=max_messages, key_run_max=key_run_max)
        request = validating_constructor(queue_pb2.ReceiveRequest)(
            topic=topic,
            group=group,
            max_messages=max_messages,
            max_wait=to_duration(wait_ms, "wait_ms"),
            lease=None if lease_ms is None else to_duration(lease_ms, "lease_ms"),
            key_run_max=key_run_max,
            worker=worker,
            fill=True,
        )
        response = await self._router.send_to_any_node(
            rpc_methods.RECEIVE,
            request,
            timeout_ms=SHARES * (wait_ms + RECEIVE_MARGIN_MS),
            judge=may_retry_receive,
        )
        return [_to_received_message(wire) for wire in response.messages]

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
        """Acknowledge, release, retry or dead-letter 1 to 10,000 messages by their tokens (`QueueMessage.token`).

        Any process can do this, not only the one that received them.

        `verdict` names a method of `QueueMessage`, and the other arguments mean the same as there. Raises
        InvalidArgument, UnknownQueueGroup, and the last error if no partition responded.
        """
        options = SettleOptions(SettleKind(verdict), delay_ms, reason, error)
        method, request = build_settle_request(topic, group, options, tokens, processed_keys)
        # Retries are safe: settling or extending a token again in the same way gets the same response.
        response = await self._router.send_to_any_node(method, request, timeout_ms=timeout_ms, judge=may_retry_read)
        return SettledTokens(
            _errors_by_position(response),
            tuple(getattr(response, "at_end", ())),
            tuple(getattr(response, "already_processed", ())),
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
        """Extend the leases (visibility timeouts) of messages to `lease_ms` from now, or by the queue's lease time if
        that is None.

        This also extends the other messages that share these leases, unless `alone` is set. See `QueueMessage.extend`.
        """
        lease = None if lease_ms is None else to_duration(lease_ms)
        request = validating_constructor(queue_pb2.ExtendRequest)(
            topic=topic, group=group, tokens=tokens, lease=lease, alone=alone
        )
        response = await self._router.send_to_any_node(
            rpc_methods.EXTEND, request, timeout_ms=timeout_ms, judge=may_retry_read
        )
        return SettledTokens(_errors_by_position(response))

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
        """Redeliver the dead letters (parked messages) that match every filter, up to `max_messages` per partition.

        At most `rate_per_s` are redriven per second, or all at once if it is 0. With `dry_run`, they are only counted.
        Pass `PeekedMessage.topic_id` along with `offsets`, so that the call raises UnknownTopic if the topic has been
        deleted and recreated.

        Raises InvalidArgument, UnknownQueueGroup. If only some partitions fail, their results have the error.
        """
        chosen = _build_dead_letter_filter(offsets, reason, error_contains, parked_after, parked_before)
        request = validating_constructor(queue_pb2.RedriveRequest)(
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
        response = await self._write(rpc_methods.REDRIVE, request, timeout_ms + DEFAULT_TIMEOUT_MS)
        return tuple(
            Redriven(
                result.partition,
                result.matched,
                result.redriven,
                result.looping,
                result.remaining,
                grpc_status.from_message(result.error) if result.HasField("error") else None,
            )
            for result in sorted(response.partitions, key=lambda result: result.partition)
        )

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
        """Discard the dead letters (parked messages) that match every filter, up to `max_messages` per partition.

        The records stay in the topic. With `dry_run`, they are only counted. See `redrive` for `topic_id` and the
        errors.
        """
        request = validating_constructor(queue_pb2.DropParkedRequest)(
            topic=topic,
            group=group,
            partition=partition,
            filter=_build_dead_letter_filter(offsets, reason, error_contains, parked_after, parked_before),
            max_messages=max_messages,
            dry_run=dry_run,
            topic_id=topic_id,
        )
        response = await self._write(rpc_methods.DROP_PARKED, request, timeout_ms)
        return tuple(
            Dropped(
                result.partition,
                result.matched,
                result.dropped,
                grpc_status.from_message(result.error) if result.HasField("error") else None,
            )
            for result in sorted(response.partitions, key=lambda result: result.partition)
        )

    async def find_processed(
        self,
        topic: str,
        group: str,
        keys: Sequence[bytes],
        *,
        partitions: Sequence[int] = (),
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> tuple[ProcessedKey, ...]:
        """Return those of the idempotency `keys` (1 to 1,000) that were recorded with an acknowledgement in this queue,
        in the same order.

        An empty `partitions` searches all. A key that is not found may have been evicted; see
        `QueueSettings.processed_keys_max`.

        Raises InvalidArgument, UnknownQueueGroup, and the error of a partition that failed.
        """
        request = validating_constructor(queue_pb2.FindProcessedKeysRequest)(
            topic=topic, group=group, keys=keys, partitions=partitions
        )
        response = await self._read(rpc_methods.FIND_PROCESSED_KEYS, request, timeout_ms)
        return tuple(
            ProcessedKey(keys[entry.position], entry.partition, entry.offset, entry.processed_at.ToMilliseconds())
            for entry in response.found
        )

    async def move_back(
        self, topic: str, group: str, *, max_messages: int = 0, allow_duplicates: bool = False, timeout_ms: int = 60_000
    ) -> MoveBackResult:
        """Move the messages of a dead-letter queue back to the topics that they came from.

        With `max_messages` 0, all messages that are there now are moved. After an error, no message is lost, and the
        call can be repeated. Raises UnknownQueueGroup, and PreconditionFailed if `topic` is not a dead-letter queue.

        Other queue groups of a destination receive the messages a second time. If there are any, this raises
        PreconditionFailed unless `allow_duplicates` is set.
        """
        request = validating_constructor(queue_pb2.MoveBackRequest)(
            topic=topic, group=group, max_messages=max_messages, allow_duplicates=allow_duplicates
        )
        response = await self._write(rpc_methods.MOVE_BACK, request, timeout_ms)
        return MoveBackResult(response.moved, response.skipped, response.is_complete)

    async def purge(
        self, topic: str, group: str, *, partitions: Sequence[int] = (), timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> int:
        """Discard the queue group's messages, except those in flight and dead letters, and return their number.

        The records stay in the topic. An empty `partitions` selects all. Raises UnknownQueueGroup, and
        the error of a partition that failed, in which case others may have been purged.
        """
        request = validating_constructor(queue_pb2.PurgeRequest)(topic=topic, group=group, partitions=partitions)
        return int((await self._write(rpc_methods.PURGE, request, timeout_ms)).purged)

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
        """Restart a queue group's delivery at an offset, at a time (with a time zone), or at the start or end of the
        log.

        This applies to the given partitions, or to all if none are given. Leases end, and parked messages are
        forgotten. Returns the new start offset of each partition. See `redrive` for `topic_id`.

        Raises InvalidArgument, UnknownQueueGroup, and the error of a partition that failed.
        """
        request = validating_constructor(queue_pb2.SeekGroupRequest)(
            topic=topic, group=group, partitions=partitions, topic_id=topic_id
        )
        if isinstance(position, datetime):
            request.appended_at.CopyFrom(to_timestamp(position, "position"))
        elif isinstance(position, int):
            request.MergeFrom(validating_constructor(queue_pb2.SeekGroupRequest)(offset=position))
        elif position in ("earliest", "latest"):
            setattr(request, position, True)
        else:
            raise InvalidArgument('must be "earliest", "latest", an offset or a time', field="position")
        response = await self._write(rpc_methods.SEEK_GROUP, request, timeout_ms)
        for sought in response.partitions:
            if sought.HasField("error"):
                raise grpc_status.from_message(sought.error)
        return {
            sought.partition: sought.offset
            for sought in sorted(response.partitions, key=lambda counts: counts.partition)
        }

    async def resume(
        self, topic: str, group: str, *, partitions: Sequence[int] = (), timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> None:
        """Resume delivery after a queue group's circuit breaker has opened, in `partitions` or, by default, in all.

        Raises UnknownQueueGroup, UnknownPartition, and the error of a partition that failed.
        """
        request = validating_constructor(queue_pb2.ResumeGroupRequest)(topic=topic, group=group, partitions=partitions)
        response = await self._write(rpc_methods.RESUME_GROUP, request, timeout_ms)
        for failure in response.failures:
            raise grpc_status.from_message(failure.error)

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
        """Cancel the delivery of a scheduled record that is not due yet. An empty `group` selects all queue groups.

        Pass the receipt's `topic_id`, so that the call raises UnknownTopic if the topic has been deleted and recreated.

        Returns the groups that will not get it, and those for which it was too late. Raises OffsetOutOfRange.
        """
        request = validating_constructor(queue_pb2.CancelScheduledRequest)(
            topic=topic, group=group, partition=partition, offset=offset, topic_id=topic_id
        )
        response = await self._write(rpc_methods.CANCEL_SCHEDULED, request, timeout_ms)
        return tuple(response.cancelled), tuple(response.too_late)


def _errors_by_position(response: Any) -> dict[int, RaftmqError]:
    return {failure.position: grpc_status.from_message(failure.error) for failure in response.failures}


# -- to and from the wire ----------------------------------------------------------------------------------------------


def settings_to_proto(settings: QueueSettings) -> queue_pb2.QueueGroupSettings:
    """Convert settings to their protobuf message. Raises InvalidArgument, naming the setting."""
    message = queue_pb2.QueueGroupSettings()
    for setting in QUEUE_GROUP_SETTINGS:
        if setting.low and getattr(settings, setting.name) == 0:  # a node would take that for the default
            text = f"{setting.name} must be greater than 0; its default is {setting.default}"
            raise InvalidArgument(text, field=f"settings.{setting.name}")
    QUEUE_GROUP_SETTINGS.write(
        {setting.name: getattr(settings, setting.name) for setting in QUEUE_GROUP_SETTINGS}, message, "settings."
    )
    return message


def _to_group_description(wire: queue_pb2.QueueGroupInfo) -> QueueGroupDescription:
    def read(message: queue_pb2.QueueGroupSettings) -> QueueSettings:
        settings: dict[str, Any] = QUEUE_GROUP_SETTINGS.explicit_values(message, strict=False)
        return QueueSettings(**settings)

    effective = read(wire.effective_settings) if wire.HasField("effective_settings") else None
    return QueueGroupDescription(
        wire.topic, wire.group, read(wire.settings), wire.version, effective, wire.policy, wire.operator_policy
    )


def _to_peeked_message(partition: int, topic_id: int, wire: queue_pb2.PeekedMessage) -> PeekedMessage:
    record = wire.record
    return from_message(
        PeekedMessage,
        wire,
        partition=partition,
        key=record.key if record.HasField("key") else None,
        value=record.value if record.HasField("value") else None,
        headers=tuple((header.name, header.value) for header in record.headers),
        topic_id=topic_id,
    )


def _to_received_message(wire: queue_pb2.QueueMessage) -> ReceivedMessage:
    record = wire.record
    return ReceivedMessage(
        wire.partition,
        wire.offset,
        wire.token,
        record.key if record.HasField("key") else None,
        record.value if record.HasField("value") else None,
        tuple([(header.name, header.value) for header in record.headers]),
        wire.attempt,
        wire.failures,
        wire.append_time_ms,
        wire.first_delivery_time_ms or None,
    )


def _build_dead_letter_filter(
    offsets: Sequence[int],
    reason: str,
    error_contains: str,
    parked_after: datetime | None,
    parked_before: datetime | None,
) -> queue_pb2.ParkedFilter:
    chosen = validating_constructor(queue_pb2.ParkedFilter)(
        offsets=offsets, reason=reason, error_contains=error_contains
    )
    if parked_after is not None:
        chosen.parked_after.CopyFrom(to_timestamp(parked_after, "parked_after"))
    if parked_before is not None:
        chosen.parked_before.CopyFrom(to_timestamp(parked_before, "parked_before"))
    return chosen
