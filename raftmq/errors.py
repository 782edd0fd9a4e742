"""Every error that raftmq reports.

An error carries an *outcome* of the request: NOT_APPLIED (surely nothing happened), UNKNOWN (the request may have been
applied, or may yet be) or APPLIED. A status that arrives without raftmq's trailers means UNKNOWN.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import ClassVar, Self


class Outcome(Enum):
    """What became of the request that this error answers."""

    NOT_APPLIED = "NOT_APPLIED"
    UNKNOWN = "UNKNOWN"
    APPLIED = "APPLIED"


class RaftmqError(Exception):
    """Base of all errors. Class attributes hold for all errors of a class, instance attributes for one error.

    reason: stable, upper case, what programs compare.
    code: name of the gRPC status code.
    retriable: the same request may succeed later, unchanged.
    refresh_metadata: the caller's metadata of the cluster is probably stale.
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
            self.message, outcome=self.outcome, field=self.field,
            retry_after_ms=self.retry_after_ms, metadata=self.metadata,
        )  # fmt: skip


class _Refused(RaftmqError):
    """Base of errors of requests that surely had no effect, unless an error has another outcome."""

    default_outcome = Outcome.NOT_APPLIED


class InvalidArgument(_Refused):
    """The request is wrong whatever the state of the cluster; ``field`` is its path in the request."""

    reason = code = "INVALID_ARGUMENT"


class CorruptBatch(InvalidArgument):
    """A record batch whose checksum, count or size is not what its header says."""

    reason = "CORRUPT_BATCH"


class KeyRequired(InvalidArgument):
    """A record without a key, for a topic that keeps the newest record of each key. ``field`` has its position."""

    reason = "KEY_REQUIRED"


class NotFound(_Refused):
    reason = code = "NOT_FOUND"


class UnknownTopic(NotFound):
    reason = "UNKNOWN_TOPIC"
    refresh_metadata = True


class UnknownPartition(NotFound):
    reason = "UNKNOWN_PARTITION"
    refresh_metadata = True


class UnknownNode(NotFound):
    reason = "UNKNOWN_NODE"


class UnknownOperation(NotFound):
    reason = "UNKNOWN_OPERATION"


class UnknownPlan(NotFound):
    """No plan of the caller has this id: it has expired, or the node that made it has started again."""

    reason = "UNKNOWN_PLAN"


class UnknownQueueGroup(NotFound):
    """The topic has no queue group of that name. Only Receive and SetGroup create queue groups."""

    reason = "UNKNOWN_QUEUE_GROUP"


class UnknownExchange(NotFound):
    reason = "UNKNOWN_EXCHANGE"


class UnknownBinding(NotFound):
    reason = "UNKNOWN_BINDING"


class UnknownGroup(NotFound):
    """There is no such consumer group."""

    reason = "UNKNOWN_GROUP"


class UnknownTransaction(NotFound):
    """The transactional id is not known (any more). Begin makes it."""

    reason = "UNKNOWN_TRANSACTION"


class AlreadyExists(_Refused):
    reason = code = "ALREADY_EXISTS"


class Unavailable(_Refused):
    """The request is refused for now."""

    reason = code = "UNAVAILABLE"
    retriable = True


class NoLeader(Unavailable):
    """No leader is known for the partition. The message tells an election, which takes a second, from a lost quorum."""

    reason = "NO_LEADER"
    refresh_metadata = True


class NotEnoughReplicas(Unavailable):
    """Fewer replicas are in sync than ``min_in_sync_replicas`` asks for."""

    reason = "NOT_ENOUGH_REPLICAS"


class NotReady(Unavailable):
    """This node cannot answer yet: it starts, waits to be admitted, or is behind."""

    reason = "NOT_READY"


class ShuttingDown(Unavailable):
    reason = "SHUTTING_DOWN"
    refresh_metadata = True


class StorageFailed(Unavailable):
    """A write or sync failed; the node stops. Writes that were under way may or may not survive."""

    reason = "STORAGE_FAILED"
    default_outcome = Outcome.UNKNOWN
    refresh_metadata = True


class LeadershipLost(Unavailable):
    """The batch was appended on a node that then ceased to lead: the next leader may have kept it or not."""

    reason = "LEADERSHIP_LOST"
    default_outcome = Outcome.UNKNOWN
    refresh_metadata = True


class TlsFailed(Unavailable):
    """Client and node do not agree on TLS or on a certificate. Raised only by clients; the message has the reason."""

    reason = "TLS_FAILED"


class WrongPort(Unavailable):
    """Something else than gRPC answers at the address: another port of a node, or another program. Raised only by
    clients."""

    reason = "WRONG_PORT"


class NotLeader(_Refused):
    """Returned only to clients that asked not to be forwarded; metadata has ``leader_node`` and ``leader_epoch``."""

    reason = "NOT_LEADER"
    code = "FAILED_PRECONDITION"
    retriable = True
    refresh_metadata = True


class PreconditionFailed(_Refused):
    """The state of the cluster forbids the call; the message says what would have to change."""

    reason = "PRECONDITION_FAILED"
    code = "FAILED_PRECONDITION"


class FencedProducer(PreconditionFailed):
    """A newer epoch of this producer id has written to the partition."""

    reason = "PRODUCER_FENCED"


class OutOfOrderSequence(PreconditionFailed):
    """The batch does not follow the last one of its producer: a batch in between is missing."""

    reason = "OUT_OF_ORDER_SEQUENCE"


class UnknownProducer(PreconditionFailed):
    """A sequence above zero from a producer of which the partition has no state (it has expired, or never existed)."""

    reason = "UNKNOWN_PRODUCER"


class TransactionAborted(PreconditionFailed):
    """The transaction was aborted before it could be committed: it took too long, or somebody aborted it. Nothing of it
    counts."""

    reason = "TRANSACTION_ABORTED"


class LeaseExpired(PreconditionFailed):
    """The lease of a message has expired, or the message was settled under it. Another worker may have it."""

    reason = "LEASE_EXPIRED"


class QueuePaused(PreconditionFailed):
    """The queue group is paused: it delivers no messages, but leased messages can still be settled. (Messages that a
    breaker keeps back are no error.)"""

    reason = "QUEUE_PAUSED"
    retriable = True


class UnknownMember(PreconditionFailed):
    """The consumer is no member of the group (any more): other members read its partitions. Stop, then join anew."""

    reason = "UNKNOWN_MEMBER"


class FencedMember(PreconditionFailed):
    """The member's instance id belongs to another member now."""

    reason = "FENCED_MEMBER"


class StaleMember(PreconditionFailed):
    reason = "STALE_MEMBER"


class GroupNotEmpty(PreconditionFailed):
    reason = "GROUP_NOT_EMPTY"


class ClusterTooOld(PreconditionFailed):
    reason = "CLUSTER_TOO_OLD"


class Unroutable(PreconditionFailed):
    """A mandatory record that reaches no topic: no binding of its exchange fits, and none of an alternate exchange."""

    reason = "UNROUTABLE"


class UnexpectedOffset(_Refused):
    """The partition does not end where the caller expected; metadata has ``log_end_offset``. Read on, decide anew."""

    reason = "UNEXPECTED_OFFSET"
    code = "ABORTED"


class UnexpectedVersion(_Refused):
    """The topic or queue group was changed since the caller read it; metadata has the present ``version``."""

    reason = "UNEXPECTED_VERSION"
    code = "ABORTED"


class PlanOutdated(_Refused):
    """What a plan says does not hold any more. Nothing was changed."""

    reason = "PLAN_OUTDATED"
    code = "ABORTED"


class OffsetOutOfRange(_Refused):
    """Metadata has ``log_start_offset`` and ``high_watermark``."""

    reason = "OFFSET_OUT_OF_RANGE"
    code = "OUT_OF_RANGE"


class Exhausted(_Refused):
    """Base of errors for requests for which there is no room now, and may be later. The error says how long to wait."""

    code = "RESOURCE_EXHAUSTED"
    retriable = True


class Overloaded(Exhausted):
    reason = "OVERLOADED"


class QueueFull(Exhausted):
    """The partition is as deep as its topic or a queue group allows. Metadata has the ``queue_group`` if its limit is
    reached, ``measure`` (records, bytes or age_ms), ``depth``, ``limit``, and the policy as ``overflow``."""

    reason = "QUEUE_FULL"


class OverflowDropped(_Refused):
    """The partition is full, and its topic's policy drops this batch, because the batch is not in the sample or its
    priority is too low. Metadata as of QueueFull. To send it again would only be another draw."""

    reason = "OVERFLOW_DROPPED"
    code = "RESOURCE_EXHAUSTED"


class QuotaExceeded(Exhausted):
    """The client asks for more than its quota allows. Metadata has the ``client``, and the name of the ``quota``."""

    reason = "QUOTA_EXCEEDED"


class MemoryPressure(Exhausted):
    """The node has no memory for the call. Metadata has the bytes that calls have ``used``, are ``allowed``, and the
    ``limit``."""

    reason = "MEMORY_PRESSURE"


class StorageFull(Exhausted):
    """The disk of the partition's leader is almost full; metadata has the leader's ``node``. It takes records again
    once there is room; reading and deleting go on. Leadership moves to an in-sync replica with more room, if any."""

    reason = "STORAGE_FULL"
    refresh_metadata = True


class MessageTooLarge(_Refused):
    reason = "MESSAGE_TOO_LARGE"
    code = "RESOURCE_EXHAUSTED"


class DeadlineExceeded(RaftmqError):
    """The time ran out. With APPLIED, metadata has the receipt's ``base_offset``."""

    reason = code = "DEADLINE_EXCEEDED"
    retriable = True


class Unauthenticated(_Refused):
    """The caller is not identified."""

    reason = code = "UNAUTHENTICATED"


class PermissionDenied(_Refused):
    """The caller is identified, and may not do this."""

    reason = code = "PERMISSION_DENIED"


class DataLoss(RaftmqError):
    """Stored bytes fail their checksum, or are no records: then metadata has the ``next_offset`` behind them."""

    reason = code = "DATA_LOSS"


class Unimplemented(_Refused):
    reason = code = "UNIMPLEMENTED"


class InternalError(RaftmqError):
    """A bug in raftmq. The message has an id, under which the node's log has the details."""

    reason = code = "INTERNAL"
