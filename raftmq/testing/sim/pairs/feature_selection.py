"""Chooses, from the random seed, the broker features that a simulation combines on one topic."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Literal

from raftmq.common.frozen_dataclass import frozen
from raftmq.node.wiring import NodeCore
from raftmq.testing.sim.pairs.feature_catalog import (
    ADDED_PARTITIONS,
    BACKUP,
    CONTINUOUS_BACKUP,
    FEATURES,
    REPLICA_MOVES,
    SHARE_GROUP,
    STREAM,
    TIERED,
    Feature,
    are_mutually_exclusive,
    pairs_of,
)
from raftmq.testing.sim.scenarios.retention_scenario import RetentionPlan
from raftmq.testing.sim.world.network import NetworkConditions

if TYPE_CHECKING:
    from raftmq.testing.sim.scenarios.scenario_generator import Plan

TOPIC = "mixed"
CONSUMER_GROUP_NAME = "readers"
SHARE = 0.5
"""The share of pair seeds among the seeds that would otherwise have only plain topics."""
CALM_SHARE = 0.4
"""The share of pair seeds with few faults and a fast network, in which clients get more done."""
MOVING_ONE_IN = 3
"""One in this many seeds with a backup also has moving messages."""


@frozen
class PairPlan:
    """The features that one simulation combines, and how its clients use them. Times are in milliseconds."""

    features: tuple[Feature, ...]
    partitions: int = 2
    keys: int = 5
    pause_ms: float = 100.0
    """The average pause of a producer between two batches or transactions."""
    lease_ms: int = 300
    late_acks: bool = True
    overflow: Literal["reject", "block"] = "reject"
    limits_queue_group: bool = False
    """The depth limit is set on the first queue group, if there is one, instead of the topic."""
    maintenance_ms: int = 100
    """How often leaders look for records to delete (retention) or compact."""
    restored_nodes: int = 1
    """The size of the cluster that a backup is restored to."""
    moves_messages: bool = False
    """Whether messages move between other topics meanwhile, which a backup must not lose."""

    def tune(self, node_core: NodeCore) -> None:
        """Configure a starting node to delete old records early, even while a replica is down.

        At this pace, a backup of busy queues ends only because leaders keep the newest entries for it.
        """
        interval = self.maintenance_ms
        held_bytes_max = None if BACKUP in self.features or CONTINUOUS_BACKUP in self.features else 0
        node_core.maintenance.tune(trim_interval=interval, waited_for=interval, held_bytes_max=held_bytes_max)
        node_core.maintenance.compactor.little_ms = 300
        node_core.controller.internal_partitions = 1
        node_core._expiry.INTERVAL_S = 0.5
        if node_core.tiering is not None:
            node_core.tiering.uploader.interval_s = 0.03


def draw_pair_plan(rng: Random, plan: Plan) -> PairPlan | None:
    """Decide whether this seed tests combined features. If so, that workload replaces the scenario's other clients."""
    if rng.random() >= SHARE:
        return None
    features = _draw_features(rng)
    _adapt_plan_to_features(rng, plan, features)
    partitions: tuple[int, ...] = (1, 2, 2, 3)
    if STREAM in features:  # It needs one partition, and is to be rejected if the topic may have more.
        partitions = (2,) if ADDED_PARTITIONS in features else (1,)
    return PairPlan(
        features,
        partitions=rng.choice(partitions),
        keys=rng.choice((3, 8)),
        pause_ms=plan.safety / 1000 / rng.choice((6, 12)),
        lease_ms=rng.choice((200, 500)),
        late_acks=rng.random() < 0.7,
        overflow=rng.choice(("reject", "reject", "block")),
        limits_queue_group=rng.random() < 0.3,
        maintenance_ms=rng.choice((50, 200)),
        restored_nodes=rng.choice((1, 1, 3)),
        moves_messages=(BACKUP in features or CONTINUOUS_BACKUP in features) and plan.seed % MOVING_ONE_IN == 0,
    )


def _draw_features(rng: Random) -> tuple[Feature, ...]:
    """Choose a random pair of features, and add a random subset of the others.

    Small sets show what a third feature would mask. Large sets cover many pairs in one run.
    """
    chosen = list(rng.choice(list(pairs_of(FEATURES))))
    share = rng.choice((0.0, 0.2, 0.5))
    for feature in rng.sample(FEATURES, len(FEATURES)):
        if (
            rng.random() < share
            and feature not in chosen
            and not any(are_mutually_exclusive(feature, f) for f in chosen)
        ):
            chosen.append(feature)
    for feature in FEATURES:
        if feature in chosen and feature.needs_one_of and not any(other in chosen for other in feature.needs_one_of):
            chosen.append(rng.choice(feature.needs_one_of))
    return tuple(feature for feature in FEATURES if feature in chosen)


def _adapt_plan_to_features(rng: Random, plan: Plan, features: Collection[Feature]) -> None:
    plan.topics = {}
    plan.producers = []
    plan.thin = []
    plan.named = []
    plan.published = []
    plan.churn, plan.retention = False, RetentionPlan()
    plan.heartbeat_ms = max(plan.heartbeat_ms, 50)
    plan.election_ms = max(plan.election_ms, 10 * plan.heartbeat_ms)
    if REPLICA_MOVES in features:
        plan.replication_factor = min(plan.replication_factor, 3)
        plan.min_in_sync = min(plan.min_in_sync, plan.replication_factor)
        plan.nodes = max(plan.nodes, plan.replication_factor + 1)
    plan.front_ends = STREAM in features or SHARE_GROUP in features
    if TIERED in features:
        plan.tail_bytes = 0  # otherwise evicted records would still be read from memory
    if any(feature.needs_wall_clock for feature in features):
        plan.steps = [step for step in plan.steps if step.kind != "wall_jump"]
    before = plan.safety
    plan.safety = rng.randrange(1_200_000, 2_500_000)
    if rng.random() < CALM_SHARE:
        plan.steps = plan.steps[::3]
        plan.conditions = NetworkConditions(latency=(100, 1_500))
        plan.sync = (300, 3_000)
    plan.steps = [replace(step, at=step.at * plan.safety // before) for step in plan.steps]
