"""Destroys every copy of a log entry, and plays the operator who follows the resulting alerts.

Only entries that the stored state of every replica covers are destroyed. A replica cannot continue without any other,
and it cannot be given up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING

from raftmq.client.client import Client
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex
from raftmq.core.state_machine_factory import new_machine_for_group
from raftmq.errors import RaftmqError
from raftmq.node.backup.entry_copies import newest_first
from raftmq.node.io_interfaces import StorageError
from raftmq.node.replica.repair.alerts import damage_alerts
from raftmq.node.replica.state_loading import load_machine
from raftmq.node.storage.segments.catalog import Segment, file_name
from raftmq.testing.sim.models.client_history import Partition, partition_name
from raftmq.testing.sim.workloads.workload import retry_until_done
from raftmq.testing.sim.world.node import SimNode

if TYPE_CHECKING:
    from raftmq.testing.sim.world.cluster import SimCluster

ALERT_INTERVAL_S = 0.25
TIMEOUT_MS = 2_000
BACKUP_SHARE = 0.25
"""The share of alerts for which the operator has a backup."""


class LostEntries:
    """Loses entries on all replicas at once, and restores their records or gives them up, as alerts advise."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._destroyed_offsets: dict[GroupId, set[int]] = {}
        """The offsets of the records that have no copy left."""

    def prepare(self) -> None:
        """Have all nodes store their state, which they otherwise do less often than a run lasts."""
        for node in self._cluster.nodes.values():
            if node.process is not None and node.node_core is not None:
                node.process.post(node.core.replicas.flush_state)

    def corrupt_all_copies(self, rng: Random) -> bool:
        """Flip a bit in every copy of one entry. Return False if there is no suitable entry."""
        nodes = list(self._cluster.nodes.values())
        for node in nodes:
            with suppress(StorageError):
                node.store.sync_log()  # Otherwise a power cut could take back the state that covers the entry.
        if any(node.store.has_failed or node.is_put_back for node in nodes):
            return False
        groups = sorted({group for node in nodes for group in node.durable.rows})
        rng.shuffle(groups)
        groups.sort(key=lambda group: (group == CONTROLLER_GROUP) != (rng.random() < 0.1))
        for group in groups:
            holders = [node for node in nodes if group in node.durable.rows]
            intact = [_applied_in_intact_files(node, group) for node in holders]
            if indexes := sorted(set(intact[0]).intersection(*intact)):
                index = rng.choice(indexes)
                for node, segments in zip(holders, intact, strict=True):
                    _flip_a_bit(node, group, index, segments[index], rng)
                entry = self._cluster.checker.histories.for_group(group).entry(index)
                if not self._destroyed_offsets:
                    process, client = self._cluster.client("operator")
                    self._cluster.spawn(process, self._follow_alerts(client, rng))
                self._destroyed_offsets.setdefault(group, set()).update(range(entry.base_offset, entry.next_offset))
                return True
        return False

    async def _follow_alerts(self, client: Client, rng: Random) -> None:
        """Raises AssertionError if an alert advises giving up records of which a copy was left."""
        await retry_until_done(client.__aenter__)
        while True:
            await asyncio.sleep(ALERT_INTERVAL_S)
            for group, partition, offsets in list(self._losses_named_by_alerts()):
                assert self._destroyed_offsets.get(group, set()).issuperset(offsets), (
                    f"an alert advises giving up the offsets {offsets[0]} to {offsets[-1]} of {partition}, although "
                    "some of them had an intact copy"
                )
                remedy = self._restore if rng.random() < BACKUP_SHARE else self._give_up_records
                with suppress(RaftmqError):
                    await remedy(client, group, partition, offsets)

    async def _restore(self, client: Client, group: GroupId, partition: Partition, offsets: range) -> None:
        """Offer the committed entries, as a backup would hold them."""
        history = self._cluster.checker.histories.for_group(group)
        entries = [history.entry(LogIndex(index)) for index in range(1, len(history.chains))]
        for copies in newest_first(entries, offsets):
            restored = await client.cluster.restore_lost_records(*partition, copies, timeout_ms=TIMEOUT_MS)
            self._cluster.checker.states["lost records restored"] += restored

    async def _give_up_records(self, client: Client, group: GroupId, partition: Partition, offsets: range) -> None:
        checker = self._cluster.checker
        checker.histories.for_group(group).given_up.append(offsets)
        checker.oracle.record.given_up.setdefault(partition_name(partition), set()).update(offsets)
        given_up = await client.cluster.give_up_lost_records(*partition, offsets[0], offsets[-1], timeout_ms=TIMEOUT_MS)
        checker.states["lost records given up"] += given_up

    def _losses_named_by_alerts(self) -> Iterator[tuple[GroupId, Partition, range]]:
        """Yield the records that the alerts of the running nodes advise giving up."""
        for core in filter(None, (node.node_core for node in self._cluster.nodes.values())):
            for alert in damage_alerts(core.replicas, core.repairer.obstacles, core.lookup.partition_of):
                if alert.lost and alert.topic:
                    group = core.controller.image.topics[alert.topic].partitions[alert.partition].group
                    yield group, Partition(alert.topic, alert.partition), alert.lost


def _applied_in_intact_files(node: SimNode, group: GroupId) -> dict[LogIndex, Segment]:
    """Return the entries of a replica that its stored state covers and that undamaged files hold, with their files."""
    row = node.durable.rows[group]
    segments = dict[LogIndex, Segment]()
    with suppress(StorageError):
        with node.store.bypassing_faults():
            applied = load_machine(new_machine_for_group, row, node.store).applied_index
        for segment in node.logs.catalog.get(row.generation):
            node.read_as_stored(row.generation, LogIndex(segment.first_index), LogIndex(segment.next_index - 1))
            indexes = range(max(segment.first_index, row.raft_start), min(segment.next_index, applied + 1))
            segments.update((LogIndex(index), segment) for index in indexes)
    return segments


def _flip_a_bit(node: SimNode, group: GroupId, index: LogIndex, segment: Segment, rng: Random) -> None:
    """Damage an entry's header or payload, and drop its copy in memory."""
    generation = node.durable.rows[group].generation
    entry = node.peek(generation, index)
    name = file_name(generation, segment.number)
    node.store.disk.files.damage(name, rng.choice((entry.row, entry.payload)) or entry.row, rng.randrange(1 << 16))
    node.logs.reader.forget(name)
    node.mark_damaged()
    if node.node_core is not None and (replica := node.core.replicas.group(group)) is not None:
        replica.trim_tail(0)
