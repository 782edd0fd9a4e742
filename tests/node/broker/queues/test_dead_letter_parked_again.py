"""A dead letter is parked again while its first copy is in flight, on simulated nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import pytest

from raftmq.common.ids import Offset, QueueId
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.partition.queues import commands
from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.node import wiring
from raftmq.node.broker.queues.dead_letters import DeadLetterCopier
from raftmq.node.queues.request_types import SettleKind
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.settings import QueueSettings
from raftmq.v1 import broker_pb2
from tests.node.controller.nodes import formed
from tests.support.replica.queue_calls import receive, settle, tokens_of
from tests.support.replica.queue_holding import GROUP, Queue

pytestmark = pytest.mark.extended

Meanwhile = Callable[[], Coroutine[Any, Any, None]]


class ManualCopyCluster(Queue):
    """A cluster that copies dead letters only on request, to a topic that accepts everything."""

    def __init__(self) -> None:
        super().__init__()
        self.budget = MemoryBudget()
        self.requests: list[broker_pb2.ProduceRequest] = []
        self.meanwhile: Meanwhile | None = None
        """Happens once, while a copy is on its way."""

    def begin_to_copy(self, *, remove: bool) -> None:
        self.form(retention_bytes=0)
        self.create_topic("letters")
        leader = self.leader()
        settings = QueueSettings(dead_letter_topic="letters", dead_letter_remove=remove)
        self.do(leader, self.at(leader).queue_groups.set(SetQueueGroup("orders", "workers", settings), 10_000))
        self.until(lambda: self.known.settings == settings)

    async def call(self, _name: str, request: Any, _context: object) -> Any:
        self.requests.append(request)
        meanwhile = self.meanwhile
        self.meanwhile = None
        if meanwhile is not None:
            await meanwhile()

    def copy(self) -> None:
        """Run one copy pass, which leaves messages that are parked during it."""
        letters = DeadLetterCopier(self.node_core(self.lead).view, self)
        self.do(self.lead, letters.copy(GROUP, QueueId(self.known.id), OffsetSet()))

    async def park_again(self) -> None:
        queues = self.node_core(self.lead).queues
        group = self.known
        leader = await queues.group(GROUP, group)
        await leader.execute(commands.Redrive(leader.queue, [0]), 5_000)
        received = await receive(queues, group)
        claims = tokens_of(received)
        assert [claim.offset for claim in claims] == [0]
        await settle(queues, group, claims, SettleKind.PARK, reason="again")

    def unrouted(self) -> list[int]:
        return self.machine.queues.groups[QueueId(self.known.id)].parked.unrouted_offsets(0, 10)


class DisabledDeadLetters:
    """Never copies dead letters automatically."""

    def __init__(self, *_: object) -> None: ...

    async def run(self) -> None:
        await asyncio.Event().wait()


@pytest.fixture
def copied(monkeypatch: pytest.MonkeyPatch) -> Iterator[ManualCopyCluster]:
    monkeypatch.setattr(wiring, "DeadLetterCopier", DisabledDeadLetters)
    with formed(ManualCopyCluster()) as cluster:
        yield cluster


@pytest.mark.parametrize("remove", [False, True])
def test_message_dead_lettered_again_while_being_copied_reaches_the_dead_letter_topic_twice(
    copied: ManualCopyCluster, remove: bool
) -> None:
    """The first copy must not cause the second parking to be marked as copied, or removed."""
    copied.begin_to_copy(remove=remove)
    copied.until(lambda: copied.image(copied.lead).cluster_version == CLUSTER_VERSION)
    copied.park([b"bad"])
    copied.meanwhile = copied.park_again
    copied.copy()
    assert copied.unrouted() == [0]
    copied.copy()
    assert copied.unrouted() == []
    assert len({request.message_id for request in copied.requests}) == 2
    headers = [{header.name: header.value for header in request.records[0].headers} for request in copied.requests]
    assert [letter_headers["raftmq-dead-letter-reason"] for letter_headers in headers] == [b"bad", b"again"]
    parked = copied.machine.queues.groups[QueueId(copied.known.id)].parked
    assert (Offset(0) in parked.offsets) is not remove
