"""How many messages of a burst are appended to a short queue at a time."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from raftmq.protocols.amqp.durable import burst_pacing
from raftmq.protocols.amqp.durable.burst_pacing import BurstPacer


@dataclass
class ShortQueue:
    """A queue whose consumers take `speed` messages between two counts."""

    speed: int
    has_credit: bool = True
    ready: int = 0
    counts: int = 0

    def __post_init__(self) -> None:
        self._pacer = BurstPacer(self._count, lambda: self.has_credit)

    async def _count(self) -> int:
        self.counts += 1
        self.ready = max(0, self.ready - self.speed)
        return self.ready

    async def publish(self, count: int, capacity: int) -> list[int]:
        """Return the sizes of the batches."""
        batches = []
        while count:
            batches.append(admitted := await self._pacer.admit(count, capacity))
            self.ready, count = self.ready + admitted, count - admitted
        return batches


async def test_amqp_publish_burst_to_a_length_limited_queue_is_paced_to_the_consumers_speed() -> None:
    assert await ShortQueue(speed=60).publish(250, capacity=100) == [100, 60, 60, 30]


async def test_amqp_publish_burst_is_not_throttled_if_the_queues_consumers_have_no_prefetch_credit() -> None:
    queue = ShortQueue(speed=0, has_credit=False)
    assert (await queue.publish(250, capacity=100), queue.counts) == ([250], 0)


async def test_amqp_publish_pacer_queries_the_queue_length_only_when_near_the_length_limit() -> None:
    queue = ShortQueue(speed=1_000)
    for _ in range(150):
        await queue.publish(10, capacity=1_000)
    assert queue.counts == 2


async def test_amqp_publish_burst_throttling_is_suspended_after_a_timeout_until_consumers_catch_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(burst_pacing, "ROOM_TIMEOUT_S", 0)
    queue = ShortQueue(speed=0)
    assert await queue.publish(25, capacity=10) == [10, 15]
    queue.speed = 20
    assert await queue.publish(15, capacity=10) == [15]
    assert await queue.publish(15, capacity=10) == [10, 5]


async def test_amqp_publish_pacer_appends_the_rest_of_a_burst_once_its_maximum_delay_is_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(burst_pacing, "HOLD_S", 0)
    assert await ShortQueue(speed=1).publish(1_000, capacity=1) == [1, 999]
