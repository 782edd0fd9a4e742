"""Orders snapshots for the replicas of a node, and writes the parts that arrive."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, NodeId
from raftmq.core.records.log_entry import CorruptEntry
from raftmq.core.records.state_machine import StateMachine
from raftmq.node.io_interfaces import (
    DiskSpaceLevel,
    SnapshotEntries,
    SnapshotHead,
    SnapshotPart,
)
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.replica import Replica, ReplicaHost
from raftmq.node.replica.snapshots.install import IncomingSnapshot


@frozen
class SnapshotFetch:
    """A request to fetch a snapshot for a local replica from `node`. A `from_index` of 0 requests everything."""

    group: GroupId
    node: NodeId
    from_index: LogIndex


class SnapshotInstaller:
    """Tracks and installs the snapshots that this node is receiving.

    ``ReplicaEvents.snapshot_ordered`` says what to fetch. The fetching task passes the parts to ``accept_part``, and
    calls ``on_transfer_ended`` when no more will come, for whatever reason. The leader repeats its request for as long
    as necessary, and the next fetch resumes where this one stopped.
    """

    def __init__(self, owner: ReplicaHost, heartbeats: NodeHeartbeats, fetch: Callable[[SnapshotFetch], None]) -> None:
        self._owner = owner
        self._heartbeats = heartbeats
        self._fetch = fetch
        self._snapshots: dict[GroupId, IncomingSnapshot[StateMachine]] = {}
        self._groups_being_fetched: set[GroupId] = set()

    def request_fetch(self, replica: Replica) -> None:
        """Start fetching a snapshot because the replica's leader has requested it. Nothing is fetched if the disk is
        full; the leader repeats its request later."""
        leader = replica.node.leader
        if leader is None or replica.id in self._groups_being_fetched or not self._has_room(replica.id):
            return
        self._groups_being_fetched.add(replica.id)
        incoming = self._snapshots.get(replica.id)
        from_index = LogIndex(0) if incoming is None else incoming.next_index
        self._fetch(SnapshotFetch(replica.id, leader.node, from_index))

    def accept_part(self, group_id: GroupId, part: SnapshotPart, written: Callable[[], None]) -> bool:
        """Verify and write one received part of a snapshot. Return True if the snapshot is complete or no longer
        needed.

        On False, ``written`` is called once the part is written; wait for that before passing the next, or the
        end again. Raises CorruptEntry if the part is invalid, and then discards the whole snapshot.
        """
        replica = self._owner.group(group_id)
        if replica is None or not replica.status.is_running:
            return True
        if isinstance(part, SnapshotHead) and not replica.node.wants_snapshot(part.meta):
            return True  # it has caught up, or the source is behind
        incoming = self._snapshots.get(group_id)
        if (
            isinstance(part, SnapshotHead)
            and incoming
            and not incoming.is_resumed_by(part)
            and part.first_index > part.raft_start
        ):
            self._discard(replica)
            return True  # this source cannot resume the snapshot: the next fetch restarts it
        if isinstance(part, SnapshotEntries) and not self._has_room(group_id):
            return True  # the next fetch resumes here; the final parts are accepted, as they free space
        try:
            snapshot = self._incoming_snapshot_for(replica, part)
            ops = snapshot.accept_part(part)
        except CorruptEntry:
            self._discard(replica)
            raise
        if not snapshot.is_whole:
            self._owner.write(ops, written)
            return False
        assert not ops, "the end brings nothing to be written before the switch"
        del self._snapshots[group_id]
        replica.install(snapshot)
        self._owner.touch(group_id)
        return True

    def on_transfer_ended(self, group_id: GroupId) -> None:
        """Record that the snapshot transfer for a Raft group has ended, so that another one may start."""
        self._groups_being_fetched.discard(group_id)

    def _has_room(self, group_id: GroupId) -> bool:
        """Whether the disk has space for a snapshot of the Raft group. A full disk still accepts the metadata: it is
        small, and it may tell the node to delete topics.
        """
        return group_id == CONTROLLER_GROUP or self._heartbeats.disk is not DiskSpaceLevel.FULL

    def sweep(self) -> None:
        """Drop snapshots that are no longer fetched because their replica has caught up by appends."""
        for group_id in sorted(self._snapshots.keys() - self._groups_being_fetched):
            group = self._owner.group(group_id)
            if group is not None and not group.node.wants_snapshot(self._snapshots[group_id].meta):
                self._discard(group)

    def on_replica_dropped(self, group_id: GroupId) -> None:
        """Forget the snapshot of a replica that was removed with all its data."""
        self._snapshots.pop(group_id, None)

    def _discard(self, replica: Replica) -> None:
        if self._snapshots.pop(replica.id, None) is not None:
            self._owner.write(replica.set_installing_generation(None))

    def _incoming_snapshot_for(self, replica: Replica, part: SnapshotPart) -> IncomingSnapshot[StateMachine]:
        incoming = self._snapshots.get(replica.id)
        if isinstance(part, SnapshotHead):
            if incoming is not None and incoming.is_resumed_by(part):
                return incoming
            self._discard(replica)
            create_machine = partial(self._owner.create_machine, replica.id, replica.row.kind)
            incoming = self._snapshots[replica.id] = IncomingSnapshot(
                self._owner.new_generation(), part, create_machine
            )
            self._owner.write(replica.set_installing_generation(incoming.generation))
        if incoming is None:
            raise CorruptEntry("the first part of a snapshot must be its header")
        return incoming
