"""Encodes queue commands, such as lease and acknowledge, for the log. The format of each command version must never
change.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from google.protobuf.message import DecodeError

from raftmq.common.ids import LeaseId, Offset, ProducerId, QueueId
from raftmq.core.partition.queues.commands import (
    ERROR_BYTES_MAX,
    GRANT_MAX,
    PROCESSED_KEY_BYTES_MAX,
    REASON_BYTES_MAX,
    SECRET_BYTES,
    Cancel,
    Cause,
    Configure,
    DeliveryOptions,
    Drop,
    Enqueue,
    Extend,
    Grant,
    Hold,
    QueueCommand,
    QueueOp,
    Redrive,
    Remove,
    Reserve,
    Resume,
    Retime,
    Routed,
    Seek,
    Settle,
    SettleKind,
    Sweep,
)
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


def add_settles(header: bytes, settles: Sequence[Settle]) -> bytes:
    """Append queue acknowledgements or rejections (`settles`) to a serialised batch header, so that they are applied
    atomically with the batch.

    They replace any settlements that the header had.
    """
    command = command_to_proto(QueueCommand(tuple(settles))).SerializeToString()
    return header + queues_pb2.BatchVerdicts(command=command).SerializeToString()


def read_settles(stored: bytes) -> tuple[Settle, ...]:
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
        case Configure(group, settings, start):
            return make(group=group, configure=queues_pb2.QueueConfigure(settings=settings.to_proto(), start=start))
        case Remove(group):
            return make(group=group, remove=queues_pb2.QueueRemove())
        case Enqueue():
            return make(group=op.group, introduce=_enqueue_to_proto(op))
        case Grant(group, worker, most, secret, lease_ms, run_max):
            grant = queues_pb2.QueueGrant(worker=worker, max=most, secret=secret, lease_ms=lease_ms, run_max=run_max)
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
        case Retime(group, lease, secret, offsets, lease_ms):
            retime = queues_pb2.QueueRetime(lease=lease, secret=secret, offsets=offsets, lease_ms=lease_ms)
            return make(group=group, retime=retime)
        case Seek(group, offset, forgets_ids):
            return make(group=group, seek=queues_pb2.QueueSeek(offset=offset, forgets_ids=forgets_ids))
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
        case Sweep(group, cause, below, keep, size, due_by_ms):
            sweep = queues_pb2.QueueSweep(cause=cause, below=below, keep=keep, keep_bytes=size, due_by_ms=due_by_ms)
            return make(group=group, sweep=sweep)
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


def _enqueue(group: QueueId, message: queues_pb2.QueueIntroduce) -> QueueOp:
    count = message.next - message.first
    _require(count > 0, "an enqueue operation without records")
    for hashes in (message.keys, message.lanes):
        _require(len(hashes) in (0, count), f"an enqueue operation with {len(hashes)} hashes for {count} records")
    _require(
        len(message.sizes) in (0, count), f"an enqueue operation with {len(message.sizes)} sizes for {count} records"
    )
    options: list[DeliveryOptions] = []
    last = message.first - 1
    for special in message.specials:
        _require(
            last < special.offset < message.next,
            f"delivery options for record {special.offset}, which is out of order or outside the enqueued range",
        )
        _require(
            special.priority <= PRIORITY_MAX, f"a record with priority {special.priority}, which is above the maximum"
        )
        last = special.offset
        options.append(DeliveryOptions(Offset(last), special.priority, special.deliver_at_ms, special.expires_at_ms))
    keys, lanes, hidden = tuple(message.keys), tuple(message.lanes), tuple(message.hidden)
    if hidden:
        _require(
            list(hidden) == sorted(set(hidden)), "an enqueue operation whose hidden offsets are not in ascending order"
        )
        _require(message.first <= hidden[0] and hidden[-1] < message.next, "hidden offsets outside the enqueued range")
        _require(
            not {special.offset for special in options} & set(hidden),
            "delivery options for an offset that has no message",
        )
    _require(not (message.is_gap and (keys or lanes or options or hidden or message.sizes)), "records inside of a gap")
    first, following = Offset(message.first), Offset(message.next)
    return Enqueue(group, first, following, keys, lanes, tuple(options), hidden, tuple(message.sizes), message.is_gap)


def _grant(group: QueueId, message: queues_pb2.QueueGrant) -> QueueOp:
    _require(1 <= message.max <= GRANT_MAX, f"a lease request for an invalid number of records, {message.max}")
    _require(
        len(message.secret) == SECRET_BYTES, f"a lease secret with an invalid length of {len(message.secret)} bytes"
    )
    return Grant(group, message.worker, message.max, message.secret, message.lease_ms, message.run_max)


def _settle(group: QueueId, message: queues_pb2.QueueSettle) -> QueueOp:
    keys, offsets = tuple(message.processed_keys[:]), tuple(message.offsets[:])
    _require(
        not keys or len(keys) == len(offsets),
        f"an acknowledgement with {len(keys)} idempotency keys for {len(offsets)} records",
    )
    _require(max(map(len, keys), default=0) <= PROCESSED_KEY_BYTES_MAX, "a processed key that is too long")
    _require(
        len(message.reason.encode()) <= REASON_BYTES_MAX, "an acknowledgement or rejection whose reason is too long"
    )
    _require(
        len(message.error.encode()) <= ERROR_BYTES_MAX, "an acknowledgement or rejection whose error text is too long"
    )
    _require(
        not message.undelivered or message.verdict == SettleKind.RELEASE,
        "an acknowledgement or rejection that marks records as undelivered but does not release them",
    )
    delay = message.delay_ms if message.HasField("delay_ms") else None
    return Settle(
        group, LeaseId(message.lease), message.secret, SettleKind(message.verdict), offsets, delay, message.reason,
        message.error, keys, message.undelivered,
    )  # fmt: skip


def _reserve(group: QueueId, message: queues_pb2.QueueReserve) -> QueueOp:
    _require(message.producer_id > 0, "a transactional acknowledgement without a producer id")
    return Reserve(
        group, LeaseId(message.lease), message.secret, tuple(message.offsets), ProducerId(message.producer_id),
        message.producer_epoch,
    )  # fmt: skip


def _routed(group: QueueId, message: queues_pb2.QueueRouted) -> QueueOp:
    offsets, ticks = tuple(message.offsets), tuple(message.parked_ticks)
    _require(
        len(ticks) in (0, len(offsets)),
        f"a dead-letter operation with {len(ticks)} parking times for {len(offsets)} records",
    )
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
    "retime": lambda group, message: Retime(
        group, LeaseId(message.lease), message.secret, tuple(message.offsets), message.lease_ms
    ),
    "seek": lambda group, message: Seek(group, Offset(message.offset), message.forgets_ids),
    "resume": lambda group, _: Resume(group),
    "redrive": lambda group, message: Redrive(group, tuple(message.offsets)),
    "routed": _routed,
    "cancel": lambda group, message: Cancel(group, Offset(message.offset)),
    "drop": lambda group, message: Drop(group, Offset(message.below), tuple(message.offsets)),
    "sweep": lambda group, message: Sweep(
        group, Cause(message.cause), Offset(message.below), message.keep, message.keep_bytes, message.due_by_ms
    ),
    "hold": lambda _, message: Hold(Offset(message.offset), message.record),
}
