"""Finds the reasons why a run cannot show what its experiment describes, before the run and after it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

from raftmq.testing.chaos.experiment import (
    BULK_TOPIC,
    BURST_TOPIC,
    TOPIC,
    Experiment,
    KafkaClients,
    Minimum,
    Produce,
    planned_rate,
)
from raftmq.testing.chaos.fault_schema import ClockJump, Pause, Targeted
from raftmq.testing.chaos.load_figures import WorkloadFigures

LATE_S = 3.0
"""A fault may begin or end this late, or half of its duration if that is longer."""
CLIENT_CPU_SHARE_MAX = 0.9
COLLAPSE_FACTOR = 10
FAULT_OVERRUN_S = 120
"""How much longer than planned the load may run for each fault, as when nodes restart slowly."""
KEPT_UP = 0.95
"""The nodes were not overloaded if they acknowledged this share of the offered rate."""

_WRITERS = "produce zombie kafka amqp sqs transactions"
_NEEDED_WORKLOADS = {
    **dict.fromkeys(("no-duplicate", "no-lost-write", "no-phantom", "producer-order", "liveness"), _WRITERS),
    **dict.fromkeys(("offset-agreement", "delivered", "real-time-order"), _WRITERS),
    **dict.fromkeys(("poll-order", "no-dirty-read"), "consume kafka group"),
    "latest-offset": "latest",
    "topics": "churn",
    "fencing": "zombie",
    "batch-atomicity": "produce sqs",
    "transaction-atomicity": "transactions",
    "queue-": "work-queue kafka amqp sqs",
    "group-": "group kafka",
}
"""The workloads of which a property needs one, by its name or the first word of its name."""
_NEEDED_SECTIONS = {"application-": "application"} | dict.fromkeys(("retention", "restore", "promotion"), "storage")
_BOUNDS_OF_WRITES = "leader_s", "acknowledged_s", "latency_s", "unavailable_s_max", "unavailable_s_min"
_NEEDED_BOUNDS = {"availability": ("unavailable_s_max", "unavailable_s_min"), "elections": ("elections_max",)}


def reasons_cannot_pass(experiment: Experiment) -> list[str]:
    """Return the reasons, known from the file alone, why a run could not pass."""
    reasons = [
        f"the property {name} needs {needed}; add that, or list only other properties in 'checks' and 'also'"
        for name in experiment.properties
        if (needed := _missing_check_prerequisite(name, experiment))
    ]
    checks = _unreachable_minimums, _unchecked_bounds, _absent_targets, _faults_without_effect
    return reasons + [reason for check in checks for reason in check(experiment)]


def _missing_check_prerequisite(name: str, experiment: Experiment) -> str:
    family = name.partition("-")[0] + "-"
    kinds = (_NEEDED_WORKLOADS.get(name) or _NEEDED_WORKLOADS.get(family, "")).split()
    if kinds and not any(plan.workload in kinds for plan in experiment.workloads):
        return f"the workload {' or '.join(kinds)}"
    section = _NEEDED_SECTIONS.get(name) or _NEEDED_SECTIONS.get(family)
    if section and getattr(experiment, section) is None:
        return f"the section '{section}'"
    if name == "application-progress":
        return "" if experiment.bounds.wait_s_max else "'bounds.wait_s_max'"
    if family == "application-" and experiment.application and name not in experiment.application.properties:
        return f"'application.{name.removeprefix(family).replace('resumes', 'queues')}'"
    if (bounds := _NEEDED_BOUNDS.get(name)) and all(getattr(experiment.bounds, bound) is None for bound in bounds):
        return f"'bounds.{bounds[0]}'"
    return ""


def _unreachable_minimums(experiment: Experiment) -> Iterator[str]:
    minimum = experiment.minimum
    plans = experiment.workloads
    if minimum.faults and not experiment.faults:
        yield "the experiment has no faults; add one, or set 'minimum.faults' to 0"
    has_reader = any(
        plan.workload in ("consume", "group") or (isinstance(plan, KafkaClients) and plan.members) for plan in plans
    )
    if minimum.polled and not has_reader:
        yield "no workload reads the topic; add the workload consume, or set 'minimum.polled' to 0"
    has_writer = any(planned_rate(plan) or isinstance(plan, Produce) or plan.workload == "zombie" for plan in plans)
    if minimum.acknowledged and not has_writer:
        yield "no workload writes records; add the workload produce, or set 'minimum.acknowledged' to 0"
    faults = experiment.faults
    if experiment.application or not faults or any(plan.repeat for plan in faults):
        return
    if len(faults) < minimum.faults:
        yield f"'minimum.faults' is {minimum.faults}, but the experiment has only {len(faults)}"
    rates = [planned_rate(plan) or math.inf for plan in plans if plan.workload in _WRITERS.split()]
    longest_s = experiment.duration + experiment.settle + sum(plan.lasts + FAULT_OVERRUN_S for plan in faults)
    if 0 < sum(rates) * longest_s < minimum.acknowledged:
        yield f"the workloads send too few records for 'minimum.acknowledged', which is {minimum.acknowledged}"


def _unchecked_bounds(experiment: Experiment) -> Iterator[str]:
    bounds = experiment.bounds
    is_set = bounds.model_dump(exclude_defaults=True)
    if not any(plan.workload in _WRITERS.split() for plan in experiment.workloads):
        for name in filter(is_set.__contains__, _BOUNDS_OF_WRITES):
            yield (
                f"'bounds.{name}' is measured with the records of a workload such as produce; add one, or limit an "
                "application's recovery with 'bounds.resume_s' and its stalls with 'bounds.wait_s_max'"
            )
    if "resume_s" in is_set and "application-resumes" not in experiment.properties:
        yield "'bounds.resume_s' needs an application with 'queues' or 'groups'"
    if "wait_s_max" in is_set and not experiment.workloads and "application-resumes" not in experiment.properties:
        yield "'bounds.wait_s_max' needs a workload, or an application with 'queues' or 'groups'"
    if (bounds.unavailable_s_min or 0) > (bounds.unavailable_s_max or math.inf):
        yield "'bounds.unavailable_s_min' must not be above 'bounds.unavailable_s_max'"


def _absent_targets(experiment: Experiment) -> Iterator[str]:
    """Name the roles that the built-in topics lack. Other topics, such as an application's, are made during the run."""
    cluster = experiment.cluster
    topics = {TOPIC: cluster.partitions} | experiment.dedicated_topic_partitions
    for number, plan in enumerate(() if experiment.application else experiment.faults):
        if not isinstance(plan, Targeted) or not plan.has_raft_role:
            continue
        if (topic := plan.topic or TOPIC) not in topics:
            if topic not in (BULK_TOPIC, BURST_TOPIC) and not topic.startswith(("__", "churn-", f"{TOPIC}-")):
                yield f"faults[{number}] targets the topic '{topic}', but the workloads use {', '.join(topics)}"
        elif plan.partition >= topics[topic]:
            yield f"faults[{number}] targets partition {plan.partition}, but the last one is {topics[topic] - 1}"
        elif plan.role == "follower" and cluster.replicas == 1:
            yield f"faults[{number}] targets a follower, but 'cluster.replicas' is 1"


def _faults_without_effect(experiment: Experiment) -> Iterator[str]:
    for number, plan in enumerate(experiment.faults):
        if (isinstance(plan, Pause) or getattr(plan, "manner", "") == "pause") and not (plan.repeat or plan.lasts):
            yield f"faults[{number}] is a pause of 0 s, which shows nothing; set 'lasts'"
        elif isinstance(plan, ClockJump) and not plan.offset_s:
            yield f"faults[{number}] moves the clock by 0 s, which shows nothing; set 'offset_s'"


def missed_rates(workloads: Mapping[str, WorkloadFigures], minimum: Minimum) -> Iterator[str]:
    """Describe each way in which a workload's load was far from the planned one."""
    for name, figures in workloads.items():
        overall = figures.overall
        sent = figures.acknowledged + figures.unsuccessful
        if not all(figures.capacities):
            yield f"{name}: the nodes acknowledged nothing while their capacity was measured"
        if any(later * COLLAPSE_FACTOR < earlier for earlier, later in pairwise(figures.capacities)):
            yield f"{name}: the measured capacity collapsed during the run, so the load was far too light"
        if overall.planned and max(overall.share, figures.calm.share) < minimum.rate:
            yield (
                f"{name} reached {overall.reached:,.0f} of {overall.planned:,.0f} records/s, and "
                f"{figures.calm.reached:,.0f} while no fault was active; a valid run needs {minimum.rate:.0%}"
            )
        if figures.acknowledged < minimum.succeeded * sent:
            yield (
                f"{name}: {figures.unsuccessful:,} of {sent:,} records failed or had an unknown outcome; a valid run "
                f"needs {minimum.succeeded:.0%} acknowledged"
            )
        if figures.cpu_share > CLIENT_CPU_SHARE_MAX:
            yield (
                f"{name}: a producer used {figures.cpu_share:.0%} of a core, so the measured capacity is not that of "
                "the nodes; add producers"
            )
        if figures.multiple > 1 and overall.share >= KEPT_UP * figures.multiple:
            yield f"{name} did not overload the nodes, which acknowledged {overall.reached:,.0f} records/s"


def describe_late_faults(faults: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Describe each fault that began or ended much too late. Waiting for a turn, a role or a message does not count."""
    for fault in faults:
        allowed_s = max(LATE_S, fault.get("planned_s", 0) / 2)
        for edge in ("began", "ended"):
            if (late_s := fault.get(f"{edge}_late_s", 0)) > allowed_s:
                yield (
                    f"{fault['name']}, at {fault['injected_s']:.1f} s, {edge} {late_s:.1f} s late; a valid run allows "
                    f"{allowed_s:g} s"
                )
