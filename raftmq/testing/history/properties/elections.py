"""Checks how many elections the faults cause."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from operator import itemgetter
from typing import NamedTuple

from raftmq.node.controller.disk_rollback_detection import TERMS_SPARE
from raftmq.testing.history.history import NEVER, History
from raftmq.testing.history.properties.check_result import Findings, format_seconds
from raftmq.testing.history.properties.recovery_limits import STALLS_COUNT, Bounds

GRACE_PERIOD_US = 1_000_000
"""A stall of the machine up to this long before the last report of a leader may be the cause of the next election."""


class Election(NamedTuple):
    """One or more leader elections that took place between two observations of a partition.

    ``terms`` is the number of new terms, and ``since`` is when the previous term was last reported. Times are in
    microseconds.
    """

    since: int
    time: int
    terms: int


def elections(history: History, bounds: Bounds) -> Findings:
    """During faults, neither a partition nor the controller has more elections than the experiment allows.

    Every term that a leader logs or reports counts as one election, and so does every earlier term without a winner.
    """
    findings = Findings()
    most = bounds.elections_max
    if most is None:
        return findings
    for partition, elections in elections_during_faults(history).items():
        findings.examined += 1
        count = sum(election.terms for election in elections)
        if count <= most:
            continue
        name = partition if partition != "/0" else "the controller"
        times = ", ".join(format_seconds(election.time) for election in elections[:5])
        violation = f"{name}: {count} elections during the faults, at {times}; the limit is {most}"
        if sum(election.terms for election in elections if not _is_explained_by_stall(history, election)) > most:
            findings.add(violation)
        else:
            findings.unclear.append(
                f"{violation}, but this machine stalled before the elections, so the result is inconclusive"
            )
    return findings


def _is_explained_by_stall(history: History, election: Election) -> bool:
    """Whether the machine stalled long enough before the election to have delayed the leader's heartbeats."""
    begin = election.since - GRACE_PERIOD_US
    end = election.time + GRACE_PERIOD_US
    return STALLS_COUNT * history.cpu_stall_seconds(begin, election.time) > (end - begin) / 1e6


def elections_during_faults(history: History) -> dict[str, list[Election]]:
    """Return the elections between the start of the first fault and the end of the last fault, for each partition that
    had a leader before.
    """
    return since_first_fault(history, history.fault_spans[-1][1]) if history.fault_spans else {}


def since_first_fault(history: History, end: int = NEVER) -> dict[str, list[Election]]:
    """Return the elections from the start of the first fault until `end`, as `elections_during_faults` does."""
    if not history.fault_spans:
        return {}
    begin = history.fault_spans[0][0]
    terms: dict[tuple[str, int], tuple[int, int]] = {}
    """For each partition and group: the newest term, and when a node last reported it."""
    by_partition: dict[str, list[Election]] = {}
    for time, partition, group, term in _reported_terms(history):
        if time > end:
            break
        known_term, reported = terms.get((partition, group), (0, 0))
        if time < begin:
            by_partition.setdefault(partition, [])
        elif known_term and term > known_term:
            terms_used = (
                term - known_term if term - known_term < TERMS_SPARE else 1
            )  # A disk that lost its history skips terms.
            by_partition.setdefault(partition, []).append(Election(reported, time, terms_used))
        if term >= known_term:
            terms[partition, group] = term, time
    return dict(sorted(by_partition.items()))


def _reported_terms(history: History) -> Iterator[tuple[int, str, int, int]]:
    """Yield the time, partition, group and term of each leadership that a node has logged or reported, in time order.

    A busy node may not answer for the whole length of a term, but it always logs it.
    """
    answered = [
        (time, partition, group, term)
        for time, _, leads in history.observations
        for partition, (term, _, group) in leads.items()
    ]
    names = {group: partition for _, partition, group, _ in answered}
    logged = [(time, names.get(group, f"group {group}"), group, term) for time, group, term in history.terms]
    return heapq.merge(answered, logged, key=itemgetter(0))
