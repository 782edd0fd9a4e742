"""The limits that an experiment sets on recovery time, unavailability and elections."""

from __future__ import annotations

from raftmq.common.frozen_dataclass import frozen
from raftmq.testing.history.history import History
from raftmq.testing.history.properties.check_result import Findings
from raftmq.testing.history.waits import Period

STALLS_COUNT = 4
"""The factor by which a stall of the machine extends a time bound.

An election takes several steps on several nodes, and each step may wait for a CPU.
"""


@frozen
class WaitLimit:
    """The longest allowed wait, and the periods of the run in which it applies."""

    seconds: float
    periods: tuple[Period, ...]

    @property
    def can_be_exceeded(self) -> bool:
        return any(end - begin > self.seconds * 1e6 for begin, end in self.periods)


@frozen
class Bounds:
    """An experiment's limits on recovery time, unavailability and elections (see ``experiment.BoundsPlan``).

    None means no limit.
    """

    leader_s: float = 5.0
    acknowledged_s: float = 10.0
    latency_s: float = 8.0
    unavailable_s_max: float | None = None
    unavailable_s_min: float | None = None
    elections_max: int | None = None
    retention_bytes: int = 0
    """The retention limit per partition of the workload topic. 0 means that no records are removed."""
    resume_s: float = 30.0
    client_wait: WaitLimit | None = None
    application_wait: WaitLimit | None = None


def judge_time(history: History, findings: Findings, violation: str, begin: int, end: int, bound: float) -> None:
    """Report, with the message `violation`, that the time from `begin` to `end` exceeded the limit of `bound` seconds.

    This is a violation, unless the machine stalled for long enough to be the cause. It is then recorded as unclear.
    """
    stalled = history.cpu_stall_seconds(begin, end)
    if (end - begin) / 1e6 > bound + STALLS_COUNT * stalled:
        findings.add(violation)
    else:
        findings.unclear.append(
            f"{violation}, but this machine stalled for {stalled:.1f} s in that time, so the result is inconclusive"
        )
