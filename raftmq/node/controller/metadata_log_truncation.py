"""Truncates the metadata log, so that start time and disk usage depend on the size of the metadata and not on its age.

Every node stores its image as rows (``metadata/snapshot_codec.py``). The controller's leader proposes a command that
names the first entry to keep. Each replica that applies the command removes the earlier entries in the same write batch
as its rows, as the replicas of a partition do. So after any crash, the rows and the remaining log give the whole image.

The leader keeps the entries that a reachable node still lacks. Otherwise a node that has just installed a snapshot of a
busy cluster could need another one at once. A node that is down does not hold the log back: it fetches a snapshot when
it returns.
"""

from __future__ import annotations

from raftmq.common.ids import CONTROLLER_GROUP, Tick
from raftmq.core.metadata import events
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.node.partition.log_maintenance import LogMaintenance
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.log import Proposal

LOG_BYTES_MAX = 256 * 1024
HELD_BYTES_MAX = 64 * 1024 * 1024


class MetadataTruncation:
    """Proposes truncations of the metadata log while this node leads the controller."""

    def __init__(self, replicas: LocalReplicas, maintenance: LogMaintenance) -> None:
        self.log_bytes_max = LOG_BYTES_MAX
        """The log is truncated once this many bytes can be removed. This must be more than the size of the command."""
        self.held_bytes_max = HELD_BYTES_MAX
        """Maximum number of bytes to keep for a reachable node that is behind."""
        self._replicas = replicas
        self._maintenance = maintenance
        self._is_in_flight = False

    def propose_if_due(self, now: Tick) -> None:
        """Propose a truncation if the metadata log is too large.

        Call this regularly on the leader. Raises NotLeader or Overloaded if the proposal is rejected.
        """
        replica = self._replicas.group(CONTROLLER_GROUP)
        if self._is_in_flight or replica is None or replica.extents.size < self.log_bytes_max:
            return
        assert isinstance(replica.machine, MetadataMachine)
        if not replica.can_serve() or not replica.machine.supports_snapshots:
            return
        start, size = self._maintenance.removable_prefix(replica, now, self.held_bytes_max)
        if size >= self.log_bytes_max and start > replica.machine.raft_start:
            proposal = Proposal(events.VERSION, 0, events.encode_truncation(start))
            self._replicas.begin_command(CONTROLLER_GROUP, proposal, self._on_truncation_done)
            self._is_in_flight = True

    def _on_truncation_done(self, _answer: object) -> None:
        self._is_in_flight = False
