"""MoveBack: returns the messages of a dead-letter queue to the queues that they came from.

    lease ──> append a copy, with an id derived from the original's position ──> acknowledge

Nothing is acknowledged before its copy is committed, so no message is lost. If a call fails in between, the next one
appends the copy with the same id, and the destination drops it within its deduplication window.

All calls are made with the caller's permissions, so a forged origin would let a publisher write with them. A message
therefore moves only if a valid signature (a seal) proves its origin, and only to a queue that sends its dead letters
here.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.auth.permissions import Sees
from raftmq.common.auth.principals import NODE
from raftmq.core.metadata.cross_protocol_queues import AMQP, other_queue_groups
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.core.records.batch import partition_for_key
from raftmq.core.records.header_signatures import AMQP_SEAL, DEAD_LETTER_SEAL
from raftmq.core.records.headers import (
    DEAD_LETTER_PREFIX,
    DEATH_VALID_IN,
    KAFKA_DEAD_LETTER_PREFIX,
    LAST_DEATH_QUEUE,
    LEGACY_AMQP_ENVELOPE,
)
from raftmq.errors import Outcome, PreconditionFailed, RaftmqError
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import MethodHandler, unary
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.protocol_queue_names import declared_name
from raftmq.node.broker.queues.dead_letter_queues import DeadLetterQueues, DeadLetterSource
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.scheduling.memory_budget import CopyReservation
from raftmq.v1 import broker_pb2, queue_pb2, types_pb2
from raftmq.v1.groups_pb2 import ListConsumerGroupsRequest, ListConsumerGroupsResponse

WORK_MS = 20_000
"""A call starts no further batch after this time."""
LEASE_MS = 60_000
RELEASE_MS = 5_000
BATCH_MESSAGES = 500
BATCH_BYTES = 512 * 1024
HELD_MAX = 5_000
"""Maximum number of messages that a call skips. It keeps their leases, so that it does not receive them again."""
_ADDED_HEADERS = (DEAD_LETTER_PREFIX, KAFKA_DEAD_LETTER_PREFIX)
_SOURCE_TOPIC = DEAD_LETTER_PREFIX + "topic"
_SOURCE_PARTITION = DEAD_LETTER_PREFIX + "partition"
_ORIGIN_HEADERS = frozenset((_SOURCE_TOPIC, _SOURCE_PARTITION, LAST_DEATH_QUEUE, DEATH_VALID_IN))

ListGroups = Callable[[ListConsumerGroupsRequest], Awaitable[ListConsumerGroupsResponse]]


def source_queues_of(image: MetadataImage, topic: str) -> list[DeadLetterSource]:
    """Return the queue groups to which the messages of `topic` can return. Raise PreconditionFailed if none."""
    sources = list(DeadLetterQueues(image).sources(topic))
    if not sources:
        raise PreconditionFailed(
            f"{topic} is not a dead-letter queue: no queue sends dead letters to it", field="topic"
        )
    origins = [source for source in sources if source.group.settings.dead_letter_remove]
    if not origins:
        raise PreconditionFailed(
            f"{topic} has only copies of dead letters, and the originals are still in their source queue group: "
            "redrive them there",
            field="topic",
        )
    return origins


async def check_duplicate_delivery(
    image: MetadataImage, origins: Iterable[DeadLetterSource], list_groups: ListGroups, sees: Sees, *, allow: bool
) -> str:
    """Return a warning if other queue groups or consumer groups would get the moved messages again, or else an empty
    string. Unless `allow` is set, raise it as PreconditionFailed. Also raises the errors of `list_groups`.
    """
    for origin in origins:
        topic = origin.topic
        if other_queue_groups(image, topic, origin.group.name):
            readers = "other queue groups"
        elif GROUPS_TOPIC in image.topics and (await list_groups(ListConsumerGroupsRequest(topic=topic.name))).groups:
            readers = "consumer groups"
        else:
            continue
        name = (declared_name(topic) or topic.name) if sees(Resource.TOPIC, topic.name) else "a destination"
        warning = f"{readers} of {name} would receive its messages a second time"
        if not allow:
            raise PreconditionFailed(
                f"{warning}: set allow_duplicates (--allow-duplicates) to accept that", field="allow_duplicates"
            )
        return warning
    return ""


class MoveBackMethod:
    def __init__(self, view: MetadataView, groups: QueueGroupMethods, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._groups = groups
        self._dispatcher = dispatcher

    def entries(self) -> list[MethodHandler]:
        return [unary(rpc_methods.MOVE_BACK, self.move_back, target=self._check_queue_group_exists)]

    def _check_queue_group_exists(self, request: queue_pb2.MoveBackRequest) -> None:
        self._view.topic(request.topic)
        self._groups.group(request.topic, request.group)

    async def move_back(self, request: queue_pb2.MoveBackRequest, context: CallContext) -> queue_pb2.MoveBackResponse:
        if not request.allow_duplicates:
            image = self._view.image
            as_node = CallContext(context.deadline, NODE)
            await check_duplicate_delivery(
                image,
                source_queues_of(image, request.topic),
                lambda asked: self._dispatcher.call(rpc_methods.LIST_CONSUMER_GROUPS, asked, as_node),
                self._dispatcher.visibility_filter(context.caller),
                allow=False,
            )
        move = _RedriveProgress(self._view, self._dispatcher, request, CallContext(context.deadline, context.caller))
        try:
            group = self._groups.group(request.topic, request.group)
            # A restored cluster can give an offset to another message, while it remembers the id of the first one.
            await move.run(f"move back {self._view.controller.cluster_id} {group.id}")
        except RaftmqError as error:
            if move.response.moved:
                error.outcome = Outcome.UNKNOWN
                error.message = f"stopped after {move.response.moved:,} messages: {error.message}"
            raise
        finally:
            await move.release()
        return move.response


class _RedriveProgress:
    """The progress of one MoveBack call, which returns dead letters to their source queues."""

    def __init__(
        self, view: MetadataView, dispatcher: CallDispatcher, request: queue_pb2.MoveBackRequest, context: CallContext
    ) -> None:
        self.response = queue_pb2.MoveBackResponse(header=view.header())
        self._dispatcher = dispatcher
        self._request = request
        self._context = context
        image = view.image
        origins = source_queues_of(image, request.topic)
        self._header_signer = image.users.seals
        self._origins_by_topic_name = {origin.topic.name: origin.topic for origin in origins}
        self._origins_by_queue_name = {
            name: origin.topic
            for origin in origins
            if origin.group.name == AMQP
            and origin.group.settings.dead_letter_exchange
            and (name := declared_name(origin.topic))
        }
        self._held_delivery_tokens: set[bytes] = set()

    async def run(self, id_prefix: str) -> None:
        request = self._request
        call = self._dispatcher.call
        context = self._context
        working = context.with_time_limit(min(WORK_MS, context.remaining_ms // 2))
        bounds = await call(rpc_methods.LIST_OFFSETS, broker_pb2.ListOffsetsRequest(topic=request.topic), context)
        ends = {part.partition: part.high_watermark for part in bounds.partitions}
        while working.remaining_ms and len(self._held_delivery_tokens) < HELD_MAX:
            wanted = min(
                BATCH_MESSAGES, request.max_messages - self.response.moved if request.max_messages else HELD_MAX
            )
            messages = await self._receive(wanted) if wanted else ()
            if not messages:
                self.response.is_complete = True
                return
            self._held_delivery_tokens.update(message.token for message in messages)
            # Later messages stay, or one that is dead-lettered again at once would be moved forever.
            due = [message for message in messages if message.offset < ends.get(message.partition, 0)]
            for (topic, partition), batch in self._group_by_destination(due).items():
                async with CopyReservation(self._dispatcher.budget, sum(message.ByteSize() for message in batch)):
                    await call(rpc_methods.PRODUCE, _copy_request(topic, partition, batch, id_prefix), context)
                tokens = [message.token for message in batch]
                self.response.moved += len(tokens)
                await call(
                    rpc_methods.ACK,
                    queue_pb2.AckRequest(topic=request.topic, group=request.group, tokens=tokens),
                    context,
                )
                self._held_delivery_tokens.difference_update(tokens)

    async def _receive(self, count: int) -> Sequence[queue_pb2.QueueMessage]:
        smallest = min(topic.settings.max_batch_bytes for topic in self._origins_by_topic_name.values())
        request = queue_pb2.ReceiveRequest(
            topic=self._request.topic,
            group=self._request.group,
            max_messages=count,
            max_bytes=min(BATCH_BYTES, smallest // 2),
            lease=duration_from_ms(LEASE_MS),
            worker="move back",
            key_run_max=count,
            only_existing_group=True,
        )
        response = await self._dispatcher.call(rpc_methods.RECEIVE, request, self._context)
        return response.messages

    def _group_by_destination(
        self, messages: Sequence[queue_pb2.QueueMessage]
    ) -> Mapping[tuple[str, int], Sequence[queue_pb2.QueueMessage]]:
        """Group messages by destination topic and partition, and count those without a known origin.

        A retry produces the same grouping.
        """
        by_destination = defaultdict[tuple[str, int], list[queue_pb2.QueueMessage]](list)
        for message in messages:
            if (destination := self._destination(message)) is None:
                self.response.skipped += 1
            else:
                by_destination[destination].append(message)
        return by_destination

    def _destination(self, message: queue_pb2.QueueMessage) -> tuple[str, int] | None:
        """Return the topic and partition to which a message returns, or None if its origin is not verified."""
        record = message.record
        appended_ms = message.append_time_ms
        headers = {
            header.name: header.value.decode(errors="replace")
            for header in record.headers
            if header.name in _ORIGIN_HEADERS
        }
        topic = self._origins_by_topic_name.get(headers.get(_SOURCE_TOPIC, ""))
        if topic is not None and self._header_signer.is_trusted(DEAD_LETTER_SEAL, record, appended_ms):
            return topic.name, _choose_partition(topic, message, headers.get(_SOURCE_PARTITION, ""))
        if (topic := self._origins_by_queue_name.get(headers.get(LAST_DEATH_QUEUE, ""))) is None:
            return None
        # Only records of earlier releases may lack the header. A publisher can push it out of a new record's headers
        # by sending very many others.
        is_legacy = record.headers[0].name == LEGACY_AMQP_ENVELOPE
        valid_in = headers.get(DEATH_VALID_IN, self._request.topic if is_legacy else "")
        if valid_in == self._request.topic and self._header_signer.is_trusted(AMQP_SEAL, record, appended_ms):
            return topic.name, _choose_partition(topic, message)
        return None

    async def release(self) -> None:
        """Release the messages that were not moved, so that they are available in the dead-letter queue again, without
        counting a delivery attempt. If this fails, their leases expire instead.
        """
        if self._held_delivery_tokens:
            request = queue_pb2.ReleaseRequest(
                topic=self._request.topic,
                group=self._request.group,
                tokens=sorted(self._held_delivery_tokens),
                undelivered=True,
            )
            with suppress(RaftmqError):
                await self._dispatcher.call(rpc_methods.RELEASE, request, CallContext.for_new_call(RELEASE_MS, NODE))


def _copy_request(
    topic: str, partition: int, messages: Sequence[queue_pb2.QueueMessage], id_prefix: str
) -> broker_pb2.ProduceRequest:
    return broker_pb2.ProduceRequest(
        topic=topic,
        partition=partition,
        records=[_restore_original_record(message.record) for message in messages],
        record_ids=[f"{id_prefix} {message.partition} {message.offset}" for message in messages],
    )


def _choose_partition(topic: TopicRecord, message: queue_pb2.QueueMessage, original: str = "") -> int:
    """Return the `original` partition if the topic has it, and otherwise choose one as a producer would."""
    count = len(topic.partitions)
    record = message.record
    with suppress(ValueError):
        if 0 <= (partition := int(original)) < count:
            return partition
    return partition_for_key(record.key, count) if record.HasField("key") else message.offset % count


def _restore_original_record(record: types_pb2.Record) -> types_pb2.Record:
    """Return a dead letter as it is published back to its source queue: without its dead-letter headers, delay and
    expiry. The signed headers that identify its sender stay valid.
    """
    return types_pb2.Record(
        key=record.key if record.HasField("key") else None,
        value=record.value if record.HasField("value") else None,
        headers=[header for header in record.headers if not header.name.startswith(_ADDED_HEADERS)],
        timestamp_ms=record.timestamp_ms,
        priority=record.priority,
    )
