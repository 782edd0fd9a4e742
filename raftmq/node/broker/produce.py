"""Produce: validate records, append them at the partition leader and return a receipt.

A batch built by the client is stored as it is, once ``batch_checker`` has found that readers can decode it. Plain
records are for clients without a library: the server partitions them by key, builds the batch and validates it.

    ProduceRequest ──> produce (a task waits) ──┐
    ProduceRequest ──> begin (a callback) ──────┼──> one prepared append ──> LocalPartitions
    CheckedAppend ───> begin_checked_append ───────────┘
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from google.protobuf.message import Message

from raftmq.common import grpc_status
from raftmq.common.ids import Offset, PartitionId
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.feature_gates import BATCH_PARTS, REPEATABLE_DELAYS
from raftmq.core.metadata.image import PartitionRecord, TopicRecord
from raftmq.core.records.batch import (
    HEADER_BYTES,
    CheckedBatch,
    PlainRecords,
    SequenceCheckMode,
    as_transactional,
    check_batch,
    check_message_id,
    check_records,
    decode_records_lazily,
    make_batch,
    merge_records,
    partition_for_key,
    plain_records,
)
from raftmq.core.records.batch_parts import build_batch_of_parts
from raftmq.core.records.column_decoder import check_batch_has_keys
from raftmq.core.records.deduplication_ids import build_batch_with_ids, check_record_ids
from raftmq.core.records.delays import check_delays
from raftmq.errors import InvalidArgument, NotReady, PreconditionFailed, RaftmqError, UnknownTopic
from raftmq.node.broker.batch_checker import BatchChecker
from raftmq.node.broker.dispatch.checked_append import CheckedAppend
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.fan_out import Answers
from raftmq.node.broker.dispatch.fan_out import partial_results as partial_answers
from raftmq.node.broker.dispatch.method_table import FanOut, LeaderTarget, Respond, Responders, SubRequest
from raftmq.node.broker.dispatch.request_validation import (
    OFFSET_MAX,
    check_transaction,
    expect_at_most,
    read_duration_ms,
)
from raftmq.node.broker.metadata_view import MetadataView, RoundRobin, positions_by_partition
from raftmq.node.controller.producer_id_ranges import is_from_other_cluster
from raftmq.node.partition.leader.append import Ack, Acks, AppendRequest, Done, TopicLimits
from raftmq.v1 import broker_pb2, queue_pb2, types_pb2

TIMEOUT_MAX_MS = 300_000
CHECKED_PRODUCERS_MAX = 10_000
PLAIN_RECORDS_MAX = 10_000
"""Maximum number of plain records in a request. Each blocks the event loop for microseconds."""

_ACKS = {
    types_pb2.ACKS_UNSPECIFIED: Acks.ALL,
    types_pb2.ACKS_ALL: Acks.ALL,
    types_pb2.ACKS_QUORUM: Acks.QUORUM,
    types_pb2.ACKS_LEADER: Acks.LEADER,
    types_pb2.ACKS_NONE: Acks.NONE,
}


class _PreparedAppend(NamedTuple):
    """An append that has passed all checks but those of the partition's leader."""

    topic: TopicRecord
    partition: PartitionRecord
    append: AppendRequest
    timeout_ms: int


class ProduceMethod:
    """Implements Produce. ``default_timeout_ms`` applies to requests that set no timeout."""

    def __init__(self, view: MetadataView, default_timeout_ms: int) -> None:
        self._view = view
        self._read_timeout_ms = partial(
            read_duration_ms, field="timeout", default=default_timeout_ms, low=1, high=TIMEOUT_MAX_MS
        )
        self._round_robin = RoundRobin(view.replicas)
        """Chooses partitions for requests that have neither a key nor a partition."""
        self._checked_producer_ids: set[int] = set()
        self._batch_checker = BatchChecker()

    def target(self, request: broker_pb2.ProduceRequest) -> Responders:
        """Validate a produce request, and return the partition leader or leaders to which it must be routed.

        If it names no partition, one is chosen and written into it. If its keys map to several partitions, it is split
        into one request for each.
        """
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        _check_request_fields(request, topic)
        acks_of(request)
        timeout_ms = self._read_timeout_ms(request)
        if request.parts:
            self._view.expect_cluster_version(BATCH_PARTS, "parts")
        if request.HasField("partition"):
            partition = self._view.partition(topic, request.partition)
            return LeaderTarget(partition.group, timeout_ms, request.no_forward)
        positions_of = self._positions_by_partition(request, len(topic.partitions))
        if len(positions_of) > 1:
            return FanOut(
                self._split_by_partition(request, topic, positions_of, timeout_ms), self.merge_responses, timeout_ms
            )
        reroute = None if positions_of else partial(self._reroute, request)
        request.partition = next(iter(positions_of)) if positions_of else self._round_robin.next(topic)
        group = topic.partitions[request.partition].group
        return LeaderTarget(group, timeout_ms, request.no_forward, amended=True, reroute=reroute)

    def parts(self, request: broker_pb2.ProduceRequest, topic: TopicRecord, count: int) -> list[SubRequest]:
        """Validate a produce request that has a message id, and split it by partition as if `topic` had `count`
        partitions. Deduplication uses this to find where the records of a retry went before the topic grew.
        """
        _check_request_fields(request, topic)
        acks_of(request)
        return self._split_by_partition(
            request, topic, self._positions_by_partition(request, count), self._read_timeout_ms(request)
        )

    def _reroute(self, request: broker_pb2.ProduceRequest) -> Responders:
        request.ClearField("partition")
        return self.target(request)

    async def produce(self, request: broker_pb2.ProduceRequest, context: CallContext) -> broker_pb2.ProduceResponse:
        """Append the request's records as the partition leader. The request has already been validated and routed."""
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        limits = self._view.append_limits(topic)
        prepared = _, partition, append, timeout_ms = self._prepare_append(request, context, topic, limits)
        await self._batch_checker.check(partition.group, append.records)
        if request.HasField("transaction"):
            key = TopicPartition(topic.topic_id, request.partition)
            ack = await self._view.transactions.append(partition.group, key, append, request.transaction, timeout_ms)
        else:
            ack = await self._view.local_partitions.append(partition.group, append, timeout_ms)
        return self._build_response(prepared, ack)

    def begin(self, request: broker_pb2.ProduceRequest, context: CallContext, settle: Respond) -> bool:
        """Start appending a produce request without an asyncio task, if the leader can do so immediately. Return
        whether the append was started.
        """
        if request.HasField("transaction"):
            return False  # the partition may first have to be registered with the coordinator
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        if (limits := self._view.append_limits(topic)).may_block:
            return False  # before the records are validated, which `produce` would repeat
        prepared = self._prepare_append(request, context, topic, limits)
        return self._begin_prepared_append(prepared, lambda ack: settle(partial(self._build_response, prepared, ack)))

    def begin_checked_append(self, append: CheckedAppend, done: Done) -> bool:
        """Start appending records that a front end has validated, after the checks that depend on the topic.

        Return False if only a Produce call can append them, or can say why not. Raises RaftmqError.
        """
        records = append.records
        try:
            topic = self._view.topic(append.topic, topic_id=append.topic_id)
            partition = topic.partitions[append.partition] if 0 <= append.partition < len(topic.partitions) else None
            if partition is None or not self._view.replicas.leads(partition.group):
                return False
            limits = self._view.append_limits(topic)
        except UnknownTopic, NotReady:
            return False  # a call waits for the metadata
        if isinstance(records, PlainRecords) and not _may_share_log_entry(records, limits):
            records = merge_records([records])
        if isinstance(records, CheckedBatch) and (records.transaction or records.size > limits.max_batch_bytes):
            return False
        if not topic.settings.deletes:
            _check_records_have_keys(records)
        request = AppendRequest(records, append.acks, limits)
        timeout_ms = min(append.timeout_ms, TIMEOUT_MAX_MS)
        return self._begin_prepared_append(_PreparedAppend(topic, partition, request, timeout_ms), done)

    def _begin_prepared_append(self, prepared: _PreparedAppend, done: Done) -> bool:
        _, partition, append, timeout_ms = prepared
        if not self._batch_checker.check_now(partition.group, append.records):
            return False
        return self._view.local_partitions.begin_append(partition.group, append, timeout_ms, done)

    def _prepare_append(
        self, request: broker_pb2.ProduceRequest, context: CallContext, topic: TopicRecord, limits: TopicLimits
    ) -> _PreparedAppend:
        partition = self._view.partition(topic, request.partition)
        records: PlainRecords | CheckedBatch | None = _batchable_records(request, limits)
        if records is None:
            records = _batch_of_parts(request, topic, limits) if request.parts else _checked_batch_of(request, topic)
            records = with_delays(records, request.delays_ms, self._view.image.cluster_version)
            if request.batch.header.codec == types_pb2.CODEC_KAFKA:
                records = with_kafka_sequences(records, resumes=request.resume_sequence)
            elif records.producer_id not in self._checked_producer_ids and not records.transaction:
                self._check_producer(records.producer_id)
        expected = Offset(request.expected_offset) if request.HasField("expected_offset") else None
        append = AppendRequest(records, acks_of(request), limits, expected)
        return _PreparedAppend(topic, partition, append, context.cap_to_remaining(self._read_timeout_ms(request)))

    def _check_producer(self, producer_id: int) -> None:
        """Reject a producer of another cluster, whose earlier batches are not here.

        Kafka's producers are exempt, because they are meant to continue after a failover, and their ids cannot be
        mistaken for local ones. So are transactions, whose coordinator checks the id and keeps it through a restore.
        """
        controller = self._view.controller
        if is_from_other_cluster(producer_id, controller.cluster_id, controller.image.next_producer_id):
            raise PreconditionFailed(
                f"producer id {producer_id} belongs to another cluster: check the address, or create a new producer",
                field="batch.header.producer_id",
            )
        if len(self._checked_producer_ids) >= CHECKED_PRODUCERS_MAX:
            self._checked_producer_ids.clear()
        self._checked_producer_ids.add(producer_id)

    def _build_response(self, prepared: _PreparedAppend, ack: Ack | RaftmqError) -> broker_pb2.ProduceResponse:
        if isinstance(ack, RaftmqError):
            raise ack
        topic, partition, _, _ = prepared
        return broker_pb2.ProduceResponse(
            header=self._view.header(partition.group, ack.term),
            receipt=build_receipt(topic, partition.partition, ack),
            high_watermark=self._view.high_watermark(partition.group),
        )

    def merge_responses(self, answers: Answers[SubRequest, broker_pb2.ProduceResponse]) -> Message:
        """Merge the responses into one that has a result for each partition."""
        merged = broker_pb2.ProduceResponse(header=self._view.header())
        for part, answer in partial_answers(answers):
            result = merged.results.add(partition=part.request.partition, record_positions=part.about)
            if isinstance(answer, RaftmqError):
                result.error.CopyFrom(grpc_status.to_message(answer))
            else:
                result.receipt.CopyFrom(answer.receipt)
                result.high_watermark = answer.high_watermark
        return merged

    def _positions_by_partition(
        self, request: broker_pb2.ProduceRequest, count: int
    ) -> Mapping[PartitionId, Sequence[int]]:
        """Group the record indexes by target partition, for a topic with `count` partitions.

        An empty result means that the records may go to any partition.
        """
        if count > 1 and request.HasField("batch"):
            # The broker does not read a batch's keys, and a key must always go to the same partition.
            raise InvalidArgument(
                "a batch requires a partition, because the broker does not split batches", field="partition"
            )
        positions_of = positions_by_partition(request.records, count)
        if positions_of:
            return positions_of
        if request.message_id:
            # A retry must reach the partition that knows the id, even if that partition is currently unavailable.
            return {partition_for_key(request.message_id.encode(), count): range(len(request.records))}
        return {}

    @staticmethod
    def _split_by_partition(
        request: broker_pb2.ProduceRequest,
        topic: TopicRecord,
        positions_of: Mapping[PartitionId, Sequence[int]],
        timeout_ms: int,
    ) -> list[SubRequest]:
        """Split a request by partition.

        All records are validated first, so that an error names the original index and nothing is appended.
        """
        check_records(request.records)
        parts = []
        for partition, positions in positions_of.items():
            part = broker_pb2.ProduceRequest(
                topic=request.topic,
                topic_id=request.topic_id,
                partition=partition,
                records=[request.records[position] for position in positions],
                acks=request.acks,
                no_forward=request.no_forward,
                message_id=request.message_id,
                delays_ms=[request.delays_ms[position] for position in positions] if request.delays_ms else (),
                transaction=request.transaction if request.HasField("transaction") else None,
            )
            if request.HasField("timeout"):
                part.timeout.CopyFrom(request.timeout)
            target = LeaderTarget(topic.partitions[partition].group, timeout_ms, request.no_forward)
            parts.append(SubRequest(part, positions, target))
        return parts


def _check_request_fields(request: broker_pb2.ProduceRequest, topic: TopicRecord) -> None:
    check_delays(request.delays_ms, request.records)
    if request.parts:
        _check_part_usage(request)
    elif request.HasField("batch"):
        if request.records:
            raise InvalidArgument("a request must have either a batch or plain records, not both", field="records")
        if request.message_id:
            raise InvalidArgument("the message id of a batch must be set in the batch header", field="message_id")
    elif not request.records:
        raise InvalidArgument("a request must have an encoded batch or a list of plain records", field="batch")
    if request.message_id:
        check_message_id(request.message_id, "message_id")
    if request.record_ids:
        _check_record_id_usage(request)
    if request.former_record_ids:
        check_record_ids(request.former_record_ids, len(request.record_ids), "former_record_ids")
    if request.HasField("transaction"):
        check_transaction(request.transaction)
    if request.HasField("expected_offset"):
        if not request.HasField("partition"):
            raise InvalidArgument("a partition is required when expected_offset is set", field="partition")
        expect_at_most(OFFSET_MAX, request.expected_offset, "expected_offset")
    if not request.records:
        return
    if len(request.records) > PLAIN_RECORDS_MAX:
        raise InvalidArgument(
            f"{len(request.records)} plain records exceed the limit of {PLAIN_RECORDS_MAX}: send them as a batch",
            field="records",
        )
    if not topic.settings.deletes:
        check_batch_has_keys(request.records, "records")


def _check_part_usage(request: broker_pb2.ProduceRequest) -> None:
    if not request.HasField("partition"):
        raise InvalidArgument(
            "a partition is required with parts, because deduplication is per partition", field="partition"
        )
    has_options = request.HasField("batch") or request.HasField("expected_offset") or request.HasField("transaction")
    if has_options or request.records or request.message_id or request.record_ids:
        raise InvalidArgument(
            "parts cannot be combined with other records or ids, an expected offset or a transaction", field="parts"
        )


def _check_record_id_usage(request: broker_pb2.ProduceRequest) -> None:
    if not request.HasField("partition"):
        raise InvalidArgument(
            "a partition is required when records have ids, because deduplication is per partition", field="partition"
        )
    if request.message_id or request.HasField("expected_offset") or request.HasField("transaction"):
        raise InvalidArgument(
            "record ids cannot be combined with a message id, an expected offset or a transaction", field="record_ids"
        )
    check_record_ids(request.record_ids, len(request.records))


def _batchable_records(request: broker_pb2.ProduceRequest, limits: TopicLimits) -> PlainRecords | None:
    """Return the records of a produce request if they can be batched with other requests into one log entry, and None
    otherwise.

    Only plain records without special options qualify.
    """
    if not request.records or request.message_id or request.HasField("expected_offset"):
        return None
    if request.HasField("transaction") or request.record_ids:
        return None
    if limits.is_bounded:
        return None
    records = plain_records(request.records)
    return records if _may_share_log_entry(records, limits) else None


def _may_share_log_entry(records: PlainRecords, limits: TopicLimits) -> bool:
    """If a backlog limit of the partition or a queue group applies, each request must be admitted separately."""
    return not limits.is_bounded and records.size + HEADER_BYTES <= limits.max_batch_bytes


def _check_records_have_keys(records: CheckedBatch | PlainRecords) -> None:
    if isinstance(records, PlainRecords):
        check_batch_has_keys(types_pb2.RecordSet.FromString(records.payload).records, "records")
    else:
        header = types_pb2.BatchHeader.FromString(records.header_bytes)
        check_batch_has_keys(types_pb2.RecordBatch(header=header, records=records.payload), "batch.records")


def with_kafka_sequences(batch: CheckedBatch, *, resumes: bool) -> CheckedBatch:
    """Mark a Kafka batch to use Kafka's rules for producer sequence numbers."""
    if not batch.producer_id:
        return batch
    return replace(batch, sequencing=SequenceCheckMode.RESUMING if resumes else SequenceCheckMode.WRAPPING)


def with_delays(batch: CheckedBatch, delays_ms: Sequence[int], cluster_version: int) -> CheckedBatch:
    """Let the leader count the validated delays of a batch with a message id, if the cluster version allows that."""
    if not (delays_ms and batch.message_id) or cluster_version < REPEATABLE_DELAYS:
        return batch
    return replace(batch, delays_ms=tuple(delays_ms))


def _batch_of_parts(request: broker_pb2.ProduceRequest, topic: TopicRecord, limits: TopicLimits) -> CheckedBatch:
    if limits.is_bounded:
        raise PreconditionFailed(
            f"topic {topic.name} has a backlog limit, which admits requests one by one: send each part alone",
            field="parts",
        )
    batch = build_batch_of_parts(request.parts, limits.max_batch_bytes)
    if not topic.settings.deletes:
        check_batch_has_keys(types_pb2.RecordSet.FromString(batch.payload).records, "parts.records")
    return batch


def _checked_batch_of(request: broker_pb2.ProduceRequest, topic: TopicRecord) -> CheckedBatch:
    transaction = request.transaction if request.HasField("transaction") else None
    if request.HasField("batch"):
        checked = check_batch(
            request.batch, max_batch_bytes=topic.settings.max_batch_bytes, transaction=transaction
        )  # fmt: skip
        if not topic.settings.deletes:
            check_batch_has_keys(request.batch, "batch.records")
        if request.check_records:
            expect_at_most(PLAIN_RECORDS_MAX, checked.count, "batch.header.count")
            check_records(decode_records_lazily(request.batch.header, request.batch.records), "batch.records")
        return checked
    if request.record_ids:
        return build_batch_with_ids(
            request.records, request.record_ids, topic.settings.max_batch_bytes, request.former_record_ids
        )
    made = make_batch(request.records, message_id=request.message_id, field="records")
    batch = check_batch(made, max_batch_bytes=topic.settings.max_batch_bytes, field="records")
    return batch if transaction is None else as_transactional(batch, transaction)


def acks_of(request: broker_pb2.ProduceRequest | queue_pb2.AckAndPublishRequest) -> Acks:
    acks = _ACKS.get(request.acks)
    if acks is None:
        raise InvalidArgument(f"{request.acks} is not a supported value for acks", field="acks")
    return acks


def build_receipt(topic: TopicRecord, partition: PartitionId, ack: Ack) -> types_pb2.Receipt:
    receipt = types_pb2.Receipt(
        topic=topic.name,
        topic_id=topic.topic_id,
        partition=partition,
        base_offset=ack.base_offset,
        count=ack.count,
        leader_epoch=ack.term,
        log_index=ack.index,
        append_time_ms=ack.wall_ms,
        replicas=ack.replicas,
        duplicate=ack.duplicate,
        queue_us=ack.queue_ms * 1000,
        sync_us=ack.sync_ms * 1000,
        replication_us=ack.replication_ms * 1000,
    )
    for offset, is_duplicate, wall_ms, term, index in ack.places:
        receipt.places.add(
            offset=offset, duplicate=is_duplicate, append_time_ms=wall_ms, leader_epoch=term, log_index=index
        )
    return receipt
