"""Keeps imported ACL rules from letting a user purge queues that it could not purge before. This module does no I/O.

Purging needs `alter` on the group "amqp", which applies to every queue that the user can see, in any virtual host. New
rules can therefore combine with those that the cluster already has into a permission that neither gives alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace

from raftmq.common.auth.acl_rules import EVERYONE, Resource, Rule, Rules, allowed_operations, with_rules
from raftmq.protocols.amqp.declarations import GROUP
from raftmq.server.definitions.rabbitmq.access_plan import ALTER, DELETE, DESCRIBE, NO_PURGE, READ, AccessPlan

ALREADY_ALTERS = (
    "the user already has 'alter' on the group amqp, which would extend to queues that it may not both read and "
    "delete; remove that permission with 'raftmq acl', then import again"
)


def drop_unsafe_purge_rules(plan: AccessPlan, present: Iterable[Rule]) -> None:
    """Remove from the import `plan`, and report, the ACL rules that would let a user alter, and so purge, a queue that
    it may not read and delete.

    `present` are the rules of the cluster, which an import never removes.
    """
    by_user = defaultdict[str, list[Rule]](list)
    for rule in present:
        by_user[rule.user].append(rule)
    for name, user in plan.users.items():
        existing = [*by_user[name], *by_user[EVERYONE]]
        if not adds_alter_access(name, existing, user.rules.values()):
            continue
        user.rules = {(rule.resource, rule.name): rule for rule in without_purging(user.rules.values())}
        if adds_alter_access(name, existing, user.rules.values()):
            user.rules.clear()
            plan.left_out.add("permissions", ALREADY_ALTERS, name)
        else:
            plan.left_out.add("permissions to purge queues", NO_PURGE, name)


def purging_rule(user: str) -> Rule:
    return Rule(user, Resource.GROUP, GROUP, allow=ALTER)


def without_purging(rules: Iterable[Rule]) -> list[Rule]:
    """Return `rules` without the permission of ``purging_rule``."""
    return [
        replace(rule, allow=rule.allow & ~ALTER) if rule.key == purging_rule(rule.user).key else rule for rule in rules
    ]


def adds_alter_access(user: str, existing: list[Rule], added: Iterable[Rule]) -> bool:
    """Return whether the `added` rules would let the user purge another queue that it may not read and delete."""
    merged = {rule.key: rule for rule in existing}
    for rule in added:
        existing_rule = merged.get(rule.key, rule)
        merged[rule.key] = replace(rule, allow=rule.allow | existing_rule.allow, deny=rule.deny | existing_rule.deny)
    before = with_rules({}, existing)
    after = with_rules({}, [*merged.values()])
    # Permissions differ only where a rule begins to match, so the names in the rules stand for all queues.
    names = {rule.name for rule in merged.values() if rule.resource is Resource.TOPIC}
    return any(
        _may_purge_without_full_access(after, user, name) and not _may_purge_without_full_access(before, user, name)
        for name in names
    )


def _may_purge_without_full_access(rules: Rules, user: str, queue: str) -> bool:
    """Return whether the ACLs let the user alter, and so purge, an AMQP queue on which it lacks `read` or `delete`."""
    allowed = allowed_operations(rules, user, Resource.TOPIC, queue)
    may_alter = allowed & DESCRIBE and allowed_operations(rules, user, Resource.GROUP, GROUP) & ALTER
    return bool(may_alter) and allowed & (READ | DELETE) != READ | DELETE
