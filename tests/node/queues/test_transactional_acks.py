"""While transactional acknowledgements are in flight, a leader accepts only what every replica can apply. Otherwise the
partition would halt."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.common.ids import LeaseId, NodeId, ProducerId
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.partition.queues.commands import AckInTransaction, QueueAnswer, Settled, Status
from raftmq.core.partition.queues.restore_gap import NEVER_RESTORED
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.errors import FencedProducer, InvalidArgument, NotReady, RaftmqError
from raftmq.node.partition.leader.partition_leader import PartitionLeader
from raftmq.node.partition.leader.transactions import Enlistment, TransactionEnd
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.queues.outputs import Outputs
from raftmq.node.queues.settings import SettingsContext
from raftmq.node.scheduling.scheduler import Scheduler
from tests.support.replica.verdicts_with_batch import GROUP, SECRET, depths, leased
from tests.support.replica.world import GROUP as PARTITION

SHOP = ProducerId(7)


class LeasedPartition:
    """Three messages are leased, and the transaction coordinator knows the partition."""

    def __init__(self) -> None:
        self.world = leased(3, QueueSettings(lease_ms=100_000))
        self.world.run(1_000)  # the others apply it, too
        self.number = self.world.elect()
        replicas = self.world.nodes[NodeId(self.number)].replicas
        log: Any = SimpleNamespace(restore_gap=NEVER_RESTORED, reader=None, scheduler=Scheduler(lambda: 0.0))
        queues = LocalQueues(replicas, log, self.world.time, bytes, lambda _: SettingsContext(1, CLUSTER_VERSION))
        self.queues: Outputs = queues.driver(PARTITION).leader.outputs
        self.leader: PartitionLeader = self.world.leadership(self.number)

    async def reserve(
        self, offset: int, epoch: int, enlistment: Enlistment | None = None
    ) -> list[QueueAnswer | RaftmqError]:
        """Submit a transactional acknowledgement, and return a list that receives the response."""
        answers: list[QueueAnswer | RaftmqError] = []
        op = AckInTransaction(GROUP, LeaseId(1), SECRET, (offset,), SHOP, epoch)
        self.queues.submit(op, answers.append, enlistment)
        await asyncio.sleep(0)
        return answers

    def end(self, epoch: int) -> list[Any]:
        """Commit the transaction, which moves its producer to `epoch`."""
        time = self.world.time
        answers = list[Any]()
        end = TransactionEnd(SHOP, epoch, commit=True, coordinator=1)
        assert self.leader.end_transaction(end, time.tick(), time.wall_ms(), time.tick() + 5_000, answers.append)  # type: ignore[arg-type]
        return answers

    def expect_well(self, closed: int, leased: int) -> None:
        assert self.world.run(5_000, lambda: depths(self.world) == [(closed, leased)] * 3)
        assert all(not self.world.group(number).status.is_halted for number in (1, 2, 3))


async def test_in_flight_transactional_ack_already_fences_older_producer_epochs() -> None:
    setting = LeasedPartition()
    answers = await setting.reserve(0, 5, setting.leader.enlistments.begin(SHOP))
    assert not answers, "in flight"
    with pytest.raises(FencedProducer):
        setting.world.produce(setting.number, b"late", producer=(SHOP, 4, 0))
    with pytest.raises(InvalidArgument, match="its batches must be transactional"):
        setting.world.produce(setting.number, b"beside it", producer=(SHOP, 5, 0))
    assert await setting.reserve(1, 5) == [], "the transaction is open: nobody need be asked once more"
    setting.end(6)
    setting.expect_well(closed=2, leased=1)
    assert answers == [Settled((Status.OK,))]
    late = await setting.reserve(2, 5)
    assert list(map(type, late)) == [FencedProducer]


async def test_transactional_ack_raises_not_ready_unless_the_partition_joined_the_transaction() -> None:
    setting = LeasedPartition()
    enlistment = setting.leader.enlistments.begin(SHOP)
    setting.leader.enlistments.invalidate(SHOP)
    for given in (None, enlistment):
        assert list(map(type, await setting.reserve(0, 5, given))) == [NotReady]
    setting.expect_well(closed=0, leased=3)


async def test_rejected_transactional_ack_does_not_fail_other_acks_batched_into_the_same_raft_entry() -> None:
    setting = LeasedPartition()
    enlistment = setting.leader.enlistments.begin(SHOP)
    first = asyncio.create_task(setting.reserve(0, 5, enlistment))
    second = asyncio.create_task(setting.reserve(1, 5))
    third = asyncio.create_task(setting.reserve(2, 5, enlistment))
    answers = [await each for each in (first, second, third)]
    assert setting.world.run(5_000, lambda: all(answers))
    setting.expect_well(closed=0, leased=3)
    assert answers[0] == answers[2] == [Settled((Status.OK,))]
    assert list(map(type, answers[1])) == [NotReady]
