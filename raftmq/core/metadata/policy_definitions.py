"""The keys of a policy's definition, and how they combine with a queue's own arguments and settings.

The precedence is RabbitMQ's. Of two limits, the lower one applies. Otherwise the queue's own value wins, except for the
overflow behavior of a quorum queue. For a stream, the policy always wins. Queues of SQS and gRPC clients count as
quorum queues.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache
from types import MappingProxyType
from typing import Any

from raftmq.common.settings_schema import AGE_MAX_MS
from raftmq.common.virtual_hosts import name_in_same_vhost
from raftmq.core.metadata.exchanges import ROUTING_KEY_BYTES_MAX
from raftmq.core.metadata.validation import check_name
from raftmq.errors import InvalidArgument
from raftmq.settings import QUEUE_GROUP_SETTINGS, QueueSettings

Definition = Mapping[str, Any]

EXCHANGE, CLASSIC, QUORUM, STREAM = "exchange", "classic", "quorum", "stream"
"""The kinds of things that a policy can apply to."""
ALTERNATE_EXCHANGE = "alternate-exchange"
EXPIRES = "expires"
OVERFLOW = "overflow"
DEAD_LETTER_EXCHANGE = "dead-letter-exchange"
DEAD_LETTER_KEY = "dead-letter-routing-key"
MAX_AGE = "max-age"
MAX_BYTES = "max-length-bytes"
ALERT_AFTER = "alert-after"
"""The key for the queue setting `alert_after_ms`. RabbitMQ does not have it."""
DEFAULT_EXCHANGE = "amq.default"
"""The name of the default (nameless) exchange in settings and ACLs."""
AT_ONCE_MS = 1_000
"""The TTL that replaces 0 in a durable queue with a consumer, because the message must be written to disk first."""
DEFINITION_BYTES_MAX = 4_096
_FIELD = "policy.definition"

_LIMITS = {
    "message-ttl": (0, AGE_MAX_MS),
    EXPIRES: (1, AGE_MAX_MS),
    "max-length": (0, 2**62),
    "max-length-bytes": (0, 2**62),
    "delivery-limit": (-1, QUEUE_GROUP_SETTINGS["deliveries_max"].high - 1),
    "consumer-timeout": (0, AGE_MAX_MS),
}
"""The range of each limit. A negative value means no limit."""
_OVERFLOWS = ("drop-head", "reject-publish", "reject-publish-dlx")
_NAMES = (DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY, ALTERNATE_EXCHANGE)
_RANGES = {**_LIMITS, ALERT_AFTER: (0, AGE_MAX_MS)}
SUPPORTED_KEYS = (*_RANGES, OVERFLOW, *_NAMES, MAX_AGE)
_INTERVAL = re.compile(r"([0-9]{1,20})([YMDhms])")
_UNIT_S = {"Y": 365 * 86_400, "M": 30 * 86_400, "D": 86_400, "h": 3_600, "m": 60, "s": 1}

_ONLY_STREAMS = ("stream-max-segment-size-bytes", "stream-filter-size-bytes", "initial-cluster-size")
_ONLY_QUORUM = ("dead-letter-strategy", "max-in-memory-length", "max-in-memory-bytes", "target-group-size")
_ONLY_CLASSIC = (
    "ha-mode", "ha-params", "ha-sync-mode", "ha-sync-batch-size", "ha-promote-on-shutdown", "ha-promote-on-failure",
    "queue-mode", "queue-master-locator",
)  # fmt: skip
STORAGE_KEYS = frozenset({*_ONLY_STREAMS, *_ONLY_QUORUM, *_ONLY_CLASSIC, "queue-version", "queue-leader-locator"})
"""Keys about where and how RabbitMQ stores a queue. They change nothing, except which queues the policy matches."""
_UNKNOWN_TO = {
    EXCHANGE: frozenset[str](),
    CLASSIC: frozenset({"delivery-limit", MAX_AGE, *_ONLY_QUORUM, *_ONLY_STREAMS}),
    QUORUM: frozenset({MAX_AGE, *_ONLY_CLASSIC, *_ONLY_STREAMS}),
    STREAM: frozenset({
        EXPIRES, OVERFLOW, DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY, "message-ttl", "max-length", "delivery-limit",
        *_ONLY_CLASSIC, *_ONLY_QUORUM,
    }),
}  # fmt: skip


# -- parsing and validation --------------------------------------------------------------------------------------------


def normalize_definition(text: str) -> str:
    """Validate a policy definition in JSON, and return it in the form that is stored. Raises InvalidArgument."""
    if (size := len(text.encode())) > DEFINITION_BYTES_MAX:
        raise InvalidArgument(f"must be at most {DEFINITION_BYTES_MAX} bytes long, not {size}", field=_FIELD)
    try:
        definition = json.loads(text or "{}")
        json.dumps(definition, ensure_ascii=False, allow_nan=False).encode()  # rejects NaN and unpaired surrogates
    except ValueError, RecursionError:
        definition = None
    if not isinstance(definition, dict):
        raise InvalidArgument('must be a JSON object, such as {"max-length": 1000}', field=_FIELD)
    for key, value in definition.items():
        check_key(key, value)
    if may_dead_letter_to_any_queue(definition):
        raise InvalidArgument(
            f"a policy that dead-letters to the default exchange must have a {DEAD_LETTER_KEY}, or publishers could "
            "send dead letters to any queue",
            field=_FIELD,
        )
    return encode(definition)


def may_dead_letter_to_any_queue(definition: Definition) -> bool:
    """Return whether dead letters go to the default exchange with their own routing key, which can name any queue."""
    return definition.get(DEAD_LETTER_EXCHANGE) in ("", DEFAULT_EXCHANGE) and not definition.get(DEAD_LETTER_KEY)


def check_key(key: str, value: object) -> None:
    """Raise InvalidArgument unless a policy definition may have this key with this value."""
    problem = ""
    if key in _RANGES:
        low, high = _RANGES[key]
        if type(value) is not int or not low <= value <= high:
            problem = f"must be an integer between {low} and {high}"
    elif key == OVERFLOW:
        if value not in _OVERFLOWS:
            problem = f"must be one of {', '.join(_OVERFLOWS)}"
    elif key == MAX_AGE:
        if not parse_interval_ms(value):
            problem = "must be an interval such as 7D, with the unit Y, M, D, h, m or s"
    elif key in _NAMES:
        if not isinstance(value, str) or len(value.encode(errors="replace")) > ROUTING_KEY_BYTES_MAX:
            problem = f"must be a string of at most {ROUTING_KEY_BYTES_MAX} bytes"
        elif value and key != DEAD_LETTER_KEY:
            check_name(name_in_same_vhost("", value), _FIELD, "an exchange")
    elif key not in STORAGE_KEYS:
        problem = f"is not supported: a key must be one of {', '.join(SUPPORTED_KEYS)}"
    elif not all(isinstance(item, str | int) for item in (value if isinstance(value, list) else [value])):
        problem = "must be a string, an integer or a list of them"
    if problem:
        raise InvalidArgument(f"{key[:100]!r} {problem}", field=_FIELD)


def parse_interval_ms(value: object) -> int:
    """Return the milliseconds of an interval in RabbitMQ's syntax, such as "7D", or 0 if `value` is not one."""
    match = _INTERVAL.fullmatch(value) if isinstance(value, str) else None
    return 0 if match is None else min(int(match[1]) * _UNIT_S[match[2]] * 1000, AGE_MAX_MS)


def retention_limits(given: Definition, prefix: str = "") -> dict[str, int]:
    """Return the topic settings for the retention limits in a stream's policy or, with `prefix` "x-", its arguments."""
    limits = {"retention_ms": age_ms} if (age_ms := parse_interval_ms(given.get(prefix + MAX_AGE))) else {}
    if (size := given.get(prefix + MAX_BYTES)) is not None:
        limits["retention_bytes"] = min(max(size, 1), 2**62)  # In the settings, 0 would mean no limit.
    return limits


def encode(definition: Definition) -> str:
    return json.dumps(dict(definition), sort_keys=True, ensure_ascii=False)


@lru_cache(16_384)
def decode(text: str) -> Definition:
    """Parse a stored policy definition."""
    return MappingProxyType(json.loads(text))


def is_applicable(definition: Definition, kind: str) -> bool:
    """Return whether the queue type `kind` supports every key of a policy definition. As in RabbitMQ, a policy with an
    unsupported key is skipped entirely.
    """
    return _UNKNOWN_TO[kind].isdisjoint(definition)


# -- precedence --------------------------------------------------------------------------------------------------------


def _merge_arguments(declared: Definition, given: Definition, given_wins: Callable[[str], bool]) -> dict[str, Any]:
    merged = {**given, **declared}
    for key in (key for key in given if key in declared):
        if key in _LIMITS:
            merged[key] = min(given[key], declared[key], key=lambda limit: (limit < 0, limit))
        elif given_wins(key):
            merged[key] = given[key]
    return merged


def with_operator_policy(definition: Definition, operator: Definition) -> Definition:
    """Merge the definitions of a policy and an operator policy. If both set a limit, the lower one applies. For other
    keys that both set, the operator policy wins.
    """
    merged = _merge_arguments(definition, operator, lambda _: True)
    if may_dead_letter_to_any_queue(merged):
        del merged[DEAD_LETTER_EXCHANGE]  # see ``normalize_definition``
    return merged


def queue_type(arguments: Mapping[str, Any]) -> str:
    """Return the type of a queue that an AMQP client has declared."""
    given = arguments.get("x-queue-type")
    return str(given) if given in (QUORUM, STREAM) else CLASSIC


def overflow_behavior(requested: str, arguments: Mapping[str, Any]) -> str:
    """Return the overflow behavior of an AMQP queue. RabbitMQ's quorum queues accept ``reject-publish-dlx``, but drop
    their oldest message instead.
    """
    return "drop-head" if requested == "reject-publish-dlx" and queue_type(arguments) == QUORUM else requested


def effective_arguments(arguments: Mapping[str, Any], definition: Definition) -> dict[str, Any]:
    """Return the ``x-`` arguments that are in force for an AMQP queue."""
    declared = {name.removeprefix("x-"): value for name, value in arguments.items()}
    given = {key: value for key, value in definition.items() if key in SUPPORTED_KEYS and key != ALTERNATE_EXCHANGE}
    if given.get(DEAD_LETTER_EXCHANGE) == DEFAULT_EXCHANGE:
        given[DEAD_LETTER_EXCHANGE] = ""
    merged = _merge_arguments(declared, given, lambda key: key == OVERFLOW and queue_type(arguments) == QUORUM)
    if queue_type(arguments) == STREAM:
        merged |= given
    return {f"x-{key}": value for key, value in merged.items()}


def effective_settings(
    topic: str, own_settings: QueueSettings, definition: Definition, arguments: Mapping[str, Any] | None
) -> QueueSettings:
    """Return the settings of a work queue (queue group) on `topic`, after its policies have been applied.

    `arguments` are those of the AMQP queue that the group stands for, or None for any other group. They distinguish a
    value that the application has chosen from a default, which a policy replaces.
    """
    settings = _with_length_limits(own_settings, definition, arguments)
    if (ttl_ms := definition.get("message-ttl")) is not None:
        settings = replace(settings, message_ttl_ms=_stricter_limit(settings.message_ttl_ms, ttl_ms or AT_ONCE_MS))
    if (returns_max := definition.get("delivery-limit")) is not None:
        chosen = own_settings.deliveries_max if arguments is None or "x-delivery-limit" in arguments else 0
        settings = replace(settings, deliveries_max=_stricter_limit(chosen, returns_max + 1))
        if arguments is not None and settings.deliveries_max:
            settings = replace(settings, at_end="park")
    if ALERT_AFTER in definition and own_settings.alert_after_ms == QUEUE_GROUP_SETTINGS["alert_after_ms"].default:
        settings = replace(settings, alert_after_ms=definition[ALERT_AFTER])
    return _with_dead_letter_settings(topic, settings, definition, arguments)


def _stricter_limit(first: int, other: int) -> int:
    """Return the lower of two limits, where 0 means no limit."""
    return min(first or other, other or first)


def _with_length_limits(
    own_settings: QueueSettings, definition: Definition, arguments: Mapping[str, Any] | None
) -> QueueSettings:
    limits = {key: definition[key] for key in ("max-length", "max-length-bytes") if key in definition}
    overflow = definition.get(OVERFLOW, "drop-head")
    if arguments and "x-overflow" in arguments and (OVERFLOW not in definition or queue_type(arguments) == CLASSIC):
        overflow = arguments["x-overflow"]
    overflow = overflow_behavior(overflow, arguments or {})
    settings = own_settings
    if 0 in limits.values():  # In the settings, 0 would mean no limit.
        if arguments is not None and overflow == "drop-head":  # The AMQP listener enforces it with a TTL.
            settings = replace(settings, message_ttl_ms=_stricter_limit(own_settings.message_ttl_ms, AT_ONCE_MS))
        else:  # A queue that rejects publishers must keep the messages that it already has.
            limits = {"max-length": 1}
    if records := limits.get("max-length"):
        settings = replace(settings, max_depth_records=_stricter_limit(own_settings.max_depth_records, records))
    if (size := limits.get("max-length-bytes")) and _stricter_limit(own_settings.max_depth_bytes, size) == size:
        settings = replace(settings, max_depth_bytes=size, depth_values_only=True)
    if not settings.depth or (own_settings.depth and OVERFLOW not in definition):
        return settings
    return replace(
        settings,
        overflow="drop_oldest" if overflow == "drop-head" else "reject",
        depth_counts_leased=own_settings.depth_counts_leased
        and bool(own_settings.depth),  # RabbitMQ counts only ready messages.
    )


def _with_dead_letter_settings(
    topic: str, own_settings: QueueSettings, definition: Definition, arguments: Mapping[str, Any] | None
) -> QueueSettings:
    key = definition.get(DEAD_LETTER_KEY, "")
    exchange = definition.get(DEAD_LETTER_EXCHANGE)
    parking = (
        own_settings if exchange is None else replace(own_settings, at_end="park", at_expiry="park", at_overflow="park")
    )
    if (
        own_settings.has_dead_letters
    ):  # The group's own destination wins, and also gets the messages that the policy removes.
        has_own_key = own_settings.dead_letter_routing_key or "x-dead-letter-routing-key" in (arguments or ())
        return (
            parking if has_own_key or own_settings.dead_letter_topic else replace(parking, dead_letter_routing_key=key)
        )
    if exchange is None:
        return own_settings
    parking = replace(parking, dead_letter_remove=True)
    if exchange not in ("", DEFAULT_EXCHANGE) or arguments is not None:
        exchange = name_in_same_vhost(topic, exchange or DEFAULT_EXCHANGE)
        return replace(parking, dead_letter_exchange=exchange, dead_letter_routing_key=key)
    # Only the AMQP listener has a default exchange. It would route to the queue that the key names.
    destination = name_in_same_vhost(topic, key)
    return own_settings if destination == topic else replace(parking, dead_letter_topic=destination)
