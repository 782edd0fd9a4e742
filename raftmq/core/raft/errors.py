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
    """Accepting the entry would hold more than ``max_uncommitted_bytes`` that no quorum has confirmed."""


class MembershipRefused(RaftError):
    """The configuration cannot be changed to the target, or not now."""


class TransferRefused(RaftError):
    """The target is unknown, a learner, suspect, or this replica itself."""


class HistoryConflict(AssertionError):
    """The leader's log contradicts an entry that is committed here.

    This cannot happen if disks keep what they synced: a majority of the group's disks lost entries, or was restored
    from copies that do not match this one.
    """
