"""Changes virtual hosts, users, permissions and policies for the management API, and imports definitions.

Bodies have the format of RabbitMQ's definitions, and become the same resources as a definitions file does.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable
from dataclasses import replace
from http import HTTPStatus
from typing import Any

import structlog
from pydantic import BaseModel

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import rule_from_proto, rule_to_proto
from raftmq.common.auth.scram import PASSWORD_CHARACTERS_MIN
from raftmq.common.rpc import AnyMethod
from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost
from raftmq.core.metadata import virtual_hosts
from raftmq.definitions.apply import ResourceState, Result, apply_resources, raise_first_error
from raftmq.definitions.inventory import Call, list_existing_resources
from raftmq.definitions.resources import Resource
from raftmq.errors import InvalidArgument, NotFound, PreconditionFailed
from raftmq.server.definitions.rabbitmq import export_schema
from raftmq.server.definitions.rabbitmq.access_plan import access_plan_of
from raftmq.server.definitions.rabbitmq.export_schema import Definitions, ExportedVhost, Permission, Policy, User
from raftmq.server.definitions.rabbitmq.permission_change import PermissionChange, plan_permission_change
from raftmq.server.definitions.rabbitmq.policies import policy_value
from raftmq.server.definitions.rabbitmq_resources import export_resources, imported_user_resource
from raftmq.server.definitions.resource_loader import vhost_resources
from raftmq.server.management import topology
from raftmq.server.management.cluster_view import ClusterView
from raftmq.server.management.write_requests import Reply, created_unless, parse_body, parse_document
from raftmq.v1 import access_pb2, admin_pb2, rules_pb2

_log = structlog.get_logger(__name__)

PROBLEMS_SHOWN = 20


class _Users(BaseModel):
    users: list[str]


class _Patterns(BaseModel):
    configure: str
    write: str
    read: str


def _call(view: ClusterView) -> Call:
    """Return a function that calls the broker. It returns from a change once all reachable nodes know it, because a
    load balancer may send the next request to another."""

    async def call(method: AnyMethod, request: Any, /) -> Any:
        response = await view.client.call(method, request, retry=True)
        if not method.reads:
            await view.amqp.node.topology.wait_for_propagation()
        return response

    return call


def _require_user_management(view: ClusterView) -> None:
    """Deny a request before its passwords are hashed and its regular expressions are run, which takes long."""
    view.client.authorize(rpc_methods.ADD_RULES, rules_pb2.AddRulesRequest())


async def _apply(view: ClusterView, resources: Iterable[Resource]) -> list[Result]:
    """Create or update resources. Raises RaftmqError, but as in RabbitMQ not for a queue or exchange that differs."""
    results = await apply_resources(
        _call(view), [*resources], update=True, in_bulk=True, cluster_version=view.image.cluster_version
    )
    raise_first_error(results)
    refused = [
        f"{result.resource.title}: {result.detail}"
        for result in results
        if result.state is ResourceState.DIFFERENT and result.resource.kind not in ("topic", "exchange")
    ]
    if refused:
        raise PreconditionFailed(". ".join(refused[:PROBLEMS_SHOWN]))
    return results


async def put_vhost(view: ClusterView, name: str) -> Reply:
    queue_type = parse_body(view, ExportedVhost, name=name).queue_type
    if queue_type not in ("", *virtual_hosts.QUEUE_TYPES):
        raise InvalidArgument(f"must be {' or '.join(virtual_hosts.QUEUE_TYPES)}", field="default_queue_type")
    view.client.authorize(rpc_methods.CREATE_VIRTUAL_HOST, admin_pb2.CreateVirtualHostRequest(name=name))
    await _apply(view, vhost_resources(name, queue_type))
    return created_unless(virtual_hosts.find(view.image, name) is not None)


async def delete_vhost(view: ClusterView) -> Reply:
    await _call(view)(
        rpc_methods.DELETE_VIRTUAL_HOST, admin_pb2.DeleteVirtualHostRequest(name=view.vhost.name, force=True)
    )
    return Reply()


async def put_user(view: ClusterView, name: str) -> Reply:
    user = parse_body(view, User, name=name)
    _require_user_management(view)
    existed = ("user", name) in await list_existing_resources(_call(view), {"user"})
    if existed and user.password is None and user.password_hash is None:
        return Reply()  # Only the tags would change, which raftmq does not store.
    plan = access_plan_of(Definitions(users=[user]), {DEFAULT_VHOST.name: DEFAULT_VHOST}, all_users=True)
    if (planned := plan.users.get(name)) is None:
        raise InvalidArgument(next(why for what, why in plan.left_out if what == "users"))
    if planned.password is None:
        raise InvalidArgument("is required: a user with a client certificate needs only permissions", field="password")
    if 0 < len(planned.password.text) < PASSWORD_CHARACTERS_MIN:
        raise InvalidArgument(f"must have at least {PASSWORD_CHARACTERS_MIN} characters", field="password")
    resource = imported_user_resource(name, planned)
    await _apply(view, [replace(resource, conflict=None) if existed else resource])
    return created_unless(existed)


async def delete_user(view: ClusterView, name: str) -> Reply:
    await _call(view)(rpc_methods.DELETE_USER, access_pb2.DeleteUserRequest(name=name))
    return Reply()


async def delete_users(view: ClusterView) -> Reply:
    for name in parse_body(view, _Users).users:
        try:
            await delete_user(view, name)
        except NotFound:
            continue
    return Reply()


async def put_permission(view: ClusterView, user: str) -> Reply:
    permission = Permission(user=user, **dict(parse_body(view, _Patterns)))
    change = await _replace_permission(view, permission, view.vhost)
    for warning in change.warnings:
        _log.warning("definition skipped or changed", detail=warning)
    if change.warnings:
        return Reply(HTTPStatus.OK if change.existed else HTTPStatus.CREATED, {"warnings": change.warnings})
    return created_unless(change.existed)


async def delete_permission(view: ClusterView, user: str) -> Reply:
    if not (await _replace_permission(view, Permission(user=user), view.vhost)).existed:
        raise NotFound("there is no such permission")
    return Reply()


async def _replace_permission(view: ClusterView, permission: Permission, vhost: VirtualHost) -> PermissionChange:
    _require_user_management(view)
    call = _call(view)
    listed = await call(rpc_methods.LIST_RULES, rules_pb2.ListRulesRequest(user=permission.user, include_bindings=True))
    present = [rule_from_proto(rule, "rules") for rule in listed.rules]
    change = await asyncio.to_thread(plan_permission_change, permission, vhost, present)
    if change.removed_first:
        await call(
            rpc_methods.REMOVE_RULES, rules_pb2.RemoveRulesRequest(rules=map(rule_to_proto, change.removed_first))
        )
    if change.added:
        await call(rpc_methods.ADD_RULES, rules_pb2.AddRulesRequest(rules=map(rule_to_proto, change.added)))
    if change.removed_last:
        await call(
            rpc_methods.REMOVE_RULES, rules_pb2.RemoveRulesRequest(rules=map(rule_to_proto, change.removed_last))
        )
    return change


async def put_policy(view: ClusterView, name: str, *, is_operator: bool = False) -> Reply:
    given = parse_body(view, Policy, name=name)
    if not -(2**63) <= given.priority < 2**63:
        raise InvalidArgument("has more than 64 bits", field="priority")
    policy = admin_pb2.Policy(
        vhost=view.vhost.name,
        name=name,
        pattern=given.pattern,
        definition=json.dumps({key: policy_value(key, value) for key, value in given.definition.items()}),
        apply_to=given.apply_to,
        priority=given.priority,
        is_operator=is_operator,
    )
    existed = any(row["name"] == name for row in await topology.policy_rows(view, is_operator=is_operator))
    await _call(view)(rpc_methods.SET_POLICY, admin_pb2.SetPolicyRequest(policy=policy))
    return created_unless(existed)


async def delete_policy(view: ClusterView, name: str, *, is_operator: bool = False) -> Reply:
    request = admin_pb2.DeletePolicyRequest(vhost=view.vhost.name, name=name, is_operator=is_operator)
    await _call(view)(rpc_methods.DELETE_POLICY, request)
    return Reply()


async def import_definitions(view: ClusterView, *, is_for_one_vhost: bool = False) -> Reply:
    """Apply definitions like ``raftmq definitions apply --update``. The reply lists what was skipped or changed."""
    remarks: list[str] = []
    try:
        definitions = await asyncio.to_thread(lambda: export_schema.validate_definitions(parse_document(view)))
        if definitions.users or definitions.permissions or definitions.topic_permissions:
            _require_user_management(view)
        if is_for_one_vhost:
            definitions = definitions.without_vhost_name()
        into = view.vhost if is_for_one_vhost else DEFAULT_VHOST
        resources = await asyncio.to_thread(export_resources, definitions, remarks.append, into)
    except ValueError as error:
        raise InvalidArgument(str(error)) from None
    results = await _apply(view, resources)
    remarks += (f"{one.resource.title}: {one.detail}" for one in results if one.state is ResourceState.DIFFERENT)
    for remark in remarks[:PROBLEMS_SHOWN]:
        _log.warning("definition skipped or changed", detail=remark)
    return Reply(HTTPStatus.OK, {"warnings": remarks}) if remarks else Reply()


async def delete_limit(_view: ClusterView, *_names: str) -> Reply:
    """Succeed, because raftmq has none of these limits. Terraform clears them whenever it changes a virtual host."""
    return Reply()
