"""Takes restore points of one cluster, starts new chains, and expires old ones."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random, SystemRandom
from typing import NoReturn

from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import PreconditionFailed, RaftmqError
from raftmq.node.backup.bucket import expiry, layout
from raftmq.node.backup.bucket.chain import Chain, read_contents
from raftmq.node.backup.bucket.encoding import Key, WrongKey
from raftmq.node.backup.bucket.layout import CLOCK_STEP_MS, Point
from raftmq.node.backup.bucket.objects import ChainObjects, list_points
from raftmq.node.backup.bucket.writer import PACK_BYTES, PointWriter
from raftmq.node.backup.file_format import DamagedBackup, Manifest
from raftmq.node.backup.job import AT_ONCE, BackupJob, Source
from raftmq.node.object_store.interface import ObjectStore, ObjectStoreError

DAY_MS = 86_400_000
EXPIRE_EVERY_MS = 3_600_000
"""The longest time between two searches for expired chains. Each lists all objects of the cluster."""
RETRY_AFTER_S = 10.0
"""The longest pause after a failure. It doubles with each further failure, up to the interval."""


@frozen
class Taken:
    """A restore point that has just been written."""

    point: Point
    manifest: Manifest
    stored_bytes: int


@dataclass(slots=True)
class ContinuousBackup:
    """Backs up the cluster `cluster_id` to `store`. It keeps no local files, and resumes from what the store holds."""

    source: Source
    store: ObjectStore
    cluster_name: str
    cluster_id: str
    now_ms: Callable[[], int]
    key: Key | None = None
    keep_ms: int = 0
    """How far back a restore must be possible. With 0, nothing expires."""
    full_every_ms: int = DAY_MS
    pack_bytes: int = PACK_BYTES
    rng: Random = field(default_factory=SystemRandom)
    on_point: Callable[[Taken], None] = lambda _: None
    on_problem: Callable[[str], None] = lambda _: None
    """Called with each problem that the backup works around or retries."""
    last_complete_ms: int | None = field(default=None, init=False)
    """When the newest restore point with all partitions began."""
    failures: int = field(default=0, init=False)
    _chain: Chain | None = field(default=None, init=False)
    _has_resumed: bool = field(default=False, init=False)
    _writing: list[str] = field(default_factory=list, init=False)
    """The chains to which a restore point is being added."""
    _has_point: asyncio.Event = field(default_factory=asyncio.Event, init=False)

    async def take(self) -> Taken:
        """Take one restore point. Raises RaftmqError, ObjectStoreError, DamagedBackup and NoBackup."""
        chain = await self._current_chain()
        return await self._extend(None if self._is_due(chain) else chain)

    async def expire(self) -> None:
        """Delete the chains that `keep_ms` does not need. Raises ObjectStoreError."""
        if self.keep_ms and self._chain is not None:
            in_use = [self._chain.objects.chain, *self._writing]
            await expiry.expire(self.store, self.cluster_id, self.now_ms() - self.keep_ms, in_use)

    async def run(self, every_ms: int) -> NoReturn:
        """Take a restore point every `every_ms` until cancelled, and retry after failures.

        New chains and expiry have tasks of their own, so that restore points continue during a long full run. The two
        runs then share the concurrent reads that a node allows, because rejected reads would leave partitions out.
        Raises NoBackup, and PreconditionFailed if another cluster has replaced this one.
        """

        async def extend() -> None:
            chain = await self._current_chain()
            await self._extend(chain, AT_ONCE // 2 if chain is not None and self._is_due(chain) else AT_ONCE)

        async def renew() -> None:
            if self._chain is not None and self._is_due(self._chain):
                await self._add_point(None, AT_ONCE // 2)

        async def expire() -> None:
            await self._has_point.wait()
            await self.expire()

        jobs = [
            ("no restore point was taken", extend, every_ms),
            ("no new chain was started", renew, min(every_ms, self.full_every_ms)),
            ("old chains were not deleted", expire, max(every_ms, min(self.keep_ms // 4, EXPIRE_EVERY_MS))),
        ]
        tasks = [asyncio.create_task(self._repeat(*job)) for job in jobs]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        raise AssertionError("the tasks end only by raising")

    async def _repeat(self, failure: str, work: Callable[[], Awaitable[None]], every_ms: int) -> NoReturn:
        now, retry_s = asyncio.get_running_loop().time, RETRY_AFTER_S
        while True:
            due = now() + every_ms / 1000
            try:
                await work()
                retry_s = RETRY_AFTER_S
            except PreconditionFailed:
                raise
            except (RaftmqError, ObjectStoreError, DamagedBackup) as error:
                self.failures += 1
                self.on_problem(f"{failure}: {error}")
                due, retry_s = min(due, now() + retry_s), min(2 * retry_s, every_ms / 1000)
            await asyncio.sleep(max(0, due - now()))

    def _is_due(self, chain: Chain | None) -> bool:
        return chain is None or self.now_ms() - layout.time_of(chain.objects.chain) >= self.full_every_ms

    async def _current_chain(self) -> Chain | None:
        """Return the chain to which a restore point can be added, if there is one."""
        chain = self._chain
        try:
            if not self._has_resumed:
                chain = self._chain = await self._resume()
        except (DamagedBackup, WrongKey) as error:
            if isinstance(error, WrongKey) and self.key is None:
                raise  # A forgotten option must not turn encryption off.
            reason = "the last one was not encrypted with this key" if isinstance(error, WrongKey) else error
            self.on_problem(f"starting a new chain: {reason}")
            self._chain = chain = None
        self._has_resumed = True
        # Ids must increase within a chain, so it cannot continue after the clock was set back.
        if chain is not None and chain.last is not None and self.now_ms() < chain.last.began_ms - CLOCK_STEP_MS:
            self.on_problem("starting a new chain: the last restore point is in the future, so a clock is wrong")
            self._chain = chain = self.last_complete_ms = None
        return chain

    async def _resume(self) -> Chain | None:
        listed = await list_points(self.store, layout.cluster_folder(self.cluster_id))
        points = [point for point in listed if point.began_ms <= self.now_ms() + CLOCK_STEP_MS]
        if len(points) < len(listed):
            self.on_problem(f"the restore point {listed[-1].id} is in the future, so a clock is wrong")
        if not points:
            return None
        last = max(points, key=lambda point: (point.chain, point.id))
        self.last_complete_ms = max((point.began_ms for point in points if point.is_complete), default=None)
        chain = (await read_contents(ChainObjects(self.store, last.chain, self.key), last)).chain
        await chain.load_states(chain.groups)
        return chain

    async def _extend(self, chain: Chain | None, at_once: int = AT_ONCE) -> Taken:
        """Add a restore point to `chain`, or start a new chain if there is none or it turns out to be damaged."""
        if chain is not None:
            try:
                return await self._add_point(chain, at_once)
            except DamagedBackup as error:
                self.on_problem(f"starting a new chain: {error}")
                if self._chain is chain:
                    self._chain = None
        return await self._add_point(None, at_once)

    async def _add_point(self, chain: Chain | None, at_once: int) -> Taken:
        """Add a restore point to `chain`, or start a new chain with a full one.

        The caller must not wait between choosing `chain` and this call, which protects it from expiry.
        """
        earliest_ms = chain.last.began_ms + 1 if chain and chain.last else 0
        point_id = layout.new_id(max(self.now_ms(), earliest_ms), self.rng)
        if chain is None:
            chain = Chain(ChainObjects(self.store, f"{layout.cluster_folder(self.cluster_id)}/{point_id}", self.key))
        writer = PointWriter(chain, point_id, self.pack_bytes)
        self._writing.append(chain.objects.chain)
        try:
            job = BackupJob(self.source, writer, self.now_ms, at_once=at_once)
            manifest = await job.run(self.cluster_name, self.cluster_id)
        except Exception:
            await writer.abandon()
            raise
        finally:
            self._writing.remove(chain.objects.chain)
        assert chain.last is not None
        if chain.last.is_full:
            self._chain = chain
        self._has_point.set()
        if chain.last.is_complete:
            self.last_complete_ms = max(chain.last.began_ms, self.last_complete_ms or 0)
        taken = Taken(chain.last, manifest, writer.stored_bytes)
        self.on_point(taken)
        return taken
