"""Logs when partitions on this node lose their quorum, which nodes are missing, and when the quorum is back.

Without these lines, a lost quorum would look like an ordinary election in the log of a surviving node: a leadership
ends, and nothing follows.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog

from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId, PartitionId
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.membership import SILENT_AFTER_MS, nodes_missing_for_quorum

_log = structlog.get_logger(__name__)

INTERVAL_S = 1.0
STARTUP_CHECKS = 60
"""During this many checks after the start, a node that has not been heard yet is assumed to be starting too."""
NAMED = 5
"""A log line names at most this many partitions."""


class QuorumWatch:
    """Checks for lost quorums once a second, until ``run`` is cancelled."""

    def __init__(
        self, replicas: ReplicaManager, partition_of: Callable[[GroupId], tuple[str, PartitionId] | None]
    ) -> None:
        self._replicas = replicas
        self._partition_of = partition_of
        self._last_seen_losses: dict[tuple[NodeId, ...], list[GroupId]] = {}
        self._logged_losses: dict[tuple[NodeId, ...], list[GroupId]] = {}
        self._check_count = 0
        self._nodes_heard_from: set[NodeId] = set()

    async def run(self) -> None:
        while True:
            await sleep_until_aligned(INTERVAL_S)
            self.check_quorums()

    def check_quorums(self) -> None:
        """Check once. A loss is logged when two consecutive checks agree, because leaderships end one after another."""
        self._check_count += 1
        seen = self._groups_without_quorum()
        before = self._last_seen_losses
        self._last_seen_losses = seen
        if seen != before or seen == self._logged_losses:
            return
        for down, groups in seen.items():
            if self._logged_losses.get(down) != groups:
                _log.error("quorum lost", away=list(down), count=len(groups), partitions=self._format_groups(groups))
        if not seen:
            _log.info(
                "quorum is back", count=len({group for groups in self._logged_losses.values() for group in groups})
            )
        self._logged_losses = seen

    def _groups_without_quorum(self) -> dict[tuple[NodeId, ...], list[GroupId]]:
        """Return the Raft groups that cannot elect a leader, keyed by the nodes that they are missing."""
        silent = {
            node for node in self._replicas.heartbeats.nodes if self._replicas.silence_ms(node) >= SILENT_AFTER_MS
        }
        self._nodes_heard_from.update(node for node in self._replicas.heartbeats.nodes if node not in silent)
        if self._check_count <= STARTUP_CHECKS:
            silent &= self._nodes_heard_from
        groups_by_down_nodes: dict[tuple[NodeId, ...], list[GroupId]] = {}
        for group_id, group in self._replicas.groups.items() if silent else ():
            if not group.status.is_halted and group.node.leader is None:
                down = nodes_missing_for_quorum((voter.node for voter in group.voters()), silent.__contains__)
                if down:
                    groups_by_down_nodes.setdefault(tuple(down), []).append(group_id)
        return groups_by_down_nodes

    def _format_groups(self, groups: list[GroupId]) -> str:
        named = [self._name(group) for group in groups[:NAMED]]
        return ", ".join(named) + (f" and {len(groups) - NAMED} more" if len(groups) > NAMED else "")

    def _name(self, group: GroupId) -> str:
        if group == CONTROLLER_GROUP:
            return "the cluster's metadata"
        partition = self._partition_of(group)
        return f"group {group}" if partition is None else f"{partition[0]}/{partition[1]}"
