"""Computes the verdict of a run from its history and its fault log.

- PASS: every property that the experiment names was examined and holds, every fault fired and hit the role that it
  targets, and there were enough operations. ``minimum.repeats_fired`` can allow a repeating fault some misses.
- FAIL: a property is violated. The verdict includes the first violations.
- INVALID: no violation was found, but the run proves nothing. A fault did not fire or hit too rarely, there were
  too few operations or most failed, the run missed its rate or its schedule, a property had nothing to examine, a bound
  was missed while the machine stalled, the load was too light or too short to show a recovery, or the run was aborted.
- UNAVAILABLE: this machine cannot inject the experiment's faults, so it was not run.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, field
from enum import Enum
from pathlib import Path
from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.testing.chaos import load_figures, run_validity, wait_limits
from raftmq.testing.chaos.experiment import Experiment, StoragePlan
from raftmq.testing.chaos.raft_roles import RoleProof
from raftmq.testing.history import jsonl_recorder, properties, waits
from raftmq.testing.history.history import History, Outcome
from raftmq.testing.history.properties import (
    application,
    availability,
    elections,
    latency,
    liveness,
    progress,
    resource_leaks,
)
from raftmq.testing.history.properties.recovery_limits import Bounds, WaitLimit

HISTORY_FILE = "history.jsonl"
FAULTS_FILE = "faults.jsonl"
VERDICT_FILE = "verdict.json"
REPORT_FILE = "report.html"
EXPERIMENT_FILE = "experiment.json"
RUN_FILE = "run.json"


STRAINED = 0.25
"""The share of time spent waiting for a CPU above which the machine counts as overloaded."""
ELECTION_TIMEOUTS = 4
"""The election timeouts allowed until there is a leader.

Detecting a silent leader takes up to two, and votes may split.
"""


class RunOutcome(Enum):
    PASS = "PASS"  # noqa: S105  no password
    FAIL = "FAIL"
    INVALID = "INVALID"
    UNAVAILABLE = "UNAVAILABLE"


@frozen
class PropertyResult:
    """How many cases the check of one property examined in a run, and the violations that it found.

    ``wanted`` is true if the experiment names it. Other properties are reported too, and their violations count.
    """

    name: str
    statement: str
    wanted: bool
    examined: int
    violations: int
    evidence: tuple[str, ...]
    is_inconclusive: bool = False

    @property
    def word(self) -> str:
        if self.is_inconclusive and not self.violations:
            return "inconclusive"
        if self.violations:
            return "violated"
        if self.examined:
            return "holds"
        return "nothing to examine"


@frozen
class Verdict:
    experiment: str
    level: RunOutcome
    reasons: tuple[str, ...]
    """The reasons why the verdict is not PASS."""
    judged: tuple[PropertyResult, ...] = ()
    figures: dict[str, Any] = field(default_factory=dict)
    faults: tuple[dict[str, Any], ...] = ()

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "level": self.level.value}


def judge(experiment: Experiment, events: History, faults: Sequence[dict[str, Any]]) -> Verdict:
    """Check a history against its properties, and return the verdict."""
    faults = [with_role_checked(fault) for fault in faults]
    figures = _run_statistics(events, faults)
    # Directly observed violations make the run a FAIL, whatever else happened.
    wrong = [f"{fault['name']}: {fault['violation']}" for fault in faults if fault.get("violation")] + events.amiss
    if events.broken:
        # Skip the properties, because the gaps in an aborted history would look like data loss.
        level = RunOutcome.FAIL if wrong else RunOutcome.INVALID
        return Verdict(experiment.name, level, (*wrong, *events.broken), (), figures, tuple(faults))
    bounds = _scaled_time_limits(experiment, events, faults)
    if warnings := _stall_warnings(experiment, events, faults):
        figures["warnings"] = warnings
    promised = properties.bounded_properties(bounds)
    named = {*experiment.properties, *promised}
    judged = []
    empty = []
    for check in properties.all_checks(bounds):
        findings = check.run(events)
        wanted = check.name in named
        empty += [f"{check.name}: {reason}" for reason in findings.unclear[:1]]
        if wanted or findings.count:
            description = check.description + (f" Here: {promised[check.name]}." if check.name in promised else "")
            evidence = tuple(findings.violations)
            is_unclear = bool(findings.unclear)
            judged.append(
                PropertyResult(check.name, description, wanted, findings.examined, findings.count, evidence, is_unclear)
            )
    judged.sort(key=lambda property_: not property_.name.startswith("application-"))
    broken = [f"{property_.name}: {property_.evidence[0]}" for property_ in judged if property_.violations]
    broken += wrong
    (empty if _was_machine_overloaded(events) else broken).extend(events.late)
    empty += _no_evidence_reasons(experiment, judged, figures, faults)
    empty += run_validity.missed_rates(load_figures.workload_figures(events), experiment.minimum)
    empty += run_validity.describe_late_faults(faults)
    if broken:
        level = RunOutcome.FAIL
    elif empty:
        level = RunOutcome.INVALID
    else:
        level = RunOutcome.PASS
    if events.life and any(result.violations and result.name.startswith("application-") for result in judged):
        steps = [f"{time / 1e6:9.3f} s  {text}" for time, text in events.life.steps]
        figures["message_life"] = [events.life.title, *steps]
    return Verdict(experiment.name, level, tuple(broken + empty), tuple(judged), figures, tuple(faults))


def with_role_checked(fault: dict[str, Any]) -> dict[str, Any]:
    """Return a fault log entry, marked as not fired unless the nodes' logs confirm that it hit the targeted role."""
    if not fault["fired"] or not fault.get("role"):
        return fault
    if "role_proof" in fault:
        missed = RoleProof.model_validate(fault["role_proof"]).why_role_unconfirmed()
    else:
        missed = f"there is no evidence that the target had the role '{fault['role']}'"
    return fault | {"fired": False, "error": missed} if missed else fault


def _scaled_time_limits(experiment: Experiment, events: History, faults: Sequence[dict[str, Any]]) -> Bounds:
    """Return the experiment's time limits, extended if the cluster's election timeout is longer than the one second
    that they assume."""
    cluster = experiment.cluster
    values = experiment.bounds.model_dump()
    longer_s = ELECTION_TIMEOUTS * max(0, cluster.election_timeout_ms - 1000) / 1000
    for name in ("leader_s", "acknowledged_s", "latency_s", "unavailable_s_max", "wait_s_max"):
        if values[name] is not None:
            values[name] += longer_s
    if (wait_s := values.pop("wait_s_max")) is not None:
        limit = WaitLimit(wait_s, wait_limits.periods_with_limit(experiment, faults, is_default=False))
        values["client_wait"] = limit if experiment.workloads else None
        values["application_wait"] = limit if "application-resumes" in experiment.properties else None
    else:
        periods = wait_limits.periods_with_limit(experiment, faults, is_default=True)
        limit = WaitLimit(wait_limits.default_wait_limit_s(experiment), periods)
        values["client_wait"] = limit if limit.can_be_exceeded and waits.list_clients(events) else None
    return Bounds(**values, retention_bytes=cluster.retention_bytes)


def _stall_warnings(experiment: Experiment, events: History, faults: Sequence[dict[str, Any]]) -> list[str]:
    """Describe the stalls of an application whose experiment sets no limit for them."""
    if experiment.bounds.wait_s_max is not None:
        return []
    periods = wait_limits.periods_with_limit(experiment, faults, is_default=False)
    stalls = progress.find_stalls(events, WaitLimit(wait_limits.default_wait_limit_s(experiment), periods))
    return [f"{progress.describe_wait(stall)}; set 'bounds.wait_s_max' to make this a FAIL" for stall in stalls]


def _was_machine_overloaded(events: History) -> bool:
    """Return whether the machine was so busy after the last fault that missed time bounds are inconclusive."""
    healed = liveness.healed_at(events) or 0
    return events.cpu_stall_seconds(healed, events.end) > STRAINED * (events.end - healed) / 1e6


def judge_folder(folder: Path) -> tuple[Verdict, History]:
    """Check a finished run again from its folder. Raises OSError or ValueError if its files are unreadable or
    incomplete."""
    if (folder / RUN_FILE).exists():
        for name, size in json.loads((folder / RUN_FILE).read_text()).get("bytes", {}).items():
            if (actual_size := (folder / name).stat().st_size) < size:
                raise ValueError(
                    f"{name} is incomplete: it has {actual_size:,} of the {size:,} bytes that the run wrote"
                )
    experiment = Experiment.model_validate_json((folder / EXPERIMENT_FILE).read_text())
    faults = [json.loads(line) for line in (folder / FAULTS_FILE).read_text().splitlines()]
    events = jsonl_recorder.load(folder / HISTORY_FILE)
    return judge(experiment, events, faults), events


def _no_evidence_reasons(
    experiment: Experiment, judged: Sequence[PropertyResult], figures: dict[str, Any], faults: Sequence[dict[str, Any]]
) -> list[str]:
    reasons = [
        f"{fault['name']}, at {fault['injected_s']:.1f} s, did not fire: "
        f"{fault.get('error') or 'it had no measurable effect'}"
        for fault in _faults_that_invalidate_run(faults, experiment.minimum.repeats_fired)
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
            reasons.append(f"only {count} {what}; a valid run needs at least {least}")
    for source, counts in figures.get("application", {}).items():
        if counts["processed"] < minimum.processed:
            reasons.append(
                f"the application processed only {counts['processed']} messages of {source}, not counting "
                f"{counts['dead_letters']} dead letters; a valid run needs at least {minimum.processed}"
            )
    for number, plan in enumerate(experiment.faults):
        hits = sum(fault["fired"] for fault in faults if fault.get("repeat_of") == experiment.faults.index(plan))
        if plan.repeat is not None and hits < plan.repeat.hits:
            reasons.append(f"faults[{number}] hit only {hits} times; a valid run needs at least {plan.repeat.hits}")
    if experiment.storage is not None:
        reasons += _idle_storage_features(experiment.storage, figures.get("storage", {}))
    if unseen := [property_.name for property_ in judged if property_.wanted and not property_.examined]:
        reasons.append(f"there was nothing to examine for {', '.join(unseen)}")
    return reasons


def _idle_storage_features(plan: StoragePlan, done: dict[str, Any]) -> list[str]:
    """Name the storage features that did nothing. A mirror that copied nothing leaves ``promotion`` unexamined."""
    idle = {
        f"a node held less than the fill of {plan.fill_bytes:,} bytes": done.get("filled_bytes", 0) < plan.fill_bytes,
        "a tiered topic has nothing in the bucket": not all(done.get("tiered_bytes", [0])),
        "the backup took no restore point after the last upgrade": not done.get("restore_points"),
    }
    return [reason for reason, applies in idle.items() if applies]


def _faults_that_invalidate_run(faults: Sequence[dict[str, Any]], share: float) -> list[dict[str, Any]]:
    """Return the faults that did not take effect. Failed occurrences of a repeating fault are left out if at least the
    fraction `share` of its occurrences took effect.
    """
    occurred = Counter(fault.get("repeat_of") for fault in faults)
    fired = Counter(fault.get("repeat_of") for fault in faults if fault["fired"])
    proven = {plan for plan, count in occurred.items() if plan is not None and fired[plan] / count >= share}
    return [fault for fault in faults if not fault["fired"] and fault.get("repeat_of") not in proven]


def _run_statistics(events: History, faults: Sequence[dict[str, Any]]) -> dict[str, Any]:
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
        "sent_in_faults": count_during_faults(events, events.sends.invoked),
        "polled_in_faults": count_during_faults(events, events.polls.time),
        "stalled_s": round(events.cpu_stall_seconds(0, events.end), 1),
        "resources": resources(events),
        **latency_figures(events),
        **service(events),
        "waits": list_longest_waits(events),
    }
    if workloads := load_figures.workload_figures(events):
        figures["rates"] = {name: _rate_figures(workload) for name, workload in workloads.items()}
    if events.storage:
        figures["storage"] = events.storage | {"bulk_records": len(events.bulk.times)}
    if levels := resource_leaks.cluster_levels(events):
        figures["growth"] = levels._asdict()
    if events.progress:
        figures["application"] = application_figures(events)
    if healed is not None and faults and len(events.sends):
        parts = sorted(set(events.sends.partition))
        leader = [liveness.first_leader(events, events.name(p), healed) for p in parts]
        acked = [liveness.first_acknowledged(events, p, healed) for p in parts]
        for name, times in (("leader_after_heal_s", leader), ("acknowledged_after_heal_s", acked)):
            measured = [t for t in times if t is not None]
            figures[name] = round(max(measured), 2) if measured and len(measured) == len(times) else None
    return figures


# -- figures -----------------------------------------------------------------------------------------------------------


def _rate_figures(workload: load_figures.WorkloadFigures) -> dict[str, Any]:
    rates = {
        "planned": workload.overall.planned,
        "reached": workload.overall.reached,
        "without_faults": workload.calm.reached,
    }
    measured = {"capacities": workload.capacities, "multiple": workload.multiple} if workload.capacities else {}
    return {name: round(rate, 1) for name, rate in rates.items()} | measured


def count_during_faults(events: History, times: Sequence[int]) -> int:
    """Return how many of the sorted `times` fall into a period in which a fault was active."""
    return sum(bisect_left(times, end) - bisect_left(times, begin) for begin, end in events.fault_spans)


def latency_figures(events: History) -> dict[str, Any]:
    """Return the p99 acknowledgement latency before the first fault and at the end of the run, and the recovery time:
    the seconds from the last fault until the p99 was normal again, by the limit of the property ``liveness``.

    A value is None if there are too few samples.
    """
    measured = latency.measure(events)
    if measured is None:
        return {}
    healed = events.fault_spans[-1][1]
    return {
        "p99_before_ms": measured.before_ms,
        "p99_limit_ms": measured.limit_ms,
        "p99_at_the_end_ms": measured.at_the_end_ms,
        "p99_back_after_s": None if measured.back is None else round((measured.back - healed) / 1e6, 1),
    }


def service(events: History) -> dict[str, Any]:
    """Return the longest outage and the number of elections of the worst partition during the faults, the longest
    outage of the whole run, and the elections of each partition from the first fault on."""
    later = elections.since_first_fault(events)
    unavailable = [outage.seconds for outage in availability.longest_in_faults(events).values()]
    whole = [outage.seconds for outages in availability.outages(events).values() for outage in outages]
    held = [
        sum(finding.terms for finding in partition_elections)
        for partition_elections in elections.elections_during_faults(events).values()
    ]
    return {
        "unavailable_in_faults_s": round(max(unavailable), 1) if unavailable else None,
        "unavailable_s": round(max(whole, default=0), 1),
        "elections_in_faults": max(held, default=None),
        "elections": {
            partition: sum(election.terms for election in partition_elections)
            for partition, partition_elections in later.items()
        },
    }


def list_longest_waits(events: History) -> list[dict[str, Any]]:
    """Return the longest wait during the faults of each client, and of each of the application's queues and groups."""
    all_waits = list(waits.find_client_waits(events))
    for source, samples in events.progress.items():
        all_waits += waits.find_standstills(source, samples)
    return [
        {
            "client": wait.client,
            "purpose": wait.purpose,
            "began_s": round(wait.begin / 1e6, 1),
            "waited_s": round(wait.seconds, 1),
        }
        for wait in waits.find_longest_per_client(all_waits, events.fault_spans)
    ]


def application_figures(events: History) -> dict[str, Any]:
    """Return the final counts of each queue and consumer group, and the seconds that it took to resume after each
    fault."""
    figures = {}
    for source, samples in events.progress.items():
        resumed = [(healed, application.resumed_at(samples, healed)) for _, healed in events.fault_spans]
        delays = [None if time is None else round((time - healed) / 1e6, 1) for healed, time in resumed]
        counts = {name: value for name, value in samples[-1]._asdict().items() if name != "time"}
        counts["processed"] = samples[-1].processed_count
        unobserved = [application.unobserved_s(samples, healed, time) for healed, time in resumed if time is not None]
        counts["unobserved_s"] = round(max(unobserved, default=0.0), 1)
        figures[source] = counts | {"resumed_after_s": delays, "takeover": application.takeover(events, source)}
    return figures


def resources(events: History) -> dict[str, Any]:
    """Return each node's threads, files and megabytes of memory, before the faults and at the end."""
    usage_by_node: dict[str, Any] = {}
    for usage in events.resources:
        now = [usage.threads, usage.files, usage.memory_bytes >> 20]
        usage_by_node.setdefault(str(usage.node), [now, now])[1] = now
    return usage_by_node
