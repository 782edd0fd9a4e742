"""A semaphore whose waiting users take turns, so that one user's flood delays another's call by only one turn."""

from __future__ import annotations

import asyncio
from collections import OrderedDict


class FairSemaphore:
    """Gives free slots to the waiting users in rotation, and to each user's tasks in the order of their arrival."""

    def __init__(self, slots: int) -> None:
        self.free = slots
        """A caller may also take a slot by decrementing this, even below zero."""
        self.waiting = 0
        self._queues: OrderedDict[str, OrderedDict[asyncio.Future[None], None]] = OrderedDict()

    async def acquire(self, user: str) -> None:
        if self.free > 0:
            self.free -= 1
            return
        turn = asyncio.get_running_loop().create_future()
        self._queues.setdefault(user, OrderedDict())[turn] = None
        self.waiting += 1
        try:
            await turn
        except asyncio.CancelledError:
            if turn.cancelled():
                self._remove(user, turn)
            else:
                self.release()
            raise
        finally:
            self.waiting -= 1

    def release(self) -> None:
        self.free += 1
        while self.free > 0 and self._queues:
            user, queue = next(iter(self._queues.items()))
            self._queues.move_to_end(user)
            self._remove(user, turn := next(iter(queue)))
            if not turn.cancelled():
                self.free -= 1
                turn.set_result(None)

    def _remove(self, user: str, turn: asyncio.Future[None]) -> None:
        if (queue := self._queues.get(user)) is not None:
            queue.pop(turn, None)
            if not queue:
                del self._queues[user]
