"""Kafka admin requests that describe, create and delete ACLs. ``acl_mapping`` translates them to raftmq's rules."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import TYPE_CHECKING

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Rule, rule_from_proto, rule_to_proto
from raftmq.errors import InvalidArgument, RaftmqError
from raftmq.node.client_context import CATCH_UP_MS, RULES_MAX, NodeAccess
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.admin.acl_mapping import (
    AclBinding,
    bindings_of,
    check_rule_can_match,
    is_redundant_binding,
    matches_filter,
    reject_create_on_cluster,
    rule_of,
)
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, admin_error_fields
from raftmq.v1 import rules_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types

_NOT_ENFORCED = {
    "error_code": ErrorCode.SECURITY_DISABLED,
    "error_message": "ACLs are not enforced, because cluster.yml has no 'permissions' section",
}


class AclHandlers:
    """Handles DescribeAcls, CreateAcls and DeleteAcls."""

    def __init__(self, node: NodeAccess) -> None:
        self._node = node

    async def describe_acls(
        self, request: request_types.DescribeAcls, _version: int, session: KafkaSession
    ) -> Response:
        if session.node.authorizer is None:
            return _NOT_ENFORCED
        try:
            by_principal = await self._bindings_by_principal(session)
        except RaftmqError as error:
            return admin_error_fields(error)
        by_resource: dict[tuple[int, str, int], list[Response]] = {}
        async for binding in iterate_with_pauses(chain.from_iterable(by_principal.values())):
            if matches_filter(request, binding):
                by_resource.setdefault(binding[:3], []).append(binding._asdict())
        resources = [
            {"resource_type": kind, "resource_name": name, "pattern_type": pattern, "acls": acls}
            for (kind, name, pattern), acls in by_resource.items()
        ]
        return {"resources": resources}

    async def create_acls(self, request: request_types.CreateAcls, _version: int, session: KafkaSession) -> Response:
        """Add the valid ACL bindings of the request, and report each invalid one separately."""
        creations = request.creations or ()
        if session.node.authorizer is None:
            return {"results": [_NOT_ENFORCED] * len(creations)}
        may_list = session.may(rpc_methods.LIST_RULES, rules_pb2.ListRulesRequest())  # others must not learn the names
        administrators = session.node.authorizer.permissions.administrators if may_list else ()
        results: list[Response] = [{}] * len(creations)
        rules: dict[int, Rule] = {}
        async for position, creation in iterate_with_pauses(enumerate(creations)):
            binding = _binding_of(creation)
            try:
                reject_create_on_cluster(binding)
                if not is_redundant_binding(binding):
                    check_rule_can_match(rule := rule_of(binding), administrators)
                    rules[position] = rule
            except InvalidArgument as error:
                results[position] = admin_error_fields(error)
        positions = list(rules)
        for begin in range(0, len(positions), RULES_MAX):
            batch = positions[begin : begin + RULES_MAX]
            added = rules_pb2.AddRulesRequest(rules=[rule_to_proto(rules[position]) for position in batch])
            try:
                await session.call(rpc_methods.ADD_RULES, added, retry=True)
            except RaftmqError as error:
                for position in batch:
                    results[position] = admin_error_fields(error)
        return {"results": results}

    async def delete_acls(self, request: request_types.DeleteAcls, _version: int, session: KafkaSession) -> Response:
        """Delete the ACL bindings that match each filter. A binding is reported for the first filter that matches
        it.
        """
        filters = request.filters or ()
        if session.node.authorizer is None:
            return {"filter_results": [_NOT_ENFORCED] * len(filters)}
        try:
            session.authorize(rpc_methods.REMOVE_RULES, rules_pb2.RemoveRulesRequest())
            left = await self._bindings_by_principal(session)
            matched: list[list[AclBinding]] = []
            async for wanted in iterate_with_pauses(filters):
                matched.append([])
                async for principal in iterate_with_pauses(
                    list(left) if wanted.principal_filter is None else [wanted.principal_filter]
                ):
                    if matching := {binding for binding in left.get(principal, ()) if matches_filter(wanted, binding)}:
                        left[principal] = [binding for binding in left[principal] if binding not in matching]
                        matched[-1] += sorted(matching)
            await _remove_bindings(list(chain.from_iterable(matched)), session)
        except RaftmqError as error:
            return {"filter_results": [admin_error_fields(error)] * len(filters)}
        return {
            "filter_results": [{"matching_acls": [binding._asdict() for binding in bindings]} for bindings in matched]
        }

    async def _bindings_by_principal(self, session: KafkaSession) -> dict[str, list[AclBinding]]:
        """Return all ACL rules as Kafka ACL bindings by principal, including rules just added through another node."""
        await self._node.cluster.catch_up(CATCH_UP_MS)
        listed = await session.call(rpc_methods.LIST_RULES, rules_pb2.ListRulesRequest())
        by_principal: dict[str, list[AclBinding]] = {}
        async for rule in iterate_with_pauses(listed.rules):
            for binding in bindings_of(rule_from_proto(rule, "rules")):
                by_principal.setdefault(binding.principal, []).append(binding)
        return by_principal


def _binding_of(creation: request_types.CreateAclsCreation) -> AclBinding:
    return AclBinding(
        creation.resource_type,
        creation.resource_name or "",
        creation.resource_pattern_type,
        creation.principal or "",
        creation.host,
        creation.operation,
        creation.permission_type,
    )


async def _remove_bindings(bindings: Sequence[AclBinding], session: KafkaSession) -> None:
    for begin in range(0, len(bindings), RULES_MAX):
        rules = [rule_to_proto(rule_of(binding)) for binding in bindings[begin : begin + RULES_MAX]]
        await session.call(rpc_methods.REMOVE_RULES, rules_pb2.RemoveRulesRequest(rules=rules), retry=True)
