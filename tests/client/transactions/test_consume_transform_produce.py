"""Tests consume-transform-produce, in which consumed offsets and produced records are committed atomically."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress

import pytest

from raftmq import errors
from raftmq.client import Client
from raftmq.client.consuming.commits import CommitMode
from raftmq.client.queues.message import QueueMessage
from raftmq.common import rpc_methods
from tests.client.fake_group import KEY, PartitionListener, consumer
from tests.clock import LoopClock
from tests.support.client.cluster import Cluster, Fault
from tests.support.client.consumer import fill, take
from tests.support.client.leases import until
from tests.support.client.transacting import Queue, TransactionalCoordinator

pytestmark = pytest.mark.extended

BILLING = "billing"


@pytest.fixture
def ledger(cluster: Cluster) -> TransactionalCoordinator:
    return TransactionalCoordinator(cluster)


@pytest.mark.usefixtures("records")
class TestConsumer:
    @pytest.mark.parametrize("commit", ["after", "manual"])
    async def test_transaction_processes_each_record_once_despite_aborts(
        self, cluster: Cluster, client: Client, ledger: TransactionalCoordinator, commit: CommitMode
    ) -> None:
        """The loop continues after an error, and the consumer redelivers the records of the aborted transaction."""
        (bills,) = cluster.create("bills")
        failures = [3, 4, 4]
        async with consumer(ledger, PartitionListener(), commit=commit) as orders:
            async for order in orders:
                try:
                    async with client.transaction(BILLING, orders) as transaction:
                        await transaction.send("bills", order.value)
                        if order.offset in failures:
                            failures.remove(order.offset)
                            raise ZeroDivisionError
                except ZeroDivisionError:
                    continue
                if order.offset == 5:
                    break
        assert bills.values() == [b"%d" % number for number in range(6)]
        assert not failures

    async def test_records_consumed_inside_a_transaction_are_not_auto_committed(
        self, cluster: Cluster, client: Client, ledger: TransactionalCoordinator, clock: LoopClock
    ) -> None:
        """The consumer does not commit them automatically, although they have been processed by then."""
        (bills,) = cluster.create("bills")
        async with consumer(ledger, PartitionListener(), commit="after") as orders:
            for is_good in (False, True):
                with nullcontext() if is_good else pytest.raises(ZeroDivisionError):
                    async with client.transaction(BILLING, orders) as transaction:
                        for _ in range(10):
                            await transaction.send("bills", (await anext(orders)).value)
                            clock.advance(0.002)  # it commits each millisecond
                            await asyncio.sleep(0)
                        assert ledger.committed == 0
                        assert is_good or 1 / 0
            assert (await anext(orders)).offset == 10
        assert bills.values() == [b"%d" % number for number in range(10)]

    async def test_record_is_not_redelivered_if_its_transaction_committed_but_the_caller_was_cancelled(
        self, cluster: Cluster, client: Client, ledger: TransactionalCoordinator
    ) -> None:
        cluster.create("bills")
        gate = asyncio.Event()
        async with consumer(ledger, PartitionListener()) as orders:

            async def work() -> None:
                async with client.transaction(BILLING, orders) as transaction:
                    await transaction.send("bills", (await anext(orders)).value)

            cluster.script("EndTransaction", Fault(answer_gate=gate))
            task = asyncio.create_task(work())
            await cluster.called("EndTransaction", 1)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert (await anext(orders)).offset == 1

    async def test_transaction_aborts_if_a_consumed_partition_is_lost(
        self, cluster: Cluster, client: Client, ledger: TransactionalCoordinator
    ) -> None:
        """Another member may have its records."""
        (bills,) = cluster.create("bills")
        listener = PartitionListener()
        async with consumer(ledger, listener) as orders:

            async def work() -> None:
                async with client.transaction(BILLING, orders) as transaction:
                    await transaction.send("bills", (await anext(orders)).value)
                    ledger.expel_all()
                    orders._membership.on_member_rejected(orders.member_id)
                    await listener.is_lost.wait()

            with pytest.raises(errors.StaleMember, match="orders/0"):
                await work()
            async with client.transaction(BILLING, orders) as transaction:
                await transaction.send("bills", (await anext(orders)).value)
        assert bills.values() == [b"0"]

    async def test_transaction_aborts_if_a_partition_is_lost_during_offset_commit(
        self, cluster: Cluster, client: Client, ledger: TransactionalCoordinator
    ) -> None:
        """The transaction may have been restarted before these records, which would then be billed twice."""
        (bills,) = cluster.create("bills")
        ledger.before_commit = lambda: orders._on_partitions_lost()
        async with consumer(ledger, PartitionListener()) as orders:

            async def work() -> None:
                async with client.transaction(BILLING, orders) as transaction:
                    await transaction.send("bills", (await anext(orders)).value)

            with pytest.raises(errors.StaleMember, match="orders/0"):
                await work()
        assert bills.values() == []

    async def test_transaction_aborts_if_its_offsets_are_rejected(
        self, cluster: Cluster, client: Client, ledger: TransactionalCoordinator
    ) -> None:
        (bills,) = cluster.create("bills")
        ledger.rejection = errors.StaleMember("others read it")
        async with consumer(ledger, PartitionListener()) as orders:
            with pytest.raises(errors.StaleMember, match="others"):
                async with client.transaction(BILLING, orders) as transaction:
                    await transaction.send("bills", (await anext(orders)).value)
            ledger.rejection = None
            assert (await anext(orders)).offset == 0
        assert bills.values() == []

    async def test_consumer_in_a_transaction_rejects_direct_commits_and_a_second_transaction(
        self, cluster: Cluster, client: Client, ledger: TransactionalCoordinator
    ) -> None:
        cluster.create("bills")
        async with (
            consumer(ledger, PartitionListener()) as orders,
            consumer(TransactionalCoordinator(cluster), PartitionListener(), commit="before") as eager,
        ):
            await anext(orders)
            with pytest.raises(errors.InvalidArgument, match="before"):
                async with client.transaction(BILLING, eager):
                    raise AssertionError("it is not entered")
            async with client.transaction(BILLING, orders):
                with pytest.raises(errors.PreconditionFailed, match="an open transaction"):
                    await orders.commit()
                with pytest.raises(errors.PreconditionFailed, match="another open transaction"):
                    async with client.transaction("other", orders):
                        raise AssertionError("it is not entered")
            await orders.commit({KEY: 1})


async def test_transaction_acks_queue_messages_at_commit(cluster: Cluster, client: Client) -> None:
    (bills,) = cluster.create("bills")
    queue = Queue(5)
    async with queue.worker() as worker, client.transaction(BILLING) as transaction:
        for _ in range(5):
            message = await anext(worker)
            async with message:  # its end leaves the message to the transaction
                await transaction.ack(message)
                await transaction.send("bills", b"%d" % message.offset)
        assert queue.reserved == []
    assert queue.reserved == [b"%d" % number for number in range(5)]
    assert (queue.acked, queue.retried, queue.given_back) == ([], [], [])
    assert len(bills.values()) == 5
    assert queue.reserved_for == [end.transaction for end in cluster.requests(rpc_methods.END_TRANSACTION)]


async def test_message_acked_in_an_aborted_transaction_is_retried(cluster: Cluster, client: Client) -> None:
    """The message's block or the worker reports the failure, and nothing is acknowledged."""
    cluster.create("bills")
    queue = Queue(2)
    done = asyncio.Event()

    async def bill(message: QueueMessage) -> None:
        if message.offset:
            done.set()
        async with client.transaction(BILLING) as transaction:
            await transaction.ack(message)
            await transaction.send("bills", b"a")
            assert message.offset, "no bill for this one"

    async with queue.worker() as worker:
        await worker.run(bill, stop=done)
    assert (queue.reserved, queue.acked) == ([b"1"], [])
    assert queue.retried == [
        "AssertionError: no bill for this one\nassert 0\n +  where 0 = <QueueMessage orders/0@0 attempt 1>.offset"
    ]


async def test_queue_message_is_retried_if_its_transaction_aborts_and_the_error_is_caught(
    cluster: Cluster, client: Client
) -> None:
    cluster.create("bills")
    queue = Queue(1)
    async with queue.worker() as worker, await anext(worker) as message:
        try:
            async with client.transaction(BILLING) as transaction:
                await transaction.ack(message)
                raise ZeroDivisionError
        except ZeroDivisionError:
            pass
    assert (queue.reserved, queue.acked) == ([], [])
    assert queue.retried == ["PreconditionFailed: the transaction was aborted: ZeroDivisionError: "]


async def test_transaction_aborts_if_a_message_lease_has_expired(cluster: Cluster, client: Client) -> None:
    (bills,) = cluster.create("bills")
    queue = Queue(2)
    queue.expired = {b"1"}
    async with queue.worker() as worker:

        async def work() -> None:
            async with client.transaction(BILLING) as transaction:
                for _ in range(2):
                    message = await anext(worker)
                    await transaction.ack(message)
                    await transaction.send("bills", b"a")

        with pytest.raises(errors.LeaseExpired):
            await work()
    assert bills.values() == []


async def test_first_transaction_takes_back_the_automatic_commits_of_the_records_that_it_covers(
    cluster: Cluster, client: Client
) -> None:
    fill(cluster.create("orders")[0], 1, size=5)
    async with client.consumer("orders", group="billing", commit_interval_ms=1) as orders:
        await take(orders, 4)
        while (await client.groups.committed("billing"))["orders", 0].offset < 3:
            pass
        with suppress(ZeroDivisionError):
            async with client.transaction("billing", orders):
                assert (await client.groups.committed("billing"))["orders", 0].offset == 0
                raise ZeroDivisionError
        assert await take(orders, 4) == [b"0", b"1", b"2", b"3"]
    assert (await client.groups.committed("billing"))["orders", 0].offset == 0


async def test_first_transaction_is_refused_if_a_committed_partition_has_gone_to_another_member(
    cluster: Cluster, client: Client
) -> None:
    for partition in cluster.create("orders", partitions=2):
        fill(partition, 1, size=2)
    async with client.consumer("orders", group="billing") as orders:
        await take(orders, 4)
        waiting = asyncio.create_task(anext(orders))
        async with client.consumer("orders", group="billing") as other:
            await until(lambda: other.assignment)
            waiting.cancel()
            with pytest.raises(errors.PreconditionFailed, match='commit="manual"'):
                async with client.transaction("billing", orders):
                    pass


async def test_consumer_rewinds_if_its_transaction_cannot_begin(cluster: Cluster, client: Client) -> None:
    fill(cluster.create("orders")[0], 1)
    cluster.script("BeginTransaction", Fault(refuse=errors.InvalidArgument("as planned")))
    async with client.consumer("orders", group="billing", commit="manual") as orders:
        await take(orders, 2)
        with pytest.raises(errors.InvalidArgument):
            async with client.transaction("billing", orders):
                pass
        assert await take(orders, 1) == [b"0"]
