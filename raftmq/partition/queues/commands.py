"""Ops on the queue groups of a partition, their answers, and their bytes in the log.

An op is a request. Leaders propose any number of them in one entry (``QueueCommand``); what becomes of each is decided
when the entry is applied, in order, by the entry's own stamps, by every replica alike, and answers each of them. An op
that is refused has changed nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import field
from enum import IntEnum
from typing import Any

from google.protobuf.message import DecodeError

from raftmq.frozen import frozen
from raftmq.ids import LeaseId, Offset, ProducerId, QueueId
from raftmq.internal.v1 import queues_pb2
from raftmq.partition.queues.settings import QueueSettings
from raftmq.records.batch import PRIORITY_MAX
from raftmq.records.state import parse_strictly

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
    """In the form of ``raftmq.replica.queues.records.pack_held``."""


QueueOp = (
    Configure
    | Remove
    | Enqueue
    | Grant
    | Settle
    | Reserve
    | Extend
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
        case Redrive() | Drop() | Reserve():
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


class Refusal(IntEnum):
    UNKNOWN_GROUP = 1
    STALE = 2
    LEASE_EXPIRED = 3
    UNKNOWN_RECORD = 4
    NOT_WAITING = 5
    NOT_NEEDED = 6
    FENCED = 7
    """The transaction has ended, or the one before it has not yet."""


@frozen
class Refused:
    reason: Refusal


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
    """This lease has settled it alike before. Nothing was done."""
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


QueueAnswer = Done | Refused | Granted | Settled | Extended | Sought | Redriven | Overflowed | Swept
DONE = Done()


# -- in the log, frozen per version of commands ------------------------------------------------------------------------


def command_to_proto(command: QueueCommand) -> queues_pb2.QueueCommand:
    return queues_pb2.QueueCommand(ops=[_op_to_proto(op) for op in command.ops])


def command_from_proto(message: queues_pb2.QueueCommand) -> QueueCommand:
    """The command of a message. Raises ValueError where no correct leader proposes one of its ops."""
    return QueueCommand(tuple([_op_from_proto(op) for op in message.ops]))


def add_settles(header: bytes, settles: Sequence[Settle]) -> bytes:
    """A batch's serialised header with ops that are applied in the same entry. They replace those that it had."""
    command = command_to_proto(QueueCommand(tuple(settles))).SerializeToString()
    return header + queues_pb2.BatchVerdicts(command=command).SerializeToString()


def read_settles(stored: bytes) -> tuple[Settle, ...]:
    """The ops behind a batch's header. Raises ValueError where no correct leader writes that."""
    try:
        command = queues_pb2.BatchVerdicts.FromString(stored).command
    except DecodeError:
        raise ValueError("settled messages that cannot be read") from None
    ops = command_from_proto(parse_strictly(queues_pb2.QueueCommand, command)).ops
    settles = tuple([op for op in ops if isinstance(op, Settle)])
    if not settles or len(settles) != len(ops):
        raise ValueError("ops with a batch that settle nothing")
    return settles


def _op_to_proto(op: QueueOp) -> queues_pb2.QueueOp:
    make = queues_pb2.QueueOp
    match op:
        case Configure(group, settings, start):
            return make(group=group, configure=queues_pb2.QueueConfigure(settings=settings.to_proto(), start=start))
        case Remove(group):
            return make(group=group, remove=queues_pb2.QueueRemove())
        case Enqueue():
            return make(group=op.group, introduce=_enqueue_to_proto(op))
        case Grant(group, worker, most, secret, lease_ms):
            grant = queues_pb2.QueueGrant(worker=worker, max=most, secret=secret, lease_ms=lease_ms)
            return make(group=group, grant=grant)
        case Settle():
            return make(group=op.group, settle=_settle_to_proto(op))
        case Reserve(group, lease, secret, offsets, producer_id, epoch):
            reserve = queues_pb2.QueueReserve(
                lease=lease, secret=secret, offsets=offsets, producer_id=producer_id, producer_epoch=epoch
            )
            return make(group=group, reserve=reserve)
        case Extend(group, lease, secret, lease_ms):
            return make(group=group, extend=queues_pb2.QueueExtend(lease=lease, secret=secret, lease_ms=lease_ms))
        case Seek(group, offset):
            return make(group=group, seek=queues_pb2.QueueSeek(offset=offset))
        case Resume(group):
            return make(group=group, resume=queues_pb2.QueueResume())
        case Redrive(group, offsets):
            return make(group=group, redrive=queues_pb2.QueueRedrive(offsets=offsets))
        case Routed(group, offsets, remove, ticks):
            routed = queues_pb2.QueueRouted(offsets=offsets, remove=remove, parked_ticks=ticks)
            return make(group=group, routed=routed)
        case Cancel(group, offset):
            return make(group=group, cancel=queues_pb2.QueueCancel(offset=offset))
        case Drop(group, below, offsets):
            return make(group=group, drop=queues_pb2.QueueDrop(below=below, offsets=offsets))
        case Sweep(group, cause, below, keep):
            return make(group=group, sweep=queues_pb2.QueueSweep(cause=cause, below=below, keep=keep))
        case Hold(offset, record):
            return make(hold=queues_pb2.QueueHold(offset=offset, record=record))


def _enqueue_to_proto(op: Enqueue) -> queues_pb2.QueueIntroduce:
    return queues_pb2.QueueIntroduce(
        first=op.first,
        next=op.next,
        keys=op.keys,
        lanes=op.lanes,
        specials=[
            queues_pb2.QueueSpecial(
                offset=special.offset,
                priority=special.priority,
                deliver_at_ms=special.deliver_at_ms,
                expires_at_ms=special.expires_at_ms,
            )
            for special in op.options
        ],
        hidden=op.hidden,
    )


def _settle_to_proto(op: Settle) -> queues_pb2.QueueSettle:
    return queues_pb2.QueueSettle(
        lease=op.lease,
        secret=op.secret,
        verdict=op.kind,
        offsets=op.offsets,
        delay_ms=op.delay_ms,
        reason=op.reason,
        error=op.error,
        processed_keys=op.processed_keys,
        undelivered=op.undelivered,
    )


def _op_from_proto(message: queues_pb2.QueueOp) -> QueueOp:
    which = message.WhichOneof("op")
    if which is None:
        raise ValueError("an op without content")
    if (message.group == 0) != (which == "hold"):
        raise ValueError(f"a {which} of queue group {message.group}")
    return _READERS[which](QueueId(message.group), getattr(message, which))


def _require(holds: bool, what: str) -> None:
    if not holds:
        raise ValueError(what)


def _enqueue(group: QueueId, message: queues_pb2.QueueIntroduce) -> QueueOp:
    count = message.next - message.first
    _require(count > 0, "an enqueue of no records")
    for hashes in (message.keys, message.lanes):
        _require(len(hashes) in (0, count), f"{len(hashes)} hashes for {count} records")
    options: list[DeliveryOptions] = []
    last = message.first - 1
    for special in message.specials:
        _require(last < special.offset < message.next, f"options of record {special.offset}, which is not enqueued")
        _require(special.priority <= PRIORITY_MAX, f"priority {special.priority}")
        last = special.offset
        options.append(DeliveryOptions(Offset(last), special.priority, special.deliver_at_ms, special.expires_at_ms))
    keys, lanes, hidden = tuple(message.keys), tuple(message.lanes), tuple(message.hidden)
    if hidden:
        _require(list(hidden) == sorted(set(hidden)), "offsets without a message that do not ascend")
        _require(message.first <= hidden[0] and hidden[-1] < message.next, "offsets that are not enqueued")
        _require(not {special.offset for special in options} & set(hidden), "options where there is no message")
    return Enqueue(group, Offset(message.first), Offset(message.next), keys, lanes, tuple(options), hidden)


def _grant(group: QueueId, message: queues_pb2.QueueGrant) -> QueueOp:
    _require(1 <= message.max <= GRANT_MAX, f"a grant of {message.max} records")
    _require(len(message.secret) == SECRET_BYTES, f"a secret of {len(message.secret)} bytes")
    return Grant(group, message.worker, message.max, message.secret, message.lease_ms)


def _settle(group: QueueId, message: queues_pb2.QueueSettle) -> QueueOp:
    keys, offsets = tuple(message.processed_keys), tuple(message.offsets)
    _require(not keys or len(keys) == len(offsets), f"{len(keys)} processed keys for {len(offsets)} records")
    _require(max(map(len, keys), default=0) <= PROCESSED_KEY_BYTES_MAX, "a processed key that is too long")
    _require(len(message.reason.encode()) <= REASON_BYTES_MAX, "a reason that is too long")
    _require(len(message.error.encode()) <= ERROR_BYTES_MAX, "an error that is too long")
    _require(not message.undelivered or message.verdict == SettleKind.RELEASE, "undelivered, and not released")
    delay = message.delay_ms if message.HasField("delay_ms") else None
    return Settle(
        group, LeaseId(message.lease), message.secret, SettleKind(message.verdict), offsets, delay, message.reason,
        message.error, keys, message.undelivered,
    )  # fmt: skip


def _reserve(group: QueueId, message: queues_pb2.QueueReserve) -> QueueOp:
    _require(message.producer_id > 0, "messages that are reserved for nobody")
    return Reserve(
        group, LeaseId(message.lease), message.secret, tuple(message.offsets), ProducerId(message.producer_id),
        message.producer_epoch,
    )  # fmt: skip


def _routed(group: QueueId, message: queues_pb2.QueueRouted) -> QueueOp:
    offsets, ticks = tuple(message.offsets), tuple(message.parked_ticks)
    _require(len(ticks) in (0, len(offsets)), f"{len(ticks)} parkings of {len(offsets)} records")
    return Routed(group, offsets, message.remove, ticks)


_READERS: dict[str, Callable[[QueueId, Any], QueueOp]] = {
    "configure": lambda group, message: Configure(
        group, QueueSettings.from_proto(message.settings), Offset(message.start)
    ),
    "remove": lambda group, _: Remove(group),
    "introduce": _enqueue,
    "grant": _grant,
    "settle": _settle,
    "reserve": _reserve,
    "extend": lambda group, message: Extend(group, LeaseId(message.lease), message.secret, message.lease_ms),
    "seek": lambda group, message: Seek(group, Offset(message.offset)),
    "resume": lambda group, _: Resume(group),
    "redrive": lambda group, message: Redrive(group, tuple(message.offsets)),
    "routed": _routed,
    "cancel": lambda group, message: Cancel(group, Offset(message.offset)),
    "drop": lambda group, message: Drop(group, Offset(message.below), tuple(message.offsets)),
    "sweep": lambda group, message: Sweep(group, Cause(message.cause), Offset(message.below), message.keep),
    "hold": lambda _, message: Hold(Offset(message.offset), message.record),
}
