"""The mapping between Kafka's topic configs and raftmq's topic settings.

A setting is known by its Kafka name, or by its raftmq name if it has none. Kafka writes "no limit" as -1 or as the
largest number, and raftmq as 0.

`TopicSettings.kafka_settings` stores what the settings cannot express, so that a tool finds exactly what it has set:
configs without an effect here, values that were adjusted to raftmq's range, and values that equal the default. A config
is rejected if Kafka does not have it either, or if its value promises behaviour that raftmq does not provide.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Any

from raftmq.common.settings_schema import AGE_MAX_MS, Setting, Value
from raftmq.core.metadata.topics import TopicPolicy
from raftmq.core.raft.membership import majority
from raftmq.errors import InvalidArgument
from raftmq.protocols.kafka.admin.config_catalog import (
    ALWAYS_FALSE,
    LOG_APPEND_TIME,
    LONG_MAX,
    STORED,
    TIMESTAMP_AHEAD,
    TIMESTAMP_TYPE,
    ConfigSource,
    ConfigType,
)
from raftmq.settings import TOPIC_SETTINGS
from raftmq.v1 import broker_pb2

MIN_IN_SYNC = "min.insync.replicas"
CLEANUP = "cleanup.policy"
DIRTY_RATIO = "min.cleanable.dirty.ratio"
LONGEST_LAG = "max.compaction.lag.ms"
BATCH_BYTES = "max.message.bytes"
RETENTION_MS = "retention.ms"
RETENTION_BYTES = "retention.bytes"
TIERED = "remote.storage.enable"
LOCAL_MS = "local.retention.ms"
LOCAL_RETENTION = (LOCAL_MS, "local.retention.bytes")
NAMES = {
    RETENTION_MS: "retention_ms",
    RETENTION_BYTES: "retention_bytes",
    BATCH_BYTES: "max_batch_bytes",
    MIN_IN_SYNC: "min_in_sync_replicas",
    CLEANUP: "cleanup_policy",
    "delete.retention.ms": "delete_retention_ms",
    "min.compaction.lag.ms": "min_compaction_lag_ms",
    LONGEST_LAG: "max_compaction_lag_ms",
    DIRTY_RATIO: "min_dirty_percent",
    TIERED: "tiered",
    LOCAL_MS: "local_retention_ms",
    "local.retention.bytes": "local_retention_bytes",
}
OF_COMPACTION = ("delete.retention.ms", "min.compaction.lag.ms", LONGEST_LAG, DIRTY_RATIO)
"""These affect only compacted topics. Before cluster version 10 they were only stored."""
_POLICIES = {"delete": "delete", "compact": "compact", "compact,delete": "compact_delete"}
"""Kafka's spelling of each policy. The two words may also come in reverse order, and are reported back that way."""
_TYPES = {
    CLEANUP: ConfigType.LIST,
    DIRTY_RATIO: ConfigType.DOUBLE,
    BATCH_BYTES: ConfigType.INT,
    MIN_IN_SYNC: ConfigType.INT,
    TIERED: ConfigType.BOOLEAN,
}
_OWN = {
    setting.name: setting
    for setting in TOPIC_SETTINGS
    if setting.name not in NAMES.values() and setting.name not in ("kafka_settings", "amqp_settings", "sqs_settings")
}
_DEFAULT_POLICY = TopicPolicy()


@lru_cache(1_000)
def parse_kafka_settings(text: str) -> Mapping[str, str]:
    """Parse the "name=value" pairs in `TopicSettings.kafka_settings`, where a topic stores the Kafka configs that
    raftmq's settings cannot express.
    """
    words = (word.partition("=") for word in text.split())
    return MappingProxyType({name: value for name, _, value in words})


def uses_log_append_time(kafka_settings: str) -> bool:
    """Return whether the topic uses LogAppendTime instead of the producer's timestamps."""
    return parse_kafka_settings(kafka_settings).get(TIMESTAMP_TYPE) == LOG_APPEND_TIME


def max_timestamp_ahead_ms(kafka_settings: str) -> int:
    """Return the maximum number of milliseconds by which a record's timestamp is expected to be ahead of its append
    time, according to the topic's Kafka configs.
    """
    text = parse_kafka_settings(kafka_settings).get(TIMESTAMP_AHEAD, "")
    return int(text if text.isdecimal() else STORED[TIMESTAMP_AHEAD].default or 0)


def is_list_config(name: str) -> bool:
    """Return whether the value of a config is a comma-separated list."""
    return (STORED[name].type if name in STORED else _TYPES.get(name)) is ConfigType.LIST


def split_list_value(text: str) -> list[str]:
    """Split a list value, which some tools send with brackets or spaces."""
    return [word for item in text.strip("[] ").split(",") if (word := item.strip())]


# -- from Kafka's configs to settings ----------------------------------------------------------------------------------


def read(configs: Iterable[tuple[str, str | None]], replicas: int, before: str = "") -> dict[str, Value]:
    """Translate Kafka configs to raftmq's settings. A value of None selects the default.

    `replicas` is the replication factor, and `before` the topic's current `kafka_settings`. An unsupported config
    raises InvalidArgument, which names it.
    """
    wanted = dict(configs)
    stored = dict(parse_kafka_settings(before))
    if (policy := wanted.get(CLEANUP)) is not None and _parse_cleanup_policy(policy) != "delete":
        for name in OF_COMPACTION:
            if name in stored and not _is_default(name, _to_setting_value(name, stored[name], replicas)):
                wanted.setdefault(name, stored[name])  # it may have been stored before it could take effect
    settings: dict[str, Value] = {}
    for name, given in wanted.items():
        stored.pop(name, None)
        if given is None:
            if name in NAMES or name in _OWN:  # as in Kafka, deleting an unknown config is not an error
                settings[_find_setting(name).name] = _find_setting(name).default
            continue
        text = ",".join(split_list_value(given)) if is_list_config(name) else given.strip()
        if name in STORED:
            stored[name] = _validate_text_config(name, text)
            continue
        value = settings[_find_setting(name).name] = _to_setting_value(name, text, replicas)
        # The default of a setting with `zero_is_default` depends on the cluster, so its value proves nothing.
        if name in NAMES and (
            _is_default(name, value) or _find_setting(name).zero_is_default or _format_value(name, value) != text
        ):
            stored[name] = text
    # On its own, a change of `min_in_sync_replicas` would drop the stored value.
    if stored != parse_kafka_settings(before) or (MIN_IN_SYNC in wanted and MIN_IN_SYNC in stored):
        settings["kafka_settings"] = " ".join(f"{name}={value}" for name, value in sorted(stored.items()))
    return settings


def _validate_text_config(name: str, text: str) -> str:
    """Validate and normalize the value of a Kafka topic config that has no raftmq setting and is stored as text."""
    if not re.fullmatch(STORED[name].pattern, text):
        raise InvalidArgument(f"{text[:50]!r} is not a valid value for the topic config {name}")
    if name in ALWAYS_FALSE and text.lower() != "false":
        raise InvalidArgument(f"{name} must be false: {ALWAYS_FALSE[name]}")
    return text.lower() if STORED[name].type is ConfigType.BOOLEAN else text


def _is_default(name: str, value: Value) -> bool:
    return value == _find_setting(name).default


def _find_setting(name: str) -> Setting:
    if name in NAMES:
        return TOPIC_SETTINGS[NAMES[name]]
    if name not in _OWN:
        names = ", ".join([*NAMES, *_OWN])
        raise InvalidArgument(f"invalid topic config {name}; use one of Kafka's topic configs, or one of {names}")
    return _OWN[name]


def _to_setting_value(name: str, text: str, replicas: int) -> Value:
    """Convert a Kafka config to the value of a raftmq setting. A number that Kafka accepts is clamped to the setting's
    range."""
    setting = _find_setting(name)
    if name == CLEANUP:
        return _parse_cleanup_policy(text)
    if name == DIRTY_RATIO:
        return _parse_percent(text)
    if name == TIERED:
        if text.lower() not in ("true", "false"):
            raise InvalidArgument(f"{TIERED} must be true or false, not {text[:50]!r}")
        return text.lower() == "true"
    try:
        if name not in NAMES:
            return setting.parse(text)
        number = int(text)
    except ValueError as error:
        problem = f"{name} must be an integer, not {text[:50]!r}" if name in NAMES else str(error)
        raise InvalidArgument(problem) from None
    if name == LOCAL_MS and (number == -1 or number > AGE_MAX_MS):
        return AGE_MAX_MS  # no limit; 0 would mean the default of one day
    if name in (RETENTION_MS, RETENTION_BYTES, *LOCAL_RETENTION):
        return max(number, 1) if 0 <= number <= setting.high else 0
    if number < (least := 1 if name == LONGEST_LAG else 0):
        raise InvalidArgument(f"{name} must be at least {least}, not {number}")
    if name == MIN_IN_SYNC:  # Raft needs a majority anyway, and Kafka also caps this at the replication factor
        return min(max(number, majority(replicas)), replicas)
    if name == LONGEST_LAG and number > AGE_MAX_MS:
        return 0
    return min(max(number, setting.low), setting.high)


def _parse_cleanup_policy(text: str) -> str:
    policy = _POLICIES.get(",".join(sorted(split_list_value(text))))
    if policy is None:
        raise InvalidArgument(f"{CLEANUP} must be delete, compact or both, not {text[:50]!r}")
    return policy


def _parse_percent(text: str) -> int:
    try:
        share = float(text)
    except ValueError:
        share = -1
    if not 0 <= share <= 1:
        raise InvalidArgument(f"{DIRTY_RATIO} must be a number from 0 to 1, not {text[:50]!r}")
    return round(share * 100)


def _format_value(name: str, value: Value) -> str:
    """Format a setting's value as Kafka does."""
    if name == CLEANUP:
        return next(text for text, policy in _POLICIES.items() if policy == value)
    if name == DIRTY_RATIO:
        return str(int(value) / 100)
    if name == TIERED:
        return str(value).lower()
    if name in LOCAL_RETENTION and not value:
        return "-2"
    if name == LOCAL_MS and value == AGE_MAX_MS:
        return "-1"
    if name == LONGEST_LAG and not value:
        return str(LONG_MAX)
    return "-1" if name in (RETENTION_MS, RETENTION_BYTES) and not value else str(value)


# -- from settings to Kafka's configs ----------------------------------------------------------------------------------


def describe(topic: broker_pb2.TopicInfo, policy: TopicPolicy = _DEFAULT_POLICY) -> list[dict[str, Any]]:
    """Return all settings of a topic as config entries of a response.

    A config counts as the topic's own if a Kafka client has set it, or if it differs from the default in `policy`.
    """
    entries: list[dict[str, Any]] = []
    settings: Mapping[str, Value] = TOPIC_SETTINGS.explicit_values(topic, strict=False)
    stored = parse_kafka_settings(topic.kafka_settings)
    for name in (*NAMES, *_OWN):
        setting = _find_setting(name)
        value = settings.get(setting.name, setting.default)
        if name in stored and _matches_setting(name, stored[name], value, topic):
            text = stored[name]
            is_own = True
        else:
            text = _format_value(name, value) if name in NAMES else setting.text(value)
            is_own = value not in (setting.default, getattr(policy, setting.name, None))
            is_own &= not (name == MIN_IN_SYNC and value == majority(topic.replication_factor))
        kind = _TYPES.get(name, ConfigType.LONG) if name in NAMES else ConfigType.STRING
        entries.append(_config_entry(name, text, kind, is_own=is_own) | {"documentation": setting.help})
    for name, config in STORED.items():
        if (shown := stored.get(name, config.default)) is not None:
            entries.append(_config_entry(name, shown, config.type, is_own=name in stored))
    return entries


def _config_entry(name: str, text: str, kind: ConfigType, *, is_own: bool) -> dict[str, Any]:
    source = ConfigSource.TOPIC if is_own else ConfigSource.DEFAULT
    return {"name": name, "value": text, "config_source": source, "config_type": kind}


def _matches_setting(name: str, requested: str, value: Value, topic: broker_pb2.TopicInfo) -> bool:
    """Return whether `requested`, the value that a Kafka client once set for a config, still matches the topic's
    current setting `value` and can be reported back as it was set.
    """
    if name in OF_COMPACTION and _is_default(name, value) and topic.cleanup_policy <= broker_pb2.CLEANUP_POLICY_DELETE:
        return True  # it takes effect when the topic becomes compacted
    try:
        return value == _to_setting_value(name, requested, topic.replication_factor)
    except InvalidArgument:  # gRPC clients can write anything into `kafka_settings`
        return False


def read_only_config(name: str, value: str) -> dict[str, Any]:
    """Return a read-only config entry."""
    source = {"read_only": True, "config_source": ConfigSource.NODE, "config_type": ConfigType.STRING}
    return {"name": name, "value": value, **source}
