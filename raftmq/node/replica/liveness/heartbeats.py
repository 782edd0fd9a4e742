"""Heartbeats between nodes instead of replicas, so that their cost does not grow with partitions times peers.

Every interval a node sends each other node one heartbeat. It names the version of the sender's *led set* for that
receiver: the groups that the sender leads and the receiver holds, with their terms. The set itself is sent only while
the receiver has a different version, and usually as a delta (``leadership_deltas``). The receiver treats those groups'
leaders as alive for as long as it hears from their node. A follower's election timer checks the time of the last
heartbeat only when it fires (``leader_contact``).

The acknowledgement says which version is held now, and *disputes* the groups whose leader the receiver does not follow:
its own term is higher, or it has no such replica. A leader counts a follower as alive only if that follower's node
acknowledged a version that holds the group and does not dispute it (``follower_contact``), so a leader whose followers
went on to another term steps down, as Raft's check-quorum requires. An acknowledgement that carries nothing new is sent
with the receiver's next heartbeat.

This module does no I/O. Callers pass in the time and send the returned frames.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from enum import Enum, auto

from raftmq.common.ids import BootCount, GroupId, NodeId, ReplicaId, StoreId, Term, Tick
from raftmq.node.io_interfaces import DiskSpaceLevel, ListenerAddresses, NodeHeartbeat, NodeHeartbeatAck, PeerInfo
from raftmq.node.replica.interfaces import ReplicaState
from raftmq.node.replica.liveness.leadership_deltas import LedGroups, gained_and_lost_leaderships

NEVER = Tick(-(1 << 62))
LAST_WORDS = 500
"""For this number of ticks after a process dies, its frames may still be read. A frame from a dead leader would make it
seem alive for a whole election timeout."""


@dataclass(slots=True)
class PeerState:
    """What one peer last reported, and what was sent to it. The defaults describe a peer that was never heard from."""

    # State as the receiver of the peer's heartbeats.
    boot: BootCount = BootCount(0)
    store: StoreId = StoreId(0)
    """The id of the peer's store."""
    heard: Tick = NEVER
    """When its last frame of any kind arrived. See ``discount_pause``."""
    disk: DiskSpaceLevel = DiskSpaceLevel.AMPLE
    is_leaving: bool = False
    downgrade_window_ms: int = 0
    lateness: int = 0
    """Its expected event loop delay, in milliseconds."""
    is_backlogged: bool = False
    waiting_ms: int = 0
    has_read_errors: bool = False
    kafka_address: tuple[str, int] | None = None
    listener_addresses: ListenerAddresses = ()
    wall_offset: int | None = None
    """Its wall clock minus this node's monotonic clock at its last heartbeat, or None if unknown."""
    held_version: int = 0
    """The known version of the set of Raft groups that the peer leads. It changes whenever the peer gains or loses a
    leadership."""
    held: dict[GroupId, Term] = field(default_factory=dict)
    disputed: dict[GroupId, Term] = field(default_factory=dict)
    acked_last: tuple[int, dict[GroupId, Term]] | None = None
    """The version and disputes of the last acknowledgement sent, or None if none was sent to this process."""
    unacked: int = 0
    """Sequence of a heartbeat whose acknowledgement goes out with this node's next heartbeat, or 0."""
    # State as the sender of heartbeats to the peer.
    led: LedGroups = field(default_factory=LedGroups)
    acked_version: int = 0
    acked: Tick = NEVER
    disputes: dict[GroupId, Term] = field(default_factory=dict)
    sequence: int = 0


_UNKNOWN_PEER = PeerState()


class SenderStatus(Enum):
    """Says which process of a node has sent a frame."""

    CURRENT = auto()
    RESTARTED = auto()
    """The frame is the first one from a new process."""
    OUTDATED = auto()
    """Raft must ignore the frame: its sender is not a member, is an earlier process of its node, or has just died. The
    last case expires, because a process that keeps sending is alive even if it was reported dead."""


class NodeHeartbeats:
    """Tracks the heartbeats between one node and all its peers. ``local_term(group)`` returns the term of the local
    replica, or None if there is none."""

    def __init__(
        self,
        local_term: Callable[[GroupId], Term | None],
        *,
        downgrade_window_ms: int = 0,
        kafka_address: tuple[str, int] | None = None,
        listener_addresses: ListenerAddresses = (),
    ) -> None:
        self.disk = DiskSpaceLevel.AMPLE
        """The free-space level of this node's disk, sent with every heartbeat."""
        self.is_leaving = False
        """Whether this node is about to stop. Peers then neither transfer leadership to it nor wait for its
        replicas."""
        self.downgrade_window_ms = downgrade_window_ms
        """How long this node wants the cluster version unchanged after an upgrade. 0 means until an operator raises
        it."""
        self.lateness = 0
        """This node's expected event loop delay, in milliseconds. See ``AdaptiveTimeout``."""
        self.loop_delay = 0
        """The same including single pauses, which elections ignore."""
        self.is_backlogged = False
        """Whether this node wants only small appends for now. See ``WriteBacklog``."""
        self.has_read_errors = False
        """Whether this node's disk refuses reads. Peers then prefer other nodes as leaders."""
        self.waiting_ms: Callable[[], int] = lambda: 0
        """Returns how long clients' work has recently waited for this node's scheduler."""
        self.kafka_address = kafka_address
        """This node's address for Kafka clients, or None."""
        self.listener_addresses = listener_addresses
        self._contact_loss_listener: Callable[[NodeId, Collection[GroupId] | None], None] = lambda node, groups: None
        self._local_term = local_term
        self._peers: dict[NodeId, PeerState] = {}
        self._dead_processes: dict[NodeId, tuple[BootCount, Tick]] = {}
        """Processes that are known to be gone, and since when."""
        self._initial_led_version = 1
        """The initial version of each set of led Raft groups. A node that is removed and added again must not mistake a
        new set for an old one."""

    def set_contact_loss_listener(self, listener: Callable[[NodeId, Collection[GroupId] | None], None]) -> None:
        """Register `listener` to be called when a peer's heartbeats are about to stop serving as Raft heartbeats for
        some Raft groups, so that the timers which those groups suspended while idle can be restarted.

        It receives the node and the affected Raft groups, or None for all (see ``leader_contact`` and
        ``follower_contact``). It is not called for a node that merely goes silent; see ``has_contact_since``.
        """
        self._contact_loss_listener = listener

    def discount_pause(self, pause_ms: int, now: Tick) -> None:
        """Move the last contact with each peer forward by `pause_ms`, for which this node did not run.

        That silence says nothing about the peers: they acknowledge only the heartbeats that they are sent, and those on
        the same machine may have been paused too.
        """
        for peer in self._peers.values():
            if peer.heard != NEVER:
                peer.heard = Tick(min(now, peer.heard + pause_ms))
            if peer.acked != NEVER:
                peer.acked = Tick(min(now, peer.acked + pause_ms))

    def set_disk_level(self, level: DiskSpaceLevel) -> None:
        """Set the free-space level of this node's disk."""
        self.disk = level

    # -- membership of the cluster ---------------------------------------------------------------------------------

    def set_peers(self, nodes: list[NodeId]) -> None:
        """Set the other nodes of the cluster."""
        for gone in [node for node in self._peers if node not in nodes]:
            self._contact_loss_listener(gone, None)
            self._initial_led_version = max(self._initial_led_version, self._peers.pop(gone).led.version + 1)
        for node in nodes:
            if node not in self._peers:
                self._peers[node] = PeerState(led=LedGroups(self._initial_led_version))

    @property
    def nodes(self) -> list[NodeId]:
        return sorted(self._peers)

    def peer(self, node: NodeId) -> PeerState:
        """Return the state of `node`. The caller must not modify it."""
        return self._peers.get(node, _UNKNOWN_PEER)

    # -- what this node leads --------------------------------------------------------------------------------------

    def note_leading(self, group: GroupId, term: Term, nodes: set[NodeId]) -> None:
        """Record that this node leads the Raft group `group` in `term`, with replicas on `nodes`."""
        for node, peer in self._peers.items():
            if node not in nodes:
                self._remove_leadership(peer, group)
            elif peer.led.terms.get(group) != term:
                peer.led.put(group, term)
                peer.disputes.pop(group, None)

    def note_not_leading(self, group: GroupId) -> None:
        """Record that this node no longer leads the Raft group `group`. Call this before sending any message to the
        next leader.
        """
        for peer in self._peers.values():
            self._remove_leadership(peer, group)

    @staticmethod
    def _remove_leadership(peer: PeerState, group: GroupId) -> None:
        if group in peer.led.terms:
            peer.led.remove(group)
            peer.disputes.pop(group, None)

    def build_heartbeat(self, node: NodeId, wall_ms: int = 0) -> NodeHeartbeat:
        """Return the heartbeat to send to `node` now."""
        peer = self._peers[node]
        peer.sequence += 1
        is_acknowledged = peer.acked_version == peer.led.version
        led = None if is_acknowledged else peer.led.changes_since(peer.acked_version)
        return NodeHeartbeat(
            peer.sequence,
            peer.led.version,
            led,
            self.disk,
            wall_ms,
            self.is_leaving,
            self.downgrade_window_ms,
            self.lateness,
            None if is_acknowledged else self.kafka_address,
            () if is_acknowledged else self.listener_addresses,
            self.is_backlogged,
            self.waiting_ms() + max(0, self.loop_delay - self.lateness),
            self.has_read_errors,
        )

    def defer_ack(self, sender: PeerInfo, beat: NodeHeartbeat, ack: NodeHeartbeatAck) -> bool:
        """Return whether the heartbeat acknowledgement `ack` can be piggybacked on this node's next heartbeat to
        `sender`, which it can if it repeats the previous one. This halves the messages between idle nodes. If False,
        send it now.

        A leader relies on an acknowledgement from the moment it arrives. A deferred one is built when it is sent
        (``deferred_ack``), and only if a heartbeat has arrived since the last one was sent. So it is as current as an
        immediate one, and a node that receives nothing acknowledges nothing.
        """
        peer = self._peers.get(sender.node)
        if peer is None:
            return False
        content = ack.led_version, ack.disputed
        if peer.acked_last != content or beat.led_version != ack.led_version:
            peer.acked_last = content
            peer.unacked = 0
            return False
        peer.unacked = beat.sequence
        return True

    def deferred_ack(self, node: NodeId) -> NodeHeartbeatAck | None:
        """Return the deferred acknowledgement to send with the current heartbeat to `node`, if any."""
        peer = self._peers[node]
        if not peer.unacked:
            return None
        ack = NodeHeartbeatAck(peer.unacked, peer.held_version, dict(sorted(peer.disputed.items())))
        peer.acked_last = (ack.led_version, ack.disputed)
        peer.unacked = 0
        return ack

    def on_ack(self, sender: PeerInfo, ack: NodeHeartbeatAck, now: Tick) -> list[tuple[GroupId, Term]]:
        """Process a peer's heartbeat acknowledgement. Return (group, term) for each Raft group in which the peer knows
        a higher term, so that this node must step down.
        """
        peer = self._peers.get(sender.node)
        if peer is None or ack.led_version > peer.led.version:
            return []
        disputes = {group: term for group, term in ack.disputed.items() if group in peer.led.terms}
        if ack.led_version < peer.acked_version:
            self._contact_loss_listener(sender.node, None)
        elif disputed := disputes.keys() - peer.disputes.keys():
            self._contact_loss_listener(sender.node, disputed)
        peer.acked = now
        peer.acked_version = ack.led_version
        peer.disputes = disputes
        peer.led.note_acknowledged(ack.led_version)
        return [(group, term) for group, term in sorted(peer.disputes.items()) if term > peer.led.terms[group]]

    # -- what other nodes lead -------------------------------------------------------------------------------------

    def note_frame(self, sender: PeerInfo, now: Tick) -> SenderStatus:
        """Record that a frame from `sender` arrived, and return how to treat the frame."""
        peer = self._peers.get(sender.node)
        if peer is None:
            return SenderStatus.OUTDATED
        status = SenderStatus.CURRENT
        if peer.boot != sender.boot or peer.store != sender.store:
            if sender.boot < peer.boot and sender.store == peer.store:
                return SenderStatus.OUTDATED
            status = SenderStatus.RESTARTED
            self._contact_loss_listener(sender.node, None)
            peer.boot = sender.boot
            peer.store = sender.store
            peer.held = {}
            peer.held_version = 0
            peer.disputed = {}
            peer.acked_last = None
            peer.unacked = 0
            peer.acked_version = 0
        peer.heard = now
        if sender.node in self._dead_processes:
            boot, died = self._dead_processes[sender.node]
            if boot != sender.boot:
                del self._dead_processes[sender.node]
            elif now - died < LAST_WORDS:
                return SenderStatus.OUTDATED
        return status

    def note_process_dead(self, node: NodeId, boot: BootCount, now: Tick) -> bool:
        """Record proof that this process of `node` is dead. Return False if another process has been heard since."""
        if self.peer(node).boot not in (boot, 0):
            return False
        self._dead_processes[node] = boot, now
        return True

    def note_connected(self, node: NodeId) -> None:
        """Record that a stream to `node` was established, so its process is alive."""
        self._dead_processes.pop(node, None)

    def is_dead(self, member: ReplicaId) -> bool:
        """Return whether the replica `member` is known to be gone: its node's process has died, or the node now runs on
        another data directory.
        """
        node, store = member
        return node in self._dead_processes or self._peers.get(node, _UNKNOWN_PEER).store not in (0, store)

    def is_short(self, member: ReplicaId) -> bool:
        """Return whether the node that hosts the replica `member` is low on disk space, out of disk space, or shutting
        down."""
        peer = self._peers.get(member.node, _UNKNOWN_PEER)
        return peer.disk is not DiskSpaceLevel.AMPLE or peer.is_leaving

    def on_heartbeat(
        self, sender: PeerInfo, beat: NodeHeartbeat
    ) -> tuple[NodeHeartbeatAck, list[tuple[GroupId, Term]]]:
        """Process a heartbeat. Return its acknowledgement, and (group, term) for each newly learned leadership."""
        peer = self._peers.get(sender.node)
        if peer is None:
            return NodeHeartbeatAck(beat.sequence, 0, {}), []
        peer.disk = beat.disk
        peer.is_leaving = beat.is_leaving
        peer.lateness = beat.lateness_ms
        peer.downgrade_window_ms = beat.downgrade_window_ms
        peer.is_backlogged = beat.is_backlogged
        peer.waiting_ms = beat.waiting_ms
        peer.has_read_errors = beat.has_read_errors
        if beat.wall_ms:
            peer.wall_offset = beat.wall_ms - peer.heard
        changed: list[tuple[GroupId, Term]] = []
        if (
            beat.led is not None
            and (changes := gained_and_lost_leaderships(beat.led, peer.held, peer.held_version)) is not None
        ):
            changed, lost = changes
            if lost:
                self._contact_loss_listener(sender.node, lost)
            for group in lost:
                del peer.held[group]
                peer.disputed.pop(group, None)
            peer.held.update(changed)
            peer.held_version = beat.led.version
            peer.kafka_address, peer.listener_addresses = beat.kafka_address, beat.listener_addresses
            for group, _ in changed:
                self._update_leadership_dispute(peer, group)
        # Otherwise, if it leads other groups than we know of, the acknowledgement names the old version and the list
        # follows.
        return NodeHeartbeatAck(beat.sequence, peer.held_version, dict(sorted(peer.disputed.items()))), changed

    def on_term_changed(self, group: GroupId) -> None:
        """Recheck whether this node accepts each peer's claim to lead the Raft group. Call this after the local replica
        has changed its term, or was created or removed."""
        for peer in self._peers.values():
            if group in peer.held:
                self._update_leadership_dispute(peer, group)

    def _update_leadership_dispute(self, peer: PeerState, group: GroupId) -> None:
        local = self._local_term(group)
        if local is None or local > peer.held[group]:
            peer.disputed[group] = Term(0) if local is None else local
        else:
            peer.disputed.pop(group, None)

    # -- queries -----------------------------------------------------------------------------------------------------

    def last_contact(self, replica: ReplicaState, member: ReplicaId) -> Tick:
        """Return when heartbeats between nodes last confirmed contact between the local `replica` and `member`, which
        is its follower or its leader.
        """
        contact = self.follower_contact if replica.is_leader else self.leader_contact
        return contact(replica.id, replica.node.term, member)

    def leader_contact(self, group: GroupId, term: Term, leader: ReplicaId) -> Tick:
        """Return when `leader` was last known to lead the Raft group `group` in `term`."""
        peer = self.peer(leader.node)
        return peer.heard if peer.store == leader.store and peer.held.get(group) == term else NEVER

    def follower_contact(self, group: GroupId, term: Term, member: ReplicaId) -> Tick:
        """Return when `member` was last known to follow this node's leadership of the Raft group `group` in `term`."""
        peer = self.peer(member.node)
        if peer.store != member.store or peer.led.terms.get(group) != term:
            return NEVER
        if group in peer.disputes or peer.acked_version < peer.led.added_in[group]:
            return NEVER
        return peer.acked

    def plausible_wall_ms(self, now: Tick, wall_ms: int) -> int:
        """Return this node's clock reading `wall_ms`, clamped so that it is neither earlier nor later than most nodes'
        clocks. With only two clocks it is unchanged, because either may be wrong."""
        offsets = [peer.wall_offset for peer in self._peers.values() if peer.wall_offset is not None]
        clocks = sorted([wall_ms, *[now + offset for offset in offsets]])
        return min(max(wall_ms, clocks[(len(clocks) - 1) // 2]), clocks[len(clocks) // 2])

    def has_contact_since(self, node: NodeId, since: Tick) -> bool:
        """Return whether `node` was heard from, and acknowledged a heartbeat, at `since` or later."""
        peer = self.peer(node)
        return min(peer.heard, peer.acked) >= since

    def has_lost(self, node: NodeId, since: Tick) -> bool:
        """Return whether `node` used to acknowledge heartbeats, and has not done so since `since`."""
        return NEVER < self.peer(node).acked < since

    def silence_ms(self, node: NodeId, now: Tick) -> int:
        """Return the milliseconds since `node` was last heard, without this node's own pauses. They exceed any timeout
        if it never was."""
        return now - self.peer(node).heard

    def is_dead_or_silent(self, member: ReplicaId, now: Tick, adaptive_timeout: int) -> bool:
        """Return whether the replica's process is known to be dead, or has been silent for over `adaptive_timeout`."""
        return self.is_dead(member) or self.silence_ms(member.node, now) > adaptive_timeout
