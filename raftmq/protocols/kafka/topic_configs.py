"""The mapping between Kafka's topic configs and raftmq's topic settings.

A setting is known by its Kafka name, or by its raftmq name if it has none. Kafka writes "no limit" as -1 or as the
largest number, and raftmq as 0.

Clients also send configs that have no effect here, such as segment sizes. These are stored in
`TopicSettings.kafka_settings` and reported back, so that a tool finds what it has set. A config is rejected if Kafka
does not have it either, or if its value promises behaviour that raftmq does not provide.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Any, TypeVar, cast

from google.protobuf.message import Message

from raftmq.common.schema import AGE_MAX_MS, Setting, Value
from raftmq.core.raft.membership import majority
from raftmq.errors import ClusterTooOld, InvalidArgument
from raftmq.node.broker.rpc import ResponseT, Rpc
from raftmq.protocols.context import CALL_MS
from raftmq.protocols.kafka.session import Session
from raftmq.settings import TOPIC_SETTINGS
from raftmq.v1 import admin_pb2, broker_pb2

MIN_IN_SYNC, CLEANUP, DIRTY_RATIO = "min.insync.replicas", "cleanup.policy", "min.cleanable.dirty.ratio"
LONGEST_LAG = "max.compaction.lag.ms"
NAMES = {
    "retention.ms": "retention_ms",
    "retention.bytes": "retention_bytes",
    "max.message.bytes": "max_batch_bytes",
    MIN_IN_SYNC: "min_in_sync_replicas",
    CLEANUP: "cleanup_policy",
    "delete.retention.ms": "delete_retention_ms",
    "min.compaction.lag.ms": "min_compaction_lag_ms",
    LONGEST_LAG: "max_compaction_lag_ms",
    DIRTY_RATIO: "min_dirty_percent",
}
UNLIMITED = ("retention_ms", "retention_bytes")
OF_COMPACTION = ("delete.retention.ms", "min.compaction.lag.ms", LONGEST_LAG, DIRTY_RATIO)
"""These affect only compacted topics. Before cluster version 10 they were among `KEPT`."""
_POLICIES = {"delete": "delete", "compact": "compact", "compact,delete": "compact_delete"}
"""Kafka's spelling of each policy. The two words may also come in reverse order, and are reported back that way."""

_NUMBER, _TRUTH = r"-?\d{1,19}", "true|false"
_REPLICAS = r"\*|(\d+:\d+(,\d+:\d+)*)?"
TIMESTAMPS, BY_LOG = "message.timestamp.type", "LogAppendTime"
KEPT = {
    "compression.gzip.level": _NUMBER,
    "compression.lz4.level": _NUMBER,
    "compression.type": "uncompressed|zstd|lz4|snappy|gzip|producer",
    "compression.zstd.level": _NUMBER,
    "file.delete.delay.ms": _NUMBER,
    "flush.messages": _NUMBER,
    "flush.ms": _NUMBER,
    "follower.replication.throttled.replicas": _REPLICAS,
    "index.interval.bytes": _NUMBER,
    "leader.replication.throttled.replicas": _REPLICAS,
    "local.retention.bytes": _NUMBER,
    "local.retention.ms": _NUMBER,
    "message.downconversion.enable": _TRUTH,
    "message.format.version": r"[\w.-]{1,20}",
    "message.timestamp.after.max.ms": _NUMBER,
    "message.timestamp.before.max.ms": _NUMBER,
    "message.timestamp.difference.max.ms": _NUMBER,
    TIMESTAMPS: f"CreateTime|{BY_LOG}",
    "preallocate": _TRUTH,
    "segment.bytes": _NUMBER,
    "segment.index.bytes": _NUMBER,
    "segment.jitter.ms": _NUMBER,
    "segment.ms": _NUMBER,
}
"""Kafka's other topic configs, with a pattern of their values. Only `TIMESTAMPS` has an effect here."""
ONLY = {
    "remote.storage.enable": ("false", "records stay on the nodes' disks"),
    "unclean.leader.election.enable": ("false", "a replica that lacks acknowledged records never leads"),
}
"""The configs that have only one possible value here, with the reason."""
DEFAULTS = {name: value for name, (value, _) in ONLY.items()} | {
    "compression.type": "producer",
    TIMESTAMPS: "CreateTime",
}
"""The configs that clients expect to find even if they were never set."""
_SOURCE_TOPIC, _SOURCE_STATIC, _SOURCE_DEFAULT = 1, 4, 5
"""The source of a value: the topic, the node's configuration or the default."""
_TYPE_STRING, _TYPE_LONG, _TYPE_DOUBLE, _TYPE_LIST = 2, 5, 6, 7
_TYPES = {CLEANUP: _TYPE_LIST, DIRTY_RATIO: _TYPE_DOUBLE}
_OWN = {
    setting.name: setting
    for setting in TOPIC_SETTINGS
    if setting.name not in NAMES.values() and setting.name not in ("kafka_settings", "amqp_settings", "sqs_settings")
}


@lru_cache(1_000)
def kept(text: str) -> Mapping[str, str]:
    """Parse `TopicSettings.kafka_settings`."""
    words = (word.partition("=") for word in text.split())
    return MappingProxyType({name: value for name, _, value in words})


def has_time_of_append(kafka_settings: str) -> bool:
    """Return whether the topic uses LogAppendTime instead of the producer's timestamps."""
    return kept(kafka_settings).get(TIMESTAMPS) == BY_LOG


def read(configs: Iterable[tuple[str, str | None]], replicas: int, before: str = "") -> dict[str, Value]:
    """Translate Kafka configs to raftmq's settings. A value of None selects the default.

    `replicas` is the replication factor, and `before` the topic's current `kafka_settings`. An unsupported config
    raises InvalidArgument, which names it.
    """
    found: dict[str, Value] = {}
    others: dict[str, str | None] = {}
    for name, text in configs:
        if name in ONLY:
            value, why = ONLY[name]
            if text not in (None, value):
                raise InvalidArgument(f"{name} is always {value}, not {text[:50]!r}: {why}")
        elif name in KEPT:
            if text is not None and not re.fullmatch(KEPT[name], text):
                raise InvalidArgument(f"{name} cannot be {text[:50]!r}")
            others[name] = text
        else:
            setting = _setting(name)
            found[setting.name] = _value(setting, name, text)
            others[name] = None
            if name == CLEANUP and text is not None and (words := _words(text)) not in _POLICIES:
                others[name] = words
    if found.get("cleanup_policy", "delete") != "delete":
        for name in OF_COMPACTION:
            if (text := kept(before).get(name)) is not None and name not in others:
                found[NAMES[name]], others[name] = _value(TOPIC_SETTINGS[NAMES[name]], name, text), None
    requested = found.get("min_in_sync_replicas")
    if requested is not None:
        # Many programs ask for less than a majority, which Raft guarantees anyway.
        is_less = 0 < int(requested) < majority(replicas)
        others[MIN_IN_SYNC] = str(requested) if is_less else None
        found["min_in_sync_replicas"] = majority(replicas) if is_less else requested
    after = {name: value for name, value in {**kept(before), **others}.items() if value is not None}
    if after != kept(before):
        found["kafka_settings"] = " ".join(f"{name}={value}" for name, value in sorted(after.items()))
    return found


def _setting(name: str) -> Setting:
    if name in NAMES:
        return TOPIC_SETTINGS[NAMES[name]]
    if name not in _OWN:
        known = ", ".join([*NAMES, *_OWN])
        raise InvalidArgument(f"{name} means nothing here; a topic has {known}, and what Kafka's topics have")
    return _OWN[name]


def _value(setting: Setting, name: str, text: str | None) -> Value:
    if text is None:
        return setting.default
    if name == CLEANUP:
        return _policy(text)
    if name == DIRTY_RATIO:
        return _percent(text)
    if name in NAMES:
        try:
            number = int(text)
        except ValueError:
            raise InvalidArgument(f"{name} is a whole number, not {text[:50]!r}") from None
        if name in OF_COMPACTION:
            return _age_ms(name, number)
        if setting.name not in UNLIMITED:
            return number
        if number == 0:
            raise InvalidArgument(f"{name}=0 would keep nothing; -1 keeps everything")
        return max(number, 0)
    try:
        return setting.parse(text)
    except ValueError as error:
        raise InvalidArgument(str(error)) from None


def _words(text: str) -> str:
    """Normalize a list value, which some tools send with brackets or spaces."""
    return ",".join(word.strip() for word in text.strip("[] ").split(","))


def _policy(text: str) -> str:
    words = _words(text)
    policy = _POLICIES.get(words) or _POLICIES.get(",".join(sorted(words.split(","))))
    if policy is None:
        raise InvalidArgument(f"{CLEANUP} is delete, compact or both, not {text[:50]!r}")
    return policy


def _percent(text: str) -> int:
    try:
        share = float(text)
    except ValueError:
        share = -1
    if not 0 <= share <= 1:
        raise InvalidArgument(f"{DIRTY_RATIO} is a number from 0 to 1, not {text[:50]!r}")
    return round(share * 100)


def _age_ms(name: str, number: int) -> int:
    least = 1 if name == LONGEST_LAG else 0
    if number < least:
        raise InvalidArgument(f"{name} is at least {least}, not {number}")
    return 0 if name == LONGEST_LAG and number > AGE_MAX_MS else min(number, AGE_MAX_MS)


def _text(name: str, value: Value) -> str:
    """Format a setting's value as Kafka does."""
    own = NAMES[name]
    if name == CLEANUP:
        return next(text for text, policy in _POLICIES.items() if policy == value)
    if name == DIRTY_RATIO:
        return str(int(value) / 100)
    if name == LONGEST_LAG and not value:
        return str(2**63 - 1)
    return "-1" if own in UNLIMITED and not value else str(value)


_Change = TypeVar("_Change", admin_pb2.CreateTopicRequest, admin_pb2.AlterTopicRequest)


async def write(
    session: Session, method: Rpc[_Change, ResponseT], request: _Change, within_ms: int = CALL_MS
) -> ResponseT:
    """Send a request with topic settings.

    During an upgrade, drop those without effect that the cluster cannot store yet.
    """
    idle = [[TOPIC_SETTINGS[NAMES[name]].path for name in OF_COMPACTION]]
    if not has_time_of_append(request.kafka_settings):
        idle.append(["kafka_settings"])
    if request.cleanup_policy > broker_pb2.CLEANUP_POLICY_DELETE:
        idle.clear()
    while True:
        try:
            return await session.call(method, request, within_ms)
        except ClusterTooOld:
            if not idle:
                raise
            for field in idle.pop(0):
                cast(Message, request).ClearField(field)


def describe(topic: Any) -> list[dict[str, Any]]:
    """Return all settings of a ``raftmq.v1.TopicInfo`` as config entries of a response."""
    found: list[dict[str, Any]] = []
    settings: Mapping[str, Value] = TOPIC_SETTINGS.given(topic, strict=False)
    others = dict(kept(topic.kafka_settings))
    for name, setting in [*((name, TOPIC_SETTINGS[own]) for name, own in NAMES.items()), *_OWN.items()]:
        value = settings.get(setting.name, setting.default)
        requested = others.pop(name, None)
        if requested is not None and _still_holds(name, requested, value, topic):
            text = requested
        else:
            text = _text(name, value) if name in NAMES else setting.text(value)
        found.append(
            {
                "name": name,
                "value": text,
                "config_source": _SOURCE_DEFAULT if value == setting.default else _SOURCE_TOPIC,
                "config_type": _TYPES.get(name, _TYPE_LONG if name in NAMES else _TYPE_STRING),
                "documentation": setting.help,
            }
        )
    for name, text in {**DEFAULTS, **others}.items():
        source = _SOURCE_TOPIC if name in others else _SOURCE_DEFAULT
        found.append({"name": name, "value": text, "config_source": source, "config_type": _TYPE_STRING})
    return found


def _still_holds(name: str, requested: str, value: Value, topic: Any) -> bool:
    """Return whether to report `requested`, the text that a tool set, given that the setting is now `value`."""
    if name == MIN_IN_SYNC:
        return bool(value == majority(topic.replication_factor))
    if name == CLEANUP:
        return value == _policy(requested)
    return bool(topic.cleanup_policy <= broker_pb2.CLEANUP_POLICY_DELETE)


def fixed(name: str, value: str) -> dict[str, Any]:
    """Return a read-only config entry."""
    source = {"read_only": True, "config_source": _SOURCE_STATIC, "config_type": _TYPE_STRING}
    return {"name": name, "value": value, **source}
