"""Ops on the queue groups of a partition, and their answers.

An op is a request. Leaders propose any number of them in one entry (``QueueCommand``); what becomes of each is decided
when the entry is applied, in order, by the entry's own stamps, by every replica alike, and answers each of them. An op
that is refused has changed nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field
from enum import IntEnum

from raftmq.common.frozen import frozen
from raftmq.common.ids import LeaseId, Offset, ProducerId, QueueId
from raftmq.core.partition.queues.settings import QueueSettings

SECRET_BYTES = 16
"""Of a lease: random, made by the leader, known to the worker only."""
GRANT_MAX = 10_000
"""Most records of one grant."""
REASON_BYTES_MAX = 256
ERROR_BYTES_MAX = 4096
PROCESSED_KEY_BYTES_MAX = 256


class SettleKind(IntEnum):
    """How a worker settles a record. The numbers are in the log."""

    ACK = 1
    RELEASE = 2
    """Ready again at once; it counts as no failure."""
    RETRY = 3
    """It failed: ready again after the back-off, or parked or dropped if it has failed too often."""
    PARK = 4
    """Not delivered any more until it is redriven."""


# -- ops ---------------------------------------------------------------------------------------------------------------


@frozen
class Configure:
    """Make the group, which begins at `start` or at the offset nearest to it in the log, or change its settings.

    Answer: Done; Refused STALE where the settings here are as new or newer.
    """

    group: QueueId
    settings: QueueSettings
    start: Offset


@frozen
class Remove:
    """Remove the group with all of its state. Answer: Done."""

    group: QueueId


@frozen
class DeliveryOptions:
    """Of a record with a priority or with times of its own."""

    offset: Offset
    priority: int = 0
    """0 to 9; the highest is delivered first."""
    deliver_at_ms: int = 0
    """Wall milliseconds: not before; 0: at once."""
    expires_at_ms: int = 0
    """Wall milliseconds: not from then on; 0: it never expires."""


@frozen
class Enqueue:
    """Records [first, next) are made known to the group.

    Answer: Done; Refused STALE where `first` is not exactly its frontier, or `next` is not committed.
    """

    group: QueueId
    first: Offset
    next: Offset
    keys: Sequence[int] = ()
    """64-bit hash of each record's key, 0: none; or empty: no record has one. Only groups ordered by key need them."""
    lanes: Sequence[int] = ()
    """64-bit hash of what each record's turn goes by; or empty: all 0. Only fair groups need them."""
    options: Sequence[DeliveryOptions] = ()
    """Of records that have any, by offset."""
    hidden: Sequence[int] = ()
    """Offsets without a message, ascending: ends of transactions, and what was aborted. They are final at once."""


@frozen
class Grant:
    """Lease up to `max` ready records to `worker`. Answer: Granted, perhaps without records."""

    group: QueueId
    worker: str
    max: int
    """1 to GRANT_MAX."""
    secret: bytes
    """SECRET_BYTES of randomness."""
    lease_ms: int = 0
    """0: as the group's settings say."""
    run_max: int = 0
    """In a group ordered by key: up to so many records of one key, each behind the one before. 0: one."""


@frozen
class Settle:
    """Settle records of one lease. Answer: Settled, with a status for each."""

    group: QueueId
    lease: LeaseId
    secret: bytes
    kind: SettleKind
    offsets: Sequence[int]
    delay_ms: int | None = None
    """Of a RETRY; None: the group's backoff."""
    reason: str = ""
    """Of a PARK, or of a RETRY that leads to one."""
    error: str = ""
    processed_keys: Sequence[bytes] = ()
    """Of an ACK: empty, or one for each offset (empty: none)."""
    undelivered: bool = False
    """Of a RELEASE: nobody has seen the records, so that it counts as no delivery."""


@frozen
class Reserve:
    """Records of one lease are acknowledged if a producer's transaction is committed, and given back if it is aborted.
    Until then they stay leased, whatever the deadline was.

    Answer: Settled, with OK, DUPLICATE or LEASE_EXPIRED for each; Refused FENCED where the transaction has ended.
    """

    group: QueueId
    lease: LeaseId
    secret: bytes
    offsets: Sequence[int]
    producer_id: ProducerId
    producer_epoch: int


@frozen
class Extend:
    """Let a lease end `lease_ms` from now, if that is later than before. Answer: Extended; Refused LEASE_EXPIRED."""

    group: QueueId
    lease: LeaseId
    secret: bytes
    lease_ms: int


@frozen
class Retime:
    """These records of a lease are leased until `lease_ms` from now, whether that is sooner or later than before, and
    whatever becomes of the others. Their tokens stay the same. Answer: Retimed."""

    group: QueueId
    lease: LeaseId
    secret: bytes
    offsets: Sequence[int]
    lease_ms: int


@frozen
class Seek:
    """Begin again at `offset`, or at the offset nearest to it in the log: leases end, parked records and processed keys
    are forgotten. Settings and totals stay. Answer: Sought."""

    group: QueueId
    offset: Offset


@frozen
class Resume:
    """Close the circuit breaker. Answer: Done."""

    group: QueueId


@frozen
class Redrive:
    """Deliver parked records again. Their failures and their time of expiry are forgotten. Answer: Redriven."""

    group: QueueId
    offsets: Sequence[int]


@frozen
class Routed:
    """Parked records were copied to the dead-letter topic; `remove`: they are final here. Ignores records that are not
    parked. Answer: Done."""

    group: QueueId
    offsets: Sequence[int]
    remove: bool
    parked_ticks: Sequence[int] = ()
    """The log tick at which each was parked. A record that was parked again since needs another copy, and is ignored.
    Empty: not compared. (Wall stamps are not unique: they may stand still.)"""


@frozen
class Cancel:
    """Do not deliver a record that is not due yet, nor later.

    Answer: Done; Refused UNKNOWN_RECORD, or NOT_WAITING where it is due, was delivered, or is final.
    """

    group: QueueId
    offset: Offset


@frozen
class Drop:
    """The group is deeper than its limit: known records before `below`, and those at `offsets`, become final, unless
    they are leased or wait for a time. Answer: Overflowed."""

    group: QueueId
    below: Offset = Offset(0)
    offsets: Sequence[int] = ()


class Cause(IntEnum):
    """Why records are swept. The numbers are in the log."""

    EXPIRED = 1
    """They are older than the group allows. Leased ones expire when they come back; redriven ones never do."""
    OVERFLOWED = 2
    """Of the ready and waiting ones, all but the newest ``keep`` are too many."""
    PURGED = 3


@frozen
class Sweep:
    """Records before `below` that are neither leased nor parked become final, or are parked if the group's settings say
    so for this cause; a limited number at a time. Unseen ones go as well, if they are expired or purged, and not to be
    parked. Answer: Swept."""

    group: QueueId
    cause: Cause
    below: Offset
    keep: int = 0


@frozen
class Hold:
    """Keep a record beside the log while it is open in any group, so that the log can be trimmed.

    Answer: Done; Refused NOT_NEEDED where no group has it open, or the log has lost it already.
    """

    offset: Offset
    record: bytes = field(repr=False)
    """In the form of ``raftmq.node.replica.queues.records.pack_held``."""


QueueOp = (
    Configure
    | Remove
    | Enqueue
    | Grant
    | Settle
    | Reserve
    | Extend
    | Retime
    | Seek
    | Resume
    | Redrive
    | Routed
    | Cancel
    | Drop
    | Sweep
    | Hold
)


def bytes_at_most(op: QueueOp) -> int:
    """An upper estimate of the bytes that `op` adds to an entry, without encoding it."""
    match op:
        case Settle():
            texts = 4 * (len(op.reason) + len(op.error))
            return 64 + 10 * len(op.offsets) + texts + sum(len(key) + 3 for key in op.processed_keys)
        case Enqueue():
            return 64 + 10 * (len(op.keys) + len(op.lanes) + len(op.hidden)) + 48 * len(op.options)
        case Hold():
            return 32 + len(op.record)
        case Redrive() | Drop() | Reserve() | Retime():
            return 64 + 10 * len(op.offsets)
        case Routed():
            return 32 + 10 * (len(op.offsets) + len(op.parked_ticks))
        case Grant():
            return 64 + 4 * len(op.worker)
        case _:
            return 256


@frozen
class QueueCommand:
    """The body of one entry."""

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
    """The transaction has ended, or the one before it has not yet."""


@frozen
class Rejected:
    reason: RejectReason


@frozen
class Done:
    """As asked."""


@frozen
class Granted:
    """Records in order of delivery. Empty: none was ready, and there is no lease."""

    lease: LeaseId
    """0 without records."""
    deadline: int
    """Log tick at which the lease ends."""
    offsets: Sequence[int]
    again: Mapping[int, tuple[int, int]]
    """(attempt, failures) of records that were delivered before."""
    wall_ms: int = 0
    """When it was granted; 0: the group's rules do not keep such times."""
    first_ms: Mapping[int, int] = field(default_factory=dict)
    """When the records in `again` were first delivered, as far as that is known."""

    def attempt(self, offset: int) -> int:
        """Which delivery of this record it is, from 1."""
        return self.again.get(offset, (1, 0))[0]

    def failures(self, offset: int) -> int:
        """How often this record has failed so far."""
        return self.again.get(offset, (1, 0))[1]


class Status(IntEnum):
    """What became of one record that was to be settled."""

    OK = 1
    DUPLICATE = 2
    """This lease has settled it alike before; or it is acknowledged late, and final already. Nothing was done."""
    LEASE_EXPIRED = 3
    """The lease has ended, is unknown, or has settled it otherwise before. Nothing was done."""
    PARKED = 4
    """It was to come back, but has failed, or was delivered, too often."""
    DROPPED = 5
    """The same, in a group that drops such records."""
    ALREADY_PROCESSED = 6
    """It was acknowledged, but its key had been remembered as processed before."""


@frozen
class Settled:
    statuses: Sequence[Status]
    """In the order of the op's offsets."""


@frozen
class Extended:
    deadline: int
    """Log tick."""


@frozen
class Retimed:
    statuses: Sequence[Status]
    """OK or LEASE_EXPIRED, in the order of the op's offsets."""
    deadline: int
    """Log tick."""


@frozen
class Sought:
    offset: Offset


@frozen
class Redriven:
    offsets: Sequence[int]
    not_parked: Sequence[int]
    looping: Sequence[int]
    """Left parked, because they were redriven as often as the group's settings allow."""


@frozen
class Overflowed:
    records: int


@frozen
class Swept:
    records: int
    is_done: bool
    """Otherwise the same op once more takes further ones."""


QueueAnswer = Done | Rejected | Granted | Settled | Extended | Retimed | Sought | Redriven | Overflowed | Swept
DONE = Done()
