"""Takes restore points in a faulty object store, with the code of ``raftmq backup``, and downloads the last one."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path
from random import Random

from raftmq.node.backup.bucket.continuous import DAY_MS, ContinuousBackup, NewRestorePoint
from raftmq.node.backup.bucket.download import download
from raftmq.node.backup.bucket.encoding import Key
from raftmq.node.backup.bucket.objects import ChainObjects
from raftmq.node.backup.file_format import DamagedBackup
from raftmq.node.object_store.interface import StoreUnavailable
from raftmq.testing.sim.models.requests import Request
from raftmq.testing.sim.pairs.shared_state import Context
from raftmq.testing.sim.workloads.workload import ClientTask
from raftmq.testing.sim.world.object_store import SimObjectStore, StoreFaults

PACK_BYTES = 1_000
PAUSE_S = 0.15
RESTART_SHARE = 0.3
"""The share of restore points that a new process takes, which knows only what the store holds."""
SPOILED_SHARE = 0.15
"""The share of restore points after which the store loses or damages an object."""


async def run(context: Context, task: ClientTask, directory: Path) -> Request:
    """Download a complete, incremental restore point to `directory`, and return when it was taken."""
    rng = task.rng
    client = task.client
    store = SimObjectStore(rng, latency_s=0.001, timeout_s=0.05)
    faults = store.faults = StoreFaults.with_rate(rng.choice((0.0, 0.01, 0.03)))
    spoiling = Random(f"spoiled objects {context.cluster.plan.seed}")
    is_spoiled = False
    key = rng.choice((None, Key(bytes(32))))
    backup: ContinuousBackup | None = None
    points_left = rng.randint(2, 5)
    while True:
        if backup is None or rng.random() < RESTART_SHARE:
            backup = ContinuousBackup(client.backups, store, "sim", client.cluster_id, context.wall_ms, key, rng=rng)
            backup.keep_ms = 1
            backup.pack_bytes = PACK_BYTES
        backup.full_every_ms = 0 if rng.random() < 0.1 else DAY_MS
        request = Request(invoked=context.now())
        taken = list[NewRestorePoint]()
        with context.oracle.tolerating_errors(), suppress(StoreUnavailable):
            taken.append(await backup.take_restore_point())
            request.note_success(context.now())
            await backup.expire()
        points_left -= len(taken)
        if points_left <= 0 and taken and (point := taken[0].point).is_complete and not point.is_full:
            store.faults = StoreFaults(stale_listings=0.5)
            try:
                await download(store, point, key, directory)
            except DamagedBackup:
                assert is_spoiled, "a restore point is damaged, although the store has kept all objects"
                await ChainObjects(store, point.chain, key).mark_damaged()  # as 'raftmq verify' does
                shutil.rmtree(directory, ignore_errors=True)
                store.faults = faults
            else:
                context.counts["incremental restore points"] += 1
                return request
        elif points_left > 0 and spoiling.random() < SPOILED_SHARE:
            store.damage_random_object(spoiling)
            is_spoiled = True
        await asyncio.sleep(PAUSE_S)
