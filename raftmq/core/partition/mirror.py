"""The replicated state that lets a mirror copy each record exactly once, and lets a promotion stop it.

A mirrored batch is valid only if both of these hold:

- Every offset since the partition was created or demoted was written by a mirror. The partition is then a prefix of its
  source, and its end is the mirror's only checkpoint. A mirror names that end in each request, so a request that is
  repeated, late or sent by a second mirror is rejected.
- The partition has not been fenced by a ``FenceMirrorCommand``. A topic becomes writable only after all of its
  partitions are fenced, so no mirrored batch can follow an application's record, however stale a node's metadata is.

As for every batch, the leader decides (``replica.leader.mirror``) and each replica asserts the decision.

A ``DemoteCommand`` is the reverse of a fence: the partition accepts a mirror again, and rejects all other writers. It
is in the log, so it also binds a later leader whose metadata is stale. Both commands carry the topic's epoch, which
rises with each demotion. They take effect only in the order demotion, fence, demotion in a higher epoch, so a delayed
command cannot undo a later one.
"""

from __future__ import annotations

from dataclasses import replace

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Offset

FINDINGS_MAX = 200
FINDING_TEXT_MAX = 600
"""The limits on the comparison in a report, which the partition stores."""


@frozen
class MirrorState:
    """A partition's mirroring progress, and whether a promotion has stopped the mirror. A partition that was never
    mirrored keeps the defaults.
    """

    end_offset: Offset = Offset(0)
    """The offset after the last mirrored batch."""
    source_end_offset: Offset = Offset(0)
    """The end of the source partition, according to that batch."""
    wall_ms: int = 0
    """When that batch was appended."""
    is_fenced: bool = False
    epoch: int = 0
    """The epoch of the last demotion or fence."""
    is_demoted: bool = False
    """Whether the partition rejects the records of all writers but a mirror."""

    def as_fenced(self, epoch: int) -> MirrorState:
        return self if epoch < self.epoch else replace(self, is_fenced=True, epoch=epoch, is_demoted=False)

    def as_demoted(self, epoch: int, end_offset: Offset) -> MirrorState:
        """Return the state after a demotion of a partition that ends at `end_offset`."""
        if (epoch, False) < (self.epoch, self.is_fenced):
            return self
        return MirrorState(end_offset, end_offset, epoch=epoch, is_demoted=True)

    def may_append_at(self, base_offset: Offset) -> bool:
        """Return whether a batch mirrored from another cluster may be appended at `base_offset`. Mirroring must not
        have been stopped, and the batch must continue where the mirror left off.
        """
        return not self.is_fenced and base_offset == self.end_offset


NO_MIRROR = MirrorState()
