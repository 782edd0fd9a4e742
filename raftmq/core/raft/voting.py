"""Elections: answering requests for votes, which is the same in every role, and the two candidate roles.

A replica rejects vote requests while it knows a live leader, which is one that it has heard from within the minimum
election timeout (dissertation, sections 4.2.3 and 6.4). So neither a replica that was cut off nor one that is unaware
of its removal can depose a working leader. Only a leadership transfer bypasses this rule. A leader counts itself as
live, because it would have stepped down if it had lost its quorum.

A candidate first asks whether it could win (pre-vote), and only then stands for election (Raft, section 5.2).
"""

from __future__ import annotations

from typing import ClassVar

from raftmq.common.ids import ReplicaId, Term, Tick
from raftmq.core.raft.membership import VoteResult, vote_result
from raftmq.core.raft.messages import AppendEntries, Heartbeat, InstallSnapshot, Message, RequestVote, VoteReply
from raftmq.core.raft.replica_state import Core, Handlers, RoleBehaviour
from raftmq.core.raft.types import Role


def answer_vote_request(core: Core, request: RequestVote) -> None:
    """Grant or deny a vote. A pre-vote never changes this replica's term or vote."""
    if request.pre_vote:
        _answer_pre_vote(core, request)
        return
    if request.term > core.term and (request.transfer or not knows_live_leader(core)):
        core.roles.become_follower(term=request.term)
    granted = (
        request.term == core.term
        and not core.suspect
        and core.leader is None
        and core.hard_state.vote in (None, request.source)
        and core.log.is_up_to_date(request.last_index, request.last_term)
    )
    if granted:
        core.vote_for(request.source)
        core.roles.become_follower()
        core.reset_full_election_timer()
    _reply(core, request, core.term, granted)


def _answer_pre_vote(core: Core, request: RequestVote) -> None:
    granted = (
        request.term > core.term
        and not core.suspect
        and not knows_live_leader(core)
        and core.log.is_up_to_date(request.last_index, request.last_term)
    )
    if granted and core.role.role is Role.PRE_CANDIDATE and _must_yield_to(request, core):
        core.roles.become_follower()
    _reply(core, request, request.term if granted else core.term, granted)


def _must_yield_to(rival: RequestVote, core: Core) -> bool:
    """Return whether this replica must abandon its own pre-vote in favour of the candidate `rival`. The later term
    wins, then the more up-to-date log, then the lower replica id.

    If message latency is close to the spread of the timers, all voters start a pre-vote at once. All would win it, vote
    for themselves, and repeat that a timeout later. With this rule, only one of the voters that hear each other
    continues. Yielding is always safe, and a timer runs in case the rival does not win.
    """
    own_rank = core.term + 1, core.log.last_term, core.log.last
    rival_rank = rival.term, rival.last_term, rival.last_index
    return rival_rank > own_rank or (rival_rank == own_rank and rival.source < core.me)


def knows_live_leader(core: Core) -> bool:
    """Whether a leader was heard from within the minimum election timeout, by a Raft message or a heartbeat between
    nodes.
    """
    if core.role.role is Role.LEADER:
        return True
    return core.now - core.merge_leader_contact() < core.election_timeout


def _reply(core: Core, request: RequestVote, term: Term, granted: bool) -> None:
    """Queue the reply until the term and the vote are durable, since the candidate relies on them."""
    reply = VoteReply(core.me, request.source, term, granted, request.pre_vote)
    core.send_after_persist(reply)


class _CandidateBase(RoleBehaviour):
    """The base class of both candidate roles, which counts votes, times out, and yields to a leader of the same
    term.
    """

    def __init__(self, core: Core) -> None:
        super().__init__(core)
        self._votes: dict[ReplicaId, bool] = {}
        core.forget_leader()
        core.reset_election_timer()

    def tick(self) -> None:
        """Retry with a new random timeout if the election is undecided, as after a split vote or a lost message."""
        if self.core.now >= self.core.election_deadline:
            if self.core.may_campaign:
                self.core.roles.pre_campaign()
            else:
                self.core.roles.become_follower()

    def deadline(self) -> Tick | None:
        return self.core.election_deadline

    def _requests(self, term: Term, pre_vote: bool, transfer: bool = False) -> list[Message]:
        core = self.core
        return [
            RequestVote(core.me, voter, term, core.log.last, core.log.last_term, pre_vote, transfer)
            for voter in core.other_members(core.membership.all_voters)
        ]

    def _count(self, voter: ReplicaId, granted: bool) -> VoteResult:
        self._votes.setdefault(voter, granted)
        return vote_result(self.core.membership, self._votes)

    def on_leader(self, message: Message) -> None:
        """Become a follower of this term's leader, and handle its message in that role."""
        self.core.roles.become_follower(leader=message.source)
        self.core.role.step(message)

    handlers: ClassVar[Handlers] = {AppendEntries: on_leader, Heartbeat: on_leader, InstallSnapshot: on_leader}


class PreCandidate(_CandidateBase):
    """The pre-candidate role, which checks whether it could win an election before it increments its term.

    Nothing is written and the term stays the same, so it may ask forever without harm.
    """

    role: ClassVar[Role] = Role.PRE_CANDIDATE

    def start(self) -> None:
        for request in self._requests(Term(self.core.term + 1), pre_vote=True):
            self.core.send_now(request)
        self._decide(self._count(self.core.me, True))

    def on_vote_reply(self, message: VoteReply) -> None:
        expected = self.core.term + 1 if message.granted else self.core.term
        if message.pre_vote and message.term == expected:
            self._decide(self._count(message.source, message.granted))

    def _decide(self, result: VoteResult) -> None:
        if result is VoteResult.WON:
            self.core.roles.campaign()
        elif result is VoteResult.LOST:
            self.core.roles.become_follower()

    handlers: ClassVar[Handlers] = {**_CandidateBase.handlers, VoteReply: on_vote_reply}


class Candidate(_CandidateBase):
    """The candidate role. It has entered a new term and voted for itself, and that vote counts once it is durable."""

    role: ClassVar[Role] = Role.CANDIDATE

    def start(self, transfer: bool) -> None:
        core = self.core
        core.set_term(Term(core.term + 1), vote=core.me)
        core.reset_full_election_timer()
        for request in self._requests(core.term, pre_vote=False, transfer=transfer):
            core.send_after_persist(request)

    def on_persisted(self) -> None:
        if self.core.durability.term == self.core.term:
            self._decide(self._count(self.core.me, True))

    def on_vote_reply(self, message: VoteReply) -> None:
        if not message.pre_vote:
            if not message.granted:
                self.core.note_vote_refused()
            self._decide(self._count(message.source, message.granted))

    def _decide(self, result: VoteResult) -> None:
        if result is VoteResult.WON:
            self.core.roles.become_leader()
        elif result is VoteResult.LOST:
            self.core.roles.become_follower()

    handlers: ClassVar[Handlers] = {**_CandidateBase.handlers, VoteReply: on_vote_reply}
