"""Tracks the offset up to which a partition's log should be compacted, called the target. All replicas share the
target, and each compacts up to it at its own pace.

Next to its log, each replica of a compacted partition keeps a *compacted segment* with the surviving records of entries
that have left the log. A ``CompactCommand`` only sets the target. The log cleaner then moves entries from the log into
the segment, one after another::

    offsets    0 ..................... F ......... before .............. committed
         segment: latest value per key │ log: every entry, chained

**The content of a segment depends only on the log's prefix and on three offsets** (``replica.compaction.segment``), not
on the steps that produced it. They are F, up to which entries were moved; T, which is `deletions_before`; and the log
start offset. All three only grow, as does the target. So replicas may be at different stages, and their segments are
equal whenever these offsets are.

**Compaction loses nothing that a reader may still need.** The target never falls, and it is never above:

- The last stable offset. Below it, every transaction is finally decided: aborted records never enter a segment, and
  committed ones do.
- The first record that a queue group needs. A group that starts before the target reads the segment, like a consumer,
  and the target rests until the group has passed it. Share groups never hold it back.

A command that exceeds these bounds, or that would lower the target, is ignored entirely. The leader then computes a new
one.

**Tombstones** (records without a value) replace the earlier records of their key. They are retained for a time, because
a consumer that has read the old value must also see the tombstone. *Points* record when each target was proposed. From
that time on, no consumer starts to read values that a tombstone before the point has replaced, so the tombstone may be
removed once the point is old enough. (A replica that compacts late serves those values until it does, and its consumers
have that much less time. The same is true in Kafka.) Only a few points are kept. When one is dropped, its tombstones
wait for the next point, so they stay longer, never shorter.

**Aborted transactions** are remembered by a replica for as long as its own log holds their batches, regardless of the
target (``PartitionMachine.log_begins``). They are the only part of a partition's state in which replicas may differ. A
replica that compacts late still needs them. A snapshot carries the log of its source, and so it also carries the
aborted transactions of that log.
"""

from __future__ import annotations

from raftmq.common.ids import LogIndex, Offset
from raftmq.core.partition.commands import CompactCommand, CompactionPoint

POINTS_MAX = 16
"""With this many points, a tombstone is retained about a tenth longer than necessary."""


def effective_command(
    present: CompactCommand | None, asked: CompactCommand, most: Offset, last: LogIndex
) -> CompactCommand | None:
    """Return the log compaction command that is in force after `asked` is applied. That is `asked` if its offsets are
    within bounds and do not move backwards, and otherwise the current command, `present`.

    `last` is the index of the entry, and `most` is the highest offset allowed. The result is the same on every replica.
    """
    if asked.before > most or asked.index > last:
        return present
    if present is not None and not (
        present.before <= asked.before
        and present.index <= asked.index
        and present.deletions_before <= asked.deletions_before
    ):
        return present
    return asked


def next_command(
    present: CompactCommand | None, before: Offset, index: LogIndex, deletions_before: Offset, wall_ms: int
) -> CompactCommand:
    """Build the command that advances log compaction to the offset `before`. `present` is the compaction command in
    force, and `wall_ms` is the timestamp of the new log entry.
    """
    points = [] if present is None else [point for point in present.points if point.before > deletions_before]
    if before > (present.before if present is not None else 0):
        points.append(CompactionPoint(before, wall_ms))
    while len(points) > POINTS_MAX:
        # Drop the point whose tombstones have the shortest wait for the next point, but never the newest.
        least = min(range(len(points) - 1), key=lambda at: points[at + 1].wall_ms - points[at].wall_ms)
        del points[least]
    return CompactCommand(before, index, deletions_before, tuple(points))


def tombstone_horizon(target: CompactCommand, wall_ms: int, retention_ms: int, restored_ms: int = 0) -> Offset:
    """Return the offset before which log compaction may remove tombstones, because they have been readable for
    `retention_ms` as of `wall_ms`.

    `restored_ms` is when the cluster was restored from a backup. Time before that does not count.
    """
    old = [point.before for point in target.points if max(point.wall_ms, restored_ms) + retention_ms <= wall_ms]
    return max([target.deletions_before, *old])
