"""The work and the time that cluster operations take, at two numbers of partitions, in virtual time."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import pytest

from raftmq.common.ids import NodeId
from raftmq.core.metadata.cluster_operations import SMALL_MOVES_AT_ONCE
from raftmq.core.metadata.image import OperationState
from tests.node.controller.nodes import SECOND, running
from tests.support.controller.operations import ask
from tests.support.steps import tracing

pytestmark = pytest.mark.extended

FEW = SMALL_MOVES_AT_ONCE
MANY = 3 * SMALL_MOVES_AT_ONCE


class Cost(NamedTuple):
    seconds: float
    steps_per_partition: Counter[str]
    """By module."""


def repair(partitions: int) -> Cost:
    with running() as cluster:
        cluster.create_topic("orders", partitions)
        controller = cluster.leader()
        lost = cluster.others(controller)[0]
        cluster.replace_disk(lost, store=4711)
        cluster.pass_time(3)
        operation = ask(cluster, "repair_node", NodeId(lost))
        began = cluster.agenda.now
        with tracing() as calls:
            while cluster.image(controller).operations[operation.id].state is not OperationState.DONE:
                assert cluster.agenda.now - began < 60 * SECOND, cluster.describe()
                cluster.pass_time(0.1)
        steps = Counter[str]()
        for call in calls:
            steps[call.module] += call.steps
        per_partition = Counter({module: count // partitions for module, count in steps.items()})
        return Cost((cluster.agenda.now - began) / SECOND, per_partition)


@pytest.fixture(scope="module")
def costs() -> tuple[Cost, Cost]:
    return repair(FEW), repair(MANY)


def test_node_repair_work_per_partition_does_not_grow_with_the_partition_count(costs: tuple[Cost, Cost]) -> None:
    few, many = (cost.steps_per_partition for cost in costs)
    assert (many - few).total() < 0.02 * few.total(), (many - few).most_common(5)


def test_node_repair_rebuilds_many_small_replicas_in_parallel(costs: tuple[Cost, Cost]) -> None:
    few, many = costs
    assert many.seconds - few.seconds < 0.02 * (MANY - FEW)
