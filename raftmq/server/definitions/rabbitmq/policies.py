"""Converts exported RabbitMQ policies to those that the cluster stores. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata.policies import PolicySet, validate_policy
from raftmq.core.metadata.policy_definitions import (
    DEAD_LETTER_EXCHANGE,
    check_key,
    encode,
    may_dead_letter_to_any_queue,
)
from raftmq.errors import InvalidArgument
from raftmq.server.definitions.rabbitmq.export_schema import Policy
from raftmq.settings import QUEUE_GROUP_SETTINGS


def policy_value(key: str, given: object) -> object:
    """Return the value that raftmq stores for a key of a RabbitMQ policy. It is not validated.

    A delivery limit above raftmq's maximum becomes no limit, which is what NServiceBus means by its 100,000.
    """
    value = int(given) if isinstance(given, float) and given.is_integer() else given  # as some tools write them
    is_too_high = isinstance(value, int) and value >= QUEUE_GROUP_SETTINGS["deliveries_max"].high
    return -1 if key == "delivery-limit" and is_too_high else value


def convert_policies(
    policies: Iterable[Policy], vhost: VirtualHost, leave_out: Callable[[str, str, str], None], *, is_operator: bool
) -> list[PolicySet]:
    """Return the policies, without the keys that raftmq does not support.

    A policy that loses all its keys is kept, because it still exempts its queues from policies with a lower priority.
    The highest priority comes first for the same reason: while they are stored in this order, no queue is briefly
    subject to the wrong limits. `leave_out` is called with the kind, the reason and the name of whatever is skipped.
    """
    by_name: dict[str, PolicySet] = {}
    for policy in policies:
        definition = {}
        for key, given in policy.definition.items():
            value = policy_value(key, given)
            try:
                check_key(key, value)
                definition[key] = value
            except InvalidArgument as error:
                leave_out("keys of policies", error.message, f"{key}={value!r} of {policy.name}")
        if may_dead_letter_to_any_queue(definition):
            exchange = definition.pop(DEAD_LETTER_EXCHANGE)
            # Otherwise the planner gives it to the imported queues, and says so.
            if is_operator or not may_dead_letter_to_any_queue(policy.definition):
                why = "the default exchange needs a dead-letter routing key"
                leave_out("keys of policies", why, f"{DEAD_LETTER_EXCHANGE}={exchange!r} of {policy.name}")
        stored = PolicySet(vhost.name, policy.name, policy.pattern, "{}", policy.apply_to, policy.priority, is_operator)
        try:
            by_name[policy.name] = replace(validate_policy(stored), definition=encode(definition))
        except InvalidArgument as error:
            leave_out("policies", f"{error}; policies with a lower priority apply instead", policy.name)
    return sorted(by_name.values(), key=lambda policy: (-policy.priority, policy.name))
