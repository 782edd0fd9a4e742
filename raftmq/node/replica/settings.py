"""The settings that all replicas of a node share."""

from __future__ import annotations

from dataclasses import replace

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.core.raft.config import RaftConfig
from raftmq.node.io_interfaces import (
    ListenerAddresses,
)


@frozen
class ReplicaSettings:
    """Settings for all replicas of a node. Times are in milliseconds and sizes in bytes."""

    raft: RaftConfig
    replica_lag_max: int = 2000
    tail_bytes: int = 64 * 1024 * 1024
    """Total size of the entry caches of all groups."""
    flush_interval: int = 500
    """How often the replicas that have applied entries are checked for derived state to flush."""
    flush_delay_max: int = 10_000
    """How long the flush of a partition may be put off while it has few entries to replay."""
    held_bytes_max: int = 64 * 1024 * 1024
    """How much a log keeps below its first record for lagging replicas. Beyond that they need a snapshot."""
    cluster_id: str = ""
    restored_ms: int = 0
    """Wall time at which the cluster was restored from a backup, or 0 if it never was. See ``Extents.age_ms``."""
    downgrade_window_ms: int = 0
    listener_addresses: ListenerAddresses = ()
    kafka_address: tuple[str, int] | None = None
    """The addresses and `downgrade_window_ms` are announced to the other nodes. See `NodeHeartbeats`."""

    def raft_config(self, group: GroupId) -> RaftConfig:
        """Return the consensus settings for a Raft group. Every node waits for commits of the controller's Raft group,
        so its followers are notified at once.
        """
        return replace(self.raft, commit_notify_delay=0) if group == CONTROLLER_GROUP else self.raft
