"""Answers the questions about the metadata that the layers below the controller have."""

from __future__ import annotations

from collections.abc import Callable

from raftmq.common.auth.acl_rules import Rules
from raftmq.common.ids import (
    GroupId,
    PartitionId,
    QueueId,
)
from raftmq.errors import NotReady
from raftmq.node.controller.controller import Controller
from raftmq.node.queues.maintenance import TopicQueueGroups
from raftmq.node.queues.settings import SettingsContext


class MetadataLookup:
    """Looks up Raft groups, queues and ACL rules in this node's metadata.

    `controller` is a function, because the parts that ask are built before the controller.
    """

    def __init__(self, controller: Callable[[], Controller]) -> None:
        self._controller = controller
        self._dead_letter_topics: tuple[object, set[str]] = None, set()
        """The queue groups that were last searched, and the dead-letter topics that they name."""

    def partition_of(self, group: GroupId) -> tuple[str, PartitionId] | None:
        """Return the (topic, partition) that the Raft group `group` replicates, as far as this node knows."""
        return self._controller().image.groups.get(group)

    def find_min_in_sync(self, group: GroupId) -> int | None:
        located = self._controller().image.partition(group)
        if located is None:
            return None
        topic, _ = located
        return topic.settings.min_in_sync_replicas

    def find_queue_name(self, queue: QueueId) -> str:
        group = self._controller().image.queue_groups.get(queue)
        return "" if group is None else group.name

    def build_settings_context(self, group: GroupId) -> SettingsContext:
        controller = self._controller()
        image = controller.image
        if (located := image.partition(group)) is None:
            return SettingsContext(1, image.cluster_version, controller.cluster_id)
        topic, _ = located
        is_limited = bool(topic.settings.depth)
        return SettingsContext(len(topic.partitions), image.cluster_version, controller.cluster_id, is_limited)

    def queue_ids_of(self, group: GroupId) -> list[QueueId]:
        """Return the queue groups of the partition of Raft group `group`, as far as this node knows."""
        image = self._controller().image
        located = image.partition(group)
        return [] if located is None else [QueueId(record.id) for record in image.queue_groups_of(located[0].topic_id)]

    def is_dead_letter_topic(self, group: GroupId) -> bool:
        """Return whether a queue forwards its dead letters to the topic of Raft group `group`."""
        image = self._controller().image
        if self._dead_letter_topics[0] is not image.queue_groups:
            names = {record.settings.dead_letter_topic for record in image.queue_groups.values()}
            self._dead_letter_topics = image.queue_groups, names
        located = image.partition(group)
        return located is not None and located[0].name in self._dead_letter_topics[1]

    def find_queue_groups(self, group: GroupId) -> TopicQueueGroups | None:
        """Return the work queues (queue groups) that the partition of Raft group `group` should have, or None if the
        partition is unknown or this node's metadata may be outdated.
        """
        image = self._controller().image
        located = image.partition(group)
        if located is None or not self._controller().is_current():
            return None
        topic, _ = located
        return TopicQueueGroups(self._controller().queue_groups.for_topic(topic.topic_id), image.next_queue_group_id)

    def require_acl_rules(self) -> Rules:
        """Return the ACL rules. Raises NotReady until this process has at least the rules that were committed when it
        started, because older rules may allow what has since been revoked."""
        if not self._controller().was_current():
            raise NotReady("this node has not received the ACL rules from the controller yet")
        return self._controller().image.rules
