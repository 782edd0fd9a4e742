"""The commands that change a partition's queue groups, such as enqueue, lease and acknowledge, and their results.

A leader proposes any number of ops in one entry (``QueueCommand``). They are decided in order when the entry is
applied, using the entry's own timestamps, so every replica computes the same result for each. A rejected op changes
nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field
from enum import IntEnum

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LeaseId, Offset, ProducerId, QueueId
from raftmq.core.partition.queues.settings import QueueSettings

SECRET_BYTES = 16
"""The length of a lease's random secret, which the leader generates and gives only to the worker."""
GRANT_MAX = 10_000
"""The maximum number of records in one grant."""
REASON_BYTES_MAX = 256
ERROR_BYTES_MAX = 4096
PROCESSED_KEY_BYTES_MAX = 256
COPIED_DEAD_LETTERS_MAX = 1_024
"""The maximum number of dead letters in one `AlignWithMirrorSource`."""


class SettleKind(IntEnum):
    """What a consumer does with a delivered record: acknowledge, release, retry or dead-letter it. The numbers are
    stored in the log.
    """

    ACK = 1
    RELEASE = 2
    """The record is ready again at once, and no failure is counted."""
    RETRY = 3
    """The record failed. It is ready again after the back-off, or is parked or dropped if it has failed too often."""
    PARK = 4
    """The record is not delivered again until it is redriven."""


# -- ops ---------------------------------------------------------------------------------------------------------------


@frozen
class Configure:
    """A command that creates a queue group, or changes the settings of an existing one. A new group starts at the
    offset `start`, or at the nearest offset in the log.

    The result is Done, or Rejected(STALE) if the current settings are at least as new.
    """

    group: QueueId
    settings: QueueSettings
    start: Offset


@frozen
class Remove:
    """A command that deletes a queue group with all of its state. The result is Done."""

    group: QueueId


@frozen
class DeliveryOptions:
    """The priority, delivery time and expiry time of a record that has any of them."""

    offset: Offset
    priority: int = 0
    """0 to 255; the highest is delivered first."""
    deliver_at_ms: int = 0
    """The earliest delivery time, in wall-clock milliseconds. 0 means immediately."""
    expires_at_ms: int = 0
    """The expiry time, in wall-clock milliseconds. 0 means never."""


@frozen
class Enqueue:
    """A command that adds the log's records at the offsets [first, next) to a queue group, so that they can be
    delivered.

    The result is Done, or Rejected(STALE) if `first` is not the group's frontier or `next` is not committed.
    """

    group: QueueId
    first: Offset
    next: Offset
    keys: Sequence[int] = ()
    """A 64-bit hash of each record's key, or 0 for no key. Empty if no record has one. Only key ordering needs it."""
    lanes: Sequence[int] = ()
    """A 64-bit hash of each record's lane for fair delivery. Empty if all are 0. Only fair groups need it."""
    options: Sequence[DeliveryOptions] = ()
    """The options of the records that have any, in offset order."""
    hidden: Sequence[int] = ()
    """The offsets of transaction markers and aborted records, ascending. They hold no message and are closed at
    once.
    """
    sizes: Sequence[int] = ()
    """The size of each record's value. It is empty unless the group limits their total."""
    is_gap: bool = False
    """The whole range is a gap of a mirrored topic. It is closed like `hidden`, at a cost that does not depend on its
    size."""


@frozen
class Grant:
    """A command that leases up to `max` ready records to the consumer `worker`. The result is Granted, which may have
    no records.
    """

    group: QueueId
    worker: str
    max: int
    """The maximum number of records to lease, from 1 to GRANT_MAX."""
    secret: bytes
    """The lease's secret, which is SECRET_BYTES random bytes."""
    lease_ms: int = 0
    """The duration of the lease. 0 uses the group's setting."""
    run_max: int = 0
    """In a group ordered by key, the maximum number of consecutive records of one key to grant. 0 means one."""


@frozen
class Settle:
    """A command that acknowledges, releases, retries or dead-letters records of one lease. The result is Settled, with
    a status for each.
    """

    group: QueueId
    lease: LeaseId
    secret: bytes
    kind: SettleKind
    offsets: Sequence[int]
    delay_ms: int | None = None
    """The delay of a RETRY. None uses the group's back-off."""
    reason: str = ""
    """The reason for a PARK, or for a RETRY that parks the record."""
    error: str = ""
    processed_keys: Sequence[bytes] = ()
    """For an ACK, either empty or one key per offset. An empty key means that the record has none."""
    undelivered: bool = False
    """For a RELEASE, whether the records never reached a consumer, so that no delivery is counted."""


@frozen
class AckInTransaction:
    """A command that acknowledges leased records as a part of a producer's transaction.

    They are acknowledged if it commits and released if it aborts. Until then they stay leased, regardless of the
    deadline. The result is Settled, with OK, DUPLICATE or LEASE_EXPIRED for each record, or Rejected(FENCED) if the
    transaction has ended.
    """

    group: QueueId
    lease: LeaseId
    secret: bytes
    offsets: Sequence[int]
    producer_id: ProducerId
    producer_epoch: int


@frozen
class Extend:
    """A command that moves a lease's deadline to `lease_ms` from now, unless the current deadline is later. The result
    is Extended or Rejected(LEASE_EXPIRED).
    """

    group: QueueId
    lease: LeaseId
    secret: bytes
    lease_ms: int


@frozen
class ChangeLeaseDeadline:
    """A command that changes the lease deadline of individual records to `lease_ms` from now, like the SQS action
    ChangeMessageVisibility. The new deadline may be earlier or later than the old one.

    They no longer depend on the rest of the lease, and their tokens stay the same. The result is Retimed.
    """

    group: QueueId
    lease: LeaseId
    secret: bytes
    offsets: Sequence[int]
    lease_ms: int


@frozen
class Seek:
    """A command that restarts a queue group at `offset`, or at the nearest offset in the log.

    All leases end, and the idempotency keys of processed messages are forgotten. Settings and totals stay. The result
    is SeekResult, or Rejected if there are too many records to keep.
    """

    group: QueueId
    offset: Offset
    forgets_ids: bool = False
    """Whether the partition also forgets the ids of the records before the new position (see ``message_ids``)."""
    keeps_records: bool = False
    """Whether the dead letters before `offset` stay, and the open records after it that have left the log."""


@frozen
class Resume:
    """Resume deliveries by closing the queue group's circuit breaker. The result is Done."""

    group: QueueId


@frozen
class Redrive:
    """A command that makes dead letters deliverable again, and clears their failure counts and expiry times. The result
    is Redriven.
    """

    group: QueueId
    offsets: Sequence[int]


@frozen
class MarkDeadLettersRouted:
    """A command that marks dead letters as copied to the dead-letter topic. If `remove` is set, it also removes them
    from the queue group.

    Records that are not parked are ignored. The result is Done.
    """

    group: QueueId
    offsets: Sequence[int]
    remove: bool
    parked_ticks: Sequence[int] = ()
    """The log tick at which each record was parked. A record that was parked again since then needs another copy, and
    is ignored. If this is empty, nothing is compared. Wall-clock times would not be unique, since they may stand still.
    """


@frozen
class CancelScheduled:
    """Cancel the delivery of a scheduled record that is not due yet.

    The result is Done, Rejected(UNKNOWN_RECORD), or Rejected(NOT_WAITING) if the record is due, delivered or closed.
    """

    group: QueueId
    offset: Offset


@frozen
class Drop:
    """A command that drops records from a queue group that exceeds its backlog limit.

    This affects the enqueued records before `below` and those at `offsets`, unless they are leased or delayed. The
    result is Overflowed.
    """

    group: QueueId
    below: Offset = Offset(0)
    offsets: Sequence[int] = ()


class Cause(IntEnum):
    """The reason why records are removed from a queue group in bulk: expiry, overflow or a purge. The numbers are
    stored in the log.
    """

    EXPIRED = 1
    """The records are older than the group allows. Leased ones expire when they return, and redriven ones never do."""
    OVERFLOWED = 2
    """The group exceeds its depth limit. Only the newest ready and waiting records stay, within ``keep`` and
    ``keep_bytes``.
    """
    PURGED = 3


@frozen
class Sweep:
    """A command that removes a limited number of records before the offset `below` from a queue group, because of
    expiry, overflow or a purge. Records that are in flight or dead-lettered stay.

    The affected records are parked instead of removed if the group's settings say so for this cause. Records that are
    not enqueued yet are taken too if they are purged or, before DUE_RULES, if they are expired and would not be parked.
    The result is Swept.
    """

    group: QueueId
    cause: Cause
    below: Offset
    keep: int = 0
    keep_bytes: int = 0
    """For an overflow, the total size of the values that may stay. 0 means no limit."""
    due_by_ms: int = 0
    """For an expiry under DUE_RULES, the latest due time of the scheduled records that are taken."""


@frozen
class HoldRecordCopy:
    """A command that stores a copy of a record outside the log while a queue group still needs it, so that retention
    can delete that part of the log.

    The result is Done, or Rejected(NOT_NEEDED) if no group has the record open or it was trimmed already.
    """

    offset: Offset
    record: bytes = field(repr=False)
    """The record, as encoded by ``raftmq.node.queues.record_cache.encode_held_record``."""


@frozen
class ReopenedRecord:
    """A closed record that becomes open again, with the attributes that `Enqueue` would give it."""

    offset: int
    key: int = 0
    lane: int = 0
    size: int = 0
    priority: int = 0
    deliver_at_ms: int = 0
    expires_at_ms: int = 0


@frozen
class CopiedDeadLetter:
    """A dead letter as the source of a mirror has it."""

    offset: int
    reason: str = ""
    error: str = ""
    parked_ms: int = 0
    routed: bool = False
    attempts: int = 0
    failures: int = 0
    redrives: int = 0


@frozen
class AlignWithMirrorSource:
    """A command that gives records of a mirrored topic the state that they have in the source cluster's queue group.

    The bitmaps and lists are about one page of an ``OffsetSet``. Records that are leased or not enqueued are left
    alone, and a record is reopened only if it is in the log. The result is Done.
    """

    group: QueueId
    page: int = 0
    finished: int = 0
    """The bitmap of the records to close."""
    unparked: int = 0
    """The bitmap of the dead letters that become deliverable."""
    redriven: int = 0
    """The bitmap that says which unparked and reopened records were redriven, and so do not expire."""
    reopened: Sequence[ReopenedRecord] = ()
    dead_letters: Sequence[CopiedDeadLetter] = ()
    skip_from: int = 0
    skip_to: int = 0
    """If the frontier is in [skip_from, skip_to), the offsets from there to `skip_to` are closed without a read."""


QueueOp = (
    Configure
    | Remove
    | Enqueue
    | Grant
    | Settle
    | AckInTransaction
    | Extend
    | ChangeLeaseDeadline
    | Seek
    | Resume
    | Redrive
    | MarkDeadLettersRouted
    | CancelScheduled
    | Drop
    | Sweep
    | HoldRecordCopy
    | AlignWithMirrorSource
)


def max_encoded_size(op: QueueOp) -> int:
    """Return an upper bound on the encoded size of a queue operation in a log entry, without encoding it."""
    match op:
        case Settle():
            texts = 4 * (len(op.reason) + len(op.error))
            return 64 + 10 * len(op.offsets) + texts + sum(len(key) + 3 for key in op.processed_keys)
        case Enqueue():
            return 64 + 10 * (len(op.keys) + len(op.lanes) + len(op.hidden) + len(op.sizes)) + 48 * len(op.options)
        case HoldRecordCopy():
            return 32 + len(op.record)
        case Redrive() | Drop() | AckInTransaction() | ChangeLeaseDeadline():
            return 64 + 10 * len(op.offsets)
        case MarkDeadLettersRouted():
            return 32 + 10 * (len(op.offsets) + len(op.parked_ticks))
        case AlignWithMirrorSource():
            texts = sum(64 + 4 * (len(letter.reason) + len(letter.error)) for letter in op.dead_letters)
            return 2_048 + 64 * len(op.reopened) + texts
        case Grant():
            return 64 + 4 * len(op.worker)
        case _:
            return 256


@frozen
class QueueCommand:
    """The queue operations that are proposed together as the body of one log entry."""

    ops: tuple[QueueOp, ...]


# -- answers -----------------------------------------------------------------------------------------------------------


class RejectReason(IntEnum):
    UNKNOWN_GROUP = 1
    STALE = 2
    LEASE_EXPIRED = 3
    UNKNOWN_RECORD = 4
    NOT_WAITING = 5
    NOT_NEEDED = 6
    FENCED = 7
    """The transaction has already ended, or the previous transaction has not ended yet."""
    TOO_MANY_TO_KEEP = 8


@frozen
class Rejected:
    reason: RejectReason


@frozen
class Done:
    """The result of a queue operation that succeeded and has nothing to return."""


@frozen
class Granted:
    """The result of a lease request: the leased records, in delivery order. If no record was ready, it is empty and
    there is no lease.
    """

    lease: LeaseId
    """The lease id, or 0 if no record was granted."""
    deadline: int
    """Log tick at which the lease ends."""
    offsets: Sequence[int]
    again: Mapping[int, tuple[int, int]]
    """The (attempt, failures) of each record that was delivered before, by offset."""
    wall_ms: int = 0
    """The wall-clock time of the grant, or 0 if the group does not record delivery times."""
    first_ms: Mapping[int, int] = field(default_factory=dict)
    """When the records in `again` were first delivered, as far as that is known."""

    def attempt(self, offset: int) -> int:
        """Return the number of this delivery of the record, counting from 1."""
        return self.again.get(offset, (1, 0))[0]

    def failures(self, offset: int) -> int:
        """Return how often the record has failed so far."""
        return self.again.get(offset, (1, 0))[1]


class Status(IntEnum):
    """The outcome of acknowledging, releasing, retrying or dead-lettering one record."""

    OK = 1
    DUPLICATE = 2
    """This lease already settled the record in the same way, or a late ack found it closed. Nothing changed."""
    LEASE_EXPIRED = 3
    """The lease has ended, is unknown, or has already settled the record in another way. Nothing changed."""
    PARKED = 4
    """The record was parked instead of requeued, because it has failed or was delivered too often."""
    DROPPED = 5
    """The record was dropped where PARKED would apply, because the group drops such records."""
    ALREADY_PROCESSED = 6
    """The record was acknowledged, but its key was already recorded as processed."""


@frozen
class Settled:
    statuses: Sequence[Status]
    """The status of each record, in the order of the op's offsets."""


@frozen
class LeaseExtended:
    deadline: int
    """The log tick at which the lease ends."""


@frozen
class LeaseDeadlineChanged:
    statuses: Sequence[Status]
    """OK or LEASE_EXPIRED, in the order of the op's offsets."""
    deadline: int
    """The log tick at which the leases end."""


@frozen
class SeekResult:
    offset: Offset


@frozen
class Redriven:
    offsets: Sequence[int]
    not_parked: Sequence[int]
    looping: Sequence[int]
    """The offsets that stay parked, because they have reached the group's redrive limit."""


@frozen
class OverflowDropped:
    records: int


@frozen
class Swept:
    records: int
    is_done: bool
    """If this is False, repeating the op takes more records."""


QueueAnswer = (
    Done
    | Rejected
    | Granted
    | Settled
    | LeaseExtended
    | LeaseDeadlineChanged
    | SeekResult
    | Redriven
    | OverflowDropped
    | Swept
)
DONE = Done()
