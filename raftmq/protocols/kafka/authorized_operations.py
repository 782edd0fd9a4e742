"""The bit sets in which Kafka reports what a client may do with a topic, a consumer group or the cluster."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum

from raftmq.common.auth.acl_rules import ALL_OPERATIONS, Operation, Resource
from raftmq.protocols.kafka.session import KafkaSession

NOT_REQUESTED = -(2**31)
"""The value of such a field if the client has not asked for it."""


class AclOperation(IntEnum):
    """Kafka's ACL operations. Each value is the position of a bit."""

    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12


_COMMON = {
    AclOperation.DESCRIBE: Operation.DESCRIBE,
    AclOperation.DESCRIBE_CONFIGS: Operation.DESCRIBE,
    AclOperation.ALTER_CONFIGS: Operation.ALTER,
}
_NEEDS: Mapping[Resource, Mapping[AclOperation, Operation]] = {
    Resource.TOPIC: _COMMON | {AclOperation[name]: operation for name, operation in Operation.__members__.items()},
    Resource.GROUP: _COMMON | {AclOperation.READ: Operation.READ, AclOperation.DELETE: Operation.DELETE},
    Resource.CLUSTER: _COMMON
    | {
        AclOperation.CREATE: Operation.CREATE,
        AclOperation.ALTER: Operation.ALTER,
        AclOperation.CLUSTER_ACTION: Operation.ALTER,
        AclOperation.IDEMPOTENT_WRITE: Operation(0),
    },
}
"""The permission that each of Kafka's operations needs here."""


def authorized_operations(session: KafkaSession, resource: Resource, name: str = "", *, requested: bool) -> int:
    """Return the operations that the client may perform on a resource. Nothing is written to the audit log."""
    if not requested:
        return NOT_REQUESTED
    authorizer = session.node.authorizer
    rights = (
        ALL_OPERATIONS
        if authorizer is None
        else authorizer.permissions.allowed_operations(session.caller, resource, name)
    )
    return sum(1 << operation for operation, needed in _NEEDS[resource].items() if rights & needed == needed)
