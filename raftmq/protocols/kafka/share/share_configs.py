"""Validates the configs of share groups, and maps them to the settings of queue groups."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from raftmq.core.metadata.share_groups import ShareGroupSet
from raftmq.core.metadata.validation import check_name
from raftmq.errors import InvalidArgument
from raftmq.protocols.kafka.admin.config_catalog import ConfigSource, ConfigType
from raftmq.settings import LEASE_MS_MAX, QueueSettings

OFFSET_RESET = "share.auto.offset.reset"
LOCK_DURATION = "share.record.lock.duration.ms"
DELIVERY_LIMIT = "share.delivery.count.limit"
HEARTBEAT_INTERVAL = "share.heartbeat.interval.ms"
SESSION_TIMEOUT = "share.session.timeout.ms"
DEAD_LETTER_TOPIC = "errors.deadletterqueue.topic.name"

DELIVERY_COUNT_MAX = 2**15 - 1

_NUMBERS = {
    LOCK_DURATION: (30_000, 1_000, LEASE_MS_MAX),
    DELIVERY_LIMIT: (5, 2, DELIVERY_COUNT_MAX),
    HEARTBEAT_INTERVAL: (5_000, 1_000, 15_000),
    SESSION_TIMEOUT: (45_000, 30_000, 300_000),
}
"""The default, the minimum and the maximum of each numeric config."""
_FIXED = {
    "share.isolation.level": ("read_committed", "queues deliver only committed records"),
    "share.renew.acknowledge.enable": ("true", "consumers can always renew their locks"),
    "errors.deadletterqueue.copy.record.enable": ("true", "a dead letter always has the record's key and value"),
}
"""The configs that support only one value, with the reason."""
DEFAULTS = {
    OFFSET_RESET: "latest",
    DEAD_LETTER_TOPIC: "",
    **{name: str(default) for name, (default, _, _) in _NUMBERS.items()},
    **{name: value for name, (value, _) in _FIXED.items()},
}
_DURATION = re.compile(
    r"by_duration:(?i:P(?=.)(?:(\d{1,6})D)?(?:T(?=.)(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,12}(?:\.\d{1,9})?)S)?)?)",
    re.ASCII,
)
_UNITS_MS = (86_400_000, 3_600_000, 60_000, 1_000)


def check(name: str, value: str | None) -> None:
    """Raise InvalidArgument unless a share group can have this config. None stands for its default."""
    if name not in DEFAULTS:
        raise InvalidArgument(f"the group config {name[:100]} is not supported: use {', '.join(sorted(DEFAULTS))}")
    if value is None or value == DEFAULTS[name]:
        return
    if name in _FIXED:
        raise InvalidArgument(f"{name} must be {_FIXED[name][0]}, because {_FIXED[name][1]}")
    if name in _NUMBERS:
        _, low, high = _NUMBERS[name]
        if not (re.fullmatch(r"[0-9]{1,10}", value) and low <= int(value) <= high):
            raise InvalidArgument(f"{name} must be a whole number between {low} and {high}")
    elif name == DEAD_LETTER_TOPIC:
        check_name(value, name)
    elif value != "earliest" and not _DURATION.fullmatch(value):
        raise InvalidArgument(f"{name} must be earliest, latest, or a duration such as by_duration:PT12H")


def explicit_configs(group: ShareGroupSet) -> dict[str, str]:
    """Return the configs that have been set."""
    return {config.name: config.value for config in group.configs}


def config_or_default(group: ShareGroupSet, name: str) -> str:
    return explicit_configs(group).get(name, DEFAULTS[name])


def offset_reset_duration_ms(group: ShareGroupSet) -> int | None:
    """Return how far in the past new queue groups start, or None unless the group uses ``by_duration``."""
    match = _DURATION.fullmatch(config_or_default(group, OFFSET_RESET))
    return match and int(sum(float(part or 0) * unit for part, unit in zip(match.groups(), _UNITS_MS, strict=True)))


def apply_configs(
    values: Mapping[str, str], names: Collection[str], topic: str, settings: QueueSettings
) -> QueueSettings:
    """Return `settings`, which are those of the queue group on `topic`, with the configs in `names` applied."""
    if LOCK_DURATION in names:
        settings = replace(settings, lease_ms=int(values[LOCK_DURATION]))
    if DELIVERY_LIMIT in names:
        settings = replace(settings, deliveries_max=int(values[DELIVERY_LIMIT]))
    if DEAD_LETTER_TOPIC in names:
        wanted = values[DEAD_LETTER_TOPIC]
        destination = "" if wanted == topic else wanted  # the dead-letter topic's own dead letters stay parked
        settings = replace(
            settings,
            at_end="park" if wanted else "drop",
            dead_letter_topic=destination,
            dead_letter_remove=bool(destination),
        )
    return settings


def delivery_limit(settings: QueueSettings) -> int:
    """Return how often a queue group delivers a record that share consumers release, or 0 if there is no limit."""
    return settings.deliveries_max or settings.attempts_max


def initial_settings(values: Mapping[str, str], topic: str) -> QueueSettings:
    """Return the settings of a new queue group. With ``by_duration``, the caller must then seek."""
    is_latest = values[OFFSET_RESET] == "latest"
    return apply_configs(
        values, DEFAULTS, topic, QueueSettings(start="latest" if is_latest else "earliest", attempts_max=0)
    )


def _effective_configs(queue_groups: Collection[QueueSettings]) -> dict[str, str]:
    """Return the configs that correspond to the settings of queue groups. If those differ, the lowest limits count."""
    if not queue_groups:
        return {}
    limit = min(delivery_limit(settings) or DELIVERY_COUNT_MAX for settings in queue_groups)
    return {
        LOCK_DURATION: str(min(settings.lease_ms for settings in queue_groups)),
        DELIVERY_LIMIT: str(min(limit, DELIVERY_COUNT_MAX)),
        DEAD_LETTER_TOPIC: max(settings.dead_letter_topic for settings in queue_groups),
    }


def describe(
    group: ShareGroupSet, defaults: Mapping[str, str], queue_groups: Collection[QueueSettings]
) -> list[dict[str, Any]]:
    """Return the configs that are in force for a share group as the entries of a DescribeConfigs response."""
    values = explicit_configs(group)
    values |= {
        name: value
        for name, value in _effective_configs(queue_groups).items()
        if value != values.get(name, defaults[name])
    }
    return [
        {
            "name": name,
            "value": values.get(name, default),
            "config_source": ConfigSource.GROUP if name in values else ConfigSource.DEFAULT,
            "config_type": ConfigType.INT if name in _NUMBERS else ConfigType.STRING,
        }
        for name, default in defaults.items()
    ]
