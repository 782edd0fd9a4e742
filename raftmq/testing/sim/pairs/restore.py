"""Builds a simulated cluster from a backup, with the code of ``raftmq restore``."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.backup.backup_reader import open_backup
from raftmq.node.backup.restore_writer import fill, plan_restore
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.testing.sim.world.network import NetworkConditions
from raftmq.testing.sim.world.process import WALL_START_MS


def _stored_entry(store: MemoryStore, generation: Generation, index: LogIndex) -> LogEntry:
    return store.read_entries(generation, index, index, 1)[0]


def restored_cluster(original: SimCluster, directory: Path, nodes: int, pause_ms: int = 0) -> SimCluster:
    """Return a cluster of `nodes` whose disks hold the backup in `directory`. It is not started yet.

    It has no faults. Its clocks continue `pause_ms` after those of `original`, and its histories from the entries that
    the original had deleted or lost. The invariants on replicas are switched off, because they
    expect to see a log from its start.
    """
    old = original.plan
    plan = Plan(old.seed, nodes, min(nodes, old.replication_factor), old.heartbeat_ms, old.election_ms)
    plan.conditions = NetworkConditions(latency=(100, 1_500))
    plan.pairs = old.pairs
    plan.front_ends = old.front_ends
    plan.bucket = old.bucket
    cluster = SimCluster(plan)
    cluster.bucket = original.bucket
    cluster.checker.mute()
    cluster.run(original.agenda.now)
    cluster.skip_time(pause_ms * 1000)
    backup = open_backup(directory)
    for loss in backup.manifest.lost:  # The backup has reported them, so restoring it gives them up.
        cluster.checker.histories.for_group(GroupId(loss.group)).given_up.append(
            range(loss.first_offset, loss.next_offset)
        )
    # The random id of a backup determines the ids of the new disks, and a seed must always give the same run.
    backup = replace(backup, manifest=replace(backup.manifest, backup_id=f"{old.seed:032x}"))
    began = datetime.fromtimestamp((WALL_START_MS + cluster.agenda.now // 1000 + pause_ms) // 1000, UTC)
    restore = plan_restore(backup, cluster.config, f"{began:%Y%m%dT%H%M%S}Z-sim")
    for number, node in cluster.nodes.items():
        store = MemoryStore(node=NodeId(number), store_id=restore.disks[NodeId(number)].store)
        fill(store, backup, restore, NodeId(number))
        for row in store.replicas():
            lost = [entry.index for entry in store.scan_headers(row.generation, row.raft_start) if entry.is_placeholder]
            last_lost = max(lost, default=LogIndex(row.raft_start - 1))
            before = original.checker.histories.for_group(row.group)
            history = cluster.checker.histories.for_group(row.group)
            history.record_up_to(last_lost, before.entry)
            # A node may commit and trim the rest in its first turn, before it is observed.
            last = max((entry.index for entry in store.scan_headers(row.generation, row.raft_start)), default=last_lost)
            history.record_up_to(last, partial(_stored_entry, store, row.generation))
            history.given_up += before.given_up
        store.close()
        node.store = store.reopen()
    return cluster
