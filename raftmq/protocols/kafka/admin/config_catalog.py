"""Kafka's topic configs that have no counterpart among raftmq's topic settings, with their types and defaults."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class ConfigType(IntEnum):
    """The type of a config, as DescribeConfigs reports it."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


class ConfigSource(IntEnum):
    """Where the value of a config comes from, as DescribeConfigs reports it."""

    TOPIC = 1
    NODE = 4
    DEFAULT = 5
    GROUP = 8


class StoredConfig(NamedTuple):
    """Describes a Kafka topic config that has no raftmq setting and is stored as text.

    `default` is None if Kafka 4 has dropped the config, which is then shown only if it is set.
    """

    type: ConfigType
    pattern: str
    default: str | None


LONG_MAX = 2**63 - 1
TIMESTAMP_TYPE = "message.timestamp.type"
LOG_APPEND_TIME = "LogAppendTime"
TIMESTAMP_AHEAD = "message.timestamp.after.max.ms"


def _numeric_config(default: int | None, kind: ConfigType = ConfigType.LONG) -> StoredConfig:
    return StoredConfig(kind, r"-?\d{1,19}", None if default is None else str(default))


def _boolean_config(default: str | None) -> StoredConfig:
    return StoredConfig(ConfigType.BOOLEAN, "(?i:true|false)", default)


_REPLICAS = StoredConfig(ConfigType.LIST, r"\*|(\d+:\d+(,\d+:\d+)*)?", "")

STORED = {
    "compression.gzip.level": _numeric_config(-1, ConfigType.INT),
    "compression.lz4.level": _numeric_config(9, ConfigType.INT),
    "compression.type": StoredConfig(ConfigType.STRING, "uncompressed|zstd|lz4|snappy|gzip|producer", "producer"),
    "compression.zstd.level": _numeric_config(3, ConfigType.INT),
    "errors.deadletterqueue.group.enable": _boolean_config("false"),
    "file.delete.delay.ms": _numeric_config(60_000),
    "flush.messages": _numeric_config(LONG_MAX),
    "flush.ms": _numeric_config(LONG_MAX),
    "follower.replication.throttled.replicas": _REPLICAS,
    "index.interval.bytes": _numeric_config(4096, ConfigType.INT),
    "leader.replication.throttled.replicas": _REPLICAS,
    "max.decompressed.message.bytes": _numeric_config(2**31 - 9, ConfigType.INT),
    "message.downconversion.enable": _boolean_config(None),
    "message.format.version": StoredConfig(ConfigType.STRING, r"[\w.-]{1,20}", None),
    TIMESTAMP_AHEAD: _numeric_config(3_600_000),
    "message.timestamp.before.max.ms": _numeric_config(LONG_MAX),
    "message.timestamp.difference.max.ms": _numeric_config(None),
    TIMESTAMP_TYPE: StoredConfig(ConfigType.STRING, f"CreateTime|{LOG_APPEND_TIME}", "CreateTime"),
    "preallocate": _boolean_config("false"),
    "remote.copy.lag.bytes": _numeric_config(-1),
    "remote.copy.lag.ms": _numeric_config(0),
    "remote.log.copy.disable": _boolean_config("false"),
    "remote.log.delete.on.disable": _boolean_config("false"),
    "segment.bytes": _numeric_config(2**30, ConfigType.INT),
    "segment.index.bytes": _numeric_config(10 * 2**20, ConfigType.INT),
    "segment.jitter.ms": _numeric_config(0),
    "segment.ms": _numeric_config(7 * 86_400_000),
    "unclean.leader.election.enable": _boolean_config("false"),
}
"""The configs that are kept in `TopicSettings.kafka_settings`. Only `TIMESTAMP_TYPE` and `TIMESTAMP_AHEAD` have an
effect."""
ALWAYS_FALSE = {
    "unclean.leader.election.enable": "a replica that lacks acknowledged records is never elected leader",
}
"""The stored configs that cannot be enabled, each with the reason."""
