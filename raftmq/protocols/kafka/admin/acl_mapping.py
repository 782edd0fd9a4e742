"""Translates between Kafka's ACL bindings and raftmq's ACL rules. It does no I/O.

A rule holds all operations of one user on one name, so it appears as one binding for each operation. Operations have
the same names in both. Kafka has three more, which are other names for permissions that raftmq has anyway:

- ``All`` is every operation. A rule with every operation appears with ``All`` and also with each single operation, so
  that deleting any one of them revokes it.
- ``DescribeConfigs`` is ``Describe``.
- ``AlterConfigs`` on a topic is ``Alter``. On a group or the cluster, ``Alter`` allows much more, so it is rejected.

A binding that raftmq would not enforce as written, such as one for a single host, is rejected rather than approximated.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple

from raftmq.common.auth.acl_rules import ALL_OPERATIONS, ANY_NAME, Operation, Resource, Rule
from raftmq.core.metadata.acls import check_can_match, check_rule
from raftmq.errors import InvalidArgument
from raftmq.protocols.kafka.authorized_operations import AclOperation

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types

ANY = 1
"""In a filter, this number matches every resource type, pattern type, operation or permission type."""
ANY_HOST = "*"
CLUSTER_NAME = "kafka-cluster"
USER_PREFIX = "User:"
ANONYMOUS_USER = "ANONYMOUS"
"""Kafka's name for clients that have not authenticated."""


class ResourceType(IntEnum):
    """The types of resources in Kafka's ACLs that raftmq accepts."""

    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5


class PatternType(IntEnum):
    """How the resource name of an ACL binding or an ACL filter is compared."""

    MATCH = 2
    """In a filter: every binding that applies to the named resource, including wildcards and prefixes."""
    LITERAL = 3
    PREFIXED = 4


class PermissionType(IntEnum):
    """Whether an ACL binding allows or denies its operation."""

    DENY = 2
    ALLOW = 3


class AclBinding(NamedTuple):
    """One ACL entry in Kafka's terms, with the field names of the protocol."""

    resource_type: int
    resource_name: str
    pattern_type: int
    principal: str
    host: str
    operation: int
    permission_type: int


_RESOURCES: Mapping[int, Resource] = {
    ResourceType.TOPIC: Resource.TOPIC,
    ResourceType.GROUP: Resource.GROUP,
    ResourceType.CLUSTER: Resource.CLUSTER,
}
_RESOURCE_TYPES = {resource: number for number, resource in _RESOURCES.items()}
_EVERYWHERE: Mapping[int, int] = {
    AclOperation.ALL: ALL_OPERATIONS,
    **{AclOperation[name]: int(operation) for name, operation in Operation.__members__.items()},
    AclOperation.DESCRIBE_CONFIGS: int(Operation.DESCRIBE),
}
_OPERATIONS: Mapping[Resource, Mapping[int, int]] = {
    Resource.TOPIC: {**_EVERYWHERE, AclOperation.ALTER_CONFIGS: int(Operation.ALTER)},
    Resource.GROUP: _EVERYWHERE,
    Resource.CLUSTER: _EVERYWHERE,
}
"""For each resource, the bitmask of raftmq's operations that each of Kafka's operations stands for."""


def bindings_of(rule: Rule) -> Iterator[AclBinding]:
    """Yield the Kafka ACL bindings that are equivalent to a raftmq ACL rule. A rule about exchanges has none, because
    Kafka has no such resource.
    """
    if rule.resource not in _RESOURCE_TYPES:
        return
    name = CLUSTER_NAME if rule.resource is Resource.CLUSTER else rule.name
    pattern = PatternType.LITERAL
    if name != ANY_NAME and name.endswith(ANY_NAME):
        name = name.removesuffix(ANY_NAME)
        pattern = PatternType.PREFIXED
    resource = _RESOURCE_TYPES[rule.resource]
    principal = USER_PREFIX + rule.user
    for permission, granted in ((PermissionType.ALLOW, rule.allow), (PermissionType.DENY, rule.deny)):
        for operation, mask in _OPERATIONS[rule.resource].items():
            if granted & mask == mask:
                yield AclBinding(resource, name, pattern, principal, ANY_HOST, operation, permission)


def is_redundant_binding(binding: AclBinding) -> bool:
    """Return whether an ACL binding is redundant in raftmq, where every user may write idempotently and use their own
    transactional ids.
    """
    return binding.permission_type == PermissionType.ALLOW and (
        binding.resource_type == ResourceType.TRANSACTIONAL_ID or binding.operation == AclOperation.IDEMPOTENT_WRITE
    )


def reject_create_on_cluster(binding: AclBinding) -> None:
    """Raise InvalidArgument for an ACL that has an effect in Kafka but none in raftmq: Create on the cluster."""
    if (binding.resource_type, binding.operation) == (ResourceType.CLUSTER, AclOperation.CREATE):
        raise InvalidArgument("Create on the cluster has no effect in raftmq: use Create on the topic '*' instead")


def check_rule_can_match(rule: Rule, administrators: Collection[str]) -> None:
    """Raise InvalidArgument for a new rule that would never match the clients that its Kafka ACL means.

    A certificate's subject is rejected even if a token could name such a user, because it is Kafka's default principal.
    """
    check_can_match(rule, "acl")
    if rule.user == ANONYMOUS_USER and rule.allow:
        raise InvalidArgument("raftmq allows nothing to clients that have not authenticated")
    if rule.user in administrators and rule.deny:
        raise InvalidArgument(f"ACLs do not apply to {rule.user}, who is an administrator in cluster.yml")


def rule_of(binding: AclBinding) -> Rule:
    """Translate a Kafka ACL binding to a raftmq ACL rule. Raises InvalidArgument if there is no equivalent rule."""
    resource = _RESOURCES.get(binding.resource_type)
    if resource is None:
        raise InvalidArgument("the ACL resource must be a topic, a consumer group or the cluster")
    if not binding.principal.startswith(USER_PREFIX):
        raise InvalidArgument("the principal must have the form User:NAME")
    if binding.host != ANY_HOST:
        raise InvalidArgument("the host must be '*', because raftmq's ACL rules apply to clients at every address")
    mask = _OPERATIONS[resource].get(binding.operation)
    if mask is None:
        raise InvalidArgument(
            f"raftmq has no separate permission for this operation on a {resource.name.lower()}: "
            "use Read, Write, Create, Delete, Alter, Describe or All"
        )
    if binding.permission_type not in set(PermissionType):
        raise InvalidArgument("the permission type must be Allow or Deny")
    allow, deny = (mask, 0) if binding.permission_type == PermissionType.ALLOW else (0, mask)
    rule = Rule(binding.principal.removeprefix(USER_PREFIX), resource, _rule_resource_name(binding), allow, deny)
    check_rule(rule, "acl")
    return rule


def _rule_resource_name(binding: AclBinding) -> str:
    name = binding.resource_name
    is_literal = binding.pattern_type == PatternType.LITERAL
    if not is_literal and binding.pattern_type != PatternType.PREFIXED:
        raise InvalidArgument("the pattern type must be literal or prefixed")
    if binding.resource_type == ResourceType.CLUSTER:
        if not is_literal or name != CLUSTER_NAME:
            raise InvalidArgument(f"the name of the cluster resource must be '{CLUSTER_NAME}'")
        return ANY_NAME
    if is_literal and name == ANY_NAME:
        return name
    if not name or ANY_NAME in name:  # Kafka takes "orders*" literally, but in a rule it would be a prefix.
        raise InvalidArgument("a resource name must be '*', or a name without '*': use the prefixed type for a prefix")
    return name if is_literal else name + ANY_NAME


def matches_filter(wanted: request_types.DescribeAcls | request_types.DeleteAclsFilter, binding: AclBinding) -> bool:
    """Return whether a binding matches the filter of a DescribeAcls or DeleteAcls request."""
    return (
        wanted.resource_type_filter in (ANY, binding.resource_type)
        and wanted.operation in (ANY, binding.operation)
        and wanted.permission_type in (ANY, binding.permission_type)
        and wanted.principal_filter in (None, binding.principal)
        and wanted.host_filter in (None, binding.host)
        and _matches_name(wanted.resource_name_filter, wanted.pattern_type_filter, binding)
    )


def _matches_name(name: str | None, pattern_type: int, binding: AclBinding) -> bool:
    if pattern_type != PatternType.MATCH:
        return pattern_type in (ANY, binding.pattern_type) and name in (None, binding.resource_name)
    if name is None:
        return True
    if binding.pattern_type == PatternType.PREFIXED:
        return name.startswith(binding.resource_name)
    return binding.resource_name in (name, ANY_NAME)
