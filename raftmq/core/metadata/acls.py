"""Validates changes to ACL rules and turns them into metadata events. This module does no I/O.

The event sets the complete rule for one user, resource and name. So its replay cannot fail, and it is idempotent.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from raftmq.common.auth.acl_rules import (
    ALL_OPERATIONS,
    ANY_NAME,
    CHECKED_OPERATIONS,
    EVERYONE,
    Resource,
    Rule,
    Rules,
    is_internal_topic_name,
    is_valid_group_name,
    operation_names,
)
from raftmq.common.auth.principals import kafka_principal_hint, user_name_problem
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import InvalidArgument, PreconditionFailed

if TYPE_CHECKING:
    from raftmq.core.metadata.image import MetadataImage

RULES_MAX = 10_000
"""The maximum number of rules. A rule is a pair of a user and a name, with any number of operations."""
_NAME = re.compile(r"(?=.{1,249}$)([\w.-]+~)?([\w.-]+|[\w.-]*\*)|~\*", re.ASCII)
"""Matches the name or prefix of a topic or an exchange, which may begin with the prefix of a virtual host."""


@frozen
class RulesSet:
    """The event that sets ACL rules, each replacing the rule for the same user, resource and name.

    A rule that neither allows nor denies anything is deleted.
    """

    rules: tuple[Rule, ...]


def add_rules(image: MetadataImage, added: Iterable[Rule], *, has_token_users: bool = False) -> Sequence[RulesSet]:
    """Return the events that add the permissions and denials in `added` to the existing ACL rules.

    Raises InvalidArgument, which names the field of ``raftmq.v1.AddRulesRequest``, or PreconditionFailed if there would
    be more than `RULES_MAX` rules. A rule that can never match is rejected, unless an earlier release has stored it
    already. `has_token_users` is passed to ``check_can_match``.
    """
    added = list(added)
    changes = _rule_change_events(image.rules, added, operator.or_)
    for position, rule in enumerate(added):
        existing_rule = _require_rule(image.rules, rule)
        if rule.allow & ~existing_rule.allow or rule.deny & ~existing_rule.deny:
            check_can_match(rule, f"rules[{position}]", has_token_users=has_token_users)
    count = sum(len(its_rules.by_name) for its_rules in image.rules.values())
    new = sum(_require_rule(image.rules, rule) == Rule(*rule.key) for event in changes for rule in event.rules)
    if new and count + new > RULES_MAX:
        raise PreconditionFailed(
            f"the cluster has {count} ACL rules, and the limit is {RULES_MAX}: use prefixes, or delete some"
        )
    return changes


def remove_rules(image: MetadataImage, removed: Iterable[Rule]) -> Sequence[RulesSet]:
    """Remove the permissions and denials in `removed`, ignoring any that are not set. Raises InvalidArgument."""
    return _rule_change_events(image.rules, removed, lambda present, gone: present & ~gone)


def revoke_all(rules: Rules, user: str) -> Sequence[RulesSet]:
    """Remove everything that the rules of `user` allow. Denials stay, because they restrict other grants."""
    own = sorted(rules[user].by_name.items()) if user in rules else ()
    changed = tuple(replace(rule, allow=0) for _, rule in own if rule.allow)
    return [RulesSet(changed)] if changed else []


def _rule_change_events(rules: Rules, given: Iterable[Rule], combine: Callable[[int, int], int]) -> Sequence[RulesSet]:
    """Return the metadata event that applies the `given` ACL rules, or no event if nothing would change. `combine` adds
    or removes the given permission bits in an existing rule.
    """
    wanted: dict[tuple[str, Resource, str], Rule] = {}
    for position, rule in enumerate(given):
        check_rule(rule, f"rules[{position}]")
        existing_rule = wanted.get(rule.key) or _require_rule(rules, rule)
        wanted[rule.key] = replace(
            rule, allow=combine(existing_rule.allow, rule.allow), deny=combine(existing_rule.deny, rule.deny)
        )
    changed = tuple(rule for rule in wanted.values() if rule != _require_rule(rules, rule))
    return [RulesSet(changed)] if changed else []


def check_rule(rule: Rule, field: str) -> None:
    """Validate a rule. Raises InvalidArgument."""
    if rule.user != EVERYONE and (problem := user_name_problem(rule.user)):
        raise InvalidArgument(problem, field=f"{field}.user")
    if rule.resource is Resource.CLUSTER and rule.name != ANY_NAME:
        raise InvalidArgument("a rule for the cluster resource must use '*' as its name", field=f"{field}.name")
    is_name = bool(_NAME.fullmatch(rule.name))
    if rule.resource is Resource.GROUP:
        is_name = rule.name == ANY_NAME or is_valid_group_name(rule.name.removesuffix(ANY_NAME))
    if not is_name:
        raise InvalidArgument(
            "must be a valid resource name, a prefix such as 'orders.*', or '*'", field=f"{field}.name"
        )
    if not 0 < rule.allow | rule.deny <= ALL_OPERATIONS:
        raise InvalidArgument(
            "a rule must allow or deny at least one operation, and only known operations", field=f"{field}.allow"
        )


def check_can_match(rule: Rule, field: str, *, has_token_users: bool = False) -> None:
    """Raise InvalidArgument if a valid rule would never affect a request, so that nobody relies on it.

    `has_token_users` says that token issuers are configured, who may give their users any names.
    """
    if not has_token_users and (problem := kafka_principal_hint(rule.user)):
        raise InvalidArgument(problem, field=f"{field}.user")
    if rule.resource is Resource.TOPIC and is_internal_topic_name(rule.name):
        raise InvalidArgument(
            "ACL rules do not apply to internal topics, which users with 'describe' on the cluster may see",
            field=f"{field}.name",
        )
    checked = CHECKED_OPERATIONS[rule.resource]
    if not rule.allow and not rule.deny & checked:  # any permission has the effect of allowing `describe`
        raise InvalidArgument(
            f"denying {', '.join(operation_names(rule.deny))} would have no effect, because the operations on this "
            f"{rule.resource.name.lower()} are {', '.join(operation_names(checked))}",
            field=f"{field}.deny",
        )


def _require_rule(rules: Rules, rule: Rule) -> Rule:
    its_rules = rules.get(rule.user)
    existing_rule = None if its_rules is None else its_rules.by_name.get((rule.resource, rule.name))
    return existing_rule or Rule(*rule.key)
