"""Fixed baseline measurements for tests of the benchmark command."""

from __future__ import annotations

from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.testing.statistics import Percentiles

NOTHING = Percentiles(0.001, 0.001, 0.001, 0.001)
FLOORS = Baselines(NOTHING, 1000, 1000, 1000, NOTHING, NOTHING)
