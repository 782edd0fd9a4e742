"""A mirror between two real nodes copies and compares definitions, and the commands report what differs."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any

import pytest
import pytest_asyncio

from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import connect
from raftmq.client.client import Client
from raftmq.common import rpc_methods
from raftmq.core.records.protobuf_wire import encode_record
from raftmq.mirror import state_catalog
from raftmq.mirror.batch_builder import pack
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.destination import Destination
from raftmq.mirror.findings import Kind
from raftmq.mirror.source import RecordSlice, SourceTopic
from raftmq.protocols.amqp.declarations import Declaration
from raftmq.settings import QueueSettings
from raftmq.testing.cluster_launcher import configuration, running_cluster
from raftmq.v1 import admin_pb2, rules_pb2
from tests.support.mirrors import differences, mirroring

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

VHOST = "live"
ORDERS = "live~orders"
SHOP = "live~shop"


@dataclass
class Pair:
    east: Client
    west: Client
    west_address: str

    async def command(self, *arguments: str) -> tuple[int | None, Any]:
        """Run a mirror command in the west, and return its exit code and its JSON output."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "raftmq", "mirror", *arguments, "--json", "--bootstrap", self.west_address,
            stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        out, _ = await process.communicate()
        return process.returncode, json.loads(out)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    east, west = (LocalCluster(configuration(name, tmp_path_factory.mktemp(name), 1)) for name in ("east", "west"))
    async with (
        running_cluster(east),
        running_cluster(west),
        connect(east.bootstrap) as one,
        connect(west.bootstrap) as other,
    ):
        yield Pair(one, other, west.bootstrap)


@pytest_asyncio.fixture(loop_scope="module")
async def pair(nodes: Pair) -> AsyncIterator[Pair]:
    """The east has a virtual host with a queue, to which an exchange routes."""
    await nodes.east.admin.create_virtual_host(VHOST)
    await nodes.east.admin.create_topic(ORDERS, partitions=1, queue_groups={"work": QueueSettings()})
    await nodes.east.exchanges.declare(SHOP, "topic")
    await nodes.east.exchanges.bind(SHOP, topic=ORDERS, routing_key="order.*")
    yield nodes
    for client in (nodes.east, nodes.west):
        await client.admin.create_virtual_host(VHOST)
        await client.admin.delete_virtual_host(VHOST, force=True)


async def exported(client: Client, include: Sequence[str] = ()) -> dict[str, Any]:
    return {one.kind: await one.export(MirrorConnection(client)) for one in state_catalog.copied_definitions(include)}


async def test_exchange_routes_publishes_to_its_queue_after_a_mirror_failover_and_after_a_failback(pair: Pair) -> None:
    east = pair.east
    west = pair.west
    await east.exchanges.declare("live~z-unrouted", "headers")
    await east.exchanges.declare("live~a-front", "direct", alternate="live~z-unrouted")
    await east.exchanges.bind("live~a-front", to_exchange=SHOP, routing_key="order.paid")
    await east.exchanges.bind("live~z-unrouted", topic=ORDERS, headers={"b": b"1", "a": b""})
    await east.queues.set_group(ORDERS, "work", QueueSettings(dead_letter_exchange="live~z-unrouted"))
    await east.policies.set("limit", ".*", {"max-length": 10}, vhost=VHOST)
    quorum = admin_pb2.AlterVirtualHostRequest(name=VHOST, default_queue_type="quorum")
    await MirrorConnection(east).write(rpc_methods.ALTER_VIRTUAL_HOST, quorum)
    wanted = await exported(east)
    for count, (source, standby) in enumerate([(east, west), (west, east)], 1):
        async with mirroring(source, standby):
            assert await differences(standby, ORDERS) == []
            await Destination(standby).promote(ORDERS)
        assert await exported(standby) == wanted
        (group,) = await standby.queues.list_groups(ORDERS)
        assert (group.policy, group.settings.dead_letter_exchange) == ("limit", "live~z-unrouted")
        await standby.publish("live~a-front", b"paid", routing_key="order.paid")
        assert (await standby.list_offsets(ORDERS))[0].high_watermark == count
        await source.admin.delete_topic(ORDERS)


async def test_mirror_copies_changes_and_deletions_of_exchanges_bindings_and_policies(pair: Pair) -> None:
    east = pair.east
    await east.exchanges.declare("live~old", "fanout")
    await east.exchanges.bind("live~old", topic=ORDERS)
    await east.policies.set("limit", ".*", {"max-length": 10}, vhost=VHOST)
    async with mirroring(east, pair.west):
        assert await differences(pair.west, ORDERS) == []
        for name in ("live~old", SHOP):
            await east.exchanges.delete(name)
        await east.exchanges.declare(SHOP, "direct")
        await east.exchanges.bind(SHOP, topic=ORDERS, routing_key="paid")
        await east.policies.delete("limit", vhost=VHOST)
        assert await differences(pair.west, ORDERS) == []
    assert await exported(pair.west) == await exported(east)


async def test_definitions_deleted_while_the_mirror_was_stopped_are_reported(pair: Pair) -> None:
    east = pair.east
    west = pair.west
    await east.admin.create_virtual_host("former")
    await east.exchanges.declare("live~old", "fanout")
    async with mirroring(east, west):
        assert await differences(west, ORDERS) == []
    await east.admin.delete_virtual_host("former")
    await east.exchanges.delete("live~old")
    async with mirroring(east, west):
        assert await differences(west, ORDERS) == [Kind.EXCHANGES, Kind.VIRTUAL_HOSTS]
        await west.exchanges.delete("live~old")
        await west.admin.create_topic("former~own", partitions=1)
        assert await differences(west, ORDERS) == []
    await west.admin.delete_virtual_host("former", force=True)


async def test_partial_mirror_copies_only_the_exchanges_that_route_to_its_topics(pair: Pair) -> None:
    east = pair.east
    await east.admin.create_topic("live~audit", partitions=1)
    for name in ("live~front", "live~unrelated"):
        await east.exchanges.declare(name, "fanout")
        await east.exchanges.bind(name, topic="live~audit")
    await east.exchanges.bind("live~front", to_exchange=SHOP)
    await east.policies.set("unrelated", "^audit$", {"max-length": 10}, vhost=VHOST)
    async with mirroring(east, pair.west, ORDERS):
        code, verdict = await pair.command("verify")
    assert (code, verdict["complete"]) == (0, True)
    assert [one["text"].split()[1] for one in verdict["limits"] if one["kind"] == Kind.BINDINGS] == ["live~front"]
    assert [(one.name, len(one.bindings)) for one in await pair.west.exchanges.list()] == [("live~front", 1), (SHOP, 1)]
    assert not await pair.west.policies.list()


async def test_mirror_preserves_stream_policies_and_consistent_hash_routing(pair: Pair) -> None:
    east = pair.east
    west = pair.west
    stream = "live~log"
    label = Declaration("log", arguments={"x-queue-type": "stream"}).label
    await east.admin.create_topic(stream, partitions=1, amqp_settings=label)
    await east.policies.set("week", "^log$", {"max-age": "7D"}, vhost=VHOST)
    await east.exchanges.declare("live~ring", "consistent_hash")
    for topic in (ORDERS, stream):
        await east.exchanges.bind("live~ring", topic=topic, routing_key="1")
    async with mirroring(east, west):
        assert await differences(west, stream) == []
    assert (await west.admin.describe_topic(stream)).amqp_settings == label
    assert [policy.name for policy in await west.policies.list()] == ["week"]
    routes = [
        [(await client.exchanges.trace("live~ring", routing_key=f"{key}")).topics for key in range(20)]
        for client in (east, west)
    ]
    assert routes[0] == routes[1]
    assert {topic for (topic,) in routes[0]} == {ORDERS, stream}


async def test_unmirrored_delayed_messages_are_reported_as_a_difference(pair: Pair) -> None:
    east = pair.east
    holding = "live~raftmq.delayed"
    await east.exchanges.declare("live~later", "fanout", label='{"arguments": {"x-delayed-type": "fanout"}}')
    await east.exchanges.bind("live~later", topic=ORDERS)
    async with mirroring(east, pair.west, ORDERS):
        assert await differences(pair.west, ORDERS) == []
        await east.admin.create_topic(holding, partitions=1, queue_groups={"amqp": QueueSettings()})
        async with east.producer(holding) as producer:
            await producer.send(b"tomorrow", deliver_after_ms=86_400_000)
        assert await differences(pair.west, ORDERS) == [Kind.TOPICS]


async def test_mirror_promotion_is_refused_until_policy_and_exchange_differences_are_accepted(pair: Pair) -> None:
    west = pair.west
    await pair.east.policies.set("limit", ".*", {"max-length": 1}, vhost=VHOST)
    await west.admin.create_virtual_host(VHOST)
    await west.admin.create_topic("live~own", partitions=1)
    await west.exchanges.declare(SHOP, "direct")
    await west.exchanges.bind(SHOP, topic="live~own", routing_key="own")
    async with mirroring(pair.east, west):
        verified, refused = await asyncio.gather(
            pair.command("verify"), pair.command("promote", "*", "--yes", "--accept", "policies")
        )
        for code, verdict in (verified, refused):
            assert (code, verdict["complete"]) == (1, False)
            assert [one["kind"] for one in verdict["differences"]] == [Kind.EXCHANGES, Kind.POLICIES]
        assert (await west.admin.describe_topic(ORDERS)).mirror_source
    assert not await west.policies.list()
    assert (await west.exchanges.trace(SHOP, routing_key="own")).topics == ("live~own",)

    (code, _), (_, last_known) = await asyncio.gather(
        pair.command("verify", "--wait", "0.5"), pair.command("promote", "*", "--force", "--dry-run")
    )
    assert (code, last_known["differences"]) == (3, verdict["differences"])
    async with mirroring(pair.east, west):
        assert (await pair.command("promote", "*", "--yes", "--accept", "policies", "--accept", "exchanges"))[0] == 0
    assert not (await west.admin.describe_topic(ORDERS)).mirror_source


async def test_mirror_copies_acls_and_quotas_only_on_request(pair: Pair) -> None:
    east = MirrorConnection(pair.east)
    kinds = (Kind.ACLS, Kind.QUOTAS)
    read = rules_pb2.ACCESS_OPERATION_READ
    write = rules_pb2.ACCESS_OPERATION_WRITE
    rule = {"user": "shop", "resource": rules_pb2.RESOURCE_KIND_TOPIC, "name": "*"}
    await east.write(rpc_methods.ADD_RULES, rules_pb2.AddRulesRequest(rules=[{**rule, "allow": [read, write]}]))
    quota = admin_pb2.SetQuotaRequest(quota={"client_id": "shop", "requests_per_s": 5})
    await east.write(rpc_methods.SET_QUOTA, quota)
    async with mirroring(pair.east, pair.west):
        assert await differences(pair.west, ORDERS) == []
    assert [(await exported(pair.west, kinds))[kind] for kind in kinds] == [{}, {}]
    async with mirroring(pair.east, pair.west, include=kinds):
        assert await differences(pair.west, ORDERS) == []
        revoked = rules_pb2.RemoveRulesRequest(rules=[{**rule, "allow": [write]}])
        await east.write(rpc_methods.REMOVE_RULES, revoked)
        assert await differences(pair.west, ORDERS) == []
    assert await exported(pair.west, kinds) == await exported(pair.east, kinds)


async def test_mirror_accepts_a_record_of_the_largest_amqp_message(pair: Pair) -> None:
    destination = Destination(pair.east)
    value = os.urandom(16 * 1024 * 1024)
    await destination.create(SourceTopic("live~scans", "a test", 1, {}), 0)
    (append,) = pack(RecordSlice(1, [0], [encode_record(None, value)]), 0)
    await destination.append(await pair.east.admin.describe_topic("live~scans"), 0, append, 1)
    assert (await pair.east.list_offsets("live~scans"))[0].high_watermark == 1
