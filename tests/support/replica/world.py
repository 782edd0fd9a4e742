"""A few nodes in one process under virtual time: the production pump on memory stores and a scripted network."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from random import Random

from raftmq.common.ids import GroupId, LogIndex, NodeId, Offset, ReplicaId, StoreId, Tick
from raftmq.core.partition.queues.commands import Settle
from raftmq.core.raft.config import RaftConfig
from raftmq.core.raft.errors import RaftError
from raftmq.core.raft.types import Membership
from raftmq.core.records.batch import check_batch, make_batch, plain_records
from raftmq.errors import RaftmqError
from raftmq.node.io_interfaces import (
    Channel,
    Frame,
    PeerInfo,
    SnapshotEntries,
    SnapshotPart,
    SnapshotSegment,
    StorageError,
)
from raftmq.node.partition.application import BrokerApplication
from raftmq.node.partition.compaction.policy import CompactionSettings
from raftmq.node.partition.compaction.segment import make_slice
from raftmq.node.partition.compaction.steps import begin_step
from raftmq.node.partition.leader.append import Ack, Acks, AppendRequest, PendingAppend, TopicLimits
from raftmq.node.partition.leader.partition_leader import PartitionLeader
from raftmq.node.partition.log_maintenance import LogMaintenance, Retention
from raftmq.node.replica.io_rounds import ReadOrder, ReadResult, Round
from raftmq.node.replica.liveness.leader_tracking import ReplicaEvents
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.settings import ReplicaSettings
from raftmq.node.replica.snapshots.capture import OutgoingSnapshot, capture_snapshot
from raftmq.node.replica.snapshots.installer import SnapshotFetch
from raftmq.node.replica.tiers.compaction_state import CompactionSlice
from raftmq.node.replica.tiers.stored_segment import read_compacted_records
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.v1 import types_pb2

GROUP = GroupId(1)


@dataclass
class Time:
    """Virtual time: every node's monotonic and wall clock."""

    now: int = 0

    def tick(self) -> Tick:
        return Tick(self.now)

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.now


@dataclass
class Node:
    """One node's process and disk. ``up`` is false once it has been killed."""

    number: NodeId
    store: MemoryStore
    replicas: LocalReplicas = field(init=False)
    maintenance: LogMaintenance = field(init=False)
    up: bool = True
    epoch: int = 0
    wake: bool = False
    disk_free: int = 0
    busy_until: int = 0
    """Until then its event loop does something else, and all that is due waits."""

    @property
    def info(self) -> PeerInfo:
        identity = self.store.identity
        return PeerInfo(self.number, identity.store_id, identity.boot_count)

    @property
    def replica(self) -> ReplicaId:
        return ReplicaId(self.number, self.store.identity.store_id)


class Link:
    """One node's ``interfaces.Transport``, which sends into the world."""

    def __init__(self, world: World, node: NodeId) -> None:
        self._world = world
        self._node = node

    def send(self, node: NodeId, channel: Channel, frame: Frame) -> None:
        self._world.send(self._node, node, channel, frame)

    def has_room(self, node: NodeId, channel: Channel, more: int) -> bool:
        return self._world.has_room(self._node, node, channel, more)


class Events(ReplicaEvents):
    """Start the snapshot fetches and compaction slices that replicas request."""

    def __init__(self, world: World, node: Node) -> None:
        self._world = world
        self._node = node

    def snapshot_ordered(self, order: SnapshotFetch) -> None:
        self._world.fetch(self._node, order)

    def on_group_progressed(self, replica: Replica) -> None:
        if replica.compaction_state.is_due(replica):
            self._world.fold(self._node, replica)


class World:
    """Message delay 1 to 4 ms, sync delay 1 to 5 ms, drawn from the seed. ``cut`` holds directed links that drop."""

    def __init__(
        self,
        nodes: int = 3,
        seed: int = 1,
        tail_bytes: int = 1 << 20,
        held_bytes_max: int = 1 << 40,
        commit_notify_delay: int = 0,
    ) -> None:
        self.time = Time()
        self.rng = Random(seed)
        self.cut: set[tuple[NodeId, NodeId]] = set()
        self._settings = ReplicaSettings(
            RaftConfig(
                election_timeout=1000,
                heartbeat_interval=100,
                group_heartbeats=False,
                commit_notify_delay=commit_notify_delay,
            ),
            tail_bytes=tail_bytes,
            held_bytes_max=held_bytes_max,
        )
        self._agenda: list[tuple[int, int, Callable[[], None]]] = []
        self._count = 0
        self._last_arrival: dict[tuple[NodeId, NodeId, Channel], int] = {}
        self.nodes = {
            NodeId(n): Node(NodeId(n), MemoryStore(node=NodeId(n), store_id=StoreId(100 + n)))
            for n in range(1, nodes + 1)
        }
        self._retention = Retention()
        self._compaction: dict[GroupId, CompactionSettings] = {}
        self.fetches: list[SnapshotFetch] = []
        self.parts_taken = 0
        self.slow_disk: dict[NodeId, int] = {}
        """What every sync takes longer, in milliseconds."""
        self.part_bytes = 20_000
        self.fold_delay = 3
        """How long bases wait at most before they are brought forward, in milliseconds."""
        self.slices = 0
        self.stalls: tuple[int, int] | None = None
        """Event loops get the processor only now and then: for how many milliseconds they have to wait for it."""
        for node in self.nodes.values():
            self._boot(node)

    # -- life of nodes ---------------------------------------------------------------------------------------------

    def _boot(self, node: Node) -> None:
        node.epoch += 1
        node.up = True
        node.disk_free = self.time.now

        def wake() -> None:
            if not node.wake and node.up:
                node.wake = True
                self._at(0, node, lambda: self._round(node))

        application = BrokerApplication(self._settings, self.time.tick())
        node.maintenance = application.maintenance
        node.replicas = LocalReplicas(
            node.replica, self._settings, node.store, Link(self, node.number), self.time,
            Random(self.rng.getrandbits(64)), wake, Events(self, node), application,
            rearm=lambda: None,  # the world asks for the next deadline in every step
        )  # fmt: skip
        node.replicas.set_nodes(list(self.nodes))
        node.maintenance.apply_settings({GROUP: self._retention}, {}, self._compaction)
        node.wake = False
        wake()
        self._tick_later(node)

    def crash(self, number: int, keep_unsynced: bool = False) -> None:
        """Kill a node; what was not synced is lost (or, on request, a prefix of it is kept)."""
        node = self.nodes[NodeId(number)]
        node.up = False
        node.epoch += 1
        node.store.crash(self.rng if keep_unsynced else None)

    def restart(self, number: int) -> None:
        node = self.nodes[NodeId(number)]
        node.store = node.store.reopen()
        self._boot(node)

    def create_group(self) -> World:
        """With a replica on every node; node 1 should lead."""
        members = frozenset(node.replica for node in self.nodes.values())
        for node in self.nodes.values():
            node.replicas.create(GROUP, Membership(members), eager=node.number == 1)
        return self

    def retain(self, retention: Retention) -> None:
        """Set the group's retention."""
        self._retention = retention
        for node in self.nodes.values():
            node.maintenance.apply_settings({GROUP: retention}, {}, self._compaction)

    def compact(self, compaction: CompactionSettings) -> None:
        """Turn on log compaction for the group."""
        self._compaction = {GROUP: compaction}
        self.retain(self._retention)

    # -- time --------------------------------------------------------------------------------------------------------

    def _at(self, delay: int, node: Node, call: Callable[[], None]) -> None:
        epoch = node.epoch
        self._count += 1

        def guarded() -> None:
            if node.epoch != epoch or not node.up:
                return
            if node.busy_until > self.time.now:
                self._at(node.busy_until - self.time.now, node, call)
            else:
                call()

        heappush(self._agenda, (self.time.now + delay, self._count, guarded))

    def _tick_later(self, node: Node) -> None:
        def tick() -> None:
            if self.stalls is not None and self.rng.random() < 0.03:
                node.busy_until = self.time.now + self.rng.randint(*self.stalls)
            if node.replicas.next_deadline() <= self.time.now:
                node.replicas.tick()
            for replica in node.replicas.damage.replicas():
                self._rebuild(node, replica)
            self._tick_later(node)

        self._at(5, node, tick)

    def _rebuild(self, node: Node, replica: Replica) -> None:
        """Give up the leadership, and ask the leader for consent, as ``Repairer`` does."""
        if replica.leadership is not None:
            for member in set(replica.leadership.in_sync.members(self.time.tick())) - {replica.me}:
                with suppress(RaftError):
                    replica.node.transfer_leadership(member, self.time.tick())
                    node.replicas.touch(replica.id)
                    return
        for other in self.nodes.values():
            if other is not node and other.up and (node.number, other.number) not in self.cut:
                with suppress(RaftmqError):
                    consent = other.replicas.rebuilder.allow_rebuild(
                        replica.id, replica.me, replica.newest_term, self.time.tick()
                    )
                    node.replicas.rebuilder.start_over(replica, "damaged", consent, 1 << 40)
                    return

    def run(self, ticks: int, until: Callable[[], bool] | None = None) -> bool:
        """Let `ticks` milliseconds pass, or stop as soon as `until` holds. Returns whether it held."""
        end = self.time.now + ticks
        while self._agenda and self._agenda[0][0] <= end:
            at, _, call = heappop(self._agenda)
            self.time.now = max(self.time.now, at)
            call()
            if until is not None and until():
                return True
        self.time.now = end
        return until is not None and until()

    # -- what the driver does ----------------------------------------------------------------------------------------

    def _round(self, node: Node) -> None:
        node.wake = False
        made, reads = node.replicas.round()
        if made is not None:
            if made.ops:
                node.store.write(made.ops)
            took = self.rng.randint(1, 5) + self.slow_disk.get(node.number, 0) if made.must_sync else 0
            # Rounds are done in their order, also one that needs no sync behind one that does.
            node.disk_free = max(node.disk_free, self.time.now + took)
            self._at(node.disk_free - self.time.now, node, lambda: self._synced(node, made))
        for order in reads:
            try:
                entries = node.store.read_entries(order.generation, order.first, order.last, order.max_bytes)
            except StorageError as error:
                self._at(1, node, partial(_read_failed, node, order, error))
                continue
            result = ReadResult(order, tuple(entries))
            self._at(1, node, lambda result=result: node.replicas.read_done(result))  # type: ignore[misc]

    def _synced(self, node: Node, made: Round) -> None:
        if made.must_sync:
            node.store.sync()
        node.replicas.on_persisted(made)

    def fold(self, node: Node, replica: Replica) -> None:
        """Compact one slice as a node does in the background. Other events may overtake it."""

        def begin() -> None:
            order = begin_step(replica)
            if order is None:
                return
            try:
                made = make_slice(node.store, order)
            except StorageError:
                if replica.compaction_state.is_current(order):
                    raise
                return
            self._at(self.rng.randint(0, 5), node, lambda: end(made))

        def end(made: CompactionSlice) -> None:
            self.slices += 1
            if replica.compaction_state.offer(made):
                node.replicas.touch(replica.id)

        self._at(self.rng.randint(0, self.fold_delay), node, begin)

    def fetch(self, target: Node, order: SnapshotFetch) -> None:
        """Transfer a snapshot to `target` in parts, until it is complete or a node or link fails."""
        self.fetches.append(order)
        source = self.nodes[order.node]
        parts: list[Iterator[SnapshotPart]] = []
        epochs = (source.epoch, target.epoch)

        def ended() -> None:
            parts.clear()  # the source's base may go on
            target.replicas.installer.on_transfer_ended(order.group)

        def step() -> None:
            broken = {(source.number, target.number), (target.number, source.number)} & self.cut
            if broken or not source.up or (source.epoch, target.epoch) != epochs:
                ended()
                return
            if not parts:
                parts.append(self._parts(source, order))
            part = next(parts[0], None)
            if part is None or target.replicas.installer.accept_part(order.group, part, again):
                ended()
            elif part is not None:
                self.parts_taken += 1

        def again() -> None:
            self._at(self.rng.randint(2, 8), target, step)

        again()

    def _parts(self, source: Node, order: SnapshotFetch) -> Iterator[SnapshotPart]:
        group = source.replicas.group(order.group)
        cut = None if group is None else capture_snapshot(group, order.from_index)
        if group is None or cut is None:
            return
        with group.compaction_state.pause():
            yield from self._parts_of(source, cut)

    def _parts_of(self, source: Node, cut: OutgoingSnapshot) -> Iterator[SnapshotPart]:
        yield cut.head
        offset = Offset(0)
        while cut.has_segment and (
            records := read_compacted_records(source.store, cut.generation, offset, self.part_bytes)
        ):  # fmt: skip
            offset = Offset(records[-1][0] + 1)
            yield SnapshotSegment(records)
        index = cut.head.first_index
        while index <= cut.head.meta.index:
            try:
                entries = source.store.read_entries(cut.generation, index, cut.head.meta.index, self.part_bytes)
            except StorageError:
                return
            index = LogIndex(entries[-1].index + 1)
            yield SnapshotEntries(tuple(entries))
        yield from cut.state_parts()

    def has_room(self, source: NodeId, target: NodeId, channel: Channel, more: int) -> bool:
        return True

    def send(self, source: NodeId, target: NodeId, channel: Channel, frame: Frame) -> None:
        if (source, target) in self.cut or target not in self.nodes:
            return
        info = self.nodes[source].info
        # A stream keeps its order.
        arrival = max(self.time.now + self.rng.randint(1, 4), self._last_arrival.get((source, target, channel), 0))
        self._last_arrival[(source, target, channel)] = arrival
        receiver = self.nodes[target]

        def arrive() -> None:
            if (source, target) not in self.cut:
                receiver.replicas.on_frame(info, frame)

        self._at(arrival - self.time.now, receiver, arrive)

    # -- what tests ask ----------------------------------------------------------------------------------------------

    def group(self, number: int, group_id: GroupId = GROUP) -> Replica:
        group = self.nodes[NodeId(number)].replicas.group(group_id)
        assert group is not None
        return group

    def leaders(self) -> list[int]:
        return [n for n, node in self.nodes.items() if node.up and self.group(n).is_leader]

    def elect(self) -> int:
        """Run until one node leads and serves; returns its number."""

        def serving() -> list[int]:
            return [n for n in self.leaders() if self.group(n).can_serve()]

        assert self.run(20_000, lambda: len(serving()) == 1 and len(self.leaders()) == 1), self.describe()
        return serving()[0]

    def leadership(self, number: int) -> PartitionLeader:
        leadership = self.nodes[NodeId(number)].replicas.leadership(GROUP)
        assert leadership is not None
        return leadership

    def produce(
        self,
        number: int,
        *values: bytes,
        acks: Acks = Acks.ALL,
        min_in_sync: int = 2,
        timeout: int = 5_000,
        producer: tuple[int, int, int] = (0, 0, 0),
        message_id: str = "",
        settles: Sequence[Settle] = (),
        keys: Sequence[bytes] = (),
    ) -> list[Ack | RaftmqError]:
        """Propose one batch at node `number`; the list gets the answer."""
        producer_id, epoch, sequence = producer
        batch = make_batch(
            [_record(value, keys[at] if keys else None) for at, value in enumerate(values)],
            producer_id=producer_id, producer_epoch=epoch, first_sequence=sequence, message_id=message_id,
        )  # fmt: skip
        answers: list[Ack | RaftmqError] = []
        now = self.time.tick()
        limits = TopicLimits(min_in_sync, 1 << 20)
        request = AppendRequest(check_batch(batch, max_batch_bytes=1 << 20), acks, limits, settled=settles)
        append = PendingAppend(request, now, Tick(self.time.now + timeout), answers.append)
        self.leadership(number).append(append, now, self.time.wall_ms())
        self.nodes[NodeId(number)].replicas.touch(GROUP)
        return answers

    def gather(
        self,
        number: int,
        *values: bytes,
        acks: Acks = Acks.ALL,
        min_in_sync: int = 2,
        timeout: int = 5_000,
        max_bytes: int = 1 << 20,
    ) -> list[Ack | RaftmqError]:
        """Send one request with plain records to node `number`. The list receives the response."""
        records = plain_records([types_pb2.Record(value=value) for value in values])
        answers: list[Ack | RaftmqError] = []
        now = self.time.tick()
        request = AppendRequest(records, acks, TopicLimits(min_in_sync, max_bytes))
        append = PendingAppend(request, now, Tick(now + timeout), answers.append)
        if self.leadership(number).append(append, now, self.time.wall_ms()):
            self.nodes[NodeId(number)].replicas.touch(GROUP)
        return answers

    def records(self, number: int) -> list[list[bytes]]:
        """The values that node `number` has committed, entry by entry, as far as they are in memory."""
        group = self.group(number)
        entries = group.tail.batches(Offset(0), group.machine.next_offset, 1 << 30) or []
        parsed = (types_pb2.RecordSet.FromString(entry.payload) for entry in entries)
        return [[record.value for record in found.records] for found in parsed]

    def cut_off(self, number: int) -> None:
        """Isolate a node, both ways."""
        for other in self.nodes:
            if other != number:
                self.cut |= {(NodeId(number), other), (other, NodeId(number))}

    def heal(self) -> None:
        self.cut.clear()
        for node in self.nodes.values():
            for other in self.nodes:
                if node.up and other != node.number:
                    node.replicas.on_peer_up(other, Channel.RAFT)

    def equal(self) -> bool:
        """Every replica that is up holds the same log, applied to its end."""
        ends = {
            (group.end_chain_hash, group.node.last_index, group.machine.applied_index, group.machine.next_offset)
            for group in (self.group(n) for n, node in self.nodes.items() if node.up)
        }
        return len(ends) == 1 and all(end[1] == end[2] for end in ends)

    def describe(self) -> str:
        return "\n".join(f"{n}: up={node.up} {self.group(n).node.status()}" for n, node in self.nodes.items())


def _record(value: bytes, key: bytes | None) -> types_pb2.Record:
    """Build a record. With a key, an empty value makes a tombstone."""
    return types_pb2.Record(key=key, value=value if key is None else value or None)


def _read_failed(node: Node, order: ReadOrder, error: StorageError) -> None:
    node.replicas.read_failed(order, error)
