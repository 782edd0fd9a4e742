"""Lists the resources that a cluster has."""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import Any, Protocol

from google.protobuf.message import Message

from raftmq.common import rpc_methods
from raftmq.common.amqp_labels import declared_alternate
from raftmq.common.auth.acl_rules import rule_from_proto
from raftmq.common.rpc import Method
from raftmq.common.settings_schema import Schema, Value
from raftmq.definitions.resources import Identity, acl_identities, binding_identity, exchange_settings, policy_settings
from raftmq.errors import PermissionDenied
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS
from raftmq.v1 import access_pb2, admin_pb2, cluster_pb2, exchanges_pb2, queue_pb2, rules_pb2

Inventory = dict[Identity, Mapping[str, Value]]
"""The resources of a cluster, with their settings."""
DEFAULT_ADMINISTRATOR = "admin"
"""The administrator in the configuration that ``raftmq init --tls`` writes, and so the likely one once ACLs are on."""


class Call(Protocol):
    """Calls a method of the broker, from inside a node or over gRPC. Raises RaftmqError."""

    async def __call__[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT, /
    ) -> ResponseT: ...


async def list_existing_resources(call: Call, kinds: Set[str]) -> Inventory:
    """List the cluster's resources of the given kinds. Other kinds could need more permissions. Raises RaftmqError."""
    inventory: Inventory = {}
    if kinds & {"vhost", "default queue type"}:
        for vhost in (await call(rpc_methods.LIST_VIRTUAL_HOSTS, admin_pb2.ListVirtualHostsRequest())).virtual_hosts:
            inventory["vhost", vhost.name] = {}
            if vhost.default_queue_type:
                inventory["default queue type", vhost.name] = {"default_queue_type": vhost.default_queue_type}
    if "policy" in kinds:
        for policy in (await call(rpc_methods.LIST_POLICIES, admin_pb2.ListPoliciesRequest())).policies:
            inventory["policy", policy.vhost, policy.name, policy.is_operator] = policy_settings(policy)
    if "user" in kinds:
        inventory |= {
            ("user", user.name): {"has_password": user.has_password}
            for user in (await call(rpc_methods.LIST_USERS, access_pb2.ListUsersRequest())).users
        }
    if "acls" in kinds:
        listed = await call(rpc_methods.LIST_RULES, rules_pb2.ListRulesRequest(include_bindings=True))
        for name in listed.administrators if listed.are_enforced else [DEFAULT_ADMINISTRATOR]:
            inventory["administrator", name] = {}
        for rule in listed.rules:
            inventory |= {identity: {} for identity in acl_identities(rule_from_proto(rule, "rules"))}
    if "topic" in kinds:
        for topic in (await call(rpc_methods.LIST_TOPICS, admin_pb2.ListTopicsRequest())).topics:
            layout = {"partitions": len(topic.partitions), "replicas": topic.replication_factor}
            inventory["topic", topic.name] = _settings_with_defaults(TOPIC_SETTINGS, topic) | layout
    if "group" in kinds:
        for group in (await call(rpc_methods.LIST_GROUPS, queue_pb2.ListGroupsRequest())).groups:
            inventory["group", group.topic, group.group] = _settings_with_defaults(QUEUE_GROUP_SETTINGS, group.settings)
    if kinds & {"exchange", "binding"}:
        for exchange in (await call(rpc_methods.LIST_EXCHANGES, exchanges_pb2.ListExchangesRequest())).exchanges:
            alternate = exchange.alternate_exchange or declared_alternate(exchange.name, exchange.label)
            settings = exchange_settings(exchange.kind, alternate)
            inventory["exchange", exchange.name] = settings | {"label": exchange.label}
            inventory |= {binding_identity(exchange.name, binding): {} for binding in exchange.bindings}
    return inventory


async def find_cluster_version(call: Call) -> int:
    """Return the cluster version, or 0 if the caller may not see it. Raises RaftmqError."""
    try:
        return (await call(rpc_methods.DESCRIBE_CLUSTER, cluster_pb2.DescribeClusterRequest())).version.version
    except PermissionDenied:
        return 0


def _settings_with_defaults(schema: Schema[Any], message: Any) -> dict[str, Value]:
    return {setting.name: setting.default for setting in schema} | schema.explicit_values(message, strict=False)
