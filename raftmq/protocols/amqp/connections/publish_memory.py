"""The memory of one connection's published messages, from their content headers until their queues have them.

    unhandled ──> announced ──> in flight ──> stored
                      └──> uncommitted ──┘  └──> blocked ──┘

A connection waits right after a content header, with the body still in its socket: for its quota, then for room in the
outboxes of the message's queues, and then for memory.

Only reading on frees an announced message, so it is not reserved while the connection waits. If a part of one has
arrived, that counts as blocked, and the connection is the next to get memory. Unhandled frames and messages in flight
stay reserved, because channels and queues free them without reading.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any

from raftmq.node.scheduling.memory_budget import COPIES, SMALL_BYTES, Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow, WorkClass
from raftmq.node.scheduling.transfers import Transfer
from raftmq.protocols.amqp.queues.publish_batcher import Outbox
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.wire.errors import AmqpError, Code

SPARE_BYTES = 16 * 1024
"""The connection reserves this much more memory than it needs, so that most messages do not change its reservation."""
GRANT_BYTES_MIN = 64 * 1024
"""A connection that has to wait asks for at least this much, so that it need not wait again for each small message."""
INCOMPLETE_BYTES_MAX = 128 * 1024 * 1024
"""The limit for partly received messages and uncommitted transactions, which a pause in reading would never free."""
LOW_ON_MEMORY = "low on memory"

QuotaWait = Callable[[], Awaitable[object]]


class PublishMemory:
    """Reserves memory for a connection, which must not be read while `waiting` is set. `on_wait_changed` is called
    when that begins or ends.
    """

    def __init__(self, context: AmqpContext, flow: Flow, on_wait_changed: Callable[[], None]) -> None:
        self.waiting: asyncio.Task[None] | None = None
        self.wait_reason = ""
        self.announced = 0
        """The bytes of the messages whose content header has arrived, and that are not routed yet."""
        self.arrived = 0
        """The bytes of their bodies that have been read."""
        self.unhandled = 0
        """The bytes of the frames that wait for a busy channel."""
        self.in_flight = 0
        """The bytes of the messages that are on their way to their queues."""
        self.blocked = 0
        """The bytes of the messages that a queue keeps waiting. They are not in `in_flight`."""
        self._uncommitted_bytes = 0
        self._admitted_transaction_bytes = 0
        """What a transaction has reserved while its first large message arrives, so that others see it at once."""
        self._context = context
        self._budget = context.node.budget
        self._flow = flow
        self._on_wait_changed = on_wait_changed
        self._message_reservation = Reservation(self._budget, Purpose.PUBLISHES, flow)
        self._transaction_reservation = Reservation(self._budget, Purpose.TRANSACTIONS, flow)
        self._blocked_reservation = Reservation(self._budget, Purpose.BLOCKED, flow)
        self._may_wait = True
        self._is_held_back = False
        """Whether the connection waits for something other than memory."""

    def watch_arrivals(self, transfer: Transfer) -> None:
        self._message_reservation.transfer = transfer

    def hold_back(self, size: int, quota: QuotaWait | None, outboxes: Sequence[Outbox[Any]]) -> None:
        """Begin to wait before a message of `size` bytes is counted, if it needs a `quota`, room or memory.

        With other messages incomplete, the connection waits for no queue, because it could keep their memory for good.
        """
        if self.announced:
            outboxes = ()
        if quota is not None or (outboxes and not self._can_go_on(size, outboxes)):
            self._begin_waiting(partial(self._wait_until_admitted, quota, outboxes), is_held_back=True)

    def _can_go_on(self, size: int, outboxes: Sequence[Outbox[Any]]) -> bool:
        return not any(outbox.is_full for outbox in outboxes) and self._fits(self.in_flight + self.unhandled + size)

    def _fits(self, size: int) -> bool:
        return size <= SMALL_BYTES or self._message_reservation.fits(COPIES * size + SPARE_BYTES)

    def count_arriving_message(self, size: int) -> None:
        """Count a message whose body is still to come. Raises AmqpError at the limit, but counts it even then."""
        self.announced += size
        if self.announced + self._uncommitted_bytes > INCOMPLETE_BYTES_MAX:
            raise AmqpError(
                Code.RESOURCE_ERROR,
                f"partly received messages and uncommitted transactions exceed {INCOMPLETE_BYTES_MAX} bytes",
            )
        self.grow()

    def discard_arriving_message(self, size: int) -> None:
        """Forget an announced message that goes to no queue."""
        self.announced -= size
        if self._admitted_transaction_bytes and not self.announced:
            self._resize_transaction_memory(admitted=0)
        self.shrink()

    def grow(self) -> None:
        """Reserve what the counts have grown to, or begin to wait for it."""
        size = self.in_flight + self.announced + self.unhandled
        if COPIES * size <= self._message_reservation.size or self.waiting is not None:
            return
        if not self._may_wait or self._fits(size):
            self._message_reservation.resize(COPIES * size + SPARE_BYTES)
        else:
            self._begin_waiting(self._wait_for_message_memory)

    def shrink(self) -> None:
        """Release the memory that the counts no longer need."""
        size = self.in_flight + self.announced + self.unhandled
        if self.waiting is not None:
            self._message_reservation.resize(COPIES * (self.in_flight + self.unhandled))
            if size <= SMALL_BYTES and not self._is_held_back:
                self._end_waiting()
        elif not size:
            self._message_reservation.release()
        elif self._message_reservation.size - COPIES * size > 2 * SPARE_BYTES:
            self._message_reservation.resize(COPIES * size + SPARE_BYTES)

    def try_block(self, size: int) -> bool:
        """Count a message in flight as blocked, and return True, unless blocked messages have used up their memory."""
        if not self._budget.may_block:
            return False
        self._move_to_blocked(size)
        self.shrink()
        return True

    def unblock(self, size: int) -> None:
        """Count a blocked message as in flight again, right before it is released."""
        self._move_to_blocked(-size)

    def _move_to_blocked(self, size: int) -> None:
        self.in_flight -= size
        self.blocked += size
        self._resize_blocked_memory()

    def _resize_blocked_memory(self) -> None:
        self._blocked_reservation.resize(self.blocked + (0 if self.waiting is None else self.arrived))

    def close(self) -> None:
        """Wait no more, because the connection is ending. What has been read still takes effect."""
        self._may_wait = False
        self._end_waiting()

    # -- transactions ------------------------------------------------------------------------------------------------

    def admit_to_transaction(self, size: int) -> None:
        """Begin to wait if other transactions have used up their memory.

        A connection with a large transaction open cannot wait, because its commit is behind the message. It may go on
        up to a higher limit, at which this raises AmqpError.
        """
        if self._transaction_reservation.size:
            if most := self._context.exceeded_transaction_limit(size):
                raise AmqpError(
                    Code.RESOURCE_ERROR,
                    f"the uncommitted transactions on this node have reached their limit of {most} bytes; commit fewer "
                    "messages at a time",
                )
        elif (needed := self._uncommitted_bytes + size) > SMALL_BYTES:
            if self._transaction_reservation.fits(needed):
                self._resize_transaction_memory(admitted=needed)
            else:
                self._begin_waiting(self._wait_for_transaction_memory)

    def add_uncommitted_bytes(self, size: int) -> None:
        """Move `size` announced bytes into a transaction, or back out of it if `size` is negative."""
        self._uncommitted_bytes += size
        self._resize_transaction_memory(admitted=0)
        self.announced -= size
        if size > 0:
            self.shrink()
        elif self.waiting is None:  # These messages are in memory already.
            self._message_reservation.resize(COPIES * (self.in_flight + self.announced + self.unhandled))

    def _resize_transaction_memory(self, *, admitted: int) -> None:
        self._admitted_transaction_bytes = admitted
        size = max(admitted, self._uncommitted_bytes)
        self._transaction_reservation.resize(size if size > SMALL_BYTES else 0)

    # -- waiting -----------------------------------------------------------------------------------------------------

    def _begin_waiting(self, wait: Callable[[], Coroutine[Any, Any, None]], *, is_held_back: bool = False) -> None:
        if self._may_wait and self.waiting is None:
            self._message_reservation.resize(COPIES * (self.in_flight + self.unhandled))
            self._is_held_back = is_held_back
            self.wait_reason = LOW_ON_MEMORY
            self._set_waiting(self._context.spawn(wait(), self._flow, WorkClass.RELEASING))

    def _set_waiting(self, task: asyncio.Task[None] | None) -> None:
        self.waiting = task
        self._resize_blocked_memory()
        if task is None:
            self.grow()
        self._on_wait_changed()

    async def _wait_until_admitted(self, quota: QuotaWait | None, outboxes: Sequence[Outbox[Any]]) -> None:
        if quota is not None:
            self.wait_reason = "this client has exceeded its quota"
            await quota()
        while True:
            self.wait_reason, self._is_held_back = "", True
            for outbox in outboxes:
                if outbox.is_full:
                    await outbox.wait_for_room(self.announced)
            if not self.announced or self._fits(self.in_flight + self.unhandled + self.announced):
                break
            self.wait_reason, self._is_held_back = LOW_ON_MEMORY, False
            size = await self._wait_for_grant()
            if not any(outbox.is_blocked and outbox.is_full for outbox in outboxes):
                self._keep_grant(size)
                break
        self._set_waiting(None)

    async def _wait_for_transaction_memory(self) -> None:
        with Reservation(self._budget, Purpose.TRANSACTIONS) as memory:
            await memory.acquire(self._uncommitted_bytes + self.announced, is_resuming=self.arrived > 0)
        self._resize_transaction_memory(admitted=self._uncommitted_bytes + self.announced if self.announced else 0)
        await self._wait_for_message_memory()

    async def _wait_for_message_memory(self) -> None:
        self._keep_grant(await self._wait_for_grant())
        self._set_waiting(None)

    async def _wait_for_grant(self) -> int:
        """Wait for the memory of the announced messages, and return its size. The caller may take it without a wait."""
        size = COPIES * max(GRANT_BYTES_MIN, self.announced)
        with Reservation(self._budget, Purpose.PUBLISHES) as memory:
            await memory.acquire(size, is_resuming=self.arrived > 0)
        return size

    def _keep_grant(self, size: int) -> None:
        self._message_reservation.resize(COPIES * (self.in_flight + self.unhandled) + size)

    def _end_waiting(self) -> None:
        if self.waiting is not None:
            self.waiting.cancel()
            self._set_waiting(None)
