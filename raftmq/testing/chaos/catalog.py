"""Sorts experiments into kinds by their workloads and faults, and names those to run first."""

from __future__ import annotations

from collections.abc import Iterable

from raftmq.testing.chaos.experiment import Experiment

FIRST = ("kill-leader", "isolate-leader", "power-cut", "queue-kill-leader", "full-load-kill-leader")
"""Five short experiments that together cover processes, the network, disks, queues and full load."""

_APPLICATION = "Your application"
_FULL_LOAD = "Full load"
_ALL = "Everything together"
_BY_FAULT = {
    "Killed, paused and starved nodes": "kill pause rolling-restart upgrade starve",
    "Network": "cut packets disturb messages",
    "Disks and damaged files": "sync-error slow-sync read-error slow-read disk-full power-cut damage bit-rot flip-bit",
    "Clocks": "clock-jump clock-rate",
    "Replicas and leadership": "twin leader-storm outlive move-replicas drain-node",
    "Crashes during a write": "die",
    "Clients": "slow-consumers workers application",
}
"""Later kinds take precedence, because their experiments use the earlier faults to set the scene."""
_BY_WORKLOAD = {
    "Work queues": "work-queue",
    "Consumer groups": "group",
    "Transactions, fencing, compaction and topics": "transactions zombie newest churn",
    "Kafka, AMQP and SQS": "kafka amqp sqs",
}
KINDS = (*_BY_FAULT, *_BY_WORKLOAD, _FULL_LOAD, _ALL, _APPLICATION)


def kind_of(experiment: Experiment) -> str:
    """Return the kind of an experiment. One special workload decides it, and otherwise its faults do."""
    if experiment.application is not None:
        return _APPLICATION
    if experiment.storage is not None:
        return _ALL
    faults = {plan.fault for plan in experiment.faults}
    if experiment.has_measured_rate or "burst" in faults:
        return _FULL_LOAD
    workloads = {plan.workload for plan in experiment.workloads}
    special = [kind for kind, names in _BY_WORKLOAD.items() if workloads & set(names.split())]
    if len(special) == 1:
        return special[0]
    return next((kind for kind in reversed(_BY_FAULT) if faults & set(_BY_FAULT[kind].split())), KINDS[0])


def group_by_kind(experiments: Iterable[Experiment]) -> dict[str, list[Experiment]]:
    """Group experiments in the order of `KINDS`, and leave out the kinds that have none."""
    experiments_by_kind: dict[str, list[Experiment]] = {kind: [] for kind in KINDS}
    for experiment in experiments:
        experiments_by_kind[kind_of(experiment)].append(experiment)
    return {kind: members for kind, members in experiments_by_kind.items() if members}
