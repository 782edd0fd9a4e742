"""A rate limit for log events that clients can cause as often as they like."""

from __future__ import annotations

import asyncio

INTERVAL_S = 60.0
KEYS_MAX = 1_000


class LogLimiter:
    """Rate-limits log events to one per key every `INTERVAL_S` seconds. It tracks at most `KEYS_MAX` keys."""

    def __init__(self) -> None:
        self._logged_at: dict[tuple[str, ...], float] = {}

    def should_log(self, *key: str) -> bool:
        now = asyncio.get_running_loop().time()
        if key in self._logged_at and now - self._logged_at[key] < INTERVAL_S:
            return False
        self._logged_at[key] = now
        if len(self._logged_at) > KEYS_MAX:
            del self._logged_at[next(iter(self._logged_at))]
        return True
