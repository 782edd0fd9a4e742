"""Adds up the manifests of a chain, from its first restore point to a given one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial

from raftmq.core.records.log_entry import LogEntry
from raftmq.internal.v1.restore_point_pb2 import RestorePoint, StoredBlock, StoredGroup
from raftmq.node.backup.bucket import layout
from raftmq.node.backup.bucket.encoding import decode_block
from raftmq.node.backup.bucket.layout import Point
from raftmq.node.backup.bucket.objects import ChainObjects, list_points, map_pipelined, with_retries
from raftmq.node.backup.file_format import DamagedBackup, LostRecords, Manifest
from raftmq.node.io_interfaces import SnapshotEntries
from raftmq.node.object_store.interface import ObjectMissing

ALWAYS_LISTED_MAX = 100


@dataclass(slots=True)
class Chain:
    """What a writer must know of a chain to add a restore point after `last`. It does not include the log's blocks."""

    objects: ChainObjects
    last: Point | None = None
    groups: dict[int, StoredGroup] = field(default_factory=dict)
    """The latest record of each Raft group. It includes the groups that `last` could not read."""
    states: dict[int, list[bytes]] = field(default_factory=dict)
    """The compressed frames of each group's state. The search for a consistent cut needs those of idle groups too."""
    sizes: dict[str, int] = field(default_factory=dict)
    """The size of each object that `last` depends on."""
    lost: dict[int, tuple[LostRecords, ...]] = field(default_factory=dict)
    """The gaps in each group's log."""
    _listed_objects: int = 0
    """The number of objects when all of them were last looked for."""

    def apply(self, point: Point, manifest: RestorePoint, manifest_bytes: int) -> None:
        self.last = point
        self.sizes[point.key] = manifest_bytes
        self.sizes |= {layout.pack_key(point.chain, name): size for name, size in manifest.packs.items()}
        for group in manifest.removed:
            self.groups.pop(group, None)
            self.states.pop(group, None)
        lost = Manifest.decode(manifest.summary).lost
        for record in manifest.changed:
            self.lost[record.group] = tuple(loss for loss in lost if loss.group == record.group)
            kept = self.groups[record.group] = StoredGroup()  # A reference would keep the whole manifest in memory.
            kept.CopyFrom(record)
            kept.ClearField("log")

    async def load_states(self, groups: Iterable[int]) -> None:
        states = {group: [b""] * len(self.groups[group].state) for group in groups}
        places = [(group, number) for group, frames in states.items() for number in range(len(frames))]
        blocks = [self.groups[group].state[number] for group, number in places]
        async with aclosing(self.objects.frames(blocks)) as frames:
            async for at, frame in frames:
                group, number = places[at]
                states[group][number] = frame
        self.states |= states

    async def check_objects_exist(self, new_packs: Mapping[str, int]) -> None:
        """Raise DamagedBackup if an object of the chain, or one of `new_packs`, has been removed or truncated.

        A lifecycle rule may have done that, or the expiry of another process. A long chain is listed only each time
        that it has grown by a tenth. In between, its newest manifest stands for it, because expiry deletes that first.
        """
        store = self.objects.store
        sizes = {layout.pack_key(self.objects.chain, name): size for name, size in new_packs.items()}
        listed: dict[str, int] = {}
        if self.last is not None and ALWAYS_LISTED_MAX < len(self.sizes) < 1.1 * self._listed_objects:
            sizes[self.last.key] = self.sizes[self.last.key]
        else:
            listed = {info.key: info.size for info in await with_retries(lambda: store.list(self.objects.chain))}
            sizes, self._listed_objects = self.sizes | sizes, len(self.sizes)

        async def look_for(key: str) -> None:
            with suppress(ObjectMissing):
                if len(await store.get(key, sizes[key] - 1)) == 1:
                    return
            raise DamagedBackup(f"{store.url}/{key} is missing or has another size")

        for key, size in sizes.items():
            if listed.get(key) != size:  # The listing may be out of date.
                await with_retries(partial(look_for, key))


@dataclass(slots=True)
class RestorePointContents:
    """All that the manifests say about one restore point."""

    chain: Chain
    manifest: RestorePoint
    logs: dict[int, list[StoredBlock]]
    """The blocks of each group's compacted segment and log, in order."""

    async def verify_blocks(self) -> None:
        """Read all blocks of the restore point, and verify their checksums. Raises DamagedBackup."""
        blocks = [
            block
            for group, group_record in self.chain.groups.items()
            for block in (*group_record.state, *self.logs[group])
        ]
        blocks += [block for tail in self.manifest.tails for block in tail.log]
        async with aclosing(self.chain.objects.frames(blocks)) as frames:
            async for _ in frames:
                pass

    def holds(self, lost: LostRecords) -> bool:
        """Return whether the restore point has any of these entries."""
        if (record := self.chain.groups.get(lost.group)) is None:
            return False
        index = max(lost.first_index, record.first_index)
        for gap in self.chain.lost.get(lost.group, ()):  # They are in the order of the log.
            if gap.first_index <= index <= gap.last_index:
                index = gap.last_index + 1
        return index <= min(lost.last_index, record.last_index)

    async def entries(self, group: int, first: int) -> tuple[LogEntry, ...]:
        """Return the log entries of one block from `first` on, or none if that entry is not stored."""
        block = next((block for block in self.logs.get(group, ()) if block.last_index >= first), None)
        parts = [decode_block(frame) async for _, frame in self.chain.objects.frames([block] if block else [])]
        log_entries = [entry for part in parts if isinstance(part, SnapshotEntries) for entry in part.entries]
        return (
            tuple(log_entries[first - log_entries[0].index :]) if log_entries and log_entries[0].index <= first else ()
        )


async def read_contents(objects: ChainObjects, point: Point) -> RestorePointContents:
    """Read the manifests of `point` and its ancestors. Raises DamagedBackup, NoBackup and ObjectStoreError."""
    lineage = await _point_with_ancestors(objects, point)
    contents = RestorePointContents(Chain(objects), lineage[-1][1], {})
    for ancestor, manifest, size in lineage:
        contents.chain.apply(ancestor, manifest, size)
        for record in manifest.changed:
            if not record.continues:
                contents.logs[record.group] = []
            contents.logs.setdefault(record.group, []).extend(record.log)
    return contents


async def _point_with_ancestors(objects: ChainObjects, point: Point) -> list[tuple[Point, RestorePoint, int]]:
    """Return `point` and its ancestors, oldest first. The listing only serves to read their manifests in parallel."""
    lineage = [(point, *await objects.manifest(point.key))]
    earlier = [
        ancestor.key for ancestor in await list_points(objects.store, f"{point.chain}/points") if ancestor.id < point.id
    ]
    fetched: dict[str, tuple[RestorePoint, int]] = {}

    async def fetch(key: str) -> None:
        with suppress(DamagedBackup):  # It may be no ancestor.
            fetched[key] = await objects.manifest(key)

    async for _ in map_pipelined(earlier, fetch):
        pass
    while key := lineage[-1][1].parent:
        parents = layout.points_in([key])
        if not parents or parents[0].chain != point.chain or parents[0].id >= lineage[-1][0].id:
            raise DamagedBackup(f"{objects.store.url}/{lineage[-1][0].key} names an invalid parent")
        lineage.append((parents[0], *(fetched.get(key) or await objects.manifest(key))))
    return lineage[::-1]
