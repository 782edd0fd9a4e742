"""``raftmq rabbitmq`` against real nodes. Their own AMQP listener acts as the source broker for moving messages."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from pamqp.commands import Basic, Exchange

import raftmq
from raftmq import config
from raftmq.cli.local_cluster import LocalCluster
from tests.cli.conftest import Command, against, closed_address, raftmq_command
from tests.integration import clusters
from tests.protocols.amqp.client import Client, connected, until
from tests.rabbitmq import exports
from tests.rabbitmq.exports import SHOP, policy

__all__ = ["closed_address", "raftmq_command"]
pytestmark = pytest.mark.integration

OK = 0
USAGE = 2
UNAVAILABLE = 3
REFUSED = 4
INTERRUPTED = 130
PROPERTIES = {
    "content_type": "text/plain", "delivery_mode": 2, "priority": 3, "correlation_id": "c", "expiration": "86400000",
    "timestamp": datetime(2026, 1, 31, tzinfo=UTC),
    "headers": {"small": 1, "price": Decimal("1.50"), "nested": {"list": [1, "a"]}, "raw": bytearray(b"\xff")},
}  # fmt: skip


@pytest.fixture
def command(cluster: LocalCluster, raftmq_command: Command) -> Command:
    return against(cluster.bootstrap, raftmq_command)


async def imported(command: Command, definitions: dict[str, Any], *options: str, code: int = OK) -> Any:
    ended = await command("rabbitmq", "import", "-", "--json", *options, stdin=json.dumps(definitions).encode())
    assert ended.code == code, ended.err
    return ended.document


async def declare_shop(client: Client) -> None:
    """Declare the topology of the `SHOP` export over AMQP, as its applications would."""
    for queue in SHOP["queues"][:3]:
        await client.declare(queue["name"], **{key.replace("-", "_"): one for key, one in queue["arguments"].items()})
    for exchange in reversed(SHOP["exchanges"]):
        await client.exchange(exchange["name"], exchange["type"], arguments=exchange["arguments"])
    for one in SHOP["bindings"]:
        if one["destination_type"] == "queue":
            await client.bind(one["destination"], one["source"], one["routing_key"], one["arguments"])
        else:
            await client.call(Exchange.Bind(0, one["destination"], one["source"], one["routing_key"]))


async def read_topology(cluster: LocalCluster) -> tuple[object, ...]:
    async with raftmq.connect(cluster.bootstrap) as client:
        topics = {
            topic.name: (len(topic.partitions), topic.max_batch_bytes, topic.amqp_settings, topic.unused_ms)
            for topic in await client.admin.list_topics()
        }
        groups = {(group.topic, group.group): group.settings for group in await client.queues.list_groups()}
        return topics, groups, {replace(one, bindings=frozenset(one.bindings)) for one in await client.exchanges.list()}


async def test_rabbitmq_definitions_import_creates_the_same_topology_as_amqp_declarations(
    cluster: LocalCluster, command: Command
) -> None:
    async with connected(cluster) as client:
        await declare_shop(client)
    by_the_port = await read_topology(cluster)
    async with raftmq.connect(cluster.bootstrap) as admin:
        for topic in await admin.admin.list_topics():
            await admin.admin.delete_topic(topic.name)
        for exchange in await admin.exchanges.list():
            await admin.exchanges.delete(exchange.name, force=True)
    plain = SHOP | {"policies": []}
    counts = {"queues": 3, "exchanges": 4, "bindings": 5, "users": 0, "acls": 0, "policies": 0}
    assert (await imported(command, plain, "--vhost", "/", "--dry-run"))["made"] == counts | {"vhosts": 0}
    assert await read_topology(cluster) == ({}, {}, set())
    assert (await imported(command, plain, "--vhost", "/"))["made"] == counts | {"vhosts": 0}
    assert await read_topology(cluster) == by_the_port
    again = await imported(command, plain, "--vhost", "/")
    assert (again["present"], sum(again["made"].values())) == (counts | {"vhosts": 1}, 0)


async def test_rabbitmq_import_creates_a_working_stream_queue_and_consistent_hash_exchange(
    cluster: LocalCluster, command: Command
) -> None:
    export = {
        "queues": [exports.queue("log", {"x-queue-type": "stream", "x-max-age": "1h"})],
        "exchanges": [exports.exchange("ring", "x-consistent-hash", {"hash-property": "message_id"})],
        "bindings": [exports.binding("ring", "log", "1")],
    }
    for outcome in ("made", "present"):
        counts = (await imported(command, export))[outcome]
        assert [counts[kind] for kind in export] == [1, 1, 1]
    async with connected(cluster) as client, raftmq.connect(cluster.bootstrap) as admin:
        await client.declare("log", x_queue_type="stream", x_max_age="1h")
        await client.exchange("ring", "x-consistent-hash", arguments={"hash-property": "message_id"})
        await client.consume("log", 1)
        await client.publish("", b"event", exchange="ring", message_id="1")
        assert (await client.delivery()).body == b"event"
        assert (await admin.admin.describe_topic("log")).retention_ms == 3_600_000
        assert not await admin.queues.list_groups()


async def test_imported_rabbitmq_policies_apply_and_amqp_clients_can_redeclare_their_queues(
    cluster: LocalCluster, command: Command
) -> None:
    result = await command("rabbitmq", "import", "-", stdin=json.dumps(SHOP).encode("utf-16"))
    assert "  queues: rückruf\n    they are temporary" in result.out
    listed = json.loads((await command("policy", "list", "--json")).out)
    assert {one["name"] for one in listed} == {one["name"] for one in SHOP["policies"]}
    before = await read_topology(cluster)
    async with connected(cluster, 2) as client:
        await declare_shop(client)
        assert await read_topology(cluster) == before
        await client.publish("nobody.wants.it", b"stray", exchange="shop")
        await client.publish("order.new", b"rejected", exchange="shop")
        client.send(Basic.Reject((await client.get("orders", no_ack=False)).tag, requeue=False))
        await client.consume("dead")
        assert [(await client.delivery()).body for _ in range(2)] == [b"stray", b"rejected"]


async def test_rabbitmq_import_applies_policies_to_existing_queues_and_reports_conflicts(
    cluster: LocalCluster, command: Command
) -> None:
    async with connected(cluster) as client, raftmq.connect(cluster.bootstrap) as admin:
        await client.declare("orders", x_delivery_limit=3)
        await client.declare("sizes@home", x_max_priority=2)
        await admin.admin.create_topic("dead", partitions=1, queue_groups={"workers": raftmq.QueueSettings()})
        await admin.queues.alter_group("orders", "amqp", drain_per_s=7)
        definitions = SHOP | {"policies": [*SHOP["policies"], policy("brief", "dead", {"expires": 1})]}
        report = await imported(command, definitions, code=REFUSED)
        assert [(one["names"], "x-max-priority" in one["why"]) for one in report["conflicts"]] == [
            (["sizes@home"], True)
        ]
        assert {"by-size -> sizes@home", "for dead"} <= {name for one in report["left_out"] for name in one["names"]}
        assert (report["altered"]["queues"], report["made"]["bindings"], report["made"]["policies"]) == (1, 4, 0)
        assert any("policies would also change dead, a queue of SQS" in one["why"] for one in report["changed"])
        settings = (await admin.queues.describe_group("orders", "amqp"))[0].settings
        assert (settings.dead_letter_exchange, settings.drain_per_s) == ("graveyard", 7)
        unused = {topic.name: topic.unused_ms for topic in await admin.admin.list_topics()}
        assert (unused["orders"], unused["dead"]) == (86_400_000, 0)
    assert (await imported(command, definitions, code=REFUSED))["altered"]["queues"] == 0
    wrong = await command("rabbitmq", "import", "-", "--vhost", "shop", stdin=json.dumps(SHOP).encode())
    assert (wrong.code, "/, staging" in wrong.err) == (USAGE, True)


async def test_rabbitmq_import_does_not_duplicate_a_vhost_already_imported_into_the_default_one(
    cluster: LocalCluster, command: Command
) -> None:
    shop = {"queues": [{"name": "orders", "vhost": "shop"}]}
    assert (await imported(command, shop, "--into", "/"))["made"]["queues"] == 1
    assert (await imported(command, shop))["present"]["queues"] == 1
    both = {"queues": [*shop["queues"], {"name": "orders", "vhost": "test"}]}
    again = await command("rabbitmq", "import", "-", "--vhost", "test", stdin=json.dumps(both).encode())
    assert (again.code, "--into /" in again.err) == (REFUSED, True)
    assert (await imported(command, shop, "--into", "/"))["present"]["queues"] == 1
    assert (await command("vhost", "create", "shop")).code == OK
    assert (await imported(command, shop))["made"]["queues"] == 1
    listed = (await command("vhost", "list", "--json")).out
    assert "shop~" in listed
    assert (await command("vhost", "delete", "shop")).code == REFUSED
    assert (await command("vhost", "delete", "shop", "--force", "--yes")).code == OK
    assert [*(await read_topology(cluster))[0]] == ["orders"]


# -- messages ----------------------------------------------------------------------------------------------------------


def old_to_new(cluster: LocalCluster, queue: str = "old") -> tuple[str, ...]:
    return (
        "rabbitmq",
        "move",
        queue,
        "--to",
        "new@here",
        "--from",
        f"amqp://127.0.0.1:{cluster.config.nodes[1].amqp_port}",
    )


async def bodies(client: Client, queue: str) -> list[bytes]:
    count = await client.count(queue)
    await client.consume(queue, no_ack=True)
    return [(await client.delivery()).body for _ in range(count)]


async def test_rabbitmq_move_preserves_bodies_properties_and_routing_keys(
    cluster: LocalCluster, command: Command
) -> None:
    contents = [b"", bytes(range(256)) * 5_000, *(b"%d" % number for number in range(2_500))]
    async with connected(cluster) as client:
        await client.exchange("shop", "fanout")
        for queue in ("old", "twin"):
            await client.declare(queue)
            await client.bind(queue, "shop")
        await client.declare("new@here", x_max_priority=5)
        await client.publish("old", *contents)
        await client.publish("a.key", b"urgent", exchange="shop", **PROPERTIES)
        ended = await command(*old_to_new(cluster), "--json")
        assert (ended.code, ended.document) == (OK, {"moved": len(contents) + 1, "left": 0})
        moved = await client.get("new@here")
        twin = await client.get("twin")
        assert (moved.body, moved.method.exchange, moved.method.routing_key) == (b"urgent", "shop", "a.key")
        assert moved.written == twin.written
        assert await bodies(client, "new@here") == contents
    assert (await command(*old_to_new(cluster))).out == "moved 0 messages\n"


async def test_rabbitmq_move_stores_the_same_record_as_the_amqp_listener(
    cluster: LocalCluster, command: Command
) -> None:
    properties = PROPERTIES | {"headers": {"first": 1, "raftmq-key": "ann", "last": True}}
    async with connected(cluster) as client, raftmq.connect(cluster.bootstrap) as admin:
        for queue in ("old", "twin", "new@here"):
            await client.declare(queue)
        for queue in ("old", "twin"):
            await client.bind(queue, "amq.fanout")
        await client.publish("a.key", b"keyed", exchange="amq.fanout", **properties)
        assert (await command(*old_to_new(cluster))).code == OK
        [moved], [twin] = [await admin.queues.receive(topic, "amqp", 1) for topic in ("new_x40_here", "twin")]
        assert (moved.key, moved.headers) == (b"ann", twin.headers)


async def test_a_dead_letter_that_rabbitmq_move_has_moved_is_unchanged_and_can_be_moved_back(
    cluster: LocalCluster, command: Command
) -> None:
    async with connected(cluster) as client, raftmq.connect(cluster.bootstrap) as admin:
        for queue in ("old", "twin"):
            await client.declare(queue)
            await client.bind(queue, "amq.fanout")
        await client.declare("jobs", x_dead_letter_exchange="amq.fanout")
        await client.declare("new@here")
        await client.publish("jobs", b"first", b"second")
        for _ in range(2):
            client.send(Basic.Reject((await client.get("jobs", no_ack=False)).tag, requeue=False))

        async def are_dead() -> bool:
            return await client.count("old") == await client.count("twin") == 2

        await until(are_dead)
        await client.bind("new@here", "amq.fanout")
        assert (await command(*old_to_new(cluster))).code == OK
        assert (await client.get("new@here")).written == (await client.get("twin")).written
        assert (await admin.queues.move_back("new_x40_here", "amqp")).moved == 1
        assert await client.drain("jobs") == [b"second"]


async def test_rabbitmq_move_leaves_messages_it_cannot_store_in_the_source_queue(
    cluster: LocalCluster, command: Command
) -> None:
    async with connected(cluster) as client, raftmq.connect(cluster.bootstrap) as admin:
        await client.declare("old")
        await client.publish("old", b"first", large := b"x" * 200_000, b"last")
        assert "queue new@here does not exist in raftmq" in (await command(*old_to_new(cluster))).err
        await admin.admin.create_topic("new_x40_here", partitions=1, max_batch_bytes=100_000)
        ended = await command(*old_to_new(cluster))
        assert (ended.code, ended.out, "MESSAGE_TOO_LARGE" in ended.err) == (REFUSED, "moved 1 message\n", True)
        assert (await client.drain("new@here"), await client.drain("old")) == ([b"first"], [large, b"last"])


async def test_rabbitmq_move_asks_before_the_destinations_length_limit_drops_messages(
    cluster: LocalCluster, command: Command
) -> None:
    async with connected(cluster) as client:
        await client.declare("old")
        await client.declare("new@here", x_max_length=3)
        await client.publish("old", b"1", b"2")
        assert (await command(*old_to_new(cluster))).code == OK
        await client.publish("old", b"3", b"4", b"5")
        asked = await command(*old_to_new(cluster))
        assert (asked.code, "up to 2 messages" in asked.err, await client.count("old")) == (USAGE, True, 3)
        assert (await command(*old_to_new(cluster), "--yes")).out == "moved 3 messages\n"


async def test_rabbitmq_move_explains_an_unusable_source_without_showing_the_password(
    cluster: LocalCluster, command: Command, closed_address: str
) -> None:
    async with connected(cluster) as client:
        await client.declare("new@here")
    *verb, url = old_to_new(cluster, "missing")
    for address, code, cause in (
        (url, REFUSED, "no queue 'missing'"),
        (f"{url}/shop", REFUSED, "NOT_ALLOWED"),
        (f"amqp://ann:hidden@{closed_address}", UNAVAILABLE, "cannot be reached"),
        (f"amqp://127.0.0.1:{cluster.config.nodes[0].client_port}", UNAVAILABLE, "does not speak AMQP"),
        ("ann:hidden@old", USAGE, "must have the form"),
    ):
        ended = await command(*verb, address)
        assert (ended.code, cause in ended.err, "hidden" in ended.err) == (code, True, False), ended.err


@pytest.mark.parametrize("end", [signal.SIGINT, pytest.param(signal.SIGKILL, marks=pytest.mark.slow)])
async def test_interrupted_rabbitmq_move_resumes_without_losing_messages(
    cluster: LocalCluster, command: Command, tmp_path: Path, end: signal.Signals
) -> None:
    contents = [b"%d" % number for number in range(8_000)]
    async with connected(cluster) as client:
        await client.declare("old")
        await client.declare("new@here")
        await client.publish("old", *contents)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "raftmq", *old_to_new(cluster), "--follow", "--bootstrap", cluster.bootstrap,
            cwd=tmp_path,
        )  # fmt: skip
        try:
            await until(lambda: client.count("new@here"))
        finally:
            process.send_signal(end)
        assert await process.wait() == (INTERRUPTED if end is signal.SIGINT else -end)

        async def is_empty() -> bool:
            assert (await command(*old_to_new(cluster))).code == OK
            [counts] = (await command("queue", "describe", "old", "amqp", "--json")).document["partitions"]
            return counts["done"] == len(contents)

        await until(is_empty)
        arrived = await bodies(client, "new@here")
    assert arrived == contents if end is signal.SIGINT else set(arrived) == set(contents)


# -- as any other queue ------------------------------------------------------------------------------------------------


async def test_cli_shows_amqp_queue_arguments_and_message_properties(cluster: LocalCluster, command: Command) -> None:
    async with connected(cluster) as client:
        await client.declare("w1@host", x_max_length=10)
        await client.bind("w1@host", "amq.topic", "#")
        await client.bind("w1@host", "amq.match", arguments={"size": 5, "unit": "", "x-match": "any"})
        await client.publish("a.key", b"hello", exchange="amq.topic", **PROPERTIES)
    declared = "'w1@host' with x-max-length=10"
    assert declared in (await command("queue", "list")).out
    assert [one["amqp"]["name"] for one in (await command("queue", "list", "--json")).document] == ["w1@host"]
    assert declared in (await command("queue", "describe", "w1@host", "amqp")).out
    assert "1 ready" in (await command("explain", "queue", "w1@host", "amqp")).out
    assert 'any of size=5 (int), unit=""' in (await command("exchange", "list")).out
    peek = "queue", "peek", "w1@host", "amqp", "--state", "ready"
    assert (await command(*peek)).out.splitlines()[1].split()[2:5] == ["amq.topic", "a.key", "hello"]
    [peeked] = (await command(*peek, "--json")).document
    assert peeked["amqp"]["properties"]["timestamp"] == 1_769_817_600
    headers = {"small": 1, "price": "1.50", "nested": {"list": [1, "a"]}, "raw": {"base64": "/w=="}}
    assert peeked["amqp"]["headers"] == headers
    assert (await command("queue", "receive", "w1_x40_host", "amqp", "--json")).document["amqp"] == peeked["amqp"]


async def test_explain_queue_reports_dead_letters_waiting_for_a_missing_exchange(
    cluster: LocalCluster, command: Command
) -> None:
    async with connected(cluster) as client:
        await client.declare("jobs", x_dead_letter_exchange="missing")
        await client.publish("jobs", b"rejected")
        client.send(Basic.Reject((await client.get("jobs", no_ack=False)).tag, requeue=False))
    assert (
        "exchange missing has not yet accepted 1 dead letter" in (await command("explain", "queue", "jobs", "amqp")).out
    )


async def test_amqp_queues_are_restored_from_a_backup_with_their_messages(
    cluster: LocalCluster, command: Command, tmp_path: Path
) -> None:
    await imported(command, SHOP)
    async with connected(cluster) as client:
        await client.publish("size.xl", b"one", b"two", exchange="shop", headers={"size": 5})
        await client.publish("sizes@home", b"urgent", b"urgent", **PROPERTIES)
        urgent = await client.get("sizes@home")
        await client.publish("orders", b"done", b"held")
        assert (await client.get("orders")).body == b"done"
        assert (await client.get("orders", no_ack=False)).body == b"held"
        assert await client.count("sizes@home") + await client.count("orders") == 3  # and the gets are safe
        before = await read_topology(cluster)
        assert (await command("backup", "backup")).code == OK
    restored = LocalCluster(clusters.configuration(tmp_path))
    (tmp_path / "cluster.yml").write_text(config.dump(restored.config))
    assert (await command("restore", "backup")).code == OK
    try:
        await restored.start_all()
        await restored.wait_ready()
        assert await read_topology(restored) == before
        async with connected(restored, 3) as client:
            await declare_shop(client)
            await client.publish("size.s", b"new", exchange="shop", headers={"unit": "m"})
            assert (await client.get("sizes@home")).written == urgent.written
            assert await client.drain("sizes@home") == [b"one", b"two", b"new"]
            held = await until(lambda: client.get("orders"))
            assert (held.body, held.method.redelivered, await client.get("orders")) == (b"held", True, None)
    finally:
        await clusters.end(restored)


async def test_rabbitmq_import_sets_a_vhosts_default_queue_type_but_never_overwrites_it(
    cluster: LocalCluster, command: Command
) -> None:
    async def has_type(wanted: str) -> bool:
        async with raftmq.connect(cluster.bootstrap) as client:
            vhosts = await client.admin.list_virtual_hosts()
        return any((vhost.name, vhost.default_queue_type) == ("typed", wanted) for vhost in vhosts)

    export = {"vhosts": [{"name": "typed", "metadata": {"default_queue_type": "quorum"}}]}
    assert (await imported(command, export))["left_out"] == []
    await until(lambda: has_type("quorum"))
    assert (await command("vhost", "alter", "typed", "--default-queue-type", "classic")).code == OK
    await until(lambda: has_type("classic"))
    assert [one["what"] for one in (await imported(command, export))["left_out"]] == ["default queue types"]
    assert await has_type("classic")
