"""Refusals of the consensus core. Each one means: nothing was changed.

RaftRefusal
├── NotLeader            ask the leader (or wait: leadership is being handed over)
├── TooMuchUncommitted   the quorum is gone or slow: back off
├── MembershipRefused    a change is under way, or the target makes no sense
└── TransferRefused      the target may not lead

``HistoryConflict`` is none of them: a promise of the cluster was broken before this replica was asked.
"""

from __future__ import annotations


class RaftError(Exception):
    """Base of everything that ``RaftNode`` refuses to do."""


class NotLeader(RaftError):
    """This replica does not lead, or is handing its leadership over."""


class TooMuchUncommitted(RaftError):
    """Accepting the entry would hold more than ``max_uncommitted_bytes`` that no quorum has confirmed."""


class MembershipRefused(RaftError):
    """The configuration cannot be changed to the target, or not now."""


class TransferRefused(RaftError):
    """The target is unknown, a learner, suspect, or this replica itself."""


class HistoryConflict(AssertionError):
    """The leader's log contradicts an entry that is committed here. With disks that keep what they synced this cannot
    happen: a majority of the group's disks lost entries, or was put back from copies that do not fit this one."""
