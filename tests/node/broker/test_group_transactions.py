"""Offsets that are committed in transactions, over gRPC: one node whose Raft groups are fakes."""

from __future__ import annotations

import pytest

from raftmq.common.ids import GroupId, ProducerId, Term
from raftmq.errors import FencedProducer, InvalidArgument, NotReady, RaftmqError, UnknownMember
from raftmq.node.broker.dispatch.deadlines import LeaderRetry
from raftmq.node.partition.leader.transactions import TransactionEnd
from raftmq.v1 import groups_pb2, types_pb2
from tests.node.broker.cluster import Node, rejection
from tests.node.broker.fakes import FakeTransactions
from tests.support.broker.group_service import commit, committed, join, lead
from tests.support.broker.polling import poll, produce

pytestmark = pytest.mark.extended

PRODUCER = 1001


@pytest.fixture
def transactions(node: Node) -> FakeTransactions:
    """The node coordinates all groups, and leads all partitions; the coordinators of transactions are fakes."""
    lead(node)
    node.view.transactions = found = FakeTransactions()
    return found


def transaction(epoch: int = 3) -> types_pb2.Transaction:
    return types_pb2.Transaction(id="billing", producer_id=PRODUCER, producer_epoch=epoch)


async def end(node: Node, epoch: int = 4, *, commit: bool = True) -> None:
    """End the transaction as its coordinator would. The producer is in `epoch` afterwards."""
    decided = TransactionEnd(ProducerId(PRODUCER), epoch, commit, coordinator=1, is_new_epoch=True)
    for raft_group in (GroupId(101), GroupId(102)):
        await node.coordinator.end_transaction(
            raft_group, ["g"] if has_group(node, raft_group) else ["gone"], decided, 5_000
        )


def has_group(node: Node, raft_group: GroupId) -> bool:
    return "g" in node.coordinator.machine(raft_group).groups


async def fetched(node: Node, *, despite: bool = False, **values: object) -> groups_pb2.FetchOffsetsResponse:
    request = groups_pb2.FetchOffsetsRequest(group="g", despite_transactions=despite, **values)  # type: ignore[arg-type]
    return await node.groups.FetchOffsets(request)


async def test_transactional_offsets_take_effect_when_the_transaction_commits(
    node: Node, transactions: FakeTransactions
) -> None:
    await join(node)
    transactions.errors = [NotReady("its last end is on its way")]
    both = commit(("orders", 0, 5), ("orders", 9, 1), member_id="a", member_epoch=1, transaction=transaction())
    assert [one.partition for one in (await node.groups.CommitOffsets(both)).refused] == [9]
    assert transactions.enlisted == [("billing", [], ["g"])]
    response = await fetched(node, despite=True)
    assert not response.offsets
    assert [(one.topic, list(one.partitions)) for one in response.in_doubt] == [("orders", [0])]
    await end(node)
    assert await committed(node) == {("orders", 0): 5}


async def test_offset_fetch_waits_only_for_partitions_with_offsets_in_an_open_transaction(
    node: Node, transactions: FakeTransactions, monkeypatch: pytest.MonkeyPatch
) -> None:
    await join(node)
    await node.groups.CommitOffsets(commit(("orders", 0, 5), ("orders", 1, 5), member_id="a", member_epoch=1))
    more = commit(("orders", 0, 9), member_id="a", member_epoch=1, transaction=transaction())
    await node.groups.CommitOffsets(more)
    asked = groups_pb2.TopicPartitions(topic="orders", partitions=[1])
    assert [one.offset for one in (await fetched(node, topics=[asked])).offsets] == [5]
    assert [one.offset for one in (await fetched(node, despite=True)).offsets] == [5, 5]
    refused: list[RaftmqError] = []

    async def wait(_: LeaderRetry, error: RaftmqError) -> None:
        refused.append(error)
        await end(node, commit=False)

    monkeypatch.setattr(LeaderRetry, "back_off_or_raise", wait)
    assert [one.offset for one in (await fetched(node)).offsets] == [5, 5], "the call waits for the end"
    assert list(map(type, refused)) == [NotReady]


async def test_offset_commit_that_races_with_the_transaction_end_is_fenced(
    node: Node, transactions: FakeTransactions
) -> None:
    """The transaction ends during the call to its coordinator, before there are any offsets to resolve."""
    await join(node)
    request = commit(("orders", 0, 5), member_id="a", member_epoch=1, transaction=transaction())

    async def end_meanwhile() -> None:
        transactions.on_enlist = None
        transactions.errors = [FencedProducer("it is over")]
        for raft_group in (GroupId(101), GroupId(102)):  # its producer stays in its epoch, which so tells nothing
            await node.coordinator.end_transaction(
                raft_group, [], TransactionEnd(ProducerId(PRODUCER), 3, commit=True, coordinator=1), 5_000
            )

    transactions.on_enlist = end_meanwhile
    assert isinstance(await rejection(node.groups.CommitOffsets(request)), FencedProducer)
    assert not (await fetched(node)).offsets


async def test_transactional_offset_commit_is_retried_in_full_if_the_coordinators_raft_term_changes(
    node: Node, transactions: FakeTransactions
) -> None:
    await join(node)
    request = commit(("orders", 0, 5), member_id="a", member_epoch=1, transaction=transaction())

    async def elect() -> None:
        transactions.on_enlist = None
        for group in node.groups_host.held.values():
            group.node.term = Term(group.node.term + 1)

    transactions.on_enlist = elect
    await node.groups.CommitOffsets(request)
    assert len(transactions.enlisted) == 2, "the call was repeated as a whole"


async def test_invalid_transactional_offset_commit_does_not_add_the_group_to_the_transaction(
    node: Node, transactions: FakeTransactions
) -> None:
    await join(node)
    outsider = commit(("orders", 0, 5), member_id="b", member_epoch=1, transaction=transaction())
    assert isinstance(await rejection(node.groups.CommitOffsets(outsider)), UnknownMember)
    nameless = commit(("orders", 0, 5), member_id="a", member_epoch=1, transaction=types_pb2.Transaction(id="billing"))
    refused: RaftmqError = await rejection(node.groups.CommitOffsets(nameless))
    assert isinstance(refused, InvalidArgument)
    assert refused.field == "transaction.producer_id"
    assert not transactions.enlisted


async def test_consumer_poll_skips_a_partition_while_its_offset_commit_is_in_an_open_transaction(
    node: Node, transactions: FakeTransactions
) -> None:
    """Otherwise the previous member's work would be repeated. The other partitions do not wait."""
    await join(node)
    for partition in (0, 1):
        await produce(node, partition, b"done", b"next")
    await node.groups.CommitOffsets(commit(("orders", 0, 0), ("orders", 1, 1), member_id="a", member_epoch=1))
    done = commit(("orders", 0, 1), member_id="a", member_epoch=1, transaction=transaction())
    await node.groups.CommitOffsets(done)
    first = await poll(node)
    assert (first.next.partition, [one.offset for one in first.records]) == (1, [1])
    assert not (await poll(node, positions=[first.next])).records
    own = groups_pb2.OffsetToCommit(topic="orders", partition=0, offset=1)
    assert [one.offset for one in (await poll(node, positions=[first.next, own])).records] == [1], "it reads there"
    await end(node)
    assert [one.offset for one in (await poll(node, positions=[first.next])).records] == [1]


async def test_partition_with_only_transaction_markers_does_not_delay_a_poll(
    node: Node, transactions: FakeTransactions
) -> None:
    node.host.polls = True
    await join(node)
    await produce(node, 0, b"an end")
    await produce(node, 1, b"news")
    node.host.unseen.add(GroupId(1))
    for _ in range(8):
        assert (await poll(node, wait_s=30)).next.partition == 1
