"""The users and permissions of the management API. Password hashes are never shown.

RabbitMQ has three regular expressions per user and virtual host, each for queues and exchanges alike. ACLs are finer,
so a permission only summarizes them: it matches the names for which any kind of resource allows the operation.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import EVERYONE, Operation, Resource, Rule, rule_from_proto
from raftmq.common.virtual_hosts import VirtualHost, client_name, local_name
from raftmq.core.metadata.policy_definitions import DEFAULT_EXCHANGE
from raftmq.errors import NotFound
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.server.management.cluster_view import ClusterView, Row
from raftmq.v1 import access_pb2, rules_pb2

_OPERATIONS = {"configure": Operation.CREATE, "write": Operation.WRITE, "read": Operation.READ}
_EVERYTHING = ".*"


async def _fetch_rules_by_user(view: ClusterView) -> tuple[dict[str, list[Rule]], rules_pb2.ListRulesResponse]:
    """Return the rules that apply to each user, sorted by user. A user may have rules and no password."""
    users = await view.client.call(rpc_methods.LIST_USERS, access_pb2.ListUsersRequest())
    listed = await view.client.call(rpc_methods.LIST_RULES, rules_pb2.ListRulesRequest(include_bindings=True))
    rules: dict[str, list[Rule]] = {name: [] for name in (*(user.name for user in users.users), *listed.administrators)}
    async for message in iterate_with_pauses(listed.rules):
        rules.setdefault(message.user, []).append(rule_from_proto(message, "rules"))
    of_everyone = rules.pop(EVERYONE, [])
    return {name: rules[name] + of_everyone for name in sorted(rules)}, listed


async def user_rows(view: ClusterView) -> list[Row]:
    rules, listed = await _fetch_rules_by_user(view)
    return [{"name": name, "tags": ["administrator"] * (name in listed.administrators), "limits": {}} for name in rules]


async def users_without_permissions(view: ClusterView) -> list[Row]:
    permitted = {row["user"] for row in await permission_rows(view)}
    return [row for row in await user_rows(view) if row["name"] not in permitted]


async def permission_rows(view: ClusterView, only_user: str = "") -> list[Row]:
    """Return the permissions of all users, or of one. Raises NotFound if that user is unknown."""
    rules, listed = await _fetch_rules_by_user(view)
    if only_user and only_user not in rules:
        raise NotFound("there is no such user")
    rows = []
    for user in [only_user] if only_user else rules:
        async for vhost in iterate_with_pauses(view.vhosts.values()):
            if user in listed.administrators or not listed.are_enforced:
                patterns = dict.fromkeys(_OPERATIONS, _EVERYTHING)
            else:
                patterns = permission_patterns(rules[user], vhost)
            if any(patterns.values()):
                rows.append({"user": user, "vhost": vhost.name, **patterns})
    return rows


def permission_patterns(rules: Iterable[Rule], vhost: VirtualHost) -> dict[str, str]:
    """Summarize one user's ACL rules as RabbitMQ's "configure", "write" and "read" patterns for a virtual host."""
    reaching = [rule for rule in rules if rule.applies_to_vhost(vhost.prefix)]
    return {verb: _permission_regex(reaching, operation) for verb, operation in _OPERATIONS.items()}


def _permission_regex(rules: Sequence[Rule], operation: Operation) -> str:
    allowed = {_rule_name_regex(rule, operation) for rule in rules if rule.allow & operation}
    denied = {_rule_name_regex(rule, operation) for rule in rules if rule.deny & operation}
    if not allowed or _EVERYTHING in denied:
        return ""
    if _EVERYTHING in allowed and not denied:
        return _EVERYTHING
    exceptions = f"(?!({'|'.join(sorted(denied))})$)" if denied else ""
    return f"^{exceptions}({_EVERYTHING if _EVERYTHING in allowed else '|'.join(sorted(allowed))})$"


def _rule_name_regex(rule: Rule, operation: Operation) -> str:
    name = local_name(rule.name)
    if name == "*" and rule.resource is Resource.TOPIC and operation is Operation.WRITE:
        return re.escape(DEFAULT_EXCHANGE)  # That is how RabbitMQ allows publishing to every queue.
    if name == "*":
        return _EVERYTHING
    return re.escape(client_name(rule.name.removesuffix("*"))) + _EVERYTHING * name.endswith("*")
