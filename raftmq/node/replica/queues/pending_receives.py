"""Calls for messages that wait for a lease, and those that a client may repeat because it did not get the answer.

Only the calls and their leases are kept, not the messages; all of it ends with the leadership.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from dataclasses import dataclass, replace

from raftmq.common.ids import LeaseId, QueueId
from raftmq.core.partition.queues.commands import Granted
from raftmq.core.partition.queues.group import QueueGroup
from raftmq.node.replica.queues.requests import ReceiveRequest

REMEMBERED_MAX = 1_024
"""Newest calls of a partition that can be repeated."""
REMEMBERED_S = 120.0
"""How long a call can be repeated, from the last time that it was; longer than any call takes."""
NOTHING = Granted(LeaseId(0), 0, (), {})


@dataclass(eq=False, slots=True)
class PendingReceive:
    """A call that waits for messages."""

    request: ReceiveRequest
    answer: asyncio.Future[tuple[Granted, bytes]]
    """The lease and its secret. Replaced when the client repeats the call."""
    proposed: float
    """When its lease was proposed, by the loop's clock."""
    horizon: int
    """The end of what was visible in the partition when it arrived."""
    wall_ms: int
    """When that was, by the partition's wall stamp ..."""
    arrived: float
    """... and by the loop's clock."""
    is_due: bool = False
    """Its time to wait is over: it gets what is in flight for it, or nothing."""
    is_abandoned: bool = False
    """The caller has gone: a lease that it still gets is released."""

    @property
    def is_over(self) -> bool:
        """It has failed, or its lease has run out."""
        if not self.answer.done():
            return False
        if self.answer.exception() is not None:
            return True
        granted, _ = self.answer.result()
        ends = self.proposed + self.request.lease_ms / 1000
        return bool(granted.offsets) and asyncio.get_running_loop().time() >= ends


def still_leased(state: QueueGroup | None, granted: Granted, secret: bytes, log_tick: int) -> Granted:
    """`granted`, for a call that is repeated: without the records that have left its lease since. They may be done, or
    another worker's."""
    lease = None if state is None else state.leases.named(granted.lease, secret, log_tick)
    held = set(lease.open_offsets() if lease else ())
    return replace(granted, offsets=[offset for offset in granted.offsets if offset in held])


class ReceiveRetries:
    """Calls of one partition in one term, by queue group and attempt id."""

    def __init__(self) -> None:
        self._calls: OrderedDict[tuple[QueueId, str], tuple[PendingReceive, float]] = OrderedDict()
        """With the time of the last attempt, which is their order."""

    def __len__(self) -> int:
        return len(self._calls)

    def add(self, queue: QueueId, attempt_id: str, pending: PendingReceive) -> None:
        """Remember a call."""
        self._calls[queue, attempt_id] = pending, asyncio.get_running_loop().time()
        if len(self._calls) > REMEMBERED_MAX:
            self._calls.popitem(last=False)

    def repeat(self, queue: QueueId, attempt_id: str) -> PendingReceive | None:
        """The call of that id, which answers the new caller from now on. If it was answered before, the answer is the
        same (or empty, where the messages were released since); else the previous caller gets an empty one. None: no
        such call is known, or it is over."""
        pending, _ = self._calls.pop((queue, attempt_id), (None, 0.0))
        if pending is None or pending.is_over:
            return None
        self.add(queue, attempt_id, pending)
        previous, pending.answer = pending.answer, asyncio.get_running_loop().create_future()
        pending.is_due = False
        if pending.is_abandoned:
            pending.answer.set_result((NOTHING, b""))
        elif previous.done():
            pending.answer.set_result(previous.result())
        else:
            previous.set_result((NOTHING, b""))
        return pending

    def forget(self, queue: QueueId, attempt_id: str, pending: PendingReceive) -> None:
        """The call has failed: a repetition is a new call."""
        known, _ = self._calls.get((queue, attempt_id), (None, 0.0))
        if known is pending:
            del self._calls[queue, attempt_id]

    def forget_spent(self, queue: QueueId, attempt_id: str, state: QueueGroup | None, log_tick: int) -> None:
        """If the call of that id has ended, and its repetition would get nothing, the next one is a new call."""
        known, _ = self._calls.get((queue, attempt_id), (None, 0.0))
        if known is None or known.is_over:
            return
        if known.is_abandoned or (
            known.answer.done() and not still_leased(state, *known.answer.result(), log_tick).offsets
        ):
            del self._calls[queue, attempt_id]

    def expire(self) -> None:
        """Forget calls that were not repeated for REMEMBERED_S."""
        oldest = asyncio.get_running_loop().time() - REMEMBERED_S
        while self._calls and next(iter(self._calls.values()))[1] < oldest:
            self._calls.popitem(last=False)
