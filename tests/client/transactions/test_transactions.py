"""Tests that the client's transactions are atomic under faults."""

from __future__ import annotations

import asyncio

import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client
from raftmq.common import rpc_methods
from raftmq.errors import Outcome, RaftmqError
from tests.support.client.cluster import Cluster, Fault
from tests.support.errors import field

pytestmark = pytest.mark.extended


@pytest.mark.quick
async def test_transactional_records_become_visible_at_commit(cluster: Cluster, client: Client) -> None:
    bills = cluster.create("bills", partitions=1)
    mails = cluster.create("mails", partitions=1)
    for number in range(3):
        async with client.transaction("billing") as transaction:
            receipt = await transaction.send("bills", b"%d" % number, key=b"k")
            await transaction.send("mails", b"m%d" % number)
            assert (await receipt).offset == 2 * number  # each commit takes an offset
            assert len(bills[0].values()) == number, "nothing of it counts yet"
        assert bills[0].values() == [b"%d" % past for past in range(number + 1)]
    assert mails[0].values() == [b"m0", b"m1", b"m2"]
    assert (cluster.count("BeginTransaction"), cluster.count("EndTransaction"), cluster.count("InitProducer")) == (
        1,
        3,
        0,
    )


async def test_records_of_a_transaction_share_one_produce_request(cluster: Cluster, client: Client) -> None:
    cluster.create("bills")
    for _ in range(2):
        async with client.transaction("billing") as transaction:
            for number in range(100):
                await transaction.send("bills", b"%d" % number)
    assert (cluster.count("Produce"), cluster.count("EndTransaction")) == (2, 2)


async def test_exception_inside_a_transaction_context_manager_aborts_the_transaction(
    cluster: Cluster, client: Client
) -> None:
    (bills,) = cluster.create("bills")

    async def work() -> None:
        async with client.transaction("billing") as transaction:
            await (await transaction.send("bills", b"a"))
            await transaction.send("bills", b"has not left")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await work()
    assert (bills.values(), list(await client.transactions.list("open"))) == ([], [])
    async with client.transaction("billing") as transaction:
        await transaction.send("bills", b"b")
    assert bills.values() == [b"b"]
    assert cluster.count("BeginTransaction") == 1


async def test_empty_transaction_sends_no_end_request(cluster: Cluster, client: Client) -> None:
    (bills,) = cluster.create("bills")
    async with client.transaction("billing"):
        pass
    with pytest.raises(ZeroDivisionError):
        async with client.transaction("billing"):
            raise ZeroDivisionError
    assert cluster.count("EndTransaction") == 0
    async with client.transaction("billing") as transaction:
        await transaction.send("bills", b"a")
    assert bills.values() == [b"a"]


async def test_cancelling_a_task_inside_a_transaction_context_manager_aborts_the_transaction(
    cluster: Cluster, client: Client
) -> None:
    (bills,) = cluster.create("bills")

    async def work() -> None:
        async with client.transaction("billing") as transaction:
            await transaction.send("bills", b"a")
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await cluster.called("Produce", 1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert (bills.values(), list(await client.transactions.list("open"))) == ([], [])


async def test_next_transaction_succeeds_after_a_cancelled_commit(cluster: Cluster, client: Client) -> None:
    """The client resolves the cancelled commit before it begins the next transaction."""
    (bills,) = cluster.create("bills")
    gate = asyncio.Event()
    cluster.script("EndTransaction", Fault(gate=gate))

    async def work() -> None:
        async with client.transaction("billing") as transaction:
            await transaction.send("bills", b"a")

    task = asyncio.create_task(work())
    await cluster.called("EndTransaction", 1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    async with client.transaction("billing") as transaction:
        await transaction.send("bills", b"b")
    assert bills.values() == [b"b"]


@pytest.mark.parametrize(
    "fault",
    [Fault(lose_answer=True), Fault(refuse=errors.NotReady("the previous transaction is ending", retry_after_ms=1))],
)
@pytest.mark.parametrize("method", ["BeginTransaction", "Produce", "EndTransaction"])
async def test_transaction_requests_are_retried_without_duplicates(
    cluster: Cluster, client: Client, method: str, fault: Fault
) -> None:
    (bills,) = cluster.create("bills")
    cluster.script(method, fault)
    for value in (b"a", b"b"):
        async with client.transaction("billing") as transaction:
            await transaction.send("bills", value)
    assert bills.values() == [b"a", b"b"]


async def test_rejected_record_aborts_the_whole_transaction(cluster: Cluster, client: Client) -> None:
    """This includes records that were already stored, and those that the application sends afterwards."""
    bills = cluster.create("bills")[0]
    mails = cluster.create("mails")[0]
    cluster.script("Produce", None, Fault(refuse=errors.CorruptBatch("of all things")))

    async def work() -> None:
        async with client.transaction("billing") as transaction:
            await (await transaction.send("bills", b"a"))
            await asyncio.wait([await transaction.send("mails", b"b")])
            await transaction.send("bills", b"c")

    with pytest.raises(errors.CorruptBatch) as caught:
        await work()
    assert caught.value.outcome is Outcome.NOT_APPLIED

    async def work() -> None:
        cluster.script("Produce", Fault(refuse=errors.CorruptBatch("of all things")))
        async with client.transaction("billing") as transaction:
            await transaction.send("mails", b"d")

    with pytest.raises(errors.CorruptBatch):
        await work()
    assert (bills.values(), mails.values()) == ([], [])


async def test_client_is_fenced_when_another_takes_its_transactional_id(cluster: Cluster, client: Client) -> None:
    (bills,) = cluster.create("bills")
    async with client.transaction("billing") as transaction:
        await transaction.send("bills", b"a")
    async with raftmq.connect(cluster.addresses) as other:

        async def work() -> None:
            async with client.transaction("billing") as late:
                await late.send("bills", b"late")
                async with other.transaction("billing") as transaction:
                    await transaction.send("bills", b"b")

        with pytest.raises(errors.FencedProducer, match="this client is fenced") as caught:
            await work()
        assert caught.value.outcome is Outcome.NOT_APPLIED
        calls = len(cluster.calls)
        with pytest.raises(errors.FencedProducer, match="this client is fenced"):
            async with client.transaction("billing"):
                raise AssertionError("it is not entered")
        assert len(cluster.calls) == calls
        async with other.transaction("billing") as transaction:
            await transaction.send("bills", b"c")
    assert bills.values() == [b"a", b"b", b"c"]


@pytest.mark.parametrize("is_sent", [True, False])
async def test_timed_out_transaction_raises_transaction_aborted(
    cluster: Cluster, client: Client, is_sent: bool
) -> None:
    """The error comes from the commit, or from a partition that rejects further records. The next transaction is
    unaffected."""
    (bills,) = cluster.create("bills")

    async def work() -> None:
        async with client.transaction("billing", timeout_ms=1_000) as transaction:
            await (await transaction.send("bills", b"a"))
            cluster.pass_time(5)
            if is_sent:
                await transaction.send("bills", b"b")

    with pytest.raises(errors.TransactionAborted) as caught:
        await work()
    assert caught.value.outcome is Outcome.NOT_APPLIED
    async with client.transaction("billing", timeout_ms=1_000) as transaction:
        await transaction.send("bills", b"c")
    assert bills.values() == [b"c"]


async def test_unanswered_transaction_commit_has_an_unknown_outcome(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may have been committed. The next transaction resolves it and proceeds."""
    (bills,) = cluster.create("bills")

    async def work() -> None:
        async with client.transaction("billing", timeout_ms=1_000) as transaction:
            await (await transaction.send("bills", b"a"))
            cluster.script("EndTransaction", *[Fault(lose_answer=True)] * 10_000)
            monkeypatch.setattr("raftmq.client.transactions.manager.WITHIN_MS_MIN", 1)

    with pytest.raises(RaftmqError, match="no node has confirmed whether transaction billing is committed") as caught:
        await work()
    assert caught.value.outcome is Outcome.UNKNOWN
    cluster.forget_script("EndTransaction")
    monkeypatch.undo()
    async with client.transaction("billing", timeout_ms=1_000) as transaction:
        await transaction.send("bills", b"b")
    assert bills.values() == [b"a", b"b"]


async def test_only_one_transaction_is_open_per_transactional_id(cluster: Cluster, client: Client) -> None:
    (bills,) = cluster.create("bills")
    async with client.transaction("billing") as transaction:
        with pytest.raises(errors.PreconditionFailed, match="is already open in this client"):
            async with client.transaction("billing"):
                raise AssertionError("it is not entered")
        async with client.transaction("other") as beside:
            await beside.send("bills", b"b")
        await transaction.send("bills", b"a")
    assert sorted(bills.values()) == [b"a", b"b"]


async def test_send_outside_the_transaction_block_raises(cluster: Cluster, client: Client) -> None:
    (bills,) = cluster.create("bills")
    transaction = client.transaction("billing")
    with pytest.raises(RuntimeError, match="is not open: use it inside `async with`"):
        await transaction.send("bills", b"early")
    async with transaction:
        await transaction.send("bills", b"a")
    with pytest.raises(RuntimeError, match="the transaction has ended: use it inside"):
        await transaction.send("bills", b"late")
    assert bills.values() == [b"a"]


async def test_transaction_uses_its_timeout_and_compression_options_and_rejects_invalid_ones(
    cluster: Cluster, client: Client
) -> None:
    (bills,) = cluster.create("bills")
    for timeout_ms, compression in ((1_000, "none"), (1_000, "lz4"), (2_000, "lz4")):
        async with client.transaction("billing", timeout_ms=timeout_ms, compression=compression) as transaction:  # type: ignore[arg-type]
            await transaction.send("bills", b"a" * 1_000)
    begins = cluster.requests(rpc_methods.BEGIN_TRANSACTION)
    assert [begin.timeout.ToMilliseconds() for begin in begins] == [1_000, 2_000]
    assert [batch.header.codec > 0 for batch in bills.batches] == [False, True, True]
    for wrong, name in (({"id": ""}, "id"), ({"timeout_ms": 1}, "timeout_ms"), ({"consumer": "orders"}, "consumer")):
        with pytest.raises(errors.InvalidArgument) as caught:
            client.transaction(**{"id": "billing", **wrong})  # type: ignore[arg-type]
        assert caught.value.field == name


async def test_transaction_send_raises_at_once_on_a_bad_topic_or_value(cluster: Cluster, client: Client) -> None:
    cluster.create("bills")
    async with client.transaction("billing") as transaction:
        with pytest.raises(errors.UnknownTopic):
            await transaction.send("bils", b"a")
        with pytest.raises(errors.InvalidArgument, match="must be bytes, str"):
            await transaction.send("bills", object())  # type: ignore[arg-type]


async def test_expired_transactional_id_is_initialized_again(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An id expires after a week without a transaction."""
    (bills,) = cluster.create("bills")
    for value in (b"a", b"b"):
        async with client.transaction("billing") as transaction:
            await transaction.send("bills", value)
        cluster.script("EndTransaction", Fault(refuse=errors.UnknownTransaction("expired", field="transaction")))
        monkeypatch.setattr("raftmq.client.transactions.manager.IDLE_S", -1)
    assert bills.values() == [b"a", b"b"]
    assert [begin.producer_id for begin in cluster.requests(rpc_methods.BEGIN_TRANSACTION)] == [0, 0]


async def test_admin_lists_describes_and_aborts_transactions(cluster: Cluster, client: Client) -> None:
    cluster.create("bills", partitions=4)
    cluster.edits["DescribeTransaction"] = lambda response: response.groups.append("nightly")

    async def hang() -> None:
        async with client.transaction("billing") as transaction:
            await (await transaction.send("bills", b"a", partition=3))
            assert [(one.id, one.state) for one in await client.transactions.list("open")] == [("billing", "open")]
            cluster.pass_time(0.5)
            described = await client.transactions.describe("billing")
            open_ms = cluster.results(rpc_methods.DESCRIBE_TRANSACTION)[0][1].transaction.open_for.ToMilliseconds()
            assert described.open_ms == open_ms >= 500
            assert (described.timeout_ms, described.partitions) == (60_000, (("bills", 3),))
            assert described.groups == ("nightly",)
            assert await client.transactions.abort("billing")
            assert not await client.transactions.abort("billing")

    with pytest.raises(errors.TransactionAborted):
        await hang()
    async with client.transaction("billing") as transaction:
        await transaction.send("bills", b"b")
    cluster.pass_time(0.1)
    assert [one.state for one in await client.transactions.list()] == ["committed"]
    with pytest.raises(errors.UnknownTransaction):
        await client.transactions.describe("nothing")
    with pytest.raises(errors.InvalidArgument, match=r"'closed'.* empty, open", check=field("states")):
        await client.transactions.list("closed")  # type: ignore[arg-type]
