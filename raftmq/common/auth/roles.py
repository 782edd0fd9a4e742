"""Roles, which are predefined sets of ACL rules for common kinds of users."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum

from raftmq.common.auth.acl_rules import ALL_OPERATIONS, ANY_NAME, BASIC_RESOURCES, Operation, Resource, Rule

READ, WRITE, CREATE, ALTER, _, DESCRIBE = map(int, Operation)


class Role(Enum):
    ADMINISTRATOR = "administrator"
    """An administrator may do everything, including changing users and ACLs."""
    OPERATOR = "operator"
    """An operator manages nodes, topics, groups and quotas, but cannot read or write records, or delete anything."""
    PRODUCER = "producer"
    """A producer may write to the given topics and exchanges."""
    CONSUMER = "consumer"
    """A consumer may read the given topics, with or without the given groups."""
    MONITORING = "monitoring"
    """A monitoring user may see everything except records, including metrics, but cannot change anything."""


_EVERYWHERE = {
    Role.ADMINISTRATOR: dict.fromkeys(BASIC_RESOURCES, ALL_OPERATIONS),
    Role.OPERATOR: {
        Resource.TOPIC: CREATE | ALTER | DESCRIBE,
        Resource.GROUP: ALTER | DESCRIBE,
        Resource.EXCHANGE: DESCRIBE,
        Resource.CLUSTER: ALTER | DESCRIBE,
    },
    Role.MONITORING: dict.fromkeys(BASIC_RESOURCES, DESCRIBE),
}
_NAMED = {
    Role.PRODUCER: {Resource.TOPIC: WRITE, Resource.EXCHANGE: WRITE},
    Role.CONSUMER: {Resource.TOPIC: READ, Resource.GROUP: READ},
}


def rules_of(
    role: Role, user: str, topics: Sequence[str] = (), groups: Sequence[str] = (), exchanges: Sequence[str] = ()
) -> list[Rule]:
    """Return the ACL rules that give `user` a `role`. Names may be prefixes ("orders.*") or "*".

    Raises ValueError if the role needs names and has none, takes no names and has some, or has names of the wrong
    resource type.
    """
    given = {Resource.TOPIC: topics, Resource.GROUP: groups, Resource.EXCHANGE: exchanges}
    named = [resource for resource, names in given.items() if names]
    if role in _EVERYWHERE:
        if named:
            raise ValueError(f"the role {role.value} applies to all topics, groups and exchanges, so it takes no names")
        return [Rule(user, resource, ANY_NAME, allow) for resource, allow in _EVERYWHERE[role].items()]
    allowed = _NAMED[role]
    if not named:
        raise ValueError(
            f"the role {role.value} needs names: "
            f"{' or '.join(_plural_resource_name(resource) for resource in allowed)} to which it grants access"
        )
    if others := [_plural_resource_name(resource) for resource in named if resource not in allowed]:
        raise ValueError(f"the role {role.value} does not apply to {' or '.join(others)}")
    return [
        Rule(user, resource, name, allowed[resource]) for resource in named for name in dict.fromkeys(given[resource])
    ]


def _plural_resource_name(resource: Resource) -> str:
    return f"{resource.name.lower()}s"
