"""Groups of users at a token issuer, and the ACL rules that the configuration grants to their members.

Membership belongs to a credential and not to a user name: it travels with the caller, in session tokens and in
forwarded calls. Only a group's id travels. Each node looks the rules up in its own configuration, so a node that does
not know a group grants nothing for it, and a changed role applies to existing sessions.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import field, replace
from typing import Any

from raftmq.common.auth.acl_rules import EVERYONE, Key, Rule, UserRules, with_rules
from raftmq.common.frozen_dataclass import frozen


@frozen
class TokenGroup:
    id: int
    """The `stable_id` of the issuer and the group's name, so equally named groups of two issuers are distinct."""
    name: str = field(compare=False)
    rules: UserRules = field(compare=False)


def stable_id(*names: str) -> int:
    """Return a 64-bit id that is the same on all nodes and in all releases.

    It is computed only for names from the configuration, so nobody else can search for a collision.
    """
    return int.from_bytes(hashlib.sha256(json.dumps(names).encode()).digest()[:8])


def token_groups(issuer: str, grants: Iterable[tuple[str, Iterable[Rule]]]) -> dict[str, TokenGroup]:
    """Return an issuer's groups by name. `grants` pairs a name with rules, and all rules for one name add up."""
    merged: dict[str, dict[Key, Rule]] = {}
    for name, rules in grants:
        group_rules = merged.setdefault(name, {})
        for rule in rules:
            key = rule.resource, rule.name
            group_rules[key] = replace(rule, user=EVERYONE, allow=rule.allow | group_rules.get(key, rule).allow)
    return {
        name: TokenGroup(stable_id(issuer, name), name, with_rules({}, rules.values())[EVERYONE])
        for name, rules in merged.items()
    }


def claimed_names(claims: Mapping[str, Any], claim: str) -> tuple[str, ...]:
    """Return the groups that a token's `claim` names, as a string or as a list of strings.

    If the token has no claim with exactly this name, dots lead into nested objects. A missing or malformed claim names
    no group.
    """
    value: Any = claims
    for part in (claim,) if claim in claims else claim.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    names = value if isinstance(value, list) else [value]
    return tuple(name for name in names if isinstance(name, str))
