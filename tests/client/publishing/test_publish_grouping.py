"""Publishes that wait together share calls and log entries, and each keeps its own result. The nodes are simulated."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from raftmq import errors
from raftmq.client import Client, NewRecord, Published
from raftmq.client.publishing import grouping
from raftmq.common import grpc_status, rpc_methods
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.node.broker import shared_appends
from raftmq.sim import Cluster
from raftmq.testing.sim.world.client import SimChannel

pytestmark = pytest.mark.extended

Run = Callable[[Callable[[Client], Awaitable[None]]], None]


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The requests with records that the client has sent."""
    sent: list[Any] = []

    def record(name: str) -> None:
        original = getattr(SimChannel, name)

        def recording(channel: SimChannel, method: Any, request: Any, **options: Any) -> Any:
            if method.produces:
                sent.append(request)
            return original(channel, method, request, **options)

        monkeypatch.setattr(SimChannel, name, recording)

    record("call")
    record("read")
    return sent


@pytest.fixture
def sim(nodes: int) -> Iterator[Cluster]:
    with Cluster(nodes=nodes, seed=1) as cluster:
        yield cluster


@pytest.fixture
def nodes() -> int:
    return 3


@pytest.fixture
def run(sim: Cluster) -> Run:
    """Run a function with a client. The exchange "x" routes "a" and "b" to those topics, and "both" to both."""

    async def with_client(work: Callable[[Client], Awaitable[None]]) -> None:
        async with sim.client() as client:
            await client.exchanges.declare("x", "direct")
            for topic in "ab":
                await client.admin.create_topic(topic, partitions=1)
                await bind(client, topic, topic, "both")
            await work(client)

    return lambda work: sim.run(with_client(work), limit_s=600)


async def bind(client: Client, topic: str, *keys: str) -> None:
    for key in keys:
        await client.exchanges.bind("x", topic=topic, routing_key=key)
    await asyncio.sleep(3)  # virtual time, for the partitions' leaders and the cluster version


async def values(client: Client, topic: str) -> list[bytes | None]:
    async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
        return [record.value async for record in consumer]


def names(calls: list[Any]) -> Counter[str]:
    return Counter(type(request).__name__.removesuffix("Request") for request in calls)


def place(published: Published) -> tuple[int, int | None, int, int, int]:
    [receipt] = published.topics[0].receipts
    return receipt.partition, receipt.base_offset, receipt.count, receipt.log_index, receipt.append_time_ms


def is_duplicate(published: Published) -> bool:
    return published.topics[0].receipts[0].duplicate


def publish_ids(client: Client, ids: str, key: str = "a") -> Awaitable[list[Published]]:
    return asyncio.gather(*(client.publish("x", id_.encode(), routing_key=key, message_id=id_) for id_ in ids))


@pytest.mark.quick
@pytest.mark.parametrize("nodes", [1])
def test_ten_thousand_publishes_from_64_tasks_take_a_call_and_an_entry_per_round(run: Run, calls: list[Any]) -> None:
    async def work(client: Client) -> None:
        async def publish(first: int) -> list[Published]:
            return [await client.publish("x", b"%d" % n, routing_key="both") for n in range(first, 10_000, 64)]

        results = [one for some in await asyncio.gather(*map(publish, range(64))) for one in some]
        rounds = -(-10_000 // 64)
        assert len(calls) == rounds
        for topic in range(2):
            receipts = [published.topics[topic].receipts[0] for published in results]
            assert len({receipt.log_index for receipt in receipts}) == rounds
            assert sorted(receipt.base_offset for receipt in receipts) == list(range(10_000))

    run(work)


def test_lone_publish_is_an_ordinary_call_that_waits_for_no_timer(run: Run, calls: list[Any]) -> None:
    async def work(client: Client) -> None:
        for count in (1, 2):
            publishing = asyncio.create_task(client.publish("x", b"v", routing_key="a"))
            for _ in range(3):
                await asyncio.sleep(0)
            assert names(calls) == {"Publish": count}
            await publishing

    run(work)


@pytest.mark.quick
@pytest.mark.parametrize("prefix", ["", "raftmq:"])
def test_publish_is_deduplicated_alone_and_in_any_group_and_by_a_new_leader(
    run: Run, sim: Cluster, prefix: str
) -> None:
    async def work(client: Client) -> None:
        def publish(ids: str) -> Awaitable[list[Published]]:
            return asyncio.gather(
                *(
                    client.publish_batch("x", [NewRecord(id_.encode())] * 2, routing_key="a", message_id=prefix + id_)
                    for id_ in ids
                )
            )

        first = await publish("p") + await publish("qrs")
        assert [place(one)[1:3] for one in first] == [(0, 2), (2, 2), (4, 2), (6, 2)]
        leader = (await client.admin.describe_topic("a")).partitions[0].leader
        assert leader is not None
        await client.cluster.transfer_leader("a", 0, to_node=leader % 3 + 1)
        second = await publish("tsupv") + await publish("r")
        assert list(map(is_duplicate, second)) == [False, True, False, True, False, True]
        assert [place(second[at]) for at in (1, 3, 5)] == [place(first[at]) for at in (3, 0, 2)]
        assert [place(second[at])[1] for at in (0, 2, 4)] == [8, 10, 12]
        assert all(map(is_duplicate, await publish("vq")))
        assert await values(client, "a") == [bytes([id_]) for id_ in b"ppqqrrssttuuvv"]

    run(work)


def test_group_whose_response_is_lost_is_stored_once(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    read = SimChannel.read

    async def losing(channel: SimChannel, *arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(SimChannel, "read", read)
        async for _ in read(channel, *arguments, **options):
            pass
        raise grpc_status.decode("UNAVAILABLE", "lost", ())
        yield

    async def work(client: Client) -> None:
        monkeypatch.setattr(SimChannel, "read", losing)
        results = await asyncio.gather(*(client.publish("x", b"%d" % n, routing_key="both") for n in range(20)))
        assert all(map(is_duplicate, results))
        assert await values(client, "a") == await values(client, "b") == [b"%d" % n for n in range(20)]

    run(work)


def test_each_bad_request_of_a_group_fails_alone(run: Run, calls: list[Any]) -> None:
    async def work(client: Client) -> None:
        await client.admin.create_topic("keyed", partitions=1, cleanup_policy="compact")
        await bind(client, "keyed", "keyed")
        await publish_ids(client, "p")
        results = await asyncio.gather(
            client.publish("x", b"1", routing_key="a"),
            client.publish("x", b"other", routing_key="a", message_id="p"),
            client.publish("x", b"v", routing_key="nowhere"),
            client.publish("missing", b"v"),
            client.publish("x", b"v", routing_key="b", message_id="too long" * 33, raise_errors=False),
            client.publish("x", b"v", routing_key="keyed"),
            client.publish("x", b"kept", key=b"k", routing_key="keyed"),
            client.send_once("missing", [NewRecord(b"v")], message_id="m"),
            client.send_once("a", [NewRecord(b"v", headers=[("", b"")])], message_id="n"),
            client.send_once("a", [NewRecord(b"2")], message_id="o"),
            *(client.publish("x", b"twice", routing_key="b", message_id="q") for _ in range(2)),
            return_exceptions=True,
        )
        assert [type(result) for result in results] == [
            Published, errors.InvalidArgument, errors.Unroutable, errors.UnknownExchange, errors.InvalidArgument,
            errors.KeyRequired, Published, errors.UnknownTopic, errors.InvalidArgument, tuple, Published, Published,
        ]  # fmt: skip
        assert names(calls) == {"Publish": 1, "PublishMany": 1}
        stored = [await values(client, topic) for topic in ("a", "b", "keyed")]
        assert stored == [[b"p", b"1", b"2"], [b"twice"], [b"kept"]]

    run(work)


def test_full_topic_holds_up_neither_its_group_nor_later_publishes(run: Run) -> None:
    async def work(client: Client) -> None:
        await client.admin.create_topic("full", partitions=1, max_depth_records=1, overflow="block")
        await client.queues.set_group("full", "workers")
        await bind(client, "full", "full")
        await client.publish("x", b"fills it", routing_key="full")
        blocked = asyncio.create_task(client.publish("x", b"waits", routing_key="full"))
        for ids in ("pq", "rs"):
            async with asyncio.timeout(1):  # virtual time
                await publish_ids(client, ids)
        assert not blocked.done()
        with pytest.raises(errors.QueueFull):
            await blocked

    run(work)


def test_topic_without_a_leader_fails_its_publishes_by_their_own_timeouts(run: Run, sim: Cluster) -> None:
    async def work(client: Client) -> None:
        created = await client.admin.create_topic("lone", partitions=1, replication_factor=1)
        await bind(client, "lone", "lone")
        sim.kill(created.partitions[0].replicas[0])
        await asyncio.sleep(10)
        await client.publish("x", b"finds the live nodes", routing_key="a")
        short, long = (
            asyncio.gather(
                *(client.publish("x", b"v", routing_key="lone", timeout_ms=ms) for _ in "12"), return_exceptions=True
            )
            for ms in (2_000, 30_000)
        )
        await publish_ids(client, "pq")
        assert not short.done()
        assert all(isinstance(error, errors.RaftmqError) and error.retriable for error in await short)
        assert not long.done()
        sim.restart(created.partitions[0].replicas[0])
        assert [type(result) for result in await long] == [Published] * 2
        assert await values(client, "lone") == [b"v"] * 2

    run(work)


def test_cancelled_publish_affects_no_other_and_is_not_sent_if_it_was_still_waiting(run: Run, calls: list[Any]) -> None:
    async def work(client: Client) -> None:
        tasks = [asyncio.create_task(client.publish("x", b"%d" % n, routing_key="a")) for n in range(4)]
        await asyncio.sleep(0)
        tasks[0].cancel()
        while not calls:  # noqa: ASYNC110  the call begins within a few passes of the loop
            await asyncio.sleep(0)
        tasks[1].cancel()
        await asyncio.gather(*tasks[2:])
        assert await values(client, "a") == [b"1", b"2", b"3"]

    run(work)


def test_grouped_records_reach_the_partitions_that_they_reach_alone_even_after_the_topic_grows(run: Run) -> None:
    async def work(client: Client) -> None:
        await client.admin.create_topic("wide", partitions=4)
        await bind(client, "wide", "wide")
        batches = [[NewRecord(b"v")]] * 6 + [[NewRecord(b"v", b"%d" % n)] for n in range(6)]
        batches.append([NewRecord(b"v", b"%d" % n) for n in range(6)])

        async def send(number: int) -> set[tuple[int, int | None]]:
            published = await client.publish_batch("x", batches[number], routing_key="wide", message_id=f"m{number}")
            return {(receipt.partition, receipt.base_offset) for receipt in published.topics[0].receipts}

        together = await asyncio.gather(*map(send, range(len(batches))))
        assert [await send(number) for number in range(len(batches))] == together
        await client.admin.alter_topic("wide", partitions=7)
        await asyncio.sleep(3)
        assert await asyncio.gather(*map(send, range(len(batches)))) == together

    run(work)


def test_calls_and_entries_stay_within_their_limits(run: Run, calls: list[Any]) -> None:
    async def work(client: Client) -> None:
        await client.admin.alter_topic("a", max_batch_bytes=100_000)
        await asyncio.sleep(3)
        sizes = [1_000_000] * 2 + [30_000] * 20 + [1] * 300
        await asyncio.gather(*(client.publish("x", bytes(n), routing_key="a" if n < 10**6 else "b") for n in sizes))
        groups = [request for request in calls if isinstance(request, rpc_methods.PUBLISH_MANY.request)]
        assert len(calls) - len(groups) == 2
        assert max(len(group.items) for group in groups) == grouping.REQUESTS_MAX
        assert max(group.ByteSize() for group in groups) < grouping.GROUP_BYTES_MAX + 1_000
        assert len(await values(client, "a")) == 320

    run(work)


def test_concurrent_requests_and_replies_share_calls(run: Run, calls: list[Any]) -> None:
    async def work(client: Client) -> None:
        async with client.requester("b") as requester, client.consumer("a", start="earliest") as consumer:
            asked = asyncio.gather(*(requester.request(b"%d" % n, topic="a") for n in range(20)))
            requests = [await anext(consumer) for _ in range(20)]
            receipts = await asyncio.gather(*(client.reply(request, request.value) for request in requests))
            assert [reply.value for reply in await asked] == [b"%d" % n for n in range(20)]
        assert names(calls) == {"PublishMany": 2}
        assert len({receipt.log_index for receipt in receipts}) == 1

    run(work)


def test_no_entry_is_shared_before_the_cluster_version_allows_it(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(client: Client) -> None:
        assert len({place(published)[3] for published in await publish_ids(client, "pqr")}) == 3

    monkeypatch.setattr(shared_appends, "BATCH_PARTS", CLUSTER_VERSION + 1)
    run(work)


def test_publishes_go_alone_for_a_while_if_a_node_lacks_the_method(
    run: Run, calls: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unimplemented(*_: Any, **__: Any) -> Any:
        raise grpc_status.decode("UNIMPLEMENTED", "Method not found!", ())
        yield

    async def work(client: Client) -> None:
        with monkeypatch.context() as old:
            old.setattr(SimChannel, "read", unimplemented)
            await publish_ids(client, "pqr")
        await publish_ids(client, "st")
        assert names(calls) == {"Publish": 5}
        await asyncio.sleep(grouping.PAUSE_S)
        await publish_ids(client, "uv")
        assert names(calls) == {"Publish": 5, "PublishMany": 1}

    run(work)
