"""The kinds of problem that status reports, alerts and diagnoses have in common."""

from __future__ import annotations

from enum import StrEnum, auto


class Problem(StrEnum):
    """What is wrong, regardless of the wording. The API reports the values, so they never change."""

    # The cluster
    NO_QUORUM = auto()
    ELECTION = auto()
    NETWORK = auto()
    OUTDATED_NODES = auto()
    OPERATION_RUNNING = auto()
    # A node
    NODE_DOWN = auto()
    DRAINED_NODE_DOWN = auto()
    FOREIGN_DISK = auto()
    NOT_A_MEMBER = auto()
    NOT_READY = auto()
    FENCED = auto()
    PROBATION = auto()
    SATURATED = auto()
    CERTIFICATE = auto()
    CLOCK_SKEW = auto()
    DISK_FULL = auto()
    DISK_SLOW = auto()
    SUSPECT_DISK = auto()
    DAMAGED_DATA = auto()
    # A partition
    UNDER_REPLICATED = auto()
    THROTTLED = auto()
    LOST_TIERED_OBJECT = auto()
    # An application
    HANGING_TRANSACTION = auto()
    CONSUMER_LAG = auto()
    STUCK_QUEUE = auto()
    DEAD_LETTERS = auto()


_BY_READINESS_CHECK = {
    "cluster": Problem.FOREIGN_DISK,
    "replicas": Problem.DAMAGED_DATA,
    "version": Problem.OUTDATED_NODES,
    "writes": Problem.DISK_SLOW,
    "clients": Problem.NETWORK,
}


def unready_problem(reason: str) -> Problem:
    """Return the problem behind a line of a node's /readyz, which begins with the name of the failed check."""
    return _BY_READINESS_CHECK.get(reason.partition(":")[0], Problem.NOT_READY)
