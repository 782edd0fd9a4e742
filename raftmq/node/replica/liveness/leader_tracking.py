"""Tracks the Raft groups that this node leads, announces leaders to all nodes, and limits concurrent elections.

A leadership ends before any message for its successor is sent: the node first removes the group from its heartbeats,
then fails the waiting requests. Leader announcements (notices) are used only for routing. They tell a node without a
replica where to forward a call.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from heapq import heappop, heappush
from itertools import count

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, NodeId, Offset, ReplicaId, Term, Tick
from raftmq.core.raft.errors import NotLeader
from raftmq.core.raft.membership import quorum_value
from raftmq.core.raft.types import Membership, Role
from raftmq.node.io_interfaces import Clock, Frame, LeaderNotice
from raftmq.node.replica.application import Application
from raftmq.node.replica.in_sync import GroupFollowers, InSyncSet, sorted_node_ids
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.liveness.probation import Probation
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.installer import SnapshotFetch


class ReadBarriers:
    """Linearizable reads: calls that wait until this replica has applied everything acknowledged before they began.

    A barrier requests a read index from the Raft core, which a quorum confirms in a round begun after the request
    (dissertation, section 6.4), then waits until that index is applied. Watches are simpler: they wait for the high
    watermark to pass an offset, for long polls.

    Callbacks get True when the condition holds, False when leadership was lost first. Each is called once.
    """

    def __init__(self) -> None:
        self._request_ids = count(1)
        self._pending_reads: dict[int, tuple[GroupId, Callable[[bool], None]]] = {}
        self._reads_awaiting_apply: dict[GroupId, list[tuple[LogIndex, int, Callable[[bool], None]]]] = {}
        self._serving_waiters: dict[GroupId, list[Callable[[bool], None]]] = {}
        self._offset_watches: dict[GroupId, dict[int, tuple[Offset, bool, Callable[[bool], None]]]] = {}

    def barrier(self, replica: Replica, now: Tick, done: Callable[[bool], None]) -> None:
        """Start a linearizable read. ``done`` is called with True once it may be served, or with False if this replica
        does not lead. The caller must schedule the Raft group for processing.
        """
        number = next(self._request_ids)
        self._pending_reads[number] = (replica.id, done)
        try:
            replica.node.read_index(number, now)
        except NotLeader:
            del self._pending_reads[number]
            done(False)

    def on_read_index(self, replica: Replica, number: int, index: LogIndex | None) -> None:
        """Handle the Raft core's answer to a linearizable read request. The read waits until `index` is applied, or
        fails if `index` is None."""
        asked = self._pending_reads.pop(number, None)
        if asked is None:
            return
        _, done = asked
        if index is None:
            done(False)
        else:
            heappush(self._reads_awaiting_apply.setdefault(replica.id, []), (index, number, done))

    def watch(self, replica: Replica, offset: Offset, done: Callable[[bool], None], *, stable: bool = True) -> int:
        """Call ``done`` as soon as the record at `offset` is committed. With `stable`, also wait until no transaction
        before it is open. Return an id to pass to ``unwatch_offset``."""
        number = next(self._request_ids)
        self._offset_watches.setdefault(replica.id, {})[number] = (offset, stable, done)
        return number

    def unwatch_offset(self, group_id: GroupId, number: int) -> None:
        """Cancel a watch. This does nothing if ``done`` was already called."""
        self._offset_watches.get(group_id, {}).pop(number, None)

    def when_serving(self, replica: Replica, done: Callable[[bool], None]) -> None:
        """Call ``done`` as soon as this new leader has applied its term's first entry."""
        self._serving_waiters.setdefault(replica.id, []).append(done)

    def on_progress(self, replica: Replica) -> None:
        group_id = replica.id
        if group_id in self._serving_waiters and replica.can_serve():
            for done in self._serving_waiters.pop(group_id):
                done(True)
        if group_id in self._reads_awaiting_apply:
            applying = self._reads_awaiting_apply[group_id]
            while applying and applying[0][0] <= replica.machine.applied_index:
                heappop(applying)[2](True)
        if group_id in self._offset_watches and (watches := self._offset_watches[group_id]):
            ends = replica.machine.next_offset, replica.machine.last_stable_offset
            for number in [number for number, (offset, stable, _) in watches.items() if offset < ends[stable]]:
                watches.pop(number)[2](True)

    def on_became_follower(self, group_id: GroupId) -> None:
        """Fail the callbacks that wait for this node to serve as leader, because it is now a follower. It may have been
        elected and deposed again at once."""
        for done in self._serving_waiters.pop(group_id, []):
            done(False)

    def on_leadership_lost(self, group_id: GroupId) -> None:
        """Fail all callbacks of a Raft group that this node no longer leads."""
        for number, (asked_of, done) in list(self._pending_reads.items()):
            if asked_of == group_id:
                del self._pending_reads[number]
                done(False)
        self.on_became_follower(group_id)
        for _, _, done in sorted(self._reads_awaiting_apply.pop(group_id, []), key=lambda item: item[:2]):
            done(False)
        for _, _, done in self._offset_watches.pop(group_id, {}).values():
            done(False)


class ReplicaEvents:
    """Callbacks through which replicas notify the rest of the node. By default they do nothing."""

    def on_leader_known(self, notice: LeaderNotice) -> None:
        """Called when a new leader or a new in-sync set of a Raft group becomes known."""

    def on_peer_stalled(self, node: NodeId) -> None:
        """Called at every heartbeat while `node` has acknowledged none for half an election timeout."""

    def on_peer_silent(self, node: NodeId) -> None:
        """Called at every heartbeat while `node` has not been heard for an election timeout."""

    def on_probation_changed(self, node: NodeId, has_begun: bool) -> None:
        """Called when this node puts a peer on probation, or ends that."""

    def on_group_progressed(self, replica: Replica) -> None:
        """Called when a local replica has applied entries or changed its role."""

    def snapshot_ordered(self, order: SnapshotFetch) -> None:
        """Called when a local replica must fetch a snapshot. The snapshot's parts go to
        ``ReplicaManager.installer``."""

    def on_campaign_began(self, replica: Replica) -> None:
        """Called when a local replica requests votes in a new term. A failed pre-vote starts no term."""

    def on_leadership_began(self, replica: Replica) -> None:
        """Called when a local replica is elected leader."""

    def on_leadership_ended(self, replica: Replica) -> None:
        """Called when a local replica stops leading, or now leads in another term."""

    def on_replica_started_over(self, group: GroupId, reason: str) -> None:
        """Called when a damaged local replica restarts empty. It is marked as possibly missing data, and does not vote,
        until it has caught up.
        """

    def on_replica_reopened(self, group: GroupId) -> None:
        """Called before a replica that damage had halted is opened again, now that it may be readable."""

    def on_history_conflict(self, replica: Replica, conflict: str) -> None:
        """Called when other replicas contradict entries that the local replica has committed.

        ``on_replica_started_over`` follows if possible.
        """

    def on_replica_halted(self, replica: Replica) -> None:
        """Called when a local replica halts. ``replica.halt_reason`` gives the reason."""


class LeaderTable:
    """The leaders of all Raft groups as known to this node, and its own leaderships. ``known`` holds the latest leader
    announcement for each group, and only ``store_announcement`` changes it.
    """

    def __init__(
        self,
        me: NodeId,
        clock: Clock,
        heartbeats: NodeHeartbeats,
        barriers: ReadBarriers,
        events: ReplicaEvents,
        application: Application,
        lag_max: int,
    ) -> None:
        self.known: dict[GroupId, LeaderNotice] = {}
        self._me = me
        self._clock = clock
        self._heartbeats = heartbeats
        self._barriers = barriers
        self._events = events
        self._application = application
        self._lag_max = lag_max
        self.probation = Probation(heartbeats, lag_max, events.on_probation_changed)
        self.untold: dict[GroupId, LeaderNotice] = {}
        """The notices that ``take_announcements`` will return."""
        self.led: dict[GroupId, Replica] = {}
        """The groups that this node leads."""
        self.coordinated: dict[GroupId, Replica] = {}
        """The internal groups that this node leads: the controller's, and those for consumer groups and
        transactions."""
        self.on_coordinating: list[Callable[[], None]] = []
        self.news = 0
        """Number of notices accepted so far."""
        self._advertised_memberships: dict[GroupId, Membership] = {}
        """The configuration whose nodes learn from the heartbeats that this node leads the group."""

    # -- leaderships -------------------------------------------------------------------------------------------------

    def on_role_changed(self, replica: Replica) -> bool:
        """Handle a change of role, term or leader, and return whether a leadership began."""
        leads = replica.is_leader
        if replica.leadership is not None and (not leads or replica.leadership.term != replica.node.term):
            self.end(replica)
        if not leads:
            self._barriers.on_became_follower(replica.id)
        self._heartbeats.on_term_changed(replica.id)
        if replica.status.is_halted:
            self._events.on_replica_halted(replica)
        elif replica.node.role is Role.CANDIDATE:
            self._events.on_campaign_began(replica)
        begins = leads and replica.leadership is None
        if begins:
            now = self._clock.tick()
            followers = GroupFollowers(replica.node, self._heartbeats, self.probation, replica.id)
            in_sync = InSyncSet(replica.me, followers, now, replica.node.last_index, self._lag_max)
            replica.leadership = self._application.begin_term(replica, in_sync, now)
            self.led[replica.id] = replica
            if replica.is_internal:
                self.coordinated[replica.id] = replica
                for began in self.on_coordinating:
                    began()
            self._events.on_leadership_began(replica)
        leader = replica.node.leader
        if leader is not None and not leads:
            self.store_announcement(LeaderNotice(replica.id, replica.node.term, leader.node, ()))
        return begins

    def end(self, replica: Replica) -> None:
        """End this node's leadership of the Raft group."""
        if replica.leadership is not None:
            self._heartbeats.note_not_leading(replica.id)
            replica.leadership.end()
            replica.leadership = None
            del self.led[replica.id]
            self.coordinated.pop(replica.id, None)
            self._advertised_memberships.pop(replica.id, None)
            self._events.on_leadership_ended(replica)
        self._barriers.on_leadership_lost(replica.id)

    def on_progress(self, replica: Replica) -> None:
        """Handle entries that were persisted, committed, applied or acknowledged in a Raft group that this node
        leads.
        """
        leadership = replica.leadership
        assert leadership is not None
        if replica.node.membership is not self._advertised_memberships.get(replica.id):
            self.add_to_heartbeats(replica)
        now = self._clock.tick()
        leadership.note_progress(now)
        if not leadership.all_in_sync:  # replicas leave the set only through ``tick``
            self._announce(replica, now)

    def add_to_heartbeats(self, replica: Replica) -> None:
        """If this node leads the replica's Raft group, include that leadership in its heartbeats to all nodes that have
        a replica of the group."""
        if replica.leadership is not None:
            membership = self._advertised_memberships[replica.id] = replica.node.membership
            replica.leadership.note_new_voters()
            nodes = {member.node for member in membership.all} - {self._me}
            self._heartbeats.note_leading(replica.id, replica.leadership.term, nodes)

    def tick(self, replica: Replica, now: Tick) -> None:
        """Recheck the in-sync set, which may shrink when time passes or a peer's state gets worse."""
        if replica.leadership is not None:
            replica.leadership.tick(now)
            self._announce(replica, now)

    # -- notices -----------------------------------------------------------------------------------------------------

    def _announce(self, replica: Replica, now: Tick) -> None:
        """Announce the leader and the replicas in sync to every node, if they are not what was announced last."""
        leadership = replica.leadership
        if leadership is None or not replica.can_serve():
            return
        members = tuple(leadership.in_sync.report_to_probation(self.probation, now))
        if leadership.note_in_sync_members(members):
            notice = LeaderNotice(replica.id, leadership.term, self._me, sorted_node_ids(members), self.news + 1)
            self.untold[notice.group] = notice
            self.store_announcement(notice)

    def store_announcement(self, notice: LeaderNotice) -> None:
        """Store a leader announcement unless a newer one is known. Each term has one leader process, which numbers its
        announcements."""
        previous = self.known.get(notice.group)
        if previous is not None and previous.term > notice.term:
            return
        if (
            previous is not None
            and previous.term == notice.term
            and (not notice.in_sync or previous.sequence > notice.sequence)
        ):
            return
        self.known[notice.group] = notice
        self.news += 1
        self._events.on_leader_known(notice)

    def take_announcements(self) -> Frame:
        """Return and clear the leader announcements that are due to be sent to every other node."""
        untold = self.untold
        self.untold = {}
        return Frame(notices=tuple(untold[group_id] for group_id in sorted(untold)))

    def own_announcements(self) -> Frame | None:
        """Return leader announcements for all Raft groups that this node leads, for a peer that may have missed
        them."""
        notices = tuple(notice for _, notice in sorted(self.known.items()) if notice.leader == self._me)
        return Frame(notices=notices) if notices else None


PLACES = 32
PLACES_MIN = 8
"""Elections that run together share their frames and syncs. Fewer would hardly unburden a node, and take far longer."""
TRIES = 50
FIRST_WORD = 3
"""Number of election timeouts that other replicas let pass for the preferred leader of a new group. The count restarts
whenever its node wins an election, because this group's turn may still come."""


class ElectionLimiter:
    """Limits the number of concurrent elections across all Raft groups on a node.

    A node that is given a thousand partitions, or learns that the leader of as many is dead, would request votes in all
    of them at once. If that takes longer than an election timeout, the responses arrive too late, all replicas campaign
    again, and hardly any leader is elected. So a replica needs a slot to campaign:

        timer, or new ──campaign_allowed──> slot ──elected, lost, or timed out──> slot for the next in line
                              └─────> waits ──────────────────────────────────────^

    The number of slots adapts like TCP's congestion window: it halves after an election that timed out, and grows by
    one after each that finished in time. An election takes three round trips (pre-vote, vote and first entry), and each
    has a whole timeout. On an overloaded node the timeout is little more than one round trip, so with one timeout for
    all three, every election would count as late however few there were.

    A group that cannot reach a majority takes no slot, because it must not block groups that can elect. But the silent
    nodes may only be overloaded, and requests from every group would keep them so. Such groups therefore have a
    separate allowance of ``PLACES`` campaigns per timeout.

    A leader that was silent may also be heard again. The groups that have not campaigned yet then go back to it
    (``cancel_elections_led_by``), so that one late heartbeat does not cause an election in every group that it leads.

    In a new group the preferred leader goes first: it may wait long for its slot, and other replicas whose timers
    expire meanwhile would only take its votes.

    `timeout` returns the election timeout. A silent node counts as reachable for that long.
    """

    def __init__(
        self, hosted: Mapping[GroupId, Replica], heartbeats: NodeHeartbeats, timeout: Callable[[], int]
    ) -> None:
        self._hosted_replicas = hosted
        self._heartbeats = heartbeats
        self._timeout = timeout
        self._slot_limit = PLACES
        self._slots_reclaimed_at: Tick | None = None
        """When slots were last reclaimed."""
        self._running_elections: dict[GroupId, tuple[int, Tick]] = {}
        """The groups that hold a slot, each with the furthest round trip of its election and when that began."""
        self._groups_awaiting_slot: dict[GroupId, Term] = {}
        """The groups that wait for a slot, with the term in which each began to wait."""
        self._groups_without_majority: dict[GroupId, Term] = {}
        """The groups that could not reach a majority and were not allowed to campaign, each with its term."""
        self._unanswered_campaign_times: deque[Tick] = deque(maxlen=PLACES)
        """When the latest campaigns began that could not reach a majority."""
        self._first_campaigns_left: dict[GroupId, int] = {}
        """New groups whose preferred leader is on this node, with the campaigns left. It campaigns at every heartbeat
        while the other nodes create their replicas."""
        self._deferrals_to_preferred: dict[GroupId, tuple[ReplicaId, int, int]] = {}
        """New groups with a preferred leader elsewhere: that replica, the timeouts still granted to it, and the last
        seen version of its node's led set."""

    def add(self, group_id: GroupId, now: Tick) -> None:
        """Register a new Raft group that the local replica should lead."""
        self._first_campaigns_left[group_id] = TRIES
        self._start_campaigns([group_id], now)

    def defer_to_preferred(self, group_id: GroupId, first: ReplicaId) -> None:
        """Register a new Raft group whose preferred leader is another replica, `first`, so that the local replica
        delays its own election.
        """
        self._deferrals_to_preferred[group_id] = first, FIRST_WORD, self._heartbeats.peer(first.node).held_version

    def on_role_changed(self, replica: Replica) -> None:
        """Note that a Raft group is no longer new once it has a term, and no longer waits once it has a leader. Call
        this whenever the term or the leader may have changed."""
        if replica.node.leader is not None:
            self._stop_waiting(replica.id)
        if replica.node.term:
            self._first_campaigns_left.pop(replica.id, None)
            self._deferrals_to_preferred.pop(replica.id, None)

    def forget(self, group_id: GroupId) -> None:
        """Forget a removed Raft group."""
        for table in (
            self._first_campaigns_left,
            self._deferrals_to_preferred,
            self._groups_awaiting_slot,
            self._groups_without_majority,
            self._running_elections,
        ):
            table.pop(group_id, None)

    @property
    def has_delayed_elections(self) -> bool:
        """Whether any Raft groups are waiting to start an election, because too many are running on this node."""
        return bool(self._groups_awaiting_slot)

    def campaign_allowed(self, replica: Replica, now: Tick) -> bool:
        """Return whether the replica may start an election now. If not, it waits until fewer elections are running on
        this node (``start_delayed_elections``), or lets another replica go first.
        """
        if replica.id == CONTROLLER_GROUP:
            return True
        self._groups_without_majority.pop(replica.id, None)
        if not self._can_win(replica, now):
            return self._may_ask_silent_nodes(replica, now)
        if replica.id in self._running_elections:
            return True
        if self._defers_to_preferred(replica.id, now):
            return False
        if not self._has_free_slot(now):
            self._groups_awaiting_slot.setdefault(replica.id, replica.node.term)
            return False
        self._groups_awaiting_slot.pop(replica.id, None)
        self._running_elections[replica.id] = 0, now
        return True

    def cancel_elections_led_by(self, node: NodeId, led_version: int) -> list[tuple[GroupId, Term]]:
        """Cancel the delayed elections of the Raft groups that `node` still leads, and return each (group, term).

        Call this for a heartbeat from `node`, which names `led_version`. The heartbeat counts as a Raft heartbeat of
        these groups, just as it does for the groups that had not given up on their leader.
        """
        peer = self._heartbeats.peer(node)
        if not (self._groups_awaiting_slot or self._groups_without_majority) or peer.held_version != led_version:
            return []
        led = sorted(peer.held.items() & (self._groups_awaiting_slot | self._groups_without_majority).items())
        for group_id, _ in led:
            self._stop_waiting(group_id)
        return led

    def _stop_waiting(self, group_id: GroupId) -> None:
        self._groups_awaiting_slot.pop(group_id, None)
        self._groups_without_majority.pop(group_id, None)

    def start_delayed_elections(self, now: Tick) -> list[GroupId]:
        """Start the elections that were delayed by the limit on concurrent elections, as far as the limit now allows,
        unless another replica has already started one. Return their Raft groups.
        """
        held: list[GroupId] = []
        while self._groups_awaiting_slot and self._has_free_slot(now):
            group_id = next(iter(self._groups_awaiting_slot))
            if self._is_election_still_needed(group_id, self._groups_awaiting_slot.pop(group_id)):
                held += self._start_campaigns([group_id], now)
        return held

    def retry_first_elections(self, now: Tick) -> list[GroupId]:
        """Retry the first election of the new Raft groups that this node should lead and that have had none yet. Call
        this at every heartbeat.
        """
        asking = [group_id for group_id in self._first_campaigns_left if group_id not in self._groups_awaiting_slot]
        for group_id in asking:
            self._first_campaigns_left[group_id] -= 1
            if not self._first_campaigns_left[group_id]:
                del self._first_campaigns_left[group_id]
        return self._start_campaigns(
            [group_id for group_id in asking if self._is_election_still_needed(group_id, Term(0))], now
        )

    def _start_campaigns(self, group_ids: list[GroupId], now: Tick) -> list[GroupId]:
        for group_id in group_ids:
            self._hosted_replicas[group_id].node.campaign(now)
        return group_ids

    def _may_ask_silent_nodes(self, replica: Replica, now: Tick) -> bool:
        if (
            len(self._unanswered_campaign_times) == PLACES
            and now - self._unanswered_campaign_times[0] < self._timeout()
        ):
            self._groups_without_majority[replica.id] = replica.node.term
            return False
        self._unanswered_campaign_times.append(now)
        return True

    def _has_free_slot(self, now: Tick) -> bool:
        if len(self._running_elections) >= self._slot_limit and self._slots_reclaimed_at != now:
            self._slots_reclaimed_at = now
            self._reclaim_slots(now)
        return len(self._running_elections) < self._slot_limit

    def _defers_to_preferred(self, group_id: GroupId, now: Tick) -> bool:
        if group_id not in self._deferrals_to_preferred:
            return False
        first, timers, version = self._deferrals_to_preferred[group_id]
        newest = self._heartbeats.peer(first.node).held_version
        if newest != version:
            timers = FIRST_WORD
        is_fit = not self._heartbeats.is_dead_or_silent(first, now, self._timeout()) and not self._heartbeats.is_short(
            first
        )
        if not timers or not is_fit:
            del self._deferrals_to_preferred[group_id]
            return False
        self._deferrals_to_preferred[group_id] = first, timers - 1, newest
        return True

    def _is_election_still_needed(self, group_id: GroupId, term: Term) -> bool:
        """Return whether the Raft group has no leader and no election has begun since `term`."""
        node = self._hosted_replicas[group_id].node
        return node.leader is None and node.term == term

    def _can_win(self, replica: Replica, now: Tick) -> bool:
        timeout = self._timeout()

        def is_there(member: ReplicaId) -> int:
            return member == replica.me or not self._heartbeats.is_dead_or_silent(member, now, timeout)

        return bool(quorum_value(replica.node.membership, is_there))

    def _reclaim_slots(self, now: Tick) -> None:
        """Stop counting elections that have finished or timed out toward the limit on concurrent elections."""
        timeout = self._timeout()
        late = False
        for group_id, (furthest, since) in list(self._running_elections.items()):
            round_trip = _election_phase(self._hosted_replicas[group_id])
            if round_trip is None:
                self._slot_limit = min(PLACES, self._slot_limit + 1)
            elif round_trip > furthest:
                self._running_elections[group_id] = round_trip, now
                continue
            elif now - since >= timeout:
                late = True
            else:
                continue
            del self._running_elections[group_id]
        if late:
            self._slot_limit = max(PLACES_MIN, self._slot_limit // 2)


_ROUND_TRIPS = {Role.PRE_CANDIDATE: 0, Role.CANDIDATE: 1, Role.LEADER: 2}


def _election_phase(replica: Replica) -> int | None:
    """Return which round trip of its election the replica is in, or None if it is not campaigning. A new leader counts
    until a majority has heard from it."""
    return None if replica.can_serve() else _ROUND_TRIPS.get(replica.node.role)
