"""Connects partitions to the replicas below them."""

from __future__ import annotations

from raftmq.common.ids import GroupId, Tick
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.state_machine import StateMachine, TopicKind
from raftmq.core.state_machine_factory import new_machine_for_group
from raftmq.node.partition.leader.partition_leader import PartitionLeader
from raftmq.node.partition.log_maintenance import LogMaintenance
from raftmq.node.replica.in_sync import InSyncSet
from raftmq.node.replica.leadership import Leadership
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.settings import ReplicaSettings


class BrokerApplication:
    """The ``Application`` of a broker's replicas. It gives each Raft group the state machine for its kind of topic, and
    each partition its leader and its retention.
    """

    def __init__(self, settings: ReplicaSettings, now: Tick) -> None:
        self._replicas: dict[GroupId, Replica] = {}
        self.maintenance = LogMaintenance(self._replicas, now, settings)
        # The first two are called for every record, so they are not wrapped in methods.
        self.note_progress = self.maintenance.on_progress
        self.next_deadline = self.maintenance.deadline
        self.propose_due_commands = self.maintenance.propose

    def create_machine(self, group: GroupId, kind: TopicKind) -> StateMachine:
        return new_machine_for_group(group, kind)

    def add_replica(self, replica: Replica) -> None:
        self._replicas[replica.id] = replica

    def remove_replica(self, group: GroupId) -> None:
        del self._replicas[group]
        self.maintenance.on_replica_dropped(group)

    def begin_term(self, replica: Replica, in_sync: InSyncSet, now: Tick) -> Leadership:
        self.maintenance.on_leadership_began(replica.id)
        if isinstance(replica.machine, PartitionMachine):
            return PartitionLeader(replica, replica.machine, in_sync, now)
        return Leadership(replica, in_sync)

    def prepare_transfer(self, replica: Replica, now: Tick, wall_ms: int) -> None:
        self.maintenance.checkpoint_clock(replica, now, wall_ms, hands_over=True)
