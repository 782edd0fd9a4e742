"""Creates the users and ACL rules from a RabbitMQ export that the cluster does not have yet.

An existing password is never replaced. Users are created before their rules, and deny rules before the others, so an
interrupted import never leaves a user with more permissions than planned.
"""

from __future__ import annotations

from raftmq.cli.commands.rabbitmq.import_run import ImportRun
from raftmq.client.admin.access_rules import to_rule
from raftmq.definitions.apply import raise_first_error
from raftmq.errors import PermissionDenied, PreconditionFailed
from raftmq.server.definitions.rabbitmq.access_plan import AccessPlan
from raftmq.server.definitions.rabbitmq.purge_permission import drop_unsafe_purge_rules
from raftmq.server.definitions.rabbitmq_resources import imported_user_resource
from raftmq.server.definitions.resource_loader import acl_resource


async def import_access(run: ImportRun, plan: AccessPlan) -> None:
    """Create the RabbitMQ users and permissions in `plan`. Raises RaftmqError.

    If the caller may not manage users, or the cluster is too full, that is reported in the plan's omissions, so that
    the queues and exchanges can still be imported.
    """
    try:
        if plan.users:
            await _import_users_and_rules(run, plan)
    except (PermissionDenied, PreconditionFailed) as error:
        plan.left_out.add("users and permissions", error.message, *plan.users)


async def _import_users_and_rules(run: ImportRun, plan: AccessPlan) -> None:
    inventory = await run.list_existing("user", "acls")
    present = await run.client.admin.list_rules()
    drop_unsafe_purge_rules(plan, map(to_rule, present.rules))
    users = dict(plan.users)
    logins = {name: imported_user_resource(name, user) for name, user in users.items() if user.password}
    results = await run.apply(logins.values(), inventory)
    for name, result in zip(logins, results, strict=True):
        if result.is_blocked:
            plan.left_out.add("users", result.detail, name)
            del users[name]
    raise_first_error(results)
    run.result.made["users"] = sum(result.is_new for result in results)
    run.result.present["users"] = sum(("user", name) in inventory for name in users)

    rules = sorted((rule for user in users.values() for rule in user.rules.values()), key=lambda rule: not rule.deny)
    run.count("acls", await run.apply(map(acl_resource, rules), inventory))
    if not present.are_enforced:
        why = "they have no effect until cluster.yml has a 'permissions' section"
        plan.changed.add("permissions", why, *(name for name, user in users.items() if user.rules))
