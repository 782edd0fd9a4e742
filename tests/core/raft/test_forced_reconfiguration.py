"""Forced reconfiguration after the loss of a majority keeps every surviving committed entry, and only one log
continues."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from raftmq.common.ids import Term
from raftmq.core.raft.errors import MembershipRefused
from raftmq.core.raft.forced_reconfiguration import ERA, next_era, recovery_era
from raftmq.core.raft.types import Role

from .harness import ELECTION, Cluster, members, replica

LOST = (3, 4, 5)


def two_of_five() -> Cluster:
    """Return a cluster in which replica 1 has all committed entries and one more. Replica 2 lacks the last ones, and
    has an uncommitted entry instead."""
    cluster = Cluster(5)
    cluster.elect(2)
    cluster.exchange()
    cluster.propose("never committed", 2)
    cluster.drop()
    cluster.elect_by(1, *LOST)
    cluster.exchange(cut=[2])
    cluster.propose("committed", 1)
    cluster.exchange(cut=[2])
    cluster.propose("at 1 alone", 1)
    cluster.drop()
    return cluster


def stand_back(cluster: Cluster, left: Iterable[int], best: int) -> Term:
    term = next_era(Term(max(cluster[one].term for one in left)), replica(best))
    for one in left:
        cluster[one].prepare_recovery(term, cluster.now)
    cluster.settle()
    cluster.drop()
    return term


def test_forced_reconfiguration_makes_the_most_complete_replica_leader() -> None:
    cluster = two_of_five()
    held = cluster.log(1)
    term = stand_back(cluster, (1, 2), best=1)
    cluster[1].become_sole_voter(term, frozenset({replica(1), replica(2)}), cluster.now)
    cluster.settle()
    assert cluster[1].role is Role.LEADER
    assert cluster[1].commit_index == len(held) + 2, "its own disk is a majority, and all that it has is committed"
    assert cluster.log(1)[: len(held)] == held
    cluster.run(2 * ELECTION, cut=LOST)
    assert cluster.log(2) == cluster.log(1)
    assert cluster[2].membership == members(1, learners=[2])
    assert not cluster[2].suspect
    cluster[1].change_membership(members(1, 2))
    cluster.settle()
    cluster.exchange(cut=LOST)
    assert cluster[1].commit_index == cluster[1].last_index


def test_forced_configuration_survives_a_restart() -> None:
    cluster = two_of_five()
    term = stand_back(cluster, (1, 2), best=1)
    cluster[1].become_sole_voter(term, frozenset({replica(2)}), cluster.now)
    cluster.settle()
    cluster.hosts[1].crash(cluster.now)
    cluster.run(3 * ELECTION, cut=[2, *LOST])
    assert cluster[1].role is Role.LEADER
    assert cluster[1].term == term + 1


@pytest.mark.parametrize("has_led", [False, True])
def test_lost_replica_gets_no_votes_after_a_forced_reconfiguration(has_led: bool) -> None:
    """Replicas 4 and 5 stay lost, so 3 needs both survivors. They refuse whether or not they know the new leader."""
    cluster = two_of_five()
    term = stand_back(cluster, (1, 2), best=1)
    if has_led:
        cluster[1].become_sole_voter(term, frozenset({replica(2)}), cluster.now)
        cluster.settle()
        cluster.run(ELECTION, cut=LOST)
    cluster.run(10 * ELECTION, cut=[4, 5] if not has_led else [1, 4, 5])
    assert cluster[3].role is not Role.LEADER
    assert cluster[2].status().vote != replica(3)


def test_forced_quorum_recovery_allows_only_one_leader_and_only_in_the_term_reserved_for_it() -> None:
    cluster = two_of_five()
    with pytest.raises(MembershipRefused):
        cluster[1].become_sole_voter(cluster[1].term, frozenset(), cluster.now)
    term = stand_back(cluster, (1, 2), best=1)
    with pytest.raises(MembershipRefused):
        cluster[1].prepare_recovery(term, cluster.now)
    with pytest.raises(MembershipRefused):
        cluster[1].become_sole_voter(Term(term + 1), frozenset(), cluster.now)
    cluster[1].become_sole_voter(term, frozenset({replica(2)}), cluster.now)
    cluster.settle()
    cluster.exchange(cut=LOST)
    with pytest.raises(MembershipRefused):
        cluster[2].become_sole_voter(term, frozenset(), cluster.now)
    with pytest.raises(MembershipRefused):
        cluster[1].become_sole_voter(term, frozenset(), cluster.now)


def test_forced_reconfiguration_gives_each_node_a_distinct_term() -> None:
    newest = Term(7)
    terms = {next_era(newest, replica(number)) for number in range(1, 100)}
    assert len(terms) == 99
    assert {recovery_era(term) for term in terms} == {1}
    assert recovery_era(next_era(max(terms), replica(1))) == 2
    assert min(terms) > newest + ERA // 2
