"""Turns a restore point into a backup directory, so that the code that reads backups needs to know only one format."""

from __future__ import annotations

import errno
import shutil
from collections.abc import Callable, Container
from contextlib import aclosing
from dataclasses import dataclass, replace
from pathlib import Path

from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.core.metadata.topics import TRANSACTIONS_TOPIC
from raftmq.internal.v1.restore_point_pb2 import StoredBlock, StoredGroup
from raftmq.node.backup import file_format
from raftmq.node.backup.bucket.chain import read_contents
from raftmq.node.backup.bucket.encoding import Key, decode_block
from raftmq.node.backup.bucket.layout import Point
from raftmq.node.backup.bucket.objects import ChainObjects
from raftmq.node.backup.file_format import DamagedBackup, FileEntry, Manifest, PartFile
from raftmq.node.io_interfaces import SnapshotEntries, SnapshotHead, SnapshotPart
from raftmq.node.object_store.interface import ObjectStore


@dataclass(slots=True)
class _DownloadedGroupFile:
    record: StoredGroup
    parts: PartFile
    last_index: int
    first_index: int = 0
    """Earlier entries are left out. The chain still has them, but the cluster had removed them."""

    def add(self, part: SnapshotPart) -> None:
        if isinstance(part, SnapshotHead):
            self.first_index = part.raft_start
        elif isinstance(part, SnapshotEntries):
            part = SnapshotEntries(tuple(entry for entry in part.entries if entry.index >= self.first_index))
        self.parts.append([part])

    def finish(self) -> FileEntry:
        return self.parts.finish(self.record.topic, self.record.partition, self.last_index)


async def download(
    store: ObjectStore,
    point: Point,
    key: Key | None,
    directory: Path,
    topics: Container[str] | None = None,
    on_progress: Callable[[int], None] = lambda _: None,
) -> None:
    """Write a restore point to an empty directory. `on_progress` is called with the bytes downloaded so far.

    With `topics`, other topics are left out unless the outcomes of transactions depend on them. Raises NoBackup,
    DamagedBackup, ObjectStoreError and OSError.
    """
    objects = ChainObjects(store, point.chain, key)
    contents = await read_contents(objects, point)
    chain = contents.chain
    summary = Manifest.decode(contents.manifest.summary)
    all_topics = {record.topic for record in chain.groups.values()} | {missing.topic for missing in summary.missing}
    if TRANSACTIONS_TOPIC in all_topics and not summary.has_consistent_cut:
        topics = None  # Any topic may have the only marker that shows that a transaction committed.
    unreadable = {missing.group for missing in summary.missing}
    records = [
        record
        for group, record in sorted(chain.groups.items())
        if group not in unreadable
        and (
            topics is None or group == CONTROLLER_GROUP or record.topic in topics or record.topic == TRANSACTIONS_TOPIC
        )
    ]
    await chain.load_states(record.group for record in records)

    file_format.begin(directory)
    files: dict[int, _DownloadedGroupFile] = {}
    blocks: list[tuple[StoredBlock, _DownloadedGroupFile]] = []
    for record in records:
        file = files[record.group] = _DownloadedGroupFile(
            record, PartFile(directory, GroupId(record.group)), record.last_index
        )
        for frame in chain.states.pop(record.group):
            file.add(decode_block(frame))
        blocks += [
            (block, file) for block in contents.logs[record.group] if not 0 < block.last_index < file.first_index
        ]
    tails = []
    for tail in contents.manifest.tails:
        if tail.group not in chain.groups:
            raise DamagedBackup(f"{store.url}/{point.key} has log entries of an unknown Raft group")
        if tail.group in files:
            parts = PartFile(directory, GroupId(tail.group), is_tail=True)
            tails.append(_DownloadedGroupFile(chain.groups[tail.group], parts, tail.last_index))
            blocks += [(block, tails[-1]) for block in tail.log]

    if (needed := sum(block.length for block, _ in blocks)) > (free := shutil.disk_usage(directory).free):
        raise OSError(errno.ENOSPC, f"it needs at least {needed:,} bytes, but only {free:,} are free")
    size = 0
    async with aclosing(objects.frames([block for block, _ in blocks])) as frames:
        async for at, frame in frames:
            blocks[at][1].add(decode_block(frame))
            size += len(frame)
            on_progress(size)
    finished = tuple(file.finish() for file in files.values())
    file_format.end(directory, replace(summary, files=finished, tails=tuple(tail.finish() for tail in tails)))
