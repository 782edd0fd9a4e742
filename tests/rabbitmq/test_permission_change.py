"""Replacing a RabbitMQ permission leaves the rules that granting only the new one would."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import product

import pytest

from raftmq.common.auth.acl_rules import Operation, Resource, Rule
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.errors import PreconditionFailed
from raftmq.server.definitions.rabbitmq.export_schema import Permission
from raftmq.server.definitions.rabbitmq.permission_change import plan_permission_change
from raftmq.server.definitions.rabbitmq.purge_permission import adds_alter_access
from raftmq.server.management.users import permission_patterns

PATTERNS = [(".*",) * 3, ("", "", ".*"), ("^app_.*",) * 3, ("^$", r"^amq\.default$", "^(a|b)$"), ("",) * 3]


def granted(present: set[Rule], vhost: str, patterns: tuple[str, ...]) -> set[Rule]:
    permission = Permission(user="ann", **dict(zip(("configure", "write", "read"), patterns, strict=True)))
    change = plan_permission_change(permission, VirtualHost(vhost), present)
    rules = {rule.key: rule for rule in present}
    for rule in change.added:
        old = rules.get(rule.key, rule)
        rules[rule.key] = replace(rule, allow=old.allow | rule.allow, deny=old.deny | rule.deny)
    for rule in (*change.removed_first, *change.removed_last):
        old = rules[rule.key]
        rules[rule.key] = replace(rule, allow=old.allow & ~rule.allow, deny=old.deny & ~rule.deny)
    return {rule for rule in rules.values() if rule.allow | rule.deny}


def test_nothing_is_left_of_the_previous_permission_but_deny_rules() -> None:
    denied = {Rule("ann", Resource.TOPIC, "payroll", deny=Operation.WRITE)}
    for old, new in product(PATTERNS, PATTERNS):
        before = granted(denied, "/", old)
        denials = {rule for rule in before if rule.deny}
        assert granted(before, "/", new) == granted(set(), "/", new) | denials, (old, new)


def test_deny_rule_stays_although_a_prefix_would_have_added_the_same() -> None:
    denied = Rule("ann", Resource.TOPIC, "app_x*", deny=Operation.READ)
    before = granted({denied}, "/", ("", "", "^app_"))
    assert denied in granted(before, "/", ("", "", ".*"))
    (warning,) = plan_permission_change(Permission(user="ann", read=".*"), VirtualHost("/"), before).warnings
    assert "keeps its deny rules for app_x*" in warning


def test_permissions_in_two_virtual_hosts_never_add_up_to_purging_more() -> None:
    for first, second in product(PATTERNS, PATTERNS):
        before = granted(set(), "live", first)
        after = granted(before, "/", second)
        assert not adds_alter_access("ann", [], after), (first, second)
        assert {rule for rule in before if rule.applies_to_vhost("live~")} <= after


def test_permission_cannot_narrow_a_rule_for_all_virtual_hosts() -> None:
    with pytest.raises(PreconditionFailed, match="for all virtual hosts"):
        granted({Rule("ann", Resource.TOPIC, "*", Operation.READ)}, "/", ("",) * 3)


def shown(rules: set[Rule], vhost: str) -> tuple[str, ...]:
    return tuple(permission_patterns(rules, VirtualHost(vhost)).values())


@pytest.mark.parametrize("seed", range(5))
def test_permission_can_be_written_back_as_it_is_shown(seed: int) -> None:
    rng = random.Random(seed)
    parts = ["app_", "app_.*", "pdf:", "pdf:render$", "a~b", "é ", r"a\(\|\)$", r"amq\.", r"amq\.default$", "n_x3a_1$"]

    def pattern() -> str:
        return rng.choice(["", ".*", *[f"^({'|'.join(rng.sample(parts, size))})" for size in (1, 1, 2, 3)]])

    def permission() -> tuple[str, ...]:
        return rng.choice([(pattern(),) * 3, (pattern(), pattern(), pattern())])

    for _ in range(20):
        vhost = rng.choice(["/", "live", "/eu"])
        rules = granted(set(), vhost, permission())
        assert granted(set(), vhost, shown(rules, vhost)) == rules
        secret = Rule("ann", Resource.TOPIC, VirtualHost(vhost).broker_name("top:secret"), deny=Operation.READ)
        rules = granted(rules | {secret}, vhost, permission())
        assert granted(rules, vhost, shown(rules, vhost)) == rules


def test_permission_is_shown_with_the_names_of_clients() -> None:
    assert shown(granted(set(), "live", ("", "^app_", "^pdf:")), "live") == (
        "", "^(?!(app_x.*)$)(app_.*)$", "^(pdf:.*)$",
    )  # fmt: skip


def test_exception_in_a_pattern_is_denied() -> None:
    rules = granted(set(), "/", (".*", ".*", "^(?!(secret)$)(.*)$"))
    assert {(rule.resource, rule.name, rule.deny) for rule in rules if rule.deny} == {
        (Resource.TOPIC, "secret", Operation.READ),
        (Resource.BINDING, "secret", Operation.READ),
        (Resource.EXCHANGE, "secret", Operation.ALTER),
    }


def test_exception_for_the_default_exchange_allows_no_publishing_to_queues() -> None:
    patterns = (".*", r"^(?!(amq\.default)$)(.*)$", ".*")
    rules = granted(set(), "/", patterns)
    assert not any(rule.resource is Resource.TOPIC and rule.allow & Operation.WRITE for rule in rules)
    assert shown(rules, "/") == patterns
