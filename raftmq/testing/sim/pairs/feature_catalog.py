"""The broker features that a simulation can combine on one topic, and the combinations that raftmq rejects.

To add a feature, declare it here and list it in `FEATURES`. If it is more than a setting, let a client or the operator
use it, and count its evidence where the effect is observed. Seeds then draw it with every other feature, and
``tests/testing/sim/test_pairs.py`` fails until each new pair has either acted in a run or is listed in `REJECTED`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import combinations
from typing import Literal

from raftmq.common.settings_schema import Value


@dataclass(frozen=True, eq=False)
class Feature:
    name: str
    evidence: tuple[str, ...]
    """The counters that must all be positive after a run for the feature to count as exercised."""
    topic_settings: Mapping[str, Value] = field(default_factory=dict)
    queue_retention: Literal["log", "delete_on_ack", "all_groups"] | None = None
    """If set, the topic has a queue group with this retention mode, named after the mode."""
    needs_one_of: tuple[Feature, ...] = ()
    """The feature has no effect without one of these."""
    needs_wall_clock: bool = False
    """The feature waits for a time of day, so a run cannot finish after a clock has jumped by hours."""


DEPTH_RECORDS = 8
"""The depth limit of each partition, in runs that have one."""
_COMPACTION = {"max_compaction_lag_ms": 200, "delete_retention_ms": 300}

COMPACT = Feature(
    "compact",
    ("records removed by compaction",),
    {"cleanup_policy": "compact", **_COMPACTION},
    needs_wall_clock=True,
)
COMPACT_DELETE = Feature(
    "compact_delete",
    ("compactions committed", "records removed from the log start"),
    {"cleanup_policy": "compact_delete", "retention_ms": 2_500, **_COMPACTION},
    needs_wall_clock=True,
)
SIZE_RETENTION = Feature("size retention", ("partitions above their retention size",), {"retention_bytes": 600})
TRANSACTIONS = Feature("transactions", ("records of committed transactions", "records of aborted transactions"))
QUEUE_LOG = Feature("queue group (log)", ("completions by log",), queue_retention="log")
QUEUE_DELETE_ON_ACK = Feature(
    "queue group (delete_on_ack)",
    ("completions by delete_on_ack", "records removed"),
    queue_retention="delete_on_ack",
)
QUEUE_ALL_GROUPS = Feature(
    "queue group (all_groups)",
    ("completions by all_groups", "records removed"),
    queue_retention="all_groups",
)
QUEUE_GROUPS = (QUEUE_LOG, QUEUE_DELETE_ON_ACK, QUEUE_ALL_GROUPS)
CONSUMER_GROUP = Feature("consumer group", ("completions by readers",))
DEPTH_LIMIT = Feature(
    "depth limit",
    ("calls refused for the depth limit",),
    {"max_depth_records": DEPTH_RECORDS, "overflow": "reject"},
    needs_one_of=(CONSUMER_GROUP, *QUEUE_GROUPS),
)
DROP_OLDEST = Feature(
    "depth limit (drop_oldest)",
    ("records dropped for newer ones",),
    {"max_depth_records": DEPTH_RECORDS, "overflow": "drop_oldest"},
)
MESSAGE_LEASES = Feature("per-message leases", ("per-message leases set",), needs_one_of=QUEUE_GROUPS)
SCHEDULES = Feature("schedules", ("scheduled messages delivered",), needs_one_of=QUEUE_GROUPS, needs_wall_clock=True)
SHARE_GROUP = Feature(
    "share group",
    ("records accepted by a share consumer",),
    {"kafka_settings": "message.timestamp.type=LogAppendTime"},  # so that Kafka's records show their append times
    needs_one_of=QUEUE_GROUPS,
)
ADDED_PARTITIONS = Feature("added partitions", ("records in added partitions",))
RECREATION = Feature("delete and recreate", ("records in deleted topics",))
REPLICA_MOVES = Feature("replica moves", ("replicas of the topic moved",))
BACKUP = Feature("backup and restore", ("records restored",))
CONTINUOUS_BACKUP = Feature("continuous backup", ("records restored from a bucket", "incremental restore points"))
POLICIES = Feature("policies", ("partitions that follow a policy",), needs_one_of=QUEUE_GROUPS)
MIRROR = Feature("mirror", ("records mirrored",))
TIERED = Feature("tiered storage", ("evictions committed",), {"tiered": True, "local_retention_bytes": 100})
STREAM = Feature(
    "AMQP stream",
    ("stream deliveries",),
    {"amqp_settings": '{"name": "mixed", "arguments": {"x-queue-type": "stream"}, "is_adopted": true}'},
)

FEATURES = (
    COMPACT,
    COMPACT_DELETE,
    SIZE_RETENTION,
    TRANSACTIONS,
    *QUEUE_GROUPS,
    CONSUMER_GROUP,
    DEPTH_LIMIT,
    DROP_OLDEST,
    MESSAGE_LEASES,
    SCHEDULES,
    ADDED_PARTITIONS,
    RECREATION,
    REPLICA_MOVES,
    BACKUP,
    POLICIES,
    MIRROR,
    TIERED,
    CONTINUOUS_BACKUP,
    STREAM,
    SHARE_GROUP,
)

Pair = tuple[Feature, Feature]
"""Two features, in the order of `FEATURES`."""

REJECTED: tuple[Pair, ...] = (
    (COMPACT, DROP_OLDEST),
    (COMPACT, TIERED),
    (COMPACT_DELETE, TIERED),
    (ADDED_PARTITIONS, STREAM),
)
"""The pairs that raftmq rejects. Seeds still ask for the settings of the second feature on a topic that has the
first. If the cluster accepts them, the run uses both features and is judged as usual."""


def are_mutually_exclusive(feature: Feature, other: Feature) -> bool:
    """Whether the two features are different values of one topic setting, so that no topic can have both."""
    return any(other.topic_settings.get(name, value) != value for name, value in feature.topic_settings.items())


def pairs_of(features: Collection[Feature]) -> Iterator[Pair]:
    """Yield every pair of `features` that can be requested together for one topic."""
    ordered = [feature for feature in FEATURES if feature in features]
    return (pair for pair in combinations(ordered, 2) if not are_mutually_exclusive(*pair))


def incompatible_pairs(feature: Feature, features: Collection[Feature]) -> list[Pair]:
    """Return the incompatible feature pairs that adding `feature` to a topic with `features` would create."""
    return [pair for pair in REJECTED if pair[1] is feature and pair[0] in features]


def pair_coverage_name(pair: Pair) -> str:
    """Return the name of the coverage counter for a pair of features.

    It counts the runs in which both features had an effect, or the pair was rejected.
    """
    return f"pair {'rejected' if pair in REJECTED else 'exercised'}: {pair[0].name} + {pair[1].name}"


PAIR_STATES = tuple(map(pair_coverage_name, pairs_of(FEATURES)))
