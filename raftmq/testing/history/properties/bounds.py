"""The bounds that an experiment sets for some properties."""

from __future__ import annotations

from raftmq.common.frozen import frozen
from raftmq.testing.history.history import History
from raftmq.testing.history.properties.findings import Findings

STALLS_COUNT = 4
"""How many times a stall of the machine counts: an election takes several steps on several nodes, and each step may
wait for a processor."""


@frozen
class Bounds:
    """The bounds of an experiment, which ``experiment.BoundsPlan`` explains. None: the experiment sets no bound."""

    leader_s: float = 5.0
    acknowledged_s: float = 10.0
    latency_s: float = 8.0
    unavailable_s_max: float | None = None
    unavailable_s_min: float | None = None
    elections_max: int | None = None
    retention_bytes: int = 0
    """The retention of each partition of the load's topic. 0: no records are removed."""


def judge_time(history: History, found: Findings, said: str, begin: int, end: int, bound: float) -> None:
    """Add a finding, described by `said`, that lasted from `begin` to `end`, which is longer than the `bound` in
    seconds. It is a violation, unless the machine stalled long enough meanwhile to be the cause: then it is unclear.
    """
    stalled = history.stalled_s(begin, end)
    if (end - begin) / 1e6 > bound + STALLS_COUNT * stalled:
        found.add(said)
    else:
        found.unclear.append(f"{said}, but this machine stalled for {stalled:.1f} s meanwhile: it was too slow to tell")
