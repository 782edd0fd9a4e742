"""Which groups this node leads, the notices that announce their leaders to every node, and the elections it holds.

A leadership ends before anything of its successor leaves: the node stops vouching for the group, then ends whatever
waits for it. Notices only serve routing; a node without a replica learns from them where to send a call.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from heapq import heappop, heappush
from itertools import count

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, NodeId, Offset, ReplicaId, Term, Tick
from raftmq.core.partition.machine import PartitionMachine
from raftmq.core.raft.errors import NotLeader
from raftmq.core.raft.membership import quorum_value
from raftmq.core.raft.types import Role
from raftmq.node.interfaces import Clock, Frame, LeaderNotice
from raftmq.node.replica.leader.append import nodes_of
from raftmq.node.replica.leader.partition_leader import PartitionLeader
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.install import SnapshotFetch


class Barriers:
    """Linearizable reads: calls that wait until this replica has applied everything acknowledged before they began.

    A barrier asks the core for a read index, which a quorum confirms in a round begun after the request (dissertation,
    section 6.4), then waits until that index is applied. Watches are simpler: they wait for the high watermark to pass
    an offset, for long polls.

    Callbacks get True when the condition holds, False when leadership was lost first. Each is called once.
    """

    def __init__(self) -> None:
        self._numbers = count(1)
        self._asked: dict[int, tuple[GroupId, Callable[[bool], None]]] = {}
        self._applying: dict[GroupId, list[tuple[LogIndex, int, Callable[[bool], None]]]] = {}
        self._serving: dict[GroupId, list[Callable[[bool], None]]] = {}
        self._watches: dict[GroupId, dict[int, tuple[Offset, bool, Callable[[bool], None]]]] = {}

    def barrier(self, replica: Replica, now: Tick, done: Callable[[bool], None]) -> None:
        """Ask. The caller must see to it that the group is looked at in the next round."""
        number = next(self._numbers)
        self._asked[number] = (replica.id, done)
        try:
            replica.node.read_index(number, now)
        except NotLeader:
            del self._asked[number]
            done(False)

    def granted(self, replica: Replica, number: int, index: LogIndex | None) -> None:
        """The core confirmed the read at `index`, or never will (None)."""
        asked = self._asked.pop(number, None)
        if asked is None:
            return
        if index is None:
            asked[1](False)
        else:
            heappush(self._applying.setdefault(replica.id, []), (index, number, asked[1]))

    def watch(self, replica: Replica, offset: Offset, done: Callable[[bool], None], *, stable: bool = True) -> int:
        """Call ``done`` as soon as the record at `offset` is committed, and (`stable`) no transaction before it is
        open. Returns a number for ``unwatch``."""
        number = next(self._numbers)
        self._watches.setdefault(replica.id, {})[number] = (offset, stable, done)
        return number

    def unwatch(self, group_id: GroupId, number: int) -> None:
        """The caller no longer waits. Does nothing if ``done`` was called."""
        self._watches.get(group_id, {}).pop(number, None)

    def when_serving(self, replica: Replica, done: Callable[[bool], None]) -> None:
        """Call ``done`` as soon as this new leader has applied its term's first entry."""
        self._serving.setdefault(replica.id, []).append(done)

    def progressed(self, replica: Replica) -> None:
        if replica.id in self._serving and replica.can_serve():
            for done in self._serving.pop(replica.id):
                done(True)
        applying = self._applying.get(replica.id)
        while applying and applying[0][0] <= replica.machine.applied_index:
            heappop(applying)[2](True)
        watches = self._watches.get(replica.id)
        if watches:
            ends = replica.machine.next_offset, replica.machine.last_stable_offset
            for number in [number for number, (offset, stable, _) in watches.items() if offset < ends[stable]]:
                watches.pop(number)[2](True)

    def follows(self, group_id: GroupId) -> None:
        """This node does not lead the group: it may have been elected, and deposed again at once."""
        for done in self._serving.pop(group_id, []):
            done(False)

    def lost(self, group_id: GroupId) -> None:
        """This node no longer leads the group."""
        for number, (asked_of, done) in list(self._asked.items()):
            if asked_of == group_id:
                del self._asked[number]
                done(False)
        self.follows(group_id)
        for _, _, done in sorted(self._applying.pop(group_id, []), key=lambda item: item[:2]):
            done(False)
        for _, _, done in self._watches.pop(group_id, {}).values():
            done(False)


class ReplicaEvents:
    """What the node above wants to hear. The default hears nothing."""

    def leader_known(self, notice: LeaderNotice) -> None:
        """Another leader, or another in-sync set, of a group is known."""

    def group_progressed(self, replica: Replica) -> None:
        """A replica on this node applied something, or its role changed."""

    def snapshot_ordered(self, order: SnapshotFetch) -> None:
        """Fetch a snapshot: its parts go to ``ReplicaManager.installer``."""

    def campaign_began(self, replica: Replica) -> None:
        """A replica on this node asks for votes in a new term. (A pre-vote that fails begins none.)"""

    def leadership_began(self, replica: Replica) -> None:
        """A replica on this node was elected."""

    def leadership_ended(self, replica: Replica) -> None:
        """A replica on this node leads no more, or leads in another term now."""

    def replica_started_over(self, group: GroupId, reason: str) -> None:
        """What this node held of the group is damaged; its replica begins with nothing, suspect."""

    def history_conflict(self, replica: Replica, conflict: str) -> None:
        """The other replicas contradict what is committed on this node; ``replica_started_over`` follows if it can."""

    def replica_halted(self, replica: Replica) -> None:
        """A replica on this node takes no further part; ``replica.halted`` says why."""


class LeaderTable:
    """See the module docstring. ``known`` holds the newest notice of each group, and is changed by ``learn`` alone."""

    def __init__(
        self,
        me: NodeId,
        clock: Clock,
        heartbeats: NodeHeartbeats,
        barriers: Barriers,
        events: ReplicaEvents,
        lag_max: int,
    ) -> None:
        self.known: dict[GroupId, LeaderNotice] = {}
        self._me = me
        self._clock = clock
        self._heartbeats = heartbeats
        self._barriers = barriers
        self._events = events
        self._lag_max = lag_max
        self._untold: dict[GroupId, LeaderNotice] = {}
        self.led: dict[GroupId, Replica] = {}
        """Groups with a leadership here."""
        self.coordinated: dict[GroupId, Replica] = {}
        """Those of them that are no partitions of users: of the controller, of consumer groups, of transactions."""
        self.on_coordinating: list[Callable[[], None]] = []
        self.news = 0
        """Counts the notices that were taken."""
        self._vouched: dict[GroupId, frozenset[ReplicaId]] = {}
        """Members whose nodes learn from the heartbeats that this node leads the group."""

    # -- leaderships -------------------------------------------------------------------------------------------------

    def changed(self, replica: Replica) -> bool:
        """Role, term or leader is another. Returns whether a leadership began."""
        leads = replica.is_leader
        if replica.leadership is not None and (not leads or replica.leadership.term != replica.node.term):
            self.end(replica)
        if not leads:
            self._barriers.follows(replica.id)
        self._heartbeats.term_changed(replica.id)
        if replica.halted is not None:
            self._events.replica_halted(replica)
        elif replica.node.role is Role.CANDIDATE:
            self._events.campaign_began(replica)
        begins = leads and replica.leadership is None
        if begins:
            machine = replica.machine if isinstance(replica.machine, PartitionMachine) else None
            replica.leadership = PartitionLeader(replica, machine, self._heartbeats, self._clock.tick(), self._lag_max)
            self.led[replica.id] = replica
            if machine is None:
                self.coordinated[replica.id] = replica
                for began in self.on_coordinating:
                    began()
            self._events.leadership_began(replica)
        leader = replica.node.leader
        if leader is not None and not leads:
            self.learn(LeaderNotice(replica.id, replica.node.term, leader.node, ()))
        return begins

    def end(self, replica: Replica) -> None:
        """This node no longer leads the group."""
        if replica.leadership is not None:
            self._heartbeats.unlead(replica.id)
            replica.leadership.lost()
            replica.leadership = None
            del self.led[replica.id]
            self.coordinated.pop(replica.id, None)
            self._vouched.pop(replica.id, None)
            self._events.leadership_ended(replica)
        self._barriers.lost(replica.id)

    def progressed(self, replica: Replica) -> None:
        """Something was persisted, committed, applied or acknowledged in a group that is led here."""
        assert replica.leadership is not None
        if replica.node.membership.all != self._vouched.get(replica.id):
            self.vouch(replica)
        now = self._clock.tick()
        replica.leadership.progressed(now)
        if not replica.leadership.all_in_sync:  # replicas leave by what ``tick`` is called for
            self._announce(replica, now)

    def vouch(self, replica: Replica) -> None:
        """If this group is led here, let the heartbeats say so to every node that has a replica of it."""
        if replica.leadership is not None:
            members = self._vouched[replica.id] = replica.node.membership.all
            nodes = {member.node for member in members} - {self._me}
            self._heartbeats.lead(replica.id, replica.leadership.term, nodes)

    def tick(self, replica: Replica, now: Tick) -> None:
        """Time has passed, or another node is relied upon less: the in-sync set may be smaller."""
        if replica.leadership is not None:
            replica.leadership.tick(now)
            self._announce(replica, now)

    # -- notices -----------------------------------------------------------------------------------------------------

    def _announce(self, replica: Replica, now: Tick) -> None:
        """Announce the leader and the replicas in sync to every node, if they are not what was announced last."""
        leadership = replica.leadership
        if leadership is None or not replica.can_serve():
            return
        members = tuple(leadership.in_sync.members(now))
        if leadership.announce(members):
            notice = LeaderNotice(replica.id, leadership.term, self._me, nodes_of(members), self.news + 1)
            self._untold[notice.group] = notice
            self.learn(notice)

    def learn(self, notice: LeaderNotice) -> None:
        """Take a notice, unless a newer one is known. A term has one process as its leader, which numbers them."""
        known = self.known.get(notice.group)
        if known is not None and known.term > notice.term:
            return
        if known is not None and known.term == notice.term and (not notice.in_sync or known.sequence > notice.sequence):
            return
        self.known[notice.group] = notice
        self.news += 1
        self._events.leader_known(notice)

    @property
    def has_notices(self) -> bool:
        """Whether ``take_notices`` has any."""
        return bool(self._untold)

    def take_notices(self) -> Frame:
        """The notices that every other node is to get now."""
        untold, self._untold = self._untold, {}
        return Frame(notices=tuple(untold[group_id] for group_id in sorted(untold)))

    def mine(self) -> Frame | None:
        """Everything that this node leads, for a node that may know nothing of it."""
        notices = tuple(notice for _, notice in sorted(self.known.items()) if notice.leader == self._me)
        return Frame(notices=notices) if notices else None


PLACES = 32
PLACES_MIN = 2
TRIES = 50
FIRST_WORD = 3
"""So many timers the others let run out for the replica that has the first word, and as many again whenever its node
was elected somewhere: then its turn may yet come."""


class ElectionLimiter:
    """So many elections at a time, of all the groups on a node.

    A node that is given a thousand partitions, or hears that the leader of as many is dead, would ask for votes in all
    of them at once. Where that takes the machine longer than an election timeout the answers come too late, all ask
    again, and hardly a leader is ever elected. So a replica needs a slot to campaign, or waits for one:

        timer, or new ──campaign_allowed──> place ──elected, lost, or too late──> place for the next that waits
                             └─────> waits ────────────────────────────────────────^

    How many places there are follows what the nodes manage, as TCP's window does: half as many after an election that
    found no end in time, one more after each that did.

    A group that cannot reach a majority needs no slot: it gets no answers, and must not stand in the way of those
    that can elect. In a new group the replica that is to lead has the first word: it may wait long for its place, and
    others, whose timers run out meanwhile, would only take its votes.

    `timeout`: the election timeout. So long a place is kept at most, and a silent node counts as reachable.
    """

    def __init__(
        self, hosted: Mapping[GroupId, Replica], heartbeats: NodeHeartbeats, timeout: Callable[[], int]
    ) -> None:
        self._hosted = hosted
        self._heartbeats = heartbeats
        self._timeout = timeout
        self._places = PLACES
        self._cleared: Tick | None = None
        """When places were taken back last."""
        self._standing: dict[GroupId, Tick] = {}
        """Since when each has its place."""
        self._waiting: dict[GroupId, Term] = {}
        """In which term each of them came."""
        self._new: dict[GroupId, int] = {}
        """Groups whose first replica is here, and how often it asks yet: at every heartbeat, while the others create
        theirs."""
        self._first_word: dict[GroupId, tuple[ReplicaId, int, int]] = {}
        """New groups that another replica should lead, how many more timers it has for it, and which version of its
        node's led set was known then."""

    def add(self, group_id: GroupId, now: Tick) -> None:
        """It is new, and its replica here should lead."""
        self._new[group_id] = TRIES
        self._stand([group_id], now)

    def leave_to(self, group_id: GroupId, first: ReplicaId) -> None:
        """It is new, and `first` should lead it."""
        self._first_word[group_id] = first, FIRST_WORD, self._heartbeats.peer(first.node).held_version

    def entered(self, replica: Replica) -> None:
        """The term of `replica` may be another: with its first one it is new no more."""
        if replica.node.term:
            self._new.pop(replica.id, None)
            self._first_word.pop(replica.id, None)

    def forget(self, group_id: GroupId) -> None:
        """The group is gone."""
        for known in (self._new, self._first_word, self._waiting, self._standing):
            known.pop(group_id, None)

    @property
    def has_waiting(self) -> bool:
        """Whether groups wait for a slot, which ``hold_next`` would give them."""
        return bool(self._waiting)

    def campaign_allowed(self, replica: Replica, now: Tick) -> bool:
        """Whether it has a place now. If not, it waits for ``hold_next``, or has let another go first."""
        if replica.id == CONTROLLER_GROUP or not self._can_win(replica, now):
            return True
        if replica.id in self._standing:
            return True
        if self._lets_go_first(replica.id, now):
            return False
        if not self._has_place(now):
            self._waiting.setdefault(replica.id, replica.node.term)
            return False
        self._waiting.pop(replica.id, None)
        self._standing[replica.id] = now
        return True

    def hold_next(self, now: Tick) -> list[GroupId]:
        """Campaign in groups that waited for a slot, as far as there are slots, unless another replica was quicker.
        Returns these groups."""
        held: list[GroupId] = []
        while self._waiting and self._has_place(now):
            group_id = next(iter(self._waiting))
            if self._is_open(group_id, self._waiting.pop(group_id)):
                held += self._stand([group_id], now)
        return held

    def ask_again(self, now: Tick) -> list[GroupId]:
        """Campaign again in new groups that have had no election yet. To be called at every heartbeat."""
        asking = [group_id for group_id in self._new if group_id not in self._waiting]
        for group_id in asking:
            self._new[group_id] -= 1
            if not self._new[group_id]:
                del self._new[group_id]
        return self._stand([group_id for group_id in asking if self._is_open(group_id, Term(0))], now)

    def _stand(self, group_ids: list[GroupId], now: Tick) -> list[GroupId]:
        for group_id in group_ids:
            self._hosted[group_id].node.campaign(now)
        return group_ids

    def _has_place(self, now: Tick) -> bool:
        if len(self._standing) >= self._places and self._cleared != now:
            self._cleared = now
            self._clear(now)
        return len(self._standing) < self._places

    def _lets_go_first(self, group_id: GroupId, now: Tick) -> bool:
        if group_id not in self._first_word:
            return False
        first, timers, version = self._first_word[group_id]
        newest = self._heartbeats.peer(first.node).held_version
        if newest != version:
            timers = FIRST_WORD
        is_fit = not self._heartbeats.is_gone(first, now, self._timeout()) and not self._heartbeats.is_short(first)
        if not timers or not is_fit:
            del self._first_word[group_id]
            return False
        self._first_word[group_id] = first, timers - 1, newest
        return True

    def _is_open(self, group_id: GroupId, term: Term) -> bool:
        """It has no leader, and no election has begun since `term`."""
        node = self._hosted[group_id].node
        return node.leader is None and node.term == term

    def _can_win(self, replica: Replica, now: Tick) -> bool:
        timeout = self._timeout()

        def is_there(member: ReplicaId) -> int:
            return member == replica.me or not self._heartbeats.is_gone(member, now, timeout)

        return bool(quorum_value(replica.node.membership, is_there))

    def _clear(self, now: Tick) -> None:
        """Take back the places of those that need none any more."""
        timeout, late = self._timeout(), False
        for group_id, since in list(self._standing.items()):
            if not _stands(self._hosted[group_id]):
                self._places = min(PLACES, self._places + 1)
            elif now - since >= timeout:
                late = True
            else:
                continue
            del self._standing[group_id]
        if late:
            self._places = max(PLACES_MIN, self._places // 2)


def _stands(replica: Replica) -> bool:
    """A leader does until its majority has heard of it."""
    role = replica.node.role
    return role in (Role.PRE_CANDIDATE, Role.CANDIDATE) or (role is Role.LEADER and not replica.can_serve())
