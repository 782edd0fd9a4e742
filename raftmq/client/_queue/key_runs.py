"""Several messages of one key that a worker has leased at once, and hands to the program one after the other.

    acknowledged | acknowledgement under way | ... held back | the program's | behind it
    ------------------------------------------ offsets ------------------------------------>

The broker gives nobody another message of the key until all of these are settled; their order is the worker's to keep.
Two rules do that:

- The program gets a message only when the one before it is acknowledged or parked, or its function has returned.
  Whatever else becomes of that one, those behind it are given back unseen.
- No message is acknowledged or parked before all earlier ones are: it goes in the same call, under the same lease, or
  after their answer.

So what the broker has as done is always a beginning of the run. After any failure the rest comes again in its order;
no message comes again after a later one is done.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftmq.client._queue.leases import Delivery
from raftmq.client._queue.settling import SettleAnswer, SettleResult
from raftmq.client.demand import IDLE_S
from raftmq.errors import LeaseExpired

if TYPE_CHECKING:
    from raftmq.client.queue import QueueWorker
    from raftmq.client.queue_message import QueueMessage

KEY_RUN_MAX = 1_000
"""Most messages of a run: their acknowledgements have to fit into one call beside others."""


def first_of_keys(worker: QueueWorker, messages: Sequence[QueueMessage]) -> list[QueueMessage]:
    """Those of the `messages` of one answer that wait for no other. The rest are in the runs of these."""
    first: list[QueueMessage] = []
    by_key: dict[bytes, list[QueueMessage]] = {}
    for message in messages:
        same = [] if message.key is None else by_key.setdefault(message.key, [])
        if not same:
            first.append(message)
        same.append(message)
    for same in by_key.values():
        if len(same) > 1:
            KeyRun(worker, same)
    return first


class KeyRun:
    """Of `messages`, two or more. It does not refer to the one that the program has: that may be dropped."""

    def __init__(self, worker: QueueWorker, messages: Sequence[QueueMessage]) -> None:
        self.is_broken = False
        """An acknowledgement has failed that the program has not waited for: no later message may be done."""
        self._worker = worker
        self._current: Delivery = messages[0].delivery
        self._behind = deque(messages[1:])
        self._held_back: list[tuple[bytes, SettleAnswer]] = []
        self._under_way = 0
        self._is_answered = asyncio.Event()
        """Set while no acknowledgement is under way; none is held back then."""
        self._is_answered.set()
        self._timer = asyncio.get_running_loop().call_later(IDLE_S, self._check_slow)
        messages[0]._key_run = self
        worker._runs[self] = None

    def go_on(self) -> None:
        """The program is done with its message, which will not come again before later ones: it may have the next."""
        if self._behind:
            message = self._behind.popleft()
            message._key_run, self._current = self, message.delivery
            self._worker._offer(message)
        if not self._behind:
            self.end()

    def end(self) -> None:
        """Give back the messages that the program has not come to."""
        self._timer.cancel()
        self._worker._runs.pop(self, None)
        back, self._behind = list(self._behind), deque()
        if back:
            self._worker._release(back)

    def _check_slow(self) -> None:
        """Messages do not wait long behind one: they take the room of other keys', and keep its lease from ending."""
        loop, taken = asyncio.get_running_loop(), self._current.taken
        due = IDLE_S + (loop.time() if taken is None else taken)
        if due <= loop.time():
            self.end()
        else:
            self._timer = loop.call_at(max(due, loop.time() + IDLE_S / 10), self._check_slow)

    # -- acknowledgements, in order ----------------------------------------------------------------------------------

    async def until_acknowledged(self) -> None:
        """Return when all messages before the program's are done. Raises LeaseExpired where one of them may not be."""
        await self._is_answered.wait()
        if self.is_broken:
            raise _overtakes()

    def acknowledge(self, message: QueueMessage, answer: SettleAnswer) -> None:
        """The program's function has returned from `message`. The next one does not wait for the answer, unless that
        is in doubt: the lease may be over, or is not the one that the others have."""
        message._key_run, lease = None, message.delivery.lease
        is_sure = lease.left_ms > 0 and not lease.is_fixed
        self._held_back.append((message.token, _Answer(self, answer, goes_on=not is_sure)))
        if not self._under_way:
            self._send()
        if is_sure:
            self.go_on()

    def _send(self) -> None:
        acks, self._held_back = self._held_back, []
        self._under_way = len(acks)
        if not acks:
            self._is_answered.set()
            return
        self._is_answered.clear()
        if self.is_broken:
            for _, answer in acks:
                answer.set_exception(_overtakes())
        else:
            self._worker._settler(self._current.partition).ack_together(acks)

    def _answered(self, *, is_done: bool, goes_on: bool) -> None:
        self._under_way -= 1
        if not is_done:
            self.is_broken = True
            self.end()
        elif goes_on:
            self.go_on()
        if not self._under_way:
            self._send()


class _Answer:
    """See ``settling.SettleAnswer``. Tells `answer`, and then `run`."""

    __slots__ = ("_answer", "_goes_on", "_run")

    def __init__(self, run: KeyRun, answer: SettleAnswer, *, goes_on: bool) -> None:
        self._run = run
        self._answer = answer
        self._goes_on = goes_on

    def done(self) -> bool:
        return self._answer.done()

    def set_result(self, result: SettleResult, /) -> None:
        self._answer.set_result(result)
        self._run._answered(is_done=True, goes_on=self._goes_on)

    def set_exception(self, error: BaseException, /) -> None:
        self._answer.set_exception(error)
        self._run._answered(is_done=False, goes_on=False)


def _overtakes() -> LeaseExpired:
    return LeaseExpired("an earlier message of its key was not acknowledged: both come again, in their order")
