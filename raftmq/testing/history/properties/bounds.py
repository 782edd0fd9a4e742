"""The bounds that an experiment sets for some properties."""

from __future__ import annotations

from raftmq.common.frozen import frozen
from raftmq.testing.history.history import History
from raftmq.testing.history.properties.findings import Findings

STALLS_COUNT = 4
"""The factor by which a stall of the machine extends a time bound.

An election takes several steps on several nodes, and each step may wait for a CPU.
"""


@frozen
class Bounds:
    """The bounds of an experiment, which ``experiment.BoundsPlan`` explains. A bound that is None is not set."""

    leader_s: float = 5.0
    acknowledged_s: float = 10.0
    latency_s: float = 8.0
    unavailable_s_max: float | None = None
    unavailable_s_min: float | None = None
    elections_max: int | None = None
    retention_bytes: int = 0
    """The retention of each partition of the load's topic. 0: no records are removed."""


def judge_time(history: History, found: Findings, said: str, begin: int, end: int, bound: float) -> None:
    """Report that something lasted from `begin` to `end`, which is longer than `bound` seconds. `said` is the message.

    This is a violation, unless the machine stalled for long enough to be the cause. It is then recorded as unclear.
    """
    stalled = history.stalled_s(begin, end)
    if (end - begin) / 1e6 > bound + STALLS_COUNT * stalled:
        found.add(said)
    else:
        found.unclear.append(f"{said}, but this machine stalled for {stalled:.1f} s meanwhile: it was too slow to tell")
