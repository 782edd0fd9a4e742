"""Brings the parts of a node in line with each new version of the cluster's metadata."""

from __future__ import annotations

import asyncio

from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.immutable_maps import differences
from raftmq.node.broker import CallDispatcher, RoutingCounts
from raftmq.node.controller.controller import Controller
from raftmq.node.controller.peer_addresses import PeerDiscovery
from raftmq.node.controller.reconciler import Reconciler
from raftmq.node.controller.unused_topics import UnusedTopics
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.peers import PeerLinks
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.queues.maintenance import QueueMaintenance
from raftmq.node.replica.local_replicas import LocalReplicas


class MetadataFollower:
    """Passes each new metadata image to the parts of the node that keep state derived from it."""

    def __init__(
        self,
        replicas: LocalReplicas,
        controller: Controller,
        *,
        reconciler: Reconciler,
        peers: PeerLinks,
        discovery: PeerDiscovery,
        local_partitions: LocalPartitions,
        queues: LocalQueues,
        queue_maintenance: QueueMaintenance,
        unused_topics: UnusedTopics,
        dispatcher: CallDispatcher,
        routed: RoutingCounts,
    ) -> None:
        self.image = MetadataImage()
        """The image that the node has followed. The controller's may be a moment ahead."""
        self._replicas = replicas
        self._controller = controller
        self._reconciler = reconciler
        self._peers = peers
        self._discovery = discovery
        self._local_partitions = local_partitions
        self._queues = queues
        self._queue_maintenance = queue_maintenance
        self._unused_topics = unused_topics
        self._dispatcher = dispatcher
        self._routing_counts = routed
        self._is_update_scheduled = False

    def schedule_update(self) -> None:
        """Follow the controller's image once the replicas' round is over, because that creates and removes groups."""
        if not self._is_update_scheduled:
            self._is_update_scheduled = True
            asyncio.get_running_loop().call_soon(self._apply_latest_image)

    def adopt_image(self, image: MetadataImage) -> None:
        """Make `image` the followed one, and dial its nodes."""
        self._unused_topics.on_metadata_changed(self.image, image)
        self.image = image
        self._peers.dial_nodes(image, self._discovery.addresses)

    def _apply_latest_image(self) -> None:
        self._is_update_scheduled = False
        image = self._controller.image
        if image is not self.image:
            are_rules_new = image.rules is not self.image.rules
            grown = image.old_partitions_of_grown_topics(self.image)
            self._queues.end_waiting_receives(grown)
            self._local_partitions.end_waiting_fetches(set(grown))
            self._queue_maintenance.on_metadata_changed(self.image, image)
            self._drop_deleted_counters(self.image, image)
            if self._replicas.probation.nodes and image.topics is not self.image.topics:
                self._replicas.recheck_in_sync()  # a topic may now need the replicas on probation
            self.adopt_image(image)
            if are_rules_new and self._dispatcher.authorizer is not None:
                self._dispatcher.authorizer.recheck_running_calls()
        self._reconciler.reconcile(image)
        self._controller.wake_waiting()

    def _drop_deleted_counters(self, before: MetadataImage, image: MetadataImage) -> None:
        """Drop the counters of deleted partitions, queue groups and exchanges.

        All counted partitions are checked, because a request may be counted just after its partition was deleted.
        """
        lost_partitions = any(new is None for _, new in differences(before.groups, image.groups))
        if lost_partitions or any(new is None for _, new in differences(before.queue_groups, image.queue_groups)):
            self._local_partitions.backpressure.forget_deleted(image)
        if lost_partitions:
            traffic = self._local_partitions.traffic
            for group in [*traffic.produced, *traffic.fetched]:
                if group not in image.groups and group < image.next_group_id:
                    traffic.forget(group)
        for old, new in differences(before.exchanges, image.exchanges):
            if old is not None and new is None:
                self._routing_counts.forget(old.name)
