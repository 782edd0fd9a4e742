"""ACL rules: what they allow, and that the cost of a check does not grow with their number."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.auth.acl_rules import (
    ALL_OPERATIONS,
    BASIC_RESOURCES,
    CHECKED_OPERATIONS,
    Operation,
    Resource,
    Rule,
    Rules,
    all_rules,
    allowed_operations,
    operation_names,
    with_rules,
)
from raftmq.common.auth.permissions import DECISIONS_MAX, NAME_CHARACTERS, Permissions
from raftmq.common.auth.principals import ANONYMOUS, NODE, Caller
from raftmq.core.metadata import acls
from raftmq.core.metadata.acls import RulesSet, add_rules, remove_rules
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import InvalidArgument, PreconditionFailed
from tests.support.rpc import METHODS

READ, WRITE, CREATE, DESCRIBE = (
    int(operation) for operation in (Operation.READ, Operation.WRITE, Operation.CREATE, Operation.DESCRIBE)
)
TOPIC = Resource.TOPIC
GROUP = Resource.GROUP
CLUSTER = Resource.CLUSTER


def rules_of(*rules: Rule) -> Rules:
    return with_rules({}, rules)


def image_of(*rules: Rule) -> MetadataImage:
    return MetadataImage().replay(RulesSet(rules))


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        ((), 0),
        ((Rule("billing", TOPIC, "orders", READ),), READ | DESCRIBE),
        ((Rule("billing", TOPIC, "ord*", WRITE), Rule("*", TOPIC, "*", READ)), READ | WRITE | DESCRIBE),
        ((Rule("billing", TOPIC, "orders*", WRITE),), WRITE | DESCRIBE),
        ((Rule("billing", TOPIC, "orders.*", WRITE), Rule("billing", TOPIC, "order", WRITE)), 0),
        ((Rule("other", TOPIC, "orders", READ), Rule("billing", GROUP, "orders", READ)), 0),
        ((Rule("billing", TOPIC, "orders", READ | WRITE), Rule("*", TOPIC, "o*", deny=READ)), WRITE | DESCRIBE),
        ((Rule("billing", TOPIC, "*", READ), Rule("billing", TOPIC, "orders", deny=READ)), 0),
        ((Rule("billing", TOPIC, "*", READ), Rule("billing", TOPIC, "orders", deny=DESCRIBE)), READ),
    ],
)
def test_effective_acl_permissions_combine_prefix_wildcard_and_deny_rules(
    rules: tuple[Rule, ...], allowed: int
) -> None:
    assert allowed_operations(rules_of(*rules), "billing", TOPIC, "orders") == allowed


def test_acl_rules_for_one_resource_are_merged_and_their_operations_can_be_removed_one_by_one() -> None:
    image = image_of(Rule("billing", TOPIC, "orders", READ))
    for event in add_rules(image, [Rule("billing", TOPIC, "orders", WRITE), Rule("billing", TOPIC, "orders", CREATE)]):
        image = image.replay(event)
    assert all_rules(image.rules) == [Rule("billing", TOPIC, "orders", READ | WRITE | CREATE)]
    assert add_rules(image, [Rule("billing", TOPIC, "orders", READ)]) == []
    for event in remove_rules(image, [Rule("billing", TOPIC, "orders", READ | CREATE, deny=READ)]):
        image = image.replay(event)
    assert all_rules(image.rules) == [Rule("billing", TOPIC, "orders", WRITE)]
    for event in remove_rules(image, [Rule("billing", TOPIC, "orders", ALL_OPERATIONS)]):
        image = image.replay(event)
    assert image.rules == {}
    assert remove_rules(image, [Rule("billing", TOPIC, "orders", READ)]) == []


@pytest.mark.parametrize(
    ("rule", "field"),
    [
        (Rule("", TOPIC, "a", READ), "user"),
        (Rule("a\n", TOPIC, "a", READ), "user"),
        (Rule("a", TOPIC, "a*b", READ), "name"),
        (Rule("a", TOPIC, "", READ), "name"),
        (Rule("a", TOPIC, "team/*", READ), "name"),
        (Rule("a", GROUP, "a*b", READ), "name"),
        (Rule("a", TOPIC, "a" * 249 + "*", READ), "name"),
        (Rule("a", CLUSTER, "a", READ), "name"),
        (Rule("a", TOPIC, "a"), "allow"),
        (Rule("a", TOPIC, "a", 64), "allow"),
    ],
)
def test_invalid_acl_rule_is_rejected_naming_the_field(rule: Rule, field: str) -> None:
    for decide in (add_rules, remove_rules):
        with pytest.raises(InvalidArgument) as refused:
            decide(MetadataImage(), [rule])
        assert refused.value.field == f"rules[0].{field}"


def test_acl_rule_limit_rejects_new_rules_but_not_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acls, "RULES_MAX", 2)
    image = image_of(Rule("a", TOPIC, "a", READ), Rule("b", TOPIC, "a", READ))
    assert add_rules(image, [Rule("a", TOPIC, "a", WRITE)])
    with pytest.raises(PreconditionFailed, match="the cluster has 2 ACL rules"):
        add_rules(image, [Rule("a", TOPIC, "b", WRITE)])


def test_acl_rights_match_a_naive_model() -> None:
    """Random events are replayed, and the rights must equal those from a scan of all rules."""
    rng = Random(7)
    rules = rules_of()
    model = dict[tuple[str, Resource, str], Rule]()
    patterns = ["*", "a*", "ab*", "a", "ab", "abc", "b"]
    for _ in range(300):
        event = RulesSet(
            tuple(
                Rule(rng.choice("xy*"), rng.choice([TOPIC, GROUP]), rng.choice(patterns), *rng.choices(range(64), k=2))
                if rng.random() < 0.7
                else Rule(rng.choice("xy*"), TOPIC, rng.choice(patterns))
                for _ in range(rng.randrange(4))
            )
        )
        rules = with_rules(rules, event.rules)
        model.update({rule.key: rule for rule in event.rules})
        user = rng.choice("xyz")
        name = rng.choice(["a", "ab", "abc", "b", "c"])
        matching = [
            rule
            for rule in model.values()
            if rule.user in (user, "*") and rule.resource is TOPIC
            if rule.name == name or (rule.name.endswith("*") and name.startswith(rule.name[:-1]))
        ]
        left = 0
        for operation in map(int, Operation):
            if any(rule.allow & operation for rule in matching) and not any(rule.deny & operation for rule in matching):
                left |= operation
        if left and not any(rule.deny & DESCRIBE for rule in matching):
            left |= DESCRIBE
        assert allowed_operations(rules, user, TOPIC, name) == left
    assert all_rules(rules) == sorted((rule for rule in model.values() if rule.allow | rule.deny), key=lambda r: r.key)


def test_acl_check_needs_only_two_lookups_among_10000_prefix_rules() -> None:
    rules = rules_of(*(Rule("billing", TOPIC, f"topic-{number:05}*", READ) for number in range(10_000)))
    looked_at = 0

    class Counting(dict[tuple[Resource, str], Rule]):
        def get(self, *key: object) -> Rule | None:  # type: ignore[override]
            nonlocal looked_at
            looked_at += 1
            return super().get(*key)  # type: ignore[call-overload,no-any-return]

    object.__setattr__(rules["billing"], "by_name", Counting(rules["billing"].by_name))
    assert allowed_operations(rules, "billing", TOPIC, "topic-00007.eu") == READ | DESCRIBE
    assert looked_at == 2


def test_nodes_and_superusers_bypass_acls_and_anonymous_has_no_rights() -> None:
    permissions = Permissions(["admin"], lambda: rules_of(Rule("*", TOPIC, "*", READ)))
    assert permissions.allowed_operations(NODE, TOPIC, "__groups") == ALL_OPERATIONS
    assert permissions.allowed_operations(Caller.user("admin"), TOPIC, "__groups") == ALL_OPERATIONS
    assert permissions.allowed_operations(ANONYMOUS, TOPIC, "orders") == 0
    assert permissions.allowed_operations(Caller.user("billing"), TOPIC, "orders") == READ | DESCRIBE
    assert permissions.allowed_operations(Caller.user("billing"), TOPIC, "__groups") == 0


def test_acl_decision_cache_is_bounded_and_cleared_when_rules_change() -> None:
    rules = rules_of(Rule("billing", TOPIC, "orders", READ))
    permissions = Permissions([], lambda: rules)
    billing = Caller.user("billing")
    assert permissions.allowed_operations(billing, TOPIC, "orders") == READ | DESCRIBE
    rules = with_rules(rules, [Rule("billing", TOPIC, "orders", WRITE)])
    assert permissions.allowed_operations(billing, TOPIC, "orders") == WRITE | DESCRIBE
    for number in range(DECISIONS_MAX + 10):
        permissions.allowed_operations(billing, TOPIC, str(number))
    assert len(permissions._decisions) <= DECISIONS_MAX
    permissions.allowed_operations(billing, TOPIC, "x" * 10_000_000)
    assert max(len(name) for *_, name in permissions._decisions) == NAME_CHARACTERS


def test_acl_operation_mask_converts_to_names() -> None:
    assert operation_names(READ | WRITE | DESCRIBE) == ["read", "write", "describe"]


@pytest.mark.parametrize("name", ["team/billing", "prices@eu", "daily report", "büro", "shop:*", "*"])
def test_acl_rules_accept_any_kafka_group_name(name: str) -> None:
    assert add_rules(MetadataImage(), [Rule("a", GROUP, name, READ)])


@pytest.mark.parametrize(
    ("rule", "field"),
    [
        (Rule("CN=billing,O=x", TOPIC, "orders", deny=READ), "user"),
        (Rule("ou=payments, cn=billing", TOPIC, "orders", READ), "user"),
        (Rule("User:billing", TOPIC, "orders", deny=READ), "user"),
        (Rule("billing", TOPIC, "__groups", deny=DESCRIBE), "name"),
        (Rule("billing", TOPIC, "__raftmq*", READ), "name"),
        (Rule("billing", Resource.EXCHANGE, "events", deny=READ), "deny"),
        (Rule("billing", Resource.GROUP, "*", deny=WRITE | CREATE), "deny"),
    ],
)
def test_acl_rule_that_can_never_match_is_rejected_unless_already_stored(rule: Rule, field: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        add_rules(MetadataImage(), [rule])
    assert caught.value.field == f"rules[0].{field}"
    stored = MetadataImage().replay(RulesSet((rule,)))
    assert add_rules(stored, [rule]) == []
    assert remove_rules(stored, [rule]) == [RulesSet((Rule(*rule.key),))]


def test_acl_rule_accepts_an_x509_subject_as_user_name_if_jwt_authentication_is_enabled() -> None:
    rule = Rule("CN=billing,O=x", TOPIC, "orders", deny=READ)
    assert add_rules(MetadataImage(), [rule], has_token_users=True) == [RulesSet((rule,))]


@pytest.mark.parametrize("resource", BASIC_RESOURCES)
def test_acl_operations_listed_per_resource_type_equal_those_that_rpc_methods_require(resource: Resource) -> None:
    needed = {need.operation for method in METHODS.values() for need in method.needs if need.resource is resource}
    assert sum(needed) == CHECKED_OPERATIONS[resource]
