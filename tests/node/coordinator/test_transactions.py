"""Transactions through the API, on three simulated nodes: all or nothing, whoever dies."""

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
from raftmq.node.replica.leader.transactions import TransactionEnd
from raftmq.node.replica.local_partitions import LocalPartitions
from raftmq.server.observe import metrics
from raftmq.v1 import broker_pb2, transactions_pb2, types_pb2
from tests.node.controller.nodes import formed
from tests.support.coordinator.transactions import SETTLES_S, Cluster
from tests.support.messages import message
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


def test_a_client_that_watches_for_gaps_finds_none(cluster: Cluster) -> None:
    """It would take one for records that were lost."""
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
        values, position = [], offset
        for batch in answer.batches:
            assert batch.base_offset <= position
            records = decode_records(batch.header, batch.records)
            position = batch.base_offset + (records[-1].offset_delta or len(records) - 1) + 1
            values += [] if batch.header.flags & FLAG_CONTROL else [record.value.decode() for record in records]
        assert position == 8
        assert values == ["before", "last"][(offset > 0) + (offset > 5) :]


def test_an_end_can_be_repeated_and_not_reversed(cluster: Cluster) -> None:
    transaction = cluster.take_over()
    cluster.produce("one", transaction)
    following = cluster.end(transaction, commit=True)
    assert cluster.end(transaction, commit=True) == following
    with pytest.raises(RaftmqError, match=message("transaction-was-committed-so-cannot")):
        cluster.end(transaction, commit=False)


def test_an_end_that_comes_again_does_not_end_the_next_transaction(cluster: Cluster) -> None:
    """A part may be told twice, as an answer can get lost; and the first message may be the later one."""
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


def test_who_takes_an_id_over_ends_what_was_open_and_its_user(cluster: Cluster) -> None:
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


def test_who_goes_on_after_an_error_may_ask_twice(cluster: Cluster) -> None:
    """What it had open is aborted by the first call; if its answer is lost, the second one is the same user's still."""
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


def test_an_aborted_transaction_leaves_room_in_a_partition_under_any_leader(cluster: Cluster) -> None:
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


def test_sequences_restart_with_each_transaction(cluster: Cluster) -> None:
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


def test_who_keeps_the_epoch_has_to_enlist_and_nothing_late_begins_another_transaction(cluster: Cluster) -> None:
    """As Kafka's clients do by their older protocol."""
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


def test_the_next_coordinator_ends_what_was_decided(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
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
    cluster.node_core(node).local_partitions.transfer(at, None)
    cluster.pass_time(2 * SETTLES_S)
    assert cluster.coordinator()[1] != node
    assert (cluster.read(0), cluster.read(1)) == (["one"], ["two"])
    machine = cluster.group(cluster.coordinator()[1], at).machine
    assert isinstance(machine, TransactionsMachine)
    assert not machine.unsettled


def test_a_leader_that_was_deposed_takes_nothing_of_a_transaction(cluster: Cluster) -> None:
    transaction = cluster.take_over()
    group = cluster.image(cluster.leader()).topics["orders"].partitions[0].group
    lead = cluster.leader(group)
    local_partitions = cluster.node_core(lead).local_partitions
    with local_partitions.enlisting(group, transaction.producer_id) as enlistment:  # type: ignore[arg-type]
        local_partitions.transfer(group, None)
        cluster.pass_time(SETTLES_S)
        assert enlistment.is_void
    with pytest.raises(NotLeader), local_partitions.enlisting(group, transaction.producer_id):  # type: ignore[arg-type]
        pass


def test_a_coordinator_that_was_deposed_without_knowing_it_fences_nobody(cluster: Cluster) -> None:
    """Nor does it say that an id does not exist: the users that it has not heard of would end."""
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


def test_what_was_aborted_is_not_read_though_the_log_loses_its_beginning_meanwhile(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And with it what is known of the transactions that had ended there."""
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


def test_deleted_topics_need_to_know_nothing(cluster: Cluster) -> None:
    transaction = cluster.take_over()
    cluster.produce("one", transaction)
    leader = cluster.leader()
    cluster.do(leader, cluster.at(leader).delete_topic("orders", 10_000))
    cluster.end(transaction, commit=True)
    cluster.pass_time(SETTLES_S)
    at, node = cluster.coordinator()
    assert not cluster.group(node, at).machine.unsettled  # type: ignore[union-attr]


def test_lists_say_who_is_open(cluster: Cluster) -> None:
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
    told = cluster.call(
        "Transactions.DescribeTransaction", transactions_pb2.DescribeTransactionRequest(id="billing"),
        transactions_pb2.DescribeTransactionResponse,
    )  # fmt: skip
    assert told.transaction.state == transactions_pb2.TRANSACTION_STATE_ABORTED
    assert cluster.read() == []


def test_open_transactions_are_counted_where_they_are_coordinated(cluster: Cluster) -> None:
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


def test_the_next_transaction_begins_as_soon_as_all_parts_know_of_the_last_end(cluster: Cluster) -> None:
    """Who came while that was written down was never told, and waited for as long as its call might take."""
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

    known, slowest_s = (transaction.producer_id, transaction.producer_epoch), 0.0
    for step in range(60):
        known, took_s = cluster.do(node, begin_and_end(known, step / 10_000))
        slowest_s = max(slowest_s, took_s)
    assert slowest_s < 0.1


def test_batches_that_follow_each_other_keep_their_order_from_the_first_one_on(cluster: Cluster) -> None:
    """The first waits for the coordinator, and for the end of the transaction before."""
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


def test_a_coordinator_that_has_yet_to_hear_of_a_new_partition_tells_it_once_it_has(cluster: Cluster) -> None:
    """The one before it may have enlisted the partition."""
    node = cluster.leader()
    added = TopicPartition(cluster.image(node).topics["orders"].topic_id, 2)

    async def tell_and_add() -> None:
        telling = cluster.node_core(node)._ends.tell(End(ProducerId(7), 0, False, 1), Term(1), [added], [])
        await asyncio.gather(telling, cluster.at(node).alter_topic(AlterTopic("orders", partitions=3), 20_000))

    cluster.do(node, tell_and_add())
    group = cluster.image(node).topics["orders"].partitions[2].group
    assert cluster.group(cluster.leader(group), group).machine.next_offset == 1
