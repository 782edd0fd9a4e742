"""Periodic cluster maintenance. Every node registers itself, and the controller leader also marks unresponsive nodes as
down (fences them), balances leaders and truncates the metadata log.

**Sessions.** A node holds a session while its frames arrive. A fenced node gets no leadership transfers, and new
replicas only if too few other nodes are up. Fencing never stops a Raft group that has its quorum, so fencing a node by
mistake costs balance, but never data.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

import structlog

from raftmq.common import rpc_methods
from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.gathering import gather_results
from raftmq.common.ids import CONTROLLER_GROUP, BootCount, GroupId, NodeId, ReplicaId, Term, Tick
from raftmq.config import NodeConfig
from raftmq.core.metadata.events import NodeRegistered
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.metadata.host_grouping import host_of
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.placement import LeadershipTransfer, plan_transfers, plan_voters
from raftmq.core.raft.types import Membership
from raftmq.errors import InvalidArgument, NoLeader, NotReady, PreconditionFailed, RaftmqError
from raftmq.node.controller.controller import Controller
from raftmq.node.io_interfaces import Clock, DiskSpaceLevel, Forward
from raftmq.node.replica import membership
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.v1 import cluster_pb2

_log = structlog.get_logger(__name__)

INTERVAL_S = 0.3
CALL_TIMEOUT_MS = 3_000
BALANCE_EVERY = 7
"""Every this many rounds, or about every two seconds, some leaderships move back to their preferred replicas."""
RETURN_EVERY = 2
"""Once leaderships are moving back, more follow after this many rounds."""
RETURNED_AT_ONCE = 10
"""How many leaderships move back together. Their elections all reach one node, whose timeouts do not allow for a burst
yet. If it is short of CPU time, other replicas overtake a large batch."""
TRANSFERS_AT_ONCE = 10
"""How many leaderships leave a bad disk or a saturated node in one round."""
REST_AFTER_TRANSFER_MS = 60_000
"""After a request to move a group's leader, the group is left alone for this long, whatever the result."""

REST_AFTER_YIELD_MS = 10_000


class ControlLoop:
    """Runs periodic cluster maintenance until cancelled: node registration, fencing and leader balancing. A step that
    raises RaftmqError is retried in the next iteration, and any other error stops the node.
    """

    def __init__(
        self,
        controller: Controller,
        replicas: LocalReplicas,
        me: NodeRegistered,
        forward: Forward,
        clock: Clock,
        session_timeout_ms: int,
        is_saturated: Callable[[], bool] = lambda: False,
    ) -> None:
        self._controller = controller
        self._is_saturated = is_saturated
        self._replicas = replicas
        self._own_registration = me
        self._forward = forward
        self._session_timeout_ms = session_timeout_ms
        self._clock = clock
        self._term: Term | None = None
        self._sessions: NodeSessions | None = None
        self._transfer_cooldowns: dict[GroupId, int] = {}
        self._has_more_transfers = False
        self._last_balanced_state: tuple[object, int] = None, 0
        """The topics and the value of ``leader_change_count`` when every partition last had its preferred leader."""
        self._bad_disk_cooldowns: dict[GroupId, int] = {}
        self._return_cooldowns: dict[tuple[GroupId, BootCount], int] = {}
        self._last_logged_reason: str | None = None
        self._image_with_registration: MetadataImage | None = None
        """The last image that was found to contain this node's current registration."""
        self.rejection = ""
        """Why the controller rejects this node's registration. The node stays outside until an operator acts."""
        self.metadata_group = MetadataGroup(
            replicas, clock, lambda replica: self._silence_ms(replica) >= session_timeout_ms
        )

    async def run(self) -> None:
        rounds = 0
        while True:
            await sleep_until_aligned(INTERVAL_S)
            rounds += 1
            try:
                self._shed_leaders_on_bad_disk()
                if self._is_saturated():
                    self._return_leaderships()
                self._controller.upgrade.track_versions(self._clock.tick())
                await self._register_node()
                if self._is_controller_leader():
                    self.metadata_group.reconcile_membership(self._controller.image)
                    self._controller.truncation.propose_if_due(self._clock.tick())
                    await self._controller.upgrade.raise_when_due(CALL_TIMEOUT_MS)
                    await self._update_node_fencing()
                    await self._controller.require_signed_headers(self._clock.wall_ms(), CALL_TIMEOUT_MS)
                    if rounds % (RETURN_EVERY if self._has_more_transfers else BALANCE_EVERY) == 0:
                        await self._balance_leaders()
                if self._image_with_registration is not None:
                    await self._controller.producer_ids.prefetch_block(CALL_TIMEOUT_MS)
                self._last_logged_reason = None
            except RaftmqError as error:
                self._log_once(error)

    @property
    def blocking_problem(self) -> str:
        """The problem that keeps this node out of the cluster until an operator acts, or "" if there is none."""
        return f"this node is rejected: {self.rejection}" if self.rejection else ""

    @property
    def admission_advice(self) -> str:
        """How to add this node to the cluster, if it has never received the cluster's metadata, and otherwise ""."""
        group = self._replicas.group(CONTROLLER_GROUP)
        has_entries = group is not None and group.node.last_index > 0  # they are applied only once there is a leader
        is_halted = group is not None and group.status.is_halted  # its log could not be opened
        if has_entries or is_halted or self._controller.image.nodes or self._own_registration.parent:
            return ""
        return (
            f"if this node is new to the cluster, admit it: raftmq cluster add-node {self._own_registration.id.node} "
            f"--peer {self._own_registration.peer_host}:{self._own_registration.peer_port}. If it is a member whose "
            f"data directory was emptied, rebuild it: raftmq cluster repair-node {self._own_registration.id.node}"
        )

    def _log_once(self, error: RaftmqError) -> None:
        """Log an error only once per reason, because the next maintenance round will probably fail in the same way."""
        if error.reason != self._last_logged_reason:
            self._last_logged_reason = error.reason
            _log.info("cluster upkeep waits", reason=error.reason, detail=error.message)

    async def _register_node(self) -> None:
        image = self._controller.image
        if image is self._image_with_registration:
            return
        node_record = image.nodes.get(self._own_registration.id.node)
        if (
            node_record is not None
            and node_record.id == self._own_registration.id
            and image.replay(self._own_registration).nodes == image.nodes
        ):
            self._image_with_registration = image
            self.rejection = ""
            return
        if self._controller.is_removed:
            raise NotReady("this node was removed from the cluster: stop it")
        try:
            await self._controller.register(self._own_registration, CALL_TIMEOUT_MS)
            self.rejection = ""
        except (PreconditionFailed, InvalidArgument) as error:
            self.rejection = error.message
            raise
        except NoLeader:
            if not (advice := self.admission_advice):
                raise
            raise NotReady(f"no controller leader is reachable; {advice}") from None

    def _shed_leaders_on_bad_disk(self) -> None:
        """Move leaderships off this node while its disk is low on space or too slow."""
        now = self._clock.tick()
        replicas = self._replicas
        is_short = replicas.heartbeats.disk is not DiskSpaceLevel.AMPLE
        bad = (
            replicas.led_replicas
            if is_short
            else [group.id for group in replicas.unwritten_replicas() if self._is_lagging(group, now)]
        )
        if not bad:
            return
        self._bad_disk_cooldowns = {group: until for group, until in self._bad_disk_cooldowns.items() if until > now}
        candidates = sorted(
            group for group in bad if group != CONTROLLER_GROUP and group not in self._bad_disk_cooldowns
        )
        for group in candidates[:TRANSFERS_AT_ONCE]:
            self._bad_disk_cooldowns[group] = now + REST_AFTER_YIELD_MS
            disk = "low" if is_short else "slow"
            try:
                target = self._replicas.transfer(group, None)
            except RaftmqError as error:
                _log.info("leadership stays on a bad disk", group=group, disk=disk, reason=error.message)
            else:
                _log.info("moving leadership off a bad disk", group=group, disk=disk, to=target)

    def _return_leaderships(self) -> None:
        """Give the partitions that this node leads in place of others back to them, however recently they restarted.

        A node that cannot keep up harms its clients more than a second failover would. A process that has passed a
        partition on again, as it does with a slow disk, gets it back only after the usual rest.
        """
        image = self._controller.image
        me = self._controller.node_id
        replicas = self._replicas
        now = self._clock.tick()
        self._return_cooldowns = {key: until for key, until in self._return_cooldowns.items() if until > now}
        boots = {node_id: node.boot_count for node_id, node in image.nodes.items()}
        preferred = {
            group: topic_and_partition[1].replicas[0].node
            for group in replicas.led_replicas
            if (topic_and_partition := image.partition(group))
        }
        due = [
            group
            for group, to in preferred.items()
            if to != me and (group, boots.get(to)) not in self._return_cooldowns
        ]
        if not due or replicas.elections.has_delayed_elections:
            return
        in_sync = self._fit_to_lead(due)
        for transfer in plan_transfers(image, dict.fromkeys(due, me), in_sync, None, limit=TRANSFERS_AT_ONCE):
            with suppress(RaftmqError):  # the replica has just fallen behind
                self._replicas.transfer(transfer.group, transfer.target)
                self._return_cooldowns[transfer.group, boots[transfer.target]] = now + REST_AFTER_TRANSFER_MS
                _log.info("moving leadership off a saturated node", group=transfer.group, to=transfer.target)

    def _fit_to_lead(self, groups: Iterable[GroupId]) -> dict[GroupId, Collection[NodeId]]:
        """Return the nodes of each group that are in sync and can read their disks."""
        unreadable = set(filter(self._replicas.has_read_errors, self._controller.image.nodes))
        if not unreadable:
            return {group: self._replicas.in_sync(group) for group in groups}
        return {group: set(self._replicas.in_sync(group)) - unreadable for group in groups}

    def _nodes_on_lagging_hosts(self, image: MetadataImage) -> set[NodeId]:
        """Return the nodes whose host has a replica that is not in sync. Such a host may report itself unready, and a
        load balancer then keeps clients from the partitions that it leads."""
        hosts = {
            host_of(image, replica.node)
            for _, partition in image.partitions()
            if (in_sync := self._replicas.in_sync(partition.group))
            for replica in partition.replicas
            if replica.node not in in_sync
        }
        return {node for node in image.nodes if host_of(image, node) in hosts}

    def _is_lagging(self, replica: Replica, now: Tick) -> bool:
        if not replica.is_leader:
            return False  # a newer leader was just heard, and this leadership is about to end
        leadership = self._replicas.leadership(replica.id)
        return leadership is not None and leadership.in_sync.leader_lags(now)

    def _is_controller_leader(self) -> bool:
        group = self._replicas.group(CONTROLLER_GROUP)
        if group is None or not group.can_serve():
            self._term = None
            return False
        if group.node.term != self._term:
            self._term = group.node.term
            self._sessions = NodeSessions(self._clock.tick(), self._session_timeout_ms, self._silence_ms)
        return True

    def _silence_ms(self, member: ReplicaId) -> int:
        """Return the milliseconds since a cluster member was last heard from.

        A node that runs with another disk counts as silent, because it does not have the replicas that were placed on
        the old disk.
        """
        replicas = self._replicas
        strange = member.node != replicas.me.node and replicas.heartbeats.peer(member.node).store != member.store
        return self._session_timeout_ms if strange else replicas.silence_ms(member.node)

    async def _update_node_fencing(self) -> None:
        assert self._sessions is not None
        fence, unfence = self._sessions.observe(self._controller.image, self._clock.tick())
        if fence or unfence:
            _log.info("sessions changed", fenced=fence, unfenced=unfence)
            await self._controller.update_node_fencing(fence, unfence, CALL_TIMEOUT_MS)

    async def _balance_leaders(self) -> None:
        """Move some leaderships back to their preferred replicas, unless partitions are waiting to elect a leader."""
        assert self._sessions is not None
        self._has_more_transfers = False
        if self._replicas.elections.has_delayed_elections:
            return
        now = self._clock.tick()
        self._transfer_cooldowns = {group: until for group, until in self._transfer_cooldowns.items() if until > now}
        image = self._controller.image
        news = self._replicas.leader_change_count
        if self._last_balanced_state[0] is image.topics and self._last_balanced_state[1] == news:
            return
        leaders = self._controller.leaders()
        if all(leaders.get(partition.group) == partition.replicas[0].node for _, partition in image.partitions()):
            self._last_balanced_state = image.topics, news
            return
        unready = self._nodes_on_lagging_hosts(image)
        planned = plan_transfers(
            image,
            leaders,
            {group: set(nodes) - unready for group, nodes in self._fit_to_lead(leaders).items()},
            {node: self._sessions.age_ms(node, now) for node in image.nodes},
            limit=RETURNED_AT_ONCE,
            resting=self._transfer_cooldowns,
        )
        self._has_more_transfers = len(planned) == RETURNED_AT_ONCE
        self._transfer_cooldowns.update((transfer.group, now + REST_AFTER_TRANSFER_MS) for transfer in planned)
        # The requests go out together: on busy nodes, a round trip for each would hold up this loop for long.
        for outcome in await gather_results(map(self._transfer_leadership, planned)):
            if outcome is not None:
                raise outcome

    async def _transfer_leadership(self, transfer: LeadershipTransfer) -> None:
        topic_and_partition = self._controller.image.partition(transfer.group)
        if topic_and_partition is None:
            return
        topic, partition = topic_and_partition
        _log.info("moving leader back", topic=topic.name, partition=partition.partition, to=transfer.target)
        if transfer.source == self._controller.node_id:
            self._replicas.transfer(transfer.group, transfer.target)
            return
        request = cluster_pb2.TransferLeaderRequest(
            topic=topic.name, partition=partition.partition, to_node_id=transfer.target
        )
        await self._forward(
            transfer.source, rpc_methods.TRANSFER_LEADER.path, request.SerializeToString(), CALL_TIMEOUT_MS
        )


def registration(config: NodeConfig, disk: ReplicaId, boot: BootCount) -> NodeRegistered:
    """Return a node's registration, from its configuration and the version of this code."""
    client = config.client_address
    peer = config.peer_address
    return NodeRegistered(
        id=disk,
        boot_count=boot,
        host=client.host,
        client_port=client.port,
        peer_host=peer.host,
        peer_port=peer.port,
        http_port=config.entry.http_port,
        rack=config.rack,
        max_cluster_version=CLUSTER_VERSION,
        parent=config.parent,
    )


class MetadataGroup:
    """Changes the membership of the metadata Raft group, on that group's leader.

    `is_silent` returns whether a member has been silent for a whole session timeout.
    """

    def __init__(self, replicas: ReplicaManager, clock: Clock, is_silent: Callable[[ReplicaId], bool]) -> None:
        self.waits = ""
        """The condition that the next voter change is waiting for, or the empty string if no change is due."""
        self._replicas = replicas
        self._clock = clock
        self._is_silent = is_silent
        self._settled: tuple[object, Membership | None] = None, None
        """The nodes and the configuration that were last found to agree. Nothing is checked until one changes."""

    @property
    def membership(self) -> Membership:
        group = self._replicas.group(CONTROLLER_GROUP)
        return Membership(frozenset()) if group is None else group.node.membership

    def reconcile_membership(self, image: MetadataImage) -> None:
        """Make the next change that brings the metadata Raft group's membership in line with `image`, if one is
        possible now.
        """
        if self._settled[0] is image.nodes and self._settled[1] is self.membership:
            self.waits = ""
            return
        try:
            configuration = membership.configuration(self._replicas, CONTROLLER_GROUP, self._clock.tick())
            if not configuration.is_settled:
                self.waits = "a change of the controller's membership is being committed"
                return
            silent = frozenset(member for member in configuration.membership.learners if self._is_silent(member))
            plan = plan_voters(
                image, configuration.membership, configuration.caught_up, configuration.match_index, silent
            )
            self.waits = plan.waits
            if (
                plan.target is None
                and not plan.waits
                and configuration.membership.all == {n.id for n in image.nodes.values()}
            ):
                self._settled = image.nodes, self.membership
            if plan.target is not None:
                self.waits = self.waits or "a change of the controller's membership is being committed"
                _log.info("controller's members change", voters=sorted(map(str, plan.target.voters)))
                membership.propose_membership(
                    self._replicas, CONTROLLER_GROUP, configuration.index, plan.target, self._clock.tick()
                )
        except RaftmqError as error:
            self.waits = error.message


class NodeSessions:
    """Tracks the liveness of all nodes from their heartbeats, during one term of the controller leader.

    `silence` returns the milliseconds since a node was last heard with the disk that it registered.
    """

    def __init__(self, now: Tick, timeout: int, silence: Callable[[ReplicaId], int]) -> None:
        self._began = now
        self._timeout = timeout
        self._silence_ms_of = silence
        self._alive_since: dict[NodeId, tuple[BootCount, Tick]] = {}
        self._registration_seen_at: dict[tuple[ReplicaId, BootCount], Tick] = {}
        """When this leader first saw the registration of each process."""

    def observe(self, image: MetadataImage, now: Tick) -> tuple[list[NodeId], list[NodeId]]:
        """Return two lists: the nodes to mark as down (fence) because their heartbeats have stopped, and the fenced
        nodes whose heartbeats have resumed.

        A new leader waits one timeout before it fences any node. It also waits that long for the first heartbeat of a
        process that has just registered.
        """
        fence: list[NodeId] = []
        unfence: list[NodeId] = []
        first = now if self._registration_seen_at else self._began
        registrations = [(node.id, node.boot_count) for node in image.nodes.values()]
        self._registration_seen_at = {
            registration: self._registration_seen_at.get(registration, first) for registration in registrations
        }
        for node_id, node in sorted(image.nodes.items()):
            alive = self._silence_ms_of(node.id) < self._timeout
            if alive:
                if self._alive_since.get(node_id, (None,))[0] != node.boot_count:
                    self._alive_since[node_id] = (node.boot_count, now)
                if node.fenced:
                    unfence.append(node_id)
            else:
                self._alive_since.pop(node_id, None)
                if not node.fenced and now - self._registration_seen_at[node.id, node.boot_count] >= self._timeout:
                    fence.append(node_id)
        return fence, unfence

    def age_ms(self, node_id: NodeId, now: Tick) -> int:
        """Return for how many milliseconds the node's current process has been continuously reachable, or 0 if it is
        not.
        """
        since = self._alive_since.get(node_id)
        return 0 if since is None else now - since[1]
