"""The import plan for RabbitMQ definitions, which reports everything that it skips."""

from __future__ import annotations

import pytest

from raftmq.cli.commands.rabbitmq.amqp_consumer import AmqpUrl
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.server.definitions.rabbitmq.access_plan import access_plan_of
from raftmq.server.definitions.rabbitmq.export_schema import Definitions
from raftmq.server.definitions.rabbitmq.import_plan import (
    Plan,
    Remarks,
    plan_vhost_import,
    plan_vhost_imports,
    skipped_global_definitions,
)
from tests.rabbitmq.exports import SHOP, Part, binding, exchange, permission, policy, queue, user

QUORUM = {"x-queue-type": "quorum"}


def planned(vhost: str = "/", **parts: object) -> Plan:
    return plan_vhost_import(Definitions.model_validate(parts), vhost)


def named(remarks: Remarks) -> set[tuple[str, str]]:
    return {(what, name) for (what, _), names in remarks.items() for name in names}


def test_imported_policy_changes_queue_settings_but_not_declared_arguments() -> None:
    orders = planned(**SHOP).queues["orders"]
    assert orders.declared.arguments == {"x-delivery-limit": 3, **QUORUM}
    assert orders.unused_ms == 86_400_000
    assert orders.policy_overrides["dead_letter_exchange"] == "graveyard"


@pytest.mark.parametrize(
    ("arguments", "policies", "holds"),
    [
        ({}, [policy("a", "ob", {"max-length": 5}), policy("b", "", {"expires": 9}, priority=1)], {"x-expires": 9}),
        ({}, [policy("a", "^ob", {"max-length": 5}), policy("b", "", {"expires": 9}, "exchanges")], {}),
        ({}, [policy("a", "", {"max-length": 5}, "quorum_queues")], {}),
        ({}, [policy("a", "", {"max-length": 5, "delivery-limit": 1})], {}),
        (QUORUM, [policy("a", "", {"max-length": 5, "ha-mode": "all"})], QUORUM),
        ({"x-max-length": 3.0}, [policy("a", "", {"max-length": 5})], {"x-max-length": 3}),
        ({"x-max-length": 7}, [policy("a", "", {"max-length": 5})], {"x-max-length": 5}),
        ({"x-overflow": "drop-head"}, [policy("a", "", {"overflow": "reject-publish"})], {"x-overflow": "drop-head"}),
        (
            {"x-overflow": "drop-head", "x-delivery-limit": -1, **QUORUM},
            [policy("a", "", {"overflow": "reject-publish", "delivery-limit": 4})],
            {"x-overflow": "reject-publish", "x-delivery-limit": 4, **QUORUM},
        ),
        (
            {"x-dead-letter-exchange": "own"},
            [policy("a", "", {"dead-letter-exchange": "other", "dead-letter-routing-key": "k"})],
            {"x-dead-letter-exchange": "own", "x-dead-letter-routing-key": "k"},
        ),
    ],
)
def test_import_resolves_policies_and_queue_arguments_by_rabbitmq_precedence(
    arguments: Part, policies: list[Part], holds: Part
) -> None:
    assert planned(queues=[queue("jobs", arguments)], policies=policies).queues["jobs"].governed.arguments == holds


def test_import_combines_an_operator_policy_with_a_regular_policy() -> None:
    value = {"pattern": "", "apply-to": "queues", "priority": 0, "definition": [["max-length", 2]]}
    plan = planned(
        queues=[queue("jobs")], policies=[policy("a", "", {"max-length": 5, "message-ttl": 7})],
        parameters=[{"component": "operator_policy", "name": "cap", "vhost": "/", "value": value}],
    )  # fmt: skip
    assert plan.queues["jobs"].governed.arguments == {"x-max-length": 2, "x-message-ttl": 7}
    assert not plan.left_out


def test_import_plan_reports_every_skipped_definition() -> None:
    odd = {"x-odd": 1, "x-queue-mode": "lazy", "x-max-length": -1, "x-overflow": "reject-publish-dlx"}
    plan = planned(
        **SHOP | {
            "queues": [
                queue("odd", odd), queue("brief", durable=False), queue("log", {"x-queue-type": "delayed"}),
                queue("amq.gen-1"), queue("a b"), queue("a_x20_b"),
            ],
            "exchanges": [exchange("ring", "x-random"), exchange("in", "topic", {"x-what": 2})],
            "bindings": [binding("in", "brief"), binding("ring", "odd", "1"), binding("in", "odd", "a." * 200)],
            "policies": [
                policy("ha", "odd", {"ha-mode": "all", "federation-upstream": "up"}), policy("idle", "^$", {}),
                policy("posix", "[[:digit:]]", {"max-length": 1}),
            ],
            "parameters": [{"component": "shovel", "name": "dig", "vhost": "/", "value": {"src-uri": "secret"}}],
        }
    )  # fmt: skip
    assert named(plan.left_out) == {
        ("arguments", "x-odd=1 of odd"), ("arguments", "x-queue-mode='lazy' of odd"), ("arguments", "x-what=2 of in"),
        ("arguments", "x-max-length=-1 of odd"), ("queues", "brief"), ("queues", "amq.gen-1"), ("queues", "a_x20_b"),
        ("queues", "log"), ("exchanges", "ring"), ("bindings", "in -> brief"), ("bindings", "ring -> odd (1)"),
        ("bindings", f"in -> odd ({'a.' * 200})"),
        ("keys of policies", "federation-upstream='up' of ha"), ("policies", "posix"),
        ("shovel parameters", "dig"),
    }  # fmt: skip
    assert plan.queues["odd"].declared.arguments == {"x-overflow": "reject-publish-dlx"}
    assert not plan.changed
    assert ([*plan.queues], [*plan.exchanges], plan.bindings) == (["odd", "a_x20_b"], ["in"], {})


def test_rabbitmq_import_reports_ignored_definition_keys_without_showing_their_values() -> None:
    new = {"new": "secret", "empty": [], "unset": "undefined"}
    cap = {"component": "operator_policy", "name": "cap", "value": {"pattern": "", "definition": {}, **new}}
    export = {
        "rabbit_version": "9",
        "vhosts": [{"name": "/", "metadata": {"description": "Shop", "tags": []}, **new}],
        "users": [user("ann", "password") | {"limits": {"max-connections": 0}}],
        "permissions": [permission("ann") | new],
        "topic_permissions": [permission("ann") | {"configure": "", "exchange": "x", **new}],
        "queues": [queue("q", **new)],
        "exchanges": [exchange("x", "topic", **new)],
        "bindings": [binding("x", "q") | new],
        "policies": [policy("p", "", {}) | new],
        "parameters": [cap],
        "more": [{"name": "secret"}],
    }
    definitions = Definitions.model_validate(export)
    vhosts = {"/": VirtualHost("/")}
    parts = [*plan_vhost_imports(definitions, vhosts), access_plan_of(definitions, vhosts, all_users=True)]
    found = named(skipped_global_definitions(definitions)).union(*(named(part.left_out) for part in parts))
    owners = "virtual host /", "queue q", "exchange x", "binding x -> q", "policy p", "policy cap"
    assert {name for _, name in found} == {
        *(f"new of {owner}" for owner in (*owners, "a permission of ann", "a topic permission of ann")),
        "metadata.description of virtual host /",
        "limits.max-connections of user ann",
        "more",
    }


@pytest.mark.parametrize(
    "settings",
    [
        {"vhosts": [{"name": "/", "default_queue_type": "undefined", "metadata": {"default_queue_type": "quorum"}}]},
        {"vhosts": [{"name": "/", "default_queue_type": "rabbit_quorum_queue", "metadata": []}]},
        {"metadata": {"default_queue_type": "quorum"}},
    ],
)
def test_queues_without_a_type_get_the_default_of_their_virtual_host(settings: Part) -> None:
    queues = [queue("plain"), queue("classic", {"x-queue-type": "classic"}), queue("typed", type="classic")]
    (plan,) = plan_vhost_imports(Definitions.model_validate({"queues": queues, **settings}), {"/": VirtualHost("/")})
    assert (plan.default_queue_type, plan.left_out) == ("quorum", {})
    assert [key for key, one in plan.queues.items() if one.declared.arguments == QUORUM] == ["plain"]


def test_import_reports_an_unsupported_default_queue_type() -> None:
    plan = planned(vhosts=[{"name": "/", "default_queue_type": "stream"}], queues=[queue("log")])
    assert named(plan.left_out) == {("default queue types", "stream")}
    assert plan.queues["log"].declared.is_stream


def test_imported_streams_and_consistent_hash_exchanges_keep_their_arguments() -> None:
    arguments = {"x-queue-type": "stream", "x-max-age": "1h", "x-max-length-bytes": 500}
    plan = planned(
        queues=[queue("log", arguments | {"x-stream-max-segment-size-bytes": 9, "x-message-ttl": 5})],
        exchanges=[exchange("ring", "x-consistent-hash", {"hash-header": "tenant"})],
        bindings=[binding("ring", "log", "2"), binding("ring", "log", "heavy")],
        policies=[policy("longer", "^log$", {"max-age": "2h", "max-length-bytes": 900}, "streams")],
    )
    assert plan.queues["log"].declared.arguments == arguments
    assert plan.queues["log"].governed.retention == {"retention_ms": 7_200_000, "retention_bytes": 900}
    assert plan.exchanges["ring"].declared.arguments == {"hash-header": "tenant"}
    assert [bound.routing_key for _, bound in plan.bindings] == ["2"]
    assert named(plan.left_out) == {
        ("arguments", "x-stream-max-segment-size-bytes=9 of log"),
        ("arguments", "x-message-ttl=5 of log"),
        ("bindings", "ring -> log (heavy)"),
    }


@pytest.mark.parametrize("algorithm", ["sha256", "sha512", "md5", "plain"])
def test_blank_password_is_reported_and_not_imported(algorithm: str) -> None:
    definitions = Definitions.model_validate({"users": [user("ann", "", algorithm)]})
    access = access_plan_of(definitions, {"/": VirtualHost("/")}, all_users=True)
    assert access.users["ann"].password is None
    assert [[*names] for (_, why), names in access.changed.items() if "blank" in why] == [["ann"]]


def test_import_creates_alternate_exchanges_first_and_reports_cycles() -> None:
    plan = planned(
        exchanges=[exchange(name, "direct") for name in "abc"],
        policies=[
            policy(name, f"^{name}$", {"alternate-exchange": to})
            for name, to in (("a", "b"), ("b", "a"), ("c", "amq.fanout"))
        ],
    )
    alternates = [(name, one.alternate) for name, one in plan.exchanges.items()]
    assert alternates == [("b", ""), ("a", "b"), ("amq.fanout", ""), ("c", "amq.fanout")]
    assert named(plan.left_out) == {("keys of policies", "alternate-exchange=a for b")}


def test_rabbitmq_import_of_one_vhost_takes_only_its_queues_and_those_without_a_vhost() -> None:
    assert [*planned("staging", **SHOP).queues] == ["staging~trial"]
    assert [*planned("staging", queues=[{"name": "jobs"}]).queues] == ["staging~jobs"]


def test_imported_header_binding_without_a_value_matches_any_value() -> None:
    plan = planned(queues=[queue("q")], bindings=[binding("amq.match", "q", arguments={"urgent": "undefined"})])
    assert [one.headers for _, one in plan.bindings] == [(("urgent", b""),)]
    assert named(plan.changed) == {("bindings", "amq.match -> q")}


def test_amqp_url_is_parsed_with_defaults_and_percent_escapes() -> None:
    assert AmqpUrl.parse("amqp://old") == AmqpUrl.parse("amqp://guest:guest@old:5672/%2F")
    assert AmqpUrl.parse("amqp://old//").vhost == "/"
    assert AmqpUrl.parse("amqps://ann:a%2Fb@[::1]/shop") == AmqpUrl("::1", 5671, "shop", "ann", "a/b", True)


@pytest.mark.parametrize("url", ["old:5672", "http://old", "amqp://ann:hid/den@old", "amqp://a:12/den@old", "amqp://"])
def test_error_for_an_invalid_amqp_url_does_not_show_the_password(url: str) -> None:
    with pytest.raises(ValueError, match=r"the URL must have the form .* in a password") as refused:
        AmqpUrl.parse(url)
    assert "den" not in str(refused.value)
