"""Turns the acknowledgements of a share consumer into Ack, Release, Retry, Park and Extend calls."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from enum import IntEnum
from typing import Any, Protocol

from google.protobuf.duration_pb2 import Duration

from raftmq.common import rpc_methods
from raftmq.common.ids import Term
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.command_handlers import REJECTED
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError
from raftmq.settings import QueueSettings
from raftmq.v1 import queue_pb2

CALL_MS = 10_000


class AcknowledgeType(IntEnum):
    GAP = 0
    """The client has found no record at this offset."""
    ACCEPT = 1
    RELEASE = 2
    REJECT = 3
    RENEW = 4


class AcknowledgementBatch(Protocol):
    first_offset: int
    last_offset: int
    acknowledge_types: Sequence[int]
    """One type for each offset, or a single one for all."""


def offsets_by_type(
    batches: Sequence[AcknowledgementBatch], acquired: Collection[int], *, may_renew: bool
) -> dict[int, list[int]]:
    """Validate a partition's acknowledgements against the offsets that the member has `acquired`, and return the
    offsets of each type. Raise GroupError if any is invalid, so that none takes effect.
    """
    highest = AcknowledgeType.RENEW if may_renew else AcknowledgeType.REJECT
    end = 0
    for batch in batches:
        types = batch.acknowledge_types or ()
        count = batch.last_offset - batch.first_offset + 1
        if batch.first_offset < end or count < 1 or len(types) not in (1, count):
            raise GroupError(
                ErrorCode.INVALID_REQUEST,
                "acknowledgement batches must ascend without overlap, and have one type or one for each offset",
            )
        if min(types) < 0 or max(types) > highest:
            raise GroupError(ErrorCode.INVALID_REQUEST, f"the acknowledge types of this request are 0 to {highest:d}")
        end = batch.last_offset + 1
    by_type: dict[int, list[int]] = {}
    for batch in batches:
        offsets = range(batch.first_offset, batch.last_offset + 1)
        types = batch.acknowledge_types
        if not all(map(acquired.__contains__, offsets)):  # it stops at the first miss, however long the range is
            raise GroupError(
                ErrorCode.INVALID_RECORD_STATE,
                f"the member does not hold all records from offset {batch.first_offset} to {batch.last_offset}",
            )
        if len(types) == 1:
            by_type.setdefault(types[0], []).extend(offsets)
        else:
            for offset, kind in zip(offsets, types, strict=True):
                by_type.setdefault(kind, []).append(offset)
    return by_type


def build_release_call(settings: QueueSettings, *, undelivered: bool = False) -> tuple[Any, Any]:
    """Return the method and the request that release records. Delivered ones count toward the delivery limit.

    A queue group that an operator has created may limit only failures. A release is then a failure without a delay.
    """
    if undelivered or settings.deliveries_max or not settings.attempts_max:
        return rpc_methods.RELEASE, queue_pb2.ReleaseRequest(undelivered=undelivered)
    return rpc_methods.RETRY, queue_pb2.RetryRequest(delay=Duration(), error="a share consumer released it")


async def acknowledge(
    session: KafkaSession, topic: str, group: QueueGroupRecord, term: Term, kind: int, tokens: Iterable[bytes]
) -> None:
    """Apply one type of acknowledgement to `tokens`, which were acquired in `term`. Raise GroupError if some of their
    leases had ended; the others have then still taken effect. This can also raise RaftmqError.

    A later leader releases the records itself, without counting the delivery. That ends a renewed lease, and makes a
    release look like a successful retry, so both raise GroupError in a later term, whatever their effect.
    """
    method: Any
    request: Any
    if kind == AcknowledgeType.RELEASE:
        method, request = build_release_call(group.settings)
    elif kind == AcknowledgeType.REJECT and (group.settings.at_end == "park" or group.settings.is_share):
        method = rpc_methods.PARK
        request = queue_pb2.ParkRequest(reason=REJECTED, error="the consumer rejected it")
    elif kind == AcknowledgeType.RENEW:
        method = rpc_methods.EXTEND
        request = queue_pb2.ExtendRequest(alone=True)
        request.lease.FromMilliseconds(group.settings.lease_ms)
    else:
        method = rpc_methods.ACK
        request = queue_pb2.AckRequest()
    request.topic, request.group = topic, group.name
    request.tokens.extend(tokens)
    response = await session.call(method, request, CALL_MS, retry=True)
    if response.header.leader_epoch != term and method in (rpc_methods.RELEASE, rpc_methods.EXTEND):
        raise GroupError(ErrorCode.NOT_LEADER_OR_FOLLOWER)
    if response.failures:
        raise GroupError(ErrorCode.INVALID_RECORD_STATE, "the lock of a record has expired")
