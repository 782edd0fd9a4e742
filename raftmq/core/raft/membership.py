"""Raft configurations: membership changes, quorums, and which configuration holds at an index.

    stable --(one voter more or less, or learners only)--> stable
    stable --(anything else)--> joint --(leave, which the leader proposes automatically)--> stable

A configuration is in force from the moment it is appended, committed or not (dissertation, section 4.1); when its entry
is truncated, the previous one applies again. A change may begin only when the previous one is committed and the leader
has committed an entry of its own term: without the latter, single-server changes proposed by two leaders in turn can
give two disjoint majorities.

Quorums, over numbers and over votes, are simple or joint majorities (Raft, section 6).

A joint configuration needs a majority in both of its halves. An empty set of voters never has a majority. ``outgoing``
is empty exactly when the configuration is not joint, and then there is only one half.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from enum import Enum

from raftmq.common.ids import LogIndex, ReplicaId
from raftmq.core.raft.errors import MembershipRefused
from raftmq.core.raft.types import Membership


class VoteResult(Enum):
    """The outcome of an election, given the votes so far."""

    WON = "won"
    LOST = "lost"
    PENDING = "pending"


def voter_sets(membership: Membership) -> tuple[frozenset[ReplicaId], ...]:
    """Return the voter sets that each need a majority: two in a joint configuration, and otherwise one."""
    return (membership.voters, membership.outgoing) if membership.outgoing else (membership.voters,)


def majority(voters: int) -> int:
    """Return the size of a majority of `voters`: the smallest size at which any two subsets overlap."""
    return voters // 2 + 1


def quorum_value(membership: Membership, value_of: Callable[[ReplicaId], int]) -> int | None:
    """Return the largest value, such as a match index, that a quorum has reached, or None if there are no voters.

    For match indexes, this is the index that is safe to commit. For contact ticks, it is when a quorum was last heard.
    For acknowledged rounds, it is the last read round that a quorum confirmed.
    """
    lowest: int | None = None
    for voters in voter_sets(membership):
        if not voters:
            return None
        reached = sorted(map(value_of, voters), reverse=True)[majority(len(voters)) - 1]
        lowest = reached if lowest is None else min(lowest, reached)
    return lowest


def vote_result(membership: Membership, votes: Mapping[ReplicaId, bool]) -> VoteResult:
    """Return WON if every voter set has a majority in favour, and LOST if one of them can no longer get it."""
    results = [_half_result(voters, votes) for voters in voter_sets(membership)]
    if VoteResult.LOST in results:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in results else VoteResult.WON


def _half_result(voters: frozenset[ReplicaId], votes: Mapping[ReplicaId, bool]) -> VoteResult:
    if not voters:
        return VoteResult.LOST
    yes = sum(votes.get(voter) is True for voter in voters)
    no = sum(votes.get(voter) is False for voter in voters)
    if yes >= majority(len(voters)):
        return VoteResult.WON
    return VoteResult.LOST if len(voters) - no < majority(len(voters)) else VoteResult.PENDING


def next_configuration(current: Membership, target: Membership) -> Membership:
    """Return the configuration to append next in order to get from `current` to `target`.

    This is `target` itself if at most one voter is added or removed, because any majority of the old voters then
    overlaps any majority of the new ones. Otherwise it is the joint configuration of both. Repeating `current` is
    allowed, and invalidates changes that were based on the earlier entry. Raises MembershipRefused.
    """
    if current.is_joint:
        raise MembershipRefused("a membership change is in progress: the joint configuration must end first")
    if target.is_joint or not target.voters:
        raise MembershipRefused("the target configuration must have at least one voter and must not be joint")
    if len(current.voters ^ target.voters) <= 1:
        return target
    if target.learners & current.voters:
        # A joint configuration cannot record which voters should become learners when it ends.
        raise MembershipRefused(
            "demoting a voter to a learner must be a separate membership change, not part of a joint one"
        )
    return Membership(voters=target.voters, outgoing=current.voters, learners=target.learners)


def leave_joint(joint: Membership) -> Membership:
    """Return the configuration that follows a joint one, which drops the outgoing voters."""
    assert joint.is_joint, "only a joint configuration can be left"
    return Membership(voters=joint.voters, learners=joint.learners)


class MembershipLog:
    """The configurations of the log: the newest applied one, and every later one, by index."""

    __slots__ = ("_indexes", "_memberships", "current_index")

    def __init__(self, memberships: Iterable[tuple[LogIndex, Membership]]) -> None:
        pairs = list(memberships)
        assert pairs, "a replica knows at least the configuration it was created with"
        # Invariant: _indexes ascend strictly; never empty.
        self._indexes = [index for index, _ in pairs]
        self._memberships = [membership for _, membership in pairs]
        assert all(a < b for a, b in zip(self._indexes, self._indexes[1:], strict=False))
        self.current_index = self._indexes[-1]
        """The index of the entry that holds ``current``."""

    @property
    def current(self) -> Membership:
        return self._memberships[-1]

    @property
    def oldest(self) -> Membership:
        """The oldest configuration that is kept, which is the most recently applied one."""
        return self._memberships[0]

    def at(self, index: LogIndex) -> Membership | None:
        """Return the configuration in force at `index`, or None if it was dropped."""
        position = bisect_right(self._indexes, index) - 1
        return self._memberships[position] if position >= 0 else None

    def since(self, index: LogIndex) -> list[Membership]:
        """Return the configuration in force at `index` and every later one."""
        return self._memberships[max(bisect_right(self._indexes, index) - 1, 0) :]

    def append(self, index: LogIndex, membership: Membership) -> None:
        assert index > self._indexes[-1]
        self._indexes.append(index)
        self._memberships.append(membership)
        self.current_index = index

    def truncate(self, index: LogIndex) -> bool:
        """Roll back every configuration at or after `index`. Returns whether there was one."""
        before = len(self._indexes)
        while len(self._indexes) > 1 and self._indexes[-1] >= index:
            self._indexes.pop()
            self._memberships.pop()
        self.current_index = self._indexes[-1]
        return len(self._indexes) < before

    def drop_below(self, index: LogIndex) -> None:
        """Forget the configurations that were replaced at or before `index`, keeping the one in force at `index`."""
        position = bisect_right(self._indexes, index) - 1
        if position > 0:
            del self._indexes[:position], self._memberships[:position]

    def reset(self, index: LogIndex, membership: Membership) -> None:
        """Replace all known configurations with the one from a snapshot."""
        self._indexes = [index]
        self._memberships = [membership]
        self.current_index = index
