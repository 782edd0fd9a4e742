"""The encoding of Raft configurations, which are the body of MEMBERSHIP entries (``raftmq.internal.v1.Membership``). It
must never change.

Members are written in order of (node, store), so that equal configurations have equal bytes.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftmq.common.ids import NodeId, ReplicaId, StoreId
from raftmq.core.raft.types import Membership
from raftmq.core.records.log_entry import CorruptEntry
from raftmq.core.records.state_machine import parse_strictly
from raftmq.internal.v1 import peer_pb2

VERSION = 1
"""Version of the body in a MEMBERSHIP entry's header."""

_NODE_ID_MAX = 2**31 - 1
_STORE_ID_MAX = 2**63 - 1


def membership_to_proto(membership: Membership) -> peer_pb2.Membership:
    """Convert `membership` to the protobuf message that snapshots and persisted Raft state embed."""
    return peer_pb2.Membership(
        voters=_members_to_proto(membership.voters),
        outgoing=_members_to_proto(membership.outgoing),
        learners=_members_to_proto(membership.learners),
    )


def membership_from_proto(message: peer_pb2.Membership) -> Membership:
    """Convert `message` to a configuration. Raises CorruptEntry if it is invalid."""
    voters = _members_from_proto(message.voters, "voters")
    outgoing = _members_from_proto(message.outgoing, "outgoing")
    learners = _members_from_proto(message.learners, "learners")
    if not voters:
        raise CorruptEntry("a Raft configuration must have at least one voter")
    both = learners & (voters | outgoing)
    if both:
        raise CorruptEntry(f"replica {min(both)} is listed as both a learner and a voter")
    return Membership(voters, outgoing, learners)


def encode_membership(membership: Membership) -> bytes:
    """Encode the body of a MEMBERSHIP entry. Equal configurations give equal bytes."""
    return membership_to_proto(membership).SerializeToString(deterministic=True)


def decode_membership(body: bytes) -> Membership:
    """Decode the configuration in a MEMBERSHIP entry's body.

    Raises CorruptEntry if it is invalid, or has parts that this version does not know: a configuration that is only
    half understood would count the wrong majority.
    """
    try:
        message = parse_strictly(peer_pb2.Membership, body)
    except ValueError as error:
        raise CorruptEntry(str(error)) from None
    return membership_from_proto(message)


def _members_to_proto(members: frozenset[ReplicaId]) -> list[peer_pb2.ReplicaId]:
    return [peer_pb2.ReplicaId(node=member.node, store=member.store) for member in sorted(members)]


def _members_from_proto(messages: Iterable[peer_pb2.ReplicaId], where: str) -> frozenset[ReplicaId]:
    members: set[ReplicaId] = set()
    for message in messages:
        member = ReplicaId(NodeId(message.node), StoreId(message.store))
        if not 1 <= member.node <= _NODE_ID_MAX or not 1 <= member.store <= _STORE_ID_MAX:
            raise CorruptEntry(f"{member} in {where} is not a valid replica id")
        if member in members:
            raise CorruptEntry(f"replica {member} is listed twice in {where}")
        members.add(member)
    return frozenset(members)
