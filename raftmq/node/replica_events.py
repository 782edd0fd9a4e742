"""Logs and counts what happens to a node's replicas, and passes it on to the parts above them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import structlog

from raftmq.common.ids import (
    CONTROLLER_GROUP,
    GroupId,
    NodeId,
)
from raftmq.config import NodeConfig
from raftmq.node.broker.queue_links.client import QueueLinks
from raftmq.node.broker.queue_links.server import LinkServer
from raftmq.node.controller.controller import Controller
from raftmq.node.controller.unused_topics import UnusedTopics
from raftmq.node.forwarding import ForwardedCalls
from raftmq.node.io_interfaces import LeaderNotice
from raftmq.node.metadata_follower import MetadataFollower
from raftmq.node.partition.compaction.cleaner import LogCleaner
from raftmq.node.peers import Links
from raftmq.node.queues.maintenance import QueueMaintenance
from raftmq.node.replica.liveness.leader_tracking import ReplicaEvents
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.membership import nodes_missing_for_quorum
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.installer import SnapshotFetch
from raftmq.node.replica.snapshots.transfer import SnapshotReceiver

_log = structlog.get_logger(__name__)


@dataclass(slots=True)
class ElectionStats:
    """Counts the elections and failures of all replicas on this node since the process started."""

    campaigns: int = 0
    """The number of terms in which a replica on this node requested votes."""
    won: int = 0
    leaderships_ended: int = 0
    halts: int = 0
    started_over: int = 0
    """The number of replicas that were found damaged and are rebuilt from other nodes."""


class _NodeComponents(Protocol):
    """The parts that are told of events. They are built after the replicas, and so are looked up for each event."""

    is_started: bool
    replicas: LocalReplicas
    cleaner: LogCleaner
    received: SnapshotReceiver
    queue_maintenance: QueueMaintenance
    controller: Controller
    unused_topics: UnusedTopics
    follower: MetadataFollower
    forwarded_calls: ForwardedCalls
    link_server: LinkServer
    queue_links: QueueLinks


class NodeEvents(ReplicaEvents):
    """The receiver of all replica events in a running node."""

    def __init__(self, node: _NodeComponents, config: NodeConfig, links: Links) -> None:
        self.elections = ElectionStats()
        self._node = node
        self._me = config.node_id
        self._election_timeout_ms = config.cluster.timeouts.election_timeout_ms
        self._links = links

    def on_leader_known(self, notice: LeaderNotice) -> None:
        if notice.leader == self._me and notice.in_sync:
            _log.info("replicas in sync", group=notice.group, term=notice.term, nodes=list(notice.in_sync))
        if self._node.is_started:
            self._node.controller.wake_waiting()
            self._node.queue_links.on_leader_known()

    def on_peer_stalled(self, node: NodeId) -> None:
        self._links.on_stall(node)

    def on_peer_silent(self, node: NodeId) -> None:
        self._node.forwarded_calls.receives.cancel(node)
        self._node.link_server.close_link(node)

    def on_probation_changed(self, node: NodeId, has_begun: bool) -> None:
        if has_begun:
            _log.warning("a peer keeps falling behind", peer=node)
        else:
            _log.info("probation of a peer has ended", peer=node)

    def on_group_progressed(self, replica: Replica) -> None:
        if replica.machine.compaction_target is not None:
            self._node.cleaner.schedule_if_needed(replica)
        if self._node.is_started:
            self._node.unused_topics.on_progress(replica)
            if replica.id == CONTROLLER_GROUP:
                self._node.follower.schedule_update()

    def snapshot_ordered(self, order: SnapshotFetch) -> None:
        self._node.received.start_fetch(order)

    def on_campaign_began(self, replica: Replica) -> None:
        self.elections.campaigns += 1
        _log.info("campaign", group=replica.id, term=replica.node.term)

    def on_leadership_began(self, replica: Replica) -> None:
        self.elections.won += 1
        self._node.queue_maintenance.on_leadership_began(replica)
        _log.info("leadership began", group=replica.id, term=replica.node.term)

    def on_leadership_ended(self, replica: Replica) -> None:
        self.elections.leaderships_ended += 1
        timeout = self._election_timeout_ms // 2  # a leader gives up after a full timeout
        down = nodes_missing_for_quorum(
            (voter.node for voter in replica.voters()), lambda node: self._node.replicas.silence_ms(node) > timeout
        )
        if down:
            _log.warning("leadership ended", group=replica.id, term=replica.node.term, reason="quorum lost", away=down)
        else:
            _log.info("leadership ended", group=replica.id, term=replica.node.term, reason="another replica takes over")

    def on_history_conflict(self, replica: Replica, conflict: str) -> None:
        last = replica.node.last_index
        _log.error(
            "the other replicas contradict what is committed here",
            group=replica.id,
            conflict=conflict,
            last_index=last,
            next_offset=replica.machine.next_offset,
        )

    def on_replica_started_over(self, group: GroupId, reason: str) -> None:
        self.elections.started_over += 1
        self.on_replica_reopened(group)
        _log.error("damaged replica is rebuilt", group=group, reason=reason)

    def on_replica_reopened(self, group: GroupId) -> None:
        if group == CONTROLLER_GROUP:
            self._node.controller.keep_image_during_rebuild()

    def on_replica_halted(self, replica: Replica) -> None:
        self.elections.halts += 1
        _log.error("replica halted", group=replica.id, term=replica.node.term, reason=replica.halt_reason)
