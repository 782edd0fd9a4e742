"""Creates and removes this node's replicas to match the metadata, and tracks whether that metadata is up to date."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from itertools import compress
from operator import is_not

import structlog

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, ReplicaId
from raftmq.core.metadata.feature_gates import WHOLE_WINDOWS
from raftmq.core.metadata.image import MetadataImage, PartitionRecord, TopicRecord
from raftmq.core.metadata.immutable_maps import tracked_changed_keys
from raftmq.core.metadata.streams import retention_of
from raftmq.core.partition.message_deduplication import DEFAULT_WINDOW, Window
from raftmq.core.raft.types import Membership
from raftmq.core.records.state_machine import TopicKind
from raftmq.node.partition.compaction.policy import CompactionSettings
from raftmq.node.partition.log_maintenance import LogMaintenance, Retention
from raftmq.node.replica.manager import ReplicaManager


def retention(topic: TopicRecord) -> Retention | None:
    """Return the retention limits of `topic`, or None if it removes nothing by age or size."""
    settings = topic.settings
    if not settings.deletes:
        return None
    # The policy drop_oldest only moves the start of a full partition's log, and retention deletes the entries.
    moves_start = settings.overflow == "drop_oldest" or topic.kind is not TopicKind.RECORDS
    age_ms, size = retention_of(topic)
    if not (age_ms or size or moves_start):
        return None
    return Retention(age_ms, size, keeps_unfinished=settings.keeps_unfinished)


def compaction(topic: TopicRecord) -> CompactionSettings | None:
    """Return the log compaction settings of `topic`, or None if it is not compacted."""
    settings = topic.settings
    if not settings.compacts:
        return None
    return CompactionSettings(
        settings.delete_retention_ms,
        settings.min_compaction_lag_ms,
        settings.max_compaction_lag_ms,
        settings.min_dirty_percent,
        has_moved_keys=bool(topic.partitions[-1].added_ms),
    )


def _deduplication_window(topic: TopicRecord, cluster_version: int) -> Window:
    """Return the deduplication window for message ids of `topic`, which may predate that setting."""
    return Window(
        topic.settings.message_id_window_count or DEFAULT_WINDOW.count,
        topic.settings.message_id_window_ms or DEFAULT_WINDOW.age_ms,
        counts_only_generated=cluster_version >= WHOLE_WINDOWS,
    )


class ReplayProgress:
    """Tracks how far this node has replayed the metadata log since it started.

    A node is *current* when it has applied an entry of its present term, everything that its own log held at startup,
    and everything that its first leader reported as committed. Create this object before the replicas run.

    An entry of the present term comes after everything that was ever committed before that term. But the previous
    process of this node may have known more entries of the same term, and acted upon them. Those entries are in the
    local log, because any effect of an entry is written after the entry itself. If another leader has truncated the end
    of that log, none of the truncated entries was committed, and the log has an entry of a later term instead.
    """

    def __init__(self, replicas: ReplicaManager) -> None:
        self._replicas = replicas
        group = replicas.group(CONTROLLER_GROUP)
        self._last_index_at_start = LogIndex(0) if group is None else group.node.last_index
        self._commit_at_start: LogIndex | None = None
        """The commit index when a leader first sent a message to this process, or when this process first led."""
        self._commit_before_restart = LogIndex(0) if group is None else group.node.commit_index
        """The commit index that this node knew when the previous process ended."""
        self._has_replayed_log = False
        self._was_current = False
        self._last_term_at_start = None if group is None else group.node.term_at(group.node.last_index)

    def is_current(self) -> bool:
        replica = self._replicas.group(CONTROLLER_GROUP)
        if replica is None:
            return False
        if self._commit_at_start is None:
            self._commit_at_start = (
                replica.node.commit_index if replica.can_serve() else replica.node.leader_commit_seen
            )
        applied = replica.machine.applied_index
        term = replica.node.term_at(applied)
        is_current = (
            self._commit_at_start is not None
            and applied >= self._commit_at_start
            and term == replica.node.term
            and (applied >= self._last_index_at_start or term != self._last_term_at_start)
        )
        self._was_current = self._was_current or is_current
        return is_current

    def has_replayed_log(self) -> bool:
        """Return whether this node has applied every metadata entry that it knew to be committed before its last
        restart.
        """
        if not self._has_replayed_log:
            replica = self._replicas.group(CONTROLLER_GROUP)
            self._has_replayed_log = replica is None or replica.machine.applied_index >= self._commit_before_restart
        return self._has_replayed_log

    def was_current(self) -> bool:
        """Return whether the local metadata has been up to date at least once since the process started.

        It then has everything that was committed before the start.
        """
        return self._was_current or self.is_current()


_log = structlog.get_logger(__name__)

CREATED_AT_ONCE = 200
"""At most this many replicas are created without a pause. Each takes a fraction of a millisecond, so a topic with
thousands of partitions would otherwise block all nodes for seconds at the same time."""
SLICE_S = 0.02
"""Creating replicas pauses after this time at the latest, so that no heartbeat is delayed for longer."""
PAUSE_MAX_S = 0.2


class Reconciler:
    """Makes the replicas on this node match the metadata.

    It acts only on a *current* image (``ReplayProgress``), because an older one shows topics that are long deleted, or
    lacks topics that exist by now. A group that a current image does not list has been deleted. A group that first
    appears in a current image is new, so even a disk that once lost writes cannot have lost any state of *that* group.
    """

    def __init__(self, replicas: ReplicaManager, maintenance: LogMaintenance, is_current: Callable[[], bool]) -> None:
        self._replicas = replicas
        self._maintenance = maintenance
        self._is_metadata_current = is_current
        self._reconciled_image: MetadataImage | None = None
        self._newest_image: MetadataImage | None = None
        self._replicas_to_create: dict[GroupId, tuple[TopicRecord, PartitionRecord]] = {}
        """The partitions in `_newest_image` whose local replicas are still to be created, in order."""
        self._batch_timer: asyncio.TimerHandle | None = None
        """The timer that creates the next batch of replicas."""
        self._first_new_group: GroupId | None = None
        """Groups from this number on were created after this process had a current image."""

    def reconcile(self, image: MetadataImage) -> None:
        """Create and remove local replicas to match the metadata `image`.

        This is idempotent, and must be called whenever the metadata group has made progress on this node.
        """
        if image is self._reconciled_image or not self._is_metadata_current():
            return
        if image is not self._newest_image:
            before = self._newest_image
            self._newest_image = image
            self._reconcile_groups(image, self._changed_groups(before, image))
        pause_s = self._create_replica_batch(image)
        if not self._replicas_to_create:
            self._reconciled_image = image
        elif self._batch_timer is None:
            self._batch_timer = asyncio.get_running_loop().call_later(pause_s, self._resume_creating)

    def _changed_groups(self, before: MetadataImage | None, image: MetadataImage) -> list[GroupId]:
        """Return the Raft groups whose metadata may differ between the versions `before` and `image`.

        Occasionally this is every group that this node has heard of, since it may have received a leader notice for a
        group that was already deleted.
        """
        names = None if before is None else tracked_changed_keys(before.topics, image.topics)
        replicas = self._replicas
        if before is None or names is None or before.cluster_version != image.cluster_version:
            local_groups = (*replicas.groups, *replicas.leaders, *replicas.tombstones.groups, *self._replicas_to_create)
            return sorted({*image.groups, *local_groups} - {CONTROLLER_GROUP})
        changed = [_changed_partitions(before.topics.get(name), image.topics.get(name)) for name in names]
        new = map(GroupId, range(before.next_group_id, image.next_group_id))
        return sorted({*new, *(partition.group for partitions in changed for partition in partitions)})

    def _reconcile_groups(self, image: MetadataImage, group_ids: Iterable[GroupId]) -> None:
        """Reconcile the local replicas of these Raft groups with the metadata: queue missing ones for creation, remove
        deleted ones, and apply topic settings to the others.
        """
        if self._first_new_group is None:
            self._first_new_group = image.next_group_id
        replicas = self._replicas
        deleted = list[GroupId]()
        for group_id in group_ids:
            topic_and_partition = image.partition(group_id)
            runs = replicas.group(group_id) is not None
            if topic_and_partition is not None and replicas.me in (
                *topic_and_partition[1].replicas,
                *topic_and_partition[1].replicas_after,
            ):
                topic = topic_and_partition[0]
                compacts = compaction(topic)
                window = _deduplication_window(topic, image.cluster_version)
                self._maintenance.apply_to(group_id, retention(topic), window, compacts)
                if not runs:
                    self._replicas_to_create[group_id] = topic_and_partition
                continue
            self._replicas_to_create.pop(group_id, None)
            self._maintenance.clear_settings(group_id)
            if _should_delete_replica(group_id, image):
                if runs:
                    _log.info("removing replica", group=group_id)
                    replicas.drop(group_id, lives_on=topic_and_partition is not None)
                if topic_and_partition is None:
                    deleted.append(group_id)
        replicas.forget(deleted)

    def _create_replica_batch(self, image: MetadataImage) -> float:
        """Create pending replicas for one short time slice, and return how many seconds to pause before the next.

        The pause is as long as the slice took, and longer if the node is already late with other work.
        """
        now = asyncio.get_running_loop().time
        began = now()
        created = list[GroupId]()
        while self._replicas_to_create and len(created) < CREATED_AT_ONCE and now() - began < SLICE_S:
            topic, partition = self._replicas_to_create.pop(next(iter(self._replicas_to_create)))
            self._create_replica(image, topic, partition)
            created.append(partition.group)
        if created:
            _log.info("created replicas", count=len(created), first=created[0], last=created[-1])
        return max(now() - began, min(self._replicas.heartbeats.lateness / 1000, PAUSE_MAX_S))

    def _resume_creating(self) -> None:
        """Resume creating replicas after a pause, using the newest metadata."""
        self._batch_timer = None
        if self._newest_image is not None:
            self.reconcile(self._newest_image)

    def _create_replica(self, image: MetadataImage, topic: TopicRecord, partition: PartitionRecord) -> None:
        """Create the local replica of a partition.

        Assignments name both a node and a store, so the replica is always meant for this node's current disk.

        Only the replicas that a group begins with are given its first configuration. A replica that is added later has
        no configuration until the leader sends it the log.
        """
        me = self._replicas.me
        assert self._first_new_group is not None
        is_first = partition.moves == 0 and me in partition.replicas
        first_leader = self._first_leader(image, partition)
        self._replicas.create(
            partition.group,
            Membership(frozenset(partition.replicas if is_first else ())),
            eager=is_first and first_leader == me,
            is_new=partition.group >= self._first_new_group,
            kind=topic.kind,
        )
        if is_first and first_leader != me:
            self._replicas.elections.defer_to_preferred(partition.group, first_leader)

    def _first_leader(self, image: MetadataImage, partition: PartitionRecord) -> ReplicaId:
        """Return the replica that campaigns at once in a new partition: the preferred leader, or the next replica if
        that node is down. This only saves an election timeout, so it is safe for nodes to disagree."""

        def is_up(replica: ReplicaId) -> bool:
            node = image.nodes.get(replica.node)
            return node is not None and not node.fenced and not self._replicas.heartbeats.is_dead(replica)

        return next(filter(is_up, partition.replicas), partition.replicas[0])


def _changed_partitions(old: TopicRecord | None, new: TopicRecord | None) -> Iterable[PartitionRecord]:
    """Return the partitions that a change of their topic may concern. A replica move concerns only its own."""
    if old is None or new is None or old.topic_id != new.topic_id:
        return [partition for topic in (old, new) if topic for partition in topic.partitions]
    if old.settings is not new.settings or old.policy is not new.policy or len(old.partitions) != len(new.partitions):
        return new.partitions
    return compress(new.partitions, map(is_not, old.partitions, new.partitions, strict=False))


def _should_delete_replica(group_id: GroupId, image: MetadataImage) -> bool:
    """Return whether to delete the local replica of a Raft group that the metadata does not assign to this node.

    If `image` has not allocated the group's number yet, the group did not come from this node's metadata. It is then
    kept, because keeping too much is safer.
    """
    return group_id != CONTROLLER_GROUP and group_id < image.next_group_id
