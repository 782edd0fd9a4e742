"""Waits for a store that is unavailable, so that a long transfer continues where it stopped."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from raftmq.node.object_store.interface import ObjectInfo, ObjectStore, StoreUnavailable

OUTAGE_MAX_S = 900.0
FIRST_PAUSE_S = 0.1
PAUSE_MAX_S = 10.0
REPORT_AFTER_S = 5.0


class RetryingStore:
    """An `ObjectStore` that repeats a request until it, or every request, has failed for `OUTAGE_MAX_S`.

    `on_outage` is called once for each outage that lasts more than a few seconds.
    """

    def __init__(self, store: ObjectStore, on_outage: Callable[[str], None] = lambda _: None) -> None:
        self._store = store
        self._on_outage = on_outage
        self._failing_since: float | None = None
        self._is_outage_reported = False

    @property
    def url(self) -> str:
        return self._store.url

    async def put(self, key: str, data: bytes) -> None:
        await self._run_with_retries(lambda: self._store.put(key, data))

    async def get(self, key: str, start: int = 0, length: int | None = None) -> bytes:
        return await self._run_with_retries(lambda: self._store.get(key, start, length))

    async def list(self, prefix: str = "", after: str = "") -> tuple[ObjectInfo, ...]:
        return await self._run_with_retries(lambda: self._store.list(prefix, after))

    async def copy(self, source: str, target: str) -> None:
        await self._run_with_retries(lambda: self._store.copy(source, target))

    async def delete(self, key: str) -> None:
        await self._run_with_retries(lambda: self._store.delete(key))

    async def _run_with_retries[T](self, request: Callable[[], Awaitable[T]]) -> T:
        now = asyncio.get_running_loop().time
        pause_s = FIRST_PAUSE_S
        since: float | None = None
        while True:
            try:
                result = await request()
            except StoreUnavailable as error:
                self._failing_since = now() if self._failing_since is None else self._failing_since
                since = self._failing_since if since is None else since
                if now() >= since + OUTAGE_MAX_S:
                    raise
                if now() >= since + REPORT_AFTER_S and not self._is_outage_reported:
                    self._is_outage_reported = True
                    self._on_outage(f"waiting up to {OUTAGE_MAX_S / 60:.0f} minutes for the store: {error}")
            else:
                self._failing_since = None
                self._is_outage_reported = False
                return result
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
