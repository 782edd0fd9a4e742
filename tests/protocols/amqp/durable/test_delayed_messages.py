"""Delayed exchanges, on a simulated cluster. All sleeps are in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
from pamqp.commands import Basic, Exchange, Queue

from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.protocols.amqp.durable import delayed_messages
from tests.protocols.amqp.client import Client, rejection
from tests.support.protocols.simulated import NODES, FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

DELAY = {"x-delay": 10_000}
DUE_S = 12


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as cluster:
        yield cluster


async def delayed_exchange(amqp: Client, name: str, kind: str = "fanout") -> None:
    await amqp.exchange(name, "x-delayed-message", arguments={"x-delayed-type": kind})


def test_delayed_message_is_routed_by_the_bindings_at_its_due_time(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.amqp(2) as service:
            await delayed_exchange(amqp, "later", "direct")
            for queue in ("unbound", "restarted"):
                await service.declare(queue)
                await service.bind(queue, "later", "key")
            headers = {"BCC": ["copy"], **DELAY}
            await amqp.publish("key", b"1", b"2", exchange="later", headers=headers, expiration="5000")
            await service.call(Queue.Unbind(queue="unbound", exchange="later", routing_key="key"))
            await service.call(Queue.Delete(queue="restarted"))
            for queue, key in (("restarted", "key"), ("new", "copy")):
                await service.declare(queue, auto_delete=True)
                await service.bind(queue, "later", key)
            assert await service.count("restarted") == 0
            await asyncio.sleep(DUE_S)
            first = await service.get("new")
            assert (first.method.exchange, first.method.routing_key, first.properties.headers) == (
                "later",
                "key",
                DELAY,
            )
            found = [await service.drain(queue) for queue in ("unbound", "restarted", "new")]
            assert found == [[], [b"1", b"2"], [b"2"]]

    cluster.run(scenario())


def test_delayed_message_is_retried_for_a_full_queue_without_duplicates(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await delayed_exchange(amqp, "both")
            await amqp.declare("full", x_max_length=1, x_overflow="reject-publish")
            await amqp.declare("free")
            await amqp.publish("full", b"first")
            for queue in ("full", "free"):
                await amqp.bind(queue, "both")
            await amqp.publish("", b"delayed", exchange="both", headers=DELAY)
            await asyncio.sleep(DUE_S + 3)
            assert (await amqp.get("full")).body == b"first"
            await asyncio.sleep(DUE_S)
            assert [await amqp.drain(queue) for queue in ("full", "free")] == [[b"delayed"], [b"delayed"]]

    cluster.run(scenario())


def test_delayed_dead_letter_keeps_its_x_death_history(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await delayed_exchange(amqp, "retry")
            await amqp.declare("work", x_dead_letter_exchange="retry")
            await amqp.publish("work", b"job", headers=DELAY)
            for _ in range(2):
                amqp.send(Basic.Reject((await amqp.get("work", no_ack=False)).tag, requeue=False))
                await asyncio.sleep(3)
                await amqp.bind("work", "retry")
                assert await amqp.count("work") == 0
                await asyncio.sleep(DUE_S)
            assert [death["count"] for death in (await amqp.get("work")).properties.headers["x-death"]] == [2]

    cluster.run(scenario())


def test_delayed_messages_ignore_policies_and_are_deleted_with_their_vhost(cluster: FrontEndCluster) -> None:
    async def publish(body: bytes) -> list[bytes]:
        async with cluster.amqp(2, "tenant") as amqp:
            await delayed_exchange(amqp, "later")
            await amqp.publish("", body, body, exchange="later", headers=DELAY)
            if body == b"old":
                await amqp.call(Exchange.Delete(exchange="later"))
                return []
            await amqp.declare("jobs")
            await amqp.bind("jobs", "later")
            await asyncio.sleep(DUE_S)
            return await amqp.drain("jobs")

    async def scenario() -> None:
        async with cluster.grpc() as client:
            await client.admin.create_virtual_host("tenant")
            await publish(b"old")
            await client.admin.delete_virtual_host("tenant")
            await client.admin.create_virtual_host("tenant")
            await client.policies.set("short", "^(?!jobs)", {"max-length": 1, "message-ttl": 1}, vhost="tenant")
            await asyncio.sleep(1)
            assert await publish(b"new") == [b"new", b"new"]

    cluster.run(scenario())


def test_delayed_publish_in_flight_does_not_reach_a_recreated_vhost(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = delayed_messages.DelayedMessages._create_holding_queue

    async def create_late(*arguments: object) -> object:
        await asyncio.sleep(5)
        return await create(*arguments)

    monkeypatch.setattr(delayed_messages.DelayedMessages, "_create_holding_queue", create_late)

    async def scenario() -> None:
        async with cluster.grpc() as client:
            await client.admin.create_virtual_host("brief")
            async with cluster.amqp(1, "brief") as old:
                await delayed_exchange(old, "later")
                old.begin_publish("", b"old", "later", headers=DELAY)
                await asyncio.sleep(1)
            await client.admin.delete_virtual_host("brief", force=True)
            await client.admin.create_virtual_host("brief")
            async with cluster.amqp(1, "brief") as new:
                await delayed_exchange(new, "later")
                await new.declare("jobs")
                await new.bind("jobs", "later")
                await new.publish("", b"new", exchange="later", headers=DELAY)
                await asyncio.sleep(DUE_S)
                assert await new.drain("jobs") == [b"new"]

    cluster.run(scenario())


@pytest.mark.parametrize("failing", NODES)
def test_delayed_message_survives_a_node_failure(failing: int) -> None:
    survivor = failing % len(NODES) + 1

    async def publish() -> None:
        async with cluster.amqp(failing) as amqp:
            await delayed_exchange(amqp, "later")
            await amqp.declare("jobs")
            await amqp.bind("jobs", "later")
            await amqp.publish("", b"first", exchange="later", headers={"x-delay": 1})
            await amqp.publish("", b"second", exchange="later", headers=DELAY)
            await asyncio.sleep(2)

    async def consume() -> list[bytes]:
        await asyncio.sleep(2 * DUE_S)
        async with cluster.amqp(survivor) as amqp:
            return await amqp.drain("jobs")

    with front_end_cluster() as cluster:
        cluster.run(publish())
        cluster.sim.nodes[failing].kill(silently=True)
        assert cluster.run(consume()) == [b"first", b"second"]


@pytest.mark.parametrize("is_held", [True, False])
def test_only_the_queues_behind_a_delayed_alternate_exchange_wait(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch, is_held: bool
) -> None:
    if not is_held:
        monkeypatch.setattr(delayed_messages, "NESTED_DELAYS", CLUSTER_VERSION + 1)
    front, middle, first, second, audit, mails = (f"{name}-{is_held}" for name in "abcdef")

    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            for name in (first, second):
                await delayed_exchange(amqp, name)
            await amqp.exchange(front, "fanout")
            await amqp.exchange(middle, "direct", arguments={"alternate-exchange": first})
            await amqp.call(Exchange.Bind(destination=middle, source=front))
            await amqp.call(Exchange.Bind(destination=second, source=first))
            for queue, exchange in ((audit, front), (mails, second)):
                await amqp.declare(queue)
                await amqp.bind(queue, exchange)
            await amqp.publish("key", b"later", exchange=front, headers=DELAY)
            await amqp.publish("key", b"now", exchange=front)
            assert [await amqp.drain(queue) for queue in (audit, mails)] == [[b"later", b"now"], [b"now"]]
            await amqp.call(Exchange.Unbind(destination=middle, source=front))
            await asyncio.sleep(DUE_S)
            message = await amqp.get(mails)
            assert (message.body, message.method.exchange, message.properties.headers) == (b"later", front, DELAY)
            assert [await amqp.drain(queue) for queue in (audit, mails)] == [[], []]

    cluster.run(scenario())


def test_dead_letter_waits_at_a_delayed_exchange_behind_its_dead_letter_exchange(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await amqp.exchange("failed", "fanout")
            await delayed_exchange(amqp, "pause")
            await amqp.call(Exchange.Bind(destination="pause", source="failed"))
            for queue, exchange in (("reported", "failed"), ("retried", "pause")):
                await amqp.declare(queue)
                await amqp.bind(queue, exchange)
            await amqp.declare("expiring", x_message_ttl=1, x_dead_letter_exchange="failed")
            await amqp.publish("expiring", b"job", headers=DELAY)
            await asyncio.sleep(5)
            assert [await amqp.drain(queue) for queue in ("reported", "retried")] == [[b"job"], []]
            await asyncio.sleep(DUE_S)
            assert [await amqp.drain(queue) for queue in ("reported", "retried")] == [[], [b"job"]]

    cluster.run(scenario())


def test_holding_queue_gets_no_message_through_a_binding(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await delayed_exchange(amqp, "looping")
            await amqp.declare("once")
            await amqp.bind("once", "looping")
            await amqp.publish("", b"job", exchange="looping", headers=DELAY)
            await client.exchanges.bind("looping", topic="raftmq.delayed")
            await asyncio.sleep(DUE_S)
            assert await amqp.count("once") == 1
            assert (await rejection(amqp.bind("raftmq.delayed", "amq.fanout"))).code == 403

    cluster.run(scenario())
