"""How far a partition's log is compacted: a target that all replicas have in common, and reach at their own pace.

Beside its log each replica of a compacted partition keeps a *base*, with what is left of the records that the log has
lost. A ``CompactCommand`` only sets the target; entry after entry then moves from the log into the base::

    offsets    0 ............ F ......... before .............. committed
               base: newest of each key │ log: every entry, chained

**What a base holds is a function of the log's prefix and of three offsets** (``replica.compaction.segment``), whichever
way led there: F, up to where entries were moved; T (`deletions_before`); and the log's start. All three only grow, and
so does the target. So replicas may be at different places, and are equal where these offsets are.

**Why nothing is lost that a reader may still need.** The target is never above

- the last stable offset. Below it every transaction is decided, for good: what was aborted never enters a base, what
  was committed does.
- what a queue group needs: they read the log alone (``queues.machine``), and begin at the target at the earliest.

and it never falls. Where a command asks for more than that, or for less than there is, nothing of it is done: the
leader looks again.

**Deletions** (records without a value) replace what was written of their key before, and stay for a time: whoever has
read the old value needs to meet the deletion. *Points* tell when each fold was proposed. Since then nobody begins to
read values that a deletion before the point has replaced, and so it may go once the point is old enough. (A replica
that folds late still gives them out until it has; its readers have so much less time, as with replicas of Kafka's.)
Points are few: where one is left out, its deletions wait for the next one, and so stay longer, never shorter.

**Transactions that were aborted** are known by a replica for as long as its own log has their batches, whatever the
target is (``PartitionMachine.log_begins``). They are the one part of a partition's state in which replicas may differ.
A replica that folds late still needs them; and a snapshot, which brings the log of its source, brings those of that
log.
"""

from __future__ import annotations

from raftmq.common.ids import LogIndex, Offset
from raftmq.core.partition.commands import CompactCommand, CompactionPoint

POINTS_MAX = 16
"""With so many a deletion stays about a tenth longer than it has to."""


def accepted(
    present: CompactCommand | None, asked: CompactCommand, most: Offset, last: LogIndex
) -> CompactCommand | None:
    """The target after `asked` was applied as entry `last`. `most`: the highest that it may have. Every replica decides
    alike."""
    if asked.before > most or asked.index > last:
        return present
    if present is not None and not (
        present.before <= asked.before
        and present.index <= asked.index
        and present.deletions_before <= asked.deletions_before
    ):
        return present
    return asked


def following(
    present: CompactCommand | None, before: Offset, index: LogIndex, deletions_before: Offset, wall_ms: int
) -> CompactCommand:
    """What a leader proposes after `present` at `wall_ms`, the time stamp of the command's own entry."""
    points = [] if present is None else [point for point in present.points if point.before > deletions_before]
    if before > (present.before if present is not None else 0):
        points.append(CompactionPoint(before, wall_ms))
    while len(points) > POINTS_MAX:
        # The one whose deletions wait the shortest time for the next point; never the newest.
        least = min(range(len(points) - 1), key=lambda at: points[at + 1].wall_ms - points[at].wall_ms)
        del points[least]
    return CompactCommand(before, index, deletions_before, tuple(points))


def old_deletions(target: CompactCommand, wall_ms: int, retention_ms: int, restored_ms: int = 0) -> Offset:
    """The deletions before this offset were readable for `retention_ms` at `wall_ms`. `restored_ms`: when the cluster
    was restored from a backup; the time before does not count."""
    old = [point.before for point in target.points if max(point.wall_ms, restored_ms) + retention_ms <= wall_ms]
    return max([target.deletions_before, *old])
