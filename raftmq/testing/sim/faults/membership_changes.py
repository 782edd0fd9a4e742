"""Simulated operators, who change the cluster's membership while faults are active.

They move replicas, change replication factors, balance the cluster, drain and undrain nodes, replace disks and cancel
operations. Like faults, these steps are drawn before the run and brought to an end when the faults are over.

They also stay within the limits of raftmq's guarantees. Only one disk is wiped at a time, only in groups of three or
more, and the next one only when every group has the new disk among its voters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import TYPE_CHECKING

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId, StoreId
from raftmq.core.metadata.events import OperationKind
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.errors import RaftmqError
from raftmq.node.controller.reassignment_driver import Operations
from raftmq.node.replica.repair.rebuilder import NEEDS_MOVE
from raftmq.testing.sim.scenarios.scenario_generator import MEMBER_KINDS, ScheduledFault
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.testing.sim.world.node import PEER_PORT

if TYPE_CHECKING:
    from raftmq.testing.sim.world.cluster import SimCluster
    from raftmq.testing.sim.world.node import SimNode

TIMEOUT_MS = 5_000
AGAIN_MICROS = 300_000
"""The delay after which an operator retries a rejected request."""

DATA_LOSS_KINDS = frozenset({"wipe", "lost_tail", "corrupt_log", "rotten_log", "rotten_files", "old_copy"})
"""The steps that destroy a replica's data, which only a group of three or more survives."""


class Members:
    """Runs a simulation's membership changes (``scenario_generator.MEMBER_KINDS``). ``fired`` counts those that
    started, by kind."""

    def __init__(self, cluster: SimCluster, rng: Random) -> None:
        self.fired: Counter[str] = Counter()
        self._cluster = cluster
        self._rng = rng
        self._lost: SimNode | None = None
        """The node whose disk was replaced, until every group has the new disk."""
        self._newcomer: SimNode | None = None
        """The node that has started and is still to join the cluster."""
        self._going: SimNode | None = None
        """The node that is being drained and then removed."""
        self._healing = False
        self._does: dict[str, Callable[[ScheduledFault], bool]] = {
            kind: getattr(self, f"_{kind}") for kind in MEMBER_KINDS
        }

    def schedule(self, steps: Sequence[ScheduledFault]) -> None:
        for step in steps:
            self._cluster.agenda.after(step.at, self._begin, step)

    def heal(self) -> None:
        """Start the recovery after the faults: undrain the drained nodes, repair the lost disk, and move the damaged
        replicas that ask for it."""
        self._healing = True
        self._retry_operations()

    def unrecovered_reason(self) -> str:
        """Return what has not recovered yet, or an empty string if everything has."""
        leader = self._controller()
        if leader is None:
            return "the controller has no leader"
        image = leader.core.controller.image
        operations = leader.core.operations
        if self._newcomer is not None and self._newcomer.number in image.nodes:
            self._cluster.checker.states["nodes added"] = 1
        if running := image.running_operations():
            waits = operations.waiting_reason_of(operations.get(running[0].id))
            return f"operation {running[0].id} ({running[0].kind.name}) has not finished: {waits}"
        if leaving := sorted(node for node, node_record in image.nodes.items() if node_record.leaving):
            return f"node {leaving[0]} is drained"
        if topic := _half_resized(image):
            return f"the partitions of {topic.name} do not all have {topic.replication_factor} replicas"
        if self._going is not None:
            return f"node {self._going.number} is not removed"
        return "" if self._lost is None or self._is_whole(image) else f"node {self._lost.number} is not repaired"

    # -- what happens ------------------------------------------------------------------------------------------------

    def _begin(self, step: ScheduledFault) -> None:
        if not self._healing and self._does[step.kind](step):
            self.fired[step.kind] += 1
            self._cluster.trace_event("operator", f"{step.kind} {step.picks}")

    def _move(self, step: ScheduledFault) -> bool:
        image = self._image()
        if image is None or not image.groups:
            return False
        topic_and_partition = image.partition(sorted(image.groups)[step.picks[0] % len(image.groups)])
        assert topic_and_partition is not None, "every group belongs to a partition"
        held = topic_and_partition[1].replicas
        return self._move_from(image, topic_and_partition[1].group, held[step.picks[1] % len(held)].node, step.picks[2])

    def _move_from(self, image: MetadataImage, group: GroupId, source: NodeId, pick: int = 0) -> bool:
        if (topic_and_partition := image.partition(group)) is None:
            return False
        topic, partition = topic_and_partition
        free = sorted(image.nodes.keys() - {replica.node for replica in partition.replicas})
        if not free:
            return False
        target = free[pick % len(free)]
        return self._operate(
            lambda operations: operations.move_replica(topic.name, partition.partition, source, target, TIMEOUT_MS)
        )

    def _join(self, step: ScheduledFault) -> bool:
        if self._newcomer is not None:
            return False
        self._newcomer = self._cluster.add()
        self._newcomer.boot()
        self._retry_operations()
        return True

    def _leave(self, step: ScheduledFault) -> bool:
        """Drain a node, and remove it once it has no replicas."""
        image = self._image()
        if image is None or self._going is not None or self._lost is not None:
            return False
        node = self._pick(step)
        if image.nodes.keys() != self._cluster.nodes.keys() or len(image.nodes) <= 3:
            return False
        self._going = node
        self._retry_operations()
        return True

    def _pick(self, step: ScheduledFault) -> SimNode:
        nodes = list(self._cluster.nodes.values())
        return nodes[step.picks[0] % len(nodes)]

    def _drain(self, step: ScheduledFault) -> bool:
        node = NodeId(self._pick(step).number)
        self._cluster.agenda.after(step.length, self._retry_operations)
        return self._operate(lambda operations: operations.drain_node(node, TIMEOUT_MS))

    def _balance(self, _step: ScheduledFault) -> bool:
        return self._operate(lambda operations: operations.balance(TIMEOUT_MS))

    def _resize(self, step: ScheduledFault) -> bool:
        image = self._image()
        plan = self._cluster.plan
        if image is None or not image.topics:
            return False
        name = sorted(image.topics)[step.picks[0] % len(image.topics)]
        loses_data = any(other.kind in DATA_LOSS_KINDS for other in plan.steps)
        factors = range(min(3, plan.replication_factor) if loses_data else 1, image.hosts + 1)
        return bool(factors) and self._set_factor(name, factors[step.picks[1] % len(factors)])

    def _set_factor(self, topic: str, factor: int) -> bool:
        return self._operate(lambda operations: operations.change_replication_factor(topic, factor, TIMEOUT_MS))

    def _cancel(self, step: ScheduledFault) -> bool:
        image = self._image()
        running = [] if image is None else image.running_operations()
        if not running:
            return False
        number = running[step.picks[0] % len(running)].id
        return self._operate(lambda operations: operations.cancel(number, TIMEOUT_MS))

    def _wipe(self, step: ScheduledFault) -> bool:
        image = self._image()
        if (
            self._cluster.plan.replication_factor < 3
            or image is None
            or image.running_operations()
            or not self._is_whole(image)
        ):
            return False
        node = self._pick(step)
        if node.process is None or self._going is not None or node.number not in image.nodes:
            return False
        node.kill(silently=bool(step.picks[1] & 1))
        node.store = MemoryStore(node=NodeId(node.number), store_id=StoreId(self._rng.getrandbits(62) + 1))
        node.store.kill()  # like every disk before its node boots
        node.disks += 1
        self._lost = node
        self._cluster.agenda.after(step.length, self._cluster.restart_if_stopped, node)
        self._retry_operations()
        return True

    # -- looking after it --------------------------------------------------------------------------------------------

    def _retry_operations(self) -> None:
        """Retry until new nodes have joined, leaving ones are removed, lost disks are repaired and drained nodes are
        back.
        """
        image = self._image()
        again = True
        if image is not None and not image.running_operations():
            going = None if self._going is None else NodeId(self._going.number)
            leaving = sorted(node for node, node_record in image.nodes.items() if node_record.leaving and node != going)
            newcomer = None if self._newcomer is None else NodeId(self._newcomer.number)
            # A node that is in neither has left the cluster permanently.
            if newcomer is not None and newcomer != going and newcomer in self._cluster.nodes.keys() - image.nodes:
                address = ("127.0.0.1", PEER_PORT + newcomer)
                self._operate(lambda operations: operations.add_node(newcomer, *address, TIMEOUT_MS))
            elif going is not None:
                self._advance_retirement(going, image)
            elif self._lost is not None and not self._is_whole(image):
                number = NodeId(self._lost.number)
                self._operate(lambda operations: operations.repair_node(number, TIMEOUT_MS))
            elif leaving and self._healing:
                self._operate(lambda operations: operations.add_node(leaving[0], "", 0, TIMEOUT_MS))
            elif self._healing and (damaged := self._needs_move()):
                self._move_from(image, *damaged)
            elif self._healing and (topic := _half_resized(image)):
                self._set_factor(topic.name, min(topic.replication_factor, image.hosts))
            else:
                self._lost = None
                again = self._healing
        elif image is not None and self._healing and self._lost is not None:
            # An operation that needs the lost disk would wait forever, and would block the repair of the node.
            waiting = [
                operation.id
                for operation in image.running_operations()
                if operation.kind is not OperationKind.REPAIR_NODE
            ]
            if waiting and not self._is_whole(image):
                self._operate(lambda operations: operations.cancel(waiting[0], TIMEOUT_MS))
        if again:
            self._cluster.agenda.after(AGAIN_MICROS, self._retry_operations)

    def _needs_move(self) -> tuple[GroupId, NodeId] | None:
        """Return a damaged replica whose alert tells the operator to move it."""
        for node in self._cluster.nodes.values():
            for group, obstacle in node.core.repairer.obstacles.items() if node.node_core is not None else ():
                if obstacle == NEEDS_MOVE:
                    return group, NodeId(node.number)
        return None

    def _advance_retirement(self, node: NodeId, image: MetadataImage) -> None:
        """Take the next step in retiring a node: drain it, remove it from the cluster, then switch its machine off."""
        node_record = image.nodes.get(node)
        assert self._going is not None
        if node_record is None:
            self._cluster.retire(self._going)
            self._cluster.checker.states["nodes removed"] += 1
            self._going = None
        elif node_record.leaving:
            self._operate(lambda operations: operations.remove_node(node, TIMEOUT_MS))
        elif self._healing:
            self._going = None  # no other node could take its replicas
        else:
            self._operate(lambda operations: operations.drain_node(node, TIMEOUT_MS))

    def _is_whole(self, image: MetadataImage) -> bool:
        """Return whether the cluster has recovered from disk loss: no registered node or Raft group member still refers
        to a disk that was replaced.
        """
        disks = {node.number: node.store.identity.store_id for node in self._cluster.nodes.values()}
        if any(disks[node_record.id.node] != node_record.id.store for node_record in image.nodes.values()):
            return False
        for group_id in (CONTROLLER_GROUP, *image.groups):
            leaders = self._cluster.serving_leaders(group_id)
            members = leaders[0].core.replicas.groups[group_id].node.membership.all if leaders else ()
            if not members or any(disks[member.node] != member.store for member in members):
                return False
        return True

    def _controller(self) -> SimNode | None:
        return next(iter(self._cluster.serving_leaders(CONTROLLER_GROUP)), None)

    def _image(self) -> MetadataImage | None:
        """Return the metadata of the controller's leader, or None if there is no leader."""
        leader = self._controller()
        return None if leader is None else leader.core.controller.image

    def _operate(self, work: Callable[[Operations], Awaitable[object]]) -> bool:
        """Send a request to the controller's leader. A rejection is not a violation."""
        leader = self._controller()
        if leader is None or leader.process is None:
            return False
        operations = leader.core.operations
        states = self._cluster.checker.states

        async def try_operation() -> None:
            try:
                await work(operations)
            except RaftmqError as error:
                states[f"operation {error.reason}"] += 1
            else:
                states["operations begun"] += 1

        self._cluster.spawn(leader.process, try_operation())
        return True


def _half_resized(image: MetadataImage) -> TopicRecord | None:
    """Return a topic whose change of the replication factor was cancelled before it was complete."""
    sizes = ((topic, len(partition.replicas)) for topic, partition in image.partitions())
    return next((topic for topic, size in sizes if size != topic.replication_factor), None)
