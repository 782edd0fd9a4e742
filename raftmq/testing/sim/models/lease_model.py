"""A reference model of which worker holds which message until when, built only from a partition's log.

The model tracks each message independently of the state machine's leases, and compares every answer of the state
machine with its own. This check is exact, whereas the workers' clocks can only give bounds.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from raftmq.core.partition.queues.commands import (
    AckInTransaction,
    ChangeLeaseDeadline,
    Extend,
    Grant,
    Granted,
    LeaseDeadlineChanged,
    LeaseExtended,
    QueueAnswer,
    QueueOp,
    SeekResult,
    Settle,
    Settled,
    SettleKind,
    Status,
)
from raftmq.core.partition.queues.settings import QueueSettings


@dataclass(slots=True)
class _HeldLease:
    lease: int
    deadline: int
    """The end of the lease, by the clock in the log entries."""
    is_single: bool
    """Whether the lease was granted for this message alone, in which case the message never leaves it."""
    is_own: bool = False
    """Whether the message has its own deadline, separate from the rest of its lease."""


class HeldLeases:
    """The message leases of one work queue (queue group) in one partition."""

    def __init__(self) -> None:
        self.wrong: list[str] = []
        """The answers that contradict the model."""
        self.counts: Counter[str] = Counter()
        self._leases_by_offset: dict[int, _HeldLease] = {}
        self._first_delivery_ms: dict[int, int] = {}
        self._acked_offsets: set[int] = set()

    def apply_and_check(self, op: QueueOp, answer: QueueAnswer, tick: int, settings: QueueSettings) -> None:
        """Apply a queue operation, such as a delivery or an acknowledgement, to the model at the log's timestamp
        `tick`, and check that the broker's `answer` agrees."""
        match op, answer:
            case Grant() as grant, Granted() as granted:
                self._check_grant(granted, tick, grant.lease_ms or settings.lease_ms)
            case Extend() as extend, LeaseExtended():
                for held in self._leases_by_offset.values():
                    if held.lease == extend.lease and held.deadline > tick and not held.is_own:
                        held.deadline = max(held.deadline, tick + extend.lease_ms)
            case ChangeLeaseDeadline() as retime, LeaseDeadlineChanged(statuses):
                for offset, status in zip(retime.offsets, statuses, strict=True):
                    self._check_lease_change(retime, offset, status, tick)
            case Settle() as settle, Settled(statuses):
                for offset, status in zip(settle.offsets, statuses, strict=True):
                    self._check_settlement(settle, offset, status, tick, takes_late=settings.late_acks)
            case AckInTransaction() as reserve, Settled(statuses):
                for offset, status in zip(reserve.offsets, statuses, strict=True):
                    if status is Status.OK:
                        self._leases_by_offset.pop(offset, None)
            case _, SeekResult():
                self._leases_by_offset.clear()
                self._acked_offsets.clear()

    def _active_lease(self, offset: int, tick: int) -> _HeldLease | None:
        held = self._leases_by_offset.get(offset)
        return held if held is not None and held.deadline > tick else None

    def _check_grant(self, answer: Granted, tick: int, lease_ms: int) -> None:
        for offset in answer.offsets:
            if (held := self._active_lease(offset, tick)) is not None:
                self.wrong.append(
                    f"offset {offset}: delivered under lease {answer.lease} at tick {tick}, while still held under "
                    f"{held}"
                )
            if offset in self._acked_offsets:
                self.wrong.append(f"offset {offset}: delivered under lease {answer.lease} after it was acknowledged")
            self._leases_by_offset[offset] = _HeldLease(answer.lease, tick + lease_ms, len(answer.offsets) == 1)
            if answer.attempt(offset) == 1:
                self._first_delivery_ms[offset] = answer.wall_ms
            elif (reported_ms := answer.first_ms.get(offset, 0)) != self._first_delivery_ms[offset]:
                self.wrong.append(
                    f"offset {offset}: first delivered at {self._first_delivery_ms[offset]}, not at {reported_ms}"
                )

    def _check_lease_change(self, op: ChangeLeaseDeadline, offset: int, status: Status, tick: int) -> None:
        held = self._active_lease(offset, tick)
        if (held is not None and held.lease == op.lease) != (status is Status.OK):
            self.wrong.append(
                f"offset {offset}: changing the deadline of lease {op.lease} at tick {tick} returned {status.name}, "
                f"but the model has {held}"
            )
        elif held is not None and status is Status.OK:
            deadline = tick + op.lease_ms
            if not op.lease_ms:
                change = "ended at once"
            elif deadline < held.deadline:
                change = "shortened"
            else:
                change = "prolonged"
            self.counts[f"leases of single messages {change}"] += 1
            held.deadline, held.is_own = deadline, not held.is_single

    def _check_settlement(self, op: Settle, offset: int, status: Status, tick: int, *, takes_late: bool) -> None:
        held = self._active_lease(offset, tick)
        is_taken = status not in (Status.LEASE_EXPIRED, Status.DUPLICATE)
        may_be_late = takes_late and op.kind is SettleKind.ACK
        if op.kind is SettleKind.ACK and is_taken:
            self._acked_offsets.add(offset)
        if held is not None and held.lease == op.lease:
            del self._leases_by_offset[offset]
            is_right = is_taken
        elif may_be_late and held is None:
            self.counts["late acknowledgements taken"] += is_taken
            is_right = True
        else:
            self.counts["late acknowledgements of what another has"] += may_be_late
            is_right = status is Status.LEASE_EXPIRED if may_be_late else not is_taken
        if not is_right:
            self.wrong.append(
                f"offset {offset}: {op.kind.name} under lease {op.lease} at tick {tick} returned {status.name}, but "
                f"the model has {held}"
            )
