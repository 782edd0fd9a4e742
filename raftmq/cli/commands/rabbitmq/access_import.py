"""Creates the users and ACL rules from a RabbitMQ export that the cluster does not have yet.

An existing password is never replaced. Users are created before their rules, and deny rules before the others, so an
interrupted import never leaves a user with more permissions than planned.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from raftmq.cli.commands.rabbitmq.topology_import import AT_ONCE, ImportResult
from raftmq.client import Client
from raftmq.client.admin.access_rules import AccessRule, AccessRules, from_rule, to_rule
from raftmq.errors import AlreadyExists, PermissionDenied, PreconditionFailed
from raftmq.server.definitions.rabbitmq.access_plan import AccessPlan, PlannedUser
from raftmq.server.definitions.rabbitmq.purge_permission import drop_unsafe_purge_rules

DEFAULT_ADMINISTRATOR = "admin"
"""The administrator in the configuration that ``raftmq init --tls`` writes."""


async def import_access(client: Client, plan: AccessPlan, result: ImportResult, *, dry_run: bool) -> None:
    """Create the RabbitMQ users and permissions in `plan`, and count them in `result`. Raises RaftmqError.

    If the caller may not manage users, or the cluster is too full, that is reported in the plan's omissions,
    so that the queues and exchanges can still be imported.
    """
    try:
        if plan.users:
            await _import_users_and_rules(client, plan, result, dry_run)
    except (PermissionDenied, PreconditionFailed) as error:
        plan.left_out.add("users and permissions", error.message, *plan.users)


async def _import_users_and_rules(client: Client, plan: AccessPlan, result: ImportResult, dry_run: bool) -> None:
    existing = set(await client.users.list())
    present = await client.admin.list_rules()
    drop_unsafe_purge_rules(plan, map(to_rule, present.rules))
    granted = _flatten_rules(present.rules)
    users = dict(plan.users)
    new = [name for name, user in users.items() if user.make_verifiers is not None and name not in existing]
    for name in _find_privileged_users(new, plan, present, granted):
        why = "the name already has other permissions in raftmq, which the imported password would gain"
        plan.left_out.add("users", why, name)
        del users[name]
    new = [name for name in new if name in users]
    for first in range(0, 0 if dry_run else len(new), AT_ONCE):
        await asyncio.gather(*(_add_user(client, name, users[name]) for name in new[first : first + AT_ONCE]))
    result.made["users"], result.present["users"] = len(new), len(existing & users.keys())

    wanted = [from_rule(rule) for user in users.values() for rule in user.rules.values()]
    missing = [rule for rule in wanted if not _flatten_rules([rule]) <= granted]
    if missing and not dry_run:
        await client.admin.add_rules(sorted(missing, key=lambda rule: not rule.deny))
    result.made["acls"], result.present["acls"] = len(missing), len(wanted) - len(missing)
    if not present.are_enforced:
        why = "they have no effect until cluster.yml has a 'permissions' section"
        plan.changed.add("permissions", why, *(name for name, user in users.items() if user.rules))


_Grant = tuple[str, str, str, str, bool]
"""A user, a resource type, a name, an operation, and whether it is allowed rather than denied."""


def _flatten_rules(rules: Iterable[AccessRule]) -> set[_Grant]:
    return {
        (rule.user, rule.resource, rule.name, operation, is_allowed)
        for rule in rules
        for operations, is_allowed in ((rule.allow, True), (rule.deny, False))
        for operation in operations
    }


def _find_privileged_users(names: list[str], plan: AccessPlan, present: AccessRules, granted: set[_Grant]) -> list[str]:
    """Return the RabbitMQ users whose names already have more permissions in this cluster than the import would give
    them.

    This can happen if a client certificate has the same name.

    RabbitMQ's administrators are exempt, because they were trusted with everything there.
    """
    planned = _flatten_rules(from_rule(rule) for name in names for rule in plan.users[name].rules.values())
    stronger = {user for user, *_, is_allowed in granted - planned if is_allowed}
    stronger.update(present.administrators if present.are_enforced else [DEFAULT_ADMINISTRATOR])
    return [name for name in names if name in stronger and not plan.users[name].is_administrator]


async def _add_user(client: Client, name: str, user: PlannedUser) -> None:
    assert user.make_verifiers is not None
    with suppress(AlreadyExists):  # The node that listed the users may not have known this one yet.
        await client.users.set_verifiers(name, await asyncio.to_thread(user.make_verifiers))
