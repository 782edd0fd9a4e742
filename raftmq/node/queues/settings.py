"""Converts a queue group's settings to the form in which each partition stores them."""

from __future__ import annotations

from dataclasses import fields
from typing import Any, NamedTuple

from raftmq.core.metadata.feature_gates import (
    WHOLE_LOGS,
)
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.settings import (
    DUE_RULES,
    WHOLE_LOG_RULES,
    Ordering,
    QueueRetention,
    QueueSettings,
    RetriesExhaustedAction,
)
from raftmq.settings import QUEUE_GROUP_SETTINGS
from raftmq.settings import QueueSettings as GroupSettings


class SettingsContext(NamedTuple):
    """The facts about the topic and the cluster that a queue group's settings depend on."""

    partitions: int
    """Number of partitions of the topic, which share the drain rate."""
    cluster_version: int
    """The version that all nodes support."""
    cluster_id: str = ""
    """The id of the cluster, which goes into the secrets of leases (see ``lease_secrets``)."""
    is_topic_limited: bool = False
    """Whether the topic has a backlog limit."""

    @property
    def rules(self) -> int:
        """The newest version of the queue state machine's behaviour (its feature level) that all nodes support.
        ``QueueSettings.rules`` lists the versions.
        """
        return WHOLE_LOG_RULES if self.cluster_version >= WHOLE_LOGS else DUE_RULES


def may_acks_unblock_delivery(settings: GroupSettings, *, is_topic_limited: bool) -> bool:
    """Return whether an acknowledgement may make other messages deliverable, or make room for new ones."""
    return settings.ordered_by_key or settings.single_active_worker or bool(settings.depth) or is_topic_limited


def settings_version(group: QueueGroupRecord, context: SettingsContext) -> tuple[int, int, int]:
    """Return a version tuple for a queue group's settings, to check cheaply whether a partition's stored copy is
    outdated. It equals the ``version_key`` of the result of ``settings_of``.
    """
    drain_parts = context.partitions if group.settings.drain_per_s else 1
    return group.version, drain_parts, context.rules


def settings_of(group: QueueGroupRecord, context: SettingsContext) -> QueueSettings:
    stored = group.settings
    version, drain_parts, newest = settings_version(group, context)
    same: dict[str, Any] = {name: getattr(stored, name) for name in _SAME}
    return QueueSettings(
        **same,
        version=version,
        ordering=Ordering.KEY if stored.ordered_by_key else Ordering.NONE,
        at_end=RetriesExhaustedAction.DROP if stored.at_end == "drop" else RetriesExhaustedAction.PARK,
        drain_parts=drain_parts,
        is_fair=bool(stored.fair_by),
        retention=_RETENTIONS[stored.retention],
        rules=newest,
        parks_expired=stored.at_expiry == "park",
        parks_overflowed=stored.at_overflow == "park",
        is_share=stored.is_share,
    )


_SAME = {option.name for option in QUEUE_GROUP_SETTINGS} & {field.name for field in fields(QueueSettings)} - {
    "at_end",
    "retention",
}
"""Settings that a partition keeps as they are."""
_RETENTIONS = {
    "log": QueueRetention.KEEP,
    "delete_on_ack": QueueRetention.DELETE_ON_ACK,
    "all_groups": QueueRetention.ALL_GROUPS,
}
