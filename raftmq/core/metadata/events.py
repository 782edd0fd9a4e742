"""The events in the cluster metadata log. The format of each event version must never change.

An event contains the complete result of a decision, with all ids already chosen. So its replay cannot fail, and has the
same result on every node. A COMMAND entry of the controller's group holds the events of one decision, in order; nodes
apply all of them or none.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import field, replace
from enum import IntEnum
from typing import Any, get_args

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import BootCount, GroupId, LogIndex, NodeId, PartitionId, ProducerId, ReplicaId
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.common.settings_schema import Schema
from raftmq.core.metadata.acl_enforcement import AclEnforcementSet
from raftmq.core.metadata.acls import RulesSet
from raftmq.core.metadata.applied_definitions import DefinitionsApplied
from raftmq.core.metadata.applied_policy import PolicyApplied
from raftmq.core.metadata.exchanges import ExchangeDeclared, ExchangeEvent
from raftmq.core.metadata.policies import PolicyEvent
from raftmq.core.metadata.queue_groups import QueueGroupEvent, QueueGroupOverridden, QueueGroupSet
from raftmq.core.metadata.quota import QuotaEvent
from raftmq.core.metadata.share_groups import ShareGroupSet
from raftmq.core.metadata.users import UserEvent
from raftmq.core.metadata.virtual_hosts import VirtualHostEvent
from raftmq.core.records.state_machine import PoisonEntry, TopicKind, parse_strictly
from raftmq.internal.v1 import storage_pb2
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS, TopicSettings

VERSION = 1
"""Newest version of events that this code can replay."""


@frozen
class NodeRegistered:
    """A node started, for the first time or again, with these addresses. A fenced node stays fenced."""

    id: ReplicaId
    boot_count: BootCount
    host: str
    """The host to which clients connect, on `client_port` and `http_port`."""
    client_port: int
    peer_host: str
    """The host to which other nodes connect, on `peer_port`."""
    peer_port: int
    http_port: int
    rack: str
    """The node's rack, or "" if it has none."""
    max_cluster_version: int
    """Highest version of commands and events that the node understands."""
    parent: NodeId = field(default=NodeId(0), kw_only=True)
    """For an additional process of a host, the host's main process. Otherwise 0."""

    @property
    def host_id(self) -> NodeId:
        """The id that identifies this node's host. A host can run several node processes, and takes the node id of its
        main process.
        """
        return self.parent or self.id.node


@frozen
class NodeFenced:
    """The node's session expired: no leadership is moved to it, and it gets new replicas only if too few other nodes
    are up."""

    node: NodeId


@frozen
class NodeUnfenced:
    node: NodeId


@frozen
class PartitionAssigned:
    """A new partition. `replicas` are in order of preference: the first is the preferred leader."""

    group: GroupId
    partition: PartitionId
    replicas: tuple[ReplicaId, ...]


@frozen
class TopicCreated:
    topic_id: int
    name: str
    replication_factor: int
    partitions: tuple[PartitionAssigned, ...]
    settings: TopicSettings
    kind: TopicKind = TopicKind.RECORDS


@frozen
class TopicAltered:
    """The topic's settings were altered. Its version rises by one."""

    topic_id: int
    settings: TopicSettings


@frozen
class PartitionsAdded:
    """Partitions were added to a topic, numbered after the existing ones. The topic's version rises by one."""

    topic_id: int
    partitions: tuple[PartitionAssigned, ...]
    wall_ms: int


@frozen
class MirrorSourceSet:
    """A new topic became a read-only mirror of the remote topic `source`. If `source` is empty, a mirror was promoted
    to a writable topic instead. The topic's version rises by one.
    """

    topic_id: int
    source: str


@frozen
class TopicPromoted:
    """A mirror became a writable topic, and remembers its source. The topic's version rises by one."""

    topic_id: int
    end_offsets: tuple[int, ...]
    """The offset up to which each partition had been copied."""


@frozen
class TopicDemoted:
    """A topic became a read-only mirror of `source`, and keeps its records. Its version rises by one."""

    topic_id: int
    source: str
    epoch: int


@frozen
class TopicDeleted:
    topic_id: int


@frozen
class ProducerIdsAllocated:
    """A block of `count` producer ids, starting at `first`, was reserved for `node` to hand out to producers."""

    node: NodeId
    first: ProducerId
    count: int


@frozen
class ClusterVersionRaised:
    """The cluster version was raised to `version`: every node supports it, and leaders may use its features."""

    version: int


@frozen
class AssignmentChanged:
    """A partition has a new list of replicas, in order of leader preference. This ends its replica move."""

    group: GroupId
    replicas: tuple[ReplicaId, ...]


class OperationKind(IntEnum):
    """The kinds of long-running cluster operations. The numbers are on disk: never change or reuse one."""

    ADD_NODE = 1
    """A node that is not in cluster.yml joins the cluster, or a drained node is taken back into use."""
    DRAIN_NODE = 2
    """Every replica on the node moves to another node, and so does the node's vote in the controller's group."""
    REMOVE_NODE = 3
    """A node without replicas leaves the cluster permanently."""
    MOVE_REPLICA = 4
    """A replica of a partition moves from one node to another."""
    REPAIR_NODE = 5
    """A node's new disk replaces its lost disk in every group."""
    BALANCE = 6
    """Replicas move until all nodes have their share. See ``stored_kind``."""
    CHANGE_REPLICATION_FACTOR = 7
    """Each partition of a topic gains or loses replicas until it has the operation's `replication_factor`."""

    @property
    def stored_kind(self) -> OperationKind:
        """The kind of cluster operation to store in the log and report in the API. For compatibility with older
        releases, a rebalance is encoded as adding node 0.

        Node 0 does not exist, and this encoding lets releases without balancing read the event. If such a release leads
        the controller, it finishes the moves in progress and begins no others, and the balance can be cancelled.
        """
        return OperationKind.ADD_NODE if self is OperationKind.BALANCE else self


@frozen
class OperationStarted:
    """A long-running cluster operation started, such as draining, removing or repairing a node.

    Replaying this event applies the operation's immediate effects: a node to drain gets no new replicas, a node to
    remove leaves the image, and a node to repair has its new disk in the image.
    """

    operation: int
    """The operation's id. Ids count from 1 and are never reused."""
    kind: OperationKind
    node: NodeId
    """The node that is added, drained, removed or repaired. For MOVE_REPLICA: the node that the replica leaves. For
    BALANCE: 0."""
    replica: ReplicaId | None
    """The disk that is added or removed, or that replaces a lost disk."""
    group: GroupId
    """The partition's group for MOVE_REPLICA, that of the topic's first partition for CHANGE_REPLICATION_FACTOR, and
    otherwise 0."""
    to_node: NodeId
    """The node that gets the replica for MOVE_REPLICA, and otherwise 0."""
    peer_host: str
    """With `peer_port`, the peer address of a node that is added or removed. Otherwise empty."""
    peer_port: int
    moves: int
    """How many replicas had to be moved when the operation began."""
    wall_ms: int
    replication_factor: int = field(default=0, kw_only=True)
    """The new replication factor of the topic of `group`, or 0 if it stays."""


@frozen
class MoveBegun:
    """A replica move began: `target` will replace `source` in a partition, which has at most one move at a time."""

    operation: int
    group: GroupId
    source: ReplicaId | None
    target: ReplicaId | None
    replicas: tuple[ReplicaId, ...] = ()
    """All replicas after a move that does more than replace one. It then has no `source` or `target`."""


@frozen
class MoveAbandoned:
    """A replica move was rolled back, so the new replica is not a member of the partition's Raft group."""

    group: GroupId


@frozen
class OperationCancelled:
    """A cluster operation was cancelled, either by a user or because a disk that it needs was declared lost."""

    operation: int


@frozen
class OperationEnded:
    operation: int
    is_cancelled: bool
    reason: str
    wall_ms: int


Event = (
    NodeRegistered
    | NodeFenced
    | NodeUnfenced
    | TopicCreated
    | TopicAltered
    | PartitionsAdded
    | MirrorSourceSet
    | TopicPromoted
    | TopicDemoted
    | TopicDeleted
    | ProducerIdsAllocated
    | ClusterVersionRaised
    | AssignmentChanged
    | OperationStarted
    | MoveBegun
    | MoveAbandoned
    | OperationCancelled
    | OperationEnded
    | QueueGroupEvent
    | ExchangeEvent
    | PolicyEvent
    | PolicyApplied
    | QuotaEvent
    | UserEvent
    | RulesSet
    | AclEnforcementSet
    | DefinitionsApplied
    | ShareGroupSet
    | VirtualHostEvent
)


def encode(events: Sequence[Event]) -> bytes:
    """Encode events as the body of a log entry of version `VERSION`."""
    return storage_pb2.MetadataRecord(events=[_to_proto(event) for event in events]).SerializeToString()


def encode_truncation(raft_start: LogIndex) -> bytes:
    """Encode the command that deletes the metadata log entries before the index `raft_start`. It carries no events."""
    return storage_pb2.MetadataRecord(raft_start=raft_start).SerializeToString()


def decode(body: bytes, version: int) -> list[Event]:
    """Decode the events in an entry's body. Raises PoisonEntry if this version does not understand all of them."""
    return decode_command(body, version)[0]


def decode_command(body: bytes, version: int) -> tuple[list[Event], LogIndex]:
    """Decode a metadata log entry into its events and the index before which it truncates the log (0 if it does not).
    Raises PoisonEntry if this release does not understand the entry.
    """
    if version != VERSION:
        raise PoisonEntry(
            f"the metadata events have version {version}, but this node supports {VERSION} and must be upgraded"
        )
    try:
        message = parse_strictly(storage_pb2.MetadataRecord, body)
    except ValueError as error:
        raise PoisonEntry(f"the metadata events cannot be read: {error}") from None
    return [_from_proto(event) for event in message.events], LogIndex(message.raft_start)


_CLASSES: dict[str, type[Event]] = {
    re.sub(r"(?<=.)(?=[A-Z])", "_", cls.__name__).lower(): cls for cls in get_args(Event)
}
"""The event classes, keyed by their fields in ``MetadataEvent``, such as `topic_created` for TopicCreated. An event has
the fields of its message, except that the message has a field for each setting in `settings`.
"""
_FIELDS = {cls: name for name, cls in _CLASSES.items()}
_SETTINGS: dict[type[Event], tuple[Schema[Any], str]] = {
    TopicCreated: (TOPIC_SETTINGS, "a topic"),
    TopicAltered: (TOPIC_SETTINGS, "a topic"),
    QueueGroupSet: (QUEUE_GROUP_SETTINGS, "a queue group"),
    QueueGroupOverridden: (QUEUE_GROUP_SETTINGS, "a queue group"),
}
_KINDS: dict[type[Event], str] = {
    TopicCreated: "a topic",
    OperationStarted: "an operation",
    ExchangeDeclared: "an exchange",
}


def _to_proto(event: Event) -> storage_pb2.MetadataEvent:
    if isinstance(event, OperationStarted):
        event = replace(event, kind=event.kind.stored_kind)
    name = _FIELDS[type(event)]
    fields = to_fields(event)
    fields.pop("settings", None)
    message = storage_pb2.MetadataEvent(**{name: fields})
    if isinstance(event, TopicCreated | TopicAltered | QueueGroupSet | QueueGroupOverridden):
        _SETTINGS[type(event)][0].to_log(event.settings, getattr(message, name))
    return message


def _from_proto(event: storage_pb2.MetadataEvent) -> Event:
    name = event.WhichOneof("event")
    if name is None:
        raise PoisonEntry("an event in the metadata log has no content")
    cls = _CLASSES[name]
    message = getattr(event, name)
    others = {}
    if cls in _SETTINGS:
        schema, owner = _SETTINGS[cls]
        try:
            others["settings"] = schema.from_log(message)
        except ValueError as error:
            raise PoisonEntry(f"{owner} has a setting that this release does not support: {error}") from None
    try:
        read = from_message(cls, message, **others)
    except ValueError as error:
        if cls in _KINDS:
            raise PoisonEntry(f"{_KINDS[cls]} has kind {message.kind}, which this release does not support") from None
        raise PoisonEntry(f"an ACL rule has a value that this release does not support: {error}") from None
    if isinstance(read, OperationStarted) and (read.kind, read.node) == (OperationKind.ADD_NODE, 0):
        return replace(read, kind=OperationKind.BALANCE)
    return read
