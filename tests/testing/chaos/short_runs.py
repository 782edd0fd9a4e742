"""Runs short experiments on real nodes. If the machine stalls during one, its verdict is INVALID and it runs again."""

from __future__ import annotations

import sys
from pathlib import Path

from rich.console import Console

from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing.chaos import engine
from raftmq.testing.chaos.engine import Settings
from raftmq.testing.chaos.experiment import Experiment, parse
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.verdict import RunOutcome, Verdict
from raftmq.testing.history.history import History

ATTEMPTS = 3
SHORT = """
name: short
shows: the means work
duration: {duration}
settle: 8
bounds: {{leader_s: 60, acknowledged_s: 60, latency_s: 60}}
minimum: {{acknowledged: {acknowledged}, rate: 0}}
cluster: {{tls: {tls}}}
faults: {faults}
"""


def short(faults: str, duration: int = 10, *, acknowledged: int = 300, tls: bool = False) -> Experiment:
    """Build a short experiment. Its bounds catch a cluster that never recovers, and tolerate a slow machine.

    It requires a number of records but no rate, because a restart can take most of so short a run.
    """
    text = SHORT.format(faults=faults, duration=duration, acknowledged=acknowledged, tls=str(tls).lower())
    return parse(text, source="short.yml")


async def run(plan: Experiment, folder: Path, previous_release: Path | None = None) -> tuple[Path, Verdict, History]:
    """Return the folder, verdict and events of the first valid attempt, or of the last one."""
    for attempt in range(1, ATTEMPTS + 1):
        place = folder / f"run{attempt}"
        settings = Settings(place, 1, sys.executable, LocalCluster, previous_release=previous_release)
        verdict, events = await engine.run(plan, settings, ProgressView(Console(stderr=True), plan.name))
        if verdict.level is not RunOutcome.INVALID:
            break
    return place, verdict, events
