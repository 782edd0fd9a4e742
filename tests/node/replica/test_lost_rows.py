"""A disk that lost writes may have lost a replica's row, including its vote."""

from raftmq.common.ids import Generation, GroupId, NodeId, ReplicaId, StoreId, Term
from raftmq.core.raft.types import Membership
from raftmq.node.io_interfaces import LostWritesRecord
from raftmq.node.replica.stored_metadata import fresh_row

FIRST = Membership(frozenset(ReplicaId(NodeId(n), StoreId(n)) for n in (1, 2, 3)))


def test_replica_recreated_on_a_disk_that_lost_writes_is_non_voting_and_starts_in_a_high_term() -> None:
    row = fresh_row(GroupId(4), Generation(9), FIRST, LostWritesRecord(GroupId(4), Term(17)))
    assert row.suspect
    assert row.hard_state.term == 17
    assert row.hard_state.vote is None


def test_new_replica_may_vote_if_its_disk_lost_no_writes_or_its_group_was_created_after_the_loss() -> None:
    for lost in (None, LostWritesRecord(GroupId(3), Term(17))):
        row = fresh_row(GroupId(4), Generation(9), FIRST, lost)
        assert not row.suspect
        assert row.hard_state.term == 0
