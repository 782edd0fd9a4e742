"""Tests the blocking client, which has the guarantees of the async client, and `post`, which sends without waiting."""

from __future__ import annotations

import asyncio
import inspect
import sys
import threading

import pytest

import raftmq
from raftmq import errors
from raftmq.client import NewRecord, blocking
from raftmq.client.blocking import BlockingClient
from raftmq.client.blocking import admin as admin_wrappers
from raftmq.errors import Outcome, RaftmqError
from tests.support.client.blocking import program
from tests.support.client.cluster import Cluster, Fault
from tests.support.client.consumer import fill

pytestmark = pytest.mark.extended

End = raftmq.RecordReceipt | RaftmqError


async def test_blocking_client_produces_and_consumes_records(cluster: Cluster) -> None:
    def work(client: BlockingClient) -> None:
        client.run(client.admin.create_topic("t", partitions=1))
        with client.producer("t", compression="lz4") as producer:
            receipt = producer.send(b"a", key=b"k")
            batch = producer.send_batch([raftmq.NewRecord(b"b"), raftmq.NewRecord(b"c")], partition=0)
        assert (receipt.offset, batch.base_offset) == (0, 1)
        assert client.list_offsets("t")[0].high_watermark == 3
        with client.consumer("t", start="earliest", until="high_watermark") as consumer:
            positions = []
            values = []
            for record in consumer:
                values.append(record.value)
                positions.append(consumer.position(0))
        assert (values, positions) == ([b"a", b"b", b"c"], [1, 2, 3])
        with client.consumer("t", start="earliest", until="high_watermark") as consumer:
            assert [record.value for batch in consumer.batches() for record in batch.records] == values
        with client.consumer("t", start=0) as consumer:
            assert next(consumer).value == b"a"
            assert (consumer.position(0), consumer.partitions, consumer.trimmed(0)) == (1, (0,), 0)

    await program(cluster, work)
    assert not [thread for thread in threading.enumerate() if thread.name == "raftmq-client"]


async def test_blocking_client_raises_errors_in_the_calling_thread(cluster: Cluster) -> None:
    cluster.create("t")

    def work(client: BlockingClient) -> None:
        with pytest.raises(errors.UnknownTopic):
            client.run(client.admin.describe_topic("nothing"))
        with pytest.raises(errors.InvalidArgument):
            client.producer("t", max_in_flight=0)
        with pytest.raises(errors.UnknownTopic), client.producer("nothing"):
            pass
        with client.producer("t") as producer, pytest.raises(errors.UnknownPartition):
            producer.send(b"v", partition=9)

    await program(cluster, work)


async def test_blocking_consumer_raises_its_error_again_on_each_iteration(cluster: Cluster) -> None:
    """A caller that iterates again after an error must not conclude that it has read everything."""
    (partition,) = cluster.create("t")
    fill(partition, 1)
    partition.trim(3)

    def work(client: BlockingClient) -> None:
        with client.consumer("t", start=1) as consumer:
            for _ in range(2):
                with pytest.raises(errors.OffsetOutOfRange):
                    list(consumer)
                with pytest.raises(errors.OffsetOutOfRange):
                    list(consumer.batches())

    await program(cluster, work)


async def test_failed_blocking_connect_leaves_no_thread_running(cluster: Cluster) -> None:
    def main() -> None:
        with pytest.raises(errors.Unavailable), blocking.connect("127.0.0.1:1", connect_timeout_ms=50):
            pass

    await asyncio.to_thread(main)
    assert not [thread for thread in threading.enumerate() if thread.name == "raftmq-client"]


async def test_blocking_producer_post_returns_at_once_and_calls_the_delivery_callback_for_each_record(
    cluster: Cluster,
) -> None:
    """The node responds only after all records have been posted."""
    (partition,) = cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(gate=gate))
    loop = asyncio.get_running_loop()
    ends: list[End] = []

    def work(client: BlockingClient) -> None:
        with client.producer("t") as producer:
            for number in range(2_000):
                producer.post(b"%d" % number, on_delivery=ends.append)
            producer.post(b"bad", partition=7, on_delivery=ends.append)
            producer.post(object(), on_delivery=ends.append)  # type: ignore[arg-type]
            producer.post(b"told to nobody")
            loop.call_soon_threadsafe(gate.set)
            producer.flush()
            assert len(ends) == 2_002

    await program(cluster, work)
    receipts = [end for end in ends if isinstance(end, raftmq.RecordReceipt)]
    assert [receipt.offset for receipt in receipts] == list(range(2_000))
    assert partition.values() == [*(b"%d" % number for number in range(2_000)), b"told to nobody"]
    refused = [end for end in ends if isinstance(end, RaftmqError)]
    assert [(type(error), error.outcome) for error in refused] == [
        (errors.UnknownPartition, Outcome.NOT_APPLIED),
        (errors.InvalidArgument, Outcome.NOT_APPLIED),
    ]


async def test_blocking_producer_post_raises_overloaded_when_the_send_buffer_is_full(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(gate=gate))
    loop = asyncio.get_running_loop()
    monkeypatch.setattr("raftmq.client.blocking.producer.POSTED_BYTES_MAX", 10_000)
    ends: list[End] = []

    def work(client: BlockingClient) -> None:
        with client.producer("t", buffer_bytes=2_000) as producer:
            taken = 9
            for _ in range(taken):
                producer.post(bytes(1_000), on_delivery=ends.append)
            with pytest.raises(errors.Overloaded) as caught:
                producer.post(bytes(1_000), on_delivery=ends.append)
            assert caught.value.outcome is Outcome.NOT_APPLIED
            loop.call_soon_threadsafe(gate.set)
            producer.flush()
            assert len(ends) == taken
            producer.post(bytes(1_000), on_delivery=ends.append)
        assert len(ends) == taken + 1, "closing delivers what is posted"
        with pytest.raises(RuntimeError, match="the producer is not open: use it inside `with`"):
            producer.post(b"x")

    await program(cluster, work)


async def test_failing_delivery_callback_does_not_stop_the_producer(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    (partition,) = cluster.create("t")
    ends: list[End] = []

    def fail(_end: End) -> None:
        raise ValueError("of the caller's own making")

    def work(client: BlockingClient) -> None:
        with client.producer("t") as producer:
            producer.post(b"a", on_delivery=fail)
            producer.post(b"bad", partition=7, on_delivery=fail)
            producer.post(b"b", on_delivery=ends.append)

    with pytest.raises(errors.UnknownPartition):
        await program(cluster, work)
    assert partition.values() == [b"a", b"b"]
    assert len(ends) == 1
    assert caplog.text.count("a delivery callback failed") == 2


@pytest.mark.parametrize("is_async", [False, True])
async def test_error_that_a_delivery_callback_raises_again_is_not_taken(cluster: Cluster, is_async: bool) -> None:
    fill(cluster.create("orders")[0], 1)
    cluster.create("t")
    cluster.script("Produce", Fault(refuse=errors.CorruptBatch("as scripted")))

    def check(end: End) -> None:
        if isinstance(end, RaftmqError):
            raise end

    async def check_in_task(end: End) -> None:
        check(end)

    def work(client: BlockingClient) -> None:
        with client.consumer("orders", group="billing") as consumer, client.producer("t") as producer:
            producer.post(next(consumer).value, on_delivery=check_in_task if is_async else check)
            for finish in (consumer.commit, producer.flush):
                with pytest.raises(errors.CorruptBatch):
                    finish()
            producer.clear_failures()

    await program(cluster, work)


async def test_blocking_producer_post_raises_on_invalid_records_and_flush_on_delivery_failures(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Errors that are known at once are raised, and later ones by `flush`."""
    (partition,) = cluster.create("t")
    cluster.script("Produce", Fault(refuse=errors.CorruptBatch("of all things")))

    def work(client: BlockingClient) -> None:
        with client.producer("t") as producer:
            with pytest.raises(errors.InvalidArgument, match="can convert, not object"):
                producer.post(object())  # type: ignore[arg-type]
            with pytest.raises(errors.InvalidArgument, match="pairs of a name"):
                producer.post(b"", headers={"name": 7})  # type: ignore[arg-type]
            with pytest.raises(errors.MessageTooLarge):
                producer.post(bytes(2**21))
            with pytest.raises(errors.UnknownPartition):
                producer.post(b"", partition=7)
            producer.post(b"a")
            with pytest.raises(errors.CorruptBatch, match="of all things"):
                producer.flush()
            assert "1 records for t have failed" in caplog.text
            assert [type(error) for error in producer.clear_failures()] == [errors.CorruptBatch]
            producer.post(b"b")

    await program(cluster, work)
    assert partition.values() == [b"b"]


async def test_blocking_producer_awaits_an_async_delivery_callback(cluster: Cluster) -> None:
    cluster.create("t")
    ends: list[End] = []

    async def told(end: End) -> None:
        await asyncio.sleep(0)
        ends.append(end)

    def work(client: BlockingClient) -> None:
        with client.producer("t") as producer:
            producer.post(b"a", on_delivery=told)

    await program(cluster, work)
    assert len(ends) == 1


async def test_sys_exit_in_a_delivery_callback_reaches_the_calling_thread(cluster: Cluster) -> None:
    """The program must not hang when only the client's own thread has ended."""
    (partition,) = cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(gate=gate))
    loop = asyncio.get_running_loop()

    def leave(_end: End) -> None:
        sys.exit(3)

    def post(client: BlockingClient) -> None:
        with client.producer("t") as producer:
            for value in (b"a", b"b", b"c"):
                producer.post(value, on_delivery=leave)
            loop.call_soon_threadsafe(gate.set)

    def work(client: BlockingClient) -> None:
        with pytest.raises(SystemExit) as caught:
            post(client)
        assert caught.value.code == 3

    await program(cluster, work)
    assert partition.values() == [b"a", b"b", b"c"], "the others are delivered all the same"


async def test_blocking_client_and_producer_open_without_a_with_block(cluster: Cluster) -> None:
    (partition,) = cluster.create("t")

    def main() -> None:
        client = raftmq.blocking.connect(cluster.addresses).open()
        producer = client.producer("t").open()
        producer.send(b"a")
        producer.close()
        client.close()

    await asyncio.to_thread(main)
    assert partition.values() == [b"a"]


def test_blocking_connect_rejects_monkey_patched_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """With gevent's patched threads, the client would hang."""
    monkeypatch.setattr("_thread.start_new_thread", lambda *_: None)
    with pytest.raises(RuntimeError, match="gevent or eventlet has patched"):
        raftmq.blocking.connect("127.0.0.1:1")


@pytest.mark.parametrize(
    "part", ["admin", "cluster", "exchanges", "groups", "monitoring", "queues", "transactions", "users"]
)
def test_blocking_admin_classes_have_the_same_public_methods_as_the_async_ones(part: str) -> None:
    inner = type(getattr(raftmq.connect("127.0.0.1:1"), part))
    waiting = getattr(admin_wrappers, f"Blocking{inner.__name__}")
    methods = {name for name in dir(inner) if name[0] != "_" and inspect.iscoroutinefunction(getattr(inner, name))}
    assert {name for name in vars(waiting) if name[0] != "_"} - {"version"} == methods
    for name in methods:
        assert inspect.unwrap(getattr(waiting, name)) is inspect.unwrap(getattr(inner, name)), name


def test_blocking_queue_message_has_the_public_attributes_of_the_async_one() -> None:
    known = {name for name in dir(raftmq.QueueMessage) if name[0] != "_"} - {"delivery", "settled"}
    message = blocking.BlockingMessage
    assert known <= {*message.__annotations__, *vars(message)}


async def test_blocking_client_runs_async_admin_methods_through_its_sync_proxy_or_its_run_method(
    cluster: Cluster,
) -> None:
    def work(client: BlockingClient) -> None:
        assert client.sync.admin.create_topic("t", partitions=1).name == "t"
        assert client.run(client.admin.describe_topic("t")).name == "t"
        assert client.run(asyncio.wait_for(client.admin.describe_topic("t"), 60)).name == "t"
        with pytest.raises(errors.UnknownTopic):
            client.sync.admin.describe_topic("nothing")
        assert "create_topic" in dir(client.sync.admin)

    await program(cluster, work)


async def test_admin_call_on_the_blocking_client_runs_at_once_and_only_once(cluster: Cluster) -> None:
    def work(client: BlockingClient) -> None:
        created = client.admin.create_topic("t", partitions=1)
        assert [topic.name for topic in client.sync.admin.list_topics()] == ["t"]
        assert client.run(created).name == "t"
        with pytest.raises(errors.AlreadyExists):
            client.admin.create_topic("t")

        async def delete() -> object:
            await client.admin.delete_topic((await created).name)
            return await client.admin.list_topics()

        assert client.run(delete()) == client.run(client.admin.list_topics()) == ()

    await program(cluster, work)


async def test_blocking_client_returns_a_group_consumer_if_the_consumer_is_given_a_group_name(cluster: Cluster) -> None:
    def work(client: BlockingClient) -> None:
        member = client.consumer(["t", "u"], group="g", commit="manual")
        assert isinstance(member, blocking.BlockingGroupConsumer)
        assert (member.topics, member.group) == (("t", "u"), "g")
        with pytest.raises(errors.InvalidArgument, match=r"did you mean commit\?"):
            client.consumer("t", group="g", comit="manual")  # type: ignore[call-overload]

    await program(cluster, work)


async def test_blocking_producer_enqueue_returns_a_future_before_the_acknowledgement(cluster: Cluster) -> None:
    cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(gate=gate))
    loop = asyncio.get_running_loop()

    def work(client: BlockingClient) -> None:
        with client.producer("t") as producer:
            receipts = [producer.enqueue(b"x") for _ in range(3)]
            assert not any(receipt.done() or receipt.cancel() for receipt in receipts)
            loop.call_soon_threadsafe(gate.set)
            assert [receipt.result().offset for receipt in receipts] == [0, 1, 2]
            misplaced = producer.enqueue_batch([NewRecord(b"y")], 0, expected_offset=9)
            assert isinstance(misplaced.exception(), errors.UnexpectedOffset)

    await program(cluster, work)
