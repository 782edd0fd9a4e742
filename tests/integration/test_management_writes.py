"""Writes in RabbitMQ's management API. The first tests also run against the RabbitMQ at RAFTMQ_TEST_RABBITMQ_API, such
as http://guest:guest@127.0.0.1:15672, to show that it answers alike."""

from __future__ import annotations

import base64
import os
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

import pytest
import pytest_asyncio
from yarl import URL

from raftmq.cli.local_cluster import LocalCluster
from tests.integration.workload import until
from tests.protocols.amqp.client import dialled, rejection
from tests.rabbitmq.exports import binding, exchange, permission, policy, queue, user
from tests.support.cli.subprocesses import run
from tests.support.integration.management_api import Node, secured_node

pytestmark = pytest.mark.integration
in_module_loop = pytest.mark.asyncio(loop_scope="module")

WORK = r"^work\..*"
EXPORT = {
    "users": [user("root", "root") | {"tags": ["administrator"]}, user("ann", "ann")],
    "permissions": [permission("ann", "/", WORK, WORK, WORK)],
    "queues": [queue("secret")],
}
ALL = {"configure": ".*", "write": ".*", "read": ".*"}
QUORUM = {"durable": True, "arguments": {"x-queue-type": "quorum"}}


def message(key: str, payload: str = "x", **fields: Any) -> dict[str, Any]:
    return {"routing_key": key, "payload": payload, "payload_encoding": "string", "properties": {}} | fields


def take(ackmode: str = "ack_requeue_false", **fields: Any) -> dict[str, Any]:
    return {"count": 10, "ackmode": ackmode, "encoding": "auto"} | fields


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("management")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(folder: Path) -> AsyncIterator[Node]:
    async with secured_node(folder, EXPORT, console=True) as found:
        yield found


@pytest_asyncio.fixture(loop_scope="module", params=["raftmq", "RabbitMQ"])
async def broker(request: pytest.FixtureRequest, node: Node) -> AsyncIterator[Node]:
    """Yield either broker with the empty virtual host "shop"."""
    if request.param == "RabbitMQ":
        if not (url := URL(os.environ.get("RAFTMQ_TEST_RABBITMQ_API", ""))):
            pytest.skip("needs the URL of a RabbitMQ's management API in RAFTMQ_TEST_RABBITMQ_API")
        node = Node(str(url.origin()), login=f"{url.user}:{url.password}")
    await node.write("PUT vhosts/shop", {})
    yield node
    await node.write("DELETE vhosts/shop")


@in_module_loop
async def test_writes_have_the_statuses_of_rabbitmq(broker: Node) -> None:
    limit = {"pattern": "^jobs$", "definition": {"max-length": 5}, "apply-to": "queues", "priority": 1}
    steps = [
        ("PUT vhosts/shop", {"description": "", "tags": "", "tracing": False}, 204),
        ("DELETE vhost-limits/shop/max-queues", None, 204),
        ("PUT queues/nowhere/jobs", {}, 404),
        ("PUT queues/shop/jobs", {"durable": "true", "auto_delete": False, "arguments": {"x-max-length": 9}}, 201),
        ("PUT queues/shop/jobs", {"durable": True, "arguments": {"x-max-length": 9}}, 204),
        ("PUT queues/shop/jobs", {"durable": True, "arguments": {"x-max-length": 8}}, 400),
        ("PUT queues/shop/bad", {"durable": True, "arguments": {"x-message-ttl": "soon"}}, 400),
        ("PUT queues/shop/bad", b"{", 400),
        ("PUT exchanges/shop/events", {"type": "topic", "durable": True}, 201),
        ("PUT exchanges/shop/events", {"type": "topic", "durable": True}, 204),
        ("PUT exchanges/shop/events", {"type": "fanout", "durable": True}, 400),
        ("PUT exchanges/shop/bad", {"type": "magic"}, 400),
        ("POST bindings/shop/e/events/q/jobs", {"routing_key": "job.#"}, 201),
        ("POST bindings/shop/e/events/q/missing", {}, 404),
        ("POST exchanges/shop/events/publish", message("job.1"), 200),
        ("POST exchanges/shop/events/publish", {"payload": "no routing key"}, 400),
        ("POST exchanges/shop//publish", message("nowhere"), 200),
        ("POST exchanges/shop/missing/publish", message("job.1"), 404),
        ("DELETE exchanges/shop/events?if-unused=true", None, 400),
        ("DELETE queues/shop/jobs?if-empty=true", None, 400),
        ("DELETE queues/shop/jobs/contents", None, 204),
        ("POST queues/shop/missing/get", take(), 404),
        ("PUT policies/shop/short", limit, 201),
        ("PUT policies/shop/short", limit | {"priority": 2}, 204),
        ("PUT policies/shop/bad", limit | {"definition": {"max-lenght": 5}}, 400),
        ("PUT operator-policies/shop/short", limit, 201),
        ("DELETE operator-policies/shop/short", None, 204),
        ("DELETE policies/shop/short", None, 204),
        ("DELETE policies/shop/short", None, 404),
        ("PUT users/carol", {"password": "first secret", "tags": ["management"]}, 201),
        ("PUT users/carol", {"password": "second secret", "tags": ""}, 204),
        ("PUT permissions/shop/carol", ALL, 201),
        ("PUT permissions/shop/carol", ALL | {"configure": ""}, 204),
        ("PUT permissions/shop/carol", {"read": ".*"}, 400),
        ("DELETE permissions/shop/carol", None, 204),
        ("DELETE permissions/shop/carol", None, 404),
        ("DELETE users/carol", None, 204),
        ("DELETE users/carol", None, 404),
        ("POST users/bulk-delete", {"users": ["carol"]}, 204),
        ("DELETE queues/shop/jobs?if-empty=true", None, 204),
        ("DELETE queues/shop/jobs", None, 404),
        ("DELETE exchanges/shop/events", None, 204),
        ("DELETE exchanges/shop/events", None, 404),
        ("DELETE vhosts/nowhere", None, 404),
        ("POST queues/shop/jobs", {}, 405),
    ]
    assert [(line, await broker.status(line, body)) for line, body, _ in steps] == [(one[0], one[2]) for one in steps]


@in_module_loop
@pytest.mark.parametrize("durable", [True, False])
async def test_terraform_finds_and_deletes_each_binding_by_its_location(broker: Node, durable: bool) -> None:
    await broker.write("PUT queues/shop/a%2Fb", {"durable": durable, "arguments": {"x-max-length": 9}})
    assert (await broker.get("queues/shop/a%2Fb"))["arguments"]["x-max-length"] == 9
    await broker.write("PUT exchanges/shop/all", {"type": "fanout", "durable": True})
    wanted = [("", {}), ("a.# ~/%", {}), ("k", {"x-match": "any", "size": 3}), ("k", {"x-match": "all", "size": 3})]
    for between in ("amq.headers/q/a%2Fb", "amq.topic/q/a%2Fb", "amq.headers/e/all"):
        path = f"bindings/shop/e/{between}"
        keys = []
        for key, arguments in wanted:
            await broker.write(f"POST {path}", {"routing_key": key, "arguments": arguments})
            keys.append(unquote(broker.location.rpartition("/")[2]))
        listed = {row["properties_key"]: (row["routing_key"], row["arguments"]) for row in await broker.get(path)}
        assert listed == dict(zip(keys, wanted, strict=True))
        for left, key in reversed(list(enumerate(keys))):
            await broker.write(f"DELETE {path}/{quote(key, safe='')}")
            assert len(await broker.get(path)) == left


@in_module_loop
@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("queues", {"durable": True, "arguments": {"x-queue-type": "classic", "x-queue-mode": "lazy"}}),
        ("queues", {"durable": False, "arguments": {"x-queue-type": "classic", "x-queue-mode": "lazy"}}),
        (
            "queues",
            {"durable": True, "auto_delete": True, "arguments": {"x-queue-type": "classic", "x-expires": 10**6}},
        ),
        ("queues", {"durable": True, "arguments": {"x-queue-type": "quorum", "x-quorum-initial-group-size": 1}}),
        ("queues", {"durable": True, "arguments": {"x-queue-type": "stream", "x-initial-cluster-size": 1}}),
        ("exchanges", {"durable": False, "auto_delete": True, "type": "topic", "arguments": {"hash-header": "id"}}),
    ],
)
async def test_terraform_reads_back_what_it_declared(broker: Node, kind: str, body: dict[str, Any]) -> None:
    first = body | {"arguments": body["arguments"] | {"owner": ["é", 1.5, True]}}
    await broker.write(f"PUT {kind}/shop/one", first)
    await broker.write(f"PUT {kind}/shop/one", body | {"arguments": body["arguments"] | {"owner": "x" * 5_000}})
    row = await broker.get(f"{kind}/shop/one")
    assert {name: row[name] for name in first} == first


@in_module_loop
@pytest.mark.extended
@pytest.mark.parametrize("durable", [True, False])
async def test_terraform_reads_back_x_match_as_it_was_spelled(broker: Node, durable: bool) -> None:
    await broker.write("PUT queues/shop/jobs", {"durable": durable})
    path = "bindings/shop/e/amq.headers/q/jobs"
    for arguments in ({"a": "b"}, {"x-match": "all"}, {"x-match": "any-with-x", "a": 1}, {"x-match": "all", "x-a": 1}):
        await broker.write(f"POST {path}", {"routing_key": "k", "arguments": arguments})
        key = unquote(broker.location.rpartition("/")[2])
        assert [(row["properties_key"], row["arguments"]) for row in await broker.get(path)] == [(key, arguments)]
        await broker.write(f"DELETE {path}/{quote(key, safe='')}")
    assert await broker.get(path) == []


@in_module_loop
@pytest.mark.extended
async def test_export_has_the_ignored_arguments_of_an_import_and_another_import_does_not_compare_them(
    node: Node,
) -> None:
    def export(arguments: dict[str, Any], match: dict[str, str]) -> dict[str, Any]:
        return {
            "queues": [queue("jobs", arguments)],
            "exchanges": [exchange("events", "headers", arguments)],
            "bindings": [binding("events", "jobs") | {"arguments": {"a": "b", **match}}],
        }

    await node.write("PUT vhosts/copy", {})
    await node.write("POST definitions/copy", export({"x-queue-mode": "lazy"}, {}))
    assert await node.write("POST definitions/copy", export({}, {"x-match": "all"})) is None, "there is no warning"
    exported = await node.get("definitions/copy")
    arguments = [row["arguments"] for kind in ("queues", "exchanges", "bindings") for row in exported[kind]]
    assert arguments == [{"x-queue-mode": "lazy"}, {"x-queue-mode": "lazy"}, {"a": "b"}]
    await node.write("DELETE vhosts/copy")


@in_module_loop
async def test_nservicebus_sees_the_delivery_limit_and_lifts_it(broker: Node) -> None:
    assert (await broker.get("overview"))["rabbitmq_version"].startswith("4.")
    await broker.write("PUT queues/shop/sales", QUORUM)

    async def has_limit(*limits: object) -> bool:  # RabbitMQ reports it after a few seconds.
        return (await broker.get("queues/shop/sales")).get("delivery_limit") in limits

    await until(partial(has_limit, 20))
    lifted = {"pattern": "^sales$", "apply-to": "quorum_queues", "definition": {"delivery-limit": 100_000}}
    await broker.write("PUT policies/shop/nsb.sales.delivery-limit", lifted)
    await broker.write("POST exchanges/shop/amq.default/publish", message("sales"))
    for _ in range(25):
        assert len(await broker.write("POST queues/shop/sales/get", take("reject_requeue_true", count=1))) == 1
    await until(partial(has_limit, 100_000, "unlimited"))
    assert (await broker.get("queues/shop/sales"))["consumers"] == 0, "getting is not consuming"


@in_module_loop
async def test_published_message_is_got_with_its_properties(broker: Node) -> None:
    await broker.write("PUT queues/shop/jobs", {"durable": True})
    properties = {"delivery_mode": 2, "message_id": "é", "timestamp": 7, "headers": {"a": [1, "b"], "c": {"d": True}}}
    publish = "POST exchanges/shop/amq.default/publish"
    binary = base64.b64encode(b"\xff" * 300_000).decode()
    assert await broker.write(publish, message("jobs", "socks", properties=properties)) == {"routed": True}
    assert await broker.write(publish, message("jobs", binary, payload_encoding="base64")) == {"routed": True}
    assert await broker.write(publish, message("nowhere")) == {"routed": False}

    first, second = await broker.write("POST queues/shop/jobs/get", take("ack_requeue_true", truncate=3))
    assert first == {
        "payload_bytes": 5, "redelivered": False, "exchange": "", "routing_key": "jobs", "message_count": 1,
        "properties": properties, "payload": "soc", "payload_encoding": "string",
    }  # fmt: skip
    assert (second["payload"], second["payload_encoding"]) == ("////", "base64")
    again = await broker.write("POST queues/shop/jobs/get", take())
    assert [(one["payload"], one["redelivered"]) for one in again] == [("socks", True), (binary, True)]
    assert await broker.write("POST queues/shop/jobs/get", take()) == []


@in_module_loop
async def test_import_creates_what_is_missing_updates_policies_and_keeps_a_queue_that_differs(broker: Node) -> None:
    def export(length: int) -> dict[str, Any]:
        parts = {
            "queues": [queue("jobs", {"x-max-length": length})],
            "exchanges": [exchange("events", "topic")],
            "bindings": [binding("events", "jobs", "#")],
            "policies": [policy("short", "^none$", {"max-length": length})],
        }
        return {kind: [{**item, "vhost": "shop"} for item in items] for kind, items in parts.items()}

    await broker.write("POST definitions/shop", export(1))
    await broker.write("POST definitions", export(2))
    assert (await broker.get("policies/shop/short"))["definition"] == {"max-length": 2}
    assert (await broker.get("queues/shop/jobs"))["arguments"]["x-max-length"] == 1
    assert await broker.write("POST exchanges/shop/events/publish", message("any")) == {"routed": True}


@in_module_loop
async def test_writes_need_the_permissions_of_amqp_and_of_the_commands(node: Node) -> None:
    await node.write("PUT queues/%2F/work.own", {}, "ann:ann")
    await node.write("POST exchanges/%2F/amq.default/publish", message("secret"))
    denied = [
        ("PUT queues/%2F/other", {}, 403),
        ("PUT queues/%2F/work.leak", {"arguments": {"x-dead-letter-exchange": ""}}, 404),
        ("PUT exchanges/%2F/other", {}, 403),
        ("POST bindings/%2F/e/amq.topic/q/work.own", {}, 404),
        ("POST exchanges/%2F/amq.default/publish", message("secret"), 404),
        ("POST exchanges/%2F/amq.default/publish", message("work.own", properties={"user_id": "root"}), 400),
        ("POST queues/%2F/secret/get", take(), 404),
        ("DELETE queues/%2F/secret/contents", None, 404),
        ("DELETE queues/%2F/secret", None, 404),
        ("PUT vhosts/own", {}, 403),
        ("PUT vhosts/%2F", {"default_queue_type": "quorum"}, 403),
        ("PUT users/root", {"password": "taken over"}, 403),
        ("DELETE users/root", None, 403),
        ("PUT permissions/%2F/ann", ALL, 403),
        ("PUT policies/%2F/all", {"pattern": "", "definition": {"max-length": 0}}, 403),
        ("POST definitions", {"queues": [queue("other")]}, 403),
        ("POST definitions", {"permissions": [permission("ann", "/")]}, 403),
    ]
    statuses = [(line, await node.status(line, body, "ann:ann")) for line, body, _ in denied]
    assert statuses == [(line, status) for line, _, status in denied]
    assert await node.status("PUT queues/%2F/work.anonymous", {}, "") == 401
    assert [one["payload"] for one in await node.write("POST queues/%2F/secret/get", take())] == ["x"]


@in_module_loop
async def test_permission_replaces_the_previous_one_and_an_equal_password_keeps_connections(node: Node) -> None:
    await node.write("PUT users/bob", {"password": "bob's secret"})
    await node.write("PUT permissions/%2F/bob", ALL)
    assert await node.get("permissions/%2F/bob") == permission("bob", "/")
    async with dialled(node.amqp_port) as amqp:
        await amqp.open("bob", "bob's secret")
        await node.write("PUT users/bob", {"password": "bob's secret", "tags": "monitoring"})
        await node.write("PUT permissions/%2F/bob", dict.fromkeys(ALL, WORK))
        await amqp.declare("work.bob")
        assert (await rejection(amqp.declare("other"))).code == 403
        (connection,) = await node.get("connections/username/bob")
        await node.write(f"DELETE connections/{quote(connection['name'])}")
    await node.write("PUT users/bob", {"password": "another secret"})
    assert [await node.status("GET whoami", None, f"bob:{word} secret") for word in ("bob's", "another")] == [401, 200]


@in_module_loop
@pytest.mark.parametrize(
    ("line", "body", "reason"),
    [
        (f"PUT queues/%2F/{'q' * 256}", {}, "longer than 255 bytes"),
        ("PUT queues/%2F/q", {"arguments": {"x-max-length": 2**64}}, "more than 64 bits"),
        ("PUT queues/%2F/q", {"arguments": {"note": "x" * 5_000}}, "cannot store note"),
        ("PUT exchanges/%2F/e", {"arguments": {"note": "x" * 5_000}}, "would exceed 4096 bytes"),
        ("PUT queues/%2F/q", {"durable": "maybe"}, "durable"),
        ("PUT queues/%2F/q", [], "JSON object"),
        ("PUT queues/%2F/q", b'{"arguments": {"a": "\\ud800"}}', "not valid JSON"),
        ("POST exchanges/%2F/amq.topic/publish", message("k", properties={"priority": 256}), "from 0 to 255"),
        ("POST exchanges/%2F/amq.topic/publish", message("k", "?", payload_encoding="base64"), "not valid base64"),
        ("POST queues/%2F/secret/get", take("keep"), "ackmode"),
        ("PUT vhosts/new", {"default_queue_type": "stream"}, "classic or quorum"),
        ("PUT users/dan", {"password": "short"}, "at least 8 characters"),
        ("PUT users/ann", {"password_hash": ""}, "is required"),
        ("PUT users/admin", {"password": "not an administrator"}, "already has other permissions"),
        ("PUT permissions/%2F/ann", ALL | {"read": "[0-9]+"}, "only names and prefixes"),
        ("PUT permissions/%2F/*", ALL, "user"),
        ("POST definitions", {"queues": [{}]}, "queues[0].name"),
        ("POST definitions/%2F", {"users": [user("eve", "eve")]}, "one virtual host"),
    ],
)
async def test_invalid_write_is_rejected_with_its_reason(node: Node, line: str, body: object, reason: str) -> None:
    method, path = line.split()
    status, reply = await node.request(path, None, method, body)
    assert (status, reason in reply["reason"]) == (400, True), reply


async def test_write_is_seen_on_every_node_and_a_cross_site_request_changes_nothing(cluster: LocalCluster) -> None:
    first, second, third = (Node(f"http://127.0.0.1:{node.http_port}") for node in cluster.config.nodes)
    await first.write("PUT vhosts/spread")
    await second.write("PUT queues/spread/jobs", {"durable": False})
    await third.write("POST exchanges/spread/amq.default/publish", message("jobs"))
    foreign = [
        {"Origin": "https://shop.example"},
        {"Sec_Fetch_Site": "cross-site"},
        {"Origin": "http://rebound.local", "Host": "rebound.local", "Sec_Fetch_Site": "same-origin"},
        {"Host": "shop.example"},
    ]
    for headers in foreign:
        assert await first.status("DELETE vhosts/spread", **headers) == 403, headers
    assert await first.status("POST queues/spread/jobs/get", take(), Content_Type="text/plain") == 400
    assert await first.status("DELETE queues/spread//jobs") == 404
    assert len(await first.write("POST queues/spread/jobs/get", take())) == 1
    assert await first.status("DELETE vhosts/spread", Host="raftmq.default.svc") == 204


@in_module_loop
async def test_permission_warns_that_its_user_can_no_longer_purge_in_another_virtual_host(node: Node) -> None:
    await node.write("PUT vhosts/live", {})
    await node.write("PUT permissions/live/dora", ALL)
    status, reply = await node.request("permissions/%2F/dora", None, "PUT", dict.fromkeys(ALL, "") | {"read": "^a$"})
    (warning,) = reply["warnings"]
    assert (status, "dora may not purge" in warning) == (201, True)


@in_module_loop
async def test_deleting_a_queue_of_another_protocol_is_refused_and_a_plain_topic_is_not_found(
    node: Node, folder: Path
) -> None:
    await run(folder, "topic", "create", "plain")
    await run(folder, "queue", "create", "native", "workers")
    for name, statuses in {"plain": [404, 404], "native": [400, 200]}.items():
        assert [await node.status(f"{method} queues/%2F/{name}") for method in ("DELETE", "GET")] == statuses


@in_module_loop
async def test_whoami_has_the_tags_of_the_list_of_users(node: Node) -> None:
    assert [(await node.get("whoami", login))["tags"] for login in ("root:root", "ann:ann")] == [["administrator"], []]
