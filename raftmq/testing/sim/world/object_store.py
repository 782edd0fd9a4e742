"""An object store in memory, with the faults of real ones. It runs on any event loop, including the simulator's."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass
from random import Random

from raftmq.node.object_store.interface import AccessDenied, ObjectInfo, ObjectMissing, StoreUnavailable, check_key


@dataclass(slots=True)
class StoreFaults:
    """The current faults of a store. The numbers are probabilities per request."""

    is_down: bool = False
    denies_access: bool = False
    """The credentials have expired."""
    throttled: float = 0.0
    hangs: float = 0.0
    """The request has no effect, and fails at its deadline."""
    late_puts: float = 0.0
    """The PUT fails at its deadline, and takes effect afterwards."""
    lost_puts: float = 0.0
    """The PUT is acknowledged, but stores nothing."""
    short_reads: float = 0.0
    altered_reads: float = 0.0
    stale_listings: float = 0.0
    """The listing shows the objects as they were at the previous up-to-date listing."""

    @classmethod
    def with_rate(cls, rate: float) -> StoreFaults:
        """Return faults in which each random fault has the probability `rate`."""
        return cls(False, False, rate, rate, rate, rate, rate, rate, rate)


class SimObjectStore:
    """An `ObjectStore` whose `objects` and `faults` may be changed at any time."""

    url = "sim://bucket"

    def __init__(self, rng: Random, *, latency_s: float = 0.0, timeout_s: float = 1.0) -> None:
        self.objects: dict[str, bytes] = {}
        self.faults = StoreFaults()
        self.latency_s = latency_s
        self.timeout_s = timeout_s
        self.requests = Counter[str]()
        """The number of requests by method, including failed ones."""
        self._rng = rng
        self._last_listing: dict[str, int] = {}

    async def put(self, key: str, data: bytes) -> None:
        await self._request("put", check_key(key))
        await self._store(key, data)

    async def get(self, key: str, start: int = 0, length: int | None = None) -> bytes:
        await self._request("get", check_key(key))
        data = self._object(key)[start:][:length]
        if data and self._should_inject(self.faults.short_reads):
            return data[: self._rng.randrange(len(data))]
        if data and self._should_inject(self.faults.altered_reads):
            at = self._rng.randrange(len(data))
            return data[:at] + bytes([data[at] ^ 1 << self._rng.randrange(8)]) + data[at + 1 :]
        return data

    async def list(self, prefix: str = "", after: str = "") -> tuple[ObjectInfo, ...]:
        folder = f"{check_key(prefix.removesuffix('/'))}/" if prefix else ""
        await self._request("list", prefix)
        if not self._should_inject(self.faults.stale_listings):
            self._last_listing = {key: len(data) for key, data in self.objects.items()}
        listed = sorted(self._last_listing.items())
        return tuple(ObjectInfo(key, size) for key, size in listed if key.startswith(folder) and key > after)

    async def copy(self, source: str, target: str) -> None:
        await self._request("copy", check_key(source))
        await self._store(check_key(target), self._object(source))

    async def delete(self, key: str) -> None:
        await self._request("delete", check_key(key))
        self.objects.pop(key, None)

    def damage_random_object(self, rng: Random) -> None:
        """Remove a random object, or change one of its bytes for good."""
        if self.objects:
            data = self.objects.pop(key := rng.choice(sorted(self.objects)))
            if data and rng.random() < 0.5:
                at = rng.randrange(len(data))
                self.objects[key] = data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]

    def _object(self, key: str) -> bytes:
        if key not in self.objects:
            raise ObjectMissing(f"{self.url}/{key} does not exist", key)
        return self.objects[key]

    async def _store(self, key: str, data: bytes) -> None:
        if self._should_inject(self.faults.late_puts):
            delay_s = self.timeout_s * self._rng.uniform(1, 3)
            asyncio.get_running_loop().call_later(delay_s, self.objects.__setitem__, key, data)
            await self._time_out(key)
        if not self._should_inject(self.faults.lost_puts):
            self.objects[key] = data

    async def _request(self, method: str, key: str) -> None:
        self.requests[method] += 1
        await asyncio.sleep(self.latency_s)
        if self.faults.is_down or self._should_inject(self.faults.throttled):
            raise StoreUnavailable(f"{self.url} is unavailable", key)
        if self.faults.denies_access:
            raise AccessDenied(f"access to {self.url} is denied", key)
        if self._should_inject(self.faults.hangs):
            await self._time_out(key)

    async def _time_out(self, key: str) -> None:
        await asyncio.sleep(self.timeout_s)
        raise StoreUnavailable(f"{self.url} did not respond within {self.timeout_s:g} s", key)

    def _should_inject(self, probability: float) -> bool:
        return probability > 0 and self._rng.random() < probability
