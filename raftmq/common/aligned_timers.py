"""Aligns a node's periodic tasks to whole multiples of their intervals on the monotonic clock.

Waking a process costs more than most of what it then does, because its CPU caches are cold. Intervals that are
multiples of each other coincide at these moments, so pings and all maintenance share the wake-ups of the heartbeats.
"""

from __future__ import annotations

import asyncio

from raftmq.common.ids import Tick


def next_aligned_tick(now: Tick, every_ms: int) -> Tick:
    return Tick(now - now % every_ms + every_ms) if every_ms else now


def seconds_until_aligned(every_s: float) -> float:
    """Return the seconds to sleep until the monotonic clock reaches the next multiple of `every_s`.

    A multiple that is less than a quarter of the interval away is skipped, because timers may fire early.
    """
    left_s = every_s - asyncio.get_running_loop().time() % every_s if every_s else 0.0
    return left_s + every_s if left_s < every_s / 4 else left_s


async def sleep_until_aligned(every_s: float) -> None:
    await asyncio.sleep(seconds_until_aligned(every_s))
