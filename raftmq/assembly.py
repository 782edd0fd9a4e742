"""A node without the outside world: replicas, controller and calls, wired together.

``server`` puts gRPC, RocksDB and a process around a `NodeCore`; ``sim`` puts virtual time, a scripted network and a
disk in memory around the very same class.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Protocol

import structlog

from raftmq.access.audit import client_address
from raftmq.access.callers import NODE, Caller, CallerKind
from raftmq.access.keys import Seeds
from raftmq.access.permissions import Permissions
from raftmq.access.producer_ids import ProducerOwners
from raftmq.access.rules import Rules
from raftmq.access.tokens import Issuer, TokenVerifier
from raftmq.broker import CallDispatcher, Forwarder, RoutingCounts, ServerFacts, Surroundings, assemble
from raftmq.broker.authorizer import Authorizer
from raftmq.broker.cluster_service import restraints
from raftmq.broker.group_admin import LagWatch
from raftmq.broker.monitoring.activity import Activity
from raftmq.broker.queues.dead_letters import DeadLetters
from raftmq.broker.rehearsal import Rehearsal
from raftmq.broker.view import MetadataView
from raftmq.config import NodeConfig
from raftmq.controller.control_loop import ControlLoop, registration
from raftmq.controller.controller import Controller
from raftmq.controller.disk_epochs import WITNESS_EPOCH, DiskEpochs
from raftmq.controller.formation import Formation
from raftmq.controller.measuring import MEASURE_NODE, Measuring
from raftmq.controller.operation_driver import Operations, Refilling
from raftmq.controller.peers import PeerAddresses, PeerDiscovery
from raftmq.controller.quorum_watch import QuorumWatch
from raftmq.controller.raft_group_admin import GROUP_METHODS, RaftGroupAdmin
from raftmq.controller.reconciler import Reconciler
from raftmq.controller.recovery import RECOVERY_METHODS, Recovery
from raftmq.controller.unused import UNUSED_FOR, UnusedTopics
from raftmq.coordinator.coordinator import Coordinator
from raftmq.coordinator.positions import READ_POSITIONS, GroupPositions
from raftmq.coordinator.transaction_ends import END_TRANSACTIONS, TransactionEnds
from raftmq.coordinator.transactions import TransactionCoordinator
from raftmq.errors import NotReady, RaftmqError
from raftmq.frozen import frozen
from raftmq.ids import (
    CONTROLLER_GROUP,
    BootCount,
    GroupId,
    LogIndex,
    NodeId,
    PartitionId,
    ProducerId,
    QueueId,
    ReplicaId,
    StoreId,
)
from raftmq.internal.v1 import peer_pb2
from raftmq.metadata.image import MetadataImage, is_vacant
from raftmq.ports import Channel, Clock, Frame, LeaderNotice, PeerInfo, SnapshotPart, Store, Transport
from raftmq.protobuf import to_fields
from raftmq.raft.config import RaftConfig
from raftmq.raft.types import Membership
from raftmq.replica.compaction import Expiry
from raftmq.replica.copying import LogCopies
from raftmq.replica.folding import Folder
from raftmq.replica.installing import SnapshotFetch
from raftmq.replica.leadership import ReplicaEvents
from raftmq.replica.local_partitions import LocalPartitions
from raftmq.replica.manager import ReplicaManager, ReplicaSettings
from raftmq.replica.membership import missing
from raftmq.replica.queues.local_queues import LocalQueues
from raftmq.replica.queues.maintenance import QueueMaintenance, TopicGroups
from raftmq.replica.queues.settings import SettingsContext
from raftmq.replica.replica import Replica
from raftmq.replica.snapshots import LogReader, SnapshotReceiver, SnapshotSender
from raftmq.tls.node import PLAIN_TEXT, Security

_log = structlog.get_logger(__name__)

COMMIT_NOTIFY_DELAY_MS = 10
"""See ``RaftConfig``: with one record in flight, half of a partition's messages would carry nothing but a commit
index."""
NEW_ID_WITHIN_MS = 10_000


class Links(Transport, Protocol):
    """What a node needs of its connections to other nodes: ``ports.Transport``, peers and forwarded calls."""

    def set_peers(self, peers: Mapping[NodeId, tuple[str, int]]) -> None: ...
    def redial_now(self, node: NodeId) -> None: ...
    def is_connected(self, node: NodeId) -> bool: ...
    async def forward(
        self, node: NodeId, request: peer_pb2.ForwardRequest, timeout_s: float
    ) -> peer_pb2.ForwardResponse: ...
    async def identify(
        self, host: str, port: int, request: peer_pb2.IdentifyRequest, timeout_s: float
    ) -> peer_pb2.IdentifyResponse: ...
    def fetch_snapshot(
        self, node: NodeId, group: GroupId, from_index: LogIndex
    ) -> AsyncGenerator[SnapshotPart, None]: ...


@dataclass(slots=True)
class ElectionStats:
    """Counts elections and failures of this node's replicas since the start, over all groups."""

    campaigns: int = 0
    """Terms in which a replica of this node asked for votes."""
    won: int = 0
    leaderships_ended: int = 0
    halts: int = 0
    started_over: int = 0
    """Replicas that were found damaged, and get all their data from other nodes again."""


async def _accepts_nothing(_host: str, _port: int) -> bool:
    return False


@frozen
class ProcessFacts:
    """What only the process around the parts of a node knows. The server sets it."""

    unready: Callable[[], Sequence[str]] = tuple
    """Returns why this node does not serve clients well."""
    slow_sync_ms: Callable[[], int] = lambda: 0
    """Returns how long a sync takes, while the disk is slow; 0: it keeps up."""
    accepts: Callable[[str, int], Awaitable[bool]] = _accepts_nothing
    """Returns whether anything accepts connections at an address."""


class NodeCore(ReplicaEvents):
    """The parts of a node. Also the ``ports.Receiver`` of everything that arrives from other nodes.

    ``start`` must be called once, before anything else; ``upkeep`` then runs for as long as the node does.
    """

    def __init__(
        self,
        config: NodeConfig,
        formation: Formation,
        store: Store,
        links: Links,
        reader: LogReader,
        wake: Callable[[], None],
        clock: Clock,
        rng: Random,
        entropy: Callable[[int], bytes] = secrets.token_bytes,
        security: Security = PLAIN_TEXT,
        plain_text_clients: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        self.me = ReplicaId(config.node_id, store.identity.store_id)
        self.elections, self.process = ElectionStats(), ProcessFacts()
        self._config = config
        self._formation = formation
        self._links = links
        self._image = MetadataImage()
        self._image_due = self._started = False
        self._boots, self._peers = dict[NodeId, BootCount](), PeerAddresses(config)
        knobs = settings(config, formation.restored_ms)
        self.replicas = ReplicaManager(self.me, knobs, store, links, clock, rng, wake, self)
        self.replicas.heartbeats.kafka_address = config.kafka_address(config.node_id)
        cluster, limits, timeouts = config.cluster, config.cluster.limits, config.cluster.timeouts
        self.snapshots = SnapshotSender(self.replicas, reader, limits.snapshot_bytes_per_s)
        self.folder, self._expiry = Folder(self.replicas, reader), Expiry(self.replicas, reader, clock)
        self.received = SnapshotReceiver(self.replicas, links.fetch_snapshot)
        host = self.host = LocalPartitions(
            self.replicas, reader, clock, limits.produce_memory_bytes, limits.memory_bytes, self.partition_of,
            self._name_of_queue,
        )  # fmt: skip
        self.queues = LocalQueues(self.host, clock, entropy, self._settings_context, limits.queue_cache_bytes)
        self._queue_maintenance = QueueMaintenance(
            self.queues, self.replicas, self._queue_groups, self._partitions_with_queues, limits.queue_held_bytes
        )
        forward = self.forward = Forwarder(self._forward).own
        self.controller = Controller(cluster, formation.cluster_id, self.host, forward)
        self._reconciler = Reconciler(self.replicas, self.controller.is_current)
        me = registration(config, self.me, store.identity.boot_count)
        self._caretaker = ControlLoop(self.controller, self.host, me, forward, clock, timeouts.session_timeout_ms)
        self.epochs = DiskEpochs(self.me, store, self.replicas.write_node, forward, self.replicas.on_frame, entropy)
        self._acquaintances = self._get_acquainted()
        self._groups = RaftGroupAdmin(self.host, forward, clock)
        self._measuring = Measuring(self.host, forward, clock, lambda: self.activity.usage().disk_free_bytes)
        self.operations = Operations(
            self.controller, self.host, self._groups, self._caretaker.metadata_group, links.identify, clock,
            self._measuring, limits.snapshot_bytes_per_s,
        )  # fmt: skip
        self.recovery = Recovery(
            self.controller, self.host, forward, links.identify, lambda: self._peers.dialled, clock,
            timeouts.election_timeout_ms,
        )  # fmt: skip
        self._refilling = Refilling(self.controller, self.host, self._groups)
        self.routed = RoutingCounts()
        self.coordinator = Coordinator(
            self.host, lambda: self.controller.image, self.controller.is_current, clock, timeouts.offsets_retention_ms
        )
        self._positions = GroupPositions(self.coordinator, self.host, forward, self.controller, clock)
        self._ends = TransactionEnds(self.host, self.coordinator, forward, self.controller)
        self.transactions = TransactionCoordinator(self.host, self._ends, self._new_producer_id, clock)
        self.view = MetadataView(self.host, self.controller, self.queues)
        self.activity = Activity(host, self.controller, self.coordinator, clock, host.traffic, lambda: self.lag.known)
        copies = LogCopies(self.replicas, reader, limits.snapshot_bytes_per_s)
        self.calls = self._services(store, copies, rng, clock, security, plain_text_clients)
        self._unused = UnusedTopics(self.controller, self.host, forward, self.calls.readers)
        self.dead_letters = DeadLetters(self.view, self.calls)
        self.lag: LagWatch = LagWatch(self.coordinator, self.calls, lambda: self.controller.image, clock)

    def _services(
        self,
        store: Store,
        copies: LogCopies,
        rng: Random,
        clock: Clock,
        security: Security,
        plain_text_clients: Callable[[], Sequence[str]],
    ) -> CallDispatcher:
        cluster, limits = self._config.cluster, self._config.cluster.limits
        facts = ServerFacts(
            store.identity.boot_count, limits.max_message_bytes, limits.max_batch_bytes,
            cluster.timeouts.produce_timeout_ms, lambda: self.process.unready(),
        )  # fmt: skip
        around = Surroundings(
            lambda: self._peers.dialled,
            self._links.is_connected,
            cluster.timeouts.session_timeout_ms,
            lambda: self.process.unready(),
            lambda: restraints(self.host.backpressure, self.calls.quotas, self.controller.image, clock.tick()),
            slow_sync_ms=lambda: self.process.slow_sync_ms(),
            accepts=self._accepts,
            is_open=not cluster.is_closed,
            enforces_permissions=cluster.permissions is not None,
            rehearsal=self._rehearsal(),
            security=security,
            plain_text_clients=plain_text_clients,
            tokens=_tokens(self._config),
            seeds=Seeds(None if cluster.tls is None else cluster.tls.seed_file),
        )
        return assemble(
            self.view, self.operations, store, Forwarder(self._forward), facts, rng, self.coordinator, clock, copies,
            self.recovery, self.transactions, self.routed, around, self._authorizer(), self.activity,
        )  # fmt: skip

    async def _new_producer_id(self) -> ProducerId:
        return ProducerId(await self.controller.producer_ids.allocate(1, NEW_ID_WITHIN_MS))

    def _authorizer(self) -> Authorizer | None:
        section = self._config.cluster.permissions
        if section is None:
            return None
        owners = ProducerOwners(lambda: self.controller.image.users.secret, self.controller.ensure_secret)
        return Authorizer(Permissions(section.administrators, self._rules), owners, lambda: self.controller.image)

    def _rehearsal(self) -> Rehearsal | None:
        cluster = self._config.cluster
        if cluster.tls is None or cluster.permissions is not None:
            return None
        return Rehearsal(lambda: self.controller.image.rules, image=lambda: self.controller.image)

    def _rules(self) -> Rules:
        """The rules of users. Raises NotReady until this process knows at least those that were there when it began:
        older ones may allow what was taken away since."""
        if not self.controller.was_current():
            raise NotReady("this node has yet to learn from the controller what users may do")
        return self.controller.image.rules

    async def _accepts(self, node: NodeId) -> bool:
        address = self._peers.dialled.get(node)
        return address is not None and await self.process.accepts(*address)

    def kafka_address(self, node: NodeId) -> tuple[str, int] | None:
        """Where Kafka's clients reach `node`: as it says with its heartbeats, else as this node's file says, for nodes
        that were not heard yet or run an older release. None: they do not."""
        return self.replicas.heartbeats.peer(node).kafka_address or self._config.kafka_address(node)

    @property
    def is_removed(self) -> bool:
        """An operator has removed this node from the cluster, as far as it knows."""
        return self._caretaker.is_removed

    @property
    def trouble(self) -> str:
        """What keeps this node from its part in the cluster until an operator acts; "" if nothing does."""
        return self.recovery.trouble or self._caretaker.trouble

    @property
    def missing(self) -> str:
        """While this node knows no leader of the cluster: which nodes do not answer, and what to do."""
        return self._acquaintances.missing

    def start(self) -> None:
        """Dial the other nodes, and run the replicas on this disk; a new disk gets a replica of the metadata group."""
        self._started = True
        self._adopt(self.controller.image)
        if self.replicas.group(CONTROLLER_GROUP) is None:
            voters = frozenset(self._formation.voters)
            # A node that joined later is a learner until the controller's leader has admitted it.
            first = Membership(voters, learners=frozenset({self.me}) - voters)
            self.replicas.create(CONTROLLER_GROUP, first, eager=self.me == min(voters))

    async def upkeep(self) -> None:
        """Register, fence, balance, drive operations, look after consumer groups and queues; until cancelled."""
        await asyncio.gather(
            self.epochs.run(),
            self._caretaker.run(),
            self._acquaintances.run(),
            self.operations.run(),
            self._refilling.run(),
            self._unused.run(),
            self.coordinator.run(),
            self._positions.run(),
            self.transactions.run(),
            self.lag.run(),
            self._queue_maintenance.run(),
            self.folder.run(),
            self._expiry.run(),
            QuorumWatch(self.replicas, self.partition_of).run(),
            self.dead_letters.run(),
        )

    # -- what other nodes send ---------------------------------------------------------------------------------------

    def has_removed(self, node: NodeId) -> bool:
        """Whether `node` belongs to the cluster no more: its certificate, which lasts longer, opens nothing then.

        While it is being removed, it stays a member of the controller's group until it has learned of that. Members of
        that group are known from the log as soon as this process starts, and the metadata a moment later. And this node
        may have been away when `node` was added anew. Others tell it so: by naming `node` as the controller's leader,
        or, while there is none, when this node asks who there is (``controller.peers``).
        """
        has_read = self.controller.has_read()
        if has_read and not self._image.has_removed(node):
            return False
        group = self.replicas.group(CONTROLLER_GROUP)
        if group is None or any(member.node == node for member in group.node.membership.all):
            return False
        leader = self.controller.controller()
        return (leader is None or leader[0] != node) and node not in self._acquaintances.members

    def on_frame(self, peer: PeerInfo, frame: Frame) -> None:
        if self.has_removed(peer.node) or (self._image.removed and self.recovery.refuses(peer)):
            return
        self.epochs.on_frame(peer, frame)
        if self._boots.get(peer.node) != peer.boot:
            # The peer has just come up, so this node's links to it need not wait out their pause.
            self._boots[peer.node] = peer.boot
            self._links.redial_now(peer.node)

    def on_peer_up(self, node: NodeId, channel: Channel) -> None:
        self.replicas.on_peer_up(node, channel)

    def on_peer_lost(self, node: NodeId, boot: BootCount) -> None:
        _log.warning("process of a peer is gone", peer=node, boot=boot)
        self.replicas.on_peer_lost(node, boot)

    async def serve_forwarded(self, call: peer_pb2.ForwardRequest) -> peer_pb2.ForwardResponse:
        """Answer a call that another node has forwarded. Raises RaftmqError."""
        if not self._started:
            raise NotReady("this node is still starting")
        if call.method.startswith("/"):
            client_address.set(f"node {call.from_node}")
            caller = Caller.let_in(call.caller.user) if call.HasField("caller") else NODE
            remaining_ms = call.remaining_ms or None
            response = await self.calls.serve(call.method, call.request, remaining_ms, caller, forwarded=True)
        elif call.method in GROUP_METHODS:
            response = await self._groups.handle(call.method, call.request, call.remaining_ms)
        elif call.method in RECOVERY_METHODS:
            response = await self.recovery.handle(call.method, call.request, call.remaining_ms)
        elif call.method == WITNESS_EPOCH:
            response = await self.epochs.handle(call.request)
        elif call.method == MEASURE_NODE:
            response = self._measuring.handle()
        elif call.method == UNUSED_FOR:
            response = self._unused.handle(call.request)
        elif call.method == READ_POSITIONS:
            response = await self._positions.handle(call.request, call.remaining_ms)
        elif call.method == END_TRANSACTIONS:
            response = await self._ends.handle(call.request, call.remaining_ms)
        else:
            response = await self.controller.handle(call.method, call.request, call.remaining_ms)
        return peer_pb2.ForwardResponse(response=response)

    async def _forward(self, node: NodeId, method: str, request: bytes, remaining_ms: int, caller: Caller) -> bytes:
        call = peer_pb2.ForwardRequest(
            cluster_id=self._formation.cluster_id,
            from_node=self.me.node,
            method=method,
            request=request,
            remaining_ms=remaining_ms,
            caller=None if caller.kind is CallerKind.NODE else peer_pb2.Caller(user=caller.name),
        )
        return (await self._links.forward(node, call, remaining_ms / 1000)).response

    # -- what changes ------------------------------------------------------------------------------------------------

    def leader_known(self, notice: LeaderNotice) -> None:
        if notice.leader == self.me.node and notice.in_sync:
            _log.info("replicas in sync", group=notice.group, term=notice.term, nodes=list(notice.in_sync))
        if self._started:
            self.controller.wake_waiting()

    def group_progressed(self, group: Replica) -> None:
        self.folder.look(group)
        if self._started:
            self._unused.progressed(group)
        if group.id == CONTROLLER_GROUP and not self._image_due and self._started:
            # Not inside the pump, because following the image creates and removes groups.
            self._image_due = True
            asyncio.get_running_loop().call_soon(self._follow_image)

    def snapshot_ordered(self, order: SnapshotFetch) -> None:
        self.received.ordered(order)

    def campaign_began(self, group: Replica) -> None:
        self.elections.campaigns += 1
        _log.info("campaign", group=group.id, term=group.node.term)

    def leadership_began(self, group: Replica) -> None:
        self.elections.won += 1
        self._queue_maintenance.leadership_began(group)
        _log.info("leadership began", group=group.id, term=group.node.term)

    def leadership_ended(self, group: Replica) -> None:
        self.elections.leaderships_ended += 1
        patience = self._config.cluster.timeouts.election_timeout_ms // 2  # a leader gives up after a full timeout
        away = missing((voter.node for voter in group.voters()), lambda node: self.replicas.silence(node) > patience)
        if away:
            _log.warning("leadership ended", group=group.id, term=group.node.term, reason="quorum lost", away=away)
        else:
            _log.info("leadership ended", group=group.id, term=group.node.term, reason="another replica takes over")

    def history_conflict(self, group: Replica, conflict: str) -> None:
        last = group.node.last_index
        _log.error(
            "the other replicas contradict what is committed here",
            group=group.id, conflict=conflict, last_index=last, next_offset=group.machine.next_offset,
        )  # fmt: skip

    def replica_started_over(self, group: GroupId, reason: str) -> None:
        self.elections.started_over += 1
        _log.error("damaged replica is rebuilt", group=group, reason=reason)

    def replica_halted(self, group: Replica) -> None:
        self.elections.halts += 1
        _log.error("replica halted", group=group.id, term=group.node.term, reason=group.halted)

    def _follow_image(self) -> None:
        self._image_due = False
        image = self.controller.image
        if image is not self._image:
            are_rules_new = image.rules is not self._image.rules
            grown = image.grown_since(self._image)
            self.queues.end_waits(grown)
            self.host.end_waits(set(grown))
            self._queue_maintenance.follow(self._image, image)
            self._adopt(image)
            if are_rules_new and self.calls.authorizer is not None:
                self.calls.authorizer.rules_changed()
        self._reconciler.follow(image)
        self.controller.wake_waiting()

    def partition_of(self, group: GroupId) -> tuple[str, PartitionId] | None:
        """Return the (topic, partition) that `group` replicates, as far as this node knows."""
        return self.controller.image.groups.get(group)

    def _name_of_queue(self, queue: QueueId) -> str:
        group = self.controller.image.queue_groups.get(queue)
        return "" if group is None else group.name

    def _settings_context(self, group: GroupId) -> SettingsContext:
        image = self.controller.image
        found = image.partition(group)
        partitions = 1 if found is None else len(found[0].partitions)
        return SettingsContext(partitions, image.cluster_version, self.controller.cluster_id)

    def _queue_groups(self, group: GroupId) -> TopicGroups | None:
        """Return the queue groups that a partition should have; None while this node's metadata may be outdated."""
        image = self.controller.image
        found = image.partition(group)
        if found is None or not self.controller.is_current():
            return None
        return TopicGroups(self.controller.queue_groups.of(found[0].topic_id), image.next_queue_group_id)

    def _partitions_with_queues(self) -> list[GroupId]:
        image = self.controller.image
        topics = map(image.topic_by_id, image.queue_groups_by_topic)
        return [partition.group for topic in topics if topic is not None for partition in topic.partitions]

    def _adopt(self, image: MetadataImage) -> None:
        self._unused.follow(self._image, image)
        self._image = image
        self._peers.follow(image, self._unreached())
        nodes = self._peers.dialled
        strangers = {node: at for node, at in self._acquaintances.addresses.items() if node not in nodes}
        self._links.set_peers(nodes | strangers)
        self.replicas.set_nodes(sorted({*nodes, *strangers, self.me.node}))

    def _get_acquainted(self) -> PeerDiscovery:
        here = self._config.peer_address
        return PeerDiscovery(
            self._formation.cluster_id,
            self._formation.question(self._config.cluster.cluster, self.me, here.host, here.port),
            self._links.identify,
            self._peers,
            self._unreached,
            lambda: self.controller.controller() is not None,
            lambda: self._adopt(self._image),
        )

    def _unreached(self) -> list[NodeId]:
        return [node for node in self._peers.dialled if not self._links.is_connected(node)]

    def identified(self, request: peer_pb2.IdentifyRequest) -> peer_pb2.IdentifyResponse:
        """Answer ``Identify``: with this node's cluster, and whether the cluster knows the disk of the asking node."""
        sender = getattr(request, "from")  # a keyword in Python
        known = self.controller.image.admits(ReplicaId(NodeId(sender.node), StoreId(sender.store)))
        if request.HasField("at") and request.seed_digest == self._formation.seed_digest:
            self._peers.report(NodeId(sender.node), request.at.peer_host, request.at.peer_port, self._unreached())
        nodes = self.controller.image.nodes
        answer = self._formation.answer(
            self.me,
            admits_you=known and self.controller.is_current(),
            nodes=[
                peer_pb2.NodeAddress(node=node, peer_host=host, peer_port=port)
                for node, (host, port) in sorted(self._peers.known().items())
            ],
            has_controller=self.controller.controller() is not None,
            vacant_nodes=[node for node, record in sorted(nodes.items()) if is_vacant(record.id)],
        )
        if request.lost_history:
            answer.newest_term = self.replicas.newest_term
            if (epoch := self.epochs.witnessed(StoreId(sender.store))) is not None:
                answer.witnessed.CopyFrom(peer_pb2.DiskEpoch(**to_fields(epoch)))
        return answer

    # -- the end -----------------------------------------------------------------------------------------------------

    async def hand_over(self) -> None:
        """Ask an in-sync replica of every group led here to take over, wait until all have, and take no leadership
        back."""
        if self.epochs.is_lost:
            return  # this node drops all frames, so it would not learn that another replica leads
        self.replicas.heartbeats.is_leaving = True
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._config.cluster.timeouts.shutdown_timeout_ms / 1000
        stuck: set[GroupId] = set()
        while loop.time() < deadline:
            led = [group for group in self.host.led_groups() if group not in stuck]
            if not led:
                return
            for group in led:
                try:
                    self.host.transfer(group, None)
                except RaftmqError as error:
                    _log.info("leadership stays until the end", group=group, reason=error.message)
                    stuck.add(group)
            await asyncio.sleep(0.05)


def settings(config: NodeConfig, restored_ms: int = 0) -> ReplicaSettings:
    timeouts, limits = config.cluster.timeouts, config.cluster.limits
    return ReplicaSettings(
        raft=RaftConfig(
            election_timeout=timeouts.election_timeout_ms,
            heartbeat_interval=timeouts.heartbeat_interval_ms,
            group_heartbeats=False,
            commit_notify_delay=COMMIT_NOTIFY_DELAY_MS,
        ),
        replica_lag_max=timeouts.replica_lag_max_ms,
        tail_bytes=limits.tail_cache_bytes,
        restored_ms=restored_ms,
    )


def _tokens(config: NodeConfig) -> TokenVerifier | None:
    """Return what checks the tokens of other systems; None if cluster.yml names none."""
    permissions = config.cluster.permissions
    if permissions is None or not permissions.tokens:
        return None
    return TokenVerifier(
        Issuer(one.issuer, one.audience, one.keys if one.keys.startswith("https://") else Path(one.keys), one.claim)
        for one in permissions.tokens
    )
