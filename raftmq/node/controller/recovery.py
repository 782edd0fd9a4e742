"""Recovers Raft groups that have permanently lost their majority. The node that the operator calls drives this.

    survey ──> plan ──(an operator confirms this exact plan)──> survey ──> the same plan? ──> metadata, then partitions

Each group is recovered in the two steps of ``raft/forced_reconfiguration.py``. Between the metadata and the partitions,
the lost disks are marked as abandoned (*given up*) in the metadata (``metadata/cluster_operations.py``). If a recovery
is interrupted, the remaining groups stay without a leader, and the next plan includes them.

**A node that is only unreachable must not be treated as lost**, or a group's log would diverge. No node can know for
certain that a disk is lost. So an operator who confirms a plan also confirms that its disks are gone, and the plan is
rejected while one of these disks responds or any remaining node hears from it. If such a disk comes back later, every
node that knows of the recovery drops its frames (``is_lost_disk``) and notifies it. Its node then stops automatically,
even if another abandoned disk has come back too.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import structlog
from google.protobuf.empty_pb2 import Empty

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, NodeId, Offset, ReplicaId, StoreId, Term
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.metadata.cluster_operations import is_declared_lost, remove_lost_disks
from raftmq.core.metadata.image import existing_replicas
from raftmq.core.raft.forced_reconfiguration import next_era
from raftmq.core.raft.membership import majority, voter_sets
from raftmq.core.raft.types import Membership
from raftmq.core.records.raft_membership_codec import membership_from_proto, membership_to_proto
from raftmq.errors import NoLeader, NotReady, PreconditionFailed, RaftmqError
from raftmq.internal.v1 import peer_pb2
from raftmq.node.background_tasks import BackgroundTasks
from raftmq.node.controller.cluster_bootstrap import Identify, identify_peers, identify_request
from raftmq.node.controller.controller import Controller
from raftmq.node.io_interfaces import Clock, Forward, PeerInfo
from raftmq.node.peer_rpc_registry import Payload, PeerMethod, PeerMethods
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.recovery import SurvivingReplica


def survey_to_proto(
    replicas: Iterable[SurvivingReplica], heard: Sequence[ReplicaId]
) -> peer_pb2.SurveyReplicasResponse:
    response = peer_pb2.SurveyReplicasResponse(heard=to_fields(tuple(heard)))
    for replica in replicas:
        fields = to_fields(replica)
        del fields["replica"]
        fields["membership"] = membership_to_proto(replica.membership) if replica.membership.voters else None
        response.replicas.add(**fields)
    return response


def survey_from_proto(
    message: peer_pb2.SurveyReplicasResponse, disk: ReplicaId
) -> tuple[list[SurvivingReplica], list[ReplicaId]]:
    """Decode a node's report for quorum recovery. Return the replicas that survive on the node's `disk`, and the peers
    that the node has recently heard from.
    """
    replicas = []
    for replica in message.replicas:
        has_voters = replica.HasField("membership")
        membership = membership_from_proto(replica.membership) if has_voters else Membership(frozenset())
        replicas.append(from_message(SurvivingReplica, replica, replica=disk, membership=membership))
    return replicas, _replica_ids_from_proto(message.heard)


def _replica_ids_from_proto(messages: Iterable[peer_pb2.ReplicaId]) -> list[ReplicaId]:
    return [from_message(ReplicaId, message) for message in messages]


def group_terms_from_proto(messages: Iterable[peer_pb2.GroupTerm]) -> dict[GroupId, tuple[Term, frozenset[ReplicaId]]]:
    return {
        GroupId(message.group): (Term(message.term), frozenset(_replica_ids_from_proto(message.learners)))
        for message in messages
    }


@frozen
class LostGroup:
    """A Raft group that has lost its majority."""

    group: GroupId
    best: SurvivingReplica
    """The state of the replica with the most complete log."""
    left: tuple[ReplicaId, ...]
    """All surviving replicas that can be read or rebuilt, including that of `best`, in ascending order."""
    gone: tuple[ReplicaId, ...]
    newest_term: Term
    is_recreated: bool = False
    """Whether no replica has survived, so that an empty one is to be created on the disk of `best`."""
    damaged: tuple[tuple[NodeId, Offset], ...] = ()
    """The nodes with damaged data that the recovery will lead to delete, and the offset that each copy reaches."""


@frozen
class QuorumRecoveryPlan:
    """Lists the Raft groups to recover and the lost disks to abandon.

    ``id`` identifies exactly this plan, and is empty when no group needs recovery.
    """

    id: str
    given_up: tuple[ReplicaId, ...]
    groups: tuple[LostGroup, ...]


def make_plan(
    cluster_id: str,
    nodes: Sequence[ReplicaId],
    held: Iterable[SurvivingReplica],
    assigned: Mapping[GroupId, Sequence[ReplicaId]],
    terms: Mapping[GroupId, Term],
) -> QuorumRecoveryPlan:
    """Plan the recovery of all Raft groups that have lost their majority.

    `nodes` are the surviving nodes with their disks, and `held` has all replicas on these disks. `assigned` has the
    disks that should hold each partition, and `terms` the last known term in which each partition had a leader.
    """
    by_group: dict[GroupId, list[SurvivingReplica]] = {}
    for item in held:
        by_group.setdefault(item.group, []).append(item)
    candidates = [_describe_lost_group(replicas, nodes) for _, replicas in sorted(by_group.items())]
    for group, replicas in sorted(assigned.items()):
        if group not in by_group and not set(replicas) & set(nodes):
            candidates.append(_recreate_group(group, replicas, nodes, terms.get(group, Term(0))))
    lost = [item for item in candidates if item is not None]
    given_up = tuple(sorted({member for group in lost for member in group.gone}))
    return QuorumRecoveryPlan(_plan_id(cluster_id, given_up, lost) if lost else "", given_up, tuple(lost))


def _recreate_group(group: GroupId, replicas: Sequence[ReplicaId], nodes: Sequence[ReplicaId], term: Term) -> LostGroup:
    disk = nodes[group % len(nodes)]
    empty = SurvivingReplica(disk, group, term, Term(0), LogIndex(0), Membership(frozenset()))
    return LostGroup(group, empty, (disk,), tuple(sorted(existing_replicas(replicas))), term, is_recreated=True)


def _describe_lost_group(replicas: Sequence[SurvivingReplica], nodes: Collection[ReplicaId]) -> LostGroup | None:
    """Describe a Raft group that needs recovery.

    Return None if it can elect a leader, or if none of its replicas is readable.
    """
    readable = [state for state in replicas if state.reads and state.replica in state.membership.all]
    if not readable:
        return None
    best = max(readable, key=_log_completeness_key)
    present = {state.replica for state in readable}
    if any(state.leads for state in readable) and _is_majority(best.membership, present):
        return None
    if _is_majority(best.membership, {state.replica for state in readable if state.votes}):
        return None
    gone = tuple(sorted(existing_replicas(best.membership.all - set(nodes))))
    left = present | {state.replica for state in replicas if state.is_damaged and state.replica in best.membership.all}
    copies = (state for state in replicas if state.is_damaged or state.damaged_end_offset)
    damaged = sorted((state.replica.node, state.damaged_end_offset) for state in copies)
    term = max(state.term for state in replicas)
    return LostGroup(best.group, best, tuple(sorted(left)), gone, term, damaged=tuple(damaged))


def _log_completeness_key(survivor: SurvivingReplica) -> tuple[int, int, bool, int]:
    """Return the sort key of a replica: its last term, then its last index, as in ``raft.forced_reconfiguration``.

    Between equal logs, a voter comes first because it can lead at once, and then the lowest node id.
    """
    return survivor.last_term, survivor.last_index, survivor.votes, -survivor.replica.node


def _is_majority(membership: Membership, present: Collection[ReplicaId]) -> bool:
    return all(len(voters & set(present)) >= majority(len(voters)) for voters in voter_sets(membership))


def _plan_id(cluster_id: str, given_up: Sequence[ReplicaId], lost: Sequence[LostGroup]) -> str:
    """Return the id of a recovery plan: a hash of everything that an operator reviews before approving it."""
    summary = [
        (
            group.group,
            group.best.replica,
            group.best.last_term,
            group.best.last_index,
            group.left,
            group.gone,
            *group.damaged,
        )
        for group in lost
    ]
    return hashlib.blake2b(repr((cluster_id, given_up, summary)).encode(), digest_size=5).hexdigest()


_log = structlog.get_logger(__name__)

SURVEY = PeerMethod("raftmq.recovery/Survey", Empty, peer_pb2.SurveyReplicasResponse)
STAND_BACK = PeerMethod("raftmq.recovery/StandBack", peer_pb2.StandBackRequest, peer_pb2.RecoveryStepResponse)
LEAD_ALONE = PeerMethod("raftmq.recovery/LeadAlone", peer_pb2.LeadAloneRequest, peer_pb2.RecoveryStepResponse)
GIVE_UP = PeerMethod("raftmq.recovery/GiveUp", peer_pb2.GiveUpRequest, peer_pb2.RecoveryStepResponse)
GIVEN_UP = PeerMethod("raftmq.recovery/GivenUp", peer_pb2.GivenUpRequest, peer_pb2.RecoveryStepResponse)

CALL_TIMEOUT_MS = 10_000
IDENTIFY_WITHIN_S = 2.0
GIVEN_UP_NOTICE_EVERY_MS = 1_000

Address = tuple[str, int]


@frozen
class ReplicaSurvey:
    """What the surviving nodes report about their replicas and their peers."""

    there: tuple[ReplicaId, ...]
    held: tuple[SurvivingReplica, ...]
    heard: Mapping[ReplicaId, NodeId]
    """The disks that a remaining node has recently heard from, each with the id of such a node."""
    replaced: frozenset[NodeId]
    """Nodes that answer with a disk that belongs to no cluster yet, or that was restored from an older copy."""
    emptied: frozenset[NodeId]
    """Nodes that have joined the cluster with an empty disk that is not registered, as added nodes do after losing
    theirs."""


class QuorumRecovery:
    """Recovers Raft groups that have permanently lost their quorum. It plans and coordinates a recovery, and handles
    the recovery requests of other nodes.

    Methods raise RaftmqError.
    """

    def __init__(
        self,
        controller: Controller,
        replicas: LocalReplicas,
        forward: Forward,
        identify: Identify,
        addresses: Callable[[], Mapping[NodeId, Address]],
        clock: Clock,
        heard_within_ms: int,
        stop_deletion: Callable[[], Awaitable[None]] | None,
    ) -> None:
        """Set up recovery. A node counts as alive if it was heard within `heard_within_ms`, which always holds for a
        connected node.
        """
        self.trouble = ""
        """An error message if a recovery has abandoned this node's disk, and otherwise empty. The replicas of an
        abandoned disk no longer take part in their groups."""
        self._stop_object_deletion = stop_deletion
        """Stops the deletion of tiered storage's objects, which a majority that still runs may need."""
        self._controller = controller
        self._replicas = replicas
        self._forward = forward
        self._identify = identify
        self._addresses = addresses
        self._clock = clock
        self._heard_within_ms = heard_within_ms
        self._recovery_lock = asyncio.Lock()
        self._notified_at_by_disk: dict[ReplicaId, int] = {}
        self._notification_tasks = BackgroundTasks("notify-given-up")
        self.peer_methods = PeerMethods.merge(
            SURVEY.handled_by(self._handle_survey),
            STAND_BACK.handled_by(self._handle_stand_back),
            LEAD_ALONE.handled_by(self._handle_lead_alone),
            GIVE_UP.handled_by(self._handle_give_up),
            GIVEN_UP.handled_by(self._handle_given_up),
        )

    @property
    def _me(self) -> ReplicaId:
        return self._replicas.me

    # -- planning ----------------------------------------------------------------------------------------------------

    async def plan(self) -> tuple[QuorumRecoveryPlan, ReplicaSurvey]:
        """Query the surviving nodes, and return a plan to recover lost quorums together with their reports. This
        changes nothing.

        Raises PreconditionFailed if a disk that it would abandon is still running, and NotReady if only other nodes
        have the metadata.
        """
        if self.trouble:
            raise PreconditionFailed(self.trouble)
        survey = await self._survey_nodes()
        informed = [
            survivor.replica.node
            for survivor in survey.held
            if survivor.group == CONTROLLER_GROUP and survivor.last_index
        ]
        if informed and not self._controller.image.nodes and self._me.node not in informed:
            raise NotReady(f"node {self._me.node} has no metadata to plan a recovery with: ask node {informed[0]}")
        plan = make_plan(
            self._controller.cluster_id,
            survey.there,
            survey.held,
            {partition.group: partition.replicas_after for _, partition in self._controller.image.partitions()},
            {group: notice.term for group, notice in self._replicas.leaders.items()},
        )
        for disk in plan.given_up:
            if disk in survey.heard and disk.node not in survey.replaced:
                raise PreconditionFailed(
                    f"node {disk.node} is still running: node {survey.heard[disk]} has heard from it recently. "
                    "Recovery is not possible while a node is only unreachable: repair the network"
                )
        return plan, survey

    async def _survey_nodes(self) -> ReplicaSurvey:
        addresses = {node: at for node, at in sorted(self._addresses().items()) if node != self._me.node}
        request = identify_request(self._controller.cluster_name, self._me)
        answers = await identify_peers(addresses, self._identify, request, IDENTIFY_WITHIN_S)
        present = [self._me]
        replaced = set[NodeId]()
        for node, answer in answers.items():
            if answer is not None and answer.me.node == node:
                if answer.lost_history:
                    replaced.add(node)  # it waits for other nodes, which may have lost history too
                elif answer.cluster_id == self._controller.cluster_id:
                    present.append(ReplicaId(node, StoreId(answer.me.store)))
                elif not answer.cluster_id:
                    replaced.add(node)
        surveyed = await asyncio.gather(*(self._survey_disk(replica) for replica in present))
        held = [replica for replicas, _ in surveyed for replica in replicas]
        registered = {node.id for node in self._controller.image.nodes.values()}
        used = {
            survivor.replica for survivor in held if survivor.last_index or survivor.is_damaged or not survivor.reads
        }
        emptied = set(present) - registered - used if registered else set()
        return ReplicaSurvey(
            tuple(sorted(set(present) - emptied)),
            tuple(survivor for survivor in held if survivor.replica not in emptied),
            {disk: node.node for node, (_, heard) in zip(present, surveyed, strict=True) for disk in heard},
            frozenset(replaced),
            frozenset(disk.node for disk in emptied),
        )

    async def _survey_disk(self, disk: ReplicaId) -> tuple[list[SurvivingReplica], list[ReplicaId]]:
        try:
            answer = await self._call_node(disk.node, SURVEY, Empty())
        except RaftmqError as error:
            raise NotReady(
                f"node {disk.node} is running, but cannot report its replicas ({error.message}): try again"
            ) from None
        return survey_from_proto(answer, disk)

    # -- execution ---------------------------------------------------------------------------------------------------

    async def execute_plan(self, plan_id: str) -> tuple[QuorumRecoveryPlan, ReplicaSurvey]:
        """Carry out the plan with this id. Raises PreconditionFailed if planning now gives a different plan."""
        async with self._recovery_lock:
            plan, survey = await self.plan()
            if plan.id != plan_id:
                raise PreconditionFailed(
                    "the recovery plan is out of date: nodes have returned or failed since, or it was already applied. "
                    "Run 'raftmq cluster recover' for a new one",
                    field="plan_id",
                )
            _log.warning("recovering without a majority", given_up=[str(disk) for disk in plan.given_up])
            metadata = [group for group in plan.groups if group.group == CONTROLLER_GROUP]
            await self._force_leaders(metadata)
            await self._abandon_disks(plan, metadata)
            await self._force_leaders([group for group in plan.groups if group.group != CONTROLLER_GROUP])
            return plan, survey

    async def _force_leaders(self, groups: Collection[LostGroup]) -> None:
        """Force a new leader in each of these Raft groups, which have lost their majority. This takes two steps, and
        each step covers all the groups at once.

        First the surviving replicas move to a new term, and then the most complete replica leads as the only voter.
        """
        terms = {group.group: next_era(group.newest_term, group.best.replica) for group in groups}
        standing_back: dict[NodeId, list[peer_pb2.GroupTerm]] = {}
        leading_alone: dict[NodeId, list[peer_pb2.GroupTerm]] = {}
        for group in groups:
            for replica in group.left:
                standing_back.setdefault(replica.node, []).append(
                    peer_pb2.GroupTerm(group=group.group, term=terms[group.group])
                )
            learners = tuple(replica for replica in group.left if replica != group.best.replica)
            leading_alone.setdefault(group.best.replica.node, []).append(
                peer_pb2.GroupTerm(group=group.group, term=terms[group.group], learners=to_fields(learners))
            )
        back = {node: peer_pb2.StandBackRequest(groups=asked) for node, asked in sorted(standing_back.items())}
        await asyncio.gather(*(self._call_node(node, STAND_BACK, request) for node, request in back.items()))
        alone = {node: peer_pb2.LeadAloneRequest(groups=asked) for node, asked in sorted(leading_alone.items())}
        await asyncio.gather(*(self._call_node(node, LEAD_ALONE, request) for node, request in alone.items()))

    async def _abandon_disks(self, plan: QuorumRecoveryPlan, metadata: Collection[LostGroup]) -> None:
        request = peer_pb2.GiveUpRequest(
            disks=to_fields(plan.given_up),
            groups=[
                peer_pb2.RecoveredGroup(group=group.group, left=to_fields(group.left))
                for group in sorted(plan.groups, key=lambda group: group.group)
                if group not in metadata
            ],
        )
        leader = self._controller.controller()
        node = next((group.best.replica.node for group in metadata), None if leader is None else leader[0])
        if node is None:
            raise NoLeader("the controller has no leader now: try again")
        await self._call_node(node, GIVE_UP, request)

    async def _call_node[RequestT: Payload, ResponseT: Payload](
        self, node: NodeId, method: PeerMethod[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        send = self.peer_methods.call if node == self._me.node else partial(self._forward, node)
        return await method.call(send, request, CALL_TIMEOUT_MS)

    # -- peer methods ------------------------------------------------------------------------------------------------

    async def _handle_survey(self, _request: Empty, _timeout_ms: int) -> peer_pb2.SurveyReplicasResponse:
        replicas = self._replicas
        now = self._clock.tick()
        held = [replicas.recovering.describe_survivor(replica) for replica in replicas.groups.values()]
        heartbeats = replicas.heartbeats
        heard = [
            ReplicaId(node, heartbeats.peer(node).store)
            for node in heartbeats.nodes
            if heartbeats.silence_ms(node, now) < self._heard_within_ms
        ]
        return survey_to_proto(held, heard)

    async def _handle_stand_back(
        self, request: peer_pb2.StandBackRequest, timeout_ms: int
    ) -> peer_pb2.RecoveryStepResponse:
        if self._stop_object_deletion is not None:
            await self._stop_object_deletion()
        replicas = self._replicas
        now = self._clock.tick()
        terms = group_terms_from_proto(request.groups)
        back = {group: term for group, (term, _) in terms.items()}
        await self._wait_for_replicas(back, timeout_ms)
        await self._run_until_durable(lambda done: replicas.recovering.prepare_recovery(back, now, done), timeout_ms)
        return peer_pb2.RecoveryStepResponse()

    async def _handle_lead_alone(
        self, request: peer_pb2.LeadAloneRequest, timeout_ms: int
    ) -> peer_pb2.RecoveryStepResponse:
        replicas = self._replicas
        now = self._clock.tick()
        alone = group_terms_from_proto(request.groups)
        await self._run_until_durable(lambda done: replicas.recovering.become_sole_voter(alone, now, done), timeout_ms)
        _log.warning("leading without a majority", groups=sorted(alone))
        return peer_pb2.RecoveryStepResponse()

    async def _handle_give_up(self, request: peer_pb2.GiveUpRequest, timeout_ms: int) -> peer_pb2.RecoveryStepResponse:
        disks = _replica_ids_from_proto(request.disks)
        left = {GroupId(group.group): _replica_ids_from_proto(group.left) for group in request.groups}
        wall_ms = self._clock.wall_ms()
        await self._controller.decide(lambda image: remove_lost_disks(image, disks, left, wall_ms), timeout_ms)
        return peer_pb2.RecoveryStepResponse()

    async def _handle_given_up(
        self, request: peer_pb2.GivenUpRequest, _timeout_ms: int
    ) -> peer_pb2.RecoveryStepResponse:
        self._on_disk_abandoned(from_message(ReplicaId, request.disk))
        return peer_pb2.RecoveryStepResponse()

    async def _wait_for_replicas(self, groups: Collection[GroupId], timeout_ms: int) -> None:
        """Wait, for at most half of `timeout_ms`, until this node has a replica of each of these Raft groups. If all
        replicas of a group were lost, this node creates one once the metadata assigns it here.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 2000):
                while any(self._replicas.group(group) is None for group in groups):
                    await self._controller.change()

    async def _run_until_durable(self, step: Callable[[Callable[[], None]], None], timeout_ms: int) -> None:
        done = asyncio.get_running_loop().create_future()
        step(lambda: None if done.done() else done.set_result(None))
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await done
        except TimeoutError:
            raise NotReady("a disk write timed out during recovery: run 'raftmq cluster recover' again") from None

    # -- disks that come back ----------------------------------------------------------------------------------------

    def is_lost_disk(self, peer: PeerInfo) -> bool:
        """Return whether `peer` uses a disk that a quorum recovery declared lost, in which case its Raft messages are
        dropped.

        This node notifies that peer, at most once a second.
        """
        disk = ReplicaId(peer.node, peer.store)
        if not is_declared_lost(self._controller.image, disk):
            return False
        now = self._clock.tick()
        if now - self._notified_at_by_disk.get(disk, -GIVEN_UP_NOTICE_EVERY_MS) >= GIVEN_UP_NOTICE_EVERY_MS:
            self._notified_at_by_disk[disk] = now
            self._notification_tasks.spawn(self._notify_abandoned_disk(disk))
        return True

    async def _notify_abandoned_disk(self, disk: ReplicaId) -> None:
        request = peer_pb2.GivenUpRequest(disk=to_fields(disk))
        try:
            await GIVEN_UP.call(partial(self._forward, disk.node), request, GIVEN_UP_NOTICE_EVERY_MS)
        except RaftmqError as error:
            _log.info("a disk that was given up is back, and cannot be told", disk=str(disk), reason=error.message)

    def _on_disk_abandoned(self, disk: ReplicaId) -> None:
        if disk != self._me or self.trouble:
            return
        self.trouble = (
            "this node's disk was abandoned when the other nodes recovered without it. Stop it, start it with an "
            f"empty data directory, and run 'raftmq cluster repair-node {disk.node}'"
        )
        _log.error("this disk was given up: no replica here takes part any more", disk=str(disk))
        for group in self._replicas.groups.values():
            group.halt("this disk was abandoned in a recovery")
