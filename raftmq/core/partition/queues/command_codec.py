"""Encodes queue commands, such as lease and acknowledge, for the log. The format of each command version must never
change.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from google.protobuf.message import DecodeError

from raftmq.common.ids import LeaseId, Offset, ProducerId, QueueId
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.partition.queues.commands import (
    COPIED_DEAD_LETTERS_MAX,
    ERROR_BYTES_MAX,
    GRANT_MAX,
    PROCESSED_KEY_BYTES_MAX,
    REASON_BYTES_MAX,
    SECRET_BYTES,
    AckInTransaction,
    AlignWithMirrorSource,
    CancelScheduled,
    Cause,
    ChangeLeaseDeadline,
    Configure,
    CopiedDeadLetter,
    DeliveryOptions,
    Drop,
    Enqueue,
    Extend,
    Grant,
    HoldRecordCopy,
    MarkDeadLettersRouted,
    QueueCommand,
    QueueOp,
    Redrive,
    Remove,
    ReopenedRecord,
    Resume,
    Seek,
    Settle,
    SettleKind,
    Sweep,
)
from raftmq.core.partition.queues.leases import to_bytes
from raftmq.core.partition.queues.offset_set import SHIFT, WIDTH
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.records.batch import PRIORITY_MAX
from raftmq.core.records.state_machine import parse_strictly
from raftmq.internal.v1 import queues_pb2


def command_to_proto(command: QueueCommand) -> queues_pb2.QueueCommand:
    return queues_pb2.QueueCommand(ops=list(map(_op_to_proto, command.ops)))


def command_from_proto(message: queues_pb2.QueueCommand) -> QueueCommand:
    """Decode a queue command. Raises ValueError for an operation that no correct leader proposes."""
    # Slicing a protobuf repeated field with `[:]`, here and below, is faster than iterating over it.
    return QueueCommand(tuple(map(_op_from_proto, message.ops[:])))


def append_settlements(header: bytes, settles: Sequence[Settle]) -> bytes:
    """Append queue acknowledgements or rejections (`settles`) to a serialised batch header, so that they are applied
    atomically with the batch.

    They replace any settlements that the header had.
    """
    command = command_to_proto(QueueCommand(tuple(settles))).SerializeToString()
    return header + queues_pb2.BatchVerdicts(command=command).SerializeToString()


def read_settlements(stored: bytes) -> tuple[Settle, ...]:
    """Decode the queue acknowledgements and rejections that follow a batch header. Raises ValueError if they are
    invalid.
    """
    try:
        command = queues_pb2.BatchVerdicts.FromString(stored).command
    except DecodeError:
        raise ValueError("queue acknowledgements or rejections that cannot be decoded") from None
    ops = command_from_proto(parse_strictly(queues_pb2.QueueCommand, command)).ops
    settles = tuple([op for op in ops if isinstance(op, Settle)])
    if not settles or len(settles) != len(ops):
        raise ValueError(
            "a batch whose attached queue operations are missing or are not all acknowledgements or rejections"
        )
    return settles


def _op_to_proto(op: QueueOp) -> queues_pb2.QueueOp:
    make = queues_pb2.QueueOp
    match op:
        case Enqueue():
            return make(group=op.group, introduce=_enqueue_to_proto(op))
        case Grant(group, worker, most, secret, lease_ms, run_max):
            grant = queues_pb2.QueueGrant(worker=worker, max=most, secret=secret, lease_ms=lease_ms, run_max=run_max)
            return make(group=group, grant=grant)
        case Settle():
            return make(group=op.group, settle=_settle_to_proto(op))
        case Configure(group, settings, start):
            return make(group=group, configure=queues_pb2.QueueConfigure(settings=settings.to_proto(), start=start))
        case Remove(group):
            return make(group=group, remove=queues_pb2.QueueRemove())
        case AckInTransaction(group, lease, secret, offsets, producer_id, epoch):
            reserve = queues_pb2.QueueReserve(
                lease=lease, secret=secret, offsets=offsets, producer_id=producer_id, producer_epoch=epoch
            )
            return make(group=group, reserve=reserve)
        case Extend(group, lease, secret, lease_ms):
            return make(group=group, extend=queues_pb2.QueueExtend(lease=lease, secret=secret, lease_ms=lease_ms))
        case ChangeLeaseDeadline(group, lease, secret, offsets, lease_ms):
            retime = queues_pb2.QueueRetime(lease=lease, secret=secret, offsets=offsets, lease_ms=lease_ms)
            return make(group=group, retime=retime)
        case Seek(group, offset, forgets_ids, keeps_records):
            seek = queues_pb2.QueueSeek(offset=offset, forgets_ids=forgets_ids, keeps_records=keeps_records)
            return make(group=group, seek=seek)
        case Resume(group):
            return make(group=group, resume=queues_pb2.QueueResume())
        case Redrive(group, offsets):
            return make(group=group, redrive=queues_pb2.QueueRedrive(offsets=offsets))
        case MarkDeadLettersRouted(group, offsets, remove, ticks):
            routed = queues_pb2.QueueRouted(offsets=offsets, remove=remove, parked_ticks=ticks)
            return make(group=group, routed=routed)
        case CancelScheduled(group, offset):
            return make(group=group, cancel=queues_pb2.QueueCancel(offset=offset))
        case Drop(group, below, offsets):
            return make(group=group, drop=queues_pb2.QueueDrop(below=below, offsets=offsets))
        case Sweep(group, cause, below, keep, size, due_by_ms):
            sweep = queues_pb2.QueueSweep(cause=cause, below=below, keep=keep, keep_bytes=size, due_by_ms=due_by_ms)
            return make(group=group, sweep=sweep)
        case HoldRecordCopy(offset, record):
            return make(hold=queues_pb2.QueueHold(offset=offset, record=record))
        case AlignWithMirrorSource():
            return make(group=op.group, align=_align_to_proto(op))


def _align_to_proto(op: AlignWithMirrorSource) -> queues_pb2.QueueAlign:
    return queues_pb2.QueueAlign(
        page=op.page,
        finished=to_bytes(op.finished),
        unparked=to_bytes(op.unparked),
        redriven=to_bytes(op.redriven),
        reopened=list(map(to_fields, op.reopened)),
        dead_letters=list(map(to_fields, op.dead_letters)),
        skip_from=op.skip_from,
        skip_to=op.skip_to,
    )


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
        sizes=op.sizes,
        is_gap=op.is_gap,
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
        raise ValueError("an empty queue operation")
    if (message.group == 0) != (which == "hold"):
        raise ValueError(f"a {which} operation with the invalid queue group id {message.group}")
    return _READERS[which](QueueId(message.group), getattr(message, which))


def _require(holds: bool, what: str) -> None:
    if not holds:
        raise ValueError(what)


def _decode_enqueue(group: QueueId, message: queues_pb2.QueueIntroduce) -> QueueOp:
    first = Offset(message.first)
    following = Offset(message.next)
    if following <= first:
        raise ValueError("an enqueue operation without records")
    if not (message.keys or message.lanes or message.specials or message.hidden or message.sizes):
        return Enqueue(group, first, following, (), (), (), (), (), message.is_gap)
    _require(not message.is_gap, "records inside of a gap")
    count = following - first
    keys = tuple(message.keys)
    lanes = tuple(message.lanes)
    hidden = tuple(message.hidden)
    sizes = tuple(message.sizes)
    for what, values in (("hashes", keys), ("hashes", lanes), ("sizes", sizes)):
        if values and len(values) != count:
            raise ValueError(f"an enqueue operation with {len(values)} {what} for {count} records")
    options: list[DeliveryOptions] = []
    last = first - 1
    for special in message.specials:
        if not last < special.offset < following:
            raise ValueError(
                f"delivery options for record {special.offset}, which is out of order or outside the enqueued range"
            )
        if special.priority > PRIORITY_MAX:
            raise ValueError(f"a record with priority {special.priority}, which is above the maximum")
        last = special.offset
        options.append(DeliveryOptions(Offset(last), special.priority, special.deliver_at_ms, special.expires_at_ms))
    if hidden:
        _require(
            list(hidden) == sorted(set(hidden)), "an enqueue operation whose hidden offsets are not in ascending order"
        )
        _require(first <= hidden[0] and hidden[-1] < following, "hidden offsets outside the enqueued range")
        _require(
            not {special.offset for special in options} & set(hidden),
            "delivery options for an offset that has no message",
        )
    return Enqueue(group, first, following, keys, lanes, tuple(options), hidden, sizes)


def _decode_grant(group: QueueId, message: queues_pb2.QueueGrant) -> QueueOp:
    most = message.max
    secret = message.secret
    if not 1 <= most <= GRANT_MAX:
        raise ValueError(f"a lease request for an invalid number of records, {most}")
    if len(secret) != SECRET_BYTES:
        raise ValueError(f"a lease secret with an invalid length of {len(secret)} bytes")
    return Grant(group, message.worker, most, secret, message.lease_ms, message.run_max)


def _decode_settle(group: QueueId, message: queues_pb2.QueueSettle) -> QueueOp:
    keys = tuple(message.processed_keys[:])
    offsets = tuple(message.offsets[:])
    reason = message.reason
    error = message.error
    undelivered = message.undelivered
    if keys and len(keys) != len(offsets):
        raise ValueError(f"an acknowledgement with {len(keys)} idempotency keys for {len(offsets)} records")
    if keys and max(map(len, keys)) > PROCESSED_KEY_BYTES_MAX:
        raise ValueError("a processed key that is too long")
    if reason and len(reason.encode()) > REASON_BYTES_MAX:
        raise ValueError("an acknowledgement or rejection whose reason is too long")
    if error and len(error.encode()) > ERROR_BYTES_MAX:
        raise ValueError("an acknowledgement or rejection whose error text is too long")
    if undelivered and message.verdict != SettleKind.RELEASE:
        raise ValueError("an acknowledgement or rejection that marks records as undelivered but does not release them")
    lease = LeaseId(message.lease)
    kind = SettleKind(message.verdict)
    delay = message.delay_ms if message.HasField("delay_ms") else None
    return Settle(group, lease, message.secret, kind, offsets, delay, reason, error, keys, undelivered)


def _decode_reserve(group: QueueId, message: queues_pb2.QueueReserve) -> QueueOp:
    _require(message.producer_id > 0, "a transactional acknowledgement without a producer id")
    return AckInTransaction(
        group, LeaseId(message.lease), message.secret, tuple(message.offsets), ProducerId(message.producer_id),
        message.producer_epoch,
    )  # fmt: skip


def _decode_routed(group: QueueId, message: queues_pb2.QueueRouted) -> QueueOp:
    offsets = tuple(message.offsets)
    ticks = tuple(message.parked_ticks)
    _require(
        len(ticks) in (0, len(offsets)),
        f"a dead-letter operation with {len(ticks)} parking times for {len(offsets)} records",
    )
    return MarkDeadLettersRouted(group, offsets, message.remove, ticks)


def check_dead_letters(letters: Sequence[CopiedDeadLetter], page: int, allowed: int) -> None:
    """Raise ValueError unless `letters` can be logged, and ascend within the bitmap `allowed` of `page`."""
    _require(len(letters) <= COPIED_DEAD_LETTERS_MAX, "too many dead letters")
    _check_offsets([letter.offset for letter in letters], page, allowed)
    for letter in letters:
        is_short = len(letter.reason.encode()) <= REASON_BYTES_MAX and len(letter.error.encode()) <= ERROR_BYTES_MAX
        _require(is_short, "a dead letter whose reason or error is too long")


def _check_offsets(offsets: list[int], page: int, allowed: int) -> None:
    _require(
        offsets == sorted(set(offsets)) and all(at >> SHIFT == page and allowed >> at % WIDTH & 1 for at in offsets),
        "messages that are out of order, finished or in another page",
    )


def _decode_align(group: QueueId, message: queues_pb2.QueueAlign) -> QueueOp:
    bitmaps = (message.finished, message.unparked, message.redriven)
    _require(max(map(len, bitmaps)) <= WIDTH // 8, "a bitmap that is longer than a page")
    finished, unparked, redriven = (int.from_bytes(bits, "little") for bits in bitmaps)
    reopened = tuple([from_message(ReopenedRecord, reopening) for reopening in message.reopened])
    letters = tuple([from_message(CopiedDeadLetter, letter) for letter in message.dead_letters])
    _check_offsets([reopening.offset for reopening in reopened], message.page, ~finished)
    _require(
        all(reopening.priority <= PRIORITY_MAX for reopening in reopened),
        "a record whose priority is above the maximum",
    )
    check_dead_letters(letters, message.page, ~finished)
    return AlignWithMirrorSource(
        group, message.page, finished, unparked, redriven, reopened, letters, message.skip_from, message.skip_to
    )


_READERS: dict[str, Callable[[QueueId, Any], QueueOp]] = {
    "configure": lambda group, message: Configure(
        group, QueueSettings.from_proto(message.settings), Offset(message.start)
    ),
    "remove": lambda group, _: Remove(group),
    "introduce": _decode_enqueue,
    "grant": _decode_grant,
    "settle": _decode_settle,
    "reserve": _decode_reserve,
    "extend": lambda group, message: Extend(group, LeaseId(message.lease), message.secret, message.lease_ms),
    "retime": lambda group, message: ChangeLeaseDeadline(
        group, LeaseId(message.lease), message.secret, tuple(message.offsets), message.lease_ms
    ),
    "seek": lambda group, message: Seek(group, Offset(message.offset), message.forgets_ids, message.keeps_records),
    "resume": lambda group, _: Resume(group),
    "redrive": lambda group, message: Redrive(group, tuple(message.offsets)),
    "routed": _decode_routed,
    "align": _decode_align,
    "cancel": lambda group, message: CancelScheduled(group, Offset(message.offset)),
    "drop": lambda group, message: Drop(group, Offset(message.below), tuple(message.offsets)),
    "sweep": lambda group, message: Sweep(
        group, Cause(message.cause), Offset(message.below), message.keep, message.keep_bytes, message.due_by_ms
    ),
    "hold": lambda _, message: HoldRecordCopy(Offset(message.offset), message.record),
}
