"""Merges the arguments of a RabbitMQ-style policy into a queue's declaration.

The controller has already applied the policy to the queue group of a durable queue. The AMQP listener needs the merged
arguments for what it enforces itself: transient queues, ``reject-publish-dlx``, limits of 0 and consumer timeouts.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field, fields
from typing import Any, Self

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.virtual_hosts import prefix_of
from raftmq.core.metadata import policies, policy_definitions
from raftmq.core.metadata.applied_policy import AppliedPolicy
from raftmq.core.metadata.image import MetadataImage
from raftmq.protocols.amqp.declarations import Declaration


@frozen
class EffectiveDeclaration(Declaration):
    """A queue declaration whose `arguments` are merged with those of the policy that applies to the queue."""

    declared: Declaration = field(kw_only=True)

    @classmethod
    def from_declaration(cls, declared: Declaration, arguments: Mapping[str, Any]) -> Self:
        values = {declared_field.name: getattr(declared, declared_field.name) for declared_field in fields(Declaration)}
        values["arguments"] = arguments
        return cls(**values, declared=declared)

    @property
    def original(self) -> Declaration:
        return self.declared

    @property
    def label(self) -> str:
        return self.declared.label


def with_policy(declared: Declaration, policy: AppliedPolicy | None) -> Declaration:
    """Return the declaration that is in force under `policy`, which replaces any earlier policy."""
    original = declared.original
    if policy is None:
        return original
    definition = policy_definitions.decode(policy.definition)
    return EffectiveDeclaration.from_declaration(
        original, policy_definitions.effective_arguments(original.arguments, definition)
    )


def with_matching_policy(image: MetadataImage, key: str, declared: Declaration) -> Declaration:
    """Return a transient queue's declaration merged with the arguments of the policy that matches its name. The policy
    is looked up here, because transient queues are not in the cluster metadata.
    """
    return with_policy(
        declared, policies.matching_policies(image, prefix_of(key), declared.name, policy_definitions.CLASSIC)
    )
