"""Voters that ask for pre-votes at the same time."""

from __future__ import annotations

import pytest

from raftmq.core.raft.messages import RequestVote
from tests.core.raft.harness import Cluster


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_of_voters_that_all_ask_at_once_one_is_elected_in_the_first_term(size):
    cluster = Cluster(size)
    for node in cluster:
        node.campaign(cluster.now)
    cluster.settle()
    cluster.deliver(lambda message: isinstance(message, RequestVote))  # before any answer
    cluster.exchange()
    assert (cluster.leader, {node.term for node in cluster}) == (1, {1})


def test_who_has_stood_back_for_a_rival_that_hears_nothing_is_elected_later():
    cluster = Cluster(3)
    for number in (1, 2, 3):
        cluster[number].campaign(cluster.now)
    cluster.settle()
    cluster.deliver(lambda message: isinstance(message, RequestVote))
    cluster.run(5_000, cut=[1])
    assert cluster.leader in (2, 3)
