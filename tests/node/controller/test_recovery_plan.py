"""A recovery plan lists the groups that lost their quorum, and the replica that each one continues from."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, NodeId, ReplicaId, StoreId, Term
from raftmq.core.metadata.image import VACANT
from raftmq.core.raft.types import Membership
from raftmq.node.controller.recovery import QuorumRecoveryPlan, make_plan
from raftmq.node.replica.recovery import SurvivingReplica


def disk(number: int) -> ReplicaId:
    return ReplicaId(NodeId(number), StoreId(100 + number))


def members(*voters: int, learners: Iterable[int] = (), outgoing: Iterable[int] = ()) -> Membership:
    return Membership(frozenset(map(disk, voters)), frozenset(map(disk, outgoing)), frozenset(map(disk, learners)))


def survivor(
    number: int,
    membership: Membership,
    log: tuple[int, int] = (1, 10),
    *,
    group: int = 1,
    term: int = 3,
    leads: bool = False,
    votes: bool = True,
    reads: bool = True,
) -> SurvivingReplica:
    """Build a surviving replica. `log` is the term and the index of its last entry."""
    last_term = Term(log[0])
    last = LogIndex(log[1])
    return SurvivingReplica(disk(number), GroupId(group), Term(term), last_term, last, membership, leads, votes, reads)


def plan(
    nodes: Sequence[int],
    replicas: Iterable[SurvivingReplica],
    assigned: Mapping[GroupId, Sequence[ReplicaId]] | None = None,
) -> QuorumRecoveryPlan:
    return make_plan("cluster", [disk(number) for number in nodes], replicas, assigned or {}, {})


def test_quorum_recovery_plan_skips_a_raft_group_that_still_has_a_quorum() -> None:
    group = members(1, 2, 3)
    made = plan([1, 2], [survivor(1, group), survivor(2, group, (1, 12))])
    assert (made.id, made.given_up, made.groups) == ("", (), ())


def test_recovery_plan_prefers_the_highest_last_term_to_the_longest_log() -> None:
    group = members(1, 2, 3, 4, 5)
    [lost] = plan([1, 2], [survivor(1, group, (1, 99)), survivor(2, group, (2, 5), term=9)]).groups
    assert (lost.best.replica, lost.left, lost.newest_term) == (disk(2), (disk(1), disk(2)), 9)
    assert lost.gone == (disk(3), disk(4), disk(5))


def test_recovery_plan_picks_a_learner_with_the_most_complete_log() -> None:
    group = members(1, 2, 3, learners=[4])
    [lost] = plan([1, 4], [survivor(1, group), survivor(4, group, (1, 11))]).groups
    assert lost.best.replica == disk(4)


def test_recovery_plan_requires_a_quorum_in_both_halves_of_a_joint_config() -> None:
    group = members(1, 2, 3, outgoing=[1, 4, 5])
    assert not plan([1, 2, 4], [survivor(number, group) for number in (1, 2, 4)]).id
    [lost] = plan([1, 2, 3], [survivor(number, group) for number in (1, 2, 3)]).groups
    assert lost.gone == (disk(4), disk(5))


def test_recovery_plan_uses_the_logs_of_non_voting_replicas_but_does_not_count_them_for_a_quorum() -> None:
    group = members(1, 2, 3)
    made = plan(
        [1, 2, 3], [survivor(1, group), survivor(2, group, votes=False), survivor(3, group, (1, 11), votes=False)]
    )
    assert made.given_up == ()
    assert made.groups[0].best.replica == disk(3)
    led = [survivor(1, group, leads=True), survivor(2, group, votes=False), survivor(3, group, votes=False)]
    assert not plan([1, 2, 3], led).id, "they will catch up with who leads"


def test_recovery_plan_ignores_a_replica_with_an_unreadable_log() -> None:
    group = members(1, 2, 3, 4, 5)
    [lost] = plan([1, 2], [survivor(1, group), survivor(2, group, (9, 99), votes=False, reads=False)]).groups
    assert (lost.best.replica, lost.left) == (disk(1), (disk(1),))


def test_recovery_plan_lists_the_metadata_first_and_recreates_lost_partitions() -> None:
    group = members(1, 2, 3)
    gone = {GroupId(7): [disk(2), disk(3)], GroupId(1): [disk(1)], GroupId(8): [ReplicaId(NodeId(2), VACANT)]}
    made = plan([1], [survivor(1, group), survivor(1, group, group=CONTROLLER_GROUP)], gone)
    assert [(group.group, group.is_recreated) for group in made.groups] == [
        (0, False),
        (1, False),
        (7, True),
        (8, True),
    ]
    assert made.given_up == (disk(2), disk(3)), "a vacant seat has no disk"


def test_quorum_recovery_plan_id_changes_with_the_surviving_logs_but_not_with_the_current_raft_term() -> None:
    group = members(1, 2, 3)
    first = plan([1], [survivor(1, group)])
    assert plan([1], [survivor(1, group, term=99)]).id == first.id, "terms come and go while nobody is elected"
    assert plan([1], [survivor(1, group, (1, 11))]).id != first.id
    assert plan([2], [survivor(2, group)]).id != first.id
