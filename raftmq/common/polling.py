"""Waits for a condition that has no event to wait on."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

FIRST_PAUSE_S = 0.001


async def poll_until(
    condition: Callable[[], bool | Awaitable[bool]],
    timeout_s: float = math.inf,
    *,
    every_s: float = 0.02,
    ignoring: tuple[type[Exception], ...] = (),
) -> bool:
    """Poll until `condition` holds, and return False if it still does not after `timeout_s` on the loop's clock.

    The pauses double from a millisecond up to `every_s`. An error listed in `ignoring` counts as a false condition.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    pause_s = FIRST_PAUSE_S
    while True:
        with suppress(*ignoring):
            result = condition()
            if await result if isinstance(result, Awaitable) else result:
                return True
        if loop.time() > deadline:
            return False
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, every_s)
