"""Transactions through the API, on three simulated nodes. They are atomic, whichever node fails."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.common.ids import NodeId, Offset, ProducerId, Term
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.topics import AlterTopic
from raftmq.core.records.batch import FLAG_CONTROL, decode_records, make_batch
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.core.transactions.transaction import End
from raftmq.errors import (
    DeadlineExceeded,
    FencedProducer,
    NotLeader,
    NotReady,
    QueueFull,
    RaftmqError,
    TransactionAborted,
)
from raftmq.node.partition.leader.transactions import TransactionEnd
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.server.observe import metrics
from raftmq.v1 import broker_pb2, transactions_pb2, types_pb2
from tests.node.controller.nodes import formed
from tests.support.coordinator.transactions import SETTLES_S, Cluster
from tests.support.observe.alerts import read


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with formed(Cluster()) as cluster:
        cluster.begin()
        yield cluster


def test_readers_see_all_of_a_transaction_once_it_is_committed(cluster: Cluster) -> None:
    transaction = cluster.take_over()
    cluster.produce("before")
    cluster.produce("one", transaction)
    cluster.produce("two", transaction, partition=1)
    cluster.produce("behind")
    assert (cluster.read(0), cluster.read(1)) == (["before"], [])
    following = cluster.end(transaction, commit=True)
    cluster.pass_time(SETTLES_S)
    assert (cluster.read(0), cluster.read(1)) == (["before", "one", "behind"], ["two"])
    cluster.produce("three", following)
    cluster.end(following, commit=False)
    cluster.produce("last")
    cluster.pass_time(SETTLES_S)
    assert cluster.read(0) == ["before", "one", "behind", "last"]
    assert cluster.read(0, isolation=types_pb2.ISOLATION_LEVEL_READ_UNCOMMITTED) == [
        "before", "one", "behind", "three", "last"
    ]  # fmt: skip


def test_kafka_fetch_has_no_offset_gaps_at_aborted_transactions(cluster: Cluster) -> None:
    """The client would take a gap for lost records."""
    transaction = cluster.take_over()
    cluster.produce("before")
    for _ in range(2):
        cluster.produce("aborted", transaction)
        transaction = cluster.end(transaction, commit=False)
    cluster.pass_time(SETTLES_S)  # an end is answered before its mark is in the log
    cluster.produce("last")
    cluster.produce("aborted", transaction)
    cluster.end(transaction, commit=False)
    cluster.pass_time(SETTLES_S)
    for offset in range(8):
        request = broker_pb2.FetchRequest(topic="orders", partition=0, offset=offset, kafka_batches=True)
        answer = cluster.call("Broker.Fetch", request, broker_pb2.FetchResponse)
        assert answer.next_offset == answer.high_watermark == 8
        values = []
        position = offset
        for batch in answer.batches:
            assert batch.base_offset <= position
            records = decode_records(batch.header, batch.records)
            position = batch.base_offset + (records[-1].offset_delta or len(records) - 1) + 1
            values += [] if batch.header.flags & FLAG_CONTROL else [record.value.decode() for record in records]
        assert position == 8
        assert values == ["before", "last"][(offset > 0) + (offset > 5) :]


def test_transaction_commit_can_be_repeated_but_not_reversed(cluster: Cluster) -> None:
    transaction = cluster.take_over()
    cluster.produce("one", transaction)
    following = cluster.end(transaction, commit=True)
    assert cluster.end(transaction, commit=True) == following
    with pytest.raises(RaftmqError, match="was committed, so it cannot be aborted"):
        cluster.end(transaction, commit=False)


def test_duplicate_end_marker_does_not_end_the_next_transaction(cluster: Cluster) -> None:
    """A marker is resent if its response is lost, and the first copy may arrive last."""
    first = cluster.take_over()
    cluster.produce("one", first)
    second = cluster.end(first, commit=True)
    cluster.produce("two", second)
    group = cluster.image(cluster.leader()).topics["orders"].partitions[0].group
    again = TransactionEnd(ProducerId(second.producer_id), second.producer_epoch, True, 1, is_new_epoch=True)
    lead = cluster.leader(group)
    cluster.do(lead, cluster.node_core(lead).local_partitions.end_transaction(group, again, 5_000))
    assert cluster.read() == ["one"]
    cluster.end(second, commit=False)
    cluster.pass_time(SETTLES_S)
    assert cluster.read() == ["one"]


def test_new_producer_with_the_same_transactional_id_aborts_and_fences_the_old(cluster: Cluster) -> None:
    first = cluster.take_over()
    cluster.produce("old, open", first)
    second = cluster.take_over()
    for late in (lambda: cluster.produce("old, late", first), lambda: cluster.end(first, commit=True)):
        with pytest.raises((FencedProducer, TransactionAborted)):
            late()
    cluster.produce("new", second)
    cluster.end(second, commit=True)
    cluster.pass_time(SETTLES_S)
    assert cluster.read() == ["new"]


def test_retried_producer_epoch_bump_after_a_failed_transaction_returns_the_same_epoch(cluster: Cluster) -> None:
    """The first call aborts the open transaction. If its response is lost, the retry still counts as the
    same producer."""
    first = cluster.take_over()
    cluster.produce("given up", first)
    goes_on = {"producer_id": first.producer_id, "producer_epoch": first.producer_epoch}
    second = cluster.take_over(**goes_on)
    assert cluster.take_over(**goes_on) == second
    cluster.produce("new", second)
    cluster.end(second, commit=True)
    cluster.pass_time(SETTLES_S)
    assert cluster.read() == ["new"]


def test_a_transaction_that_takes_too_long_is_aborted(cluster: Cluster) -> None:
    request = transactions_pb2.BeginTransactionRequest(id="slow")
    request.timeout.FromSeconds(5)
    answer = cluster.call("Transactions.BeginTransaction", request, transactions_pb2.BeginTransactionResponse)
    slow = types_pb2.Transaction(id="slow", producer_id=answer.producer_id, producer_epoch=answer.producer_epoch)
    cluster.produce("given up", slow)
    cluster.produce("last")
    assert cluster.read() == []
    cluster.pass_time(10)
    assert cluster.read() == ["last"]
    with pytest.raises(TransactionAborted):
        cluster.end(slow, commit=True)


def test_aborted_records_do_not_count_toward_the_depth_limit_after_a_restart(cluster: Cluster) -> None:
    leader = cluster.leader()
    altered = cluster.do(leader, cluster.at(leader).alter_topic(AlterTopic("orders", {"max_depth_records": 3}), 20_000))
    cluster.pass_time(SETTLES_S)
    transaction = cluster.take_over()
    for value in "abc":
        cluster.produce(value, transaction)
    cluster.end(transaction, commit=False)
    cluster.pass_time(SETTLES_S)
    cluster.produce("one")
    for number in cluster.nodes:
        cluster.restart(number)
    cluster.leader(altered.partitions[0].group)
    cluster.pass_time(SETTLES_S)
    cluster.produce("two")
    cluster.produce("three")
    with pytest.raises(QueueFull):
        cluster.produce("four")


def test_producer_sequences_restart_with_each_transaction(cluster: Cluster) -> None:
    transaction = cluster.take_over()
    for _ in range(3):
        for sequence in range(3):
            batch = make_batch(
                [types_pb2.Record(value=b"v")], producer_id=transaction.producer_id,
                producer_epoch=transaction.producer_epoch, first_sequence=sequence,
            )  # fmt: skip
            batch.header.flags = 1
            request = broker_pb2.ProduceRequest(topic="orders", partition=0, batch=batch, transaction=transaction)
            cluster.call("Broker.Produce", request, broker_pb2.ProduceResponse)
        transaction = cluster.end(transaction, commit=True)
    cluster.pass_time(SETTLES_S)
    assert len(cluster.read()) == 9


def test_producer_without_epoch_bumps_must_add_a_partition_to_each_transaction_before_writing(cluster: Cluster) -> None:
    """Kafka clients keep the epoch in their older protocol. A late batch must not begin another transaction."""
    transaction = cluster.take_over()
    late = types_pb2.Transaction()
    late.CopyFrom(transaction)
    late.enlisted = True
    with pytest.raises(NotReady):
        cluster.produce("not enlisted", late)
    enlist = transactions_pb2.EnlistRequest(transaction=transaction)
    enlist.partitions.add(topic="orders", partition=0)
    cluster.call("Transactions.Enlist", enlist, transactions_pb2.EnlistResponse)
    cluster.produce("one", late)
    assert cluster.end(transaction, commit=True, keep=True) == transaction
    cluster.pass_time(SETTLES_S)
    with pytest.raises(NotReady):
        cluster.produce("late", late)
    assert cluster.read() == ["one"]


def test_new_coordinator_completes_a_decided_transaction(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    transaction = cluster.take_over()
    cluster.produce("one", transaction)
    cluster.produce("two", transaction, partition=1)
    at, node = cluster.coordinator()

    async def nothing(*_: Any) -> str:
        return "not today"

    monkeypatch.setattr(cluster.node_core(node)._ends, "_send", nothing)
    cluster.end(transaction, commit=True)
    cluster.pass_time(SETTLES_S)
    assert cluster.read() == [], "decided, and not told"
    cluster.node_core(node).replicas.transfer(at, None)
    cluster.pass_time(2 * SETTLES_S)
    assert cluster.coordinator()[1] != node
    assert (cluster.read(0), cluster.read(1)) == (["one"], ["two"])
    machine = cluster.group(cluster.coordinator()[1], at).machine
    assert isinstance(machine, TransactionsMachine)
    assert not machine.unsettled


def test_leadership_transfer_cancels_a_pending_request_to_add_the_partition_to_a_transaction(cluster: Cluster) -> None:
    transaction = cluster.take_over()
    group = cluster.image(cluster.leader()).topics["orders"].partitions[0].group
    lead = cluster.leader(group)
    local_partitions = cluster.node_core(lead).local_partitions
    with local_partitions.track_enlistment(group, transaction.producer_id) as enlistment:  # type: ignore[arg-type]
        cluster.node_core(lead).replicas.transfer(group, None)
        cluster.pass_time(SETTLES_S)
        assert enlistment.is_void
    with pytest.raises(NotLeader), local_partitions.track_enlistment(group, transaction.producer_id):  # type: ignore[arg-type]
        pass


def test_deposed_transaction_coordinator_fences_no_producer(cluster: Cluster) -> None:
    """It does not report an unknown id either, which would stop the producers that it has not learned of."""
    cluster.take_over()
    at, old = cluster.coordinator()
    cluster.nodes[old].clock.set_rate(10)  # so it takes long to notice that it hears of nobody
    cluster.cut_off(old)
    others = cluster.others(old)
    cluster.until(lambda: any(cluster.group(other, at).can_serve() for other in others))
    coordinating = cluster.node_core(old).transactions
    for name in ("billing", "another"):
        now = cluster.take_over(name, node=NodeId(others[0]))
        asked = coordinating.enlist(at, name, (now.producer_id, now.producer_epoch), [], [], 100)
        with pytest.raises((NotLeader, DeadlineExceeded)):
            cluster.do(old, asked)


def test_aborted_records_stay_hidden_when_the_log_is_trimmed_during_a_read(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Trimming also removes the information about the transactions that ended there."""
    transaction = cluster.take_over()
    cluster.produce("given up", transaction)
    cluster.end(transaction, commit=False)
    cluster.pass_time(SETTLES_S)
    cluster.produce("last")
    read = LocalPartitions._read

    async def slowly(self: LocalPartitions, *request: Any) -> Any:
        found = await read(self, *request)
        cluster.checker.histories.deleted_below[request[0].id] = Offset(2)
        await self.delete_records(request[0].id, Offset(2), 5_000)
        return found

    monkeypatch.setattr(LocalPartitions, "_read", slowly)
    assert cluster.read() == ["last"]


def test_transaction_completes_after_its_topic_is_deleted(cluster: Cluster) -> None:
    transaction = cluster.take_over()
    cluster.produce("one", transaction)
    leader = cluster.leader()
    cluster.do(leader, cluster.at(leader).delete_topic("orders", 10_000))
    cluster.end(transaction, commit=True)
    cluster.pass_time(SETTLES_S)
    at, node = cluster.coordinator()
    assert not cluster.group(node, at).machine.unsettled  # type: ignore[union-attr]


def test_open_transaction_can_be_listed_aborted_and_described(cluster: Cluster) -> None:
    transaction = cluster.take_over()
    cluster.produce("one", transaction)
    listed = cluster.call(
        "Transactions.ListTransactions", transactions_pb2.ListTransactionsRequest(),
        transactions_pb2.ListTransactionsResponse,
    )  # fmt: skip
    assert [(one.id, one.state) for one in listed.transactions] == [
        ("billing", transactions_pb2.TRANSACTION_STATE_OPEN)
    ]
    request = transactions_pb2.AbortTransactionRequest(id="billing")
    assert cluster.call("Transactions.AbortTransaction", request, transactions_pb2.AbortTransactionResponse).was_open
    cluster.pass_time(SETTLES_S)
    response = cluster.call(
        "Transactions.DescribeTransaction", transactions_pb2.DescribeTransactionRequest(id="billing"),
        transactions_pb2.DescribeTransactionResponse,
    )  # fmt: skip
    assert response.transaction.state == transactions_pb2.TRANSACTION_STATE_ABORTED
    assert cluster.read() == []


def test_open_transaction_metrics_come_only_from_the_coordinator(cluster: Cluster) -> None:
    transaction = cluster.take_over()
    cluster.produce("one", transaction)
    cluster.pass_time(2)
    _, coordinator = cluster.coordinator()

    def values(node: NodeId) -> tuple[float, float]:
        return read(cluster, node, metrics.TRANSACTIONS_OPEN), read(cluster, node, metrics.TRANSACTION_OLDEST)

    is_open, seconds = values(coordinator)
    assert (is_open, 2 <= seconds < 20) == (1, True)
    assert all(values(other) == (0, 0) for other in cluster.others(coordinator))
    cluster.end(transaction, commit=True)
    assert values(coordinator) == (0, 0)


def test_next_transaction_starts_as_soon_as_the_previous_ones_commit_markers_are_written(cluster: Cluster) -> None:
    """A call that arrives while the completion is being written must be woken, and not wait for its timeout."""
    transaction = cluster.take_over()
    at, node = cluster.coordinator()
    coordinator = cluster.node_core(node).transactions
    part = TopicPartition(cluster.image(node).topics["orders"].topic_id, 0)

    async def begin_and_end(known: tuple[int, int], after_s: float) -> tuple[tuple[int, int], float]:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(after_s)
        began = loop.time()
        await coordinator.enlist(at, "billing", known, [part], [], 10_000)
        took_s = loop.time() - began
        ended = await coordinator.end(at, "billing", known, 10_000, commit=True, keep_epoch=False)
        return (ended.producer_id, ended.epoch), took_s

    known = (transaction.producer_id, transaction.producer_epoch)
    slowest_s = 0.0
    for step in range(60):
        known, took_s = cluster.do(node, begin_and_end(known, step / 10_000))
        slowest_s = max(slowest_s, took_s)
    assert slowest_s < 0.1


def test_pipelined_transactional_batches_keep_their_order(cluster: Cluster) -> None:
    """The first batch waits for the coordinator, and for the end of the previous transaction."""
    transaction = cluster.take_over()
    group = cluster.image(cluster.leader()).topics["orders"].partitions[0].group
    lead = cluster.leader(group)
    dispatcher = cluster.node_core(lead).dispatcher

    def numbered(sequence: int) -> bytes:
        batch = make_batch(
            [types_pb2.Record(value=b"%d" % sequence)], producer_id=transaction.producer_id,
            producer_epoch=transaction.producer_epoch, first_sequence=sequence,
        )  # fmt: skip
        batch.header.flags = 1
        request = broker_pb2.ProduceRequest(
            topic="orders", partition=0, batch=batch, transaction=transaction, no_forward=True
        )
        return request.SerializeToString()

    async def produce() -> None:
        async with asyncio.TaskGroup() as sending:
            for sequence in range(60):
                sending.create_task(
                    dispatcher.serve("/raftmq.v1.Broker/Produce", numbered(sequence), 20_000, ANONYMOUS)
                )
                await asyncio.sleep(0.001 if sequence % 3 else 0)

    for _ in range(3):
        cluster.do(lead, produce())
        transaction = cluster.end(transaction, commit=True)
    cluster.pass_time(SETTLES_S)
    assert cluster.read() == 3 * [str(sequence) for sequence in range(60)]


def test_transaction_marker_for_a_partition_unknown_to_the_coordinator_is_sent_once_it_is_known(
    cluster: Cluster,
) -> None:
    """The previous coordinator may have enlisted the partition."""
    node = cluster.leader()
    added = TopicPartition(cluster.image(node).topics["orders"].topic_id, 2)

    async def tell_and_add() -> None:
        telling = cluster.node_core(node)._ends.send_markers(End(ProducerId(7), 0, False, 1), Term(1), [added], [])
        await asyncio.gather(telling, cluster.at(node).alter_topic(AlterTopic("orders", partitions=3), 20_000))

    cluster.do(node, tell_and_add())
    group = cluster.image(node).topics["orders"].partitions[2].group
    assert cluster.group(cluster.leader(group), group).machine.next_offset == 1
