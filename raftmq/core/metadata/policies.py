"""Stores RabbitMQ-style policies in the cluster metadata, and finds the one that applies to a queue or exchange name.

A policy gives settings to all queues or exchanges of a virtual host whose names match its pattern. As in RabbitMQ, only
the matching policy with the highest priority applies, together with one operator policy. ``policy_definitions`` has the
keys of a definition, and ``policy_reconciliation`` records what follows from them for each queue and exchange.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.search_patterns import SearchPattern
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata import policy_definitions as definitions
from raftmq.core.metadata import virtual_hosts
from raftmq.core.metadata.applied_policy import AppliedPolicy
from raftmq.core.metadata.immutable_maps import SharedMap, with_changes, without
from raftmq.core.metadata.policy_definitions import CLASSIC, EXCHANGE, QUORUM, STREAM
from raftmq.errors import InvalidArgument, NotFound, PreconditionFailed

if TYPE_CHECKING:
    from raftmq.core.metadata.image import MetadataImage

NAME_BYTES_MAX = 255
POLICIES_MAX = 10_000
VHOST_POLICIES_MAX = 1_000
"""The limit per virtual host. It bounds the time that matching one name takes."""
STEPS_TOTAL_MAX = 4_000_000
"""The limit on the compiled size of all patterns, which every node keeps in memory. See `SearchPattern.steps`."""
APPLY_TO = {
    "all": (EXCHANGE, CLASSIC, QUORUM, STREAM),
    "queues": (CLASSIC, QUORUM, STREAM),
    "classic_queues": (CLASSIC,),
    "quorum_queues": (QUORUM,),
    "exchanges": (EXCHANGE,),
    "streams": (STREAM,),
}


@frozen
class PolicyDeleted:
    """A policy was deleted. It is identified by its virtual host, its name and whether it is an operator policy."""

    vhost: str
    name: str
    is_operator: bool = False

    @property
    def key(self) -> str:
        """The key of the policy in `MetadataImage.policies`."""
        return _policy_key(self)


@frozen
class PolicySet:
    """A policy was created or replaced."""

    vhost: str
    name: str
    pattern: str
    definition: str
    """A JSON object."""
    apply_to: str = "all"
    priority: int = 0
    is_operator: bool = False

    @property
    def key(self) -> str:
        return _policy_key(self)


PolicyEvent = PolicySet | PolicyDeleted
RankedPolicies = Mapping[str, tuple[PolicySet, ...]]
"""The policies by the prefix of their virtual host, with the highest priority first."""


def _policy_key(policy: PolicyEvent) -> str:
    return f"{VirtualHost(policy.vhost).prefix}/{'operator' if policy.is_operator else 'user'}/{policy.name}"


def _sort_by_priority(policies: Iterable[PolicySet]) -> tuple[PolicySet, ...]:
    return tuple(sorted(policies, key=lambda policy: (-policy.priority, policy.name, policy.is_operator)))


def index_policies(policies: Iterable[PolicySet]) -> RankedPolicies:
    by_prefix: dict[str, list[PolicySet]] = {}
    for policy in policies:
        by_prefix.setdefault(VirtualHost(policy.vhost).prefix, []).append(policy)
    return SharedMap(
        {prefix: _sort_by_priority(vhost_policies) for prefix, vhost_policies in sorted(by_prefix.items())}
    )


def replay_policy(image: MetadataImage, event: PolicyEvent) -> MetadataImage:
    """Apply an event that sets or deletes a policy, and return the new metadata. The matching queues and exchanges are
    updated by separate, later events (``policy_reconciliation``).
    """
    prefix = VirtualHost(event.vhost).prefix
    existing_policy = image.policies.get(event.key)
    ranked = tuple(policy for policy in image.ranked_policies.get(prefix, ()) if policy is not existing_policy)
    if isinstance(event, PolicySet):
        policies = with_changes(image.policies, {event.key: event})
        ranked = _sort_by_priority([*ranked, event])
    else:
        policies = without(image.policies, [event.key])
    index = image.ranked_policies
    index = with_changes(index, {prefix: ranked}) if ranked else without(index, [prefix])
    return replace(image, policies=policies, ranked_policies=index)


# -- requests ----------------------------------------------------------------------------------------------------------


@lru_cache(POLICIES_MAX)
def compile_pattern(pattern: str) -> SearchPattern:
    """Compile the regular expression by which a policy selects queues and exchanges by name. Raises ValueError if it is
    invalid.
    """
    return SearchPattern(pattern)


def validate_policy(policy: PolicySet) -> PolicySet:
    """Return the policy in the form that is stored. Raises InvalidArgument with the field of SetPolicyRequest."""
    if not policy.name.isprintable() or not 0 < len(policy.name.encode()) <= NAME_BYTES_MAX:
        raise InvalidArgument(
            f"a policy's name must be 1 to {NAME_BYTES_MAX} bytes of printable characters", field="policy.name"
        )
    if policy.apply_to not in APPLY_TO:
        raise InvalidArgument(f"must be one of {', '.join(APPLY_TO)}", field="policy.apply_to")
    if not -(2**63) <= policy.priority < 2**63:
        raise InvalidArgument("a policy's priority must fit into 64 bits", field="policy.priority")
    try:
        compile_pattern(policy.pattern)
    except ValueError as error:
        raise InvalidArgument(str(error), field="policy.pattern") from None
    return replace(policy, definition=definitions.normalize_definition(policy.definition))


def set_policy(image: MetadataImage, policy: PolicySet, *, only_new: bool = False) -> list[PolicySet]:
    """Create or replace a policy. With `only_new`, an existing policy stays as it is.

    Raises InvalidArgument, NotFound (the virtual host does not exist), or PreconditionFailed at a limit.
    """
    policy, prefix = validate_policy(policy), VirtualHost(policy.vhost).prefix
    if virtual_hosts.find(image, policy.vhost) is None:
        raise NotFound(f"there is no virtual host {policy.vhost[:100]!r}", field="policy.vhost")
    existing_policy = image.policies.get(policy.key)
    if existing_policy is not None and (only_new or existing_policy == policy):
        return []
    if existing_policy is None and (
        len(image.policies) >= POLICIES_MAX or len(image.ranked_policies.get(prefix, ())) >= VHOST_POLICIES_MAX
    ):
        raise PreconditionFailed(
            f"a virtual host can have at most {VHOST_POLICIES_MAX} policies, and a cluster {POLICIES_MAX}: delete some",
            field="policy.name",
        )
    patterns = {policy.pattern, *(other.pattern for other in image.policies.values() if other is not existing_policy)}
    if sum(compile_pattern(pattern).steps for pattern in patterns) > STEPS_TOTAL_MAX:
        raise PreconditionFailed(
            "the patterns of all policies together are too complex: simplify or delete some", field="policy.pattern"
        )
    return [policy]


def delete_policy(image: MetadataImage, policy: PolicyDeleted) -> list[PolicyDeleted]:
    """Delete a policy. Raises NotFound."""
    if policy.key not in image.policies or virtual_hosts.find(image, policy.vhost) is None:
        kind = "operator policy" if policy.is_operator else "policy"
        raise NotFound(f"virtual host {policy.vhost[:100]!r} has no {kind} {policy.name[:100]!r}", field="name")
    return [policy]


# -- matching ----------------------------------------------------------------------------------------------------------


def matching_policies(image: MetadataImage, prefix: str, name: str, kind: str) -> AppliedPolicy | None:
    """Return the highest-priority policy and operator policy that match a queue or an exchange, or None if there is
    neither. `prefix` identifies the virtual host.

    `name` is the name that clients use, and `kind` is EXCHANGE or the type of the queue.
    """
    matches: dict[bool, PolicySet] = {}
    for policy in image.ranked_policies.get(prefix, ()):
        if (
            policy.is_operator not in matches
            and kind in APPLY_TO[policy.apply_to]
            and not (policy.is_operator and kind == EXCHANGE)
            and compile_pattern(policy.pattern).search(name)
            and definitions.is_applicable(definitions.decode(policy.definition), kind)
        ):
            matches[policy.is_operator] = policy
    return _combine_policies(matches.get(False), matches.get(True)) if matches else None


@lru_cache(POLICIES_MAX)
def _combine_policies(policy: PolicySet | None, operator: PolicySet | None) -> AppliedPolicy:
    names = ["" if applied is None else applied.name for applied in (policy, operator)]
    given = [{} if applied is None else definitions.decode(applied.definition) for applied in (policy, operator)]
    return AppliedPolicy(names[0], names[1], definitions.encode(definitions.with_operator_policy(*given)))
