"""Defines a distinct integer type for each kind of id, log position and time that raftmq uses.

Two kinds of position must never be confused. A *log index* is the position of an entry in a group's Raft log. It starts
at 1, and a leader's no-op entry has one. An *offset* is the position of a record in a partition. It starts at 0, and
only records have one. The type checker keeps them apart.
"""

from typing import NamedTuple, NewType

NodeId = NewType("NodeId", int)
"""Operator-chosen number of a node in ``cluster.yml``: 1 to 2**31 - 1."""

StoreId = NewType("StoreId", int)
"""A random 63-bit number that identifies a data directory. A node with an empty or replaced disk has a new one."""

BootCount = NewType("BootCount", int)
"""How often a node has started on its data directory, from 1."""

GroupId = NewType("GroupId", int)
"""A Raft group: 0 is the controller, partitions count from 1. Never reused."""

Generation = NewType("Generation", int)
"""The node-local number of a replica's storage. It changes whenever the replica is created, re-added or installed."""

Term = NewType("Term", int)
"""Raft term; clients know the same number as ``leader_epoch``."""

LogIndex = NewType("LogIndex", int)
"""Position of an entry in a group's Raft log, from 1. 0 means "before the first entry"."""

Offset = NewType("Offset", int)
"""Position of a record in a partition, from 0."""

PartitionId = NewType("PartitionId", int)
"""Number of a partition within its topic, from 0."""

ProducerId = NewType("ProducerId", int)
"""Idempotent producer, from 1. 0 means "not idempotent"."""

QueueId = NewType("QueueId", int)
"""A queue group, from 1. Never reused."""

LeaseId = NewType("LeaseId", int)
"""The id of a lease within one queue group and partition. Ids start at 1, increase, and are never reused."""

Tick = NewType("Tick", int)
"""Monotonic milliseconds that the caller passes in. The deterministic core knows no other time."""

WallMs = NewType("WallMs", int)
"""Milliseconds since the Unix epoch."""

CONTROLLER_GROUP = GroupId(0)
CONTROLLER_TOPIC = "(controller)"
"""The placeholder topic name for the controller's group. No real topic can have this name."""


class ReplicaId(NamedTuple):
    """Identifies a Raft voter or learner by its node id and the id of the disk that the node had when it joined the
    Raft group.

    Raft configurations hold these pairs. A node that returns with another disk is therefore a different replica, and
    its votes do not count until it is added again.
    """

    node: NodeId
    store: StoreId

    def __str__(self) -> str:
        return f"n{self.node}/{self.store:x}"
