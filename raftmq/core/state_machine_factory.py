"""Chooses the state machine for a replica's log."""

from __future__ import annotations

from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.state_machine import TopicKind
from raftmq.core.transactions.state_machine import TransactionsMachine

LogMachine = PartitionMachine | GroupsMachine | TransactionsMachine
"""The state machine of any Raft group except the controller's."""
AnyMachine = LogMachine | MetadataMachine
"""Any state machine. Each is deterministic: its state depends only on the applied entries."""


def new_machine(kind: TopicKind) -> LogMachine:
    """Return a new, empty state machine for a topic of this kind."""
    match kind:
        case TopicKind.RECORDS:
            return PartitionMachine()
        case TopicKind.CONSUMER_GROUPS:
            return GroupsMachine()
        case TopicKind.TRANSACTIONS:
            return TransactionsMachine()


def new_machine_for_group(group: GroupId, kind: TopicKind) -> AnyMachine:
    """Return a new, empty state machine for any Raft group, including the controller's."""
    return MetadataMachine() if group == CONTROLLER_GROUP else new_machine(kind)
