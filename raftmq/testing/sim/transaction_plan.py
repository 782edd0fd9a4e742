"""What a seed decides about transactions: some seeds have processes that write into one topic under a few transactional
ids, and that take the place of most other clients. Data, drawn ahead of the run."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

from raftmq.common.frozen import frozen
from raftmq.node.assembly import NodeCore
from raftmq.testing.sim.retaining import RetentionPlan
from raftmq.testing.sim.world.network import NetworkConditions

if TYPE_CHECKING:
    from raftmq.testing.sim.plan import Plan

SHARE = 0.25
"""Of the seeds that have neither a consumer group nor a queue group."""
CALM = 0.5
"""Of these: short ones with few faults, where transactions follow each other. In the others few of them get through."""
ORDERS = "orders"
"""The topic."""
BILLING = "billing"
"""Its queue group, where users bill."""


@frozen
class UserLife:
    """One process that works under a transactional id for a while. Times in microseconds, from the beginning of the
    safety phase."""

    id: str
    at: int
    length: int
    end: str
    """"leave", "kill" or "stay": until the run is over."""
    nap: tuple[int, int] = (0, 0)
    """From when on, and for how long, the process is stopped; (0, 0): never."""
    keeps_epoch: bool = False
    """It enlists partitions by itself, and its transactions have one epoch, as Kafka's clients do by their older
    protocol."""
    fights: bool = False
    """Fenced, it takes the id over again."""

    def __str__(self) -> str:
        nap = f", stopped at {self.nap[0] / 1e6:.3f} s for {self.nap[1] / 1e6:.3f} s" if self.nap[1] else ""
        how = " keeping its epoch" * self.keeps_epoch + " fighting" * self.fights
        return (
            f"{self.at / 1e6:.3f} s: a user of {self.id} comes{how}, to {self.end} after {self.length / 1e6:.3f} s{nap}"
        )


@frozen
class TransactionPlan:
    """How those processes behave. Times in milliseconds."""

    coordinators: int
    """Partitions of the internal topic of transactions."""
    limit_ms: int
    """A transaction that is open for so long is aborted."""
    writes: int
    """Of a transaction, at most."""
    commits: float
    """The share of transactions that are meant to be committed."""
    repeats: float
    """Of all calls that were answered: how many are made once more."""
    pause_ms: float
    timeout_ms: int
    """Of one call."""
    lives: tuple[UserLife, ...]
    is_primed: bool = True
    """The internal topic exists when the faults begin."""
    lease_ms: int = 0
    """Of the queue whose messages they acknowledge: see ``billing``. 0: they only write."""

    def tune(self, node_core: NodeCore) -> None:
        """Have a node that is about to start behave so."""
        node_core.controller.internal_partitions = self.coordinators


def draw_transactions(rng: Random, plan: Plan) -> TransactionPlan | None:
    """The users of this seed, if it has some; `plan` then has less of everything else, and more time."""
    if rng.random() >= SHARE:
        return None
    _make_room(rng, plan)
    election = plan.election_ms
    return TransactionPlan(
        coordinators=rng.choice((1, 1, 2)),
        limit_ms=rng.choice((1_000, 1_000, 3_000)),
        writes=rng.choice((2, 4)),
        commits=rng.choice((0.5, 0.8)),
        repeats=rng.choice((0.0, 0.1, 0.3)),
        pause_ms=rng.choice((1.0, 20.0)),
        timeout_ms=int(election * rng.choice((0.5, 1, 3))),
        lives=draw_lives(rng, plan.safety),
        is_primed=rng.random() < 0.8,
        lease_ms=rng.choice((0, 0, 0, 200, 1_000)),
    )


def _make_room(rng: Random, plan: Plan) -> None:
    """One topic, with records of transactions, and others beside them."""
    partitions = rng.choice((2, 2, 3))
    plan.topics = {ORDERS: partitions}
    plan.producers = [replace(plan.producers[0], topic=ORDERS, partitions=partitions, pause_ms=300.0, burst=2)]
    plan.thin = [replace(thin, topic=ORDERS, partitions=partitions, pause_ms=100.0) for thin in plan.thin[:1]]
    plan.named, plan.published, plan.churn = [], [], False
    if plan.retention.forgets:
        plan.retention = replace(plan.retention, size_bytes=max(500, plan.retention.size_bytes))
    else:
        plan.retention = RetentionPlan()
    before, plan.safety = plan.safety, max(plan.safety, rng.randrange(1_500_000, 4_000_000))
    if rng.random() < CALM:
        plan.safety, plan.steps = rng.randrange(600_000, 1_200_000), plan.steps[::4]
        plan.conditions, plan.sync = NetworkConditions(latency=(100, 1_500)), (300, 3_000)
    plan.steps = [replace(step, at=step.at * plan.safety // before) for step in plan.steps]


def draw_lives(rng: Random, safety: int) -> tuple[UserLife, ...]:
    """Of each id some, one after the other; the next one may be there before the last one has gone."""
    lives: list[UserLife] = []
    for number in range(rng.choice((1, 2, 2))):
        at, keeps_epoch = rng.randrange(safety // 5), rng.random() < 0.4
        while at < safety:
            length = rng.randrange(safety // 5, safety)
            nap = (at + rng.randrange(length), rng.randrange(safety // 10, safety)) if rng.random() < 0.3 else (0, 0)
            end = rng.choices(("leave", "kill", "stay"), weights=(2, 5, 2))[0]
            lives.append(UserLife(f"id-{number}", at, length, end, nap, keeps_epoch, rng.random() < 0.3))
            at += length + (rng.randrange(200_000) if rng.random() < 0.5 else -rng.randrange(length))
    return tuple(sorted(lives, key=lambda life: life.at))
