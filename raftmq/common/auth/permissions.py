"""Authorization of callers by the current ACL rules. It is independent of any protocol, so every listener uses it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from raftmq.common.auth.acl_rules import (
    ALL_OPERATIONS,
    EVERYONE,
    Operation,
    Resource,
    Rule,
    Rules,
    allowed_operations,
    is_internal_topic_name,
)
from raftmq.common.auth.principals import Caller, CallerKind
from raftmq.common.auth.token_groups import TokenGroup
from raftmq.common.virtual_hosts import VirtualHost

NAME_CHARACTERS = 250
"""One more than the longest valid name. Longer names are decided and cached by this many leading characters."""
DECISIONS_MAX = 10_000
"""The number of cached decisions. Callers may request any number of names, so a full cache is cleared."""

Sees = Callable[[Resource, str], bool]
"""A function that returns whether the caller may describe the resource with this type and name."""


def allow_everything(_resource: Resource, _name: str) -> bool:
    """A visibility filter that allows every resource. It is used for the cluster's own nodes, and when ACLs are off."""
    return True


_DESCRIBE = int(Operation.DESCRIBE)
_Question = tuple[str, frozenset[TokenGroup], Resource, str]
"""The key of a decision. It includes the groups, because they can differ between the credentials of one user."""


class Permissions:
    """Decides what callers may do, and caches the decisions until the ACL rules change."""

    def __init__(self, administrators: Collection[str], rules: Callable[[], Rules]) -> None:
        """Create the checker. The users in `administrators` may do everything, regardless of the rules."""
        self.administrators = frozenset(administrators)
        self._rules = rules
        self._rules_at_cache_time: Rules | None = None
        self._decisions: dict[_Question, int] = {}
        self._previously_visible: set[_Question] = set()
        """The resources that users could describe under earlier rules."""

    def allowed_operations(self, caller: Caller, resource: Resource, name: str) -> int:
        """Return the bitmask of operations that `caller` may perform on `name`.

        Only the name matters. Whether the resource exists affects neither the result nor the time taken.
        """
        if caller.kind is not CallerKind.USER or caller.name in self.administrators:
            return self._compute_allowed_operations({}, caller, resource, name)
        name = name[:NAME_CHARACTERS]
        rules = self._rules()
        if rules is not self._rules_at_cache_time:
            self._rules_at_cache_time = rules
            if len(self._previously_visible) >= DECISIONS_MAX:
                self._previously_visible.clear()
            self._previously_visible.update(
                cached_key for cached_key, allowed in self._decisions.items() if allowed & _DESCRIBE
            )
            self._decisions.clear()
        key = (caller.name, caller.groups, resource, name)
        decision = self._decisions.get(key)
        if decision is None:
            if len(self._decisions) >= DECISIONS_MAX:
                self._decisions.clear()
            decision = self._decisions[key] = self._compute_allowed_operations(rules, caller, resource, name)
        return decision

    def is_administrator(self, caller: Caller) -> bool:
        """Return whether `caller` may change users and ACLs, and so can obtain any permission."""
        return bool(self._compute_allowed_operations(self._rules(), caller, Resource.CLUSTER, "") & Operation.WRITE)

    def was_recently_visible(self, caller: Caller, resource: Resource, name: str) -> bool:
        """Return whether `caller` already knows that the resource exists, because it was recently allowed to describe
        it.

        If so, an access-denied error reveals nothing new.
        """
        return (caller.name, caller.groups, resource, name[:NAME_CHARACTERS]) in self._previously_visible

    def is_allowed_on_any(
        self, caller: Caller, resource: Resource, operation: Operation, vhost: VirtualHost | None = None
    ) -> bool:
        """Return whether an ACL allows `caller` to perform `operation` on at least one resource of this type.

        If `vhost` is given, only resources in that virtual host count.

        Deny rules are not considered.
        """
        if caller.kind is CallerKind.NODE or caller.name in self.administrators:
            return True
        return any(
            rule.resource is resource
            and rule.allow & operation
            and (vhost is None or rule.applies_to_vhost(vhost.prefix))
            for rule in self.rules_of(caller)
        )

    def may_use_vhost(self, caller: Caller, vhost: VirtualHost) -> bool:
        """Return whether `caller` may connect to an AMQP virtual host.

        Everyone may connect to "/". Any other virtual host requires an ACL that allows the caller something in it.
        """
        if not vhost.prefix or caller.kind is CallerKind.NODE or caller.name in self.administrators:
            return True
        return any(rule.allow and rule.applies_to_vhost(vhost.prefix) for rule in self.rules_of(caller))

    def rules_of(self, caller: Caller) -> Iterator[Rule]:
        """Yield the rules for the caller's name, for all users, and for the caller's groups."""
        users = (*map(self._rules().get, (caller.name, EVERYONE)), *caller.group_rules)
        return (rule for its_rules in users if its_rules is not None for rule in its_rules.by_name.values())

    def may_describe(self, caller: Caller, resource: Resource, name: str) -> bool:
        """Return whether `caller` may describe the resource. It is meant for listings, and bypasses the cache."""
        return bool(self._compute_allowed_operations(self._rules(), caller, resource, name) & _DESCRIBE)

    def _compute_allowed_operations(self, rules: Rules, caller: Caller, resource: Resource, name: str) -> int:
        if caller.kind is CallerKind.NODE or caller.name in self.administrators:
            return ALL_OPERATIONS
        if caller.kind is not CallerKind.USER:
            return 0
        if resource is Resource.TOPIC and is_internal_topic_name(name):
            return (
                allowed_operations(rules, caller.name, Resource.CLUSTER, "", caller.group_rules)
                & Operation.DESCRIBE.value
            )
        return allowed_operations(rules, caller.name, resource, name, caller.group_rules)
