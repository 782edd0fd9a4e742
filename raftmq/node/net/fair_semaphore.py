"""A semaphore with lanes that take turns, so that a flood in one lane delays a task in another by only one turn."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable


class FairSemaphore:
    """Gives free slots to the lanes in rotation, and to each lane's tasks in the order of their arrival."""

    def __init__(self, slots: int) -> None:
        self.free = slots
        """A caller may also take a slot by decrementing this, even below zero."""
        self.waiting = 0
        self._lanes: OrderedDict[Hashable, OrderedDict[asyncio.Future[None], None]] = OrderedDict()

    async def acquire(self, lane: Hashable) -> None:
        if self.free > 0:
            self.free -= 1
            return
        turn = asyncio.get_running_loop().create_future()
        self._lanes.setdefault(lane, OrderedDict())[turn] = None
        self.waiting += 1
        try:
            await turn
        except asyncio.CancelledError:
            if turn.cancelled():
                self._remove_waiter(lane, turn)
            elif turn.exception() is None:
                self.release()
            raise
        finally:
            self.waiting -= 1

    def is_crowded(self, lane: Hashable) -> bool:
        """Return whether several tasks wait in `lane`, and no fewer than in the average lane."""
        lane_length = len(self._lanes.get(lane, ()))
        queued = sum(map(len, self._lanes.values()))  # `waiting` includes tasks that have a slot, and have not run yet
        return lane_length > 1 and (lane_length + 1) * len(self._lanes) > queued

    def release(self) -> None:
        self.free += 1
        while self.free > 0 and self._lanes:
            if self.hand_over(next(iter(self._lanes))):
                self.free -= 1

    def hand_over(self, lane: Hashable) -> bool:
        """Give the caller's slot to the first task in `lane`, and return whether there is one."""
        if (turn := self._take(lane)) is not None:
            turn.set_result(None)
        return turn is not None

    def reject(self, count: int, error: Callable[[], Exception]) -> None:
        """Make ``acquire`` fail for up to `count` waiting tasks."""
        while count and self._lanes:
            if (turn := self._take(next(iter(self._lanes)))) is not None:
                turn.set_exception(error())
                count -= 1

    def _take(self, lane: Hashable) -> asyncio.Future[None] | None:
        while lane in self._lanes:
            self._lanes.move_to_end(lane)
            self._remove_waiter(lane, turn := next(iter(self._lanes[lane])))
            if not turn.cancelled():
                return turn
        return None

    def _remove_waiter(self, lane: Hashable, turn: asyncio.Future[None]) -> None:
        if (turns := self._lanes.get(lane)) is not None:
            turns.pop(turn, None)
            if not turns:
                del self._lanes[lane]
