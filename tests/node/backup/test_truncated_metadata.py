"""Backups of a cluster that truncates its metadata log, or has lost an entry of it."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, Generation, LogIndex
from raftmq.core.metadata.events import ClusterVersionRaised
from raftmq.core.metadata.quota import ClientQuotaSet
from raftmq.core.metadata.state_machine import METADATA_SNAPSHOTS, MetadataMachine
from raftmq.core.raft.types import Membership, SnapshotMeta
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.placeholders import placeholder
from raftmq.errors import PreconditionFailed, Unavailable
from raftmq.node.backup.backup_reader import check, open_backup
from raftmq.node.backup.file_format import CUT_FORMAT, MANIFEST, DamagedBackup, PartFile, read_parts
from raftmq.node.backup.restore_writer import plan_restore
from raftmq.node.io_interfaces import LogAnchor, SnapshotEntries, SnapshotHead
from raftmq.node.replica.snapshots.capture import OutgoingSnapshot
from raftmq.node.transport.snapshot_codec import encode_part
from tests.node.backup.cluster import RESTORE_ID, TOPIC, Running, back_up, config, disk, restored, running, started

pytestmark = pytest.mark.extended


class Truncating(Running):
    """The metadata log begins at `start`."""

    def __init__(self) -> None:
        old = running()
        super().__init__(old.world, old.metadata)
        self.metadata.add(ClusterVersionRaised(METADATA_SNAPSHOTS))
        self.start = LogIndex(1)
        self.parts_max: int | None = None
        """The stream of a snapshot ends after this many parts."""
        self.lost: dict[int, LogEntry] = {}
        """The entries whose effect is only in the state, by index."""

    def lose(self, index: int) -> None:
        entry = self.lost[index] = self.metadata.entries[index - 1]
        self.metadata.entries[index - 1] = placeholder(index, entry.term, range(0), entry.log_tick, entry.wall_ms)

    def change(self) -> None:
        self.metadata.add(ClientQuotaSet(f"client-{len(self.metadata.entries)}", 1))

    def truncate(self) -> None:
        for _ in range(3):
            self.change()
        self.start = LogIndex(len(self.metadata.entries) - 1)

    def replayed(self) -> MetadataMachine:
        machine = MetadataMachine()
        for entry in self.metadata.entries:
            machine.apply(self.lost.get(entry.index, entry))
        return machine

    async def read_log(self, group_id: int, first: int, last: int) -> tuple[bytes, int]:
        if group_id == CONTROLLER_GROUP and first < self.start:
            raise PreconditionFailed("the metadata log is truncated")
        return await super().read_log(group_id, first, last)

    async def read_state(self, group_id: int, min_index: int, node_id: int) -> AsyncIterator[bytes]:
        if group_id != CONTROLLER_GROUP:
            async for data in super().read_state(group_id, min_index, node_id):
                yield data
            return
        removed = self.metadata.entries[self.start - 2]
        kept = self.metadata.entries[self.start - 1 :]
        anchor = LogAnchor(removed.term, removed.chain) if self.start > 1 else LogAnchor()
        meta = SnapshotMeta(kept[-1].index, kept[-1].term, Membership(frozenset({disk(1)})))
        head = SnapshotHead(meta, kept[-1].chain, self.start, anchor, self.start)
        state = OutgoingSnapshot(Generation(1), head, self.replayed().all_rows()).state_parts(part_bytes=100)
        for part in [head, *state, *(SnapshotEntries((entry,)) for entry in kept)][: self.parts_max]:
            yield encode_part(part).SerializeToString()


@pytest.mark.parametrize(
    ("before", "during"), [("truncate", "change"), ("change", "truncate"), ("truncate", "truncate")]
)
async def test_restore_has_the_newest_metadata_despite_metadata_log_truncation(
    tmp_path: Path, before: str, during: str
) -> None:
    source = Truncating()
    getattr(source, before)()
    source.before_log = getattr(source, during)
    await back_up(source, tmp_path)
    backup = open_backup(tmp_path)
    assert backup.metadata.image == source.replayed().image
    assert json.loads((tmp_path / MANIFEST).read_bytes())["format"] == CUT_FORMAT

    planned = plan_restore(backup, config(1, 2, 3), RESTORE_ID).image
    world = started(restored(tmp_path, config(1, 2, 3)))
    for node in world.nodes.values():
        group = node.replicas.group(CONTROLLER_GROUP)
        assert group is not None
        assert isinstance(group.machine, MetadataMachine)
        assert group.row.raft_start == source.start
        assert group.machine.image.with_version(planned.version) == planned


async def test_incomplete_metadata_snapshot_fails_the_backup(tmp_path: Path) -> None:
    source = Truncating()
    source.truncate()
    source.parts_max = -1
    with pytest.raises(Unavailable, match="incomplete snapshot"):
        await back_up(source, tmp_path)


@pytest.mark.parametrize("lost", [0, 1, -3, -1], ids=["head", "state", "end", "last entry"])
async def test_backup_whose_metadata_file_lacks_a_part_is_damaged(tmp_path: Path, lost: int) -> None:
    source = Truncating()
    source.truncate()
    manifest = await back_up(source, tmp_path)
    parts = list(read_parts(tmp_path, manifest.files[0]))
    del parts[lost]
    file = PartFile(tmp_path, CONTROLLER_GROUP)
    file.append(parts)
    files = (file.finish("", 0, manifest.files[0].last_index), *manifest.files[1:])
    (tmp_path / MANIFEST).write_bytes(replace(manifest, files=files).encode())
    with pytest.raises(DamagedBackup, match="the metadata"):
        open_backup(tmp_path)


TOPIC_CREATED_AT = 4


@pytest.mark.quick
async def test_backup_restores_a_topic_whose_creation_entry_is_missing_from_the_metadata_log(tmp_path: Path) -> None:
    source = Truncating()
    source.lose(TOPIC_CREATED_AT)
    await back_up(source, tmp_path)
    assert [partition.held.topic.name for partition in check(tmp_path).partitions] == [TOPIC]
    for node in started(restored(tmp_path, config(1, 2, 3))).nodes.values():
        assert TOPIC in node.replicas.group(CONTROLLER_GROUP).machine.image.topics


@pytest.mark.quick
@pytest.mark.parametrize("fault", ["placeholder", "partition without a topic"])
async def test_a_backup_whose_metadata_is_incomplete_fails_verification(tmp_path: Path, fault: str) -> None:
    source = Truncating()
    manifest = await back_up(source, tmp_path)
    if fault == "placeholder":
        source.lose(1)
    else:
        del source.metadata.entries[TOPIC_CREATED_AT - 1 :]
    file = PartFile(tmp_path, CONTROLLER_GROUP)
    file.append([SnapshotEntries(tuple(source.metadata.entries))])
    files = (file.finish("", 0, len(source.metadata.entries)), *manifest.files[1:])
    (tmp_path / MANIFEST).write_bytes(replace(manifest, files=files).encode())
    with pytest.raises(DamagedBackup):
        check(tmp_path)
