"""Forced reconfiguration, which lets a Raft group continue after it has permanently lost a majority of its replicas.

It has no other use.

Raft cannot tell a lost majority from one that is cut off. The operator who orders the recovery can, and takes
responsibility for it. There are two steps, and the first must be durable before the second:

    1.  Every surviving replica calls ``prepare_recovery``, and enters a new term that is higher than any survivor
        knows. It is suspect from then on: it neither votes nor campaigns, and accepts nothing from a leader of an older
        term.
    2.  The survivor with the most complete log calls ``become_sole_voter`` in that same term. It appends a
        configuration in which it is the only voter, and the other survivors are learners.

**No committed entry that a survivor still holds is lost.** The most complete log is the longest of those with the
highest last term. Suppose that an entry was committed in term t and a survivor holds it, so that the survivor's last
term is at least t. If the chosen log ends in a higher term u, it is a prefix of the log of the leader of u, which had
every entry committed before u (Leader Completeness), so the chosen log has the entry too. If both logs end in the same
term, they are prefixes of one leader's log, and the chosen one is the longer. The chosen log's entries beyond the old
commit index become committed, because they may have been acknowledged.

**Only one history continues.** In step 1, each replica enters the new term at most once. Step 2 is rejected in any
other term, and after any replica has led in that term, so there is at most one leader. Each recovery starts a new range
of terms, an *era*, with a separate part for each node, so that even two independent recoveries have no term in common.
The other survivors cannot form another majority, either among themselves or with lost replicas that return, because a
suspect replica does not vote until it has verified its log up to an entry that a leader of the new term, or a later
one, has committed. From then on its log ends in the new era, and it votes for no candidate whose log does not. Entries
that the other survivors held and the chosen one did not are overwritten. As shown above, they were not committed.

**This cannot prevent a split brain** if the lost replicas, which were a majority, restart together where no survivor
can reach them. They are unaware of the recovery, and continue as before. The operator must make sure that this does not
happen.
"""

from __future__ import annotations

from raftmq.common.ids import ReplicaId, Term, Tick
from raftmq.core.raft.errors import MembershipRefused
from raftmq.core.raft.leader import Leader
from raftmq.core.raft.replica_state import Core
from raftmq.core.raft.types import Membership

ERA = 1 << 20
"""The number of terms in an era. It exceeds the elections that a group holds between two recoveries, and those that
lost replicas can hold on their own.
"""
_PART = 1 << 10
"""The terms of an era that are reserved for each node."""


def recovery_era(term: Term) -> int:
    """Return how many forced recoveries from quorum loss preceded `term`. Each recovery skips to a new block
    of terms.
    """
    return term // ERA


def next_era(newest: Term, leader: ReplicaId) -> Term:
    """Return the term in which `leader` becomes the sole voter in a forced recovery from quorum loss. It is far above
    any term that the lost replicas can reach, and depends on the node id of `leader`.

    `newest` is the highest term of any surviving replica.
    """
    return Term((recovery_era(newest) + 1) * ERA + leader.node * _PART % ERA)


class ForcedReconfiguration:
    """The methods of ``RaftNode`` that carry out a forced reconfiguration."""

    _core: Core

    def prepare_recovery(self, term: Term, now: Tick) -> None:
        """Prepare for a forced recovery from quorum loss (step 1). The replica enters `term` as a follower that is
        marked as possibly missing entries (`suspect`), so it does not vote.

        Raises MembershipRefused if this replica's term is already `term` or higher.
        """
        core = self._core
        core.advance_clock(now)
        if term <= core.term:
            raise MembershipRefused(
                f"a forced reconfiguration needs a new term, but {term} is not above this replica's term {core.term}"
            )
        core.roles.become_follower(term=term)
        core.set_suspect(True)

    def become_sole_voter(self, term: Term, learners: frozenset[ReplicaId], now: Tick) -> None:
        """Complete a forced recovery from quorum loss (step 2) by making this replica the only voter and the leader.

        Every surviving replica must have durably completed ``prepare_recovery`` in `term`. Raises MembershipRefused.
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
        core.roles.become_leader()
        assert isinstance(core.role, Leader)
        core.role.force_membership(Membership(frozenset({core.me}), learners=learners - {core.me}))
