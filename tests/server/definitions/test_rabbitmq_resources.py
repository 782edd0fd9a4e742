"""A definitions file in RabbitMQ's format must not harm what the cluster already has."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Operation, Resource, Rule, rule_to_proto
from raftmq.common.auth.principals import NODE
from raftmq.common.rpc import AnyMethod
from raftmq.common.virtual_hosts import DEFAULT_VHOST
from raftmq.definitions.apply import apply_resources
from raftmq.definitions.inventory import Call
from raftmq.errors import Unavailable
from raftmq.node.client_context import ClientContext
from raftmq.node.net.interceptor import CallCounts
from raftmq.server.definitions.rabbitmq.export_schema import validate_definitions
from raftmq.server.definitions.rabbitmq_resources import export_resources, load_any_format
from raftmq.server.management import topology
from raftmq.server.management.cluster_view import ClusterView
from raftmq.v1 import admin_pb2, broker_pb2, rules_pb2
from tests.rabbitmq.exports import binding, exchange, permission, policy, queue, user
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as cluster:
        yield cluster


def broker(cluster: FrontEndCluster) -> Call:
    """Return a function that calls the controller leader with a node's permissions."""
    core = next(one for one in cluster.sim.node_cores if one.controller.controller()[0] == one.controller.node_id)
    return partial(ClientContext(core.access, CallCounts(), caller=NODE).call, retry=True)


def on_leader(cluster: FrontEndCluster, work: Any) -> Any:
    leader = cluster.sim.node_cores[0].controller.controller()[0]
    return cluster.sim.finish(cluster.sim.nodes[leader].process, work, 120)


def states(cluster: FrontEndCluster, folder: Path, export: dict[str, Any], call: Call, **options: bool) -> list[str]:
    (file := folder / "export.json").write_text(json.dumps(export))
    resources = load_any_format(file, lambda _: None)
    return [result.state.value for result in on_leader(cluster, apply_resources(call, resources, **options))]


def test_rabbitmq_import_reports_a_conflict_for_a_policy_matching_an_existing_grpc_queue(
    cluster: FrontEndCluster, tmp_path: Path
) -> None:
    call = broker(cluster)
    topic = admin_pb2.CreateTopicRequest(name="payments", partitions=1)
    topic.queue_groups.add(name="workers")
    on_leader(cluster, call(rpc_methods.CREATE_TOPIC, topic))
    policies = [policy("jobs", "^jobs", {"message-ttl": 5}, priority=1), policy("all", "", {"message-ttl": 5})]
    assert states(cluster, tmp_path, {"policies": policies}, call, dry_run=True) == ["missing", "different"]


def test_policy_that_would_delete_messages_of_an_existing_amqp_queue_is_not_created(
    cluster: FrontEndCluster, tmp_path: Path
) -> None:
    call = broker(cluster)
    states(cluster, tmp_path, {"queues": [queue("full"), queue("empty")]}, call)
    on_leader(cluster, call(rpc_methods.PRODUCE, broker_pb2.ProduceRequest(topic="full", records=[{"value": b"1"}])))
    policies = [policy("b", "^full$", {"message-ttl": 5}), policy("a", "^empty$", {"message-ttl": 5}, priority=1)]
    assert states(cluster, tmp_path, {"policies": policies}, call) == ["created", "different"]


def test_rabbitmq_policy_import_fails_if_a_higher_priority_policy_could_not_be_created(
    cluster: FrontEndCluster, tmp_path: Path
) -> None:
    async def call(method: AnyMethod, request: Any) -> Any:
        if method is rpc_methods.SET_POLICY and request.policy.name == "keep":
            raise Unavailable("the controller has no leader")
        return await broker(cluster)(method, request)

    policies = [policy("short", "^work", {"message-ttl": 5}), policy("keep", "^work.audit", {}, priority=1)]
    assert states(cluster, tmp_path, {"policies": policies}, call) == ["failed", "failed"]


def test_rabbitmq_import_reports_a_conflict_for_a_user_whose_name_already_has_acls(
    cluster: FrontEndCluster, tmp_path: Path
) -> None:
    call = broker(cluster)
    rule = Rule("backup", Resource.CLUSTER, "*", int(Operation.WRITE))
    on_leader(cluster, call(rpc_methods.ADD_RULES, rules_pb2.AddRulesRequest(rules=[rule_to_proto(rule)])))
    export = {"users": [user("backup", "a"), user("ann", "b")], "permissions": [permission("backup")]}
    assert states(cluster, tmp_path, export, call, dry_run=True) == [*["different"] * 3, "missing"]


@pytest.mark.parametrize(
    ("name", "owns_first", "expected"), [("eve", False, ["created", "different"]), ("max", True, ["different"])]
)
def test_second_file_does_not_let_a_user_purge_what_it_may_only_read(
    cluster: FrontEndCluster, tmp_path: Path, name: str, owns_first: bool, expected: list[str]
) -> None:
    owner = permission(name, "/", "^own", "^own", "^own")
    reader = permission(name, "/", "", "", "^other")
    first, second = (owner, reader) if owns_first else (reader, owner)
    call = broker(cluster)
    assert set(states(cluster, tmp_path, {"users": [user(name, "a")], "permissions": [first]}, call)) == {"created"}
    assert states(cluster, tmp_path, {"users": [user(name, "a")], "permissions": [second]}, call)[1:] == expected


def test_a_policy_that_dead_letters_to_the_default_exchange_works_for_the_imported_queues(
    cluster: FrontEndCluster, tmp_path: Path
) -> None:
    export = {
        "policies": [policy("retry", "^wait$", {"dead-letter-exchange": "", "message-ttl": 100})],
        "queues": [queue("wait"), queue("again")],
        "bindings": [binding("amq.fanout", "wait")],
    }
    assert set(states(cluster, tmp_path, export, broker(cluster))) == {"created"}

    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await asyncio.sleep(1)  # virtual time
            await amqp.declare("wait")
            await amqp.publish("again", b"job", exchange="amq.fanout")
            await asyncio.sleep(5)
            assert await amqp.drain("again") == [b"job"]

    cluster.run(scenario())


def test_definitions_file_sets_a_vhosts_default_queue_type_but_reports_a_conflict_if_it_differs(
    cluster: FrontEndCluster, tmp_path: Path
) -> None:
    call = broker(cluster)
    file = {"vhosts": {"typed": {"default_queue_type": "quorum"}}}
    assert states(cluster, tmp_path, file, call) == ["created", "created"]
    assert states(cluster, tmp_path, file, call) == ["unchanged", "unchanged"]
    request = admin_pb2.AlterVirtualHostRequest(name="typed", default_queue_type="classic")
    on_leader(cluster, call(rpc_methods.ALTER_VIRTUAL_HOST, request))
    assert states(cluster, tmp_path, file, call) == ["unchanged", "different"]


def test_binding_may_name_what_only_the_cluster_has(cluster: FrontEndCluster, tmp_path: Path) -> None:
    call = broker(cluster)
    states(cluster, tmp_path, {"queues": [queue("old.q")], "exchanges": [exchange("old.e", "fanout")]}, call)
    bindings = [binding("old.e", "old.q", "key"), binding("old.e", "new.q"), binding("amq.topic", "old.q", "#")]
    export = {"queues": [queue("new.q")], "bindings": bindings}
    assert states(cluster, tmp_path, export, call, in_bulk=True) == ["created"] * 5
    assert states(cluster, tmp_path, export, call) == ["unchanged"] * 5
    whole = {"queues": [queue("old.q")], "exchanges": [exchange("old.e", "fanout")], "bindings": bindings[:1]}
    assert states(cluster, tmp_path, whole, call) == ["unchanged"] * 3
    loose = [binding("old.e", "nowhere"), binding("nowhere", "old.q"), binding("old.e", "old.q", kind="exchange")]
    assert states(cluster, tmp_path, {"bindings": loose}, call) == ["different"] * 3


@pytest.mark.parametrize("blank", [{"password_hash": ""}, {"password": ""}, user("blank", "")])
def test_blank_password_differs_from_an_existing_password(
    cluster: FrontEndCluster, tmp_path: Path, blank: dict[str, str]
) -> None:
    call = broker(cluster)
    states(cluster, tmp_path, {"users": [user("blank", "a long secret")]}, call)
    users = [blank | {"name": "blank"}, blank | {"name": "absent"}]
    assert states(cluster, tmp_path, {"users": users}, call, update=True) == ["different", "unchanged"]
    assert states(cluster, tmp_path, {"users": [{"name": "blank"}]}, call, update=True) == []


def test_file_with_only_permissions_has_no_warning(tmp_path: Path) -> None:
    (file := tmp_path / "export.json").write_text(json.dumps({"permissions": [permission("ann")]}))
    warnings: list[str] = []
    load_any_format(file, warnings.append)
    assert warnings == []


def test_new_queue_gets_the_default_type_that_only_the_cluster_has(cluster: FrontEndCluster, tmp_path: Path) -> None:
    call = broker(cluster)
    before = queue("before", vhost="qv")
    states(cluster, tmp_path, {"queues": [before]}, call)
    states(cluster, tmp_path, {"vhosts": {"qv": {"default_queue_type": "quorum"}}}, call)
    export = {"queues": [before, queue("open", vhost="qv"), queue("stated", {"x-queue-type": "classic"}, vhost="qv")]}
    assert states(cluster, tmp_path, export, call) == ["unchanged", "unchanged", "created", "created"]
    assert states(cluster, tmp_path, export, call) == ["unchanged"] * 4
    topics = on_leader(cluster, call(rpc_methods.LIST_TOPICS, admin_pb2.ListTopicsRequest())).topics
    assert [one.name for one in topics if one.name.startswith("qv~") and "quorum" in one.amqp_settings] == ["qv~open"]


def test_policies_that_delete_messages_only_together_are_previewed_and_need_consent(
    cluster: FrontEndCluster, tmp_path: Path
) -> None:
    def limit(name: str, pattern: str, length: int, priority: int) -> dict[str, Any]:
        return policy(name, pattern, {"max-length": length}, priority=priority) | {"vhost": "two"}

    call = broker(cluster)
    policies = [limit("high", "^q$", 1000, 5), limit("low", "^q$", 500, 0)]
    states(cluster, tmp_path, {"queues": [queue("q", vhost="two")], "policies": policies}, call)
    produce = broker_pb2.ProduceRequest(topic="two~q", records=[{"value": b"1"}] * 10)
    on_leader(cluster, call(rpc_methods.PRODUCE, produce))

    def previewed(*changed: dict[str, Any]) -> list[bool]:
        resources = export_resources(validate_definitions({"policies": [*changed]}), lambda _: None)
        preview = apply_resources(call, resources, dry_run=True, update=True, may_delete_messages=lambda _: True)
        return [result.deletes_messages for result in on_leader(cluster, preview)[1:]]

    assert previewed(limit("high", "^other$", 1000, 5), limit("low", "^q$", 2, 0)) == [False, True]
    assert previewed(limit("high", "^q$", 1000, 5), limit("low", "^q$", 2, 0)) == [False, False]
    # The new policy is harmless until the other one gives way.
    export = {"policies": [limit("new", "^q$", 2, 3), limit("high", "^q$", 1000, 1)]}
    assert states(cluster, tmp_path, export, call, update=True, in_bulk=True) == ["unchanged", "created", "different"]


@pytest.mark.parametrize("default_type", ["classic", "quorum"])
def test_own_export_is_unchanged(tmp_path: Path, default_type: str) -> None:
    with front_end_cluster() as cluster:
        call = broker(cluster)
        late = exchange("main", "direct", {"alternate-exchange": "rest"})
        states(cluster, tmp_path, {"exchanges": [late], "queues": [queue("plain")]}, call)
        states(cluster, tmp_path, {"exchanges": [exchange("rest", "fanout")]}, call)
        native = {
            "topics": {"jobs": {"queue_groups": {"amqp": {}}}, "log": None, "adopted": {"partitions": 1}},
            "exchanges": {
                "keys": {"type": "topic", "alternate": "rest", "bindings": [{"topic": "log", "routing_key": "a.#"}]},
                "sizes": {"type": "headers", "bindings": [{"topic": "jobs", "headers": {"a": "1"}, "match": "any"}]},
            },
            "vhosts": {"/": {"default_queue_type": default_type}},
        }
        states(cluster, tmp_path, native, call)
        stream = json.dumps({"name": "adopted", "arguments": {"x-queue-type": "stream"}, "is_adopted": True})
        on_leader(
            cluster, call(rpc_methods.ALTER_TOPIC, admin_pb2.AlterTopicRequest(name="adopted", amqp_settings=stream))
        )
        core = next(one for one in cluster.sim.node_cores if one.controller.controller()[0] == one.controller.node_id)
        client = ClientContext(core.access, CallCounts(), caller=NODE)
        view = ClusterView(None, core, client, core.controller.image, {"": DEFAULT_VHOST}, {})
        export = on_leader(cluster, topology.definitions(view))
        assert [len(export[kind]) for kind in ("queues", "exchanges", "bindings")] == [3, 4, 2]
        assert states(cluster, tmp_path, export, call, update=True) == ["unchanged"] * 10

        others = {"exchanges": [late | {"arguments": {"alternate-exchange": "keys"}}]}
        others["queues"] = [
            queue("jobs", {"x-max-length": 1}),
            queue("log"),
            queue("plain", {"x-queue-type": "quorum"}),
        ]
        assert states(cluster, tmp_path, others, call) == ["different"] * 4
