"""Fits a topic's `min_in_sync_replicas` to its number of replicas, and remembers the value that was asked for.

Every release enforces the setting as it is stored, so it must always fit. The requested value is kept where Kafka
clients already keep theirs, as ``min.insync.replicas`` in `kafka_settings`. As for them, it counts only while the
setting is that value, brought into range.
"""

from __future__ import annotations

from dataclasses import replace

from raftmq.core.raft.membership import majority
from raftmq.settings import TOPIC_SETTINGS, TopicSettings

_PREFIX = "min.insync.replicas="


def fit_to_replicas(settings: TopicSettings, replicas_before: int, replicas: int) -> TopicSettings:
    """Return the settings for another number of replicas.

    A requested value stays as near as it can. Without one, a majority stays a majority.
    """
    present = settings.min_in_sync_replicas
    requested = _read_requested_value(settings)
    if not requested or _clamp(requested, replicas_before) != present:
        requested = 0 if present == majority(replicas_before) else present
    fitted = replace(settings, min_in_sync_replicas=_clamp(requested, replicas))
    return fitted if replicas == replicas_before else _with_requested_value(fitted, requested)


def drop_stale_requested_value(settings: TopicSettings, requested: int) -> TopicSettings:
    """Return `settings` without the remembered value, unless that is the one which is `requested` now."""
    return settings if _read_requested_value(settings) == requested else _with_requested_value(settings, 0)


def _clamp(requested: int, replicas: int) -> int:
    return min(max(requested, majority(replicas)), replicas)


def _read_requested_value(settings: TopicSettings) -> int:
    values = [word.removeprefix(_PREFIX) for word in settings.kafka_settings.split() if word.startswith(_PREFIX)]
    return int(values[-1]) if values and values[-1].isdecimal() else 0


def _with_requested_value(settings: TopicSettings, requested: int) -> TopicSettings:
    if _read_requested_value(settings) == requested:
        return settings
    others = [word for word in settings.kafka_settings.split() if not word.startswith(_PREFIX)]
    text = " ".join(sorted([*others, f"{_PREFIX}{requested}"]))
    has_room = len(text.encode()) <= TOPIC_SETTINGS["kafka_settings"].high
    return replace(settings, kafka_settings=text if requested and has_room else " ".join(others))
