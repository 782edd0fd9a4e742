"""Checks a user's own application, by the broker's counts, its processes' exits, and its own check command."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise

from raftmq.testing.history.history import NEVER, History, ProcessEvent, ProgressSample
from raftmq.testing.history.properties.check_result import Findings, format_seconds
from raftmq.testing.history.properties.recovery_limits import Bounds, judge_time


def application_runs(history: History) -> Findings:
    """No process of the application crashes, unless the experiment allows it to be restarted."""
    findings = Findings()
    for event in history.process_events:
        findings.examined += event.event == "started"
        if event.event == "crashed":
            findings.add(
                f"{event.process} exited with status {event.status} at "
                f"{format_seconds(event.time)}{_format_output_suffix(event)}"
            )
    return findings


def application_queues(history: History) -> Findings:
    """Every message in the application's queues is acknowledged or dead-lettered by the end."""
    findings = Findings()
    for source, last in _final_samples(history, findings, "queue "):
        if last.backlog:
            findings.add(f"{source}: {last.backlog:,} messages were neither acknowledged nor dead-lettered")
        if last.discarded:
            findings.add(f"{source}: {last.discarded:,} messages were discarded without an acknowledgement")
    return findings


def application_groups(history: History) -> Findings:
    """The application's consumer groups have committed all records by the end."""
    findings = Findings()
    for source, last in _final_samples(history, findings, "group "):
        if last.backlog:
            findings.add(f"{source} has a lag of {last.backlog:,} records")
    return findings


def _final_samples(history: History, findings: Findings, kind: str) -> list[tuple[str, ProgressSample]]:
    """Return the last progress sample of each queue or group, and add its messages to ``findings.examined``."""
    final = [(source, samples[-1]) for source, samples in history.progress.items() if source.startswith(kind)]
    for source, last in final:
        findings.examined += last.done + last.backlog
        if history.is_drained is False and not any(samples[-1].backlog for samples in history.progress.values()):
            findings.unclear.append(f"the final counts could not be read; those of {source} may be out of date")
    return final


def application_resumes(history: History, bounds: Bounds) -> Findings:
    """After each fault, the application processes messages again, or has no backlog, within the stated time."""
    findings = Findings()
    for _, healed in history.fault_spans:
        for source, samples in history.progress.items() if healed != NEVER else ():
            findings.examined += 1
            resumed = resumed_at(samples, healed)
            if resumed is None:
                violation = f"{source} made no progress after the fault that ended at {format_seconds(healed)}"
                judge_time(history, findings, violation, healed, history.end, 0)
            elif _undisturbed_seconds(history, source, healed, resumed) > bounds.resume_s:
                violation = (
                    f"{source} made progress {(resumed - healed) / 1e6:.1f} s after the fault that ended at "
                    f"{format_seconds(healed)}; the limit is {bounds.resume_s:g} s"
                )
                if note := takeover(history, source):
                    violation += f". {note}"
                judge_time(history, findings, violation, healed, resumed, bounds.resume_s)
    last_fault = max((injected for injected, _ in history.fault_spans), default=None)
    if last_fault is not None and history.progress and not _has_processed_since(history, last_fault):
        findings.unclear.append(
            "no message was processed after the last fault began, so an empty backlog proves nothing"
        )
    return findings


def _has_processed_since(history: History, since: int) -> bool:
    return any(
        samples[-1].processed_count
        > max((sample.processed_count for sample in samples if sample.time <= since), default=0)
        for samples in history.progress.values()
    )


def _undisturbed_seconds(history: History, source: str, begin: int, end: int) -> float:
    """Return the seconds between two times during which no fault was active and no killed consumer blocked `source`."""
    counted = 0
    reached = begin
    for first, last in sorted([*history.fault_spans, *find_takeovers(history, source)]):
        counted += max(0, min(first, end) - reached)
        reached = max(reached, last)
    return (counted + max(0, end - reached)) / 1e6


def find_takeovers(history: History, source: str) -> list[tuple[int, int]]:
    """Return the periods in which the broker had to assume that a killed consumer of `source` was still alive."""
    lasts = history.progress[source][-1].takeover_ms * 1000
    consumers = history.consumers.get(source)
    return [
        (event.time, event.time + lasts)
        for event in history.process_events
        if lasts and event.event == "killed" and (consumers is None or consumers & set(event.process.split(", ")))
    ]


def takeover(history: History, source: str) -> str:
    """Explain the time after kills that does not count as a delay of `source`. Return "" if there is none."""
    if not find_takeovers(history, source):
        return ""
    held = "partitions until its session times out" if source.startswith("group ") else "keys until its lease expires"
    return (
        f"A killed consumer of {source} keeps its {held}, so the first "
        f"{history.progress[source][-1].takeover_ms / 1000:g} s after a kill do not count against bounds.resume_s."
    )


def resumed_at(samples: Sequence[ProgressSample], since: int) -> int | None:
    """Return when a queue or consumer group first had no backlog, or advanced, after `since`. None means never.

    Progress counts from the first sample after `since`, because anything earlier may have preceded the fault.
    """
    first = bisect_left(samples, since, key=lambda sample: sample.time)
    later = samples[first:]
    return next(
        (sample.time for sample in later if not sample.backlog or sample.processed_count > later[0].processed_count),
        None,
    )


def unobserved_s(samples: Sequence[ProgressSample], since: int, until: int) -> float:
    """Return the longest time without a sample between two times. It may hide when processing resumed."""
    times = [since, *(sample.time for sample in samples if since < sample.time < until), until]
    return max(later - earlier for earlier, later in pairwise(times)) / 1e6


def application_check(history: History) -> Findings:
    """The application's own check command exits with status 0."""
    findings = Findings()
    for event in history.process_events:
        if event.event == "checked":
            findings.examined += 1
            if event.status:
                findings.add(f"the check exited with status {event.status}{_format_output_suffix(event)}")
    return findings


def _format_output_suffix(event: ProcessEvent) -> str:
    return f": {' | '.join(event.output)}" if event.output else ""
