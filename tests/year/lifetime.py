"""Runs one seed: a new cluster, a year of visits, and the comparison of the two.

form -> expire -> census -> (visits, a fault, skip some weeks) for a year -> expire -> census
"""

from __future__ import annotations

import asyncio
import gc
from dataclasses import dataclass, field
from random import Random

import pytest

from raftmq.errors import RaftmqError
from raftmq.node.replica import apply_batch
from raftmq.node.storage.segments.sizes import SegmentSizes
from raftmq.node.wiring import NodeCore
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.segment_mover import SegmentPlan
from tests.support.protocols.simulated import NODES, SETTINGS, FrontEndCluster, front_end_cluster
from tests.year.bounds import CACHES, TAIL_CACHE_BYTES, leaks, lower_caps
from tests.year.census import Census, take_census
from tests.year.churn import DAY_MS, MARK, Churn
from tests.year.counters import start_near_limits

ROUNDS = 24
YEAR_DAYS = 365
EXPIRY_DAYS = (1, 8, 8, 8)
"""The skips after which every timer has expired. Some timers start only when another one ends."""
SESSIONS_S = 50
"""The time in which the sessions of vanished members expire. It cannot be skipped, because a node sees a skip as a
pause, and extends its clients' timeouts by it."""
SECOND = 1_000_000
SEGMENTS = SegmentPlan(
    SegmentSizes(
        page_bytes=16, block_bytes=400, move_bytes_min=1, move_bytes_max=5_000, segment_bytes_min=500,
        segment_bytes_max=8_000,
    ),
    interval=2 * SECOND, enabled_after=0, summary_every=16,
)  # fmt: skip


class SmallLogs(Plan):
    """Lowers the sizes at which logs are truncated, so that a few hundred visits reach them."""

    def tune(self, node_core: NodeCore) -> None:
        super().tune(node_core)
        node_core.controller.internal_partitions = 1
        node_core.maintenance.tune(trim_interval=1_000, reclaim_bytes=500)
        node_core.scrubber.rest_s = 3_600


@dataclass
class Outcome:
    visits: int = 0
    restarts: int = 0
    leader_changes: int = 0
    leaks: list[str] = field(default_factory=list)


def run_seed(seed: int, rounds: int = ROUNDS) -> Outcome:
    """Simulate a year with this many rounds of visits. Odd seeds start their counters near the limits."""
    plan = SmallLogs(
        seed,
        len(NODES),
        len(NODES),
        **SETTINGS,
        metadata_log_bytes=500,
        tail_bytes=TAIL_CACHE_BYTES,
        segments=SEGMENTS,
        through_codec=seed % 2 == 1,
    )
    with pytest.MonkeyPatch.context() as patch:
        lower_caps(patch)
        if seed % 2:
            start_near_limits(patch, seed)
        with front_end_cluster(plan=plan) as cluster:
            return _Lifetime(cluster, seed).run(rounds)


class _Lifetime:
    def __init__(self, cluster: FrontEndCluster, seed: int) -> None:
        self._cluster = cluster
        self._sim = cluster.sim
        self._rng = Random(f"year {seed}")
        self._outcome = Outcome()
        steady, *self._restarted = self._rng.sample(NODES, len(NODES))
        self._churn = Churn(cluster, seed, steady)  # a restart would hide a leak in memory, so one node runs all year

    def run(self, rounds: int) -> Outcome:
        self._cluster.run(self._churn.create_permanent_resources())
        new = self._census_at_rest()
        for number in range(rounds):
            self._cluster.run(self._all_visits(), limit_s=600)
            if number < rounds // 2 and number % 3 == 0:
                self._restart()
            else:
                self._move_leaders()
            self._skip(self._rng.uniform(1, 1.2) * YEAR_DAYS / rounds, then_s=1)
        self._sim.run(SESSIONS_S * SECOND)
        self._outcome.leaks = leaks(new, self._census_at_rest())
        self._cluster.run(self._churn.close())
        return self._outcome

    async def _all_visits(self) -> None:
        await asyncio.gather(*map(self._churn.visit, self._churn.visits))
        self._outcome.visits += len(self._churn.visits)

    def _skip(self, days: float, then_s: int) -> None:
        self._sim.skip_time(int(days * DAY_MS) * 1_000)
        self._sim.run(then_s * SECOND)

    def _census_at_rest(self) -> list[Census]:
        for days in EXPIRY_DAYS:
            self._skip(days, then_s=4)
            self._cluster.run(self._churn.use_permanent_resources())
        self._sim.run(13 * SECOND + apply_batch.WAIT_MS * 1_000)  # the last trim is applied, and then flushed
        self._sim.expect(
            5 * SECOND,
            lambda: not any(node.core.replicas._recently_written_groups for node in self._sim.nodes.values()),
            "the replicas do not come to rest",
        )
        gc.collect()  # for the tables that hold weak references
        return [take_census(node, MARK, CACHES) for node in self._sim.nodes.values()]

    # -- faults, while the leases, sessions and transactions that the visits left behind are still pending ------------

    def _restart(self) -> None:
        node = self._sim.nodes[self._rng.choice(self._restarted)]
        node.kill()
        node.store.crash()
        self._sim.run(self._rng.randint(1, 5) * SECOND)
        self._sim.restart_if_stopped(node)
        self._sim.run(6 * SECOND)
        self._outcome.restarts += 1

    def _move_leaders(self) -> None:
        node = self._sim.nodes[self._rng.choice(NODES)]

        async def transfer() -> None:
            replicas = node.core.replicas
            for group in list(replicas.led_groups()):
                try:
                    replicas.transfer(group, None)
                except RaftmqError:
                    continue  # no follower is in sync yet
                self._outcome.leader_changes += 1

        self._sim.finish(node.process, transfer())
        self._sim.run(SECOND)
