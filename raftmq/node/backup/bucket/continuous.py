"""Takes restore points of one cluster, starts new chains, and expires old ones."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from random import Random, SystemRandom
from typing import NoReturn

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, LogIndex
from raftmq.errors import PreconditionFailed, RaftmqError
from raftmq.node.backup.bucket import layout
from raftmq.node.backup.bucket.chain import Chain, read_contents
from raftmq.node.backup.bucket.encoding import Key, WrongKey
from raftmq.node.backup.bucket.expiry import ChainExpiry
from raftmq.node.backup.bucket.history import continues_chain
from raftmq.node.backup.bucket.layout import CLOCK_STEP_MS, Point
from raftmq.node.backup.bucket.objects import ChainObjects, list_points, with_retries
from raftmq.node.backup.bucket.writer import PACK_BYTES, PointWriter
from raftmq.node.backup.file_format import DamagedBackup, Manifest
from raftmq.node.backup.job import AT_ONCE, BackupJob, BackupSource
from raftmq.node.object_store.interface import ObjectStore, ObjectStoreError

DAY_MS = 86_400_000
EXPIRE_EVERY_MS = 3_600_000
"""The longest time between two searches for expired chains. Each lists all objects of the cluster."""
RETRY_AFTER_S = 10.0
"""The longest pause after a failure. It doubles with each further failure, up to the interval."""


@frozen
class NewRestorePoint:
    """A restore point that has just been written."""

    point: Point
    manifest: Manifest
    stored_bytes: int


@dataclass(slots=True)
class ContinuousBackup:
    """Backs up the cluster `cluster_id` to `store`. It keeps no local files, and resumes from what the store holds."""

    source: BackupSource
    store: ObjectStore
    cluster_name: str
    cluster_id: str
    now_ms: Callable[[], int]
    key: Key | None = None
    keep_ms: int = 0
    """How far back a restore must be possible. With 0, nothing expires."""
    full_every_ms: int = DAY_MS
    needs_new_chain: bool = False
    """Whether the next restore point must be a full one."""
    pack_bytes: int = PACK_BYTES
    rng: Random = field(default_factory=SystemRandom)
    on_point: Callable[[NewRestorePoint], None] = lambda _: None
    on_problem: Callable[[str], None] = lambda _: None
    """Called with each problem that the backup works around or retries."""
    on_expired: Callable[[str], None] = lambda _: None
    """Called with each chain that has been deleted."""
    last_complete_ms: int | None = field(default=None, init=False)
    """When the newest restore point with all partitions began."""
    failures: int = field(default=0, init=False)
    histories: int = field(default=1, init=False)
    """The number of histories with this cluster's id that the store had when the backup last chose its own."""
    _history: str = field(default="", init=False)
    """The history that the cluster continues. It is empty until the store has been read."""
    _chain: Chain | None = field(default=None, init=False)
    """The newest chain of that history. Unless `needs_new_chain` is set, it can be extended."""
    _compared: str = field(default="", init=False)
    """The key of the last restore point of another process that was compared with the cluster."""
    _failed_at: dict[GroupId, LogIndex] = field(default_factory=dict, init=False)
    _expiry: ChainExpiry = field(init=False)
    _writing: list[str] = field(default_factory=list, init=False)
    """The chains to which a restore point is being added."""
    _has_point: asyncio.Event = field(default_factory=asyncio.Event, init=False)

    def __post_init__(self) -> None:
        self._expiry = ChainExpiry(self.store, self.key, self._report_failure)

    @property
    def has_found_damage(self) -> bool:
        """Whether expiry has found a damaged restore point."""
        return self._expiry.has_found_damage

    async def take_restore_point(self) -> NewRestorePoint:
        """Take one restore point. Raises RaftmqError, ObjectStoreError, DamagedBackup and NoBackup."""
        chain = await self._current_chain()
        return await self._extend_or_restart_chain(None if self._is_full_backup_due(chain) else chain)

    async def expire(self) -> None:
        """Delete the chains that `keep_ms` does not need. Raises ObjectStoreError."""
        if self.keep_ms and self._chain is not None:
            in_use = [self._chain.objects.chain, *self._writing]
            for chain in await self._expiry.expire(self._history, self.now_ms() - self.keep_ms, in_use):
                self.on_expired(chain)

    async def run(self, every_ms: int) -> NoReturn:
        """Take a restore point every `every_ms` until cancelled, and retry after failures.

        New chains and expiry have tasks of their own, so that restore points continue during a long full run. The two
        runs then share the concurrent reads that a node allows, because rejected reads would leave partitions out.
        Raises NoBackup, and PreconditionFailed if another cluster has replaced this one.
        """

        async def extend() -> None:
            chain = await self._current_chain()
            await self._extend_or_restart_chain(
                chain, AT_ONCE // 2 if chain is not None and self._is_full_backup_due(chain) else AT_ONCE
            )

        async def renew() -> None:
            chain = None if self.needs_new_chain else self._chain
            if chain is not None and self._is_full_backup_due(chain) and await continues_chain(self.source, chain):
                await self._add_point(None, AT_ONCE // 2)

        async def expire() -> None:
            await self._has_point.wait()
            await self.expire()

        jobs = [
            ("no restore point was taken", extend, every_ms),
            ("no new chain was started", renew, min(every_ms, self.full_every_ms)),
            ("old chains were not deleted", expire, max(every_ms, min(self.keep_ms // 4, EXPIRE_EVERY_MS))),
        ]
        tasks = [asyncio.create_task(self._run_forever(*job)) for job in jobs]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        raise AssertionError("the tasks end only by raising")

    async def _run_forever(self, failure: str, work: Callable[[], Awaitable[None]], every_ms: int) -> NoReturn:
        now = asyncio.get_running_loop().time
        retry_s = RETRY_AFTER_S
        while True:
            due = now() + every_ms / 1000
            try:
                await work()
                retry_s = RETRY_AFTER_S
            except PreconditionFailed:
                raise
            except (RaftmqError, ObjectStoreError, DamagedBackup) as error:
                self._report_failure(f"{failure}: {error}")
                due, retry_s = min(due, now() + retry_s), min(2 * retry_s, every_ms / 1000)
            await asyncio.sleep(max(0, due - now()))

    def _is_full_backup_due(self, chain: Chain | None) -> bool:
        return chain is None or self.now_ms() - layout.timestamp_in_name(chain.objects.chain) >= self.full_every_ms

    def _report_failure(self, problem: str) -> None:
        self.failures += 1
        self.on_problem(problem)

    def _end_chain(self, chain: Chain | None, reason: str) -> None:
        if self._chain is chain and not self.needs_new_chain:
            self.needs_new_chain = True
            self.on_problem(f"starting a new chain: {reason}")

    async def _current_chain(self) -> Chain | None:
        """Return the chain to which a restore point can be added, if there is one."""
        if not self._history:
            await self._resume_history()
        elif self._chain is not None and not await continues_chain(self.source, self._chain):
            await self._resume_history(leaving=self._history)
        if (chain := self._chain) is not None and chain.last is not None:
            folder = layout.history_folder(self._history)
            last = chain.last
            later = [info.key for info in await with_retries(lambda: self.store.list(folder, last.key))]
            if not await self._is_from_same_cluster(layout.points_in(later)):
                await self._resume_history(leaving=self._history)
            elif layout.damage_marker_key(last.chain) in later:
                self._end_chain(chain, "the last one was found to be damaged")
            # Ids must increase within a chain, so it cannot continue after the clock was set back.
            elif self.now_ms() < last.began_ms - CLOCK_STEP_MS:
                self._end_chain(chain, "the last restore point is in the future, so a clock is wrong")
                self.last_complete_ms = None
        return None if self.needs_new_chain else self._chain

    async def _is_from_same_cluster(self, points: Sequence[Point]) -> bool:
        """Return False if the newest of these restore points, which another process has added, is another cluster's."""
        if points and (point := points[-1]).key != self._compared:
            try:
                changes = Chain(ChainObjects(self.store, point.chain, self.key))
                changes.apply(point, *await changes.objects.manifest(point.key))
                await changes.load_states(changes.groups)
                if not await continues_chain(self.source, changes):
                    return False
            except (DamagedBackup, WrongKey) as error:
                if not self._compared.startswith(point.chain):
                    self.on_problem(f"another process or cluster writes {point.chain}, which cannot be read: {error}")
            self._compared = point.key
        return True

    async def _resume_history(self, leaving: str = "") -> None:
        """Find the history that the cluster continues and its newest chain, or begin a history.

        If none is known to continue, the newest unreadable history gets a new chain, as it must after a change of key.
        """
        listed = [point for point in await list_points(self.store) if point.cluster_id == self.cluster_id]
        points = [point for point in listed if point.began_ms <= self.now_ms() + CLOCK_STEP_MS]
        if len(points) < len(listed):
            self.on_problem(f"the restore point {listed[-1].id} is in the future, so a clock is wrong")
        newest = {point.history: point for point in sorted(points, key=lambda point: (point.chain, point.id))}
        taken = {*newest, leaving} - {""}
        newest.pop(leaving, None)
        chain = None
        unreadable = []
        for last in sorted(newest.values(), key=lambda point: point.id, reverse=True):
            if (loaded_chain := await self._load_chain(last)) is None:
                unreadable.append(last.history)
            elif await continues_chain(self.source, loaded_chain):
                history = last.history
                chain = loaded_chain
                break
        else:
            history = unreadable[0] if unreadable else layout.new_history_name(self.cluster_id, taken)
        self._history, self._chain, self.histories = history, chain, len({*taken, history})
        complete = (point.began_ms for point in points if point.is_complete and point.history == history)
        self.last_complete_ms = max(complete, default=None)
        if self.histories > 1:
            self.on_problem(
                f"{self.store.url} also has restore points of another cluster with this id: one of the two was "
                f"recovered, or started from copied disks. This one uses {layout.history_folder(history)}, deletes "
                "nothing of the other, and needs --point to be restored. Give each cluster a prefix of its own"
            )

    async def _load_chain(self, last: Point) -> Chain | None:
        """Read the chain that ends with `last`. Return None if it cannot be read."""
        try:
            chain = (await read_contents(ChainObjects(self.store, last.chain, self.key), last)).chain
            await chain.load_states(chain.groups)
        except (DamagedBackup, WrongKey) as error:
            if isinstance(error, WrongKey) and self.key is None:
                raise  # A forgotten option must not turn encryption off.
            reason = "it was not encrypted with this key" if isinstance(error, WrongKey) else error
            self.on_problem(f"not continuing the chain {last.chain}: {reason}")
            return None
        return chain

    async def _extend_or_restart_chain(self, chain: Chain | None, at_once: int = AT_ONCE) -> NewRestorePoint:
        """Add a restore point to `chain`, or start a new chain if there is none or it turns out to be damaged."""
        if chain is not None:
            try:
                return await self._add_point(chain, at_once)
            except DamagedBackup as error:
                self._end_chain(chain, str(error))
        return await self._add_point(None, at_once)

    async def _add_point(self, chain: Chain | None, at_once: int) -> NewRestorePoint:
        """Add a restore point to `chain`, or start a new chain with a full one.

        The caller must not wait between choosing `chain` and this call, which protects it from expiry.
        """
        earliest_ms = chain.last.began_ms + 1 if chain and chain.last else 0
        point_id = layout.new_point_id(max(self.now_ms(), earliest_ms), self.rng)
        if chain is None:
            chain = Chain(ChainObjects(self.store, f"{layout.history_folder(self._history)}/{point_id}", self.key))
        writer = PointWriter(chain, point_id, self.pack_bytes, self._chain)
        self._writing.append(chain.objects.chain)
        try:
            job = BackupJob(self.source, writer, self.now_ms, at_once=at_once, failed_at=self._failed_at)
            manifest = await job.run(self.cluster_name, self.cluster_id)
        except Exception:
            await writer.abandon()
            raise
        finally:
            self._writing.remove(chain.objects.chain)
        assert chain.last is not None
        if chain.last.is_full and chain.last.history == self._history:
            self._chain = chain
            self.needs_new_chain = False
        self._has_point.set()
        if chain.last.is_complete:
            self.last_complete_ms = max(chain.last.began_ms, self.last_complete_ms or 0)
        taken = NewRestorePoint(chain.last, manifest, writer.stored_bytes)
        self.on_point(taken)
        return taken
