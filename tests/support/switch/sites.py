"""Simulated clusters that share one virtual time and one client process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

from raftmq.testing.sim.pairs.restore import restored_cluster
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.workloads.compaction_workload import CompactionPlan
from raftmq.testing.sim.world.cluster import SimCluster
from tests.support.protocols.simulated import FrontEndCluster

SIZES = (1, 1, 3)
EAGER_COMPACTION = CompactionPlan(keys=0, deleted=0, delete_retention_ms=0, pause_ms=0, look_ms=2_000)
"""Makes nodes compact and trim their logs within seconds."""


class Site(FrontEndCluster):
    """A cluster that serves all four protocols."""

    def __init__(self, sim: SimCluster, process) -> None:
        self.sim = sim
        self.process = process
        sim.checker.mute()  # the invariants must be told about each deletion of records

    def start(self) -> None:
        sim = self.sim
        size = len(self.sim.nodes)
        sim.start()
        sim.expect(
            60_000_000,
            lambda: [len(core.controller.image.nodes) for core in sim.node_cores] == [size] * size,
            "the cluster did not form",
        )


def _plan(seed: int, size: int) -> Plan:
    return Plan(seed, size, size, heartbeat_ms=200, election_ms=2_000, front_ends=True, compaction=EAGER_COMPACTION)


@contextmanager
def two_sites(seed: int) -> Iterator[tuple[Site, Site]]:
    rng = Random(f"sites {seed}")
    with (
        closing(SimCluster(_plan(2 * seed, rng.choice(SIZES)))) as one,
        closing(SimCluster(_plan(2 * seed + 1, rng.choice(SIZES)), agenda=one.agenda)) as other,
    ):
        process = one.client_process("applications")
        sites = Site(one, process), Site(other, process)
        for site in sites:
            site.start()
        yield sites


@contextmanager
def restored_site(original: Site, backup: Path, size: int) -> Iterator[Site]:
    with closing(restored_cluster(original.sim, backup, size)) as sim:
        site = Site(sim, sim.client_process("applications"))
        site.start()
        yield site
