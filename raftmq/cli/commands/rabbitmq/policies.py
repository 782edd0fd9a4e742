"""Finds the RabbitMQ policy that applies to a queue or an exchange, and merges it with their arguments.

Only the matching policy with the highest priority applies, together with one operator policy. A policy with a key that
a queue type does not support matches no queue of that type, whatever its other keys are. This module does no I/O.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from raftmq.cli.commands.rabbitmq.definitions import Policy

EXCHANGE = "exchange"
"""The kind that a policy applies to for exchanges, besides "classic" and "quorum" for queues."""
LIMITS = ("x-message-ttl", "x-expires", "x-max-length", "x-max-length-bytes", "x-delivery-limit")
"""If several sources set one of these limits, the lowest value applies."""
OF_QUEUES = (*LIMITS, "x-overflow", "x-dead-letter-exchange", "x-dead-letter-routing-key")
"""The queue arguments that a policy can set. Policies spell them without ``x-``."""
ALTERNATE = "alternate-exchange"
_APPLIES_TO = {
    EXCHANGE: ("all", "exchanges"),
    "classic": ("all", "queues", "classic_queues"),
    "quorum": ("all", "queues", "quorum_queues"),
}
_OF_STREAMS = ("max-age", "stream-max-segment-size-bytes", "initial-cluster-size")
_UNKNOWN_TO = {
    EXCHANGE: (),
    "classic": (
        "delivery-limit", "dead-letter-strategy", "max-in-memory-length", "max-in-memory-bytes", "target-group-size",
        *_OF_STREAMS,
    ),
    "quorum": (
        "ha-mode", "ha-params", "ha-sync-mode", "ha-promote-on-shutdown", "ha-promote-on-failure", "queue-mode",
        "queue-master-locator", *_OF_STREAMS,
    ),
}  # fmt: skip


class Policies:
    """Matches names against a set of policies.

    `unreadable` is called with each policy whose pattern is invalid in Python or means something else there, and with
    the reason.
    """

    def __init__(self, policies: Iterable[Policy], unreadable: Callable[[Policy, str], None]) -> None:
        self._ranked: list[tuple[re.Pattern[str], Policy]] = []
        for policy in sorted(policies, key=lambda policy: (-policy.priority, policy.name)):
            try:
                with warnings.catch_warnings(action="error"):  # for example, [[:digit:]] would match other names
                    self._ranked.append((re.compile(policy.pattern, re.ASCII), policy))
            except (re.error, Warning, OverflowError, RecursionError, ValueError) as error:
                unreadable(policy, str(error))
        self._used: set[str] = set()

    def of(self, name: str, kind: str) -> Policy | None:
        for pattern, policy in self._ranked:
            fits = policy.apply_to in _APPLIES_TO[kind] and policy.definition.keys().isdisjoint(_UNKNOWN_TO[kind])
            if fits and pattern.search(name):
                self._used.add(policy.name)
                return policy
        return None

    @property
    def unused(self) -> list[Policy]:
        """The policies that have not been applied to any queue or exchange."""
        return [policy for _, policy in self._ranked if policy.name not in self._used]


def with_policy(arguments: Mapping[str, Any], given: Mapping[str, Any], kind: str) -> dict[str, Any]:
    """Merge a queue's `arguments` with those `given` by a policy.

    The queue's own take precedence, except that the lower limit wins, and so does the policy's overflow setting for a
    quorum queue.
    """
    merged = {**given, **arguments}
    for name in given.keys() & arguments.keys():
        if name in LIMITS:  # a negative value means no limit
            merged[name] = min(given[name], arguments[name], key=lambda limit: (limit < 0, limit))
        elif (name, kind) == ("x-overflow", "quorum"):
            merged[name] = given[name]
    return merged
