"""Tests exchanges in the client. A publish is retried until every bound topic has the record exactly once."""

from __future__ import annotations

import asyncio

import pytest

import raftmq
from raftmq import errors
from raftmq.client import CORRELATION_ID, REPLY_TO, Client, NewRecord
from raftmq.client.handling.requests import header
from raftmq.common import rpc_methods
from raftmq.core.records.batch import decode_records
from raftmq.errors import Outcome
from tests.clock import LoopClock
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended


async def declare_events_exchange(cluster: Cluster, client: Client) -> None:
    """Declare the exchange "events", which routes ``x.#`` to the topics "a" and "b", and ``y`` to "b" only."""
    for topic in "ab":
        cluster.create(topic)
    await client.exchanges.declare("events", "topic")
    await client.exchanges.bind("events", topic="a", routing_key="x.#")
    await client.exchanges.bind("events", topic="b", routing_key="#")


def values(cluster: Cluster) -> tuple[list[bytes], list[bytes]]:
    return cluster.topics["a"][0].values(), cluster.topics["b"][0].values()


async def test_exchanges_are_declared_bound_listed_traced_and_deleted(cluster: Cluster, client: Client) -> None:
    cluster.create("a")
    exchanges = client.exchanges
    await exchanges.declare("spare", "headers")
    declared = await exchanges.declare("in", "direct", alternate="spare")
    assert (declared.name, declared.kind, declared.alternate, declared.bindings) == ("in", "direct", "spare", ())
    bound = await exchanges.bind("spare", topic="a", headers={"z": b"1", "y": b""}, match="any")
    assert bound.bindings[0].headers == (("y", b""), ("z", b"1"))
    assert (bound.bindings[0].topic, bound.bindings[0].match) == ("a", "any")
    await exchanges.bind("in", to_exchange="in", routing_key="k")
    assert [exchange.name for exchange in await exchanges.list()] == ["in", "spare"]
    route = await exchanges.trace("in", routing_key="other", headers=[("z", b"1")])
    assert (route.topics, [(step.exchange, step.alternate) for step in route.steps]) == (
        ("a",), [("in", "spare"), ("spare", "")],
    )  # fmt: skip
    with pytest.raises(errors.PreconditionFailed):
        await exchanges.delete("spare")
    await exchanges.unbind("in", to_exchange="in", routing_key="k")
    with pytest.raises(errors.UnknownBinding):
        await exchanges.unbind("in", to_exchange="in", routing_key="k")
    await exchanges.delete("spare", force=True)
    assert [(exchange.name, exchange.alternate) for exchange in await exchanges.list()] == [("in", "")]


@pytest.mark.parametrize(
    ("arguments", "field"),
    [({}, "topic"), ({"topic": "a", "to_exchange": "b"}, "topic"), ({"topic": "a", "match": "some"}, "match")],
)
async def test_invalid_exchange_arguments_are_rejected_before_any_request(
    cluster: Cluster, client: Client, arguments: dict[str, str], field: str
) -> None:
    with pytest.raises(errors.InvalidArgument) as caught:
        await client.exchanges.bind("events", **arguments)  # type: ignore[arg-type]
    assert caught.value.field == field
    with pytest.raises(errors.InvalidArgument):
        await client.exchanges.declare("events", "queue")  # type: ignore[arg-type]
    with pytest.raises(errors.InvalidArgument) as caught:
        await client.publish("events", b"x", routing_key=b"orders.new")  # type: ignore[arg-type]
    assert caught.value.field == "routing_key"
    assert cluster.count("Bind") + cluster.count("DeclareExchange") + cluster.count("Publish") == 0


async def test_publish_returns_a_receipt_for_each_routed_topic(cluster: Cluster, client: Client) -> None:
    await declare_events_exchange(cluster, client)
    published = await client.publish("events", b"v", routing_key="x.1", headers=[("h", b"1")])
    assert [(topic.topic, topic.error, topic.receipts[0].base_offset) for topic in published.topics] == [
        ("a", None, 0), ("b", None, 0),
    ]  # fmt: skip
    assert (published.failed, published.routed) == ((), True)
    [record] = decode_records((stored := cluster.topics["a"][0].batches[0]).header, stored.records)
    assert [(one.name, one.value) for one in record.headers] == [("h", b"1"), ("raftmq-routing-key", b"x.1")]
    assert stored.header.message_id == published.message_id != ""


async def test_records_published_through_an_exchange_carry_their_routing_key_in_a_header(
    cluster: Cluster, client: Client
) -> None:
    await declare_events_exchange(cluster, client)
    cluster.create("replies")
    await client.publish_batch("events", [NewRecord(b"1"), NewRecord(b"2", headers=[("h", b"x")])], routing_key="x.1")
    request = client.request(b"3", exchange="events", routing_key="x.2", reply_to="replies")
    asked = asyncio.create_task(request)
    async with client.consumer("a", start="earliest") as consumer:
        records = [await anext(consumer) for _ in range(3)]
        await client.reply(records[2], b"!")
    assert (await asked).value == b"!"
    values_and_keys = [(record.value, header(record, "raftmq-routing-key")) for record in records]
    assert values_and_keys == [(b"1", b"x.1"), (b"2", b"x.1"), (b"3", b"x.2")]


async def test_publish_retries_failed_topics_without_duplicates(cluster: Cluster, client: Client) -> None:
    await declare_events_exchange(cluster, client)
    cluster.reject("b", errors.NoLeader("an election"), errors.NotEnoughReplicas("one of two"))
    cluster.script("Publish", Fault(lose_answer=True))
    published = await client.publish("events", b"v", routing_key="x")
    assert values(cluster) == ([b"v"], [b"v"])
    assert cluster.count("Publish") >= 3
    assert [topic.receipts[0].duplicate for topic in published.topics] == [True, False]


async def test_permanent_publish_error_lists_failed_and_appended_topics(cluster: Cluster, client: Client) -> None:
    await declare_events_exchange(cluster, client)
    cluster.reject("b", *[errors.MessageTooLarge("1 MiB")] * 2)
    with pytest.raises(errors.MessageTooLarge) as caught:
        await client.publish("events", b"v", routing_key="x", message_id="m")
    assert caught.value.outcome is Outcome.UNKNOWN
    metadata = caught.value.metadata
    assert (metadata["failed"], metadata["appended"], metadata["message_id"]) == ("b", "a", "m")
    published = await client.publish("events", b"v", routing_key="x", message_id="m", raise_errors=False)
    assert [one.topic for one in published.failed] == ["b"]
    await client.publish("events", b"v", routing_key="x", message_id="m")
    assert values(cluster) == ([b"v"], [b"v"])


async def test_timed_out_publish_reports_which_topics_have_the_record(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    await declare_events_exchange(cluster, client)
    cluster.reject("b", *[errors.NoLeader("an election")] * 100)
    cluster.script("Publish", None, None, Fault(first=lambda: clock.advance(60)))
    published = await client.publish("events", b"v", routing_key="x", raise_errors=False, timeout_ms=60_000)
    assert [(topic.topic, type(topic.error)) for topic in published.topics] == [
        ("a", type(None)),
        ("b", errors.NoLeader),
    ]
    assert values(cluster) == ([b"v"], [])


async def test_publish_rejected_after_a_lost_response_has_an_unknown_outcome(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    await declare_events_exchange(cluster, client)

    def no_leader_from_here_on() -> None:
        cluster.reject("b", *[errors.NoLeader("an election")] * 100)

    cluster.script(
        "Publish", Fault(lose_answer=True), Fault(first=no_leader_from_here_on), Fault(first=lambda: clock.advance(60))
    )
    with pytest.raises(errors.NoLeader) as caught:
        await client.publish("events", b"v", routing_key="y", timeout_ms=60_000)
    assert cluster.topics["b"][0].values() == [b"v"]
    assert caught.value.outcome is Outcome.UNKNOWN


async def test_publish_whose_last_response_is_lost_has_an_unknown_outcome(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    await declare_events_exchange(cluster, client)
    cluster.reject("b", *[errors.NoLeader("an election")] * 2)

    def over() -> None:
        cluster.reject("b")
        clock.advance(60)

    cluster.script("Publish", None, None, Fault(first=over, lose_answer=True))
    with pytest.raises(errors.NoLeader) as caught:
        await client.publish("events", b"v", routing_key="y", timeout_ms=60_000)
    assert cluster.topics["b"][0].values() == [b"v"]
    assert caught.value.outcome is Outcome.UNKNOWN


async def test_unroutable_publish_raises_only_if_mandatory(cluster: Cluster, client: Client) -> None:
    await declare_events_exchange(cluster, client)
    await client.exchanges.declare("nowhere", "fanout")
    assert not (await client.publish("nowhere", b"v", mandatory=False)).routed
    with pytest.raises(errors.Unroutable) as caught:
        await client.publish("nowhere", b"v")
    assert caught.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(errors.UnknownExchange):
        await client.publish("nope", b"v")


async def test_publish_is_retried_if_the_nodes_metadata_is_older_than_the_clients_last_bind(
    cluster: Cluster, client: Client
) -> None:
    """A node whose metadata is behind rejects the publish, and the client retries it."""
    await declare_events_exchange(cluster, client)
    version = client.exchanges.version
    assert version == cluster.results(rpc_methods.BIND)[-1][1].metadata_version > 0
    cluster.script("Publish", Fault(refuse=errors.NotReady("behind", field="min_metadata_version")))
    assert (await client.publish("events", b"v", routing_key="x")).routed
    await client.exchanges.declare("events", "topic")
    assert client.exchanges.version == cluster.results(rpc_methods.DECLARE_EXCHANGE)[-1][1].metadata_version >= version


# -- requests and replies ----------------------------------------------------------------------------------------------


async def answer(client: Client, count: int) -> None:
    async with client.consumer("quotes", start="earliest") as requests:
        for _ in range(count):
            request = await anext(requests)
            await client.reply(request, b"re: " + (request.value or b""), headers=[("by", b"me")])


async def test_replies_are_matched_to_requests_by_correlation_id(cluster: Cluster, client: Client) -> None:
    for topic in ("quotes", "replies"):
        cluster.create(topic)
    async with client.producer("replies") as producer:
        await producer.send(b"of before")
    async with client.requester("replies") as requester:
        asked = asyncio.gather(*(requester.request(b"%d" % number, topic="quotes") for number in range(5)))
        async with client.producer("replies") as producer:
            await producer.send(b"of somebody else", headers=[(CORRELATION_ID, b"another")])
        answering = asyncio.create_task(answer(client, 5))
        replies = await asked
        await answering
    assert [reply.value for reply in replies] == [b"re: %d" % number for number in range(5)]
    assert header(replies[0], "by") == b"me"
    assert len({header(reply, CORRELATION_ID) for reply in replies}) == 5


async def test_request_through_an_exchange_gets_its_reply(cluster: Cluster, client: Client) -> None:
    for topic in ("quotes", "replies"):
        cluster.create(topic)
    await client.exchanges.declare("ask", "direct")
    with pytest.raises(errors.Unroutable):
        await client.request(b"?", exchange="ask", reply_to="replies")
    await client.exchanges.bind("ask", topic="quotes", routing_key="price")
    answering = asyncio.create_task(answer(client, 1))
    reply = await client.request(b"?", exchange="ask", routing_key="price", reply_to="replies")
    await answering
    assert reply.value == b"re: ?"


async def test_unanswered_request_times_out_with_an_unknown_outcome(cluster: Cluster, client: Client) -> None:
    for topic in ("quotes", "replies"):
        cluster.create(topic)
    with pytest.raises(errors.DeadlineExceeded) as caught:
        await client.request(b"?", topic="quotes", reply_to="replies", timeout_ms=50)
    assert caught.value.outcome is Outcome.UNKNOWN


async def test_reply_to_a_record_without_reply_to_is_rejected(cluster: Cluster, client: Client) -> None:
    cluster.create("quotes")
    async with client.producer("quotes") as producer:
        await producer.send(b"?", headers=[(CORRELATION_ID, b"1")])
    async with client.consumer("quotes", start="earliest", until="high_watermark") as consumer:
        [record] = [record async for record in consumer]
    with pytest.raises(errors.InvalidArgument, match=REPLY_TO):
        await client.reply(record, b"!")
    with pytest.raises(errors.InvalidArgument):
        async with client.requester("quotes") as requester:
            await requester.request(b"?")


async def test_closing_a_requester_fails_its_pending_requests(cluster: Cluster, client: Client) -> None:
    for topic in ("quotes", "replies"):
        cluster.create(topic)
    async with client.requester("replies") as requester:
        asked = asyncio.create_task(requester.request(b"?", topic="quotes"))
        await cluster.called("Produce", 1)
    with pytest.raises(errors.Unavailable) as caught:
        await asked
    assert caught.value.outcome is Outcome.UNKNOWN


def test_blocking_client_has_publish_request_and_reply() -> None:
    assert {"publish", "publish_batch", "request", "reply"} <= set(vars(raftmq.blocking.BlockingClient))
