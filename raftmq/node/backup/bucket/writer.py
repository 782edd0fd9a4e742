"""Writes one restore point: first its packs, as they fill up, and then its manifest."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from zlib import crc32

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex
from raftmq.core.records.log_entry import LogEntry
from raftmq.internal.v1.restore_point_pb2 import RestorePoint, StoredBlock, StoredGroup, StoredTail
from raftmq.node.backup.bucket import layout
from raftmq.node.backup.bucket.chain import Chain, RestorePointContents, read_contents
from raftmq.node.backup.bucket.encoding import compress_part, decode_block, digest_of
from raftmq.node.backup.bucket.layout import Point
from raftmq.node.backup.bucket.objects import ChainObjects
from raftmq.node.backup.file_format import DamagedBackup, FileEntry, LostRecords, Manifest
from raftmq.node.io_interfaces import SnapshotEntries, SnapshotHead, SnapshotPart, SnapshotSegment, SnapshotState
from raftmq.node.object_store.interface import ObjectStoreError
from raftmq.node.replica.stored_state import StateRow

PACK_BYTES = 16 * 1024 * 1024
STATE_BLOCK_BYTES = 16 * 1024
"""The mean size of a block of state. A change to one row stores its block again."""
_ROW_BYTES = 32


class _PackWriter:
    """Concatenates blocks into packs. A caller that fills a pack uploads it, while other callers fill the next."""

    def __init__(self, objects: ChainObjects, point_id: str, pack_bytes: int) -> None:
        self._objects = objects
        self._point_id = point_id
        self._pack_bytes = pack_bytes
        self._buffer = bytearray()
        self.sizes: dict[str, int] = {}
        """The packs whose upload has begun."""

    async def add(self, frame: bytes, last_index: int = 0) -> StoredBlock:
        name = self._name
        offset = len(self._buffer)
        self._buffer += self._objects.codec.encrypt(frame, name)
        length = len(self._buffer) - offset
        if len(self._buffer) >= self._pack_bytes:
            await self.flush()
        return StoredBlock(pack=name, offset=offset, length=length, digest=digest_of(frame), last_index=last_index)

    async def flush(self) -> None:
        if self._buffer:
            name = self._name
            data = bytes(self._buffer)
            self._buffer = bytearray()
            self.sizes[name] = len(data)
            await self._objects.put(layout.pack_key(self._objects.chain, name), data)

    @property
    def _name(self) -> str:
        return layout.pack_name(self._point_id, len(self.sizes))


class _GroupCopy:
    """A ``destination.GroupCopy``. The log goes to the packs at once. The state stays in memory until the backup ends,
    because it may be read again."""

    def __init__(self, packs: _PackWriter, group: GroupId, earlier: StoredGroup | None = None) -> None:
        self._packs = packs
        self.record = StoredGroup(group=group, continues=earlier is not None)
        self.record.first_index = 0 if earlier is None else earlier.first_index
        self.state: list[bytes] = []
        self._buffered_state_rows: list[StateRow] = []

    async def add(self, part: SnapshotPart) -> None:
        if isinstance(part, SnapshotState):
            for row in part.rows:
                self._buffered_state_rows.append(row)
                # A block ends at a key, not at a size, so that a new or removed row leaves the other blocks unchanged.
                if crc32(row[1]) % STATE_BLOCK_BYTES < len(row[2]) + _ROW_BYTES:
                    self._flush_state_rows()
            return
        self._flush_state_rows()
        if isinstance(part, SnapshotHead) and not self.record.continues:
            self.record.first_index = part.raft_start
        if self.record.group != CONTROLLER_GROUP and isinstance(part, SnapshotEntries | SnapshotSegment):
            last_index = part.entries[-1].index if isinstance(part, SnapshotEntries) else 0
            self.record.log.append(await self._packs.add(compress_part(part), last_index))
        else:
            self.state.append(compress_part(part))

    def _flush_state_rows(self) -> None:
        if self._buffered_state_rows:
            self.state.append(compress_part(SnapshotState(tuple(self._buffered_state_rows))))
            self._buffered_state_rows.clear()

    def parts(self) -> Iterator[SnapshotPart]:
        return map(decode_block, self.state)

    def finish(self, topic: str, partition: int, last_index: int) -> FileEntry:
        self.record.topic, self.record.partition, self.record.last_index = topic, partition, last_index
        return FileEntry(self.record.group, topic, partition, last_index, bytes=0, digest="")


class _EarlierCopy:
    """A ``destination.EarlierCopy``."""

    def __init__(
        self, writer: PointWriter, record: StoredGroup, state: list[bytes], lost: tuple[LostRecords, ...]
    ) -> None:
        self._writer = writer
        self._stored_group = record
        self._state_frames = state
        self.first_index = record.first_index
        self.lost = lost

    @cached_property
    def head(self) -> SnapshotHead:
        head = decode_block(self._state_frames[0])
        assert isinstance(head, SnapshotHead)
        return head

    def reuse(self) -> _GroupCopy:
        copy = self.extend()
        copy.state = self._state_frames
        return copy

    def extend(self) -> _GroupCopy:
        return self._writer.create(GroupId(self._stored_group.group), earlier=self._stored_group)


class PointWriter:
    """The ``destination.Destination`` that adds a restore point to `chain`. Only a successful `end` changes `chain`.

    `previous` is the chain of the last restore point, from which lost entries are salvaged.
    """

    def __init__(
        self, chain: Chain, point_id: str, pack_bytes: int = PACK_BYTES, previous: Chain | None = None
    ) -> None:
        self._chain = chain
        self._id = point_id
        self._previous_chain = previous
        self._previous_contents: RestorePointContents | None = None
        self._packs = _PackWriter(chain.objects, point_id, pack_bytes)
        self._group_copies: dict[tuple[int, bool], _GroupCopy] = {}
        self._manifest_may_exist = False
        self.stored_bytes = 0

    def begin(self) -> None:
        pass

    def earlier_copy(self, group: GroupId) -> _EarlierCopy | None:
        record = self._chain.groups.get(group)
        return (
            None if record is None else _EarlierCopy(self, record, self._chain.states[group], self._chain.lost[group])
        )

    def create(self, group: GroupId, *, is_tail: bool = False, earlier: StoredGroup | None = None) -> _GroupCopy:
        copy = self._group_copies[group, is_tail] = _GroupCopy(self._packs, group, earlier)
        return copy

    def discard_copy(self, group: GroupId, *, is_tail: bool = False) -> None:
        self._group_copies.pop((group, is_tail), None)

    async def salvage(self, group: GroupId, first: LogIndex) -> tuple[LogEntry, ...]:
        if self._previous_chain is not None and self._previous_chain.last is not None:
            with suppress(DamagedBackup):
                self._previous_contents = self._previous_contents or await read_contents(
                    self._previous_chain.objects, self._previous_chain.last
                )
                return await self._previous_contents.entries(group, first)
        return ()

    async def end(self, manifest: Manifest) -> None:
        chain = self._chain
        objects = self._chain.objects
        copies = [self._group_copies[file.group, False] for file in manifest.files]
        changed = [copy for copy in copies if self._has_changed(copy)]
        for copy in changed:
            await self._store_state(copy)
        await self._packs.flush()
        await chain.check_objects_exist(self._packs.sizes)
        existing = {file.group for file in manifest.files} | {missing.group for missing in manifest.missing}
        summary = replace(manifest, backup_id=digest_of(self._id.encode()).hex(), files=(), tails=())
        record = RestorePoint(
            parent=chain.last.key if chain.last else "",
            summary=summary.encode(),
            packs=self._packs.sizes,
            changed=[copy.record for copy in changed],
            removed=sorted(chain.groups.keys() - existing),
            tails=[
                StoredTail(
                    group=tail.group, last_index=tail.last_index, log=self._group_copies[tail.group, True].record.log
                )
                for tail in manifest.tails
            ],
        )
        duration_ms = max(0, manifest.ended_ms - layout.timestamp_in_name(self._id))
        point = Point(objects.chain, self._id, duration_ms, is_complete=not manifest.missing)
        data = objects.codec.encode_manifest(record, point.key)
        self._manifest_may_exist = True
        await objects.put(point.key, data)
        chain.apply(point, record, len(data))
        chain.states |= {copy.record.group: copy.state for copy in changed}
        self.stored_bytes = len(data) + sum(self._packs.sizes.values())

    async def abandon(self) -> None:
        """Try to delete the packs of a failed attempt, unless its manifest may still appear."""
        with suppress(ObjectStoreError):
            for name in () if self._manifest_may_exist else self._packs.sizes:
                await self._chain.objects.store.delete(layout.pack_key(self._chain.objects.chain, name))

    def _has_changed(self, copy: _GroupCopy) -> bool:
        return bool(copy.record.log) or copy.state != self._chain.states.get(copy.record.group)

    async def _store_state(self, copy: _GroupCopy) -> None:
        """Store the frames of a state, except for those that the group's previous state has too."""
        previous = self._chain.groups.get(copy.record.group, StoredGroup())
        previous_blocks = {block.digest: block for block in previous.state}
        for frame in copy.state:
            copy.record.state.append(previous_blocks.get(digest_of(frame)) or await self._packs.add(frame))
