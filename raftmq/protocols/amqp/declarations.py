"""Queue and exchange declarations (names, flags and ``x-`` arguments), mapped to raftmq's settings. This does no IO.

A declaration is stored as JSON in the `amqp_settings` of its topic or the label of its exchange, so that a
redeclaration can be compared with it. A topic or exchange that was created through another protocol counts as durable
and without arguments.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import field, fields, replace
from functools import lru_cache
from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost, local_name
from raftmq.core.exchanges.consistent_hash import HASH_HEADER, HASH_PROPERTY, PROPERTIES
from raftmq.core.metadata import policy_definitions
from raftmq.core.metadata.cross_protocol_queues import DELAYED_MESSAGES
from raftmq.core.metadata.exchanges import (
    LABEL_BYTES_MAX,
    Binding,
    BindingHeader,
    ExchangeKind,
    ExchangeRecord,
    check_pattern,
)
from raftmq.core.metadata.feature_gates import IGNORED_ARGUMENTS
from raftmq.core.metadata.policy_definitions import (
    AT_ONCE_MS,
    QUORUM,
    STREAM,
    overflow_behavior,
    parse_interval_ms,
    queue_type,
)
from raftmq.errors import InvalidArgument
from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.errors import AmqpError, Code, describe_resource, precondition_failed
from raftmq.protocols.amqp.wire.field_tables import Table
from raftmq.protocols.amqp.wire.message_envelope import TTL_MS_MAX
from raftmq.settings import QueueSettings

GROUP = "amqp"
"""The queue group through which AMQP clients consume a topic."""
LEASE_MS = 10_000
"""The lease time. After a node dies, its consumers' messages are redelivered when this has passed."""
QUORUM_DELIVERY_LIMIT = 20
"""The ``x-delivery-limit`` of a quorum queue that sets none, as in RabbitMQ 4."""
QUORUM_NORMAL_PRIORITY_MAX = 4
"""In a quorum queue, messages with a higher priority than this overtake the others, as in RabbitMQ 4."""
QUORUM_PRIORITY_TURNS = 3
"""One in this many deliveries of a quorum queue takes its oldest message, so that normal messages do not starve."""
DEFAULT_EXCHANGE = policy_definitions.DEFAULT_EXCHANGE
"""The name of the default (nameless) exchange in settings and ACLs."""
BUILT_IN = {
    "amq.direct": "direct", "amq.fanout": "fanout", "amq.topic": "topic", "amq.headers": "headers",
    "amq.match": "headers",
}  # fmt: skip
DELAYED = "x-delayed-message"
CONSUMER_TIMEOUT = "x-consumer-timeout"
EXCHANGE_TYPES = {kind: kind.name.lower() for kind in ExchangeKind} | {
    ExchangeKind.CONSISTENT_HASH: "x-consistent-hash"
}
_KINDS = {name: kind for kind, name in EXCHANGE_TYPES.items()}
_DEPTH_MAX = 2**62


def to_broker_name(name: str) -> str:
    """Translate the name of an AMQP queue or exchange in the default virtual host "/" to its raftmq topic or exchange
    name.
    """
    return DEFAULT_VHOST.broker_name(name)


@frozen
class Declaration:
    """The declaration of a queue, or of an exchange if `type` is set."""

    name: str
    durable: bool = True
    exclusive: bool = False
    auto_delete: bool = False
    internal: bool = False
    type: str = ""
    arguments: Mapping[str, Any] = field(default_factory=dict)
    """Only the arguments that have an effect."""
    is_adopted: bool = False
    """Whether this is a stream whose topic existed before: see ``raftmq.core.metadata.streams``."""
    first_offset: int = 0
    """The topic's records before this offset belong to a deleted stream of the same name."""
    ignored: Mapping[str, Any] = field(default_factory=dict, compare=False)
    """The arguments that have no effect. They are kept only for the management API, whose clients compare them."""

    @property
    def all_arguments(self) -> Table:
        return {**self.ignored, **self.arguments}

    def with_ignored(self, declared: Table) -> Declaration:
        """Keep the `declared` arguments that have no effect and that JSON can hold, unless the label gets too long."""
        ignored = {
            name: value for name, value in declared.items() if name not in self.arguments and _is_json({name: value})
        }
        if not ignored:
            return self
        # A queue's label may be twice as long, which leaves room for what is added later, such as its default type.
        kept = replace(self, ignored=ignored)
        return kept if len(kept.label) <= LABEL_BYTES_MAX else self

    def for_cluster_version(self, version: int) -> Declaration:
        """Return the declaration without what the nodes of such a cluster may be unable to parse."""
        return replace(self, ignored={}) if self.ignored and version < IGNORED_ARGUMENTS else self

    @property
    def original(self) -> Declaration:
        """The declaration as the client sent it, without the effect of policies."""
        return self

    @property
    def is_durable(self) -> bool:
        """Whether the queue must outlast a restart. An exclusive one ends with its connection anyway."""
        return self.durable and not self.exclusive

    @property
    def is_stored_on_demand(self) -> bool:
        """Whether a durable queue stays in memory until it has a persistent message or a binding.

        Celery declares such a queue for the replies to each process that calls a task, and a topic for each would be
        too expensive.
        """
        return self.auto_delete and "x-expires" in self.arguments

    @property
    def is_stream(self) -> bool:
        return queue_type(self.arguments) == STREAM

    @property
    def retention(self) -> dict[str, Any]:
        """The topic settings that a stream's arguments stand for."""
        return policy_definitions.retention_limits(self.arguments, "x-") if self.is_stream else {}

    @property
    def rejects_overflow(self) -> bool:
        """Whether a full queue rejects new messages, instead of dropping its oldest ones."""
        return overflow_behavior(self.arguments.get("x-overflow", "drop-head"), self.arguments) != "drop-head"

    @property
    def dead_letters_overflow(self) -> bool:
        """Whether the messages that a full queue rejects are also dead-lettered. This includes quorum queues, because
        one that an earlier release created still rejects messages.
        """
        return self.arguments.get("x-overflow") == "reject-publish-dlx"

    @property
    def label(self) -> str:
        stored = {one.name: getattr(self, one.name) for one in fields(self)}
        if first_offset := stored.pop("first_offset"):
            stored["is_adopted"] = {"first_offset": first_offset}
        return json.dumps({name: value for name, value in stored.items() if value or name == "durable"})

    @property
    def kind(self) -> ExchangeKind:
        return _KINDS[self.arguments["x-delayed-type"] if self.type == DELAYED else self.type]

    @property
    def has_zero_length_limit(self) -> bool:
        """Whether ``x-max-length`` or ``x-max-length-bytes`` is 0, so that the queue cannot store any message."""
        limits = self.arguments.get("x-max-length"), self.arguments.get("x-max-length-bytes")
        return 0 in limits and not self.is_stream

    @property
    def needs_immediate_delivery(self) -> bool:
        """Whether the queue has a length limit or message TTL of 0, so that a message is lost unless a consumer takes
        it at once.
        """
        return self.has_zero_length_limit or self.arguments.get("x-message-ttl") == 0

    @property
    def has_two_priorities(self) -> bool:
        """Whether this is a quorum queue without ``x-max-priority``, which has a normal and a high priority."""
        return queue_type(self.arguments) == QUORUM and "x-max-priority" not in self.arguments

    def priority(self, requested: int) -> int:
        """Map an AMQP message's priority, capped by ``x-max-priority``, to a record's."""
        if self.has_two_priorities:
            return int(requested > QUORUM_NORMAL_PRIORITY_MAX)
        most: int = self.arguments.get("x-max-priority", 0)
        return min(requested, most)


@lru_cache(4_096)
def parse_stored_declaration(label: str) -> Declaration | None:
    """Parse a queue or exchange declaration from its stored JSON text. Return None if the text is empty or invalid."""
    try:
        stored = json.loads(label)
        declared = Declaration(**stored)
        if isinstance(adoption := stored.get("is_adopted"), dict):
            declared = replace(declared, is_adopted=False, first_offset=adoption["first_offset"])
        if declared.type:
            rules = _OF_HASH_EXCHANGES
        elif declared.is_stream:
            rules = _OF_STREAMS
        else:
            rules = _OF_QUEUES
        is_sound = isinstance(declared.name, str) and all(
            rules[name](value) for name, value in declared.arguments.items()
        )
        is_sound = is_sound and isinstance(declared.ignored, dict) and _is_json(declared.ignored)
        is_sound = is_sound and _integer_range_validator(0)(declared.first_offset)
        is_sound = is_sound and (not declared.type or declared.kind in ExchangeKind)
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        return None
    return declared if is_sound else None


def exchange_declaration_of(record: ExchangeRecord) -> Declaration:
    return parse_stored_declaration(record.label) or Declaration(
        local_name(record.name), type=EXCHANGE_TYPES[record.kind]
    )


# -- arguments ---------------------------------------------------------------------------------------------------------

Rule = Callable[[Any], bool]


def _integer_range_validator(low: int, high: int = 2**63 - 1) -> Rule:
    return lambda value: isinstance(value, int) and not isinstance(value, bool) and low <= value <= high


def _choice_validator(*choices: str) -> Rule:
    return lambda value: isinstance(value, str) and value in choices


def _is_short_string(value: Any) -> bool:
    return isinstance(value, str) and len(value.encode()) <= field_tables.SHORT_BYTES_MAX


def _is_boolean(value: Any) -> bool:
    return isinstance(value, bool)


def _is_json(value: Any) -> bool:
    """Return whether a value has no bytes, decimals, infinities, NaNs or invalid Unicode."""
    try:
        json.dumps(value, allow_nan=False, ensure_ascii=False).encode()
    except TypeError, ValueError, RecursionError:
        return False
    return True


_OF_QUEUES: Mapping[str, Rule] = {
    "x-queue-type": _choice_validator("classic", "quorum"),
    "x-message-ttl": _integer_range_validator(0, TTL_MS_MAX),
    "x-expires": _integer_range_validator(1, TTL_MS_MAX),
    "x-max-length": _integer_range_validator(0),
    "x-max-length-bytes": _integer_range_validator(0),
    "x-overflow": _choice_validator("drop-head", "reject-publish", "reject-publish-dlx"),
    "x-max-priority": _integer_range_validator(0, 255),
    "x-delivery-limit": _integer_range_validator(-1, 9_999),
    "x-single-active-consumer": _is_boolean,
    "x-dead-letter-exchange": _is_short_string,
    "x-dead-letter-routing-key": _is_short_string,
    CONSUMER_TIMEOUT: _integer_range_validator(0, TTL_MS_MAX),
}
_OF_STREAMS: Mapping[str, Rule] = {
    "x-queue-type": _choice_validator(STREAM),
    "x-max-age": lambda value: parse_interval_ms(value) > 0,
    "x-max-length-bytes": _integer_range_validator(0),
    CONSUMER_TIMEOUT: _integer_range_validator(0, TTL_MS_MAX),
}
_OF_EXCHANGES: Mapping[str, Rule] = {
    "alternate-exchange": _is_short_string,
    "x-delayed-type": _choice_validator(*_KINDS),
}
_OF_HASH_EXCHANGES: Mapping[str, Rule] = {
    **_OF_EXCHANGES,
    HASH_HEADER: _is_short_string,
    HASH_PROPERTY: _choice_validator(*PROPERTIES),
}
_OF_CONSUMERS: Mapping[str, Rule] = {
    "x-priority": _integer_range_validator(-(2**63)),
    CONSUMER_TIMEOUT: _integer_range_validator(0, TTL_MS_MAX),
}
WITHOUT_EFFECT = frozenset({
    "x-queue-mode", "x-queue-version", "x-queue-master-locator", "x-queue-leader-locator", "x-ha-policy",
    "x-quorum-initial-group-size", "x-quorum-target-group-size", "x-max-in-memory-length", "x-max-in-memory-bytes",
    "x-dead-letter-strategy", "x-cancel-on-ha-failover", "x-initial-cluster-size", "x-stream-max-segment-size-bytes",
    "x-stream-filter-size-bytes",
})  # fmt: skip
"""Arguments about where and how RabbitMQ stores a queue. They have no effect that a client could observe."""


def _validate_arguments(arguments: Table, rules: Mapping[str, Rule], of: str) -> Table:
    """Validate and return the ``x-`` arguments that have a validation rule. Like RabbitMQ, accept all others."""
    for name, value in arguments.items():
        if name in rules and not rules[name](value):
            raise precondition_failed(f"invalid arg '{name}' for {of}: {value!r} is not supported")
    return {name: value for name, value in sorted(arguments.items()) if name in rules}


def parse_queue_declaration(
    name: str, durable: bool, exclusive: bool, auto_delete: bool, arguments: Table, vhost: VirtualHost = DEFAULT_VHOST
) -> Declaration:
    """Validate the fields of ``queue.declare``, and raise AmqpError if they are invalid."""
    queue = describe_resource("queue", name, vhost)
    if is_stream := queue_type(arguments) == STREAM:
        if of_queues := [argument for argument in arguments if argument in _OF_QUEUES and argument not in _OF_STREAMS]:
            raise precondition_failed(f"invalid arg '{of_queues[0]}' for {queue}: a stream does not support it")
        if not name:
            raise precondition_failed("a stream must have a name")
    given = _validate_arguments(arguments, _OF_STREAMS if is_stream else _OF_QUEUES, queue)
    declared = Declaration(name, durable, exclusive, auto_delete, arguments=given)
    if "x-dead-letter-routing-key" in given and "x-dead-letter-exchange" not in given:
        raise precondition_failed(
            f"invalid arg 'x-dead-letter-routing-key' for {queue}: x-dead-letter-exchange is not set"
        )
    if (kind := queue_type(given)) in (QUORUM, STREAM) and (auto_delete or not declared.is_durable):
        raise precondition_failed(
            f"invalid property for {queue}: a {kind} queue must be durable, and not exclusive or auto-delete"
        )
    return declared.with_ignored(arguments)


HOLDING_QUEUE = Declaration(DELAYED_MESSAGES, arguments={"x-single-active-consumer": True})
"""The queue in which a virtual host's delayed messages wait."""


def with_default_queue_type(declared: Declaration, default_queue_type: str) -> Declaration:
    """Give a new queue its virtual host's default type, unless it is transient or auto-delete, as in RabbitMQ."""
    may_be_quorum = declared.is_durable and not declared.auto_delete
    if default_queue_type != QUORUM or not may_be_quorum or "x-queue-type" in declared.arguments:
        return declared
    return replace(declared, arguments=dict(sorted({**declared.arguments, "x-queue-type": QUORUM}.items())))


def parse_exchange_declaration(
    name: str,
    kind: str,
    durable: bool,
    auto_delete: bool,
    internal: bool,
    arguments: Table,
    vhost: VirtualHost = DEFAULT_VHOST,
) -> Declaration:
    """Validate the fields of ``exchange.declare``, and raise AmqpError if they are invalid."""
    if kind not in _KINDS and kind != DELAYED:
        raise precondition_failed(f"unknown exchange type '{kind}'")
    if name.startswith("__"):
        raise AmqpError(Code.ACCESS_REFUSED, f"exchange name '{name}' contains reserved prefix '__'")
    exchange = describe_resource("exchange", name, vhost)
    given = _validate_arguments(arguments, _OF_EXCHANGES, exchange)
    if kind == DELAYED and "x-delayed-type" not in given:
        raise precondition_failed(f"invalid arg 'x-delayed-type' for {exchange}: it is required")
    declared = Declaration(name, durable, False, auto_delete, internal, kind, given)
    if declared.kind is not ExchangeKind.CONSISTENT_HASH:
        return declared.with_ignored(arguments)
    if HASH_HEADER in arguments and HASH_PROPERTY in arguments:
        raise precondition_failed(f"invalid arg for {exchange}: hash-header and hash-property are mutually exclusive")
    return replace(declared, arguments=_validate_arguments(arguments, _OF_HASH_EXCHANGES, exchange)).with_ignored(
        arguments
    )


def consumer_priority(arguments: Table, queue: str, vhost: VirtualHost = DEFAULT_VHOST) -> int:
    """Return the ``x-priority`` of a consumer. Raise AmqpError if the arguments are invalid."""
    given = _validate_arguments(arguments, _OF_CONSUMERS, f"a consumer of {describe_resource('queue', queue, vhost)}")
    return int(given.get("x-priority", 0))


def require_equivalent(present: Declaration, wanted: Declaration, vhost: VirtualHost = DEFAULT_VHOST) -> None:
    """Raise AmqpError if a redeclaration is not equivalent to the existing one.

    Classic and quorum queues count as the same type, so programs that disagree about it can share a queue. The consumer
    timeout is not compared, because a queue from an earlier release lacks it even if it was declared with one.
    """
    present = present.original
    flags = ["type", "durable", "auto_delete", "internal"]
    if wanted.exclusive:
        flags.remove("durable")  # it ends with its connection anyway
    pairs = [(name, getattr(wanted, name), getattr(present, name)) for name in flags]
    names = sorted({*wanted.arguments, *present.arguments} - {"x-queue-type", CONSUMER_TIMEOUT})
    if wanted.is_stream or present.is_stream:
        names.insert(0, "x-queue-type")
    pairs += [(name, wanted.arguments.get(name), present.arguments.get(name)) for name in names]
    for name, new, old in pairs:
        if new != old:
            of = describe_resource("exchange" if wanted.type else "queue", wanted.name, vhost)
            raise precondition_failed(
                f"inequivalent arg '{name}' for {of}: received {_format_value(new)} but current is {_format_value(old)}"
            )


def _format_value(value: Any) -> str:
    return "none" if value is None else f"'{str(value).lower() if isinstance(value, bool) else value}'"


def to_queue_group_settings(declared: Declaration, vhost: VirtualHost = DEFAULT_VHOST) -> QueueSettings:
    """Translate an AMQP queue declaration to the settings of the raftmq work queue (queue group) that implements it.

    A message that exceeds the delivery limit is kept as a dead letter even without a dead-letter exchange. RabbitMQ
    would drop it, although no client has asked for that.
    """
    given = declared.arguments
    exchange = given.get("x-dead-letter-exchange")
    ttl_ms = given.get("x-message-ttl")
    fate: Any = "drop" if exchange is None else "park"
    is_limited = "x-max-length" in given or "x-max-length-bytes" in given
    returns_max = given.get("x-delivery-limit", QUORUM_DELIVERY_LIMIT if given.get("x-queue-type") == "quorum" else -1)
    if declared.needs_immediate_delivery:
        ttl_ms = min(ttl_ms or AT_ONCE_MS, AT_ONCE_MS)
    return QueueSettings(
        lease_ms=LEASE_MS,
        attempts_max=0,
        expiry_is_failure=False,
        retention="delete_on_ack",
        at_end="park" if returns_max >= 0 else fate,
        at_expiry=fate,
        at_overflow=fate,
        message_ttl_ms=ttl_ms or 0,
        deliveries_max=returns_max + 1,
        max_depth_records=min(given.get("x-max-length", 0), _DEPTH_MAX),
        max_depth_bytes=min(given.get("x-max-length-bytes", 0), _DEPTH_MAX),
        overflow="drop_oldest" if is_limited and not declared.rejects_overflow else "reject",
        depth_counts_leased=False,
        depth_values_only=bool(given.get("x-max-length-bytes")),
        priority_turns=QUORUM_PRIORITY_TURNS if declared.has_two_priorities else 0,
        single_active_worker=given.get("x-single-active-consumer", False),
        dead_letter_exchange="" if exchange is None else vhost.broker_name(exchange or DEFAULT_EXCHANGE),
        dead_letter_routing_key=given.get("x-dead-letter-routing-key", ""),
        dead_letter_remove=exchange is not None,
    )


# -- bindings ----------------------------------------------------------------------------------------------------------


def build_binding(kind: ExchangeKind, key: str, arguments: Table, *, topic: str = "", exchange: str = "") -> Binding:
    """Build a binding from the fields of an AMQP bind request. Raise AmqpError if its arguments are invalid.

    Fields that this kind of exchange ignores go into the label, so that two bindings that differ only in them remain
    separate and are removed separately.
    """
    label: Table = {}
    headers: tuple[BindingHeader, ...] = ()
    match = "all"
    if kind is ExchangeKind.HEADERS:
        match = arguments.get("x-match", "all")
        if match not in ("all", "any", "all-with-x", "any-with-x"):
            raise precondition_failed(
                f"invalid arg 'x-match': must be all, any, all-with-x or any-with-x, not {match!r}"
            )
        names = [name for name in arguments if not name.startswith("x-match" if "-" in match else "x-")]
        headers = tuple(
            sorted(BindingHeader(printable_header_name(name), encode_for_matching(arguments[name])) for name in names)
        )
        if not headers and match.startswith("any"):
            headers = (BindingHeader("x-match", b"\0\0"),)  # matches nothing, like "any" of no headers
        arguments = {name: value for name, value in arguments.items() if name not in (*names, "x-match")}
    if kind in (ExchangeKind.FANOUT, ExchangeKind.HEADERS) and key:
        label["key"], key = key, ""
    if kind is ExchangeKind.TOPIC and not _is_native_topic_pattern(key):
        label["pattern"] = "unchecked"
    if arguments:
        label["arguments"] = arguments
    text = json.dumps(label, sort_keys=True, default=repr) if label else ""
    return Binding(topic, exchange, key, headers, match.startswith("any"), text)


def _is_native_topic_pattern(key: str) -> bool:
    """Return whether an AMQP binding key is also a valid topic pattern in raftmq's native API. A binding whose key is
    not must be marked as such in its stored metadata.

    raftmq's own API rejects a word such as ``C#`` as a likely mistake, whereas RabbitMQ matches it literally.
    """
    try:
        check_pattern(key)
    except InvalidArgument:
        return False
    return True


def printable_header_name(name: str) -> str:
    """Return a header name as valid Unicode. On the wire, it need not be UTF-8."""
    return name.encode(errors="surrogateescape").decode(errors="replace")


def encode_for_matching(value: Any) -> bytes:
    """Encode a header value in the form in which a headers exchange compares it with bindings.

    Strings are encoded as raftmq's other clients write them, and other values so that they equal no string. A void
    value is empty, which in a binding matches any value.
    """
    if isinstance(value, str):
        return value.encode() or b"\0"
    return b"" if value is None else b"\0" + field_tables.write(value)
