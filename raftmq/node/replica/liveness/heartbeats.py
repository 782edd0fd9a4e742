"""Liveness between nodes, not between replicas: its cost must not grow with partitions times peers.

Every interval a node sends each other node one heartbeat. It names the version of the sender's *led set* for that
receiver: the groups that the sender leads and the receiver holds, with their terms. The list itself travels only
while the receiver holds another version, and then, as a rule, only what has changed (``led_sets``). The receiver
follows those groups' leaders as long as the node is heard; a follower's timer asks for the node's last sign of life
only when it fires (``leader_contact``).

The acknowledgement says which version is held now, and *disputes* the groups whose leader the receiver does not follow:
its own term is higher, or it has no such replica. A leader counts a follower as alive only if that follower's node
acknowledged a version that holds the group and does not dispute it (``follower_contact``), so a leader whose followers
went on to another term steps down, as Raft's check-quorum asks. An acknowledgement that says nothing new leaves with
the receiver's next heartbeat.

Pure: time comes in as ticks, frames go out as values.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import TYPE_CHECKING

from raftmq.common.ids import BootCount, GroupId, NodeId, ReplicaId, StoreId, Term, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.node.interfaces import Clock, DiskLevel, NodeHeartbeat, NodeHeartbeatAck, PeerInfo
from raftmq.node.replica.liveness.election_timeout import AdaptiveTimeout
from raftmq.node.replica.liveness.led_sets import LedGroups, differences

if TYPE_CHECKING:
    from raftmq.node.replica.replica import Replica

NEVER = Tick(-(1 << 62))
LAST_WORDS = 500
"""So long after the death of a process frames of it may still be read. One of a leader would bring the leader back to
life, for a whole election timeout."""


@dataclass(slots=True)
class PeerState:
    """What is known of one other node, as it said last, and what was sent to it. The defaults: it was never heard."""

    # as the one who hears
    boot: BootCount = BootCount(0)
    store: StoreId = StoreId(0)
    """The disk that it speaks for."""
    heard: Tick = NEVER
    """When any frame of it arrived last."""
    disk: DiskLevel = DiskLevel.AMPLE
    is_leaving: bool = False
    downgrade_window_ms: int = 0
    lateness: int = 0
    """How late it expects to be, in milliseconds."""
    kafka_address: tuple[str, int] | None = None
    wall_offset: int | None = None
    """Its wall clock less this node's monotonic one, as of its last heartbeat; None: not known."""
    held_version: int = 0
    """Of its led set, as it is known here: another one whenever it was elected, or leads no more."""
    held: dict[GroupId, Term] = field(default_factory=dict)
    disputed: dict[GroupId, Term] = field(default_factory=dict)
    acked_last: tuple[int, dict[GroupId, Term]] | None = None
    """The version and the disputes of the last acknowledgement that was sent; None: to this process there was none."""
    unacked: int = 0
    """Sequence of a heartbeat that is acknowledged with the next one the other way; 0: there is none."""
    # as the one who leads
    led: LedGroups = field(default_factory=LedGroups)
    takes_changes: bool = False
    acked_version: int = 0
    acked: Tick = NEVER
    disputes: dict[GroupId, Term] = field(default_factory=dict)
    sequence: int = 0


_UNKNOWN_PEER = PeerState()


class NodeHeartbeats:
    """All of one node's liveness. ``local_term(group)``: the term of this node's replica, None without one."""

    def __init__(self, local_term: Callable[[GroupId], Term | None]) -> None:
        self.disk = DiskLevel.AMPLE
        """Room on this node's disk; sent with every heartbeat."""
        self.is_leaving = False
        """This node is about to stop: others are to hand it nothing to lead, and to wait for nothing that it holds."""
        self.downgrade_window_ms = 0
        """How long this node wants the cluster version to stay after an upgrade; 0: until an operator raises it."""
        self.lateness = 0
        """How late this node expects to be, in milliseconds: see ``AdaptiveTimeout``."""
        self.kafka_address: tuple[str, int] | None = None
        """Where Kafka's clients reach this node; to be set before the first heartbeat. None: nowhere."""
        self._shaken: Callable[[NodeId, Collection[GroupId] | None], None] = lambda node, groups: None
        self._local_term = local_term
        self._peers: dict[NodeId, PeerState] = {}
        self._dead: dict[NodeId, tuple[BootCount, Tick]] = {}
        """Processes that are known to be gone, and since when."""
        self._first_version = 1
        """Of new led sets. A node that is forgotten and then known again must not take a new set for an old one."""

    def on_less_contact(self, listener: Callable[[NodeId, Collection[GroupId] | None], None]) -> None:
        """`listener` is called with a node and groups (None: all) before ``leader_contact`` and ``follower_contact``
        say less of that node's replicas than they do now. Silence is not reported: see ``is_steady``.
        """
        self._shaken = listener

    def set_disk(self, level: DiskLevel) -> None:
        """How much room this node's disk has now."""
        self.disk = level

    # -- membership of the cluster ---------------------------------------------------------------------------------

    def set_peers(self, nodes: list[NodeId]) -> None:
        """The other nodes of the cluster."""
        for gone in [node for node in self._peers if node not in nodes]:
            self._shaken(gone, None)
            self._first_version = max(self._first_version, self._peers.pop(gone).led.version + 1)
        for node in nodes:
            if node not in self._peers:
                self._peers[node] = PeerState(led=LedGroups(self._first_version))

    @property
    def nodes(self) -> list[NodeId]:
        return sorted(self._peers)

    def peer(self, node: NodeId) -> PeerState:
        """What is known of `node`, to be read only."""
        return self._peers.get(node, _UNKNOWN_PEER)

    # -- what this node leads --------------------------------------------------------------------------------------

    def lead(self, group: GroupId, term: Term, nodes: set[NodeId]) -> None:
        """This node leads `group` in `term`; `nodes` hold its replicas."""
        for node, peer in self._peers.items():
            if node not in nodes:
                self._unlead(peer, group)
            elif peer.led.terms.get(group) != term:
                peer.led.put(group, term)
                peer.disputes.pop(group, None)

    def unlead(self, group: GroupId) -> None:
        """This node no longer leads `group`. Must be called before any message of the next leader leaves."""
        for peer in self._peers.values():
            self._unlead(peer, group)

    @staticmethod
    def _unlead(peer: PeerState, group: GroupId) -> None:
        if group in peer.led.terms:
            peer.led.remove(group)
            peer.disputes.pop(group, None)

    def beat(self, node: NodeId, wall_ms: int = 0) -> NodeHeartbeat:
        """The heartbeat for `node`, to be sent now."""
        peer = self._peers[node]
        peer.sequence += 1
        known = peer.acked_version == peer.led.version
        led = None if known else peer.led.for_holder_of(peer.acked_version if peer.takes_changes else 0)
        return NodeHeartbeat(
            peer.sequence,
            peer.led.version,
            led,
            self.disk,
            wall_ms,
            self.is_leaving,
            self.downgrade_window_ms,
            self.lateness,
            None if known else self.kafka_address,
        )

    def defer_ack(self, sender: PeerInfo, beat: NodeHeartbeat, ack: NodeHeartbeatAck) -> bool:
        """Whether `ack`, the answer to `beat`, can wait for this node's next heartbeat to `sender`: it says only what
        the one before said. It halves the messages between idle nodes. False: it is to be sent now.

        A leader relies on an acknowledgement from when it arrives. The one that waited is made when it leaves
        (``deferred_ack``), and only if a heartbeat has arrived since the last one left: so it says as much about this
        moment as one that is sent at once, and a node that hears nothing acknowledges nothing.
        """
        peer = self._peers.get(sender.node)
        if peer is None:
            return False
        content = ack.led_version, ack.disputed
        if peer.acked_last != content or beat.led_version != ack.led_version:
            peer.acked_last, peer.unacked = content, 0
            return False
        peer.unacked = beat.sequence
        return True

    def deferred_ack(self, node: NodeId) -> NodeHeartbeatAck | None:
        """What is to leave with the heartbeat for `node` that is sent now."""
        peer = self._peers[node]
        if not peer.unacked:
            return None
        ack = NodeHeartbeatAck(peer.unacked, peer.held_version, dict(sorted(peer.disputed.items())))
        peer.acked_last, peer.unacked = (ack.led_version, ack.disputed), 0
        return ack

    def on_ack(self, sender: PeerInfo, ack: NodeHeartbeatAck, now: Tick) -> list[tuple[GroupId, Term]]:
        """Take an acknowledgement; returns (group, higher term) of leaderships that are over."""
        peer = self._peers.get(sender.node)
        if peer is None or ack.led_version > peer.led.version:
            return []
        disputes = {group: term for group, term in ack.disputed.items() if group in peer.led.terms}
        if ack.led_version < peer.acked_version:
            self._shaken(sender.node, None)
        elif disputed := disputes.keys() - peer.disputes.keys():
            self._shaken(sender.node, disputed)
        peer.acked, peer.acked_version, peer.disputes = now, ack.led_version, disputes
        peer.takes_changes = ack.takes_changes
        peer.led.acknowledged(ack.led_version)
        return [(group, term) for group, term in sorted(peer.disputes.items()) if term > peer.led.terms[group]]

    # -- what other nodes lead -------------------------------------------------------------------------------------

    def heard(self, sender: PeerInfo, now: Tick) -> bool:
        """A frame of `sender` arrived. True if its process is not the one heard before (a restart)."""
        peer = self._peers.get(sender.node)
        if peer is None:
            return False
        restarted = peer.boot != sender.boot or peer.store != sender.store
        if restarted:
            if sender.boot < peer.boot and sender.store == peer.store:
                return False  # a late frame of an earlier process
            self._shaken(sender.node, None)
            peer.boot, peer.store = sender.boot, sender.store
            peer.held, peer.held_version, peer.disputed = {}, 0, {}
            peer.acked_last, peer.unacked = None, 0
            peer.acked_version = 0
        peer.heard = now
        if sender.node in self._dead and self._dead[sender.node][0] != sender.boot:
            del self._dead[sender.node]  # another process; a late frame of the dead one proves nothing
        return restarted

    def lost(self, node: NodeId, boot: BootCount, now: Tick) -> bool:
        """There is proof that this process of `node` is gone. False if another one was heard meanwhile."""
        if self.peer(node).boot not in (boot, 0):
            return False
        self._dead[node] = boot, now
        return True

    def is_outdated(self, sender: PeerInfo, now: Tick) -> bool:
        """What `sender` says does not count: it is an earlier process of its node, or of no node of this cluster; or it
        is gone, and its last words have yet to be read. Not for long: whatever the proof, who goes on talking lives."""
        boot, since = self._dead.get(sender.node, (0, NEVER))
        return self.peer(sender.node).boot != sender.boot or (boot == sender.boot and now - since < LAST_WORDS)

    def reached(self, node: NodeId) -> None:
        """A stream to `node` was established: whatever runs there is alive."""
        self._dead.pop(node, None)

    def is_dead(self, member: ReplicaId) -> bool:
        """The process that held this replica is known to be gone, or its node to speak for another disk."""
        return member.node in self._dead or self.peer(member.node).store not in (0, member.store)

    def is_short(self, member: ReplicaId) -> bool:
        """The disk of this replica is running full, or is full; or its node is about to stop."""
        peer = self.peer(member.node)
        return peer.disk is not DiskLevel.AMPLE or peer.is_leaving

    def on_heartbeat(
        self, sender: PeerInfo, beat: NodeHeartbeat
    ) -> tuple[NodeHeartbeatAck, list[tuple[GroupId, Term]]]:
        """Take a heartbeat; returns the answer, and (group, term) of leaderships that are new here."""
        peer = self._peers.get(sender.node)
        if peer is None:
            return NodeHeartbeatAck(beat.sequence, 0, {}), []
        peer.disk, peer.is_leaving, peer.lateness = beat.disk, beat.is_leaving, beat.lateness_ms
        peer.downgrade_window_ms = beat.downgrade_window_ms
        if beat.wall_ms:
            peer.wall_offset = beat.wall_ms - peer.heard
        changed: list[tuple[GroupId, Term]] = []
        if beat.led is not None and (found := differences(beat.led, peer.held, peer.held_version)) is not None:
            changed, lost = found
            if lost:
                self._shaken(sender.node, lost)
            for group in lost:
                del peer.held[group]
                peer.disputed.pop(group, None)
            peer.held.update(changed)
            peer.held_version = beat.led.version
            peer.kafka_address = beat.kafka_address
            for group, _ in changed:
                self._dispute(peer, group)
        # Otherwise, if it leads other groups than we know of, the answer names the old version and the list follows.
        return NodeHeartbeatAck(beat.sequence, peer.held_version, dict(sorted(peer.disputed.items()))), changed

    def term_changed(self, group: GroupId) -> None:
        """The term of this node's replica changed, or the replica came or went."""
        for peer in self._peers.values():
            if group in peer.held:
                self._dispute(peer, group)

    def _dispute(self, peer: PeerState, group: GroupId) -> None:
        local = self._local_term(group)
        if local is None or local > peer.held[group]:
            peer.disputed[group] = Term(0) if local is None else local
        else:
            peer.disputed.pop(group, None)

    # -- questions ---------------------------------------------------------------------------------------------------

    def last_contact(self, replica: Replica, member: ReplicaId) -> Tick:
        """When `member` was last known to follow the leader here, or to be the leader that is followed here."""
        contact = self.follower_contact if replica.is_leader else self.leader_contact
        return contact(replica.id, replica.node.term, member)

    def leader_contact(self, group: GroupId, term: Term, leader: ReplicaId) -> Tick:
        """When `leader` was last known to lead `group` in `term`."""
        peer = self.peer(leader.node)
        return peer.heard if peer.store == leader.store and peer.held.get(group) == term else NEVER

    def follower_contact(self, group: GroupId, term: Term, member: ReplicaId) -> Tick:
        """When `member` was last known to follow this node's leadership of `group` in `term`."""
        peer = self.peer(member.node)
        if peer.store != member.store or peer.led.terms.get(group) != term:
            return NEVER
        if group in peer.disputes or peer.acked_version < peer.led.added_in[group]:
            return NEVER
        return peer.acked

    def plausible_wall(self, now: Tick, wall_ms: int) -> int:
        """`wall_ms`, which this node's clock shows, as far as the clocks of the others bear it out: never earlier than
        most of them, nor later. Of two clocks either may be wrong."""
        offsets = [peer.wall_offset for peer in self._peers.values() if peer.wall_offset is not None]
        clocks = sorted([wall_ms, *[now + offset for offset in offsets]])
        return min(max(wall_ms, clocks[(len(clocks) - 1) // 2]), clocks[len(clocks) // 2])

    def is_steady(self, node: NodeId, since: Tick) -> bool:
        """`node` was heard, and has acknowledged a heartbeat, at `since` or later."""
        peer = self.peer(node)
        return min(peer.heard, peer.acked) >= since

    def silence(self, node: NodeId, now: Tick) -> int:
        """Milliseconds since `node` was heard last; far more than any timeout if it never was."""
        return now - self.peer(node).heard

    def is_gone(self, member: ReplicaId, now: Tick, adaptive_timeout: int) -> bool:
        """Its process is known to be gone, or was not heard of for longer than `adaptive_timeout`."""
        return self.is_dead(member) or self.silence(member.node, now) > adaptive_timeout


STALL = 3
"""So many heartbeats apart a process has no chance to tick only if it stood still."""


class ReplicaTimers:
    """When each group of a node wants to be looked at for the sake of time alone: a heap, not a loop over all of them.

    A group with nothing to do would still be looked at once per election timeout, to find that its leader lives, or its
    followers. A thousand of them would be a thousand looks a second, each at a moment of its own. So a group that was
    looked at in vain *rests* on the nodes that it heard of:

        heap ──due──> tick ──nothing──> resting on nodes ──one of them is silent, or shaken; or an input──> heap

    Nothing is decided later than without that. A node that was heard lately, at every look, can be the reason of no
    election; once it was silent for `adaptive_timeout` ticks, all that rests on it is back in the heap before the first
    of their timers runs out. What the node's word is worth for a group may also change by what the node says, which
    ``on_less_contact`` reports, or by what is done with the group, which is an input, and ``reschedule`` follows. Nor
    is anything decided sooner: a group takes in how lately it heard of the node while that still counts.

    A process that stood still, as on a machine that was paused, has yet to read what the others said meanwhile. It
    listens first: by what it knows at that moment all leaders would be silent, and all followers gone.

    ``_scheduled`` says which entry of the heap counts for a group; the others were overtaken, and are skipped.

    `touch` is called with groups that have something to do. `adaptive_timeout`: of this node; without it, as where
    nobody is ever late.
    """

    def __init__(
        self,
        hosted: Mapping[GroupId, Replica],
        heartbeats: NodeHeartbeats,
        clock: Clock,
        touch: Callable[[GroupId], None],
        config: RaftConfig,
        adaptive_timeout: AdaptiveTimeout | None = None,
    ) -> None:
        self._hosted = hosted
        self._heartbeats = heartbeats
        self._clock = clock
        self._touch = touch
        self._interval = config.heartbeat_interval
        self._adaptive_timeout = adaptive_timeout or AdaptiveTimeout(config, heartbeats)
        self._ticked = clock.tick()
        self._listens_until: Tick | None = None
        """None: it does not have to."""
        self._heap: list[tuple[Tick, GroupId]] = []
        self._scheduled: dict[GroupId, Tick] = {}
        self._resting: dict[NodeId, set[GroupId]] = {}
        """By node that they rest on. Those that were scheduled since may still be here."""
        heartbeats.on_less_contact(self.wake)

    def reschedule(self, replica: Replica) -> None:
        """Its deadline may be another one now."""
        wanted, group_id = replica.deadline(), replica.id
        if wanted != self._scheduled.get(group_id):
            if wanted is None:
                del self._scheduled[group_id]
            else:
                self._scheduled[group_id] = wanted
                heappush(self._heap, (wanted, group_id))

    def forget(self, group_id: GroupId) -> None:
        """The group is gone."""
        self._scheduled.pop(group_id, None)

    def nearest(self, otherwise: Tick) -> Tick:
        """The first of all, `otherwise` included. A group that is written to moves its deadline at every entry: nobody
        is to be woken for those that were overtaken."""
        while self._heap and not self._counts(*self._heap[0]):
            heappop(self._heap)
        if self._listens_until is not None or not self._heap:
            return otherwise
        return min(otherwise, self._heap[0][0])

    def tick(self, now: Tick) -> None:
        """Let time pass for every group whose time has come. To be called at every heartbeat at least."""
        stood_still, self._ticked = now - self._ticked > STALL * self._interval, now
        if self._listens_until is not None:  # not twice in a row: a machine that is always late is to elect, too
            if now < self._listens_until:
                return
            self._listens_until = None
        elif stood_still:
            self._listens_until = Tick(now + self._interval)
            return
        since = self._heard_since(now)
        for group in self._due(now):
            if group.tick(now):
                self._touch(group.id)
            elif not self._rests(group, since):
                self.reschedule(group)

    def wake(self, node: NodeId, groups: Collection[GroupId] | None = None) -> None:
        """What rests on `node`, of `groups` if they are named, is to be looked at again when its time comes."""
        resting = self._resting.pop(node, set())
        if groups is not None:
            self._resting[node] = resting
            resting = resting.intersection(groups)
            self._resting[node] -= resting
        for group_id in sorted(resting):
            group = self._hosted.get(group_id)
            if group is not None and group_id not in self._scheduled:
                if self._listens_until is None and group.tick(self._clock.tick()):
                    self._touch(group_id)
                else:
                    self.reschedule(group)

    def wake_silent(self, now: Tick) -> None:
        """The same for nodes that were not heard for too long. To be called at every heartbeat."""
        since = self._heard_since(now)
        for node in sorted(self._resting):
            if not self._heartbeats.is_steady(node, since):
                self.wake(node)

    def _heard_since(self, now: Tick) -> Tick:
        """How long a node may be silent while groups rest on it. With the time between two heartbeats it must be less
        than the shortest election timeout that any group has now."""
        return Tick(now - self._adaptive_timeout.shortest + 2 * self._interval)

    def _rests(self, replica: Replica, since: Tick) -> bool:
        nodes = {member.node for member in replica.idle_while_alive(since)}
        if not nodes or not all(self._heartbeats.is_steady(node, since) for node in nodes):
            return False
        for node in nodes:
            self._resting.setdefault(node, set()).add(replica.id)
        return True

    def _due(self, now: Tick) -> list[Replica]:
        """Groups whose deadline has passed, each of them once."""
        found: list[Replica] = []
        while self._heap and self._heap[0][0] <= now:
            at, group_id = heappop(self._heap)
            if self._counts(at, group_id):
                del self._scheduled[group_id]
                found.append(self._hosted[group_id])
        return found

    def _counts(self, at: Tick, group_id: GroupId) -> bool:
        return self._scheduled.get(group_id) == at and group_id in self._hosted
