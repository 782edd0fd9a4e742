"""The page of the manual that tells an operator what to do about each kind of problem."""

from __future__ import annotations

from raftmq.health.problems import Problem

PAGES = {
    Problem.NO_QUORUM: "docs/operate/runbooks/lost-majority.md",
    Problem.ELECTION: "docs/operate/monitoring.md#cluster-health",
    Problem.NETWORK: "docs/operate/runbooks/network-partition.md",
    Problem.OUTDATED_NODES: "docs/operate/upgrading.md",
    Problem.OPERATION_RUNNING: "docs/operate/operating.md#operations",
    Problem.NODE_DOWN: "docs/operate/runbooks/lost-disk.md",
    Problem.DRAINED_NODE_DOWN: "docs/operate/operating.md",
    Problem.FOREIGN_DISK: "docs/operate/runbooks/lost-disk.md",
    Problem.NOT_A_MEMBER: "docs/operate/runbooks/add-node.md",
    Problem.NOT_READY: "docs/operate/troubleshooting.md",
    Problem.FENCED: "docs/operate/monitoring.md#cluster-health",
    Problem.PROBATION: "docs/operate/monitoring.md#nodes-on-probation",
    Problem.SATURATED: "docs/operate/runbooks/saturated-node.md",
    Problem.CERTIFICATE: "docs/operate/runbooks/renew-certificates.md",
    Problem.CLOCK_SKEW: "docs/operate/monitoring.md#cluster-health",
    Problem.DISK_FULL: "docs/operate/runbooks/full-disk.md",
    Problem.DISK_SLOW: "docs/operate/monitoring.md#cluster-health",
    Problem.SUSPECT_DISK: "docs/operate/operating.md#disk-snapshots",
    Problem.DAMAGED_DATA: "docs/operate/runbooks/damaged-data.md",
    Problem.UNDER_REPLICATED: "docs/operate/runbooks/lost-disk.md",
    Problem.THROTTLED: "docs/operate/back-pressure.md",
    Problem.LOST_TIERED_OBJECT: "docs/operate/tiered-storage.md#lost-objects",
    Problem.HANGING_TRANSACTION: "docs/build/python.md#transactions",
    Problem.CONSUMER_LAG: "docs/operate/troubleshooting.md#records-do-not-arrive",
    Problem.STUCK_QUEUE: "docs/operate/monitoring.md#stuck-queues",
    Problem.DEAD_LETTERS: "docs/build/dead-letters.md",
}
"""The paths are those in the repository."""
