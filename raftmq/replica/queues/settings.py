"""The settings of a queue group, as one of its partitions keeps them."""

from __future__ import annotations

from dataclasses import fields
from typing import Any, NamedTuple

from raftmq.metadata.features import DRAIN_SHARED, FIRST_DELIVERIES, QUEUE_RULES, SWEEPS
from raftmq.metadata.queue_groups import QueueGroupRecord
from raftmq.partition.queues.settings import RULES, TIMED_RULES, AtEnd, Ordering, QueueRetention, QueueSettings
from raftmq.settings import QUEUE_GROUP_SETTINGS


class SettingsContext(NamedTuple):
    """What the settings depend on besides those of the group."""

    partitions: int
    """Of the topic. They share a drain rate."""
    cluster_version: int
    """What all nodes support."""
    cluster_id: str = ""
    """The id of the cluster, which goes into the secrets of leases (see ``scope``)."""

    @property
    def is_exact(self) -> bool:
        """All nodes support shares of a drain rate that are no whole numbers."""
        return self.cluster_version >= DRAIN_SHARED

    @property
    def has_sweeps(self) -> bool:
        """All nodes support sweeps, and releases that count as no delivery."""
        return self.cluster_version >= SWEEPS

    @property
    def rules(self) -> int:
        """The newest that all nodes support: see ``QueueSettings.rules``."""
        if self.cluster_version >= FIRST_DELIVERIES:
            return TIMED_RULES
        return RULES if self.cluster_version >= QUEUE_RULES else 0


def age_of(group: QueueGroupRecord, context: SettingsContext) -> tuple[int, int, int]:
    """Of the settings that ``settings_of`` returns; cheaper."""
    drain_parts = context.partitions if context.is_exact and group.settings.drain_per_s else 1
    return group.version, drain_parts, context.rules


def settings_of(group: QueueGroupRecord, context: SettingsContext) -> QueueSettings:
    stored = group.settings
    version, drain_parts, newest = age_of(group, context)
    same: dict[str, Any] = {name: getattr(stored, name) for name in _SAME}
    return QueueSettings(
        **same,
        version=version,
        ordering=Ordering.KEY if stored.ordered_by_key else Ordering.NONE,
        at_end=AtEnd.DROP if stored.at_end == "drop" else AtEnd.PARK,
        drain_per_s=stored.drain_per_s if context.is_exact else -(-stored.drain_per_s // context.partitions),
        drain_parts=drain_parts,
        is_fair=bool(stored.fair_by),
        retention=_RETENTIONS[stored.retention],
        rules=newest,
        parks_expired=stored.at_expiry == "park",
        parks_overflowed=stored.at_overflow == "park",
    )


_SAME = {option.name for option in QUEUE_GROUP_SETTINGS} & {field.name for field in fields(QueueSettings)} - {
    "at_end",
    "drain_per_s",
    "retention",
}
"""Settings that a partition keeps as they are."""
_RETENTIONS = {
    "log": QueueRetention.KEEP,
    "delete_on_ack": QueueRetention.DELETE_ON_ACK,
    "all_groups": QueueRetention.ALL_GROUPS,
}
