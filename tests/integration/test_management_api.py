"""RabbitMQ's management API, on a real node with TLS and ACLs that loads a RabbitMQ definitions file at start."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from urllib.parse import quote

import pytest
import pytest_asyncio
from pamqp.commands import Basic, Queue

from raftmq.server.definitions.rabbitmq.export_schema import validate_definitions
from raftmq.server.definitions.rabbitmq.import_plan import plan_vhost_import
from tests.protocols.amqp.client import dialled, rejection
from tests.rabbitmq.exports import binding, exchange, permission, policy, queue, user
from tests.support.integration.management_api import Node, secured_node

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

EXPORT = {
    "vhosts": [{"name": "/", "default_queue_type": "classic"}, {"name": "live", "default_queue_type": "quorum"}],
    "users": [user("root", "root") | {"tags": ["administrator"]}, user("ann", "ann"), user("admin", "admin")],
    "permissions": [permission("ann", "/", r"^work\..*", r"^work\..*", r"^work\..*")],
    "policies": [policy("short", r"^work\.", {"max-length": 9, "ha-mode": "all"}, "queues")],
    "parameters": [
        {"vhost": "/", "component": "operator_policy", "name": "cap", "value": {"pattern": "^$", "definition": {}}}
    ],
    "queues": [
        *(queue("work.a/b", {"x-max-length": 70}), queue("work.c"), queue("secret"), queue("q", vhost="live")),
        queue("audit", {"x-queue-type": "stream", "x-max-age": "7D"}),
    ],
    "exchanges": [exchange("shop", "headers"), exchange("ring", "x-consistent-hash", {"hash-header": "tenant"})],
    "bindings": [
        binding("shop", "secret", "key") | {"arguments": {"x-match": "any", "size": 3, "kind": "a"}},
        binding("ring", "audit", "2"),
    ],
}
KEDA = "queues/%2F?page=1&use_regex=true&pagination=false&name={}&page_size={}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Node]:
    async with secured_node(tmp_path_factory.mktemp("management"), EXPORT, console=False) as found:
        yield found


async def test_queues_have_the_counts_that_flower_and_keda_read(node: Node) -> None:
    async with dialled(node.amqp_port) as amqp:
        await amqp.open("root", "root")
        await amqp.declare("work.transient", lasts=False, exclusive=True)
        await amqp.publish("work.a/b", b"1", b"2", b"3")
        await amqp.get("work.a/b", no_ack=False)
        found = await node.get("queues/%2F/work.a%2Fb")
        assert [found[f"messages{part}"] for part in ("", "_ready", "_unacknowledged")] == [3, 2, 1]
        assert (found["policy"], found["arguments"]) == ("short", {"x-max-length": 70})
        page = await node.get(KEDA.format("%5EWORK%5C.%28%3F%21c%29", 100))
        assert [(one["name"], one["messages"]) for one in page["items"]] == [("work.a/b", 3), ("work.transient", 0)]
        assert (await node.get(KEDA.format("work", 2)))["page_count"] == 2
        assert (await node.get("queues?columns=name&sort=messages&sort_reverse=true"))[0] == {"name": "work.a/b"}
        overview = await node.get("overview")
        assert (overview["object_totals"]["channels"], overview["churn_rates"]["queue_created"]) == (1, 0)
        assert (overview["queue_totals"]["messages"], overview["object_totals"]["queues"]) == (3, 6)
        assert [(one["user"], one["vhost"]) for one in await node.get("vhosts/%2F/connections")] == [("root", "/")]
        assert await node.get("vhosts/live/connections") == []


async def test_management_api_lists_a_stream_queue_with_its_message_and_consumer_counts(node: Node) -> None:
    async with dialled(node.amqp_port) as amqp:
        await amqp.open("root", "root")
        await amqp.publish("any", b"1", b"2", exchange="ring")
        await amqp.consume("audit", 1, arguments={"x-stream-offset": "first"})
        assert (await amqp.delivery()).body == b"1"
        found = await node.get("queues/%2F/audit")
        assert [found[name] for name in ("type", "state", "messages", "consumers")] == ["stream", "running", 2, 1]
        assert [one["queue"]["name"] for one in await node.get("consumers")] == ["audit"]
        await amqp.close()


async def test_declaring_or_consuming_an_amqp_stream_queue_is_refused_without_queue_permissions(node: Node) -> None:
    async with dialled(node.amqp_port) as amqp, dialled(node.amqp_port) as root:
        await amqp.open("ann", "ann")
        await root.open("root", "root")
        for name in ("audit", "missing"):
            assert (await rejection(amqp.consume(name, 1, arguments={"x-stream-offset": 0}))).code == 404
            assert (await rejection(amqp.declare(name, x_queue_type="stream"))).code == 403
        await amqp.declare("work.log", x_queue_type="stream")
        await amqp.consume("work.log", 1)
        await root.publish("work.log", b"own")
        assert (await amqp.delivery()).body == b"own"
        await amqp.call(Queue.Delete(queue="work.log"))
        await amqp.close()
        await root.close()
    assert (await node.request("queues/%2F/audit", "ann:ann"))[0] == 404


async def test_management_api_has_the_feature_flags_and_stats_that_nservicebus_requires(node: Node) -> None:
    flags = {one["name"]: one["state"] for one in await node.get("feature-flags", "ann:ann")}
    assert flags == {"quorum_queue": "enabled", "stream_queue": "enabled"}
    assert (await node.get("overview", "ann:ann"))["disable_stats"] is False


async def test_management_api_lists_channels_and_consumers(node: Node) -> None:
    async with dialled(node.amqp_port) as amqp:
        await amqp.open("root", "root")
        await amqp.publish("work.c", b"1")
        tag = await amqp.consume("work.c", prefetch=7, exclusive=True)
        delivery = await amqp.delivery()
        (consumer,) = await node.get("consumers/%2F")
        fields = [consumer[key] for key in ("consumer_tag", "queue", "prefetch_count", "ack_required", "exclusive")]
        assert fields == [tag, {"name": "work.c", "vhost": "/"}, 7, True, True]
        assert (consumer["active"], consumer["consumer_timeout"]) == (True, 1_800_000)
        details = consumer["channel_details"]
        channel = await node.get(f"channels/{quote(details['name'])}")
        assert channel.pop("consumer_details") == [consumer]
        assert [channel[key] for key in ("number", "confirm", "messages_unacknowledged")] == [1, True, 1]
        assert await node.get(f"connections/{quote(details['connection_name'])}/channels") == [channel]
        assert await node.get("consumers/live") == await node.get("vhosts/live/channels") == []
        amqp.send(Basic.Ack(delivery.tag))
        await amqp.close()


async def test_management_api_lists_users_and_permissions_without_secrets(node: Node) -> None:
    assert await node.get("users/ann") == {"name": "ann", "tags": [], "limits": {}}
    assert [one["name"] for one in await node.get("users") if one["tags"]] == ["admin", "root"]
    work = r"^(work\..*)$"
    assert await node.get("users/ann/permissions") == [permission("ann", "/", work, work, work)]
    assert await node.get("permissions/live/root") == permission("root", "live")


async def test_management_api_reports_node_memory_and_uptime(node: Node) -> None:
    found = await node.get("nodes/shop@node-1")
    assert (found["running"], found["mem_used"] > 0, found["uptime"] > 0) == (True, True, True)


async def test_management_api_shows_only_resources_that_acls_allow(node: Node) -> None:
    for path in ("queues", "exchanges", "bindings", "vhosts"):
        text = json.dumps(await node.get(path, "ann:ann"))
        assert not any(f'"{name}"' in text for name in ("secret", "shop", "live")), path
    assert [one["name"] for one in await node.get("queues/%2F", "ann:ann")] == ["work.a/b", "work.c"]
    denied = (
        "connections channels consumers consumers/%2F definitions nodes nodes/shop@node-1 users users/ann permissions "
        "permissions/%2F/root users/admin/permissions operator-policies/%2F/cap parameters"
    )
    statuses = {"queues/%2F/secret": 404, "queues/live": 404, **dict.fromkeys(denied.split(), 403)}
    assert (await node.get("overview", "ann:ann"))["listeners"] == []
    assert {path: (await node.request(path, "ann:ann"))[0] for path in statuses} == statuses


async def test_management_api_requires_login_and_definitions_cannot_create_an_administrator(node: Node) -> None:
    for login in ("", "root:wrong", "admin:admin"):
        assert (await node.request("overview", login))[0] == 401
    assert (await node.request("health/checks/alarms", ""))[0] == 401


async def test_management_api_exports_the_imported_rabbitmq_definitions_except_for_users(node: Node) -> None:
    exported = await node.get("definitions")
    assert (exported["users"], "password" in json.dumps(exported)) == ([], False)
    for vhost in ("/", "live"):
        before, after = (plan_vhost_import(validate_definitions(document), vhost) for document in (EXPORT, exported))
        assert after == before
    assert (await node.get("definitions/live"))["queues"] == [
        {"name": "q", "durable": True, "auto_delete": False, "arguments": {"x-queue-type": "quorum"}}
    ]
    assert [one["default_queue_type"] for one in await node.get("vhosts")] == ["classic", "quorum"]


@pytest.mark.parametrize(
    "path, status",
    [
        ("aliveness-test/%2F", 200),
        ("health/checks/alarms", 200),
        ("health/checks/node-is-quorum-critical", 200),
        ("health/checks/protocol-listener/amqp", 200),
        ("health/checks/protocol-listener/AMQP0-9-1,https", 200),
        ("health/checks/protocol-listener/amqps", 503),
        ("health/checks/protocol-listener/amqp,http", 503),
        ("health/checks/protocol-listener/mqtt", 503),
        ("health/checks/port-listener/1", 503),
        ("health/checks/port-listener/amqp", 400),
        ("health/checks/certificate-expiration/1/days", 200),
        ("health/checks/certificate-expiration/99/years", 503),
        ("health/checks/certificate-expiration/1/ages", 400),
        ("operator-policies/%2F/cap", 200),
        ("operator-policies/%2F/short", 404),
        ("parameters/operator_policy/%2F/cap", 200),
        ("users/nobody/permissions", 404),
        ("permissions/live/ann", 404),
        ("queues/detailed", 200),
        ("vhost-limits", 200),
        ("shovels", 404),
        ("federation-links/%2F", 404),
        ("exchanges/%2F/amq.default", 200),
        ("queues/%2F/%FF%00", 404),
        ("queues/%2F/a/b/c", 404),
        ("queues?page=9", 400),
        (KEDA.format("x", 501), 400),
        (KEDA.format("a.%7B40%7Db", 1), 400),
    ],
)
async def test_management_api_paths_return_the_expected_http_status(node: Node, path: str, status: int) -> None:
    assert (await node.request(path))[0] == status


async def test_management_api_is_read_only_without_the_console(node: Node) -> None:
    assert (await node.request("queues/%2F/secret", method="DELETE"))[0] == 405
    assert (await node.get("queues/%2F/secret"))["name"] == "secret"
