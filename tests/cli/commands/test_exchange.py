"""``raftmq exchange``, ``raftmq publish`` and ``raftmq request`` as a script sees them."""

from __future__ import annotations

import asyncio

import pytest

import raftmq
from raftmq.errors import MessageTooLarge
from tests.cli.conftest import Command
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.extended

OK = 0
USAGE = 2
REFUSED = 4


async def test_exchange_is_declared_bound_traced_published_to_and_deleted(
    client_command: Command, cluster: Cluster
) -> None:
    for topic in ("mails", "audit"):
        cluster.create(topic)
    await client_command("exchange", "declare", "spare", "--type", "headers")
    declared = await client_command("exchange", "declare", "events", "--type", "topic", "--alternate", "spare")
    assert (declared.code, declared.out) == (OK, "declared: exchange events, topic, alternate spare, 0 bindings\n")
    bound = await client_command("exchange", "bind", "events", "--topic", "mails", "-k", "orders.*.created")
    assert (bound.code, bound.out) == (OK, "bound: exchange events, topic, alternate spare, 1 binding\n")
    other = await client_command("exchange", "bind", "events", "-t", "audit", "-k", "orders.#", "--json")
    assert [one["routing_key"] for one in other.document["bindings"]] == ["orders.*.created", "orders.#"]
    await client_command("exchange", "bind", "spare", "-t", "audit", "-H", "urgent=", "-H", "a=1", "--match", "any")

    listed = await client_command("exchange", "list")
    assert "any of a=1, urgent=" in listed.out
    assert "topic mails" in listed.out
    traced = await client_command("exchange", "trace", "events", "-k", "stock", "-H", "urgent=yes")
    assert traced.out == (
        "exchange events\n  no binding matches -> alternate exchange spare\n"
        "exchange spare\n  any of a=1, urgent= -> topic audit\nreaches: audit\n"
    )
    nowhere = await client_command("exchange", "trace", "events", "-k", "stock", "--json")
    assert (nowhere.code, nowhere.document["topics"], len(nowhere.document["steps"])) == (OK, [], 2)

    sent = await client_command("publish", "events", "-k", "orders.eu.created", "--json", stdin=b"one\ntwo\n")
    assert sent.document == {
        "sent": 2, "unroutable": 0, "topics": {"audit": 2, "mails": 2}, "refused_by": [],
    }  # fmt: skip
    assert cluster.topics["mails"][0].values() == cluster.topics["audit"][0].values() == [b"one", b"two"]

    unbound = await client_command("exchange", "unbind", "events", "--topic", "mails", "-k", "orders.*.created")
    assert unbound.out == "unbound: exchange events, topic, alternate spare, 1 binding\n"
    in_use = await client_command("exchange", "delete", "spare")
    assert (in_use.code, "PRECONDITION_FAILED" in in_use.err) == (REFUSED, True)
    assert (await client_command("exchange", "delete", "spare", "--force")).code == OK


async def test_redeclaring_an_exchange_with_another_type_fails_with_a_hint(client_command: Command) -> None:
    await client_command("exchange", "declare", "events", "--type", "topic")
    refused = await client_command("exchange", "declare", "events", "--type", "fanout")
    assert (refused.code, "ALREADY_EXISTS: exchange events already exists" in refused.err) == (REFUSED, True), (
        refused.err
    )
    assert "'raftmq exchange list' to see it" in refused.err
    assert "raftmq topic" not in refused.err


async def test_repeated_publish_with_the_same_message_id_appends_nothing(
    client_command: Command, cluster: Cluster
) -> None:
    cluster.create("t")
    await client_command("exchange", "declare", "all", "--type", "fanout")
    await client_command("exchange", "bind", "all", "-t", "t")
    lines = b"".join(b"%d\n" % number for number in range(1_200))
    for _ in range(2):
        ended = await client_command("publish", "all", "--message-id", "today", stdin=lines)
        assert ended.code == OK
        assert "1,200 records acknowledged by topic t" in ended.err
    assert cluster.topics["t"][0].values() == lines.split()
    assert [batch.header.message_id for batch in cluster.topics["t"][0].batches] == ["today/1", "today/2", "today/3"]


async def test_publish_command_with_deliver_at_prints_the_offsets_in_each_bound_topic(
    client_command: Command, cluster: Cluster
) -> None:
    await client_command("exchange", "declare", "all", "--type", "fanout")
    for topic in ("audit", "mails"):
        cluster.create(topic)
        await client_command("exchange", "bind", "all", "-t", topic)
    await client_command("produce", "mails", stdin=b"before\n")
    later = ("publish", "all", "--deliver-at", "2h")
    result = await client_command(*later, stdin=b"one\n")
    assert result.err == (
        "1 record acknowledged by topic audit: partition 0 at offset 0\n"
        "1 record acknowledged by topic mails: partition 0 at offset 1\n"
    )
    as_json = await client_command(*later, "--json", stdin=b"two\nthree\n")
    assert as_json.document["scheduled"] == [
        {"topic": "audit", "partition": 0, "first_offset": 1, "last_offset": 2},
        {"topic": "mails", "partition": 0, "first_offset": 2, "last_offset": 3},
    ]


async def test_publish_reports_which_topics_accepted_and_which_rejected(
    client_command: Command, cluster: Cluster
) -> None:
    for topic in "ab":
        cluster.create(topic)
    await client_command("exchange", "declare", "all", "--type", "fanout")
    for topic in "ab":
        await client_command("exchange", "bind", "all", "-t", topic)
    cluster.reject("b", MessageTooLarge("1 MiB"))
    ended = await client_command("publish", "all", "--json", stdin=b"x\n")
    assert ended.code == REFUSED
    assert "topic b" in ended.err
    assert ended.document["topics"] == {"a": 1, "b": 0}
    assert ended.document["refused_by"] == ["b"]


async def test_unroutable_publish_fails_unless_it_is_allowed(client_command: Command) -> None:
    await client_command("exchange", "declare", "all", "--type", "fanout")
    ended = await client_command("publish", "all", "--allow-unroutable", stdin=b"x\ny\n")
    assert (ended.code, "2 records reached no topic" in ended.err) == (OK, True)
    refused = await client_command("publish", "all", stdin=b"x\n")
    assert refused.code == REFUSED
    assert "'raftmq exchange trace" in refused.err
    unknown = await client_command("publish", "nope", stdin=b"x\n")
    assert (unknown.code, "'raftmq exchange declare" in unknown.err) == (REFUSED, True)


async def test_invalid_exchange_arguments_are_reported(client_command: Command) -> None:
    header = await client_command("exchange", "bind", "x", "-t", "t", "-H", "novalue")
    assert (header.code, "is not in the form NAME=VALUE" in header.err) == (USAGE, True)
    assert (await client_command("exchange", "declare", "x")).code == USAGE
    both = await client_command("exchange", "bind", "x", "-t", "t", "--to-exchange", "y")
    assert "a topic or an exchange as the destination" in both.err
    empty = await client_command("exchange", "list")
    assert "no exchanges yet" in empty.err


async def test_request_command_prints_the_reply(client_command: Command, cluster: Cluster) -> None:
    for topic in ("quotes", "replies"):
        cluster.create(topic, 1)

    async def respond(client: raftmq.Client) -> None:
        async with client.consumer("quotes", start="earliest") as requests:
            async for request in requests:
                await client.reply(request, b"1.20 for " + (request.value or b""))

    async with raftmq.connect(cluster.addresses) as client:
        responder = asyncio.create_task(respond(client))
        result = await client_command("request", "quotes", "an apple", "--reply-to", "replies")
        responder.cancel()
    assert (result.code, result.out) == (0, "1.20 for an apple\n")


async def test_request_command_times_out_without_a_reply(client_command: Command, cluster: Cluster) -> None:
    for topic in ("quotes", "replies"):
        cluster.create(topic, 1)
    result = await client_command("request", "quotes", "a pear", "--reply-to", "replies", "--timeout", "50ms")
    assert result.code == 3
    assert "no reply in topic replies within" in result.err
