"""Checks that every client, and the user's application, makes progress while a fault lasts."""

from __future__ import annotations

from collections.abc import Iterator

from raftmq.testing.history.history import History
from raftmq.testing.history.properties.application import find_takeovers
from raftmq.testing.history.properties.check_result import Findings, format_seconds
from raftmq.testing.history.properties.recovery_limits import Bounds, WaitLimit, judge_time
from raftmq.testing.history.waits import (
    Wait,
    find_client_waits,
    find_longest_per_client,
    find_standstills,
    list_clients,
)


def client_progress(history: History, bounds: Bounds) -> Findings:
    """While a fault leaves a majority of the nodes connected, no writer or reader waits longer than the limit."""
    findings = Findings()
    if (limit := bounds.client_wait) is None or not limit.can_be_exceeded:
        return findings
    findings.examined = len(list_clients(history))
    for wait in find_longest_per_client(find_client_waits(history), limit.periods):
        if wait.seconds > limit.seconds:
            _judge_wait(history, findings, wait, limit)
    return findings


def application_progress(history: History, bounds: Bounds) -> Findings:
    """While a fault leaves a majority of the nodes connected, the application does not stand still for longer than the
    limit."""
    findings = Findings()
    if (limit := bounds.application_wait) is None:
        return findings
    findings.examined = sum(
        _lift_limit_during_takeovers(history, source, limit).can_be_exceeded for source in history.progress
    )
    certain = {wait.client: wait for wait in find_stalls(history, limit, certain=True)}
    for wait in find_stalls(history, limit):
        if wait.client in certain:
            _judge_wait(history, findings, certain[wait.client], limit)
        else:
            findings.unclear.append(f"{describe_wait(wait)}, or less, because its counts could not always be read")
    return findings


def find_stalls(history: History, limit: WaitLimit, *, certain: bool = False) -> Iterator[Wait]:
    """Yield the longest standstill of each of the application's queues and groups, if it exceeds the limit."""
    for source, samples in history.progress.items():
        periods = _lift_limit_during_takeovers(history, source, limit).periods
        longest = find_longest_per_client(find_standstills(source, samples, certain=certain), periods)
        yield from (wait for wait in longest if wait.seconds > limit.seconds)


def describe_wait(wait: Wait) -> str:
    when = f"from {format_seconds(wait.begin)} to {format_seconds(wait.end)}"
    return f"{wait.client} waited {wait.seconds:.1f} s {wait.purpose}, {when}"


def _judge_wait(history: History, findings: Findings, wait: Wait, limit: WaitLimit) -> None:
    violation = f"{describe_wait(wait)}; the limit is {limit.seconds:g} s"
    judge_time(history, findings, violation, wait.begin, wait.end, limit.seconds)


def _lift_limit_during_takeovers(history: History, source: str, limit: WaitLimit) -> WaitLimit:
    """Lift the limit while a killed consumer of `source` blocks the others."""
    periods = limit.periods
    for first, last in find_takeovers(history, source):
        parts = [part for begin, end in periods for part in ((begin, min(end, first)), (max(begin, last), end))]
        periods = tuple((begin, end) for begin, end in parts if begin < end)
    return WaitLimit(limit.seconds, periods)
