"""Decides what becomes of a run of log entries of which the repair has found no copy. This module is pure.

It is the only decision that may destroy acknowledged records, by replacing their entries with placeholders. The first
row that applies gives the `RecoveryProspect`:

    a source could not be asked                                    UNREACHED
    a replica has entries there that cannot be proved to be these  UNDECIDED
    the others have trimmed them, and they hold readable records   TRIMMED_ELSEWHERE
    this replica has not applied them                              UNAPPLIED
    otherwise                                                      LOST

The entries are replaced only if the replica has applied them, so that no placeholder is ever applied, and if one of
these holds:

    NO_RECORDS           they hold no readable record, and are LOST or no longer needed by Raft
    GIVEN_UP             they are LOST, and an operator has named all their readable records
    GIVEN_UP_ELSEWHERE   another replica has placeholders for all of them, which it got by one of these reasons

Otherwise they stay listed as missing, and are sought again.
"""

from __future__ import annotations

from enum import Enum, auto

from raftmq.common.frozen_dataclass import frozen


class RecoveryProspect(Enum):
    """Whether missing entries may still come back."""

    UNREACHED = auto()
    UNDECIDED = auto()
    TRIMMED_ELSEWHERE = auto()
    UNAPPLIED = auto()
    LOST = auto()


class ReplacementReason(Enum):
    """Why missing entries may be replaced with placeholders."""

    NO_RECORDS = auto()
    GIVEN_UP = auto()
    GIVEN_UP_ELSEWHERE = auto()


@frozen
class MissingRun:
    """Consecutive entries that a replica lacks, and the result of the search for them."""

    indexes: range
    readable: range
    """The offsets of their records that a reader may still ask for."""
    applied_index: int
    raft_start: int
    """The replica's state no longer needs the entries before this index."""
    has_unreached_sources: bool
    has_unproved_copies: bool
    trimmed_elsewhere_before: int
    """Another replica's log begins at this index."""
    placeholders_elsewhere: frozenset[int]

    def __post_init__(self) -> None:
        assert self.indexes, "a run has at least one entry"
        assert self.indexes.start > 0, "log indexes begin at 1"

    @property
    def is_applied(self) -> bool:
        return self.indexes[-1] <= self.applied_index

    @property
    def is_trimmed_elsewhere(self) -> bool:
        return self.indexes.start < self.trimmed_elsewhere_before


def recovery_prospect(run: MissingRun) -> RecoveryProspect:
    if run.has_unreached_sources:
        return RecoveryProspect.UNREACHED
    if run.has_unproved_copies:
        return RecoveryProspect.UNDECIDED
    if run.is_trimmed_elsewhere and run.readable:
        return RecoveryProspect.TRIMMED_ELSEWHERE
    return RecoveryProspect.LOST if run.is_applied else RecoveryProspect.UNAPPLIED


def replacement_reason(run: MissingRun, named: range) -> ReplacementReason | None:
    """Return why `run` may be replaced, or None if it may not. An operator has given up the offsets in `named`."""
    if not run.is_applied:
        return None
    is_lost = recovery_prospect(run) is RecoveryProspect.LOST
    if not run.readable:
        return ReplacementReason.NO_RECORDS if is_lost or run.indexes.stop <= run.raft_start else None
    if is_lost and named.start <= run.readable.start and run.readable.stop <= named.stop:
        return ReplacementReason.GIVEN_UP
    if run.placeholders_elsewhere.issuperset(run.indexes):
        return ReplacementReason.GIVEN_UP_ELSEWHERE
    return None
