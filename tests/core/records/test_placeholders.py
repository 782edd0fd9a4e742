"""The placeholders of lost entries."""

from __future__ import annotations

import pytest

from raftmq.common.ids import Term
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.placeholders import placeholder
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.core.transactions.state_machine import TransactionsMachine


@pytest.mark.parametrize("kind", [MetadataMachine, PartitionMachine, GroupsMachine, TransactionsMachine])
@pytest.mark.parametrize("offsets", [range(0), range(3)])
def test_every_state_machine_refuses_to_apply_a_placeholder_for_an_unrecoverable_log_entry(
    kind, offsets: range
) -> None:
    machine = kind()
    with pytest.raises(PoisonEntry):
        machine.apply(placeholder(1, Term(1), offsets, 0, 0))
    assert machine.applied_index == 0
