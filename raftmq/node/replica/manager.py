"""Runs all replicas of one node. Each pass over them (a *round*) yields one batch of disk writes, and one frame of
messages per peer and channel.

The manager is synchronous, like its replicas, and keeps their timers in one heap. A driver (asyncio in production,
virtual time in the simulator) calls ``round`` whenever ``wake`` requests it and ``tick`` at ``next_deadline``, and
reports which rounds have become durable.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import islice
from random import Random

from raftmq.common.ids import BootCount, Generation, GroupId, LogIndex, NodeId, Offset, ReplicaId, Term, Tick
from raftmq.core.raft.messages import Heartbeat, HeartbeatReply, Message
from raftmq.core.raft.types import Membership
from raftmq.core.records.state_machine import StateMachine, TopicKind
from raftmq.node.io_interfaces import (
    Channel,
    Clock,
    DiskSpaceLevel,
    DropReplica,
    Frame,
    GroupMessage,
    LeaderNotice,
    NodeHeartbeat,
    PeerInfo,
    PutEntries,
    PutNodeValue,
    PutReplica,
    ReplicaRow,
    SegmentDamaged,
    StorageError,
    Store,
    Transport,
    WriteOp,
)
from raftmq.node.replica.application import Application
from raftmq.node.replica.io_rounds import LinkFlowControl, ReadOrder, ReadResult, Round, RoundOutput
from raftmq.node.replica.leadership import Leadership
from raftmq.node.replica.liveness.election_timeout import AdaptiveTimeout
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats, SenderStatus
from raftmq.node.replica.liveness.leader_tracking import ElectionLimiter, LeaderTable, ReadBarriers, ReplicaEvents
from raftmq.node.replica.liveness.pending_message_buffer import EarlyMessages
from raftmq.node.replica.liveness.replica_timers import ReplicaTimers
from raftmq.node.replica.log import EntryCacheBudget
from raftmq.node.replica.log_summary import SUMMARY_EVERY_ENTRIES
from raftmq.node.replica.recovery import RecoveryParticipant, ReplicaOpener, ReplicaTombstones
from raftmq.node.replica.repair.damage import DamageLog
from raftmq.node.replica.repair.rebuilder import ReplicaRebuilder
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.resource_limits import carries_records
from raftmq.node.replica.settings import ReplicaSettings
from raftmq.node.replica.snapshots.installer import SnapshotInstaller
from raftmq.node.replica.state_flusher import StateFlusher
from raftmq.node.replica.stored_metadata import fresh_row, next_generation
from raftmq.node.replica.write_backlog import WriteBacklog

AT_ONCE = 200


class Worklist:
    """The Raft groups that have pending work, in order of arrival. Each pass of the replica manager takes a limited
    number of them.

    After a node dies, or when a large topic is created, thousands of groups have work at once. A single round for all
    of them would delay everything else, including heartbeats, for longer than an election timeout. `wake` requests
    another round.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._waiting_groups: dict[GroupId, None] = {}

    def add(self, group_id: GroupId) -> None:
        """Schedule a Raft group for processing."""
        self._waiting_groups[group_id] = None
        self._wake()

    def extend(self, group_ids: Iterable[GroupId]) -> None:
        for group_id in group_ids:
            self.add(group_id)

    def discard(self, group_id: GroupId) -> None:
        """Forget a removed Raft group."""
        self._waiting_groups.pop(group_id, None)

    def take(self) -> list[GroupId]:
        """Return the Raft groups to process in this pass of the replica manager, sorted by id. The others stay for the
        next pass.
        """
        if len(self._waiting_groups) <= AT_ONCE:
            waiting = self._waiting_groups
            self._waiting_groups = {}
            return sorted(waiting)
        first = list(islice(self._waiting_groups, AT_ONCE))
        for group_id in first:
            del self._waiting_groups[group_id]
        self._wake()
        return sorted(first)


class ReplicaManager:
    """Hosts all Raft replicas of one node, and batches their disk writes and messages. It must be used from a single
    thread.
    """

    def __init__(
        self,
        me: ReplicaId,
        settings: ReplicaSettings,
        store: Store,
        transport: Transport,
        clock: Clock,
        rng: Random,
        wake: Callable[[], None],
        events: ReplicaEvents,
        application: Application,
        *,
        rearm: Callable[[], None],
    ) -> None:
        """Create the manager. It calls `wake` when it has work, so that the caller runs ``round``. It calls `rearm`
        when ``next_deadline`` may have become earlier between those calls.
        """
        self.me = me
        self.barriers = ReadBarriers()
        self.heartbeats = NodeHeartbeats(
            self._local_term,
            downgrade_window_ms=settings.downgrade_window_ms,
            kafka_address=settings.kafka_address,
            listener_addresses=settings.listener_addresses,
        )
        self.restored_ms, self.cluster_id = settings.restored_ms, settings.cluster_id
        self.summary_every = SUMMARY_EVERY_ENTRIES
        """The least number of entries between two stored summaries of a log. Simulations lower it."""
        self._settings = settings
        self._store = store
        self._transport = transport
        self._link_flow_control = LinkFlowControl(transport.has_room, self._is_backlogged)
        self.write_backlog = WriteBacklog()
        self._clock = clock
        self._rng = rng
        self._wake = wake
        self.events = events
        self._rearm_timer = rearm
        self._application = application
        self.create_machine: Callable[[GroupId, TopicKind], StateMachine] = application.create_machine
        self._leader_table = LeaderTable(
            me.node, clock, self.heartbeats, self.barriers, events, application, settings.replica_lag_max
        )
        self.probation = self._leader_table.probation
        self.leaders: dict[GroupId, LeaderNotice] = self._leader_table.known
        """The newest leader announcement that this node has received for each Raft group."""
        self._hosted_replicas: dict[GroupId, Replica] = {}
        self.group: Callable[[GroupId], Replica | None] = self._hosted_replicas.get
        """Looks up this node's replica of a Raft group. Each record needs that ten times, so it is not a method."""
        self._dirty = Worklist(wake)
        self._mark_dirty = self._dirty.add
        self._later_rounds: deque[tuple[Tick, GroupId]] = deque()
        self.adaptive_timeout = AdaptiveTimeout(settings.raft, self.heartbeats, me)
        self._replica_timers = ReplicaTimers(
            self._hosted_replicas, self.heartbeats, clock, self._mark_dirty, settings.raft, self.adaptive_timeout
        )
        self._in_sync_recheck_groups: set[GroupId] = set()
        self._recently_written_groups: set[GroupId] = set()
        """Groups that have had a round since ``unwritten_replicas`` last found all their entries on disk."""
        self._early_messages = EarlyMessages()
        self.elections = ElectionLimiter(
            self._hosted_replicas, self.heartbeats, lambda: self.adaptive_timeout.timeout_for_leader(None)
        )
        self.flusher = StateFlusher(self._hosted_replicas, clock.tick(), settings)
        self.tails = EntryCacheBudget(settings.tail_bytes)
        self._outbox = RoundOutput(1, self._link_flow_control)
        """The next round, with the writes queued for it. They stay in order, because each row is derived from the one
        before."""
        self._rounds_in_flight: deque[Round] = deque()
        """The rounds that were handed to the driver and are not reported as persisted yet."""
        rows = store.replicas()
        self._next_generation = next_generation(rows)
        self.tombstones = ReplicaTombstones(store, self)
        self.installer = SnapshotInstaller(self, self.heartbeats, events.snapshot_ordered)
        self.damage = DamageLog(self.group)
        self.rebuilder = ReplicaRebuilder(self)
        self.recovering = RecoveryParticipant(self, store)
        for row in rows:
            self._open(row, is_starting=True)

    # -- groups ----------------------------------------------------------------------------------------------------

    @property
    def groups(self) -> dict[GroupId, Replica]:
        """Every replica on this node, by Raft group."""
        return dict(sorted(self._hosted_replicas.items()))

    @property
    def newest_term(self) -> Term:
        """The highest term of any replica on this disk, including removed replicas."""
        return max([self.tombstones.newest_term, *(group.newest_term for group in self._hosted_replicas.values())])

    @property
    def led_replicas(self) -> Mapping[GroupId, Replica]:
        """The replicas that this node leads, in no particular order. Background tasks use it to skip followers."""
        return self._leader_table.led

    @property
    def led_internal_groups(self) -> Mapping[GroupId, Replica]:
        """The internal Raft groups that this node leads. User partitions, of which there may be thousands, are
        excluded."""
        return self._leader_table.coordinated

    @property
    def coordinator_callbacks(self) -> list[Callable[[], None]]:
        """Callbacks that run whenever this node becomes the leader of an internal Raft group."""
        return self._leader_table.on_coordinating

    @property
    def leader_change_count(self) -> int:
        """A counter that changes whenever a new leader or in-sync set of any Raft group becomes known."""
        return self._leader_table.news

    def unwritten_replicas(self) -> list[Replica]:
        """Return the replicas that this node leads and that have entries which are not yet on its disk."""
        led = (
            group
            for group_id in sorted(self._recently_written_groups)
            if (group := self._leader_table.led.get(group_id))
        )
        behind = [group for group in led if group.node.persisted_index != group.node.last_index]
        self._recently_written_groups = {group.id for group in behind}
        return behind

    def leadership(self, group_id: GroupId) -> Leadership | None:
        """Return the leader state of a Raft group, or None if this node does not lead it."""
        return group.leadership if (group := self._hosted_replicas.get(group_id)) else None

    def create(
        self, group_id: GroupId, membership: Membership, eager: bool, is_new: bool = False,
        kind: TopicKind = TopicKind.RECORDS,
    ) -> Replica:  # fmt: skip
        """Create a replica with the Raft group's initial configuration.

        ``eager`` marks the preferred leader. ``is_new`` means that this disk has certainly never held a replica of the
        group. Otherwise it may have, if it has lost rows.
        """
        assert group_id not in self._hosted_replicas, f"group {group_id} has a replica here already"
        lost = None if is_new else self._store.identity.lost
        row = fresh_row(group_id, self.new_generation(), membership, lost, self.tombstones.term(group_id), kind)
        self.write([PutReplica(row)], must_sync=True)
        group = self._open(row, is_new=True)
        if eager:
            self.elections.add(group_id, self._clock.tick())
        for message in self._early_messages.take(group_id):
            self._deliver_raft_message(group_id, message, self._clock.tick())
        return group

    def drop(self, group_id: GroupId, lives_on: bool = True) -> None:
        """Remove a replica and its data. If the Raft group continues on other nodes (``lives_on``), calls are still
        forwarded to its leader, and a tombstone on disk preserves the replica's term.
        """
        group = self._remove(group_id)
        if lives_on:
            self.tombstones.note_removed(group_id, group.newest_term)
        self.write([DropReplica(group_id, generation) for generation in group.generations], must_sync=True)

    def forget(self, deleted: Collection[GroupId]) -> None:
        """Forget the leaders and the replica tombstones of deleted Raft groups."""
        self.tombstones.forget(deleted)
        for group_id in deleted:
            self.leaders.pop(group_id, None)

    def reopen(self, row: ReplicaRow) -> None:
        """Replace a replica with the one that `row` describes on disk, as a restart would."""
        self._remove(row.group)
        self._open(row)

    def _remove(self, group_id: GroupId) -> Replica:
        group = self._hosted_replicas.pop(group_id)
        self._leader_table.end(group)
        group.halt("the replica was removed from this node")
        self.elections.forget(group_id)
        for groups in (self._dirty, self._in_sync_recheck_groups, self._recently_written_groups):
            groups.discard(group_id)
        self.flusher.forget(group_id)
        self.tails.forget(group_id)
        self._application.remove_replica(group_id)
        self._replica_timers.forget(group_id)
        self.heartbeats.on_term_changed(group_id)
        self.installer.on_replica_dropped(group_id)
        return group

    def new_generation(self) -> Generation:
        self._next_generation = Generation(self._next_generation + 1)
        return Generation(self._next_generation - 1)

    def _open(self, row: ReplicaRow, is_new: bool = False, is_starting: bool = False) -> Replica:
        settings = self._settings.raft_config(row.group)
        rng = Random(self._rng.getrandbits(64))
        now = self._clock.tick()
        opening = ReplicaOpener(self, self._store, settings, rng, now, is_starting)
        group = opening.create(row) if is_new else opening.open(row)
        self._hosted_replicas[group.id] = group
        self._application.add_replica(group)
        if group.status.is_halted:
            self._leader_table.on_role_changed(group)
        self.heartbeats.on_term_changed(group.id)
        self._mark_dirty(group.id)
        return group

    def _local_term(self, group_id: GroupId) -> Term | None:
        group = self._hosted_replicas.get(group_id)
        return None if group is None or group.status.is_halted else group.node.term

    # -- one pass --------------------------------------------------------------------------------------------------

    def touch(self, group_id: GroupId) -> None:
        """Schedule a Raft group for the replica manager's next processing pass."""
        if group_id in self._hosted_replicas:
            self._mark_dirty(group_id)

    def touch_at(self, group_id: GroupId, due: Tick) -> None:
        """Schedule a Raft group for the first heartbeat from `due` on. The times must not decrease."""
        self._later_rounds.append((due, group_id))

    def catch_up(self, replica: Replica) -> None:
        """Prepare a replica for a read: it applies the entries that it has let gather, and further ones at once."""
        if replica.note_read(self._clock.tick()):
            self._after_event(replica)

    def write(
        self, ops: Iterable[WriteOp], written: Callable[[], None] | None = None, *, must_sync: bool = False
    ) -> None:
        """Add `ops` to the next disk write. `written` is called once they are written or, with `must_sync`, durable."""
        pending = self._outbox.round
        for op in ops:
            pending.ops.append(op)
            if type(op) is PutEntries:
                pending.entry_bytes += sum(entry.size for entry in op.entries)
        pending.must_sync = pending.must_sync or must_sync
        if written is not None:
            pending.written += (written,)
        self._wake()

    def flush_state(self) -> None:
        """Add all derived state that is not stored yet to the next disk write, and have that synced."""
        if ops := self.flusher.flush_all():
            self.write(ops, must_sync=True)

    def queued_ops(self) -> list[WriteOp]:
        """Return, in order, the writes that may not have reached the store yet. Do not call this during a round."""
        return [op for made in (*self._rounds_in_flight, self._outbox.round) for op in made.ops]

    def write_node_value(self, row: PutNodeValue, durable: Callable[[], None]) -> None:
        """Add a key and value that belong to the node, not to a replica, to the next disk write. ``durable`` is called
        once the write is synced.
        """
        self.write([row], durable, must_sync=True)

    def round(self) -> tuple[Round | None, list[ReadOrder]]:
        """Run one processing pass over the Raft groups that have work, and send their messages. Return the disk writes
        and reads for the caller to execute.

        The messages leave before the caches, timers and waiting requests are updated, so that the peers work meanwhile.
        """
        now = self._clock.tick()
        outbox = self._outbox
        links = self._link_flow_control
        made = outbox.round
        self._outbox = RoundOutput(made.number + 1, links)
        if waited := self.elections.start_delayed_elections(now) + links.begin():
            self._dirty.extend(waited)
        scheduled = filter(None, map(self._hosted_replicas.get, self._dirty.take()))
        advanced = [(group, group.advance(now, outbox)) for group in scheduled]
        outbox.send_frames(self._transport)
        for group, may_have_applied in advanced:
            if self._hosted_replicas.get(group.id) is not group:
                continue  # a callback of another replica has removed it
            if may_have_applied:
                self.on_progress(group)
            elif group.leadership is not None:  # an append alone concerns only producers and read barriers
                self._on_leader_progress(group)
                self.barriers.on_progress(group)
            self._recently_written_groups.add(group.id)
            self.tails.note_use(group)
            self._replica_timers.reschedule(group)
        if self._leader_table.untold:
            notices = self._leader_table.take_announcements()
            for node in self.heartbeats.nodes:
                self._transport.send(node, Channel.RAFT, notices)
        if made.is_empty:
            return None, outbox.reads
        self._rounds_in_flight.append(made)
        self.write_backlog.size += made.entry_bytes
        return made, outbox.reads

    def on_persisted(self, done: Round) -> None:
        """Report that the batch of disk writes `done` and all earlier ones are on disk, and synced if they had to be.
        This sends the Raft replies that waited for them.
        """
        unreported = self._rounds_in_flight
        while unreported and unreported[0].number <= done.number:
            self.write_backlog.size -= unreported.popleft().entry_bytes
        generations: dict[GroupId, Generation] = {}
        replicas: list[Replica] = []
        for mark in done.marks:
            generations[mark.group] = mark.generation
            replica = self._hosted_replicas.get(mark.group)
            if replica is not None and replica.generation == mark.generation:
                replica.on_persisted(mark.term, mark.index)
                replicas.append(replica)
        if done.after:
            self._send_after_sync(done.after, generations)
        for replica in replicas:
            self._after_event(replica)
        for group_id, generation in done.installed:
            if (replica := self._hosted_replicas.get(group_id)) is not None and replica.row.generation == generation:
                replica.on_snapshot_installed()
                self._mark_dirty(group_id)
        for written in done.written:
            written()

    def _send_after_sync(
        self, held: list[tuple[NodeId, GroupMessage]], generations: Mapping[GroupId, Generation]
    ) -> None:
        """Send the messages that waited for a sync, in one frame per node."""
        responses: dict[NodeId, list[GroupMessage]] = {}
        for node, message in held:
            replica = self._hosted_replicas.get(message.group)
            # A replica that was dropped and recreated must not send the responses of its predecessor.
            if (
                replica is not None
                and not replica.status.is_halted
                and replica.generation == generations[message.group]
            ):
                responses.setdefault(node, []).append(message)
        for node in sorted(responses):
            self._transport.send(node, Channel.RAFT, Frame(messages=tuple(responses[node])))

    def read_done(self, result: ReadResult) -> None:
        """Pass log entries that were read from disk to the replica that requested them."""
        if (group := self._hosted_replicas.get(result.order.group)) and group.generation == result.order.generation:
            group.read_done(result.order, result.entries)
            self._mark_dirty(result.order.group)

    def read_failed(self, order: ReadOrder, error: StorageError) -> bool:
        """Report that a disk read of a replica's log entries failed, and return whether that shows damage."""
        if (group := self._hosted_replicas.get(order.group)) is None or group.generation != order.generation:
            return False
        self._mark_dirty(order.group)
        return group.read_failed(order, error)

    def on_damage_found(self, replica: Replica, damage: StorageError | str) -> None:
        """Have the replica repaired. Unless `damage` names a segment file, the read must have failed twice."""
        if isinstance(damage, SegmentDamaged):
            self.damage.note_file_damage(replica.id, damage)
        else:
            self.damage.note_unlocated_damage(replica, str(damage))

    def needs_generation(
        self, generation: Generation, index: LogIndex | None = None, offset: Offset | None = None
    ) -> bool:
        """Whether the disk should still have `generation` and, if given, its log from `index` or `offset` on. This
        looks at every replica, so it is only for judging a failed read."""
        return any(
            row.generation == generation
            and (index is None or index >= row.raft_start)
            and (offset is None or offset >= row.anchor.offset)
            for row in (replica.row for replica in self._hosted_replicas.values())
        )

    # -- time ------------------------------------------------------------------------------------------------------

    def next_deadline(self) -> Tick:
        """Return when ``tick`` must be called next."""
        return self._replica_timers.earliest_deadline(
            min(self.adaptive_timeout.next_beat, self.flusher.next_flush, self._application.next_deadline())
        )

    def tick(self) -> None:
        """Run the timers, heartbeats, flushes and periodic commands that are due."""
        now = self._clock.tick()
        is_beat = self.adaptive_timeout.heartbeats_due(
            now
        )  # first, so that a late node does not think its peers silent
        self._replica_timers.tick(now)
        if is_beat:
            self._send_heartbeats(now)
        if ops := self.flusher.flush(now):
            self.write(ops)
        self.installer.sweep()
        self._dirty.extend(self._application.propose_due_commands(now, self._clock.wall_ms()))

    def _send_heartbeats(self, now: Tick) -> None:
        wall_ms = self._clock.wall_ms()
        self.heartbeats.is_backlogged = self.write_backlog.is_long
        for node in self.heartbeats.nodes:
            beat = None
            ack = self.heartbeats.deferred_ack(node)
            if self.adaptive_timeout.may_send_heartbeat(node, now):
                beat = self.heartbeats.build_heartbeat(node, wall_ms)
                self.adaptive_timeout.note_heartbeat_sent(node, beat.sequence, now)
            if beat is not None or ack is not None:
                self._transport.send(node, Channel.RAFT, Frame(heartbeat=beat, heartbeat_ack=ack))
        self._handle_overdue_peers(now)
        self._replica_timers.wake_groups_of_silent_nodes(now)
        self._early_messages.expire()
        while self._later_rounds and self._later_rounds[0][0] <= now:
            self.touch(self._later_rounds.popleft()[1])
        for group_id in sorted(self._in_sync_recheck_groups):
            group = self._hosted_replicas[group_id]
            if group.leadership is None or group.leadership.is_settled():
                self._in_sync_recheck_groups.discard(group_id)
            self._recheck_group_in_sync(group, now)
        self._dirty.extend(self.elections.retry_first_elections(now))
        if self._link_flow_control.can_resume:  # nothing else may trigger a round
            self._wake()

    def _handle_overdue_peers(self, now: Tick) -> None:
        """Act on the peers whose acknowledgements of heartbeats are overdue."""
        silent = []
        for node in self.adaptive_timeout.overdue_nodes():
            slack = self.adaptive_timeout.timeout_factor(node)
            if self.has_lost(node, int(slack * self._settings.raft.election_timeout / 2)):
                self.events.on_peer_stalled(node)
            if self.silence_ms(node) > slack * self._settings.raft.election_timeout:
                self.events.on_peer_silent(node)
            if self.has_lost(node, int(slack * self._settings.replica_lag_max)):
                silent.append(node)
            elif not self.has_lost(node, self._settings.replica_lag_max):  # a longer wait is an outage, not a delay
                self.probation.note_overdue(node, self._settings.raft.heartbeat_interval, now)
        if self.probation.review(silent, now):
            self.recheck_in_sync()

    # -- other nodes -----------------------------------------------------------------------------------------------

    def set_nodes(self, nodes: list[NodeId]) -> None:
        """Set the nodes of the cluster. The list may or may not include this node."""
        peers = [node for node in nodes if node != self.me.node]
        if sorted(peers) == self.heartbeats.nodes:
            return
        self.heartbeats.set_peers(peers)
        self.probation.forget_removed_nodes()
        for group in self._hosted_replicas.values():
            self._leader_table.add_to_heartbeats(group)  # a new node does not know yet what this node leads

    def on_frame(self, peer: PeerInfo, frame: Frame) -> None:
        now = self._clock.tick()
        if (status := self.heartbeats.note_frame(peer, now)) is not SenderStatus.CURRENT:
            if status is SenderStatus.OUTDATED:
                # A notice is sent only once, and stays true of its term. Its sender may be a member that this node
                # does not know yet, or one that a firewall has made look dead.
                for notice in frame.notices:
                    self._leader_table.store_announcement(notice)
                return
            self.probation.note_new_process(peer.node, now)
            self._reset_peer_progress(peer.node, now, is_new_process=True)
        if frame.heartbeat is not None:
            self._on_heartbeat(peer, frame.heartbeat, now)
        if frame.heartbeat_ack is not None:
            self.adaptive_timeout.note_heartbeat_acked(peer.node, frame.heartbeat_ack.sequence, now)
            for group_id, term in self.heartbeats.on_ack(peer, frame.heartbeat_ack, now):
                self._deliver_raft_message(
                    group_id, HeartbeatReply(ReplicaId(peer.node, peer.store), self.me, term), now
                )
        for addressed in frame.messages:
            if addressed.message.source != (peer.node, peer.store):
                continue
            if addressed.group in self._hosted_replicas:
                self._deliver_raft_message(addressed.group, addressed.message, now)
            else:
                self._early_messages.keep(addressed.group, addressed.message)
        for notice in frame.notices:
            self._leader_table.store_announcement(notice)

    def _on_heartbeat(self, peer: PeerInfo, heartbeat: NodeHeartbeat, now: Tick) -> None:
        sender = self.heartbeats.peer(peer.node)
        before = sender.disk, sender.is_leaving
        ack, new_terms = self.heartbeats.on_heartbeat(peer, heartbeat)
        for group_id, term in new_terms + self.elections.cancel_elections_led_by(peer.node, heartbeat.led_version):
            self._deliver_raft_message(
                group_id, Heartbeat(ReplicaId(peer.node, peer.store), self.me, term, LogIndex(0)), now
            )
        if not self.heartbeats.defer_ack(peer, heartbeat, ack):
            self._transport.send(peer.node, Channel.RAFT, Frame(heartbeat_ack=ack))
        if (sender.disk, sender.is_leaving) != before:  # this affects whether its replicas are in sync
            self._in_sync_recheck_groups.update(self._leader_table.led)
            self._dirty.extend(self._leader_table.led)
            for group_id in sorted(self._leader_table.led):
                self._recheck_group_in_sync(self._hosted_replicas[group_id], now)

    def _deliver_raft_message(self, group_id: GroupId, message: Message, now: Tick) -> None:
        group = self._hosted_replicas.get(group_id)
        backlog = self.write_backlog
        if (backlog.size > backlog.full_bytes or self.heartbeats.disk is DiskSpaceLevel.FULL) and carries_records(
            message
        ):
            return
        if group is not None:
            group.step(message, now)
            if group.leadership is None:
                self._mark_dirty(group_id)  # even a rejected vote may have brought its deadline forward
            else:
                self._after_event(group)

    def _after_event(self, replica: Replica) -> None:
        """Follow up on an event at a replica, such as a message or a completed write. The replica is scheduled for
        processing only if it has something to write or send.

        A leader applies what the input has committed and acknowledges its producers at once. A follower applies what it
        had put off until its write was durable. While elections wait for a slot, every input causes a round, because it
        may have ended another election.
        """
        if replica.leadership is not None:
            if replica.apply_committed(self._outbox):
                self._after_apply(replica)
            elif not replica.node.has_ready():
                self._leader_table.on_progress(replica)
            if self._leader_table.untold:
                self._wake()
        elif replica.apply_committed(self._outbox):
            self.on_progress(replica)
        if replica.needs_round or self.elections.has_delayed_elections:
            self._mark_dirty(replica.id)

    def _after_apply(self, replica: Replica) -> None:
        """Follow up after a leader has applied entries: report the progress, and then either schedule the next append
        or update the entry cache and the timers.
        """
        self.on_progress(replica)
        if replica.leadership is not None and replica.leadership.has_accumulated_requests():
            self._mark_dirty(replica.id)  # the next shared entry has waited for this commit
            return
        self.tails.note_use(replica)
        self._replica_timers.reschedule(replica)
        self._rearm_timer()

    def on_peer_up(self, node: NodeId, channel: Channel) -> None:
        """Handle a new stream to `node`. Earlier frames may have been lost, so the peer may be unaware of which Raft
        groups this node leads.
        """
        self.heartbeats.note_connected(node)
        if channel is Channel.RAFT:
            self.adaptive_timeout.note_connected(node)
        self._reset_peer_progress(node, self._clock.tick(), is_new_process=False)
        if channel is Channel.RAFT and (notices := self._leader_table.own_announcements()) is not None:
            self._transport.send(node, Channel.RAFT, notices)

    def _reset_peer_progress(self, node: NodeId, now: Tick, is_new_process: bool) -> None:
        """Probe every replica on `node` again, because what was sent to it may not have arrived."""
        self._early_messages.clear()
        for group_id, group in self._hosted_replicas.items():
            members = [member for member in group.node.membership.all if member.node == node]
            for member in sorted(members):
                group.reset_member_progress(member, is_new_process)
                if group.is_leader:  # a follower has nothing to send again
                    self._recheck_group_in_sync(group, now)
                    self._mark_dirty(group_id)

    def on_peer_lost(self, node: NodeId, boot: BootCount) -> None:
        """Handle proof that a peer process is dead, so that its followers need not wait for an election timeout."""
        now = self._clock.tick()
        if not self.heartbeats.note_process_dead(node, boot, now):
            return
        self._early_messages.clear()
        for group_id, group in sorted(self._hosted_replicas.items()):
            leader = group.node.leader
            if leader is not None and leader.node == node:
                group.node.on_leader_lost(now, group_id)
                self._mark_dirty(group_id)
            elif group.leadership is not None:
                self._recheck_group_in_sync(group, now)
                self._mark_dirty(group_id)

    # -- leadership ------------------------------------------------------------------------------------------------

    def on_leadership_changed(self, replica: Replica) -> None:
        """Handle a replica's change of role, term or leader, or its halt. This runs before any resulting message is
        sent."""
        self.elections.on_role_changed(replica)
        if self._hosted_replicas.get(replica.id) is replica:
            self._replica_timers.forget(replica.id)  # the round that follows schedules the timer of the new role
            if self._leader_table.on_role_changed(replica):
                self._in_sync_recheck_groups.add(replica.id)
            self.events.on_group_progressed(replica)

    def on_history_conflict(self, replica: Replica, conflict: str) -> None:
        self.events.on_history_conflict(replica, conflict)

    def on_log_compacted(self, replica: Replica) -> None:
        self.events.on_group_progressed(replica)

    def on_snapshot_needed(self, replica: Replica) -> None:
        self.installer.request_fetch(replica)

    def on_read_index(self, replica: Replica, number: int, index: LogIndex | None) -> None:
        self.barriers.on_read_index(replica, number, index)

    def on_progress(self, replica: Replica) -> None:
        """Handle entries of `replica` that were persisted, committed, applied or acknowledged."""
        if self._hosted_replicas.get(replica.id) is not replica:
            return
        if replica.leadership is not None:
            self._on_leader_progress(replica)
        if replica.machine.applied_index != replica.flushed:
            self.flusher.unflushed.add(replica.id)
        self._application.note_progress(replica)
        self.barriers.on_progress(replica)
        self.events.on_group_progressed(replica)

    def _on_leader_progress(self, replica: Replica) -> None:
        """Acknowledge the producers that can be, and watch the in-sync set for as long as a follower is behind."""
        self._leader_table.on_progress(replica)
        if (
            replica.id not in self._in_sync_recheck_groups
            and replica.leadership is not None
            and not replica.leadership.is_settled()
        ):
            self._in_sync_recheck_groups.add(replica.id)

    def campaign_allowed(self, replica: Replica) -> bool:
        """Return whether `replica` may request votes now. If not, its election is delayed, for example because too many
        are running on this node.
        """
        return self.elections.campaign_allowed(replica, self._clock.tick())

    def wall_ms(self, now: Tick) -> int:
        """Return the wall time for new entries and terms: this node's, unless most nodes disagree with it."""
        return self.heartbeats.plausible_wall_ms(now, self._clock.wall_ms())

    def unshifted_contact_time(self, contact: Tick) -> Tick:
        return self.adaptive_timeout.pauses.unshifted_contact_time(contact)

    def paused_s(self, within_s: float) -> float:
        """Return for how long this node has not run within the last `within_s` seconds."""
        since = Tick(self._clock.tick() - round(1000 * within_s))
        return self.adaptive_timeout.paused_ms(since, self._clock.tick()) / 1000

    def has_space_for_records(self, node: NodeId) -> bool:
        """Return whether the disk of `node` has space for records, as far as is known."""
        return self.heartbeats.peer(node).disk is not DiskSpaceLevel.FULL

    def is_dead_or_silent(self, member: ReplicaId, now: Tick, for_ms: int) -> bool:
        """Return whether the process of `member` is dead, or has been silent for `for_ms`."""
        return self.heartbeats.is_dead_or_silent(member, now, for_ms)

    def _is_backlogged(self, node: NodeId) -> bool:
        return self.heartbeats.peer(node).is_backlogged

    def recheck_in_sync(self) -> None:
        """Have the next heartbeat recheck the in-sync sets of all Raft groups that this node leads."""
        self._in_sync_recheck_groups.update(self._leader_table.led)

    def _recheck_group_in_sync(self, replica: Replica, now: Tick) -> None:
        """Recheck the in-sync set of a Raft group that this node leads."""
        self._leader_table.tick(replica, now)
        if self._leader_table.untold:
            self._wake()

    def has_lost(self, node: NodeId, for_ms: int) -> bool:
        """Return whether `node` stopped answering at least `for_ms` ago. One that never answered may be starting."""
        return self.heartbeats.has_lost(node, Tick(self._clock.tick() - for_ms))

    def silence_ms(self, node: NodeId) -> int:
        """Return the milliseconds since `node` was last heard, without this node's pauses, or 0 for this node."""
        return 0 if node == self.me.node else self.heartbeats.silence_ms(node, self._clock.tick())
