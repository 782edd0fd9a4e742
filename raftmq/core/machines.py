"""Which state machine a replica's log is for."""

from __future__ import annotations

from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.core.consumer_groups.machine import GroupsMachine
from raftmq.core.metadata.machine import MetadataMachine
from raftmq.core.partition.machine import PartitionMachine
from raftmq.core.records.state import TopicKind
from raftmq.core.transactions.machine import TransactionsMachine

LogMachine = PartitionMachine | GroupsMachine | TransactionsMachine
"""Of any group but the controller's."""
AnyMachine = LogMachine | MetadataMachine
"""Pure and deterministic: what it becomes depends on the entries alone."""


def new_machine(kind: TopicKind) -> LogMachine:
    """One that has applied nothing."""
    match kind:
        case TopicKind.RECORDS:
            return PartitionMachine()
        case TopicKind.CONSUMER_GROUPS:
            return GroupsMachine()
        case TopicKind.TRANSACTIONS:
            return TransactionsMachine()


def machine_of(group: GroupId, kind: TopicKind) -> AnyMachine:
    """As ``new_machine``, of any group."""
    return MetadataMachine() if group == CONTROLLER_GROUP else new_machine(kind)
