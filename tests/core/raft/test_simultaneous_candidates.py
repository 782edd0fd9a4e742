"""Voters that ask for pre-votes at the same time."""

from __future__ import annotations

import pytest

from raftmq.core.raft.messages import RequestVote
from tests.core.raft.harness import Cluster


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_simultaneous_candidates_elect_a_leader_in_the_first_term(size):
    cluster = Cluster(size)
    for node in cluster:
        node.campaign(cluster.now)
    cluster.settle()
    cluster.deliver(lambda message: isinstance(message, RequestVote))  # before any answer
    cluster.exchange()
    assert (cluster.leader, {node.term for node in cluster}) == (1, {1})


def test_another_leader_is_elected_if_the_winner_of_a_pre_vote_tie_is_partitioned_away():
    cluster = Cluster(3)
    for number in (1, 2, 3):
        cluster[number].campaign(cluster.now)
    cluster.settle()
    cluster.deliver(lambda message: isinstance(message, RequestVote))
    cluster.run(5_000, cut=[1])
    assert cluster.leader in (2, 3)
