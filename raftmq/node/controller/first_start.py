"""Makes retention and TTLs count from the first start of a restored cluster, and not from the start of the restore.

A restore can take hours, and stores only when it began. Each node replaces that time with the one at which it first
hears from a controller. A node that starts later than the others takes their time instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

from raftmq.common.ids import CONTROLLER_GROUP, NodeId
from raftmq.core.metadata import events
from raftmq.core.partition.queues.restore_gap import RestoreGap
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.internal.v1 import peer_pb2
from raftmq.node.controller.cluster_bootstrap import FORMATION_KEY, ClusterIdentity
from raftmq.node.io_interfaces import Clock, PutNodeValue, StorageError
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica

SKIPPED_IDS_MIN = 2**20
"""A restore ends the metadata log by allocating at least this many producer ids. No node requests that many."""
POLL_INTERVAL_S = 0.05
HOLD_MS = 2_000
"""While the node waits, records age only from a time that is at most this far ahead. Timers that are set meanwhile are
late by no more than that."""

AskPeers = Callable[[], Awaitable[Mapping[NodeId, peer_pb2.IdentifyResponse | None]]]


class RestoreAgingHold:
    """Keeps records from aging until the restored cluster has started. Create it before the replicas run."""

    def __init__(
        self,
        formation: ClusterIdentity,
        replicas: ReplicaManager,
        local_partitions: LocalPartitions,
        clock: Clock,
        ask_peers: AskPeers,
    ) -> None:
        self.formation = formation
        """The cluster's identity, with the time of the first start once that is known."""
        self._replicas = replicas
        self._local_partitions = local_partitions
        self._clock = clock
        self._ask_peers = ask_peers
        self._aging_from_ms = formation.restored_ms
        metadata = replicas.group(CONTROLLER_GROUP)
        self._restored_index = 0 if metadata is None else metadata.node.last_index
        self.is_pending = bool(formation.restored_ms) and metadata is not None and _ends_with_restore(metadata)
        """Whether this node had not heard from a controller since the restore when the process started."""
        if self.is_pending:
            self._postpone_aging()

    async def run(self) -> None:
        while not self._has_cluster_started():
            self._postpone_aging()
            await asyncio.sleep(POLL_INTERVAL_S)
        began_ms = self.formation.restored_ms
        self._store(max(self._clock.wall_ms(), began_ms + 1))  # A crash may come while the peers are asked.
        reported = [
            answer.restored_ms
            for answer in (await self._ask_peers()).values()
            if answer is not None and answer.cluster_id == self.formation.cluster_id and answer.restored_ms > began_ms
        ]
        self._store(min([self.formation.restored_ms, *reported]))

    def _has_cluster_started(self) -> bool:
        metadata = self._replicas.group(CONTROLLER_GROUP)
        return metadata is not None and metadata.node.last_index > self._restored_index

    def _postpone_aging(self) -> None:
        if self._aging_from_ms < (now_ms := self._clock.wall_ms()) + HOLD_MS // 2:
            self._set_aging_start(now_ms + HOLD_MS)

    def _store(self, started_ms: int) -> None:
        self.formation = replace(self.formation, restored_ms=started_ms)
        self._replicas.write_node_value(PutNodeValue(FORMATION_KEY, self.formation.encode()), lambda: None)
        self._replicas.restored_ms = started_ms
        self._local_partitions.restore_gap = RestoreGap(self.formation.backup_ms, started_ms)
        self._set_aging_start(started_ms)

    def _set_aging_start(self, wall_ms: int) -> None:
        self._aging_from_ms = wall_ms
        for replica in self._replicas.groups.values():
            replica.extents.restored_ms = wall_ms


def _ends_with_restore(metadata: Replica) -> bool:
    """Return whether a restore wrote the last entry of the metadata log."""
    if not metadata.status.is_running or metadata.node.last_index < metadata.row.raft_start:
        return False
    try:
        entry = metadata.header(metadata.node.last_index)
        happened = events.decode(entry.inline, entry.version) if entry.kind is EntryKind.COMMAND else ()
    except StorageError, PoisonEntry:
        return False  # The replica reports such an entry itself.
    return any(isinstance(event, events.ProducerIdsAllocated) and event.count >= SKIPPED_IDS_MIN for event in happened)
