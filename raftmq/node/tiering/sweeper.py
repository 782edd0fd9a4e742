"""Deletes the objects of expired segments, failed uploads and deleted topics. Its listing also serves the auditor.

The listing only proposes objects, so it may be out of date. Each deletion rests on a fact that no later log entry can
undo, so even a deposed leader may sweep: the manifest has passed the object without listing it, or the metadata has
passed the group's id without listing the group.

Those facts hold only while the cluster has one history. So a sweep checks ownership again after its listing: a recovery
stores the conflict marker before its history diverges, and whoever has listed an object of that history finds the
marker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import structlog

from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.config.models import TieredStorage
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.node.io_interfaces import Clock
from raftmq.node.object_store.interface import ObjectInfo, ObjectStore, ObjectStoreError
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.scheduling.scheduler import pause
from raftmq.node.tiering import layout
from raftmq.node.tiering.auditor import Auditor
from raftmq.node.tiering.bucket import OffLoopRunner
from raftmq.node.tiering.layout import PartitionFolder
from raftmq.node.tiering.ownership import BucketOwnership

_log = structlog.get_logger(__name__)

RETRY_S = 10.0
"""The pause after a failure. After further failed sweeps it doubles, up to the sweep interval."""
CHECK_EVERY_FAILURES = 16
"""After this many failed writes, a sweep goes on only if the store still answers."""
MARKER_WAIT_S = 3.0
"""How long a recovery waits for the conflict marker to be stored."""
STEP = 256
"""The number of objects that are compared with a manifest before other tasks get a turn."""


class Sweeper:
    def __init__(
        self,
        config: TieredStorage,
        store: ObjectStore,
        cluster_id: str,
        ownership: BucketOwnership,
        replicas: ReplicaManager,
        image: Callable[[], MetadataImage],
        clock: Clock,
        compute: OffLoopRunner,
        auditor: Auditor,
    ) -> None:
        self._auditor = auditor
        self._config = config
        self._store = store
        self._cluster_id = cluster_id
        self._ownership = ownership
        self._replicas = replicas
        self._image = image
        self._clock = clock
        self._compute = compute
        self._may_delete = False
        self._failed_writes = 0
        self._write_error: ObjectStoreError | None = None
        """The first error of the current sweep, which is raised at its end."""
        self.deleted = self.failures = 0

    async def run(self) -> None:
        """Run until cancelled. Ownership is checked apart from the sweeps, so that a long one does not delay that."""
        interval_s = self._config.sweep_interval_ms / 1000
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._run_forever(self._check_ownership, interval_s))
            tasks.create_task(self._run_forever(self._store_conflict_marker, min(interval_s, RETRY_S)))
            tasks.create_task(self._run_forever(self._sweep, interval_s, backoff=2))

    async def stop_deletion(self) -> None:
        """Stop deletion in all processes that use the cluster's folder, until an operator resumes it.

        A failing store must not prevent a recovery, so the marker is then stored in the background.
        """
        self._ownership.declare_conflict()
        with suppress(TimeoutError, ObjectStoreError):
            async with asyncio.timeout(MARKER_WAIT_S):
                await self._store_conflict_marker()

    async def _store_conflict_marker(self) -> None:
        if self._ownership.owes_marker:
            await self._check_ownership()

    async def _run_forever(self, work: Callable[[], Awaitable[None]], interval_s: float, backoff: int = 1) -> None:
        retry_s = RETRY_S
        while True:
            pause_s = interval_s
            try:
                await work()
                retry_s = RETRY_S
            except ObjectStoreError as error:
                self.failures += 1
                _log.warning("the object store cannot be swept", error=str(error))
                pause_s = min(pause_s, retry_s)
                retry_s = backoff * pause_s
            await asyncio.sleep(pause_s)

    async def _check_ownership(self) -> None:
        try:
            self._may_delete = await self._ownership.check()
        except ObjectStoreError:
            self._may_delete = False
            raise

    async def _sweep(self) -> None:
        if not self._replicas.led_replicas:
            return
        listed = await self._store.list(self._cluster_id)
        await self._auditor.compare(await self._compute(lambda: {info.key: info.size for info in listed}))
        if self._may_delete:
            await self._delete_garbage(listed)

    async def _delete_garbage(self, listed: Sequence[ObjectInfo]) -> None:
        folders = await self._compute(partial(layout.parse_partition_folders, (info.key for info in listed)))
        await self._check_ownership()
        self._failed_writes = 0
        self._write_error = None
        for group, folder in sorted(folders.items()):
            image = self._image()
            if group in image.groups or group >= image.next_group_id:
                await self._sweep_partition(group, folder)
            elif CONTROLLER_GROUP in self._replicas.led_replicas:
                await self._sweep_deleted_partition(group, folder)
        if self._write_error is not None:
            raise self._write_error

    async def _sweep_partition(self, group: GroupId, folder: PartitionFolder) -> None:
        for number, (first_index, name) in enumerate(folder.segments):
            if number % STEP == 0:
                await pause()
            replica = self._replicas.led_replicas.get(group)
            if replica is None or not replica.can_serve() or not isinstance(replica.machine, PartitionMachine):
                return
            if replica.machine.manifest.is_garbage(first_index, name, replica.machine.raft_start):
                await self._delete_object(layout.segment_key(self._cluster_id, group, name))

    async def _sweep_deleted_partition(self, group: GroupId, folder: PartitionFolder) -> None:
        """The tombstone keeps the start of the delay across restarts and changes of the controller."""
        wall_ms = self._clock.wall_ms()
        if not folder.deleted_ms:
            await self._try_write(self._store.put(layout.tombstone_key(self._cluster_id, group, wall_ms), b""))
        elif wall_ms >= max(folder.deleted_ms) + self._config.delete_delay_ms:
            gone = [
                await self._delete_object(layout.segment_key(self._cluster_id, group, name))
                for _, name in folder.segments
            ]
            if all(gone):
                for deleted_ms in folder.deleted_ms:
                    await self._delete_object(layout.tombstone_key(self._cluster_id, group, deleted_ms))

    async def _delete_object(self, key: str) -> bool:
        may_delete = self._may_delete and not self._ownership.has_conflict
        is_deleted = may_delete and await self._try_write(self._store.delete(key))
        self.deleted += is_deleted
        return is_deleted

    async def _try_write(self, write: Awaitable[None]) -> bool:
        """Return whether `write` succeeded. One object that cannot be deleted must not keep all later ones."""
        try:
            await write
        except ObjectStoreError as error:
            self._write_error = self._write_error or error
            self._failed_writes += 1
            if self._failed_writes % CHECK_EVERY_FAILURES == 0:
                await self._check_ownership()
            return False
        return True
