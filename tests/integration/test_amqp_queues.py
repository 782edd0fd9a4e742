"""AMQP queues on three real nodes. Each test runs for a durable queue, a transient queue on the client's node, and a
transient queue on another node."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import pytest
from pamqp.commands import Basic, Channel, Exchange, Queue, Tx

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from tests.protocols.amqp.client import Client, connected, rejection, until

pytestmark = pytest.mark.integration


@dataclass
class QueueLocation:
    """`client` uses queues that `maker` declares."""

    cluster: LocalCluster
    client: Client
    maker: Client
    lasts: bool
    made: list[str]

    async def queue(self, **more: Any) -> str:
        self.made.append(name := f"q-{secrets.token_hex(4)}")
        await self.maker.declare(name, lasts=self.lasts, **more)
        return name

    async def with_graves(self, **more: Any) -> tuple[str, str]:
        """Declare a queue and its dead-letter queue, and return both names."""
        graves = await self.queue()
        return await self.queue(x_dead_letter_exchange="", x_dead_letter_routing_key=graves, **more), graves


@pytest.fixture(params=["topic", "memory", "memory elsewhere"])
async def place(request: pytest.FixtureRequest, cluster: LocalCluster) -> AsyncIterator[QueueLocation]:
    async with connected(cluster, 1) as client, connected(cluster, 1 if request.param == "memory" else 2) as maker:
        yield (found := QueueLocation(cluster, client, maker, request.param == "topic", []))
        for name in () if found.lasts else found.made:
            await maker.call(Queue.Delete(queue=name))


async def test_messages_are_delivered_in_order_with_requeued_ones_first(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue()
    for number in range(6):
        client.begin_publish(queue, b"%d" % number)
    assert await client.count(queue) == 6, "also before they are confirmed"
    tag = await client.consume(queue, prefetch=3)
    first = [await client.delivery() for _ in range(3)]
    assert [(one.body, one.method.redelivered) for one in first] == [(b"0", False), (b"1", False), (b"2", False)]
    assert (await client.count(queue), len(client.unasked)) == (3, 0), "no more than it has asked for"
    client.send(Basic.Nack(first[1].tag, requeue=True))
    again = await client.delivery()
    assert (again.body, again.method.redelivered) == (b"1", True)
    await client.call(Basic.Cancel(tag))
    client.send(Basic.Ack(first[2].tag, multiple=True))
    await client.call(Channel.Close(200, "", 0, 0))
    await client.open_channel()
    delivery = await client.get(queue)
    assert (delivery.body, delivery.method.redelivered, delivery.method.message_count) == (b"1", True, 3)
    assert await client.drain(queue) == [b"3", b"4", b"5"]


async def test_messages_buffered_for_an_amqp_consumer_but_never_sent_are_not_marked_redelivered(
    place: QueueLocation,
) -> None:
    client = place.client
    queue = await place.queue()
    await client.publish(queue, *(b"%d" % number for number in range(4_000)))
    await client.consume(queue, prefetch=200)
    for number in range(1_200):
        message = await client.delivery()
        assert (int(message.body), message.method.redelivered) == (number, False)
        if number % 200 == 199 and number < 1_000:
            client.send(Basic.Ack(message.tag, multiple=True))
    async with connected(place.cluster, 3) as other:

        async def has_all() -> bool:
            return await other.count(queue) == 2_800

        await until(has_all)
        delivery = await other.get(queue)
        assert (delivery.body, delivery.method.redelivered) == (b"1200", False)


async def test_amqp_message_properties_and_a_large_body_are_delivered_byte_for_byte(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue()
    content = secrets.token_bytes(3_000_000)
    properties = {"headers": {"n": 7, "deep": {"list": [1.5, None]}}, "content_type": "a/b", "message_id": "m"}
    await client.publish(queue, content, b"", **properties)
    for expected in (content, b""):
        delivery = await client.get(queue)
        assert (delivery.written, delivery.body) == (Basic.Properties(**properties).marshal(), expected)


async def test_unacked_messages_of_a_lost_connection_go_to_another_consumer(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue()
    await client.publish(queue, b"a", b"b")
    async with connected(place.cluster, 3) as dying:
        await dying.consume(queue)
        for _ in range(2):
            await dying.delivery()
        await client.consume(queue)
        assert (await client.call(Queue.Declare(queue=queue, passive=True))).consumer_count == 2
        dying.writer.transport.abort()
    again = [await client.delivery() for _ in range(2)]
    assert [(one.body, one.method.redelivered) for one in again] == [(b"a", True), (b"b", True)]


async def test_newer_message_with_a_higher_priority_is_delivered_first(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue(x_max_priority=5)
    for priority in (0, 1, 3):
        await client.publish(queue, b"%d" % priority, priority=priority)
    assert (await client.get(queue)).body == b"3"
    for priority in (5, 9):
        await client.publish(queue, b"%d" % priority, priority=priority)
    assert await client.drain(queue) == [b"5", b"9", b"1", b"0"]


async def test_amqp_queue_orders_priorities_above_100_and_excludes_headers_from_max_length_bytes(
    place: QueueLocation,
) -> None:
    client = place.client
    queue = await place.queue(x_max_length_bytes=9, x_max_priority=255)
    for priority in (101, 102, 100):
        await client.publish(queue, b"%d" % priority, priority=priority, headers={"trace": "0" * 55})
    assert await client.drain(queue) == [b"102", b"101", b"100"]


async def test_amqp_queue_with_max_length_zero_drops_a_message_unless_a_consumer_is_waiting(
    place: QueueLocation,
) -> None:
    client = place.client
    queue = await place.queue(x_max_length=0)
    await client.publish(queue, b"lost")
    assert await client.count(queue) == 0
    await client.consume(queue)
    await client.publish(queue, b"taken")
    assert (await client.delivery()).body == b"taken"


async def test_quorum_queue_dead_letters_at_the_delivery_limit_and_drops_a_rejected_message(
    cluster: LocalCluster,
) -> None:
    async with connected(cluster, 1) as client, raftmq.connect(cluster.bootstrap) as own:
        await client.declare("poisoned", x_queue_type="quorum")
        await client.publish("poisoned", b"poison", b"rejected", b"good")
        await client.consume("poisoned", prefetch=1)
        seen = []
        while (message := await client.delivery()).body != b"good":
            seen.append(message.body)
            client.send(Basic.Reject(message.tag, requeue=message.body == b"poison"))
        assert seen == [b"poison"] * 21 + [b"rejected"]
        _, (counts,) = await own.queues.describe_group("poisoned", "amqp")
        assert counts.parked == 1


@pytest.mark.parametrize("reason", ["rejected", "expired", "maxlen", "delivery_limit"])
async def test_dead_letter_has_its_reason_in_the_x_death_header(place: QueueLocation, reason: str) -> None:
    limits = {"expired": {"x_message_ttl": 1}, "maxlen": {"x_max_length": 1}, "delivery_limit": {"x_delivery_limit": 1}}
    client, (queue, graves) = place.client, await place.with_graves(**limits.get(reason, {}))
    await client.consume(graves)
    await client.publish(queue, b"dead", *[b"lives"] * (reason == "maxlen"), headers={"mine": 1})
    for _ in range({"rejected": 1, "delivery_limit": 2}.get(reason, 0)):
        client.send(Basic.Reject((await client.get(queue, no_ack=False)).tag, requeue=reason != "rejected"))
    letter = await client.delivery()
    (death,) = letter.properties.headers["x-death"]
    assert (letter.body, letter.properties.headers["mine"], letter.method.routing_key) == (b"dead", 1, graves)
    assert (death["reason"], death["queue"], death["count"], death["routing-keys"]) == (reason, queue, 1, [queue])
    assert await client.drain(queue) == [b"lives"] * (reason == "maxlen")


async def test_rejected_message_is_immediately_readable_from_the_dead_letter_queue(place: QueueLocation) -> None:
    client, (queue, graves) = place.client, await place.with_graves()
    await client.publish(queue, b"dead")
    client.send(Basic.Reject((await client.get(queue, no_ack=False)).tag, requeue=False))
    assert await client.drain(graves) == [b"dead"]


async def test_rejected_message_returns_through_a_ttl_retry_queue(place: QueueLocation) -> None:
    client = place.client
    work = f"work-{secrets.token_hex(4)}"
    wait = await place.queue(x_message_ttl=20, x_dead_letter_exchange="", x_dead_letter_routing_key=work)
    place.made.append(work)
    await place.maker.declare(work, lasts=place.lasts, x_dead_letter_exchange="", x_dead_letter_routing_key=wait)
    await client.publish(work, b"hard")
    await client.consume(work)
    for _ in range(2):
        client.send(Basic.Reject((await client.delivery()).tag, requeue=False))
    deaths = (await client.delivery()).properties.headers["x-death"]
    assert [(one["queue"], one["count"]) for one in deaths] == [(wait, 2), (work, 2)]


async def test_reject_publish_nacks_exactly_the_messages_over_max_length(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue(x_max_length=5, x_overflow="reject-publish")
    await client.publish(queue, b"0", b"1")
    await client.publish(queue, *(b"%d" % number for number in range(2, 9)))
    assert client.refused == [6, 7, 8, 9]
    assert await client.drain(queue) == [b"0", b"1", b"2", b"3", b"4"]


async def test_single_active_consumer_is_enforced_across_nodes(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue(x_single_active_consumer=True)
    tag = await client.consume(queue, no_ack=True)
    await client.publish(queue, b"first")
    assert (await client.delivery()).body == b"first"
    async with connected(place.cluster, 3) as second:
        await second.consume(queue, no_ack=True)
        for number in range(5):
            await second.publish(queue, b"%d" % number)
            assert (await client.delivery()).body == b"%d" % number
        await client.call(Basic.Cancel(tag))
        await client.publish(queue, b"next")
        assert (await second.delivery()).body == b"next"


async def test_exclusive_consumer_is_enforced_across_nodes(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue()
    tag = await client.consume(queue, exclusive=True)
    async with connected(place.cluster, 3) as other:
        assert (await rejection(other.consume(queue))).code == 403
        assert "in use" in (await rejection(other.call(Queue.Delete(queue=queue, if_unused=True)))).text
        await client.call(Basic.Cancel(tag))
        await other.consume(queue)
        assert (await rejection(client.consume(queue, exclusive=True))).code == 403


async def test_queue_purge_skips_unacked_messages_and_queue_delete_cancels_consumers(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue()
    await client.publish(queue, b"a", b"b", b"c")
    tag = await client.consume(queue, prefetch=1)
    await client.delivery()
    async with connected(place.cluster, 3) as other:
        assert (await other.call(Queue.Purge(queue=queue))).message_count == 2
        await other.call(Queue.Delete(queue=queue))
    assert (await client.expect(Basic.Cancel)).consumer_tag == tag
    assert (await rejection(client.count(queue))).code == 404


async def test_unused_queue_is_deleted_after_x_expires(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue(x_expires=1_000)

    async def is_gone() -> bool:
        await client.publish(queue, b"is no use", mandatory=True)
        return bool(client.unasked)

    await until(is_gone)
    assert (await client.expect(Basic.Return)).method.reply_code == 312


async def test_every_exchange_type_routes_to_durable_and_transient_queues(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue()
    rest = await place.queue()
    await client.exchange("shop", "topic", arguments={"alternate-exchange": "later"})
    for name, kind in (("later", "fanout"), ("by-headers", "headers")):
        await client.exchange(name, kind)
    await client.call(Exchange.Bind(destination="by-headers", source="shop", routing_key="h.#"))
    await client.bind(queue, "by-headers", arguments={"x-match": "all", "n": 1, "any": None})
    await client.bind(queue, "shop", "orders.*")
    await client.bind(queue, "amq.direct", "k")
    for key in ("one", "two"):
        await client.bind(rest, "later", key)
    await client.call(Queue.Unbind(queue=rest, exchange="later", routing_key="one"))
    await client.call(Queue.Unbind(queue=rest, exchange="later"))
    async with connected(place.cluster, 3) as other:
        await other.publish("orders.new", b"word", exchange="shop")
        await other.publish("h", b"number", exchange="shop", headers={"n": 1, "any": "x"})
        await other.publish("h", b"text", exchange="shop", headers={"n": "1", "any": "x"})
        await other.publish("other", b"alternate", exchange="shop")
        await other.publish("none", b"copy", exchange="amq.direct", headers={"BCC": ["k"]})
    assert (await client.drain(queue), await client.drain(rest)) == ([b"word", b"number", b"copy"], [b"alternate"])
    await client.call(Exchange.Delete(exchange="shop"))
    await client.exchange("shop", "topic")
    await client.publish("orders.new", b"its bindings have gone with it", exchange="shop")
    assert await client.count(queue) == 0


async def test_amqp_transaction_defers_publishes_and_acks_until_commit(place: QueueLocation) -> None:
    queue = await place.queue()
    await place.client.publish(queue, b"order")
    async with connected(place.cluster, confirms=False) as client:
        await client.call(Tx.Select())
        order = await client.get(queue, no_ack=False)
        for end, content in ((Tx.Rollback(), b"undone"), (Tx.Commit(), b"bill")):
            client.send(Basic.Ack(order.tag))
            client.begin_publish(queue, content)
            assert await client.count(queue) == 0
            await client.call(end)
    assert await place.client.drain(queue) == [b"bill"]


async def test_concurrent_declarations_on_different_nodes_create_one_queue(place: QueueLocation) -> None:
    async with connected(place.cluster, 3) as third:
        clients = (place.client, place.maker, third)
        for round_ in range(2 if place.lasts else 10):
            place.made.append(name := f"race-{round_}")
            await asyncio.gather(*(client.declare(name, lasts=place.lasts) for client in clients))
            await asyncio.gather(*(client.publish(name, b"x") for client in clients))
            assert [await client.count(name) for client in clients] == [3, 3, 3]


async def test_message_republished_with_x_death_is_not_treated_as_a_dead_letter_cycle(place: QueueLocation) -> None:
    client, (lower, tasks) = place.client, await place.with_graves(x_message_ttl=1)
    upper = await place.queue(x_message_ttl=1, x_dead_letter_exchange="", x_dead_letter_routing_key=lower)
    await client.consume(tasks, no_ack=True)
    headers = {}
    for _ in range(2):
        await client.publish(upper, b"task", headers=headers)
        headers = (await client.delivery()).properties.headers
        assert [(one["queue"], one["count"]) for one in headers["x-death"]] == [(lower, 1), (upper, 1)]
        assert not [name for name in headers if "raftmq" in name]


async def test_reject_publish_dlx_dead_letters_the_rejected_message(place: QueueLocation) -> None:
    client, (queue, graves) = place.client, await place.with_graves(x_max_length=1, x_overflow="reject-publish-dlx")
    await client.consume(graves, no_ack=True)
    await client.publish(queue, b"kept", b"too much")
    letter = await client.delivery()
    assert (client.refused, letter.body, letter.properties.headers["x-death"][0]["reason"]) == (
        [2],
        b"too much",
        "maxlen",
    )
    assert await client.drain(queue) == [b"kept"]


async def test_a_wildcard_within_a_word_of_a_binding_key_is_an_ordinary_character(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue()
    await client.bind(queue, "amq.topic", "C#.*")
    for key in ("C.jobs", "C#.jobs", "Cpp.jobs"):
        await client.publish(key, key.encode(), exchange="amq.topic")
    await client.call(Queue.Unbind(queue=queue, exchange="amq.topic", routing_key="C#.*"))
    await client.publish("C#.jobs", b"unbound", exchange="amq.topic")
    assert await client.drain(queue) == [b"C#.jobs"]


async def test_amqp_transaction_routes_each_message_at_publish_time(place: QueueLocation) -> None:
    queue = await place.queue()
    async with connected(place.cluster, confirms=False) as client:
        await client.call(Tx.Select())
        client.begin_publish(queue, b"before", "amq.direct")
        await client.bind(queue, "amq.direct", queue)
        client.begin_publish(queue, b"after", "amq.direct")
        await client.call(Tx.Commit())
        client.begin_publish(queue, b"", "missing")
        assert (await rejection(client.count(queue))).code == 404
    assert await place.client.drain(queue) == [b"after"]


async def test_tx_commit_delivers_to_a_queue_that_was_deleted_and_redeclared(place: QueueLocation) -> None:
    queue = await place.queue()
    async with connected(place.cluster, confirms=False) as client:
        await client.call(Tx.Select())
        client.begin_publish(queue, b"order")
        await client.call(Queue.Delete(queue=queue))
        await place.maker.declare(queue, lasts=place.lasts)
        await client.call(Tx.Commit())
    assert await place.client.drain(queue) == [b"order"]


async def test_amqp_max_length_bytes_rejects_and_dead_letters_only_the_messages_that_do_not_fit(
    place: QueueLocation,
) -> None:
    client, (queue, graves) = (
        place.client,
        await place.with_graves(x_max_length_bytes=1_000, x_overflow="reject-publish-dlx"),
    )
    await client.publish(queue, *(bytes(size) for size in (1_001, 900, 200, 1_002, 100, 1)))
    assert (client.refused, [len(body) for body in await client.drain(queue)]) == ([1, 3, 4, 6], [900, 100])
    assert [len(body) for body in await client.drain(graves)] == [1_001, 200, 1_002, 1]


async def test_queue_with_max_length_zero_dead_letters_with_reason_maxlen(place: QueueLocation) -> None:
    client, (queue, graves) = place.client, await place.with_graves(x_max_length=0)
    await client.consume(graves, no_ack=True)
    await client.publish(queue, b"nobody waits")
    assert (await client.delivery()).properties.headers["x-first-death-reason"] == "maxlen"


async def test_amqp_queue_distributes_messages_evenly_per_consumer_not_per_node(place: QueueLocation) -> None:
    client = place.client
    queue = await place.queue()
    async with connected(place.cluster, 3) as other:
        await client.consume(queue, no_ack=True)
        for _ in range(4):
            await other.consume(queue, no_ack=True)
        for _ in range(20):
            await place.maker.publish(queue, b"job")
            for one in (client, other, client, other):  # After these round trips, both nodes wait for messages again.
                await one.count(queue)
    assert len(client.unasked) + len(other.unasked) == 20
    assert len(client.unasked) < 8, "it would get 10 if the nodes took turns"
