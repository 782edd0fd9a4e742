"""ACL rules, which say what a user may and may not do with topics, consumer groups, work queues (queue groups),
exchanges and the cluster.

A rule is about one user (or all, "*") and one name, a prefix ("orders.*") or all names ("*"). A deny rule always wins,
and whatever no rule allows is denied. Any permission on a resource includes describing it.

    who      resource  name        allow         deny
    billing  topic     invoices.*  read, write
    *        topic     public.*    read
    billing  topic     invoices.x                write

"*" covers all virtual hosts. Every other prefix stays within one: "live~*" is all of the virtual host "live", "~*" is
all of "/", and "li*" does not match "live~orders".
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import field
from enum import IntEnum, IntFlag
from functools import reduce
from itertools import chain
from types import MappingProxyType
from typing import cast

from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import InvalidArgument
from raftmq.v1 import rules_pb2

EVERYONE = "*"
ANY_NAME = "*"
NAME_MAX = 249
"""The maximum number of characters in the name of a topic, a group or an exchange."""
VHOST_SEPARATOR = "~"
"""The character between a virtual host and a name in it, as in "live~orders". See ``raftmq.common.virtual_hosts``."""
DEFAULT_VHOST_NAMES = "~*"
"""The name in a rule that matches everything in the virtual host "/", whose names have no prefix."""
_OWN_TOPIC = "__groups"
_OWN = "__raftmq"


def is_internal_topic_name(name: str) -> bool:
    """Return whether `name` is reserved for raftmq's internal topics, to which ACL rules do not apply.

    Other names may begin with "__" too, as those of some Kafka applications do.
    """
    return name == _OWN_TOPIC or name.startswith(_OWN)


def is_valid_group_name(name: str) -> bool:
    """Return whether `name` is valid for a consumer group.

    Kafka clients use arbitrary names, such as "team/billing" or "daily report". Only unprintable characters and "*",
    the wildcard of ACL rules, are excluded.
    """
    return 0 < len(name) <= NAME_MAX and name.isprintable() and ANY_NAME not in name


class Operation(IntFlag):
    """The operations that an ACL rule can allow or deny. The numbers are on disk: never change or reuse a number."""

    READ = 1
    WRITE = 2
    CREATE = 4
    ALTER = 8
    DELETE = 16
    DESCRIBE = 32


ALL_OPERATIONS = int(reduce(Operation.__or__, Operation))


class Resource(IntEnum):
    """The kinds of resources that ACL rules apply to. The numbers are on disk: never change or reuse a number."""

    TOPIC = 1
    GROUP = 2
    """Consumer groups, and queue groups of all topics."""
    EXCHANGE = 3
    CLUSTER = 4
    """Everything else. The cluster has no name, so rules use "*"."""
    BINDING = 70
    """The ends of bindings, as RabbitMQ authorizes them. A user may add and remove the bindings from an exchange with
    READ to a queue or an exchange with WRITE, without any permission to alter the one or to publish to the other."""


BASIC_RESOURCES = (Resource.TOPIC, Resource.GROUP, Resource.EXCHANGE, Resource.CLUSTER)
"""The resources that every cluster version knows. Their permissions include all that BINDING can allow."""
CHECKED_OPERATIONS: Mapping[Resource, int] = {
    Resource.TOPIC: ALL_OPERATIONS,
    Resource.GROUP: Operation.READ | Operation.ALTER | Operation.DELETE | Operation.DESCRIBE,
    Resource.EXCHANGE: ALL_OPERATIONS & ~Operation.READ.value,
    Resource.CLUSTER: Operation.WRITE | Operation.ALTER | Operation.DESCRIBE,
    Resource.BINDING: Operation.READ | Operation.WRITE,
}
"""The operations that some request needs on each kind of resource."""


@frozen
class Rule:
    """An ACL rule. There is at most one for each user, resource and name."""

    user: str
    resource: Resource
    name: str
    allow: int = 0
    """A bitmask of operations, like `deny`."""
    deny: int = 0

    @property
    def key(self) -> tuple[str, Resource, str]:
        return self.user, self.resource, self.name

    def applies_to_vhost(self, vhost_prefix: str) -> bool:
        """Return whether this rule can match a queue or an exchange in the virtual host whose resource names have this
        prefix.
        """
        if self.resource in (Resource.GROUP, Resource.CLUSTER):
            return False
        own_prefix = self.name[: self.name.find(VHOST_SEPARATOR) + 1]
        return self.name == ANY_NAME or own_prefix.removeprefix(VHOST_SEPARATOR) == vhost_prefix


Key = tuple[Resource, str]


@frozen
class UserRules:
    by_name: Mapping[Key, Rule] = field(default_factory=lambda: MappingProxyType({}))
    prefix_lengths: frozenset[int] = field(default=frozenset(), compare=False)
    """The prefix lengths that a lookup tries. It may include those of deleted rules, so equality ignores it."""

    def matching_rules(self, resource: Resource, name: str) -> Iterator[Rule]:
        if rule := self.by_name.get((resource, name)):
            yield rule
        shortest = 0  # The name of a group may contain the separator, but has no virtual host.
        if resource is not Resource.GROUP:
            shortest = name.find(VHOST_SEPARATOR) + 1
            may_have_rule = len(VHOST_SEPARATOR) in self.prefix_lengths
            if (
                may_have_rule
                and not shortest
                and name != ANY_NAME
                and (rule := self.by_name.get((resource, DEFAULT_VHOST_NAMES)))
            ):
                yield rule
        for length in self.prefix_lengths:
            fits = not length or shortest <= length <= len(name)
            if fits and (rule := self.by_name.get((resource, name[:length] + "*"))):
                yield rule


Rules = Mapping[str, UserRules]
"""The ACL rules, keyed by user."""


def with_rules(rules: Rules, changed: Collection[Rule]) -> Rules:
    """Return a copy of the ACL `rules` in which `changed` replaces any rules for the same user, resource and name.

    A rule that neither allows nor denies anything is removed.
    """
    by_user: dict[str, dict[Key, Rule]] = {}
    lengths: dict[str, set[int]] = {}
    for rule in changed:
        if rule.user not in by_user:
            user_rules = rules.get(rule.user)
            by_user[rule.user] = {} if user_rules is None else mutable_copy(user_rules.by_name)
            lengths[rule.user] = set(() if user_rules is None else user_rules.prefix_lengths)
        if rule.name.endswith("*"):
            lengths[rule.user].add(len(rule.name) - 1)
        if rule.allow | rule.deny:
            by_user[rule.user][rule.resource, rule.name] = rule
        else:
            by_user[rule.user].pop((rule.resource, rule.name), None)
    after = mutable_copy(rules)
    for user, by_name in by_user.items():
        after[user] = UserRules(MappingProxyType(by_name), frozenset(lengths[user]))
        if not by_name:
            del after[user]
    return MappingProxyType(after)


def mutable_copy[KeyT, ValueT](mapping: Mapping[KeyT, ValueT]) -> dict[KeyT, ValueT]:
    """Return a mutable copy of a read-only mapping, thirty times as fast as ``dict(mapping)``.

    Speed matters because each metadata event copies the mappings that it changes, and ``dict`` reads a proxy key by
    key.
    """
    return cast("dict[KeyT, ValueT]", mapping) | {}


def all_rules(rules: Rules) -> list[Rule]:
    """Return all rules, sorted by user, resource and name."""
    flattened = chain.from_iterable(its_rules.by_name.values() for its_rules in rules.values())
    return sorted(flattened, key=lambda rule: rule.key)


def allowed_operations(
    rules: Rules, user: str, resource: Resource, name: str, granted: Iterable[UserRules] = ()
) -> int:
    """Return the bitmask of operations that `user` may perform on the resource `name`, according to the ACL `rules`.

    The rules in `granted` count like the user's own. The cost depends on the number of distinct prefix lengths, not on
    the number of rules.
    """
    allowed = denied = 0
    for user_rules in (rules.get(user), rules.get(EVERYONE), *granted):
        if user_rules is not None:
            for rule in user_rules.matching_rules(resource, name):
                allowed |= rule.allow
                denied |= rule.deny
    remaining = allowed & ~denied
    return remaining | (Operation.DESCRIBE.value & ~denied) if remaining else 0


def is_denied(rules: Rules, user: str, resource: Resource, name: str, operation: int) -> bool:
    """Return whether a rule explicitly denies the operation, as opposed to no rule allowing it."""
    rule_sets = (rules[who] for who in (user, EVERYONE) if who in rules)
    return any(rule.deny & operation for user_rules in rule_sets for rule in user_rules.matching_rules(resource, name))


def operation_names(operations: int) -> list[str]:
    """Return the lowercase names of the operations in the bit mask, in their order."""
    return [operation.name.lower() for operation in Operation if operation & operations and operation.name]


# -- as messages of the API, for nodes and clients ---------------------------------------------------------------------


def rule_from_proto(rule: rules_pb2.AccessRule, field: str) -> Rule:
    """Convert a rule. Raises InvalidArgument for an unknown resource or operation. Names are not checked."""
    try:
        resource = Resource(rule.resource)
    except ValueError:
        raise InvalidArgument(
            f"unknown resource type {rule.resource} in the ACL rule: use a topic, group, exchange or the cluster",
            field=f"{field}.resource",
        ) from None
    allow = _operations_to_mask(rule.allow, f"{field}.allow")
    deny = _operations_to_mask(rule.deny, f"{field}.deny")
    return Rule(rule.user, resource, rule.name, allow, deny)


def _operations_to_mask(numbers: Iterable[int], field: str) -> int:
    """Convert the API's operation numbers to the log's bit mask, in which the first operation is the lowest bit."""
    mask = 0
    for number in numbers:
        if not 1 <= number <= len(Operation):
            raise InvalidArgument(
                f"unknown operation {number} in the ACL rule: it must be from 1 to {len(Operation)}", field=field
            )
        mask |= 1 << (number - 1)
    return mask


def rule_to_proto(rule: Rule) -> rules_pb2.AccessRule:
    return rules_pb2.AccessRule(
        user=rule.user,
        resource=rules_pb2.ResourceKind.ValueType(rule.resource),
        name=rule.name,
        allow=_mask_to_operations(rule.allow),
        deny=_mask_to_operations(rule.deny),
    )


def _mask_to_operations(operations: int) -> list[rules_pb2.AccessOperation.ValueType]:
    bits = (int(operation) for operation in Operation)
    return [rules_pb2.AccessOperation.ValueType(bit.bit_length()) for bit in bits if operations & bit]
