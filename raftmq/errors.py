"""Defines every error that raftmq reports.

Each error has an *outcome* for its request: NOT_APPLIED (it certainly had no effect), UNKNOWN (it may have been
applied, or may still be) or APPLIED. A gRPC status without raftmq's trailers means UNKNOWN.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import ClassVar, Self


class Outcome(Enum):
    """Says whether a failed request took effect."""

    NOT_APPLIED = "NOT_APPLIED"
    UNKNOWN = "UNKNOWN"
    APPLIED = "APPLIED"


class RaftmqError(Exception):
    """The base class of all errors. These class attributes describe every error of a class:

    - reason: a stable upper-case identifier that applications can compare.
    - code: the name of the gRPC status code.
    - retriable: whether the same request may succeed later.
    - refresh_metadata: whether the caller's cluster metadata is probably stale.
    """

    reason: ClassVar[str] = "UNKNOWN"
    code: ClassVar[str] = "UNKNOWN"
    default_outcome: ClassVar[Outcome] = Outcome.UNKNOWN
    retriable: ClassVar[bool] = False
    refresh_metadata: ClassVar[bool] = False

    by_reason: ClassVar[dict[str, type[RaftmqError]]] = {}

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if "reason" in cls.__dict__:
            assert cls.reason not in RaftmqError.by_reason, f"two errors with the reason {cls.reason}"
            RaftmqError.by_reason[cls.reason] = cls

    def __init__(
        self,
        message: str,
        *,
        outcome: Outcome | None = None,
        field: str = "",
        retry_after_ms: int = 0,
        metadata: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.outcome = outcome if outcome is not None else self.default_outcome
        self.field = field
        self.retry_after_ms = retry_after_ms
        self.metadata: dict[str, str] = dict(metadata or {})

    def __str__(self) -> str:  # most messages about a wrong field do not name the field
        is_named = self.code != "INVALID_ARGUMENT" or self.field.rpartition(".")[2] in self.message
        return self.message if is_named else f"{self.field}: {self.message}"

    def copy(self) -> Self:
        """Return a copy. Each waiting caller gets its own, because code that passes an error on may change it."""
        return type(self)(
            self.message,
            outcome=self.outcome,
            field=self.field,
            retry_after_ms=self.retry_after_ms,
            metadata=self.metadata,
        )


def with_outcome(error: RaftmqError, outcome: Outcome) -> RaftmqError:
    """Return a copy of `error` with the given `outcome`."""
    copy = error.copy()
    copy.outcome = outcome
    return copy


class _NotAppliedError(RaftmqError):
    """The base class of errors whose default outcome is NOT_APPLIED."""

    default_outcome = Outcome.NOT_APPLIED


class InvalidArgument(_NotAppliedError):
    """The request is invalid, regardless of the cluster's state. ``field`` is the path of the offending field."""

    reason = code = "INVALID_ARGUMENT"


class CorruptBatch(InvalidArgument):
    """The checksum, count or size of a record batch does not match its header."""

    reason = "CORRUPT_BATCH"


class KeyRequired(InvalidArgument):
    """A record for a compacted topic has no key. ``field`` gives the record's position."""

    reason = "KEY_REQUIRED"


class NotFound(_NotAppliedError):
    """The requested object does not exist."""

    reason = code = "NOT_FOUND"


class UnknownTopic(NotFound):
    """The topic does not exist."""

    reason = "UNKNOWN_TOPIC"
    refresh_metadata = True


class UnknownPartition(NotFound):
    """The topic has no such partition, or this consumer does not read it."""

    reason = "UNKNOWN_PARTITION"
    refresh_metadata = True


class UnknownNode(NotFound):
    """The cluster has no node with this id."""

    reason = "UNKNOWN_NODE"


class UnknownOperation(NotFound):
    """The cluster has no operation, such as a node drain or a replica move, with this id."""

    reason = "UNKNOWN_OPERATION"


class UnknownPlan(NotFound):
    """The caller has no plan (a change previewed with a dry run) with this id. It has expired, or the node that created
    it has restarted.
    """

    reason = "UNKNOWN_PLAN"


class UnknownQueueGroup(NotFound):
    """The topic has no work queue (queue group) of that name. Only the Receive and SetGroup requests create one."""

    reason = "UNKNOWN_QUEUE_GROUP"


class UnknownExchange(NotFound):
    """The exchange does not exist."""

    reason = "UNKNOWN_EXCHANGE"


class UnknownBinding(NotFound):
    """The exchange has no such binding."""

    reason = "UNKNOWN_BINDING"


class UnknownGroup(NotFound):
    """The consumer group does not exist."""

    reason = "UNKNOWN_GROUP"


class UnknownTransaction(NotFound):
    """The transactional id is unknown or has expired. BeginTransaction creates it."""

    reason = "UNKNOWN_TRANSACTION"


class AlreadyExists(_NotAppliedError):
    """An object with this name or id already exists."""

    reason = code = "ALREADY_EXISTS"


class Unavailable(_NotAppliedError):
    """The request cannot be served right now, and can be retried."""

    reason = code = "UNAVAILABLE"
    retriable = True


class NoLeader(Unavailable):
    """The partition has no known leader. The message distinguishes an election, which takes a second, from a lost
    quorum."""

    reason = "NO_LEADER"
    refresh_metadata = True


class NotEnoughReplicas(Unavailable):
    """Fewer replicas are in sync than ``min_in_sync_replicas`` requires."""

    reason = "NOT_ENOUGH_REPLICAS"


class NotReady(Unavailable):
    """The node cannot serve the request yet: it is starting, waiting to join the cluster, or catching up."""

    reason = "NOT_READY"


class ShuttingDown(Unavailable):
    """The node is shutting down. Another node can take the request."""

    reason = "SHUTTING_DOWN"
    refresh_metadata = True


class StorageFailed(Unavailable):
    """A write or sync failed, and the node is stopping. Writes in flight may or may not survive."""

    reason = "STORAGE_FAILED"
    default_outcome = Outcome.UNKNOWN
    refresh_metadata = True


class LeadershipLost(Unavailable):
    """The node lost its leadership after appending the batch. The next leader may or may not have kept it."""

    reason = "LEADERSHIP_LOST"
    default_outcome = Outcome.UNKNOWN
    refresh_metadata = True


class TlsFailed(Unavailable):
    """The TLS handshake or a certificate was rejected. Only clients raise this error, and the message gives the
    reason."""

    reason = "TLS_FAILED"


class WrongPort(Unavailable):
    """The address does not serve gRPC. It is another port of a node, or another program. Only clients raise this
    error."""

    reason = "WRONG_PORT"


class NotLeader(_NotAppliedError):
    """The node is not the leader, and the client disabled forwarding. Metadata has ``leader_node`` and
    ``leader_epoch``."""

    reason = "NOT_LEADER"
    code = "FAILED_PRECONDITION"
    retriable = True
    refresh_metadata = True


class PreconditionFailed(_NotAppliedError):
    """The cluster's current state does not allow the request. The message says what would have to change."""

    reason = "PRECONDITION_FAILED"
    code = "FAILED_PRECONDITION"


class TopicReadOnly(PreconditionFailed):
    """The topic is a mirror of a topic in another cluster, and accepts no writes until it is promoted."""

    reason = "TOPIC_READ_ONLY"


class MirrorFenced(PreconditionFailed):
    """The topic accepts no changes from a mirror, because its promotion has begun or it was never mirrored."""

    reason = "MIRROR_FENCED"


class FencedProducer(PreconditionFailed):
    """A newer epoch of this producer id has written to the partition."""

    reason = "PRODUCER_FENCED"


class OutOfOrderSequence(PreconditionFailed):
    """The batch's sequence number does not follow the producer's previous batch, so a batch is missing."""

    reason = "OUT_OF_ORDER_SEQUENCE"


class UnknownProducer(PreconditionFailed):
    """The sequence number is above zero, but the partition has no state for the producer: it expired or never
    existed."""

    reason = "UNKNOWN_PRODUCER"


class TransactionAborted(PreconditionFailed):
    """The transaction timed out or was aborted before it could commit. None of its changes took effect."""

    reason = "TRANSACTION_ABORTED"


class LeaseExpired(PreconditionFailed):
    """The message's lease (visibility timeout) has expired, or this delivery was already acknowledged or rejected.
    Another consumer may have the message.
    """

    reason = "LEASE_EXPIRED"


class QueuePaused(PreconditionFailed):
    """The work queue (queue group) is paused. It delivers no messages, but those in flight can still be acknowledged or
    rejected.

    An open circuit breaker does not cause this error.
    """

    reason = "QUEUE_PAUSED"
    retriable = True


class UnknownMember(PreconditionFailed):
    """The consumer is not, or no longer, a member of the consumer group. Others read its partitions, so it must stop
    and rejoin.
    """

    reason = "UNKNOWN_MEMBER"


class FencedMember(PreconditionFailed):
    """Another member of the consumer group has taken over this member's instance id."""

    reason = "FENCED_MEMBER"


class StaleMember(PreconditionFailed):
    """The consumer group member's epoch or assignment is out of date, so the partition may belong to another member."""

    reason = "STALE_MEMBER"


class GroupNotEmpty(PreconditionFailed):
    """The request needs a consumer group without members, but the group has some."""

    reason = "GROUP_NOT_EMPTY"


class ClusterTooOld(PreconditionFailed):
    """The request needs a newer cluster version, or a node does not support the requested version."""

    reason = "CLUSTER_TOO_OLD"


class Unroutable(PreconditionFailed):
    """A mandatory record was not routed to any topic. No binding matches, in its exchange or in an alternate
    exchange."""

    reason = "UNROUTABLE"


class UnexpectedOffset(_NotAppliedError):
    """The partition does not end at the expected offset. Metadata has ``log_end_offset``.

    Read the new records before you try again.
    """

    reason = "UNEXPECTED_OFFSET"
    code = "ABORTED"


class UnexpectedVersion(_NotAppliedError):
    """The topic or work queue (queue group) has changed since the caller read it. Metadata has the current
    ``version``.
    """

    reason = "UNEXPECTED_VERSION"
    code = "ABORTED"


class PlanOutdated(_NotAppliedError):
    """The cluster's state has changed since the change was previewed as a plan. Nothing was applied."""

    reason = "PLAN_OUTDATED"
    code = "ABORTED"


class OffsetOutOfRange(_NotAppliedError):
    """The offset is outside the partition's log. Metadata has ``log_start_offset`` and ``high_watermark``."""

    reason = "OFFSET_OUT_OF_RANGE"
    code = "OUT_OF_RANGE"


class Exhausted(_NotAppliedError):
    """The base class of errors for a temporary lack of capacity. ``retry_after_ms`` says how long to wait."""

    code = "RESOURCE_EXHAUSTED"
    retriable = True


class Overloaded(Exhausted):
    """The node, or the client's own buffer, has no capacity for the request right now."""

    reason = "OVERLOADED"


class QueueFull(Exhausted):
    """The partition's backlog has reached the limit of its topic or of a work queue (queue group).

    Metadata has ``measure`` (records, bytes or age_ms), ``depth``, ``limit``, the ``overflow`` policy, and the
    ``queue_group`` if the limit is a group's. Otherwise ``behind`` can give the kind and name of the group that is
    furthest behind, and ``behind_kind`` the kind alone. A group that the caller may not describe is left out.
    ``waiting`` means that the request timed out behind others, and the remaining metadata is that of the first of them.
    """

    reason = "QUEUE_FULL"


class OverflowDropped(_NotAppliedError):
    """The partition has reached its backlog limit, and the topic's overflow policy (sampling or dropping the lowest
    priority) discarded the batch.

    Metadata is the same as for QueueFull. Do not retry, because that would bypass the overflow policy.
    """

    reason = "OVERFLOW_DROPPED"
    code = "RESOURCE_EXHAUSTED"


class QuotaExceeded(Exhausted):
    """The client has exceeded its quota. Metadata has the ``client`` and the name of the ``quota``."""

    reason = "QUOTA_EXCEEDED"


class MemoryPressure(Exhausted):
    """The node has no memory for the request.

    Metadata has the bytes that requests have ``used``, the bytes that they are ``allowed``, and the ``limit``. If
    the state of partitions has filled the memory, it has the bytes of all ``state`` and of this ``partition`` instead
    of the first two.
    """

    reason = "MEMORY_PRESSURE"


class StorageFull(Exhausted):
    """The partition leader's disk is almost full. Metadata has the leader's ``node``.

    Reads and deletions still work, and writes resume once there is space. Leadership moves to an in-sync replica with
    more space, if there is one.
    """

    reason = "STORAGE_FULL"
    refresh_metadata = True


class MessageTooLarge(_NotAppliedError):
    """A record or batch exceeds a size limit."""

    reason = "MESSAGE_TOO_LARGE"
    code = "RESOURCE_EXHAUSTED"


class DeadlineExceeded(RaftmqError):
    """The request timed out. If the batch was appended nevertheless (outcome APPLIED), metadata has its
    ``base_offset``.
    """

    reason = code = "DEADLINE_EXCEEDED"
    retriable = True


class Unauthenticated(_NotAppliedError):
    """The caller has no valid credentials."""

    reason = code = "UNAUTHENTICATED"


class PermissionDenied(_NotAppliedError):
    """The caller is authenticated, but not authorized for this operation."""

    reason = code = "PERMISSION_DENIED"


class DataLoss(RaftmqError):
    """Stored data fails its checksum, or cannot be decoded. In the second case, metadata has the ``next_offset`` after
    it."""

    reason = code = "DATA_LOSS"


class Unimplemented(_NotAppliedError):
    """The node does not support this request, for example because it runs an older release."""

    reason = code = "UNIMPLEMENTED"


class InternalError(RaftmqError):
    """The request hit a bug in raftmq. The message has an id under which the node's log has the details."""

    reason = code = "INTERNAL"
