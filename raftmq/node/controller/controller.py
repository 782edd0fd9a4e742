"""One node's access to the cluster metadata.

Every node reads its own copy (the metadata image), and only the leader of the metadata Raft group makes changes
(decisions).

A decision is a pure function from the image to events. The events are appended to group 0 in one entry, and only
replaying them changes the image, in the same way on every node. ``proposal_batching`` ensures that each decision sees
the results of all earlier ones.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial, reduce
from typing import Self

import structlog
from google.protobuf.empty_pb2 import Empty

from raftmq.common.gathering import gather_results
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId, ReplicaId, Term, Tick
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.config import ClusterConfig
from raftmq.config.models import DEFAULT_REPLICAS
from raftmq.core.metadata import cross_protocol_queues, events, feature_gates, nodes, policy_reconciliation, topics
from raftmq.core.metadata.events import Event, NodeRegistered
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.mirror_demotion import replace_with_empty_mirror
from raftmq.core.metadata.topics import INTERNAL_PARTITIONS, AlterTopic, CreateTopic, TopicPolicy, create_internal_topic
from raftmq.core.metadata.users import SECRET_BYTES, require_header_signatures, set_cluster_secret
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import (
    DeadlineExceeded,
    NotEnoughReplicas,
    NotLeader,
    NotReady,
    Outcome,
    PreconditionFailed,
    RaftmqError,
    UnknownTopic,
)
from raftmq.internal.v1 import storage_pb2
from raftmq.node.controller.applied_definitions import RECORD_DEFINITIONS, handle_record_definitions
from raftmq.node.controller.cluster_version import Upgrade
from raftmq.node.controller.metadata_log_truncation import MetadataTruncation
from raftmq.node.controller.partition_admission import PartitionCapacity
from raftmq.node.controller.producer_ids import ALLOCATE_PRODUCER_IDS, ProducerIds
from raftmq.node.controller.proposal_batching import Decide, MetadataChangeQueue, no_quorum_error
from raftmq.node.controller.queue_groups import ENSURE_QUEUE_GROUP, QueueGroups
from raftmq.node.controller.reconciler import ReplayProgress
from raftmq.node.controller.share_groups import SET_SHARE_GROUP, handle_set_share_group
from raftmq.node.io_interfaces import Forward
from raftmq.node.object_store.interface import ObjectStore, ObjectStoreError
from raftmq.node.object_store.opening import probe
from raftmq.node.partition.log_maintenance import LogMaintenance
from raftmq.node.peer_rpc_registry import Payload, PeerMethod, PeerMethods
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.membership import no_leader_error
from raftmq.node.replica.replica import Replica

_log = structlog.get_logger(__name__)

REGISTER_NODE = PeerMethod("raftmq.controller/RegisterNode", storage_pb2.NodeRegistered, Empty)
REGISTER_PROCESS = PeerMethod("raftmq.controller/RegisterProcess", storage_pb2.NodeRegistered, Empty)
"""The name under which release 0.8.0 registers an additional process."""
CREATE_INTERNAL_TOPIC = {
    TopicKind.CONSUMER_GROUPS: PeerMethod("raftmq.controller/CreateGroupsTopic", Empty, Empty),
    TopicKind.TRANSACTIONS: PeerMethod("raftmq.controller/CreateTransactionsTopic", Empty, Empty),
}
ENSURE_SECRET = PeerMethod("raftmq.controller/EnsureSecret", Empty, Empty)
ANSWERED_BY = 0.9
"""``create_topic`` responds at the latest after this fraction of its caller's timeout."""
PROCESSES_AWAITED_MS = 10_000
ELECTION_ROUNDS = 3
"""The number of election timeouts after which a partition without a leader counts as unavailable."""


class _MetadataVersion(int):
    """A metadata version, which is sent as eight big-endian bytes."""

    def SerializeToString(self) -> bytes:
        return self.to_bytes(8, "big")

    @classmethod
    def FromString(cls, data: bytes) -> Self:
        return cls.from_bytes(data, "big")


IMAGE_VERSION = PeerMethod("raftmq.controller/ImageVersion", Empty, _MetadataVersion)
AWAIT_IMAGE = PeerMethod("raftmq.controller/AwaitImage", _MetadataVersion, Empty)
PROPAGATION_MS = 2_000
"""How long a change waits for a node to apply it. A node that has been silent for as long is not waited for."""


class Controller:
    """Reads the cluster metadata, and changes it: directly while this node is the controller leader, and otherwise by
    sending requests to that leader.
    """

    def __init__(
        self,
        config: ClusterConfig,
        cluster_id: str,
        replicas: LocalReplicas,
        maintenance: LogMaintenance,
        forward: Forward,
        object_store: ObjectStore | None = None,
    ) -> None:
        self._config = config
        self.cluster_id = cluster_id
        self._object_store = object_store
        self.cluster_name = config.cluster
        self._replicas = replicas
        self._replica_of = replicas.group
        self._forward = forward
        self._started_ms = replicas.local_wall_ms()
        self._configured_topic_policy = TopicPolicy(
            partitions=config.defaults.partitions,
            replication_factor=config.replication_factor,
            min_in_sync_replicas=config.defaults.min_in_sync_replicas or 0,
            max_batch_bytes=config.limits.max_batch_bytes,
            retention_ms=config.defaults.retention_ms or 0,
            topics_total_max=config.limits.max_topics,
            partitions_total_max=config.limits.max_partitions,
        )
        self._replay = ReplayProgress(replicas)
        self._is_reported_removed = False
        self._image_during_rebuild: MetadataImage | None = None
        self._partition_capacity = PartitionCapacity(
            replicas.loop_delay_ms_of, self._has_leader_or_is_deleted, self.change, config.timeouts.election_timeout_ms
        )
        self.queue_groups = QueueGroups(self)
        self.producer_ids = ProducerIds(self)
        self.upgrade = Upgrade(self, replicas.heartbeats)
        self.truncation = MetadataTruncation(replicas, maintenance)
        self.internal_partitions = INTERNAL_PARTITIONS
        self._decisions = MetadataChangeQueue(replicas, self._dry_run_events)
        self._changed = asyncio.Event()
        self.peer_methods = PeerMethods.merge(
            REGISTER_NODE.handled_by(self._handle_register_node),
            REGISTER_PROCESS.handled_by(self._handle_register_node),
            ALLOCATE_PRODUCER_IDS.handled_by(self.producer_ids.handle),
            ENSURE_QUEUE_GROUP.handled_by(self.queue_groups.handle),
            SET_SHARE_GROUP.handled_by(partial(handle_set_share_group, self)),
            RECORD_DEFINITIONS.handled_by(partial(handle_record_definitions, self)),
            IMAGE_VERSION.handled_by(self._handle_image_version),
            AWAIT_IMAGE.handled_by(self._handle_await_image),
            ENSURE_SECRET.handled_by(self._handle_ensure_secret),
            *(
                method.handled_by(partial(self._handle_internal_topic, kind))
                for kind, method in CREATE_INTERNAL_TOPIC.items()
            ),
        )

    def add_peer_methods(self, methods: PeerMethods) -> None:
        """Serve the methods of another component too, so that ``ask_leader`` finds them. Call this before the start."""
        self.peer_methods = PeerMethods.merge(self.peer_methods, methods)

    # -- reads -----------------------------------------------------------------------------------------------------

    @property
    def image(self) -> MetadataImage:
        """The metadata as of the last entry applied on this node; an empty metadata image before the first entry."""
        replica = self._replica_of(CONTROLLER_GROUP)
        if replica is None:
            return _EMPTY
        if self._image_during_rebuild is None:
            return replica.machine.image  # type: ignore[attr-defined, no-any-return]  # it is a MetadataMachine
        image: MetadataImage = replica.machine.image  # type: ignore[attr-defined]
        is_rebuilding = replica.row.suspect or replica.machine.applied_index < replica.node.commit_index
        if is_rebuilding and image.version < self._image_during_rebuild.version:
            return self._image_during_rebuild
        self._image_during_rebuild = None
        return image

    def keep_image_during_rebuild(self) -> None:
        """Go on serving the present metadata while its damaged replica is rebuilt. Replaying the log from its start
        would bring back deleted users, topics and permissions for a moment."""
        self._image_during_rebuild = self.image

    def is_current(self) -> bool:
        """Return whether this node's copy of the metadata is up to date, as far as this node can tell.

        If it is, anything missing from the image does not exist or is brand new. If not, the log is still being
        replayed, or this node was removed and gets no more updates, so missing things may well exist.
        """
        return self._replay.is_current() and not self.is_removed

    @property
    def is_removed(self) -> bool:
        """Whether an operator has removed this node from the cluster, according to its metadata or to another node."""
        return self._is_reported_removed or self._replicas.me in self.image.removed

    def report_removed(self, is_removed: bool) -> None:
        """Record what the other nodes say. A removed node may never receive the commit of its removal."""
        self._is_reported_removed = is_removed

    def has_replayed_log(self) -> bool:
        """Return whether the local metadata has everything that this node knew to be committed when the process
        started.
        """
        return self._replay.has_replayed_log()

    def was_current(self) -> bool:
        """Return whether the local metadata has been up to date at least once since this process started.

        It then contains everything that was committed before the start.
        """
        return self._replay.was_current()

    @property
    def node_id(self) -> NodeId:
        return self._replicas.me.node

    def controller(self) -> tuple[NodeId, Term] | None:
        """Return the leader of the metadata Raft group, as far as this node knows."""
        return self._replicas.leader_of(CONTROLLER_GROUP)

    def hears_controller(self, now: Tick) -> bool:
        """Return whether this node leads the metadata Raft group, or the leader's heartbeats list it as a member.

        Knowing the leader is not enough, because a learner remembers its leader after it was dropped from the group.
        """
        replicas = self._replicas
        group = replicas.group(CONTROLLER_GROUP)
        if group is None or group.status.is_halted or group.is_leader or group.node.leader is None:
            return self.controller() is not None
        contact = replicas.heartbeats.last_contact(group, group.node.leader)
        return now - contact < self._config.timeouts.session_timeout_ms

    def node_silence_ms(self, node: NodeId) -> int:
        return self._replicas.silence_ms(node)

    def wake_waiting(self) -> None:
        """Wake all tasks that are waiting for the metadata or a partition leader to change."""
        self._decisions.wake()
        self._changed.set()
        self._changed = asyncio.Event()

    async def change(self) -> None:
        """Wait until the metadata or a leader changes, which ``wake_waiting`` signals."""
        await self._changed.wait()

    # -- decisions -------------------------------------------------------------------------------------------------

    async def decide(self, decide: Decide, timeout_ms: int) -> Sequence[Event]:
        """Compute a metadata change and replicate it through Raft. Return its events once this node has applied them.

        Raises NotLeader, DeadlineExceeded (NOT_APPLIED if the decision was not proposed yet, else UNKNOWN),
        ClusterTooOld and NotReady if some nodes do not understand the events, and the errors of `decide` itself.
        """
        return await self._decisions.commit(decide, timeout_ms)

    def _require_leader(self) -> Replica:
        group = self._replicas.group(CONTROLLER_GROUP)
        if group is None or not group.is_leader:
            raise NotLeader("this node is not the controller leader")
        return group

    # -- topics ----------------------------------------------------------------------------------------------------

    @property
    def redundant_replication_factor(self) -> int:
        """The replication factor to which the internal topics grow once the cluster has enough nodes."""
        return max(self._config.replication_factor, DEFAULT_REPLICAS)

    @property
    def _topic_policy(self) -> TopicPolicy:
        """The defaults for topics. Nodes that were added count, even if this node's cluster.yml does not list them."""
        policy = self._configured_topic_policy
        possible = min(self._config.defaults.replication_factor or DEFAULT_REPLICAS, self.image.hosts)
        return replace(policy, replication_factor=possible) if possible > policy.replication_factor else policy

    async def create_topic(self, spec: CreateTopic, timeout_ms: int, *, validate_only: bool = False) -> TopicRecord:
        """Create a topic, and wait until each partition has a leader.

        An invalid `spec` raises a validation error. If the change cannot be committed, the errors of ``decide`` are
        raised, such as NotLeader or DeadlineExceeded.

        With ``validate_only``, nothing is created, and the returned record is what would be created.
        """
        self._require_leader()
        if spec.settings.tiered and spec.name not in self.image.topics:
            await self._expect_object_store()
        self._expect_enough_nodes(spec.replication_factor or self._topic_policy.replication_factor)

        def create(image: MetadataImage) -> Sequence[Event]:
            created = topics.create_topic(image, spec, self._topic_policy, self._unreachable_nodes(image))
            return cross_protocol_queues.resume_redrive_policies(image, created, spec.name)

        partitions = spec.partitions or self._topic_policy.partitions
        return await self._commit_topic_change(spec.name, create, partitions, timeout_ms, validate_only)

    async def replace_topic(self, topic_id: int, source: str, epoch: int, partitions: int, timeout_ms: int) -> None:
        """Replace a demoted topic with an empty mirror: see ``mirror_demotion.replace_with_empty_mirror``."""

        def recreate(image: MetadataImage) -> Sequence[Event]:
            return replace_with_empty_mirror(
                image, topic_id, source, epoch, partitions, self._topic_policy, self._unreachable_nodes(image)
            )

        await self.decide(recreate, timeout_ms)

    async def alter_topic(self, request: AlterTopic, timeout_ms: int, *, validate_only: bool = False) -> TopicRecord:
        """Change a topic's settings or add partitions, and return the changed topic once each new partition has a
        leader.

        An invalid `request` raises a validation error. If the change cannot be committed, the errors of ``decide`` are
        raised, such as NotLeader or DeadlineExceeded.
        """
        self._require_leader()
        existing_topic = self.image.topics.get(request.name)
        if request.changes.get("tiered") and existing_topic is not None and not existing_topic.settings.tiered:
            await self._expect_object_store()

        def alter(image: MetadataImage) -> Sequence[Event]:
            return topics.alter_topic(
                image, request, self._topic_policy, self._replicas.local_wall_ms(), self._unreachable_nodes(image)
            )

        more = (
            0
            if request.partitions is None or existing_topic is None
            else request.partitions - len(existing_topic.partitions)
        )
        return await self._commit_topic_change(request.name, alter, more, timeout_ms, validate_only)

    async def _expect_object_store(self) -> None:
        """Raise PreconditionFailed unless the cluster has an object store that it can write and read.

        Only a request that turns tiering on is checked, so that repeating one does not depend on the store.
        """
        if self._object_store is None:
            raise PreconditionFailed("a tiered topic needs tiered_storage in cluster.yml", field="tiered")
        try:
            await probe(self._object_store, write=True)
        except ObjectStoreError as error:
            raise (NotReady if error.retriable else PreconditionFailed)(str(error), field="tiered") from error

    async def _commit_topic_change(
        self, name: str, decide: Decide, more: int, timeout_ms: int, validate_only: bool
    ) -> TopicRecord:
        """Commit the metadata change that creates or alters a topic, and wait until its new partitions have leaders.
        The function `decide` computes the change, and `more` is the number of partitions that it adds.
        """
        loop = asyncio.get_running_loop()
        # The error that names partitions without a leader must reach the caller before its deadline.
        deadline = loop.time() + ANSWERED_BY * timeout_ms / 1000

        def decide_within_capacity(image: MetadataImage) -> Sequence[Event]:
            return self._partition_capacity.expect(decide(image), image.loads)

        if validate_only:
            return self.preview(decide_within_capacity).topics[name]
        await self._partition_capacity.wait_for_turn(more, deadline)
        decided = await self.decide(decide_within_capacity, max(1, int((deadline - loop.time()) * 1000)))
        topic = self.image.topics.get(name)
        if topic is None:
            change = "created" if any(isinstance(event, events.TopicCreated) for event in decided) else "altered"
            raise UnknownTopic(
                f"topic {name} was {change}, but another request deleted it immediately", outcome=Outcome.APPLIED
            )
        for event in decided:
            if isinstance(event, events.TopicCreated | events.PartitionsAdded):
                await self._wait_for_leaders(name, event.partitions, deadline)
        return topic

    def _unreachable_nodes(self, image: MetadataImage) -> list[NodeId]:
        """Return the nodes that seem to be down, which includes those that the metadata does not mark as down (fenced)
        yet.
        """
        replicas = self._replicas
        timeout_ms = self._config.timeouts.election_timeout_ms
        return [
            number
            for number, node in image.nodes.items()
            if replicas.silence_ms(number) > timeout_ms or replicas.heartbeats.is_dead(node.id)
        ]

    async def wait_for_leaders(self) -> None:
        """Wait until every partition has a leader, or for as long as an election should take."""
        with suppress(TimeoutError):
            async with asyncio.timeout(ELECTION_ROUNDS * self._config.timeouts.election_timeout_ms / 1000):
                await self._partition_capacity.wait_for_leaders(list(self.image.groups))

    def _expect_enough_nodes(self, wanted: int) -> None:
        """Raise NotReady if there are too few nodes for a topic's replicas only because some have not
        registered yet.

        For its first `PROCESSES_AWAITED_MS`, a new cluster also waits for the additional processes. They register last,
        and would get no share of the topics that applications and the definitions file create at once.
        """
        image = self.image
        registered = image.nodes.keys() | {replica.node for replica in image.removed}
        awaited = [node.id for node in self._config.nodes if node.id not in registered]
        hosts = sum(not node.parent for node in image.nodes.values())
        if not hosts < wanted <= hosts + len(awaited):
            is_new = not image.topics and self._replicas.local_wall_ms() < self._started_ms + PROCESSES_AWAITED_MS
            additional = (number for node in self._config.nodes for number in node.process_ids[1:])
            awaited = [number for number in additional if number not in registered] if is_new else []
        if awaited:
            raise NotReady(f"node {', '.join(map(str, awaited))} has not registered yet: try again")

    def preview(self, decide: Decide) -> MetadataImage:
        """Return the metadata as it would be after a change, without committing it. The function `decide` computes the
        change, and its errors propagate.
        """
        return self._dry_run_events(self.image, decide(self.image))[1]

    def _dry_run_events(self, image: MetadataImage, decided: Sequence[Event]) -> tuple[list[Event], MetadataImage]:
        """Apply the metadata events in `decided` to `image` without committing them, and return the full list of events
        and the resulting metadata.

        The list ends with the changes that policies make in response.
        """
        feature_gates.check_events(image, self.members(), decided)
        after = reduce(MetadataImage.replay, decided, image)
        effects = policy_reconciliation.policy_events_for_change(image, after, decided)
        return [*decided, *effects], reduce(MetadataImage.replay, effects, after)

    def members(self) -> list[ReplicaId]:
        """Return the replicas of the metadata Raft group. Each of their nodes applies every metadata change."""
        group = self._replicas.group(CONTROLLER_GROUP)
        return [] if group is None else sorted(group.node.membership.all)

    def version_status(self) -> feature_gates.VersionStatus:
        """Return the cluster version, and what keeps it from being raised, as far as this node knows."""
        return feature_gates.version_status(self.image, self.members())

    def _has_leader_or_is_deleted(self, group: GroupId) -> bool:
        """Return whether a partition no longer needs waiting for: it has a leader that has announced its in-sync
        replicas, or it was deleted.
        """
        return bool(self._replicas.in_sync(group)) or group not in self.image.groups

    async def _wait_for_leaders(self, topic: str, new: Iterable[events.PartitionAssigned], deadline: float) -> None:
        """Wait until each of the partitions `new`, which were just created, has a leader."""
        groups = {partition.partition: partition.group for partition in new}
        self._partition_capacity.note_created(list(groups.values()))
        try:
            async with asyncio.timeout_at(deadline):
                await self._partition_capacity.wait_for_leaders(list(groups.values()))
        except TimeoutError:
            missing = [number for number, group in groups.items() if not self._has_leader_or_is_deleted(group)]
            which = ", ".join(map(str, missing[:10])) + (f" and {len(missing) - 10} more" if missing[10:] else "")
            raise DeadlineExceeded(
                f"topic {topic} has its new partitions, but these have no leader yet: {which}", outcome=Outcome.APPLIED
            ) from None

    async def delete_topic(self, name: str, timeout_ms: int, protocol: str = "") -> None:
        await self.decide(lambda image: cross_protocol_queues.delete_topic(image, name, protocol), timeout_ms)

    # -- peer methods, which the leader handles ----------------------------------------------------------------------

    async def _handle_register_node(self, request: storage_pb2.NodeRegistered, timeout_ms: int) -> Empty:
        registration = from_message(NodeRegistered, request)

        def register(image: MetadataImage) -> list[Event]:
            registered = nodes.register_node(image, registration)
            after = reduce(MetadataImage.replay, registered, image)
            return [*registered, *feature_gates.initial_raise(after, self.members())]

        await self.decide(register, timeout_ms)
        return Empty()

    async def _handle_image_version(self, _request: Empty, _timeout_ms: int) -> _MetadataVersion:
        self._require_leader()
        return _MetadataVersion(self.image.version)

    async def _handle_ensure_secret(self, _request: Empty, timeout_ms: int) -> Empty:
        secret = secrets.token_bytes(SECRET_BYTES)
        await self.decide(lambda image: set_cluster_secret(image, secret), timeout_ms)
        return Empty()

    async def _handle_internal_topic(self, kind: TopicKind, _request: Empty, timeout_ms: int) -> Empty:
        self._require_leader()
        replicas = self._topic_policy.replication_factor
        partitions = self.internal_partitions
        self._expect_enough_nodes(replicas)
        await self.decide(lambda image: create_internal_topic(image, kind, replicas, partitions), timeout_ms)
        return Empty()

    # -- requests to the leader --------------------------------------------------------------------------------------

    async def ask_leader[RequestT: Payload, ResponseT: Payload](
        self, method: PeerMethod[RequestT, ResponseT], request: RequestT, timeout_ms: int
    ) -> ResponseT:
        """Call a peer method on the controller leader, which may be this node. Raises NoLeader if none is known."""
        leader = self.controller()
        if leader is None:
            group = self._replicas.group(CONTROLLER_GROUP)
            voters = () if group is None else group.voters()
            raise no_leader_error("the controller", (voter.node for voter in voters), self._replicas.silence_ms)
        send = self.peer_methods.call if leader[0] == self.node_id else partial(self._forward, leader[0])
        return await method.call(send, request, timeout_ms)

    async def register(self, request: NodeRegistered, timeout_ms: int) -> None:
        message = storage_pb2.NodeRegistered(**to_fields(request))
        await self.ask_leader(REGISTER_NODE, message, timeout_ms)

    async def ensure_groups_topic(self, timeout_ms: int) -> None:
        await self.call_with_retries(CREATE_INTERNAL_TOPIC[TopicKind.CONSUMER_GROUPS], Empty(), timeout_ms)

    async def ensure_transactions_topic(self, timeout_ms: int) -> None:
        await self.call_with_retries(CREATE_INTERNAL_TOPIC[TopicKind.TRANSACTIONS], Empty(), timeout_ms)

    async def catch_up(self, timeout_ms: int) -> bool:
        """Wait until the local metadata has all changes committed before this call, and return True.

        Return False after `timeout_ms`, or if no leader can be reached. This never raises.
        """
        with suppress(RaftmqError, TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                newest = await self.ask_leader(IMAGE_VERSION, Empty(), timeout_ms)
                while self.image.version < newest:
                    await self.change()
                return True
        return False

    async def wait_for_propagation(self, timeout_ms: int) -> None:
        """Wait until all reachable nodes have applied this node's current metadata, or for `timeout_ms`."""
        image = self.image
        if image.cluster_version < feature_gates.AWAITED_METADATA or timeout_ms <= 0:
            return
        version = _MetadataVersion(image.version)
        await gather_results(
            AWAIT_IMAGE.call(partial(self._forward, number), version, min(timeout_ms, PROPAGATION_MS))
            for number, node in sorted(image.nodes.items())
            if number != self.node_id and not node.fenced and not self._replicas.has_lost(number, PROPAGATION_MS)
        )

    async def _handle_await_image(self, version: _MetadataVersion, timeout_ms: int) -> Empty:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                while self.image.version < version:
                    await self.change()
        return Empty()

    async def require_signed_headers(self, now_ms: int, timeout_ms: int) -> None:
        """Make signed record headers (seals) mandatory in a cluster with TLS.

        Only the controller leader may call this.

        Raises the errors of ``decide``.
        """
        if self._config.tls is not None and not self.image.users.seals_since_ms:
            secret = secrets.token_bytes(SECRET_BYTES)
            await self.decide(lambda image: require_header_signatures(image, secret, now_ms), timeout_ms)

    async def ensure_secret(self, timeout_ms: int) -> None:
        """Create the cluster-wide secret key if there is none, and wait until this node knows it. Raises NoLeader or
        DeadlineExceeded.
        """
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                if not self.image.users.secret:
                    await self.call_with_retries(ENSURE_SECRET, Empty(), timeout_ms)
                while not self.image.users.secret:
                    await self.change()
        except TimeoutError:
            raise no_quorum_error() from None

    async def call_with_retries[RequestT: Payload, ResponseT: Payload](
        self, method: PeerMethod[RequestT, ResponseT], request: RequestT, timeout_ms: int
    ) -> ResponseT:
        """Call a peer method on the controller leader, and retry during an election, which takes a second or two.

        NotEnoughReplicas is raised at once, because missing nodes take longer to come back.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_ms / 1000
        while True:
            remaining_ms = int((deadline - loop.time()) * 1000)
            try:
                return await self.ask_leader(method, request, max(1, remaining_ms))
            except RaftmqError as error:
                if not error.retriable or isinstance(error, NotEnoughReplicas) or remaining_ms <= _PAUSE_MS:
                    raise
            await asyncio.sleep(_PAUSE_MS / 1000)

    # -- liveness ----------------------------------------------------------------------------------------------------

    async def update_node_fencing(self, fence: list[NodeId], unfence: list[NodeId], timeout_ms: int) -> None:
        """Record in the metadata which nodes are down because their heartbeats have stopped (`fence`), and which are up
        again (`unfence`).
        """

        def fencing_events(image: MetadataImage) -> list[Event]:
            return [
                *(event for node in fence for event in nodes.set_fenced(image, node, True)),
                *(event for node in unfence for event in nodes.set_fenced(image, node, False)),
            ]

        await self.decide(fencing_events, timeout_ms)

    def leaders(self) -> dict[GroupId, NodeId]:
        """Return the leader of each partition, as far as this node knows."""
        leaders_by_group = {group: self._replicas.leader_of(group) for group in self.image.groups}
        return {group: leader[0] for group, leader in leaders_by_group.items() if leader is not None}


_EMPTY = MetadataImage()
_PAUSE_MS = 50
