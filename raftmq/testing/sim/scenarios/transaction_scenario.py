"""Generates the random parameters of a simulation's transaction workload from the random seed.

In some seeds, processes that write to one topic under a few transactional ids replace most other clients.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

from raftmq.common.frozen_dataclass import frozen
from raftmq.node.wiring import NodeCore
from raftmq.testing.sim.scenarios.retention_scenario import RetentionPlan
from raftmq.testing.sim.world.network import NetworkConditions

if TYPE_CHECKING:
    from raftmq.testing.sim.scenarios.scenario_generator import Plan

SHARE = 0.25
"""The share of seeds with transactions, among those without a consumer group or a queue group."""
CALM = 0.5
"""The share of transaction seeds that are short and have few faults. In the others, few transactions complete."""
ORDERS = "orders"
"""The name of the workload's topic."""
BILLING = "billing"
"""The queue group of the topic, in seeds with billing."""


@frozen
class ProducerLifetime:
    """The lifetime of one transactional process. Times are microseconds since the fault injection phase began."""

    id: str
    at: int
    length: int
    end: str
    """How the lifetime ends: "leave", "kill", or "stay" to remain until the run is over."""
    nap: tuple[int, int] = (0, 0)
    """The start and duration of a pause of the process. (0, 0) means that it is never paused."""
    keeps_epoch: bool = False
    """Whether it adds partitions explicitly and keeps one epoch, as in Kafka's older transaction protocol."""
    fights: bool = False
    """Whether it takes the id over again after being fenced."""

    def __str__(self) -> str:
        nap = f", paused at {self.nap[0] / 1e6:.3f} s for {self.nap[1] / 1e6:.3f} s" if self.nap[1] else ""
        how = " keeping its epoch" * self.keeps_epoch + " fighting" * self.fights
        return (
            f"{self.at / 1e6:.3f} s: a producer with id {self.id} starts{how}, to {self.end} after "
            f"{self.length / 1e6:.3f} s{nap}"
        )


@frozen
class TransactionPlan:
    """The behaviour of the transactional processes. Times are in milliseconds."""

    coordinators: int
    """The number of partitions of the internal transactions topic."""
    limit_ms: int
    """The transaction timeout, after which an open transaction is aborted."""
    writes: int
    """The maximum number of writes in a transaction."""
    commits: float
    """The share of transactions that are meant to be committed."""
    repeats: float
    """The share of answered calls that are sent a second time."""
    pause_ms: float
    timeout_ms: int
    """The timeout of one call."""
    lives: tuple[ProducerLifetime, ...]
    is_primed: bool = True
    """Whether the internal topic exists when the faults begin."""
    lease_ms: int = 0
    """The lease time of the queue that transactions acknowledge (see ``transactional_workers``). With 0, they only
    write."""

    def tune(self, node_core: NodeCore) -> None:
        """Apply the transaction workload's settings to a node that is about to start."""
        node_core.controller.internal_partitions = self.coordinators


def draw_transactions(rng: Random, plan: Plan) -> TransactionPlan | None:
    """Generate the transaction workload for this random seed, if it has one. `plan` then gets fewer other clients and
    more time.
    """
    if rng.random() >= SHARE:
        return None
    _reduce_to_one_topic(rng, plan)
    election = plan.election_ms
    return TransactionPlan(
        coordinators=rng.choice((1, 1, 2)),
        limit_ms=rng.choice((1_000, 1_000, 3_000)),
        writes=rng.choice((2, 4)),
        commits=rng.choice((0.5, 0.8)),
        repeats=rng.choice((0.0, 0.1, 0.3)),
        pause_ms=rng.choice((1.0, 20.0)),
        timeout_ms=int(election * rng.choice((0.5, 1, 3))),
        lives=draw_producer_lifetimes(rng, plan.safety),
        is_primed=rng.random() < 0.8,
        lease_ms=rng.choice((0, 0, 0, 200, 1_000)),
    )


def _reduce_to_one_topic(rng: Random, plan: Plan) -> None:
    """Reduce the plan to one topic, which holds both transactional and other records."""
    partitions = rng.choice((2, 2, 3))
    plan.topics = {ORDERS: partitions}
    plan.producers = [replace(plan.producers[0], topic=ORDERS, partitions=partitions, pause_ms=300.0, burst=2)]
    plan.thin = [replace(thin, topic=ORDERS, partitions=partitions, pause_ms=100.0) for thin in plan.thin[:1]]
    plan.named = []
    plan.published = []
    plan.churn = False
    if plan.retention.removes_records:
        plan.retention = replace(plan.retention, size_bytes=max(500, plan.retention.size_bytes))
    else:
        plan.retention = RetentionPlan()
    before = plan.safety
    plan.safety = max(plan.safety, rng.randrange(1_500_000, 4_000_000))
    if rng.random() < CALM:
        plan.safety, plan.steps = rng.randrange(600_000, 1_200_000), plan.steps[::4]
        plan.conditions = NetworkConditions(latency=(100, 1_500))
        plan.sync = (300, 3_000)
    plan.steps = [replace(step, at=step.at * plan.safety // before) for step in plan.steps]


def draw_producer_lifetimes(rng: Random, safety: int) -> tuple[ProducerLifetime, ...]:
    """Generate successive process lifetimes for each transactional id. A process may start before the previous one
    ends.
    """
    lives: list[ProducerLifetime] = []
    for number in range(rng.choice((1, 2, 2))):
        at = rng.randrange(safety // 5)
        keeps_epoch = rng.random() < 0.4
        while at < safety:
            length = rng.randrange(safety // 5, safety)
            nap = (at + rng.randrange(length), rng.randrange(safety // 10, safety)) if rng.random() < 0.3 else (0, 0)
            end = rng.choices(("leave", "kill", "stay"), weights=(2, 5, 2))[0]
            lives.append(ProducerLifetime(f"id-{number}", at, length, end, nap, keeps_epoch, rng.random() < 0.3))
            at += length + (rng.randrange(200_000) if rng.random() < 0.5 else -rng.randrange(length))
    return tuple(sorted(lives, key=lambda life: life.at))
