"""One queue through several protocols, on simulated nodes. docs/build/protocols.md has the rules."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass

import pytest
from pamqp.commands import Basic, Queue

import raftmq
from raftmq.errors import InvalidArgument, OverflowDropped
from raftmq.settings import QueueSettings
from tests.protocols.amqp.client import Client, Message, rejection, until
from tests.protocols.sqs.speaker import SqsJsonClient, arn, redrive, refused
from tests.support.integration.sqs import bodies, status_of, wait_for_value
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended


@dataclass
class Clients:
    cluster: FrontEndCluster
    amqp: Client
    sqs: SqsJsonClient
    grpc: raftmq.Client

    async def groups(self, topic: str) -> list[str]:
        return sorted(group.group for group in await self.grpc.queues.list_groups(topic))

    async def has_topic(self, name: str) -> bool:
        await asyncio.sleep(1)  # virtual time, for all nodes to learn of a change
        return name in [topic.name for topic in await self.grpc.admin.list_topics()]

    async def drain_sqs(self, queue: str) -> list[str]:
        found = []
        while messages := await self.sqs.receive(queue, wait=1):
            for message in messages:
                await self.sqs.delete(queue, message)
            found += bodies(messages)
        return found


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as started:
        yield started


def simulated(test: Callable[[Clients], Awaitable[None]]) -> Callable[[FrontEndCluster], None]:
    """Run a test with an AMQP client on node 1, an SQS client on node 2 and a gRPC client."""

    def run(cluster: FrontEndCluster) -> None:
        async def connect() -> None:
            async with cluster.amqp(1) as amqp, cluster.sqs(2) as sqs, cluster.grpc() as grpc:
                await test(Clients(cluster, amqp, sqs, grpc))

        cluster.run(connect())

    functools.update_wrapper(run, test, assigned=("__name__", "__doc__"))
    del run.__wrapped__  # type: ignore[attr-defined]  # pytest must see the signature of `run`
    return run


# -- creating and declaring --------------------------------------------------------------------------------------------


@simulated
async def test_topic_cannot_take_the_name_of_a_transient_queue(c: Clients) -> None:
    await c.amqp.declare("transient", lasts=False)
    await c.amqp.publish("transient", b"confirmed")
    async with c.cluster.kafka(3) as kafka:
        await kafka.metadata("transient")
    assert await refused(c.sqs.create("transient")) == "InvalidParameterValue"
    with pytest.raises(InvalidArgument, match="transient AMQP queue"):
        await c.grpc.admin.create_topic("transient")
    assert await c.amqp.drain("transient") == [b"confirmed"]
    await c.amqp.call(Queue.Delete(queue="transient"))
    await c.sqs.create("transient")


@simulated
async def test_amqp_queue_keeps_messages_that_sqs_deletes_from_the_same_topic(c: Clients) -> None:
    await c.sqs.create("declared", MessageRetentionPeriod=600)
    await c.amqp.count("declared")
    assert await c.groups("declared") == ["sqs"], "a passive declaration creates nothing"
    await c.amqp.declare("declared")
    await c.amqp.publish("declared", b"1", b"2")
    assert await c.drain_sqs("declared") == ["1", "2"]
    await asyncio.sleep(15)
    assert await c.amqp.drain("declared") == [b"1", b"2"]
    group, _ = await c.grpc.queues.describe_group("declared", "amqp")
    assert (group.settings.message_ttl_ms, group.settings.retention) == (600_000, "delete_on_ack")


@simulated
async def test_sqs_cannot_share_an_amqp_queue_with_x_expires(c: Clients) -> None:
    await c.amqp.declare("expiring", x_expires=3_600_000)
    assert await refused(c.sqs.create("expiring")) == "QueueNameExists"


@simulated
async def test_sqs_queue_reports_the_limits_of_its_topic(c: Clients) -> None:
    await c.grpc.admin.create_topic("short", partitions=1, retention_ms=90_000, max_batch_bytes=8_192)
    assert await refused(c.sqs.create("short", MessageRetentionPeriod=91)) == "InvalidAttributeValue"
    attributes = await c.sqs.attributes(await c.sqs.create("short"))
    assert attributes["MessageRetentionPeriod"] == "90"
    await c.sqs.send("short", "x" * int(attributes["MaximumMessageSize"]))
    larger = {"MaximumMessageSize": "8192"}
    assert await refused(c.sqs.ask("SetQueueAttributes", "short", Attributes=larger)) == "InvalidAttributeValue"


# -- limits, counts and purges -----------------------------------------------------------------------------------------


@simulated
async def test_max_length_of_a_queue_shared_with_sqs_ignores_the_amqp_backlog_until_amqp_consumes_from_it(
    c: Clients,
) -> None:
    await c.amqp.declare("limited", x_max_length=2, x_overflow="reject-publish")
    await c.sqs.create("limited")
    for number in range(4):
        await c.amqp.publish("limited", b"%d" % number)
        assert await c.drain_sqs("limited") == [str(number)]
    for body in (b"4", b"5", b"beyond the backlog of SQS"):
        await c.amqp.publish("limited", body)
    assert c.amqp.refused == [7]
    await c.drain_sqs("limited")
    await c.amqp.get("limited", no_ack=False)
    await c.amqp.publish("limited", b"beyond the backlog of a consumer")
    assert (c.amqp.refused, await c.amqp.count("limited")) == ([7, 8], 5)


@simulated
async def test_purging_a_queue_shared_by_amqp_and_sqs_leaves_the_other_protocols_messages(c: Clients) -> None:
    await c.sqs.send(await c.sqs.create("purged"), "1", "2")
    assert "other protocols" in (await rejection(c.amqp.call(Queue.Purge(queue="purged")))).text
    await c.amqp.declare("purged")
    assert (await c.amqp.call(Queue.Purge(queue="purged"))).message_count == 2
    await c.sqs.send("purged", "3")
    assert (await c.amqp.count("purged"), await c.sqs.counts("purged")) == (1, (3, 0, 0))
    await c.sqs.ask("PurgeQueue", "purged")
    assert (await c.amqp.count("purged"), await c.sqs.counts("purged")) == (1, (0, 0, 0))


@simulated
async def test_sqs_counts_a_message_dead_lettered_by_a_grpc_consumer_as_in_flight(c: Clients) -> None:
    await c.sqs.send(await c.sqs.create("parked"), "hard")
    async with c.grpc.queue("parked", "sqs") as worker:
        await (await worker.get(10_000)).park("unreadable")
    assert await c.sqs.counts("parked") == (0, 1, 0)


# -- deleting ----------------------------------------------------------------------------------------------------------


@simulated
async def test_amqp_queue_delete_keeps_the_sqs_side_of_a_shared_queue(c: Clients) -> None:
    await c.amqp.declare("amqp-first", x_max_length=5)
    await c.sqs.send(await c.sqs.create("amqp-first"), "old")
    assert await c.amqp.drain("amqp-first") == [b"old"]
    async with c.cluster.amqp(3) as consumer:
        await consumer.consume("amqp-first")
        await c.amqp.call(Queue.Delete(queue="amqp-first", if_empty=True))
        await consumer.expect(Basic.Cancel)
    assert (await rejection(c.amqp.get("amqp-first"))).code == 404
    assert (await c.groups("amqp-first"), await c.sqs.counts("amqp-first")) == (["sqs"], (1, 0, 0))

    assert (await c.amqp.declare("amqp-first", x_max_length=1)).message_count == 0
    await c.amqp.publish("amqp-first", b"overflowed", b"new")
    assert await c.amqp.drain("amqp-first") == [b"new"]
    await c.amqp.call(Queue.Delete(queue="amqp-first"))
    assert await c.drain_sqs("amqp-first") == ["old", "overflowed", "new"]
    await c.sqs.ask("DeleteQueue", "amqp-first")
    assert not await c.has_topic("amqp-first")


@simulated
async def test_mandatory_amqp_publish_is_returned_if_the_queue_is_deleted_but_its_topic_stays(c: Clients) -> None:
    for name, arguments in (("gone-queue", {}), ("gone-stream", {"x_queue_type": "stream"})):
        await c.amqp.declare(name, **arguments)
        await c.grpc.queues.set_group(name, "workers", QueueSettings())
        await c.amqp.publish(name, b"before", mandatory=True)
        await c.amqp.call(Queue.Delete(queue=name))
        await c.amqp.publish(name, b"returned", mandatory=True)
        await c.amqp.publish(name, b"for the workers")
        await c.amqp.declare(name, **arguments)
        await c.amqp.publish(name, b"after", mandatory=True)
        assert [one.body for one in c.amqp.unasked if isinstance(one, Message)] == [b"returned"]
        assert (await c.grpc.queues.describe_group(name, "workers"))[1][0].backlog == 3
        c.amqp.unasked.clear()


@simulated
async def test_stream_that_is_declared_again_is_empty_and_has_its_new_arguments(c: Clients) -> None:
    """A webhook is a queue group, which keeps the topic of the deleted stream."""
    await c.amqp.declare("events", x_queue_type="stream", x_max_age="1D")
    await c.grpc.queues.set_group("events", "webhook", QueueSettings())
    await c.amqp.publish("events", b"old")
    for arguments, retention_ms in (({"x_max_age": "2h"}, 7_200_000), ({}, 0)):
        await c.amqp.call(Queue.Delete(queue="events"))
        assert (await c.amqp.declare("events", x_queue_type="stream", **arguments)).message_count == 0
        assert (await c.grpc.admin.describe_topic("events")).retention_ms == retention_ms
        for start in ("first", "last", 0, "7D"):
            async with c.cluster.amqp(3) as consumer:
                await consumer.consume("events", 10, arguments={"x-stream-offset": start})
                await c.amqp.publish("events", b"%d" % retention_ms)
                assert (await consumer.delivery()).body == b"%d" % retention_ms
        assert await c.amqp.count("events") == 4
    assert (await c.grpc.queues.describe_group("events", "webhook"))[1][0].backlog == 9
    await c.grpc.queues.delete_group("events", "webhook")
    await c.amqp.call(Queue.Delete(queue="events"))
    assert not await c.has_topic("events")


@simulated
async def test_sqs_queue_delete_keeps_the_amqp_side_of_a_shared_queue(c: Clients) -> None:
    await c.sqs.send(await c.sqs.create("sqs-first"), "old")
    await c.amqp.declare("sqs-first")
    await c.sqs.ask("DeleteQueue", "sqs-first")
    await c.sqs.send(await c.sqs.create("sqs-first"), "new")
    assert await c.drain_sqs("sqs-first") == ["new"]
    await c.sqs.ask("DeleteQueue", "sqs-first")
    assert await c.amqp.drain("sqs-first") == [b"old", b"new"]
    await c.amqp.call(Queue.Delete(queue="sqs-first"))
    assert not await c.has_topic("sqs-first")


@simulated
async def test_deleting_amqp_and_sqs_queues_keeps_their_topic_and_new_ones_skip_old_messages(c: Clients) -> None:
    await c.grpc.admin.create_topic("log", partitions=2)
    for body in ("first", "second"):
        await c.amqp.declare("log")
        await c.sqs.send(await c.sqs.create("log"), body)
        assert (await c.drain_sqs("log"), await c.amqp.drain("log")) == ([body], [body.encode()])
        await c.sqs.ask("DeleteQueue", "log")
        await c.amqp.call(Queue.Delete(queue="log"))
    assert sum(one.high_watermark - one.log_start_offset for one in await c.grpc.list_offsets("log")) == 2


# -- dead letters ------------------------------------------------------------------------------------------------------


@simulated
async def test_sqs_messages_stay_while_their_dead_letter_queue_is_missing(c: Clients) -> None:
    policy = redrive(await c.sqs.create("dead"), 1)
    await c.sqs.send(await c.sqs.create("work", RedrivePolicy=policy, VisibilityTimeout=1), "poison")
    await c.sqs.ask("DeleteQueue", "dead")
    assert [bodies(await c.sqs.receive("work", wait=5)) for _ in range(3)] == [["poison"]] * 3
    await c.sqs.create("work", RedrivePolicy=policy)
    await c.sqs.create("dead")
    await asyncio.sleep(2)
    await c.sqs.receive("work", wait=2)
    assert bodies(await c.sqs.receive("dead", wait=5)) == ["poison"]


@simulated
async def test_removing_a_redrive_policy_redelivers_pending_dead_letters(c: Clients) -> None:
    await c.sqs.send(await c.sqs.create("full"), "blocker")
    await c.grpc.queues.alter_group("full", "sqs", max_depth_records=1)
    await c.sqs.send(await c.sqs.create("stuck", RedrivePolicy=redrive("full", 1), VisibilityTimeout=1), "poison")
    assert [bodies(await c.sqs.receive("stuck", wait=3)) for _ in range(2)] == [["poison"], []]
    assert await c.sqs.counts("stuck") == (0, 1, 0)
    await c.sqs.ask("SetQueueAttributes", "stuck", Attributes={"RedrivePolicy": ""})
    assert bodies(await c.sqs.receive("stuck", wait=3)) == ["poison"]


@simulated
async def test_sqs_move_task_does_not_duplicate_messages_to_other_protocols(c: Clients) -> None:
    await c.sqs.create("orders", RedrivePolicy=redrive(await c.sqs.create("failed"), 1), VisibilityTimeout=1)
    await c.amqp.declare("orders")
    await c.sqs.send("orders", "once")
    assert [bodies(await c.sqs.receive("orders", wait=3)) for _ in range(2)] == [["once"], []]
    await c.sqs.ask("StartMessageMoveTask", SourceArn=arn("failed"))
    await wait_for_value(status_of, c.sqs, "failed", value="FAILED")
    assert (await c.amqp.drain("orders"), await c.sqs.counts("failed")) == ([b"once"], (1, 0, 0))
    await c.sqs.ask("StartMessageMoveTask", SourceArn=arn("failed"), DestinationArn=arn("orders"))
    assert bodies(await c.sqs.receive("orders", wait=10)) == ["once"]


# -- exchanges ---------------------------------------------------------------------------------------------------------


@simulated
async def test_grpc_publish_reaches_exclusive_amqp_queues_without_revealing_their_names(c: Clients) -> None:
    await c.amqp.exchange("news", "topic")
    async with c.cluster.amqp(2) as second, c.cluster.amqp(3) as third:
        listeners = {one: (await one.declare(lasts=False, exclusive=True)).queue for one in (c.amqp, second, third)}
        for listener, queue in listeners.items():
            await listener.bind(queue, "news", "eu.*")
        published = await c.grpc.publish("news", b"for all", routing_key="eu.fr", mandatory=True)
        assert [one.topic for one in published.topics] == ["(transient queues)"]
        assert not (await c.grpc.publish("news", b"for nobody", routing_key="us.ny", mandatory=False)).routed
        assert "amq.gen" not in repr(await c.grpc.exchanges.trace("news", routing_key="eu.fr"))
        for listener, queue in listeners.items():
            delivery = await until(functools.partial(listener.get, queue))
            assert (delivery.body, delivery.method.exchange, delivery.method.routing_key) == (
                b"for all",
                "news",
                "eu.fr",
            )
            assert await listener.get(queue) is None


@simulated
async def test_grpc_fanout_publish_fails_on_a_full_transient_queue_and_reaches_others_once(c: Clients) -> None:
    await c.amqp.exchange("alerts", "fanout")
    await c.amqp.declare("roomy", lasts=False)
    await c.amqp.declare("tight", lasts=False, x_max_length=0, x_overflow="reject-publish")
    for queue in ("roomy", "tight"):
        await c.amqp.bind(queue, "alerts")
    with pytest.raises(OverflowDropped, match="a transient queue is full"):
        await c.grpc.publish("alerts", b"once")
    assert await c.amqp.drain("roomy") == [b"once"]
