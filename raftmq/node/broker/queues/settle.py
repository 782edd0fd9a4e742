"""Ack, Release, Retry, Park, Extend and AckAndPublish: acknowledging, requeuing and dead-lettering leased messages, and
extending their leases.

A token names its partition. A request with tokens of several partitions is split into one for each, which succeeds or
fails independently; a token whose lease has ended fails without affecting the others.

An Ack in a transaction reserves the messages: the transaction's marker in the same partition then acknowledges or
releases them.

AckAndPublish acknowledges messages of one partition and appends records to it, as one entry of its log. The batch gets
a message id derived from the tokens, so a repeated call is a duplicate whatever has happened to the leases since.
The id and the tokens cannot be guessed from each other.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Any

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.principals import CallerKind
from raftmq.common.ids import GroupId, PartitionId, ProducerId
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.feature_gates import WHOLE_WINDOWS
from raftmq.core.partition.queues.commands import PROCESSED_KEY_BYTES_MAX, SettleKind, Status
from raftmq.core.records.batch import CheckedBatch, check_batch, generated_id, make_batch
from raftmq.core.records.column_decoder import check_batch_has_keys
from raftmq.core.records.delays import check_delays
from raftmq.errors import InvalidArgument, RaftmqError
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.fan_out import Answers, partial_results
from raftmq.node.broker.dispatch.method_table import FanOut, LeaderTarget, MethodHandler, Responders, SubRequest, unary
from raftmq.node.broker.dispatch.request_validation import (
    check_transaction,
    duration_from_ms,
    expect_non_empty,
    read_duration_ms,
)
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.produce import PLAIN_RECORDS_MAX, TIMEOUT_MAX_MS, acks_of, build_receipt, with_delays
from raftmq.node.broker.queues.consumer_timeout import ConsumerTimeout
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.broker.queues.receive import (
    add_token_statuses,
    common_partition,
    lease_ms_of,
    partition_of_token,
    unpack_tokens,
)
from raftmq.node.partition.leader.append import Ack, Acks, AppendRequest
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.request_types import (
    DeliveryToken,
    ExtendRequest,
    PublishRequest,
    SettleRequest,
    TransactionalAckRequest,
)
from raftmq.settings import DELAY_MS_MAX
from raftmq.v1 import queue_pb2, types_pb2

LIMIT_MS = 10_000
"""Time limit for a call that sets no timeout."""
TOKENS_MAX = 10_000
PUBLISH_TOKENS_MAX = 1_000
"""Maximum number of tokens in AckAndPublish. They are stored in the batch header, which every read loads whole."""
REASON_BYTES_MAX = 128
ERROR_BYTES_MAX = 1024

Request = (
    queue_pb2.AckRequest
    | queue_pb2.ReleaseRequest
    | queue_pb2.RetryRequest
    | queue_pb2.ParkRequest
    | queue_pb2.ExtendRequest
)
_RESPONSES: dict[type[Any], type[Any]] = {
    queue_pb2.AckRequest: queue_pb2.AckResponse,
    queue_pb2.ReleaseRequest: queue_pb2.ReleaseResponse,
    queue_pb2.RetryRequest: queue_pb2.RetryResponse,
    queue_pb2.ParkRequest: queue_pb2.ParkResponse,
    queue_pb2.ExtendRequest: queue_pb2.ExtendResponse,
}


class SettleMethods:
    def __init__(self, view: MetadataView, groups: QueueGroupMethods, consumer_timeout: ConsumerTimeout) -> None:
        self._view = view
        self._consumer_timeout = consumer_timeout
        self._groups = groups

    def entries(self) -> list[MethodHandler]:
        settling = rpc_methods.ACK, rpc_methods.RELEASE, rpc_methods.RETRY, rpc_methods.PARK, rpc_methods.EXTEND
        publish = unary(rpc_methods.ACK_AND_PUBLISH, self.ack_and_publish, target=self._route_ack_and_publish)
        return [*(MethodHandler(method, self.settle, self.target) for method in settling), publish]

    # -- settle and extend -------------------------------------------------------------------------------------------

    def target(self, request: Request) -> Responders:
        """Validate and route `request`, splitting it if its tokens belong to several partitions."""
        topic = self._view.topic(request.topic)
        expect_non_empty(request, group="group")
        _check_settle_request(request)
        positions_of: dict[PartitionId, list[int]] = {}
        if (common := common_partition(request.tokens)) is not None:
            positions_of[common] = list(range(len(request.tokens)))
        else:
            for position, token in enumerate(request.tokens):
                positions_of.setdefault(partition_of_token(token, position), []).append(position)
        for number, positions in positions_of.items():
            if number >= len(topic.partitions):
                raise InvalidArgument(
                    "the delivery token belongs to no partition of this topic", field=f"tokens[{positions[0]}]"
                )
        self._groups.group(request.topic, request.group)
        if len(positions_of) == 1:
            return LeaderTarget(topic.partitions[next(iter(positions_of))].group, LIMIT_MS)
        parts = [
            SubRequest(
                _request_with_token_subset(request, positions),
                positions,
                LeaderTarget(topic.partitions[number].group, LIMIT_MS),
            )
            for number, positions in sorted(positions_of.items())
        ]
        return FanOut(parts, self._merge_responses, LIMIT_MS)

    async def settle(self, request: Request, context: CallContext) -> Any:
        """Acknowledge, release, retry or dead-letter leased messages, or extend their leases, as the leader of their
        partition. The request has already been validated and routed.
        """
        topic = self._view.topic(request.topic)
        partition = self._view.partition(topic, partition_of_token(request.tokens[0], 0), "tokens[0]").group
        record = self._groups.group(request.topic, request.group)
        tokens = unpack_tokens(request.tokens)
        group = await self._view.queues.group(partition, record)
        timeout_ms = context.cap_to_remaining(LIMIT_MS)
        left_ms: int | None = None
        if isinstance(request, queue_pb2.ExtendRequest):
            lease_ms = lease_ms_of(request, record.settings.lease_ms)
            extend = ExtendRequest(tokens, lease_ms, timeout_ms, request.alone)
            is_exempt = context.caller.kind is CallerKind.NODE and not request.alone  # AMQP has its own timeout
            statuses, left_ms = await (
                group.extend(extend) if is_exempt else self._consumer_timeout.extend(group, extend)
            )
        elif isinstance(request, queue_pb2.AckRequest) and request.HasField("transaction"):
            key = TopicPartition(topic.topic_id, partition_of_token(request.tokens[0], 0))
            statuses = await self._ack_in_transaction(partition, key, group, request.transaction, tokens, context)
        else:
            statuses = await group.settle(_to_settle_request(request, tokens, timeout_ms))
        response = _RESPONSES[type(request)](header=self._view.header(partition))
        if left_ms is not None:
            response.lease.CopyFrom(duration_from_ms(left_ms))
        add_token_statuses(response, statuses)
        return response

    async def _ack_in_transaction(
        self,
        partition: GroupId,
        key: TopicPartition,
        group: GroupCalls,
        transaction: types_pb2.Transaction,
        tokens: Sequence[DeliveryToken],
        context: CallContext,
    ) -> list[Status]:
        """Acknowledge messages within a transaction, first adding the partition to that transaction if needed."""
        local_partitions = self._view.local_partitions
        producer_id = ProducerId(transaction.producer_id)
        epoch = transaction.producer_epoch
        reserve = TransactionalAckRequest(tokens, producer_id, epoch, context.cap_to_remaining(LIMIT_MS))
        if local_partitions.in_transaction(partition, producer_id, epoch):
            return await group.reserve(reserve)
        with local_partitions.track_enlistment(partition, producer_id) as enlistment:
            await self._view.transactions.enlist(transaction, [key], [], context.cap_to_remaining(LIMIT_MS))
            return await group.reserve(
                replace(reserve, enlistment=enlistment, timeout_ms=context.cap_to_remaining(LIMIT_MS))
            )

    def _merge_responses(self, answers: Answers[SubRequest, Any]) -> Any:
        """Merge the per-partition responses to a request such as Ack into one. Each token's index is translated back to
        its index in the original request.
        """
        answers = partial_results(answers)
        merged = _RESPONSES[type(answers[0][0].request)](header=self._view.header())
        failures: list[tuple[int, Any]] = []
        leases_ms: list[int] = []
        for part, answer in answers:
            if isinstance(answer, RaftmqError):
                failures += [(position, grpc_status.to_message(answer)) for position in part.about]
                continue
            failures += [(part.about[failure.position], failure.error) for failure in answer.failures]
            for field in ("already_processed", "at_end"):
                if field in answer.DESCRIPTOR.fields_by_name:
                    getattr(merged, field).extend(part.about[position] for position in getattr(answer, field))
            if isinstance(answer, queue_pb2.ExtendResponse) and answer.HasField("lease"):
                leases_ms.append(answer.lease.ToMilliseconds())
        if leases_ms:
            merged.lease.CopyFrom(duration_from_ms(min(leases_ms)))
        for position, error in sorted(failures, key=lambda failure: failure[0]):
            merged.failures.add(position=position, error=error)
        return merged

    # -- acknowledge and publish -------------------------------------------------------------------------------------

    def _route_ack_and_publish(self, request: queue_pb2.AckAndPublishRequest) -> LeaderTarget:
        """Validate everything in `request` except its records, and route it."""
        topic = self._view.topic(request.topic)
        expect_non_empty(request, group="group")
        _check_publish(request)
        number = partition_of_token(request.tokens[0], 0)
        for position, token in enumerate(request.tokens):
            if partition_of_token(token, position) != number:
                raise InvalidArgument(
                    "all delivery tokens must belong to the same partition", field=f"tokens[{position}]"
                )
        if number >= len(topic.partitions):
            raise InvalidArgument("the delivery token belongs to no partition of this topic", field="tokens[0]")
        self._groups.group(request.topic, request.group)
        return LeaderTarget(topic.partitions[number].group, _publish_timeout_ms(request))

    async def ack_and_publish(
        self, request: queue_pb2.AckAndPublishRequest, context: CallContext
    ) -> queue_pb2.AckAndPublishResponse:
        """Acknowledge leased messages and append new records to the same partition, as its leader. The request has
        already been validated and routed.
        """
        topic = self._view.topic(request.topic)
        partition = self._view.partition(topic, partition_of_token(request.tokens[0], 0), "tokens[0]")
        record = self._groups.group(request.topic, request.group)
        tokens = unpack_tokens(request.tokens)
        timeout_ms = context.cap_to_remaining(_publish_timeout_ms(request))
        acks = SettleRequest(tokens, SettleKind.ACK, timeout_ms, processed_keys=tuple(request.processed_keys))
        if not topic.settings.deletes:
            check_batch_has_keys(request.records, "records")
        batch = _build_publish_batch(request, topic.settings.max_batch_bytes, self._view.image.cluster_version)
        append = AppendRequest(batch, acks_of(request), self._view.append_limits(topic))
        try:
            group = await self._view.queues.group(partition.group, record)
            answer = await group.publish(PublishRequest(acks, append))
        except InvalidArgument as error:
            if error.field == "message_id":
                raise InvalidArgument(
                    "these messages were already acknowledged by a request that published different records",
                    field="records",
                ) from error
            raise
        if isinstance(answer, Ack):
            return queue_pb2.AckAndPublishResponse(
                header=self._view.header(partition.group, answer.term),
                receipt=build_receipt(topic, partition.partition, answer),
            )
        return queue_pb2.AckAndPublishResponse(header=self._view.header(partition.group), already_processed=answer)


def _request_with_token_subset(request: Request, positions: list[int]) -> Request:
    """Return a copy of `request` that has only the delivery tokens at the indexes in `positions`.

    It is built field by field, because a full copy for each of a thousand partitions would take a thousand times the
    request's memory.
    """
    part = type(request)(topic=request.topic, group=request.group)
    for field, value in request.ListFields():
        if field.name not in ("topic", "group", "tokens", "processed_keys"):
            if field.message_type is None:
                setattr(part, field.name, value)
            else:
                getattr(part, field.name).CopyFrom(value)
    for name in ("tokens", "processed_keys"):
        values = getattr(request, name, ())
        if values:
            getattr(part, name).extend(values[position] for position in positions)
    return part


def _to_settle_request(request: Request, tokens: Sequence[DeliveryToken], timeout_ms: int) -> SettleRequest:
    match request:
        case queue_pb2.AckRequest():
            return SettleRequest(tokens, SettleKind.ACK, timeout_ms, processed_keys=tuple(request.processed_keys))
        case queue_pb2.RetryRequest():
            return SettleRequest(tokens, SettleKind.RETRY, timeout_ms, _delay_ms(request), error=request.error)
        case queue_pb2.ParkRequest():
            return SettleRequest(tokens, SettleKind.PARK, timeout_ms, reason=request.reason, error=request.error)
        case _:
            assert isinstance(request, queue_pb2.ReleaseRequest)
            return SettleRequest(tokens, SettleKind.RELEASE, timeout_ms, undelivered=request.undelivered)


def _delay_ms(request: queue_pb2.RetryRequest) -> int | None:
    return read_duration_ms(request, "delay", None, low=0, high=DELAY_MS_MAX)


def _build_publish_batch(
    request: queue_pb2.AckAndPublishRequest, max_batch_bytes: int, cluster_version: int
) -> CheckedBatch:
    """Build the batch of records that an AckAndPublish request publishes. Its message id is a hash of the delivery
    tokens, so a retry has the same id.
    """
    message_id = f"ack-{sha256(b''.join(request.tokens)).hexdigest()[:32]}"
    if cluster_version >= WHOLE_WINDOWS:  # before, the next leader may run a release that would not find the id
        message_id = generated_id(message_id)
    batch = make_batch(request.records, message_id=message_id)
    checked = check_batch(batch, max_batch_bytes=max_batch_bytes, field="records")
    return with_delays(checked, request.delays_ms, cluster_version)


def _publish_timeout_ms(request: queue_pb2.AckAndPublishRequest) -> int:
    return read_duration_ms(request, "timeout", LIMIT_MS, low=1, high=TIMEOUT_MAX_MS)


# -- checks ------------------------------------------------------------------------------------------------------------


def _check_settle_request(request: Request) -> None:
    if not request.tokens:
        raise InvalidArgument("at least one delivery token is required", field="tokens")
    if len(request.tokens) > TOKENS_MAX:
        raise InvalidArgument(
            f"at most {TOKENS_MAX} delivery tokens are allowed, but got {len(request.tokens)}", field="tokens"
        )
    match request:
        case queue_pb2.AckRequest():
            _check_idempotency_keys(request.processed_keys, len(request.tokens))
            if request.HasField("transaction"):
                check_transaction(request.transaction)
                if request.processed_keys:
                    raise InvalidArgument("processed_keys cannot be used in a transaction", field="processed_keys")
        case queue_pb2.RetryRequest():
            _check_size(request.error.encode(), ERROR_BYTES_MAX, "error")
            _delay_ms(request)
        case queue_pb2.ParkRequest():
            _check_size(request.reason.encode(), REASON_BYTES_MAX, "reason")
            _check_size(request.error.encode(), ERROR_BYTES_MAX, "error")
        case queue_pb2.ExtendRequest():
            lease_ms_of(request, 0)


def _check_publish(request: queue_pb2.AckAndPublishRequest) -> None:
    if not 1 <= len(request.tokens) <= PUBLISH_TOKENS_MAX:
        raise InvalidArgument(
            f"a request must have 1 to {PUBLISH_TOKENS_MAX} delivery tokens, but has {len(request.tokens)}",
            field="tokens",
        )
    if not 1 <= len(request.records) <= PLAIN_RECORDS_MAX:
        raise InvalidArgument(
            f"a request must have 1 to {PLAIN_RECORDS_MAX} records, but has {len(request.records)}", field="records"
        )
    check_delays(request.delays_ms, request.records)
    if acks_of(request) not in (Acks.ALL, Acks.QUORUM):
        raise InvalidArgument(
            "acks must be ALL or QUORUM, because an acknowledgement counts only once it is committed", field="acks"
        )
    _check_unique(request.tokens, "tokens")
    _check_idempotency_keys(request.processed_keys, len(request.tokens))
    _check_unique(request.processed_keys, "processed_keys")
    _publish_timeout_ms(request)


def _check_idempotency_keys(keys: Sequence[bytes], tokens: int) -> None:
    if keys and len(keys) != tokens:
        raise InvalidArgument("processed_keys must be empty or have one key for each token", field="processed_keys")
    for position, key in enumerate(keys):
        _check_size(key, PROCESSED_KEY_BYTES_MAX, f"processed_keys[{position}]")


def _check_unique(values: Sequence[bytes], field: str) -> None:
    seen: set[bytes] = set()
    for position, value in enumerate(values):
        if value and value in seen:
            raise InvalidArgument("the same value must not appear twice", field=f"{field}[{position}]")
        seen.add(value)


def _check_size(value: bytes, limit: int, field: str) -> None:
    if len(value) > limit:
        raise InvalidArgument(f"must have at most {limit} bytes, but has {len(value)}", field=field)
