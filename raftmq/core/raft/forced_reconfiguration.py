"""Forced reconfiguration, which lets a group continue after it has permanently lost a majority of its replicas.

It has no other use.

Raft cannot tell a lost majority from one that is cut off. The operator who orders the recovery can, and takes
responsibility for it. There are two steps, and the first must be durable before the second:

    1.  every replica that is left *stands back* in a new term above all that any of them knows: it is suspect from
        then on, neither votes nor stands, and takes nothing from a leader of an older term
    2.  the one with the most complete log *leads alone* in that very term: it appends a configuration in which it is
        the only voter, and the others that are left learn

**Nothing that was committed and is still held by a replica is lost.** The most complete log is the one with the highest
last term, and the longest of those. Let an entry be committed in term t, and be held by a replica that is left, whose
last term is then at least t. If the chosen log ends in a higher term u, then its prefix is that of the leader of u, who
had every entry that was committed before u (Leader Completeness), and so has the chosen one. If it ends in the same
term, both are prefixes of one leader's log, and the chosen one is the longer. What the chosen log has beyond the old
commit index becomes committed: it may have been acknowledged.

**One history goes on.** In step 1 each replica enters the new term at most once, and step 2 is refused anywhere but in
that term, and after any replica has led in it: so at most one leads. The terms of a recovery are an *era* of their own,
with a part for each node, so that even two recoveries that knew nothing of each other have no term in common. The
others that are left can form no other majority: not among themselves, nor with lost ones that come back, because a
suspect gives no vote until it has verified its log up to an entry that a leader of the new term, or a later one, has
committed. From then on its log ends in the new era, and it refuses its vote to any log that does not. What they held
and the chosen one did not is overwritten: by the above it was not committed.

**What this cannot prevent** is that lost replicas, which were a majority, come back together where none of the others
reaches them. They know nothing of all this, and go on as before. The operator has to see that they do not.
"""

from __future__ import annotations

from raftmq.common.ids import ReplicaId, Term, Tick
from raftmq.core.raft.core import Core
from raftmq.core.raft.errors import MembershipRefused
from raftmq.core.raft.leader import Leader
from raftmq.core.raft.types import Membership

ERA = 1 << 20
"""The number of terms in an era. It exceeds the elections that a group holds between two recoveries, and those that
lost replicas can hold on their own.
"""
_PART = 1 << 10
"""The terms of an era that are reserved for each node."""


def era(term: Term) -> int:
    """Return the number of forced recoveries that preceded `term`."""
    return term // ERA


def next_era(newest: Term, leader: ReplicaId) -> Term:
    """Return the term in which `leader` becomes the sole voter in a forced recovery.

    `newest` is the highest term of any surviving replica.
    """
    return Term((era(newest) + 1) * ERA + leader.node * _PART % ERA)


class ForcedReconfiguration:
    """The methods of ``RaftNode`` that carry out a forced reconfiguration."""

    _core: Core

    def stand_back(self, term: Term, now: Tick) -> None:
        """Prepare for a forced recovery (step 1) by entering `term` as a suspect follower, which does not vote.

        Raises MembershipRefused if this replica knows of it or of a later term.
        """
        core = self._core
        core.advance_clock(now)
        if term <= core.term:
            raise MembershipRefused(
                f"a forced reconfiguration needs a new term, but {term} is not above this replica's term {core.term}"
            )
        core.roles.follow(term=term)
        core.set_suspect(True)

    def lead_alone(self, term: Term, learners: frozenset[ReplicaId], now: Tick) -> None:
        """Complete a forced recovery (step 2) by making this replica the only voter and the leader.

        Every surviving replica must have durably completed ``stand_back`` in `term`. Raises MembershipRefused.
        """
        core = self._core
        core.advance_clock(now)
        if core.term != term or not core.suspect or core.hard_state.vote is not None or core.leader is not None:
            raise MembershipRefused(
                f"this replica was not prepared for a forced reconfiguration in term {term}, or that term already has "
                "a leader"
            )
        core.set_suspect(False)
        core.vote_for(core.me)
        core.roles.lead()
        assert isinstance(core.role, Leader)
        core.role.force_membership(Membership(frozenset({core.me}), learners=learners - {core.me}))
