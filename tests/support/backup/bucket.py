"""Continuous backups of the hand-driven clusters in `node/backup`."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

from raftmq.node.backup.backup_reader import check, open_backup, read_entries
from raftmq.node.backup.bucket.continuous import ContinuousBackup
from raftmq.node.backup.bucket.download import download
from raftmq.node.backup.bucket.encoding import Key
from raftmq.node.backup.bucket.layout import Point
from raftmq.node.backup.bucket.objects import list_points
from raftmq.node.backup.job import BackupSource
from raftmq.testing.sim.world.object_store import SimObjectStore
from tests.node.backup.cluster import NOW_MS

CLUSTER_ID = "0" * 32
MINUTE_MS = 60_000


@dataclass
class Bucket:
    """A simulated store, a clock that the test moves, and a directory for downloads."""

    scratch: Path
    store: SimObjectStore = field(default_factory=lambda: SimObjectStore(Random(1), timeout_s=0))
    now_ms: int = NOW_MS
    problems: list[str] = field(default_factory=list)
    _numbers: count[int] = field(default_factory=count)

    def process(self, source: BackupSource, cluster_id: str = CLUSTER_ID, **options: Any) -> ContinuousBackup:
        """Return a backup that knows only what the store holds."""
        options |= {"rng": Random(next(self._numbers)), "on_problem": self.problems.append}
        return ContinuousBackup(source, self.store, "old", cluster_id, lambda: self.now_ms, **options)

    async def take(self, backup: ContinuousBackup) -> Point:
        self.now_ms += MINUTE_MS
        return (await backup.take_restore_point()).point

    async def points(self) -> list[Point]:
        return await list_points(self.store)

    async def download(self, point: Point, key: Key | None = None, topics: list[str] | None = None) -> Path:
        directory = self.scratch / f"download-{next(self._numbers)}"
        await download(self.store, point, key, directory, topics)
        return directory

    async def payloads(self, point: Point, key: Key | None = None) -> bytes:
        """Check a restore point, and return the payloads of its log entries."""
        directory = await self.download(point, key)
        assert not check(directory).is_damaged
        partitions = open_backup(directory).partitions
        return b"".join(entry.payload for held in partitions for entry in read_entries(directory, held))
