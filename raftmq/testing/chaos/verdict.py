"""From a history and a log of faults to a verdict.

PASS: every property that the experiment names was examined and holds, every fault fired, and enough was done.
FAIL: a property does not hold; the smallest evidence stands beside it.
INVALID: nothing false was seen, but the run shows nothing: a fault did not fire, too few operations, nothing to
examine, something was too slow on a machine that was measured to stall, or the run broke off.
UNAVAILABLE: this machine cannot inject what the experiment asks for, so that it was not run."""

from __future__ import annotations

import json
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, field
from enum import Enum
from pathlib import Path
from typing import Any

from raftmq.common.frozen import frozen
from raftmq.testing.chaos.experiment import Experiment
from raftmq.testing.history import properties, recording
from raftmq.testing.history.history import History, Outcome
from raftmq.testing.history.properties import availability, elections, latency, liveness
from raftmq.testing.history.properties.bounds import Bounds

HISTORY_FILE = "history.jsonl"
FAULTS_FILE = "faults.jsonl"
VERDICT_FILE = "verdict.json"
REPORT_FILE = "report.html"
EXPERIMENT_FILE = "experiment.json"
RUN_FILE = "run.json"


STRAINED = 0.25
"""Share of the time."""
ELECTION_TIMEOUTS = 4
"""So many may pass until there is a leader: a silent one is missed after two at most, and votes may be split."""


class Level(Enum):
    PASS = "PASS"  # noqa: S105  no password
    FAIL = "FAIL"
    INVALID = "INVALID"
    UNAVAILABLE = "UNAVAILABLE"


@frozen
class PropertyResult:
    """One property. ``wanted``: the experiment names it; others are shown, and count where they are violated."""

    name: str
    statement: str
    wanted: bool
    examined: int
    violations: int
    evidence: tuple[str, ...]

    @property
    def word(self) -> str:
        return "violated" if self.violations else "holds" if self.examined else "nothing to examine"


@frozen
class Verdict:
    experiment: str
    level: Level
    reasons: tuple[str, ...]
    """Why it is not PASS."""
    judged: tuple[PropertyResult, ...] = ()
    figures: dict[str, Any] = field(default_factory=dict)
    faults: tuple[dict[str, Any], ...] = ()

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "level": self.level.value}


def judge(experiment: Experiment, events: History, faults: Sequence[dict[str, Any]]) -> Verdict:
    """Hold a history to its properties."""
    figures = _figures(events, faults)
    # Whatever else happened.
    wrong = [f"{fault['name']}: {fault['violation']}" for fault in faults if fault.get("violation")] + events.amiss
    if events.broken:
        # Properties are not asked for: what such a history lacks would look like loss.
        level = Level.FAIL if wrong else Level.INVALID
        return Verdict(experiment.name, level, (*wrong, *events.broken), (), figures, tuple(faults))
    bounds = _bounds(experiment)
    promised = properties.promised(bounds)
    named = {*experiment.checks, *experiment.also, *promised}
    judged, empty = [], []
    for check in properties.all_checks(bounds):
        found = check.run(events)
        wanted = check.name in named
        empty += [f"{check.name}: {said}" for said in found.unclear[:1]]
        if wanted or found.count:
            said = check.statement + (f" Here: {promised[check.name]}." if check.name in promised else "")
            judged.append(
                PropertyResult(check.name, said, wanted, found.examined, found.count, tuple(found.violations))
            )
    broken = [f"{property_.name}: {property_.evidence[0]}" for property_ in judged if property_.violations]
    broken += wrong
    (empty if _is_strained(events) else broken).extend(events.late)
    empty += _shows_nothing(experiment, judged, figures, faults)
    level = Level.FAIL if broken else Level.INVALID if empty else Level.PASS
    return Verdict(experiment.name, level, tuple(broken + empty), tuple(judged), figures, tuple(faults))


def _bounds(experiment: Experiment) -> Bounds:
    """Those of the file, which are for an election timeout of a second: with more, all of it takes longer."""
    cluster, found = experiment.cluster, experiment.bounds.model_dump()
    longer_s = ELECTION_TIMEOUTS * max(0, cluster.election_timeout_ms - 1000) / 1000
    for name in ("leader_s", "acknowledged_s", "latency_s", "unavailable_s_max"):
        if found[name] is not None:
            found[name] += longer_s
    return Bounds(**found, retention_bytes=cluster.retention_bytes)


def _is_strained(events: History) -> bool:
    """Whether the machine was so busy after the last fault that what took too long says nothing."""
    healed = liveness.healed_at(events) or 0
    return events.stalled_s(healed, events.end) > STRAINED * (events.end - healed) / 1e6


def judge_folder(folder: Path) -> tuple[Verdict, History]:
    """Judge a run again by what it left. Raises OSError and ValueError where that cannot be read."""
    experiment = Experiment.model_validate_json((folder / EXPERIMENT_FILE).read_text())
    faults = [json.loads(line) for line in (folder / FAULTS_FILE).read_text().splitlines()]
    events = recording.load(folder / HISTORY_FILE)
    return judge(experiment, events, faults), events


def _shows_nothing(
    experiment: Experiment, judged: Sequence[PropertyResult], figures: dict[str, Any], faults: Sequence[dict[str, Any]]
) -> list[str]:
    reasons = [
        f"{fault['name']}, at {fault['injected_s']:.1f} s, did not fire: {fault.get('error') or 'nothing shows it'}"
        for fault in faults
        if not fault["fired"]
    ]
    minimum = experiment.minimum
    fired = sum(fault["fired"] for fault in faults)
    for what, count, least in (
        ("records acknowledged", figures["acknowledged"], minimum.acknowledged),
        ("records polled", figures["polled"], minimum.polled),
        ("records sent while a fault was active", figures["sent_in_faults"], minimum.in_faults if faults else 0),
        ("faults fired", fired, minimum.faults),
    ):
        if count < least:
            reasons.append(f"only {count} {what}, at least {least} are needed to show anything")
    if unseen := [property_.name for property_ in judged if property_.wanted and not property_.examined]:
        reasons.append(f"there was nothing to examine for {', '.join(unseen)}")
    return reasons


def _figures(events: History, faults: Sequence[dict[str, Any]]) -> dict[str, Any]:
    outcomes = Counter(events.sends.outcome)
    healed = liveness.healed_at(events)
    figures: dict[str, Any] = {
        "seconds": round(events.end / 1e6, 1),
        "events": events.events,
        "sent": len(events.sends),
        "acknowledged": outcomes[Outcome.OK],
        "failed": outcomes[Outcome.FAIL],
        "unknown": outcomes[Outcome.INFO],
        "polled": len(events.polls),
        "read_at_the_end": sum(len(log.offset) for log in events.final.values()),
        "faults_fired": sum(fault["fired"] for fault in faults),
        "sent_in_faults": count_in_faults(events, events.sends.invoked),
        "polled_in_faults": count_in_faults(events, events.polls.time),
        "stalled_s": round(events.stalled_s(0, events.end), 1),
        "resources": resources(events),
        **latencies(events),
        **service(events),
    }
    if healed is not None and faults:
        parts = sorted(set(events.sends.partition))
        leader = [liveness.first_leader(events, events.name(p), healed) for p in parts]
        acked = [liveness.first_acknowledged(events, p, healed) for p in parts]
        for name, times in (("leader_after_heal_s", leader), ("acknowledged_after_heal_s", acked)):
            known = [t for t in times if t is not None]
            figures[name] = round(max(known), 2) if known and len(known) == len(times) else None
    return figures


# -- figures -----------------------------------------------------------------------------------------------------------


NOISE_MS = 20.0
"""Below it, twice as much means nothing."""


def count_in_faults(events: History, times: Sequence[int]) -> int:
    """How many of some moments, which grow, lie within a fault."""
    return sum(bisect_left(times, end) - bisect_left(times, begin) for begin, end in events.fault_spans)


def latencies(events: History) -> dict[str, Any]:
    """99th percentiles of acknowledgements before the first fault, at the end, and after how many seconds from the last
    one's healing they were back at twice what they had been. None where there are too few.
    """
    found = latency.measure(events, NOISE_MS)
    if found is None:
        return {}
    healed = events.fault_spans[-1][1]
    return {
        "p99_before_ms": found.before_ms,
        "p99_at_the_end_ms": found.at_the_end_ms,
        "p99_back_after_s": None if found.back is None else round((found.back - healed) / 1e6, 1),
    }


def service(events: History) -> dict[str, Any]:
    """Of the partition that fared worst while faults lasted: its longest time without an acknowledgement, and how many
    elections it had.
    """
    unavailable = [outage.seconds for outage in availability.longest_in_faults(events).values()]
    held = [sum(finding.terms for finding in found) for found in elections.in_faults(events).values()]
    return {
        "unavailable_in_faults_s": round(max(unavailable), 1) if unavailable else None,
        "elections_in_faults": max(held, default=None),
    }


def resources(events: History) -> dict[str, Any]:
    """By node: threads, files and megabytes before the faults, and at the end."""
    found: dict[str, Any] = {}
    for usage in events.resources:
        now = [usage.threads, usage.files, usage.memory_bytes >> 20]
        found.setdefault(str(usage.node), [now, now])[1] = now
    return found
