"""Bugs that make a node's memory or disk grow with its age. The simulated year has to catch each of them."""

from __future__ import annotations

from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.node.broker.publish import RoutingCounts
from raftmq.node.partition.leader.append import Traffic
from raftmq.node.replica.manager import ReplicaManager
from tests.mutants.table import Patch, mutant

leak_mutant = mutant("leaks", "tests/year/test_year.py", "test_nodes_leak_no_state_over_a_simulated_year_of_churn")


@leak_mutant
def leaders_of_deleted_topics_stay(patch: Patch) -> None:
    """A node remembers the leader of every partition that it has ever known."""
    patch.setattr(ReplicaManager, "forget", lambda replicas, deleted: replicas.tombstones.forget(deleted))


@leak_mutant
def producers_of_groups_stay(patch: Patch) -> None:
    """A group coordinator keeps a row for every producer that has ever committed an offset in a transaction."""
    patch.setattr(GroupsMachine, "_forget_expired_producers", lambda machine, log_tick: None)


@leak_mutant
def counters_of_deleted_topics_stay(patch: Patch) -> None:
    """A node keeps the traffic counters of deleted partitions."""
    patch.setattr(Traffic, "forget", lambda traffic, group: None)


@leak_mutant
def counters_of_deleted_exchanges_stay(patch: Patch) -> None:
    """Deleted exchanges keep their places among the exchanges that are counted by name."""
    patch.setattr(RoutingCounts, "forget", lambda counts, exchange: None)
