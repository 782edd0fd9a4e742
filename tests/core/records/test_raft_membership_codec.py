"""The encoding of Raft memberships."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.common.ids import NodeId, ReplicaId, StoreId
from raftmq.core.raft.types import Membership
from raftmq.core.records.log_entry import CorruptEntry
from raftmq.core.records.raft_membership_codec import decode_membership, encode_membership, membership_from_proto
from raftmq.internal.v1 import peer_pb2


def replica(node: int, store: int = 1) -> ReplicaId:
    return ReplicaId(NodeId(node), StoreId(store))


replicas = st.builds(replica, st.integers(1, 2**31 - 1), st.integers(1, 2**63 - 1))


@st.composite
def memberships(draw: st.DrawFn) -> Membership:
    members = draw(st.lists(replicas, min_size=1, max_size=12, unique=True))
    voters = draw(st.integers(1, len(members)))
    outgoing = draw(st.sets(st.sampled_from(members[:voters])))
    return Membership(frozenset(members[:voters]), frozenset(outgoing), frozenset(members[voters:]))


@given(memberships())
def test_membership_encoding_round_trips(membership: Membership) -> None:
    assert decode_membership(encode_membership(membership)) == membership


def test_membership_encoding_is_sorted_and_unchanged() -> None:
    membership = Membership(
        frozenset({replica(2, 5), replica(1, 9), replica(2, 4)}), frozenset({replica(1, 9)}), frozenset({replica(3)})
    )
    assert encode_membership(membership).hex() == "0a04080110090a04080210040a04080210051204080110091a0408031001"


def member(node: int, store: int) -> peer_pb2.ReplicaId:
    return peer_pb2.ReplicaId(node=node, store=store)


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (peer_pb2.Membership(), "at least one voter"),
        (peer_pb2.Membership(learners=[member(1, 1)]), "at least one voter"),
        (peer_pb2.Membership(voters=[member(0, 1)]), "is not a valid replica id"),
        (peer_pb2.Membership(voters=[member(1, 0)]), "is not a valid replica id"),
        (peer_pb2.Membership(voters=[member(2**31, 1)]), "is not a valid replica id"),
        (peer_pb2.Membership(voters=[member(1, 2**63)]), "is not a valid replica id"),
        (peer_pb2.Membership(voters=[member(1, 1), member(1, 1)]), "twice in voters"),
        (peer_pb2.Membership(voters=[member(1, 1)], learners=[member(1, 1)]), "a learner and a voter"),
        (peer_pb2.Membership(voters=[member(1, 1)], outgoing=[member(2, 1)], learners=[member(2, 1)]), "a learner"),
    ],
)
def test_decoding_an_invalid_membership_fails(message: peer_pb2.Membership, reason: str) -> None:
    with pytest.raises(CorruptEntry, match=reason):
        membership_from_proto(message)
    with pytest.raises(CorruptEntry, match=reason):
        decode_membership(message.SerializeToString())


@pytest.mark.parametrize("tail", [b"\x9a\x06\x01x", b"\xff"])
def test_membership_with_unknown_fields_or_trailing_bytes_is_corrupt(tail: bytes) -> None:
    body = encode_membership(Membership(frozenset({replica(1)})))
    with pytest.raises(CorruptEntry):
        decode_membership(body + tail)
