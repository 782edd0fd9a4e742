"""Replaces a user's RabbitMQ permission in one virtual host, as changes of ACL rules. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace

from raftmq.common.auth.acl_rules import ANY_NAME, EVERYONE, Resource, Rule
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.errors import InvalidArgument, PreconditionFailed
from raftmq.server.definitions.rabbitmq.access_plan import ALTER, NARROWED, READ, access_plan_of
from raftmq.server.definitions.rabbitmq.export_schema import Definitions, Permission
from raftmq.server.definitions.rabbitmq.purge_permission import (
    ALREADY_ALTERS,
    adds_alter_access,
    purging_rule,
    without_purging,
)

_NAMED = (Resource.TOPIC, Resource.EXCHANGE, Resource.BINDING)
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
    wanted = _translate(permission, vhost)
    own = [rule for rule in present if rule.user == user]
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
