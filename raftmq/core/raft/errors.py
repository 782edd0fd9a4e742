"""The errors of the consensus core. Each RaftError means that nothing was changed.

RaftError
├── NotLeader            send the request to the leader, or wait while leadership is being transferred
├── TooMuchUncommitted   the quorum is gone or slow: back off
├── MembershipRefused    a change is in progress, or the target is invalid
└── TransferRefused      the target may not lead

``HistoryConflict`` is not a RaftError: it means that a guarantee of the cluster was broken earlier.
"""

from __future__ import annotations


class RaftError(Exception):
    """The base class of the errors with which ``RaftNode`` rejects a request."""


class NotLeader(RaftError):
    """This replica is not the leader, or is transferring its leadership."""


class TooMuchUncommitted(RaftError):
    """A proposal was rejected because the uncommitted entries would exceed ``max_uncommitted_bytes``."""


class MembershipRefused(RaftError):
    """A membership change was rejected, because the target configuration is invalid or cannot be applied yet."""


class TransferRefused(RaftError):
    """A leadership transfer was rejected: the target is unknown, a learner, suspected of data loss, or this replica."""


class HistoryConflict(AssertionError):
    """The leader's log contradicts an entry that this replica has committed.

    This cannot happen if disks keep what they synced: a majority of the group's disks lost entries, or was restored
    from copies that do not match this one.
    """
