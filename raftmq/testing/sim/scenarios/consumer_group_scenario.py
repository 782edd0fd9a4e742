"""Generates the random parameters of a simulation's consumer group workload from the random seed.

One seed in five has a consumer group, whose members replace most other clients.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

from raftmq.client.consuming.commits import CommitMode
from raftmq.client.consuming.group_options import AssignorName
from raftmq.common.frozen_dataclass import frozen
from raftmq.node.wiring import NodeCore
from raftmq.testing.sim.scenarios.retention_scenario import RetentionPlan

if TYPE_CHECKING:
    from raftmq.testing.sim.scenarios.scenario_generator import Plan, ScheduledFault

SHARE = 0.2
"""The share of all seeds that have a consumer group."""
WRONG_CLOCKS = ("clock_rate", "clock_jump", "deposed")
"""Faults that can make a node misjudge elapsed time. Some isolation faults do so too."""


@frozen
class MemberLifetime:
    """The lifetime of one consumer group member's process. Times are microseconds since the fault injection phase
    began."""

    at: int
    length: int
    end: str
    """How the lifetime ends: "leave", "kill", or "stay" to remain until the run is over."""
    instance: str = ""
    nap: tuple[int, int] = (0, 0)
    """The start and duration of a pause of the process. (0, 0) means that it is never paused."""
    oversleeps: int = 0
    """How long the member stops its heartbeats between processing a record and committing it. 0 means never."""
    by_batches: bool = False

    def __str__(self) -> str:
        nap = f", paused at {self.nap[0] / 1e6:.3f} s for {self.nap[1] / 1e6:.3f} s" if self.nap[1] else ""
        late = f", commits {self.oversleeps / 1e6:.3f} s after its last heartbeat" if self.oversleeps else ""
        return f"{self.at / 1e6:.3f} s: a member joins, to {self.end} after {self.length / 1e6:.3f} s{nap}{late}"


@frozen
class GroupPlan:
    """The behaviour of one consumer group. Times are in milliseconds unless the name says otherwise."""

    name: str
    commit: CommitMode
    commit_interval_ms: int
    assignor: AssignorName
    session_ms: int
    rebalance_ms: int
    process_ms: float
    """The average processing time of a record."""
    max_bytes: int
    partitions: int
    """The number of partitions of the internal groups topic."""
    grace_ms: int
    reclaim_bytes: int
    trim_ms: int
    is_timely: bool
    """Whether all monotonic clocks are accurate in this run."""
    is_primed: bool
    """Whether the internal topic exists when the faults begin."""
    lives: tuple[MemberLifetime, ...]

    def tune(self, node_core: NodeCore) -> None:
        """Apply the consumer group workload's settings to a node that is about to start."""
        node_core.coordinator.grace_ms = self.grace_ms
        node_core.controller.internal_partitions = self.partitions
        upkeep = node_core.maintenance
        upkeep.tune(
            trim_interval=self.trim_ms, reclaim_bytes=self.reclaim_bytes, waited_for=self.trim_ms, held_bytes_max=0
        )


def rack_of(plan: Plan, number: int) -> str:
    """Return the rack of a node or member. There are two racks if members are to read from a nearby replica."""
    return f"rack-{number % 2}" if plan.group is not None and plan.group.assignor == "rack_aware" else ""


def draw_group_plan(rng: Random, plan: Plan) -> GroupPlan | None:
    """Generate the consumer group workload for this random seed, if it has one. `plan` then gets fewer other clients
    and more time.
    """
    if rng.random() >= SHARE:
        return None
    _reduce_other_clients(rng, plan)
    election = plan.election_ms
    is_timely = rng.random() < 0.6
    if is_timely:
        plan.clock_rates = (1000,) * plan.nodes
        plan.steps = [step for step in plan.steps if not _is_clock_fault(step)]
    session_ms = rng.choice((1_000, 1_000, 1_500))
    return GroupPlan(
        name=rng.choice(("readers", "others")),
        commit=rng.choices(("after", "manual", "before"), weights=(4, 4, 2))[0],
        commit_interval_ms=rng.choice((20, 100, 400)),
        assignor=rng.choice(("sticky", "rack_aware", "uniform")),
        session_ms=session_ms,
        rebalance_ms=rng.choice((1_000, 2_000)),
        process_ms=rng.choice((0.0, 2.0, 20.0)),
        max_bytes=rng.choice((200, 100_000)),
        partitions=rng.choice((1, 1, 2)),
        grace_ms=5 * election,
        reclaim_bytes=rng.choice((400, 1_500, 1 << 20)),
        trim_ms=int(election * rng.choice((0.2, 0.5))),
        is_timely=is_timely,
        is_primed=rng.random() < 0.8,
        lives=tuple(sorted(_draw_member_lifetimes(rng, plan.safety, session_ms), key=lambda life: life.at)),
    )


def _is_clock_fault(step: ScheduledFault) -> bool:
    return step.kind in WRONG_CLOCKS or (step.kind == "isolate" and step.picks[0] & 3 == 3)


def _reduce_other_clients(rng: Random, plan: Plan) -> None:
    plan.thin = []
    plan.named = []
    plan.published = []
    plan.churn, plan.consumers, plan.retention = False, 0, RetentionPlan()
    plan.heartbeat_ms = rng.choice((50, 100, 100))
    plan.election_ms = 10 * plan.heartbeat_ms
    plan.topics = {"t0": rng.choice((2, 3, 4))}
    plan.producers = [
        replace(
            plan.producers[0],
            topic="t0",
            partitions=plan.topics["t0"],
            pause_ms=rng.choice((100.0, 300.0)),
            burst=rng.choice((1, 2)),
        )
    ]
    before = plan.safety
    plan.safety = max(plan.safety, rng.randrange(1_500_000, 3_000_000))
    plan.steps = [replace(step, at=step.at * plan.safety // before) for step in plan.steps]


def _draw_member_lifetimes(rng: Random, safety: int, session_ms: int) -> list[MemberLifetime]:
    """Generate random start times, lifetimes and faults for consumer group members. Some share a static instance id,
    and may therefore fence each other."""
    lives: list[MemberLifetime] = []
    for number in range(rng.choice((2, 2, 3))):
        at = rng.randrange(safety // 4)
        instance = f"instance-{number}" if rng.random() < 0.3 else ""
        while at < safety:
            length = rng.randrange(safety // 4, safety)
            nap = (0, 0)
            oversleeps = 0
            match rng.randrange(5):
                case 0:
                    nap = at + rng.randrange(length), int(session_ms * rng.choice((500, 1_500, 2_000)))
                case 1:
                    oversleeps = int(session_ms * rng.choice((600, 1_500, 2_000)))
            end = rng.choices(("leave", "kill", "stay"), weights=(4, 3, 2))[0]
            lives.append(MemberLifetime(at, length, end, instance, nap, oversleeps, rng.random() < 0.3))
            # The next member may start before this one has left.
            at += length + (rng.randrange(600_000) if rng.random() < 0.6 else -rng.randrange(length))
            if end == "stay":
                break
    return lives
