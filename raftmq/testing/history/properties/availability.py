"""Checks how long partitions are unavailable for writes."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from itertools import accumulate, pairwise
from typing import NamedTuple

from raftmq.testing.history.history import History, Outcome
from raftmq.testing.history.properties.check_result import Findings, format_seconds
from raftmq.testing.history.properties.recovery_limits import STALLS_COUNT, Bounds, judge_time

SHORTEST_US = 100_000
"""Shorter interruptions count as latency."""


class Outage(NamedTuple):
    """A period in which sends to a partition were pending and none was acknowledged. Times are in microseconds."""

    begin: int
    end: int

    @property
    def seconds(self) -> float:
        return (self.end - self.begin) / 1e6


def availability(history: History, bounds: Bounds) -> Findings:
    """During faults, no partition with pending records goes without an acknowledgement for longer than the experiment
    allows.

    If the experiment also sets a minimum, because no node may acknowledge during its faults, each partition is
    unavailable for at least that long.
    """
    findings = Findings()
    most = bounds.unavailable_s_max
    least = bounds.unavailable_s_min
    if most is not None and all(end - begin <= most * 1e6 for begin, end in history.fault_spans):
        most = None  # no outage can be that long
    for partition, outage in longest_in_faults(history).items():
        name = history.name(partition)
        when = f"from {format_seconds(outage.begin)} to {format_seconds(outage.end)}"
        findings.examined += (most is not None) + (least is not None)
        if most is not None and outage.seconds > most:
            violation = (
                f"{name}: no acknowledgement {when} ({outage.seconds:.1f} s) during a fault; the limit is {most:g} s"
            )
            judge_time(history, findings, violation, outage.begin, outage.end, most)
        if least is not None and outage.seconds < least:
            violation = (
                f"{name}: the longest outage during the faults lasted {outage.seconds:.1f} s, but the experiment "
                f"expects at least {least:g} s"
            )
            # If the machine stalled, a fault may have begun late, and was shorter then.
            stalled = history.cpu_stall_seconds(history.fault_spans[0][0], history.fault_spans[-1][1])
            (findings.add if outage.seconds + STALLS_COUNT * stalled < least else findings.unclear.append)(violation)
    return findings


def longest_in_faults(history: History) -> dict[int, Outage]:
    """Return the longest outage during faults, for each partition that had records to acknowledge."""
    spans = history.fault_spans
    longest = {}
    if not spans:
        return {}
    for partition, all_outages in outages(history).items():
        within = (
            Outage(max(outage.begin, begin), min(outage.end, end))
            for outage in all_outages
            for begin, end in spans
            if outage.begin < end and begin < outage.end
        )
        longest[partition] = max(within, key=lambda outage: outage.seconds, default=Outage(spans[0][0], spans[0][0]))
    return longest


def outages(history: History, shortest_us: int = SHORTEST_US) -> dict[int, list[Outage]]:
    """Return the outages of each partition, in chronological order."""
    sends = history.sends
    rows: dict[int, tuple[array[int], array[int], array[int]]] = {}
    for partition, invoked, returned, outcome in zip(
        sends.partition, sends.invoked, sends.returned, sends.outcome, strict=True
    ):
        asked, answered, acknowledged = rows.setdefault(partition, (array("q"), array("q"), array("q")))
        asked.append(invoked)
        answered.append(min(returned, history.end))
        if outcome == Outcome.OK:
            acknowledged.append(returned)
    return {
        partition: [outage for outage in _outages(*rows[partition]) if outage.end - outage.begin >= shortest_us]
        for partition in sorted(rows)
    }


def _outages(asked: array[int], answered: array[int], acknowledged: array[int]) -> Iterator[Outage]:
    """Yield the outages of a partition.

    `asked` has the ordered times at which sends were invoked, and `answered` those at which they returned, successful
    or not.
    """
    waits_until = array("q", accumulate(answered, max))
    row = 0
    for before, time in pairwise([asked[0], *sorted(acknowledged), waits_until[-1]]):
        while row < len(asked) and asked[row] <= before:
            row += 1
        # An outage begins when a record begins to wait, not with the last acknowledgement before.
        if waits_until[row - 1] > before:
            yield Outage(before, time)
        elif row < len(asked) and asked[row] < time:
            yield Outage(asked[row], time)
