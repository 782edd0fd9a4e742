"""Streams, on a simulated cluster. All sleeps are in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
from unittest.mock import Mock

import pytest
from pamqp.commands import Basic, Queue

from raftmq.common.rpc_methods import LIST_TOPIC_ACTIVITY
from raftmq.errors import PreconditionFailed
from raftmq.protocols.amqp.records.record_mapping import envelope_of
from raftmq.protocols.amqp.streams import stream_delivery
from raftmq.settings import QueueSettings
from raftmq.testing.sim.world.process import WALL_START_MS
from raftmq.v1.monitoring_pb2 import ListTopicActivityRequest
from tests.protocols.amqp.client import Client, Message, rejection, until
from tests.support.protocols.simulated import NODES, FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

STREAM = {"x_queue_type": "stream"}
QUIET_S = 5
YEAR_MS = 365 * 86_400_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as cluster:
        yield cluster


def bodies(count: int, first: int = 0) -> list[bytes]:
    return [b"%d" % number for number in range(first, first + count)]


def offset_of(message: Message) -> int:
    return message.properties.headers["x-stream-offset"]


async def arrived(amqp: Client) -> list[Message]:
    """Return what is delivered until nothing more can be on its way."""
    await asyncio.sleep(QUIET_S)
    await amqp.call(Basic.Qos(prefetch_count=0))
    found = [one for one in amqp.unasked if isinstance(one, Message)]
    amqp.unasked.clear()
    return found


async def read(amqp: Client, stream: str, start: Any = "first", **more: Any) -> list[Message]:
    tag = await amqp.consume(stream, 1_000, arguments={"x-stream-offset": start, **more})
    found = await arrived(amqp)
    await amqp.call(Basic.Cancel(tag))
    return found


async def read_bodies(amqp: Client, stream: str, start: Any = "first", **more: Any) -> list[bytes]:
    return [message.body for message in await read(amqp, stream, start, **more)]


def test_stream_consumer_starts_at_its_x_stream_offset(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as writer, cluster.amqp(2) as reader, cluster.grpc() as client:
            await writer.declare("log", **STREAM)
            assert await read(reader, "log", "last") == []
            await writer.publish("log", *bodies(3))
            await asyncio.sleep(60)
            between = datetime.fromtimestamp(WALL_START_MS // 1000 + cluster.sim.agenda.now // 10**6 - 30, UTC)
            await writer.publish("log", *bodies(2, 3), headers={"x-stream-offset": 99})
            for start, first in (("50s", 3), ("first", 0), (2, 2), (-1, 0), ("last", 4), (between, 3), ("9Y", 0)):
                found = await read(reader, "log", start)
                assert [(offset_of(one), one.body) for one in found] == [*enumerate(bodies(5))][first:], start
            await reader.consume("log", 10, consumer_tag="next")
            await reader.consume("log", 10, consumer_tag="ahead", arguments={"x-stream-offset": 6})
            await writer.publish("log", *bodies(2, 5))
            found = sorted((one.method.consumer_tag, one.body) for one in await arrived(reader))
            assert found == [("ahead", b"6"), ("next", b"5"), ("next", b"6")]
            declared = await writer.declare("log", **STREAM)
            assert (declared.message_count, declared.consumer_count) == (7, 2)
            assert [group for group in await client.queues.list_groups() if group.topic == "log"] == []

    cluster.run(scenario(), 300)


@pytest.mark.parametrize("pause_s", [0, 2 * stream_delivery.KEEP_S])
def test_ack_nack_and_reject_on_a_stream_only_return_credit(cluster: FrontEndCluster, pause_s: float) -> None:
    name = f"credit-{pause_s}"

    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await amqp.declare(name, **STREAM)
            await amqp.publish(name, *bodies(8))
            await amqp.consume(name, 2, arguments={"x-stream-offset": "first"})
            found = [await amqp.delivery(), await amqp.delivery()]
            for settle in (Basic.Ack(1), Basic.Reject(2, requeue=True), Basic.Nack(3, requeue=False)):
                await asyncio.sleep(pause_s)
                amqp.send(settle)
                found.append(await amqp.delivery())
            assert await arrived(amqp) == []
            assert [(one.body, one.method.redelivered) for one in found] == [(body, False) for body in bodies(5)]
            assert await read_bodies(amqp, name) == bodies(8)
        assert {core.dispatcher.budget.used_bytes for core in cluster.sim.node_cores} == {0}

    cluster.run(scenario())


def test_stream_filter_selects_messages_by_their_filter_value(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await amqp.declare("regions", **STREAM)
            for region in ("eu", "us", "asia"):
                await amqp.publish("regions", region.encode(), headers={"x-stream-filter-value": region})
            await amqp.publish("regions", b"none")
            assert await read_bodies(amqp, "regions", **{"x-stream-filter": "us"}) == [b"us"]
            several = {"x-stream-filter": ["eu", "asia"], "x-stream-match-unfiltered": True}
            assert await read_bodies(amqp, "regions", **several) == [b"eu", b"asia", b"none"]

    cluster.run(scenario())


def test_stream_filter_does_not_convert_skipped_records(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_delivery, "envelope_of", convert := Mock(wraps=envelope_of))

    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await amqp.declare("sparse", **STREAM)
            await amqp.publish("sparse", *bodies(20), headers={"x-stream-filter-value": "eu", "number": 1})
            await amqp.publish("sparse", *bodies(20))
            await amqp.publish("sparse", b"us", headers={"x-stream-filter-value": "us"})
            assert (await read_bodies(amqp, "sparse", **{"x-stream-filter": "us"}), convert.call_count) == ([b"us"], 1)

    cluster.run(scenario())


def test_stream_consumers_at_one_offset_apply_their_own_filters(cluster: FrontEndCluster) -> None:
    crowded = {f"h{number}": "" for number in range(230)}
    values: list[tuple[bytes, dict[str, Any]]] = [
        (b"us", {"x-stream-filter-value": "us"}),
        (b"us, crowded", {**crowded, "x-stream-filter-value": "us"}),
        (b"eu", {"x-stream-filter-value": "eu"}),
        (b"number", {"x-stream-filter-value": 7}),
        (b"none", {}),
    ]
    wanted: list[tuple[dict[str, Any], list[bytes]]] = [
        ({"x-stream-filter": "eu"}, [b"eu"]),
        ({"x-stream-filter": "7"}, []),
        ({"x-stream-filter": "us", "x-stream-match-unfiltered": True}, [b"us", b"us, crowded", b"number", b"none"]),
        ({}, [body for body, _ in values]),
    ]

    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.amqp(1) as slow:
            await amqp.declare("mixed", **STREAM)
            for body, headers in values:
                await amqp.publish("mixed", body, headers=headers)
            for arguments, expected in wanted:
                # Without credit for its second message, this consumer keeps the fetch that the next could share.
                tag = await slow.consume("mixed", 1, arguments={"x-stream-offset": 0, "x-stream-filter": "us"})
                await slow.delivery()
                assert await read_bodies(amqp, "mixed", 0, **arguments) == expected
                await slow.call(Basic.Cancel(tag))

    cluster.run(scenario())


def test_unsupported_stream_arguments_and_operations_are_rejected(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await amqp.declare("strict", x_max_age="7D", **STREAM)
            await amqp.declare("plain")
            await amqp.publish("plain", b"kept")
            for make, text in (
                (lambda: amqp.declare("bad", x_message_ttl=5, **STREAM), "x-message-ttl"),
                (lambda: amqp.declare("bad", x_max_age="7 days", **STREAM), "x-max-age"),
                (lambda: amqp.declare("bad", auto_delete=True, **STREAM), "must be durable"),
                (lambda: amqp.declare("", **STREAM), "must have a name"),
                (lambda: amqp.declare("strict", **STREAM), "inequivalent arg 'x-max-age'"),
                (lambda: amqp.declare("strict"), "inequivalent arg 'x-queue-type'"),
                (lambda: amqp.declare("plain", **STREAM), "inequivalent arg 'x-queue-type'"),
                (lambda: amqp.consume("strict"), "prefetch count is not set"),
                (lambda: amqp.consume("strict", 1, arguments={"x-stream-offset": "oldest"}), "x-stream-offset"),
                (lambda: amqp.consume("strict", 1, arguments={"x-stream-offset": 1.5}), "x-stream-offset"),
                (lambda: amqp.consume("strict", 1, arguments={"x-stream-filter": [{}]}), "x-stream-filter"),
                (lambda: amqp.consume("strict", 1, arguments={"x-priority": 1}), "x-priority"),
                (lambda: amqp.consume("plain", 1, arguments={"x-stream-offset": 0}), "not declared as a stream"),
            ):
                closed = await rejection(make())
                assert (closed.code, text in closed.text) == (406, True), closed
            assert await amqp.drain("plain") == [b"kept"]
            with pytest.raises(PreconditionFailed):
                await client.admin.alter_topic("strict", partitions=2)
        for method in (Basic.Get(queue="strict"), Queue.Purge(queue="strict"), Basic.Consume(0, "strict", no_ack=True)):
            async with cluster.amqp(2) as amqp:
                await amqp.call(Basic.Qos(prefetch_count=1))
                assert (await rejection(amqp.call(method))).code == 540

    cluster.run(scenario())


def test_amqp_stream_holds_records_from_all_protocols_and_keeps_them_after_they_are_consumed(
    cluster: FrontEndCluster,
) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client, cluster.sqs(3) as sqs:
            await amqp.declare("shared", **STREAM)
            await amqp.publish("shared", b"amqp")
            async with client.producer("shared") as producer:
                await producer.send(b"grpc")
            leader = (await client.admin.describe_topic("shared")).partitions[0].leader
            async with cluster.kafka(leader) as kafka:
                assert await kafka.produce("shared", b"kafka") == 0
            await sqs.create("shared")
            for message in await sqs.receive("shared", wait=5):
                await sqs.delete("shared", message)
            await asyncio.sleep(60)
            await sqs.ask("DeleteQueue", "shared")
            async with client.consumer("shared", start="earliest", until="high_watermark") as consumer:
                assert [record.value async for record in consumer] == [b"amqp", b"grpc", b"kafka"]
            assert await read_bodies(amqp, "shared") == [b"amqp", b"grpc", b"kafka"]

    cluster.run(scenario(), 300)


def test_deleting_a_stream_cancels_its_consumers_and_resets_its_offsets(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as owner, cluster.amqp(2) as reader:
            await owner.declare("brief", **STREAM)
            await owner.publish("brief", *bodies(2))
            await reader.consume("brief", 1, consumer_tag="reader", arguments={"x-stream-offset": "first"})
            held = await reader.delivery()
            assert (await owner.call(Queue.Delete(queue="brief"))).message_count == 2
            assert (await reader.expect(Basic.Cancel)).consumer_tag == "reader"
            reader.send(Basic.Ack(held.tag))
            await owner.declare("brief", **STREAM)
            await owner.publish("brief", b"new")
            assert [(offset_of(one), one.body) for one in await read(reader, "brief")] == [(0, b"new")]

    cluster.run(scenario())


def test_existing_topic_declared_as_an_amqp_stream_keeps_its_records_when_the_stream_is_deleted(
    cluster: FrontEndCluster,
) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await client.policies.set("tiny", "^events$", {"max-length-bytes": 1}, apply_to="streams")
            await client.admin.create_topic("events", partitions=1, retention_ms=YEAR_MS)
            await client.admin.create_topic("wide", partitions=2)
            acked = {"workers": QueueSettings(retention="delete_on_ack")}
            await client.admin.create_topic("jobs", partitions=1, queue_groups=acked)
            await amqp.publish("events", *bodies(3))
            for name, more in (("wide", {}), ("jobs", {}), ("events", {"x_max_age": "1s"})):
                assert (await rejection(amqp.declare(name, **more, **STREAM))).code == 406
            for more in ({}, {"x_max_age": "1Y"}):
                await amqp.declare("events", **more, **STREAM)
                await asyncio.sleep(60)
                assert await read_bodies(amqp, "events") == bodies(3)
                await amqp.call(Queue.Delete(queue="events"))
                assert (await rejection(amqp.count("events"))).code == 404
            assert (await client.admin.describe_topic("events")).retention_ms == YEAR_MS

    cluster.run(scenario(), 300)


def test_deleting_an_amqp_stream_keeps_its_messages_only_for_a_queue_group_on_its_topic(
    cluster: FrontEndCluster,
) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await amqp.declare("worked", x_max_age="1h", **STREAM)
            await client.queues.set_group("worked", "billing", QueueSettings())
            await amqp.publish("worked", b"due")
            await amqp.call(Queue.Delete(queue="worked"))
            assert (await client.queues.describe_group("worked", "billing"))[1][0].backlog == 1
            await amqp.declare("worked", x_max_age="1h", **STREAM)
            assert await read_bodies(amqp, "worked") == []
            assert (await client.queues.describe_group("worked", "billing"))[1][0].backlog == 1

    cluster.run(scenario())


def test_stream_retention_follows_its_arguments_unless_a_policy_overrides(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.amqp(2) as slow, cluster.grpc() as client:
            await client.policies.set("long", "^aged-long", {"max-age": "1D"})
            await client.policies.set("of queues", "^aged-", {"max-length": 1}, priority=9)
            names = ("aged-short", "aged-long", "aged-later")
            for name, more in zip(names, ({"x_max_age": "20s"}, {"x_max_age": "20s"}, {}), strict=True):
                await amqp.declare(name, **more, **STREAM)
                await amqp.publish(name, *bodies(3))
            await slow.consume("aged-short", 1, arguments={"x-stream-offset": "first"})
            held = await slow.delivery()
            await client.policies.set("later", "^aged-later", {"max-age": "20s"}, apply_to="streams")
            await asyncio.sleep(100)
            assert [await amqp.count(name) for name in names] == [0, 3, 0]
            await amqp.publish("aged-short", b"fresh")
            slow.send(Basic.Ack(held.tag))
            assert offset_of(await slow.delivery()) == 3
            await amqp.declare("sized", x_max_length_bytes=5_000, **STREAM)
            assert (await client.admin.describe_topic("sized")).retention_bytes == 5_000

    cluster.run(scenario(), 300)


def test_stream_consumers_see_only_committed_transactions(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await amqp.declare("ledger", **STREAM)
            async with client.transaction("bookkeeper") as transaction:
                await transaction.send("ledger", b"committed")
            with suppress(LookupError):
                async with client.transaction("bookkeeper") as transaction:
                    for body in bodies(9):
                        await transaction.send("ledger", body)
                    assert await read_bodies(amqp, "ledger") == [b"committed"]
                    raise LookupError
            await asyncio.sleep(QUIET_S)
            assert await amqp.count("ledger") == 12  # with two transaction markers
            assert await read_bodies(amqp, "ledger") == await read_bodies(amqp, "ledger", "last") == [b"committed"]

    cluster.run(scenario())


def test_a_compacted_stream_delivers_the_latest_record_of_each_key(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await client.admin.create_topic("prices", partitions=1, cleanup_policy="compact", max_compaction_lag_ms=200)
            await amqp.declare("prices", **STREAM)
            for body, key in zip(bodies(4), "abab", strict=True):
                await amqp.publish("prices", body, headers={"raftmq-key": key})

            async def is_compacted() -> bool:
                return [offset_of(one) for one in await read(amqp, "prices", 1)] == [2, 3]

            await until(is_compacted)

    cluster.run(scenario(), 300)


def test_streams_stay_in_their_virtual_host(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.grpc() as client:
            await client.admin.create_virtual_host("live")
            await client.admin.alter_virtual_host("live", default_queue_type="quorum")
            async with cluster.amqp(1, "live") as live, cluster.amqp(2) as default:
                for amqp, body in ((live, b"live"), (default, b"default")):
                    await amqp.declare("audit@eu", **STREAM)
                    await amqp.bind("audit@eu", "amq.fanout")
                    await amqp.publish("key", body, body, exchange="amq.fanout")
                assert await read_bodies(live, "audit@eu") == [b"live"] * 2
                assert await read_bodies(default, "audit@eu") == [b"default"] * 2

    cluster.run(scenario(), 600)


@pytest.mark.quick
def test_stream_consumer_survives_leader_failure_without_gaps_or_duplicates() -> None:
    async def declare() -> int:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await amqp.declare("orders", **STREAM)
            return (await client.admin.describe_topic("orders")).partitions[0].leader

    async def scenario() -> None:
        one, other = (node for node in NODES if node != leader)
        async with cluster.amqp(one) as writer, cluster.amqp(other) as reader:
            await reader.consume("orders", 100)
            await writer.publish("orders", *bodies(5))
            cluster.sim.agenda.after(0, cluster.sim.nodes[leader].kill)
            await writer.publish("orders", *bodies(5, 5))
            assert [(await reader.delivery()).body for _ in range(10)] == bodies(10)
            assert await arrived(reader) == []
            await reader.declare("during", **STREAM)
            await writer.publish("during", b"down")
            assert await read_bodies(reader, "during", "last") == [b"down"]

    with front_end_cluster() as cluster:
        leader = cluster.run(declare())
        cluster.run(scenario())


def test_a_slow_consumer_shows_as_the_lag_of_its_stream(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as writer, cluster.amqp(2) as reader, cluster.grpc() as client:

            async def activity() -> Any:
                request = ListTopicActivityRequest(topics=["behind"], only_streams=True)
                return (await client.monitoring._read(LIST_TOPIC_ACTIVITY, request, 10_000)).topics[0]

            await writer.declare("behind", **STREAM)
            await writer.publish("behind", *bodies(10))
            tag = await reader.consume("behind", 3, arguments={"x-stream-offset": "first"})
            await asyncio.sleep(60)
            await writer.publish("behind", *bodies(5))
            await asyncio.sleep(1)
            row = await activity()
            assert (row.is_stream, row.lag, row.lag_time.ToSeconds() // 10) == (True, 12, 6)
            await reader.call(Basic.Cancel(tag))
            assert not (await activity()).lag

    cluster.run(scenario())


def test_consumers_at_the_end_of_an_idle_stream_outlast_their_shared_fetch(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reader that joined the empty fetch again would never yield, and so hang its node."""
    share_chunk_at = stream_delivery.Stream.share_chunk_at
    joins = []

    def counted(stream, offset, subscription):
        joins.append(offset)
        assert len(joins) < 100, "a reader is in a busy loop"
        return share_chunk_at(stream, offset, subscription)

    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await amqp.declare("idle", **STREAM)
            tags = {await amqp.consume("idle", 10) for _ in range(2)}
            await asyncio.sleep(2.5 * stream_delivery.WAIT_MS / 1000)
            await amqp.publish("idle", b"at last")
            assert {(await amqp.delivery()).method.consumer_tag for _ in tags} == tags

    monkeypatch.setattr(stream_delivery.Stream, "share_chunk_at", counted)
    with front_end_cluster() as cluster:
        cluster.run(scenario())
