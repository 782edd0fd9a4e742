"""Replaces a user's RabbitMQ permission in one virtual host, as changes of ACL rules. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import replace

from raftmq.common.auth.acl_rules import ANY_NAME, EVERYONE, Resource, Rule
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.virtual_hosts import VirtualHost, acl_prefix
from raftmq.core.metadata.policy_definitions import DEFAULT_EXCHANGE
from raftmq.errors import InvalidArgument, PreconditionFailed
from raftmq.server.definitions.rabbitmq.access_plan import (
    ALTER,
    CREATE,
    DELETE,
    DESCRIBE,
    NARROWED,
    READ,
    WRITE,
    access_plan_of,
)
from raftmq.server.definitions.rabbitmq.export_schema import Definitions, Permission
from raftmq.server.definitions.rabbitmq.name_patterns import NameSet, expand_to_name_set, split_exceptions
from raftmq.server.definitions.rabbitmq.purge_permission import (
    ALREADY_ALTERS,
    adds_alter_access,
    purging_rule,
    without_purging,
)

_NAMED = (Resource.TOPIC, Resource.EXCHANGE, Resource.BINDING)
_SHOWN = {"configure": CREATE, "write": WRITE, "read": READ}
"""The operation whose rules the management API shows in each pattern."""
_DENIED: Mapping[str, dict[Resource, int]] = {
    "configure": {Resource.TOPIC: CREATE | DELETE, Resource.EXCHANGE: CREATE | DELETE},
    "write": {Resource.EXCHANGE: WRITE, Resource.BINDING: WRITE},
    "read": {Resource.TOPIC: READ, Resource.BINDING: READ},
}
"""The operations that an exception in each pattern denies."""
_DENIED_BINDING: Mapping[str, dict[Resource, int]] = {
    "write": {Resource.TOPIC: WRITE},
    "read": {Resource.EXCHANGE: ALTER},
}
"""What it must also deny a user with full access, who can bind without any rules for bindings."""
CANNOT_PURGE = (
    "may not purge durable queues in any virtual host, because 'alter' on the group amqp would also cover queues that "
    "the user can see but may not both read and delete"
)


@frozen
class PermissionChange:
    """Three requests, to be sent in this order. The user keeps what both permissions allow throughout, and an
    interrupted change allows nothing that neither does."""

    removed_first: list[Rule]
    """The permission to purge, which would extend to the queues that are added."""
    added: list[Rule]
    removed_last: list[Rule]
    existed: bool
    """Whether the user had a permission in the virtual host."""
    warnings: list[str]
    """The ways in which the user ends up with less than its permissions say."""


def plan_permission_change(permission: Permission, vhost: VirtualHost, present: Collection[Rule]) -> PermissionChange:
    """Plan the change from the cluster's `present` rules. A permission with empty patterns revokes everything.

    Every deny rule stays, because one that an earlier permission added looks like an administrator's. Raises
    InvalidArgument or PreconditionFailed.
    """
    user = permission.user
    own = [rule for rule in present if rule.user == user]
    wanted = _translate_with_exceptions(permission, vhost, present)
    if any(rule.allow and rule.name == ANY_NAME and rule.resource in _NAMED for rule in own):
        raise PreconditionFailed(
            f"{user} has an ACL rule for all virtual hosts, which would still apply: remove it with 'raftmq acl'"
        )
    replaced = [rule for rule in own if rule.allow and rule.applies_to_vhost(vhost.prefix)]
    kept = [replace(rule, allow=0) if rule.applies_to_vhost(vhost.prefix) else rule for rule in own]
    warnings = []
    if wanted and (denied := {rule.name for rule in _without(kept, wanted) if rule.applies_to_vhost(vhost.prefix)}):
        warnings.append(
            f"{user} keeps its deny rules for {', '.join(sorted(denied))}: 'raftmq acl revoke --denied' removes them"
        )
    group = purging_rule(user).key
    if not any(rule.allow and rule.resource is Resource.TOPIC for rule in kept):  # All virtual hosts share this group.
        kept = [replace(rule, allow=rule.allow & ~(READ | ALTER)) if rule.key == group else rule for rule in kept]
    everyone = [rule for rule in present if rule.user == EVERYONE]
    if adds_alter_access(user, kept + everyone, wanted):
        kept, wanted = without_purging(kept), without_purging(wanted)
        if adds_alter_access(user, kept + everyone, wanted):
            raise PreconditionFailed(ALREADY_ALTERS)
        warnings.append(f"{user} {CANNOT_PURGE}")
    removed = _without(_without(own, kept), wanted)
    return PermissionChange(
        [rule for rule in removed if rule.key == group],
        _without(wanted, own),
        [rule for rule in removed if rule.key != group],
        bool(replaced),
        warnings,
    )


def _translate_with_exceptions(permission: Permission, vhost: VirtualHost, present: Collection[Rule]) -> list[Rule]:
    """Translate patterns that may be written as the management API shows them. Their exceptions become deny rules,
    unless the permission only repeats what the `present` rules say."""
    user = permission.user
    split = {verb: split_exceptions(getattr(permission, verb)) for verb in _DENIED}
    # The translation depends on whether the patterns are equal, so equivalent ones get the same spelling.
    spellings: dict[Hashable, str] = {}
    patterns = {verb: spellings.setdefault(_meaning(text, vhost), text) for verb, (text, _) in split.items()}
    wanted = _translate(permission.model_copy(update=patterns), vhost)
    if DEFAULT_EXCHANGE in split["write"][1]:
        wanted = _without_default_exchange(wanted)
    excepted = [(verb, name) for verb, (_, names) in split.items() for name in _acl_names(names, vhost)]
    applicable = [rule for rule in present if rule.user in (user, EVERYONE) and rule.resource in _NAMED]
    own = [rule for rule in applicable if rule.user == user]
    denied = {(verb, rule.name) for rule in applicable for verb in _DENIED if rule.deny & _SHOWN[verb]}
    if denied.issuperset(excepted) and not any(rule.resource in _NAMED for rule in _without(wanted, own)):
        return wanted
    binds_all = any(rule.resource is Resource.EXCHANGE and rule.allow & ALTER for rule in wanted)
    rules = {rule.key: rule for rule in wanted}
    for verb, name in excepted:
        for resource, operations in (_DENIED[verb] | (_DENIED_BINDING.get(verb, {}) if binds_all else {})).items():
            rule = rules.get((user, resource, name), Rule(user, resource, name))
            rules[rule.key] = replace(rule, deny=rule.deny | operations)
    return [*rules.values()]


def _without_default_exchange(rules: Iterable[Rule]) -> list[Rule]:
    """Remove `write` on queues, which stands for the default exchange, and keep the permission to bind them."""
    result = []
    for rule in rules:
        if rule.resource is Resource.TOPIC and rule.allow & WRITE:
            result.append(replace(rule, allow=rule.allow & ~WRITE | DESCRIBE))
        else:
            result.append(rule)
        if rule.resource is Resource.EXCHANGE and rule.allow & ALTER:
            result.append(Rule(rule.user, Resource.BINDING, rule.name, READ | WRITE))
    return result


def _meaning(pattern: str, vhost: VirtualHost) -> Hashable:
    """Return a value that is equal for patterns that match the same names."""
    matched = expand_to_name_set(pattern)
    if not matched.is_complete:
        return pattern
    prefixes = frozenset(one for one in matched.prefixes if not one.startswith(tuple(matched.prefixes - {one})))
    return prefixes, frozenset(vhost.broker_name(one) for one in matched.names if not one.startswith(tuple(prefixes)))


def _acl_names(names: NameSet, vhost: VirtualHost) -> list[str]:
    """Return the names of the rules that match at least `names`. Raises InvalidArgument."""
    rule_names = [vhost.broker_name(name) for name in names.names]
    for prefix in names.prefixes:
        if (rule_name := acl_prefix(prefix, vhost.broker_name)) is None:
            raise InvalidArgument("a prefix among the exceptions is too long")
        rule_names.append(rule_name)
    return sorted(rule_names)


def _translate(permission: Permission, vhost: VirtualHost) -> list[Rule]:
    plan = access_plan_of(Definitions(permissions=[permission]), {vhost.name: vhost}, all_users=False)
    for what, why in plan.left_out:
        if what == "users":
            raise InvalidArgument(why, field="user")
    if narrowed := plan.changed.get(("permissions", NARROWED)):
        raise InvalidArgument(
            rf"{', '.join(narrowed)}: ACLs match only names and prefixes, so write a pattern like ^(orders|app\..*)$"
        )
    return [*plan.users[permission.user].rules.values()]


def _without(rules: Iterable[Rule], others: Iterable[Rule]) -> list[Rule]:
    """Return what `rules` allow or deny beyond the `others`."""
    by_key = {rule.key: rule for rule in others}
    pairs = ((rule, by_key.get(rule.key, Rule(*rule.key))) for rule in rules)
    rest = (replace(rule, allow=rule.allow & ~other.allow, deny=rule.deny & ~other.deny) for rule, other in pairs)
    return [rule for rule in rest if rule.allow | rule.deny]
