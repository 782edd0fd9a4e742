"""Replacing a RabbitMQ permission leaves the rules that granting only the new one would."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from raftmq.common.auth.acl_rules import Operation, Resource, Rule
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.errors import PreconditionFailed
from raftmq.server.definitions.rabbitmq.export_schema import Permission
from raftmq.server.definitions.rabbitmq.permission_change import plan_permission_change
from raftmq.server.definitions.rabbitmq.purge_permission import adds_alter_access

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
