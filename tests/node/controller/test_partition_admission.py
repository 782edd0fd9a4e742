"""Topics that would overload a node are rejected before they are created, and large topics are created one
at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from raftmq.common.ids import GroupId, NodeId, PartitionId, ReplicaId, StoreId
from raftmq.core.metadata.events import PartitionAssigned, TopicCreated
from raftmq.core.metadata.image import NodeLoad
from raftmq.errors import PreconditionFailed
from raftmq.node.controller.partition_admission import LARGE, PartitionCapacity
from raftmq.settings import TopicSettings

NODES = [NodeId(1), NodeId(2), NodeId(3)]


def topic(partitions: int) -> TopicCreated:
    replicas = tuple(ReplicaId(node, StoreId(node)) for node in NODES)
    assigned = [PartitionAssigned(GroupId(1 + n), PartitionId(n), replicas) for n in range(partitions)]
    return TopicCreated(1, "many", 3, tuple(assigned), TopicSettings(2, 1 << 20))


def capacity(late_ms: dict[int, int], led: set[int] | None = None) -> tuple[PartitionCapacity, asyncio.Event]:
    changed = asyncio.Event()

    async def news() -> None:
        changed.clear()
        await changed.wait()

    return PartitionCapacity(
        lambda node: late_ms.get(node, 0), lambda group: group in (led or ()), news, 1_000
    ), changed


@pytest.mark.parametrize(
    ("late_ms", "present", "partitions", "is_refused"),
    [
        (5, 0, 10_000, False),
        (100, 3_000, 10_000, False),
        (2_000, 3_000, 1_000, False),
        (2_000, 1_000, 3_000, True),
        (4_500, 3_000, 1_000, True),
        (10_000, 3_000, LARGE, False),
        (800, 0, 1_000, False),
    ],
)
def test_topic_creation_is_rejected_if_it_would_overload_a_busy_node(
    late_ms: int, present: int, partitions: int, is_refused: bool
) -> None:
    made, _ = capacity({2: late_ms})
    decided = [topic(partitions)]
    before = dict.fromkeys(NODES, NodeLoad(present))
    if not is_refused:
        assert made.expect(decided, before) is decided
        return
    with pytest.raises(PreconditionFailed, match=rf"node 2 is busy.*{late_ms / 1000:.1f} s with {present}") as caught:
        made.expect(decided, before)
    assert caught.value.field == "partitions"


def within(seconds: float, work: Callable[[float], Awaitable[None]]) -> Awaitable[None]:
    return work(asyncio.get_running_loop().time() + seconds)


async def test_large_topic_creation_waits_for_the_previous_topics_elections() -> None:
    led: set[int] = set()
    made, changed = capacity({}, led)
    groups = [GroupId(number) for number in range(2 * LARGE)]
    await within(0, lambda deadline: made.wait_for_turn(1_000, deadline))
    made.note_created(groups)
    await within(0, lambda deadline: made.wait_for_turn(LARGE, deadline))  # a small one does not wait
    with pytest.raises(PreconditionFailed, match=f"leaders of up to {2 * LARGE} partitions"):
        await within(0, lambda deadline: made.wait_for_turn(1_000, deadline))
    waiting = asyncio.ensure_future(within(60, lambda deadline: made.wait_for_turn(1_000, deadline)))
    await asyncio.sleep(0)
    assert not waiting.done()
    led.update(groups)
    while not waiting.done():
        changed.set()
        await asyncio.sleep(0)
    await waiting
