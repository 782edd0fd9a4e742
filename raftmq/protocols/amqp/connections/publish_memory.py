"""The memory of one connection's published messages, from their content headers until their queues have them.

    unhandled ──> announced ──> in flight ──> stored
                      └──> uncommitted ──┘

Only reading on frees an announced message, so it is not reserved while the connection waits for memory. Unhandled
frames and messages in flight stay reserved, because channels and queues free them without reading.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from raftmq.node.scheduling.memory_budget import COPIES, SMALL_BYTES, Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow, WorkClass
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.wire.errors import AmqpError, Code

SPARE_BYTES = 16 * 1024
"""The connection reserves this much more memory than it needs, so that most messages do not change its reservation."""
GRANT_BYTES_MIN = 64 * 1024
"""A connection that has to wait asks for at least this much, so that it need not wait again for each small message."""
INCOMPLETE_BYTES_MAX = 128 * 1024 * 1024
"""The limit for partly received messages and uncommitted transactions, which a pause in reading would never free."""


class PublishMemory:
    """Reserves memory for a connection, which must not be read while `waiting` is set. `on_wait_changed` is called
    when that begins or ends.
    """

    def __init__(self, context: AmqpContext, flow: Flow, on_wait_changed: Callable[[], None]) -> None:
        self.waiting: asyncio.Task[None] | None = None
        self.announced = 0
        """The bytes of the messages whose content header has arrived, and that are not routed yet."""
        self.unhandled = 0
        """The bytes of the frames that wait for a busy channel."""
        self.in_flight = 0
        """The bytes of the messages that are on their way to their queues."""
        self._uncommitted_bytes = 0
        self._admitted_transaction_bytes = 0
        """What a transaction has reserved while its first large message arrives, so that others see it at once."""
        self._context = context
        self._budget = context.calls.budget
        self._flow = flow
        self._on_wait_changed = on_wait_changed
        self._message_reservation = Reservation(self._budget, Purpose.PUBLISHES, flow)
        self._transaction_reservation = Reservation(self._budget, Purpose.TRANSACTIONS, flow)
        self._may_wait = True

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
        needed = COPIES * size + SPARE_BYTES
        if size <= SMALL_BYTES or not self._may_wait or self._message_reservation.fits(needed):
            self._message_reservation.resize(needed)
        else:
            self._begin_waiting(self._wait_for_message_memory)

    def shrink(self) -> None:
        """Release the memory that the counts no longer need."""
        size = self.in_flight + self.announced + self.unhandled
        if self.waiting is not None:
            self._message_reservation.resize(COPIES * (self.in_flight + self.unhandled))
            if size <= SMALL_BYTES:
                self._end_waiting()
        elif not size:
            self._message_reservation.release()
        elif self._message_reservation.size - COPIES * size > 2 * SPARE_BYTES:
            self._message_reservation.resize(COPIES * size + SPARE_BYTES)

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

    def _begin_waiting(self, wait: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if self._may_wait and self.waiting is None:
            self._message_reservation.resize(COPIES * (self.in_flight + self.unhandled))
            self.waiting = self._context.spawn(wait(), self._flow, WorkClass.RELEASING)
            self._on_wait_changed()

    async def _wait_for_transaction_memory(self) -> None:
        with Reservation(self._budget, Purpose.TRANSACTIONS) as memory:
            await memory.acquire(self._uncommitted_bytes + self.announced)
        self._resize_transaction_memory(admitted=self._uncommitted_bytes + self.announced if self.announced else 0)
        await self._wait_for_message_memory()

    async def _wait_for_message_memory(self) -> None:
        size = COPIES * max(GRANT_BYTES_MIN, self.announced)
        with Reservation(self._budget, Purpose.PUBLISHES) as memory:
            await memory.acquire(size)
        self._message_reservation.resize(COPIES * (self.in_flight + self.unhandled) + size)
        self.waiting = None
        self._on_wait_changed()

    def _end_waiting(self) -> None:
        if self.waiting is not None:
            self.waiting.cancel()
            self.waiting = None
            self.grow()
            self._on_wait_changed()
