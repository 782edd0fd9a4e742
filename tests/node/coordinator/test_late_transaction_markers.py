"""Transactions that keep their epoch, as in Kafka's older protocol, on three simulated nodes.

A late duplicate of an end marker must not end the next transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.common.ids import GroupId
from raftmq.errors import NotReady
from raftmq.internal.v1.transactions_pb2 import EndTransactionsRequest, TransactionEnd
from raftmq.node.broker.transactions import TransactionClient
from raftmq.node.coordinator.transaction_markers import TransactionMarkers
from raftmq.v1 import transactions_pb2, types_pb2
from tests.node.controller.nodes import formed
from tests.support.coordinator.transacted_offsets import GROUP, Groups
from tests.support.coordinator.transacted_queues import Queues, values
from tests.support.coordinator.transactions import SETTLES_S

pytestmark = pytest.mark.extended


class MarkerRecordingCluster(Groups, Queues):
    """A cluster with the queue's messages in partition 0, and the records produced from them in partition 1."""

    told: list[TransactionEnd]
    """What coordinators have sent to parts."""

    def enlist(self, transaction: types_pb2.Transaction) -> types_pb2.Transaction:
        """Enlist both partitions and the group. Return the transaction, marked as enlisted."""
        request = transactions_pb2.EnlistRequest(transaction=transaction, groups=[GROUP])
        for partition in range(2):
            request.partitions.add(topic="orders", partition=partition)
        self.call("Transactions.Enlist", request, transactions_pb2.EnlistResponse)
        request.transaction.enlisted = True
        return request.transaction

    def conclude(self, transaction: types_pb2.Transaction, *, commit: bool) -> None:
        assert self.end(transaction, commit=commit, keep=True) == transaction
        self.pass_time(SETTLES_S)

    def tell_again(self) -> None:
        """Redeliver every recorded marker, to new leaders that did not receive it themselves."""
        for at in sorted({GroupId(end.raft_group) for end in self.told}):
            self.node_core(self.leader(at)).replicas.transfer(at, None)
        self.pass_time(SETTLES_S)
        for end in self.told:
            leader = self.leader(GroupId(end.raft_group))
            request = EndTransactionsRequest(ends=[end])
            answer = self.do(leader, self.node_core(leader)._ends.handle(request, 5_000))
            assert answer.failures == [""]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[MarkerRecordingCluster]:
    send = TransactionMarkers._send

    async def noted(self: TransactionMarkers, node: Any, message: TransactionEnd) -> str:
        cluster.told.append(message)
        return await send(self, node, message)

    monkeypatch.setattr(TransactionMarkers, "_send", noted)
    with formed(MarkerRecordingCluster()) as cluster:
        cluster.told = []
        cluster.begin()
        yield cluster


@pytest.mark.quick
@pytest.mark.parametrize("is_empty", [False, True], ids=["after work", "after nothing"])
def test_duplicate_commit_marker_does_not_commit_the_next_transaction(
    cluster: MarkerRecordingCluster, is_empty: bool
) -> None:
    """This also holds if the first transaction only enlisted its partitions, so that its marker found nothing open."""
    cluster.commit(1)
    cluster.produce("first")
    cluster.produce("second")
    first, second = cluster.receive()
    transaction = cluster.take_over()
    enlisted = cluster.enlist(transaction)
    if is_empty:
        cluster.ack([first])
    else:
        cluster.ack([first], enlisted)
        cluster.produce("bill", enlisted, partition=1)
        cluster.commit(2, enlisted)
    cluster.conclude(transaction, commit=True)
    before = ([], [1]) if is_empty else (["bill"], [2])

    cluster.enlist(transaction)
    assert cluster.ack([second], enlisted) == []
    cluster.produce("given up", enlisted, partition=1)
    cluster.commit(3, enlisted)
    cluster.tell_again()
    assert (cluster.read(1), cluster.committed(despite=True), cluster.counts()[2:]) == (*before, (1, 1))
    cluster.conclude(transaction, commit=False)
    assert (cluster.read(1), cluster.committed(), values(cluster.receive(5))) == (*before, ["second"])


def test_duplicate_abort_marker_does_not_abort_the_next_transaction(cluster: MarkerRecordingCluster) -> None:
    cluster.produce("order")
    transaction = cluster.take_over()
    for number, commit in enumerate((False, False, True)):
        enlisted = cluster.enlist(transaction)
        assert cluster.ack(cluster.receive(5), enlisted) == []
        cluster.produce(f"bill {number}", enlisted, partition=1)
        cluster.commit(number, enlisted)
        cluster.tell_again()
        cluster.conclude(transaction, commit=commit)
    assert (cluster.read(1), cluster.committed(), cluster.counts()) == (["bill 2"], [2], (0, 0, 0, 1))


@pytest.mark.quick
def test_batch_overtaken_by_its_transactions_end_marker_is_rejected(
    cluster: MarkerRecordingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The coordinator has confirmed that the batch belongs to the open transaction, but the marker arrives before that
    response. Nothing would ever end the transaction that the batch would open."""
    transaction = cluster.take_over()
    enlisted = cluster.enlist(transaction)
    enlist = TransactionClient.enlist
    end = transactions_pb2.EndTransactionRequest(transaction=transaction, keep_epoch=True).SerializeToString()

    async def overtaken(self: TransactionClient, *request: Any) -> None:
        await enlist(self, *request)
        await self._dispatcher.serve("/raftmq.v1.Transactions/EndTransaction", end, 5_000, ANONYMOUS)
        await asyncio.sleep(SETTLES_S)

    monkeypatch.setattr(TransactionClient, "enlist", overtaken)
    with pytest.raises(NotReady):
        cluster.produce("late", enlisted)
    cluster.produce("behind")
    assert cluster.read() == ["behind"]
