"""Starts a cluster's counters just below the values at which narrow fields overflow."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.ids import CONTROLLER_GROUP
from raftmq.core.metadata import state_machine
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.state_machine import TopicKind
from raftmq.core.transactions import transaction
from raftmq.node.replica import manager
from raftmq.testing.sim import invariant_checker
from raftmq.testing.sim.scenarios import retention_scenario
from raftmq.testing.sim.world import process
from tests.mutants.table import instead

PERMANENT_TOPICS = 5
YEAR_2038_MS = 2**31 * 1_000


def start_near_limits(patch: pytest.MonkeyPatch, seed: int) -> None:
    """Make ids, terms and lease ids cross 2**31 or 2**32, producer epochs cross 2**15, and the wall clock cross 2**31
    seconds. Millisecond clocks cross 2**31 and 2**32 in every seed, after 25 and 50 days.
    """
    limit = 2**31 if seed % 4 == 1 else 2**32
    if seed % 4 == 3:
        _start_offsets_at(patch, limit - 20)
    patch.setattr(process, "WALL_START_MS", YEAR_2038_MS - 100 * 86_400_000)

    first = MetadataImage()
    near = dict.fromkeys(("next_group_id", "next_topic_id", "next_queue_group_id", "next_producer_id"), limit - 10)
    for module in (state_machine, retention_scenario):  # the nodes, and the simulator's own replay
        patch.setattr(module, "MetadataImage", lambda: replace(first, **near))

    @instead(patch, manager, "fresh_row")
    def _(fresh_row, *args):
        row = fresh_row(*args)
        if row.group >= limit - 10 + PERMANENT_TOPICS:
            return row  # a node buffers early messages for a new group only in term 1
        return replace(row, hard_state=replace(row.hard_state, term=max(row.hard_state.term, limit - 2)))

    @instead(patch, QueueGroup, "__init__")
    def _(init, group, *args, **more):
        init(group, *args, **more)
        group.next_lease = limit - 2

    @instead(patch, transaction, "take_over")
    def _(take_over, known, *args):
        taken = take_over(known, *args)
        return taken if known is not None else replace(taken, epoch=transaction.EPOCH_MAX - 2)


def _start_offsets_at(patch: pytest.MonkeyPatch, offset: int) -> None:
    """The simulator's invariants count offsets from 0, so only the visits and the broker's own assertions check."""
    patch.setattr(invariant_checker, "all_invariants", lambda *args: [])

    @instead(patch, PartitionMachine, "__init__")
    def _(init, machine, *args, **more):
        init(machine, *args, **more)
        machine.next_offset = machine.log_start_offset = offset

    @instead(patch, manager, "fresh_row")
    def _(fresh_row, *args):
        row = fresh_row(*args)
        if row.group == CONTROLLER_GROUP or row.kind is not TopicKind.RECORDS:
            return row
        return replace(row, anchor=replace(row.anchor, offset=offset), log_start_offset=offset)
