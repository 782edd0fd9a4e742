"""A queue worker that settles its messages in every way, including those of a faulty application."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from random import Random
from typing import Literal, NamedTuple

from raftmq.client.queues.message import QueueMessage

Kind = Literal["ack", "release", "retry", "park", "extend"]
"""The calls that a worker can make for a message."""
Action = Literal[Kind, "slow", "late", "longer", "shorter", "contradict", "forget"]
"""What a worker does with a message. See `ErraticWorker.perform_action`."""
_FINAL: tuple[Kind, ...] = "ack", "release", "retry", "park"


class Timing(NamedTuple):
    """The times that must suit the network, which is faster in a simulation."""

    late_ms: tuple[int, int]
    """The shortest and the longest time by which a late worker exceeds its lease."""
    long_work: tuple[float, float]
    """The range of the time that a worker takes after it has doubled a lease, in multiples of the original lease."""
    short_leases_ms: tuple[int, ...]
    short_work_ms: int
    """The longest time that a worker takes after it has shortened a lease."""
    retry_delays_ms: tuple[int | None, ...]
    """None stands for the queue's backoff."""


class ErraticWorker(ABC):
    """A subclass receives the messages, passes them to ``perform_action``, and records each call in its history."""

    def __init__(self, rng: Random, lease_ms: int, timing: Timing) -> None:
        self._rng = rng
        self._lease_ms = lease_ms
        self._timing = timing

    def choose(self, weights: Sequence[tuple[Action, int]]) -> Action:
        return self._rng.choices([action for action, _ in weights], [weight for _, weight in weights])[0]

    async def perform_action(self, message: QueueMessage, action: Action) -> None:
        rng = self._rng
        lease_ms = self._lease_ms
        timing = self._timing
        match action:
            case "late":
                await self._ack_after(message, message.lease_left_ms + rng.randint(*timing.late_ms))
            case "extend":
                await self.settle(message, "extend")
                await self.settle(message, "ack")
            case "slow":
                await self.settle(message, "extend")
                await self._ack_after(message, rng.random() * lease_ms)
            case "longer":
                await self.settle(message, "extend", alone_ms=2 * lease_ms)
                await self._ack_after(message, rng.uniform(*timing.long_work) * lease_ms)
            case "shorter":
                await self.settle(message, "extend", alone_ms=rng.choice(timing.short_leases_ms))
                await self._ack_after(message, rng.random() * timing.short_work_ms)
            case "contradict":
                # Send two different settlements for one delivery, and the first one twice. The second must not count.
                first, second = rng.sample(_FINAL, 2)
                for kind in first, first, second:
                    await self.settle(message, kind)
            case "forget":
                message.settled()
            case _:
                await self.settle(message, action)

    @abstractmethod
    async def settle(self, message: QueueMessage, kind: Kind, alone_ms: int | None = None) -> None:
        """Make the call with ``_send_settlement``, and record it and its outcome. A RaftmqError must not escape."""

    @abstractmethod
    async def sleep(self, seconds: float) -> None:
        """Spend time on a message."""

    async def _send_settlement(
        self, message: QueueMessage, kind: Kind, alone_ms: int | None, processed_key: bytes = b""
    ) -> bool:
        """Make one call, and return whether it was a retry of a message that had no attempt left.

        `alone_ms` is the length of a lease that applies to this message only.
        """
        match kind:
            case "ack":
                await message.ack(processed_key=processed_key)
            case "release":
                await message.release()
            case "retry":
                delay_ms = self._rng.choice(self._timing.retry_delays_ms)
                return not await message.retry(delay_ms=delay_ms, error="as planned")
            case "park":
                await message.park("planned")
            case "extend":
                await message.extend(self._lease_ms if alone_ms is None else alone_ms, alone=alone_ms is not None)
        return False

    async def _ack_after(self, message: QueueMessage, work_ms: float) -> None:
        await self.sleep(work_ms / 1000)
        await self.settle(message, "ack")
