"""A cluster to back up: one partition on three nodes in virtual time, with a metadata log that the test writes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from random import Random

import pytest

from raftmq.common.ids import (
    CONTROLLER_GROUP,
    BootCount,
    GroupId,
    LogIndex,
    NodeId,
    Offset,
    PartitionId,
    ReplicaId,
    StoreId,
    Term,
)
from raftmq.config import ClusterConfig
from raftmq.config.models import NodeEntry
from raftmq.core.metadata import events
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import CHAIN_START, LogEntry, build_entry
from raftmq.errors import NotReady, UnknownPartition
from raftmq.node.backup.backup_reader import open_backup
from raftmq.node.backup.file_format import Manifest
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.restore_writer import fill, plan_restore
from raftmq.node.io_interfaces import SnapshotEntries
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.backup_reader import BackupReader
from raftmq.node.transport.snapshot_codec import encode_part
from raftmq.settings import TopicSettings
from raftmq.testing.sim.world.memory_store import MemoryStore
from tests.support.replica.snapshot_transfer import Disk
from tests.support.replica.world import GROUP, World

TOPIC = "things"
PART_BYTES = 2_000
NOW_MS = 1_800_000_000_000
RESTORE_ID = "20270201T000000Z-a1"
RESTORED_MS = 1_801_440_000_000
"""The time in it."""


def disk(number: int) -> ReplicaId:
    """Return the replica id of a node of the original cluster."""
    return ReplicaId(NodeId(number), StoreId(100 + number))


def registered(number: int) -> events.NodeRegistered:
    return events.NodeRegistered(
        disk(number), BootCount(1), "127.0.0.1", 9400 + number, "127.0.0.1", 9500 + number, 9600 + number, "", 6
    )


def created(topic_id: int, name: str, *groups: int, replicas: Sequence[int] = (1, 2, 3)) -> events.TopicCreated:
    partitions = tuple(
        events.PartitionAssigned(GroupId(group), PartitionId(number), tuple(disk(node) for node in replicas))
        for number, group in enumerate(groups)
    )
    return events.TopicCreated(topic_id, name, len(replicas), partitions, TopicSettings(2, 1 << 20))


class MetadataWriter:
    """The controller's log."""

    def __init__(self) -> None:
        self.entries: list[LogEntry] = []

    def add(self, *happened: events.Event) -> None:
        self.entries.append(
            build_entry(
                previous_chain=self.entries[-1].chain if self.entries else CHAIN_START,
                index=LogIndex(len(self.entries) + 1), term=Term(1), kind=EntryKind.COMMAND, version=events.VERSION,
                base_offset=Offset(0), count=0, log_tick=0, wall_ms=0, inline=events.encode(happened),
            )
        )  # fmt: skip


class Running:
    """A ``job.BackupSource`` for the original cluster. It calls ``before_log`` before reading each part of a log."""

    def __init__(self, world: World, metadata: MetadataWriter) -> None:
        self.world = world
        self.metadata = metadata
        self.before_log: Callable[[], None] = lambda: None
        self.states: list[int] = []
        """Nodes that were asked for a state."""
        self.silent = False
        """No node gives one."""

    def _copies(self, node: int) -> BackupReader:
        return BackupReader(self.world.nodes[NodeId(node)].replicas, Disk(self.world, node), 1 << 40)

    async def log_end(self, group_id: int) -> int:
        if group_id == CONTROLLER_GROUP:
            return len(self.metadata.entries)
        if group_id != GROUP:
            raise UnknownPartition(f"no group {group_id}")
        return self._report_end().machine.applied_index

    def _report_end(self) -> Replica:
        node = self.world.nodes[NodeId(self.world.elect())]
        replica = self.world.group(node.number)
        node.maintenance.backup_holds.on_end_reported(GROUP, replica.machine.applied_index, self.world.time.tick())
        return replica

    async def log_ends(self, group_ids: Sequence[int]) -> dict[int, tuple[int, bytes]]:
        """Subclasses get no answer, so that their `log_end` is called."""
        replica = self._report_end()
        end = replica.header(replica.machine.applied_index)
        return {GROUP: (end.index, end.chain)} if type(self) is Running else {}

    async def read_log(self, group_id: int, first: int, last: int) -> tuple[bytes, int]:
        if group_id == CONTROLLER_GROUP:
            return _encoded(self.metadata.entries[first - 1 : last][:2]), 1
        self.before_log()
        leader = self.world.elect()
        part = await self._copies(leader).entries(GROUP, LogIndex(first), LogIndex(last), PART_BYTES)
        return (_encoded(part.entries.entries) if part.entries.entries else b""), part.start

    async def read_state(self, group_id: int, min_index: int, node_id: int) -> AsyncIterator[bytes]:
        self.states.append(node_id)
        if self.silent or not self.world.nodes[NodeId(node_id)].up:
            raise NotReady("away")
        self.world.run(100)
        async for part in self._copies(node_id).state(GroupId(group_id), LogIndex(min_index)):
            yield encode_part(part).SerializeToString()

    async def learn(self, node_ids: Sequence[int]) -> None:
        await asyncio.sleep(0)


class ClusterWithLostDisks(Running):
    """Group 2 has the same data as group 1, and the disks of all further groups are lost."""

    async def log_end(self, group_id: int) -> int:
        if group_id > 2:
            raise NotReady("its disk is lost")
        return await super().log_end(GROUP if group_id == 2 else group_id)

    def read_state(self, _group_id: int, min_index: int, node_id: int) -> AsyncIterator[bytes]:
        return super().read_state(GROUP, min_index, node_id)


def _encoded(entries: Sequence[LogEntry]) -> bytes:
    return encode_part(SnapshotEntries(tuple(entries))).SerializeToString()


def running() -> Running:
    """Three nodes with one partition, which takes records."""
    world = World()
    metadata = MetadataWriter()
    world.create_group()
    world.elect()
    for number in (1, 2, 3):
        metadata.add(registered(number))
    metadata.add(created(1, TOPIC, 1))
    return Running(world, metadata)


def disable_backup_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a backup try only once to read a partition."""
    monkeypatch.setattr("raftmq.node.backup.job.TIMEOUT_S", 0)


async def back_up(source: Running, directory: Path) -> Manifest:
    return await BackupJob(source, directory, lambda: NOW_MS).run("old", "0" * 32)


def config(*numbers: int, name: str = "new") -> ClusterConfig:
    """A cluster.yml with these nodes, at addresses of their own."""
    nodes = tuple(
        NodeEntry(
            id=number,
            client_port=7400 + number,
            peer_port=7500 + number,
            http_port=7600 + number,
            data=Path(f"/n{number}"),
        )
        for number in numbers
    )
    return ClusterConfig(cluster=name, nodes=nodes)


def restored(directory: Path, cluster: ClusterConfig, restore_id: str = RESTORE_ID) -> dict[NodeId, MemoryStore]:
    """Restore a backup, and return each node's new store."""
    backup = open_backup(directory)
    plan = plan_restore(backup, cluster, restore_id)
    stores = {node: MemoryStore(node=node, store_id=disk.store) for node, disk in plan.disks.items()}
    for node, store in stores.items():
        fill(store, backup, plan, node)
    return stores


def started(stores: dict[NodeId, MemoryStore]) -> World:
    """Start the restored cluster from its stores."""
    world = World(len(stores), seed=2)
    for node in world.nodes.values():
        stores[node.number].close()
        node.store = stores[node.number].reopen()
        world._boot(node)
    world.rng = Random(3)
    world.elect()
    return world
