"""Derives from the faults of a run when its clients must make progress, and how soon.

No limit applies while no majority is connected. The default limit applies only to faults that state their
``Disruption``. Under the others, a wait depends on how much they slow a node, or on a client's own timeouts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise, permutations
from typing import Any, TypedDict

from raftmq.config import CONTROLLER_VOTERS_MAX
from raftmq.core.raft.membership import majority
from raftmq.testing.chaos.experiment import ClusterPlan, ConsumerGroup, Experiment
from raftmq.testing.history.connected_nodes import Link, find_largest_component
from raftmq.testing.history.history import NEVER
from raftmq.testing.history.waits import Period

ELECTION_TIMEOUTS = 10
SHORTEST_LIMIT_MS = 10_000
"""The clients' back-off and the keepalives between nodes do not shrink with the election timeout."""


class Disruption(TypedDict):
    """What a fault takes away entirely, while it leaves everything else at full speed."""

    nodes: list[int]
    links: list[Link]


def default_wait_limit_s(experiment: Experiment) -> float:
    """Return ten election timeouts, or twice a timeout that the experiment makes clients sit out, if that is longer."""
    cluster = experiment.cluster
    groups = [plan for plan in experiment.workloads if isinstance(plan, ConsumerGroup) and plan.zombies]
    sat_out_ms = max([cluster.replica_lag_max_ms, *(plan.session_timeout_ms for plan in groups)])
    return max(SHORTEST_LIMIT_MS, ELECTION_TIMEOUTS * cluster.election_timeout_ms, 2 * sat_out_ms) / 1000


def periods_with_limit(
    experiment: Experiment, faults: Sequence[Mapping[str, Any]], *, is_default: bool
) -> tuple[Period, ...]:
    """Return the periods in which a limit applies, given the log of the faults.

    After a cut that left no majority, it applies from the healing until the next fault. A killed node counts as down
    for ``bounds.acknowledged_s`` after its restart.
    """
    cluster = experiment.cluster
    spans = [_fault_span(fault) for fault in faults]
    restart_us = round(experiment.bounds.acknowledged_s * 1e6)
    restarts = [(end, end + restart_us, lost["nodes"]) for _, end, lost in spans if lost]
    edges = {time for begin, end, _ in [*spans, *restarts] for time in (begin, end)}
    periods: list[Period] = []
    is_recovering = False
    for now, until in pairwise(sorted({*edges, NEVER})):
        active = [lost for begin, end, lost in spans if begin <= now < end]
        cut = {(source, target) for lost in active if lost for source, target in lost["links"]}
        down = {node for lost in active if lost for node in lost["nodes"]}
        down |= {node for begin, end, nodes in restarts if begin <= now < end for node in nodes}
        running = [node for node in range(1, cluster.nodes + 1) if node not in down]
        connected = find_largest_component(running, set(permutations(running, 2)) - cut)
        if not _has_majority(cluster, connected):
            is_recovering = not down
            continue
        is_recovering = is_recovering and not active
        lacks_relay = not cluster.limits.relayed_connections and not cut.isdisjoint(permutations(connected, 2))
        if is_default and (None in active or lacks_relay):
            continue
        if active or is_recovering:
            continues = bool(periods) and periods[-1][1] == now
            periods.append((periods.pop()[0] if continues else now, until))
    return tuple(periods)


def _fault_span(fault: Mapping[str, Any]) -> tuple[int, int, Disruption | None]:
    return round(fault["injected_s"] * 1e6), round(fault["healed_s"] * 1e6), fault.get("disruption")


def _has_majority(cluster: ClusterPlan, connected: set[int]) -> bool:
    """Return whether these nodes can commit to the controller and to every partition, wherever its replicas are."""
    replicas = min(cluster.replicas, cluster.nodes)
    needed = max(majority(replicas), cluster.min_in_sync or 0)
    voters = min(CONTROLLER_VOTERS_MAX, cluster.nodes)
    return cluster.nodes - len(connected) <= min(replicas - needed, voters - majority(voters))
