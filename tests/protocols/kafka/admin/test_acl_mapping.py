"""Kafka's ACL bindings and raftmq's rules mean the same, or the binding is rejected."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from raftmq.common.auth.acl_rules import ALL_OPERATIONS, Operation, Resource, Rule
from raftmq.errors import InvalidArgument
from raftmq.protocols.kafka.admin.acl_mapping import (
    ANY,
    AclBinding,
    PatternType,
    PermissionType,
    ResourceType,
    bindings_of,
    check_rule_can_match,
    matches_filter,
    rule_of,
)
from raftmq.protocols.kafka.authorized_operations import AclOperation

READ = AclBinding(
    ResourceType.TOPIC, "orders", PatternType.LITERAL, "User:billing", "*", AclOperation.READ, PermissionType.ALLOW
)


@pytest.mark.parametrize(
    ("resource", "name"),
    [(Resource.TOPIC, "orders"), (Resource.TOPIC, "orders.*"), (Resource.GROUP, "*"), (Resource.CLUSTER, "*")],
)
def test_acl_rule_round_trips_through_kafka_acl_bindings(resource, name):
    for allow in range(ALL_OPERATIONS + 1):
        rule = Rule("billing", resource, name, allow, ALL_OPERATIONS & ~allow)
        allowed = denied = 0
        for part in map(rule_of, bindings_of(rule)):
            assert part.key == rule.key
            allowed = allowed | part.allow
            denied = denied | part.deny
        assert (allowed, denied) == (rule.allow, rule.deny)


def test_rule_allowing_all_operations_is_listed_with_an_explicit_kafka_read_acl():
    assert READ in set(bindings_of(Rule("billing", Resource.TOPIC, "orders", ALL_OPERATIONS)))


def test_exchange_rules_are_not_listed_as_kafka_acls():
    assert list(bindings_of(Rule("billing", Resource.EXCHANGE, "events", Operation.WRITE))) == []


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"host": "10.0.0.1"}, "host"),
        ({"resource_name": "orders*"}, "prefixed"),
        ({"resource_name": "", "pattern_type": PatternType.PREFIXED}, "name"),
        ({"resource_name": "*", "pattern_type": PatternType.PREFIXED}, "name"),
        ({"pattern_type": PatternType.MATCH}, "pattern type"),
        ({"principal": "Group:staff"}, "User:NAME"),
        ({"permission_type": ANY}, "Allow or Deny"),
        ({"operation": ANY}, "no separate permission"),
        ({"resource_type": ResourceType.GROUP, "operation": AclOperation.ALTER_CONFIGS}, "no separate permission"),
        ({"resource_type": ResourceType.CLUSTER}, "kafka-cluster"),
        ({"resource_type": ResourceType.TRANSACTIONAL_ID, "permission_type": PermissionType.DENY}, "resource"),
    ],
)
def test_kafka_acl_without_an_equivalent_rule_is_rejected(changes, message):
    with pytest.raises(InvalidArgument, match=message):
        rule_of(READ._replace(**changes))


@pytest.mark.parametrize(
    ("pattern_type", "name", "expected"),
    [
        (PatternType.MATCH, "orders", {"orders", "ord", "*"}),
        (PatternType.LITERAL, "orders", {"orders"}),
        (PatternType.LITERAL, "*", {"*"}),
        (PatternType.PREFIXED, None, {"ord", "pay"}),
        (ANY, "ord", {"ord"}),
    ],
)
def test_acl_filters_match_names_as_in_kafka(pattern_type, name, expected):
    rules = [Rule("billing", Resource.TOPIC, name, Operation.READ) for name in ("orders", "ord*", "pay*", "*")]
    wanted = SimpleNamespace(
        resource_type_filter=ANY,
        resource_name_filter=name,
        pattern_type_filter=pattern_type,
        principal_filter=None,
        host_filter=None,
        operation=ANY,
        permission_type=ANY,
    )
    assert {one.resource_name for rule in rules for one in bindings_of(rule) if matches_filter(wanted, one)} == expected


@pytest.mark.parametrize(
    ("principal", "rejected"),
    [
        ("User:CN=billing,O=x", set(PermissionType)),
        ("User:ANONYMOUS", {PermissionType.ALLOW}),
        ("User:admin", {PermissionType.DENY}),
        ("User:billing", set()),
    ],
)
def test_kafka_acl_that_would_have_no_effect_on_its_principal_raises_invalid_argument(principal, rejected):
    for permission in PermissionType:
        rule = rule_of(READ._replace(principal=principal, permission_type=permission))
        with pytest.raises(InvalidArgument) if permission in rejected else nullcontext():
            check_rule_can_match(rule, ["admin"])
