"""Tests transactions in the blocking client, which have the same guarantees as async ones."""

from __future__ import annotations

import asyncio

import pytest

from raftmq import errors
from raftmq.client.blocking import BlockingClient, BlockingGroupConsumer, BlockingMessage
from raftmq.common import rpc_methods
from tests.client.fake_group import PartitionListener, consumer
from tests.support.client.blocking import program
from tests.support.client.cluster import Cluster, Fault
from tests.support.client.transacting import Queue, TransactionalCoordinator

pytestmark = pytest.mark.extended


async def test_blocking_transaction_commits_all_of_its_records_or_none(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The transaction has more records than fit into its buffer."""
    monkeypatch.setattr("raftmq.client.transactions.producer.BUFFER_BYTES", 2_000)
    (bills,), expected = cluster.create("bills"), [b"%d" % number for number in range(1_000)]

    def fail(client: BlockingClient) -> None:
        with client.transaction("billing") as transaction:
            transaction.send("bills", b"not this one", priority=1)
            raise ZeroDivisionError

    def work(client: BlockingClient) -> None:
        with client.transaction("billing") as transaction:
            for value in expected:
                transaction.send("bills", value)
        with pytest.raises(ZeroDivisionError):
            fail(client)
        with client.transaction("billing") as transaction:
            transaction.send("bills", b"last", priority=1)

    await program(cluster, work)
    assert bills.values() == [*expected, b"last"]
    assert cluster.count("BeginTransaction") == 1


async def test_blocking_transaction_raises_errors_and_commits_nothing(cluster: Cluster) -> None:
    (bills,) = cluster.create("bills")

    def send(client: BlockingClient, value: object, **schedule: int) -> None:
        with client.transaction("billing") as transaction:
            transaction.send("bills", b"a")
            transaction.send("bills", value, **schedule)  # type: ignore[arg-type]

    def work(client: BlockingClient) -> None:
        with pytest.raises(errors.InvalidArgument, match="must be bytes, str"):
            send(client, object())
        with pytest.raises(errors.InvalidArgument, match="must be between 0 and 255, not 256"):
            send(client, b"", priority=256)
        with pytest.raises(errors.UnknownTopic), client.transaction("billing") as transaction:
            transaction.send("bils", b"a")
        cluster.script("Produce", Fault(refuse=errors.CorruptBatch("of all things")))
        with pytest.raises(errors.CorruptBatch):
            send(client, b"b")
        with pytest.raises(RuntimeError, match="the transaction is not open: use it inside `with`"):
            client.transaction("billing").send("bills", b"a")
        with pytest.raises(errors.InvalidArgument, match="consumer must be a GroupConsumer, not"):
            client.transaction("billing", client.consumer("bills", start=0))  # type: ignore[arg-type]

    await program(cluster, work)
    assert bills.values() == []


@pytest.mark.usefixtures("records")
async def test_blocking_transaction_processes_each_record_once_despite_aborts(cluster: Cluster) -> None:
    (bills,) = cluster.create("bills")
    failures = [2, 3]

    def bill(client: BlockingClient, orders: BlockingGroupConsumer) -> None:
        for order in orders:
            with client.transaction("billing", orders) as transaction:
                transaction.send("bills", order.value)
                if order.offset in failures:
                    failures.remove(order.offset)
                    raise ZeroDivisionError
            if order.offset == 4:
                return

    def work(client: BlockingClient) -> None:
        async def make() -> BlockingGroupConsumer:
            return BlockingGroupConsumer(
                client._thread, consumer(TransactionalCoordinator(cluster), PartitionListener(), commit="after")
            )

        with client.run(make()) as orders:
            for _ in range(2):
                with pytest.raises(ZeroDivisionError):
                    bill(client, orders)
            bill(client, orders)

    await program(cluster, work)
    assert bills.values() == [b"%d" % number for number in range(5)]


@pytest.mark.usefixtures("records")
async def test_sync_client_transaction_does_not_cover_a_record_that_never_reached_the_application(
    cluster: Cluster,
) -> None:
    """A signal may interrupt the application just as it receives a record."""
    cluster.create("bills")

    def work(client: BlockingClient) -> None:
        async def make() -> BlockingGroupConsumer:
            return BlockingGroupConsumer(
                client._thread, consumer(TransactionalCoordinator(cluster), PartitionListener())
            )

        with client.run(make()) as orders:
            with client.transaction("billing", orders):
                client.run(orders._inner._begin_batch_turn())  # the wait ends, but its caller is interrupted
            assert next(orders).offset == 0

    await program(cluster, work)


async def test_blocking_transaction_acks_queue_messages_at_commit(cluster: Cluster) -> None:
    cluster.create("bills")
    queue = Queue(3)

    def work(client: BlockingClient) -> None:
        async def take() -> BlockingMessage:
            return BlockingMessage(client._thread, await anext(worker))

        worker = client.run(asyncio.to_thread(queue.worker))
        client.run(worker.__aenter__())
        with client.transaction("billing") as transaction:
            for _ in range(3):
                with client.run(take()) as message:
                    transaction.ack(message)
                    transaction.send("bills", b"a")
            assert queue.reserved == []
        client.run(worker.close())

    await program(cluster, work)
    assert (len(queue.reserved), queue.acked) == (3, [])
    assert queue.reserved_for == [end.transaction for end in cluster.requests(rpc_methods.END_TRANSACTION)]


async def test_close_commits_only_a_transaction_that_no_exception_has_interrupted(cluster: Cluster) -> None:
    (bills,) = cluster.create("bills")

    def bill(client: BlockingClient, value: bytes, divisor: int) -> float:
        transaction = client.transaction("billing").open()
        try:
            transaction.send("bills", value)
            return 1 / divisor
        finally:
            transaction.close()

    def work(client: BlockingClient) -> None:
        bill(client, b"finished", 1)
        try:
            bill(client, b"interrupted", 0)
        except ZeroDivisionError:
            bill(client, b"begun while handling an error", 1)

    await program(cluster, work)
    assert bills.values() == [b"finished", b"begun while handling an error"]


async def test_transaction_that_outlives_its_client_does_not_look_committed(cluster: Cluster) -> None:
    def work(client: BlockingClient) -> None:
        with pytest.raises(RuntimeError, match="the client is closed"), client.transaction("billing"):
            client.close()

    await program(cluster, work)
