"""Compaction policy: the leader decides when and how far a partition is compacted, and proposes a ``CompactCommand``.

Whole extents of the log move into the compacted segment, oldest first::

    segment  |  a  |  b  |     c     |  d  |  e  |  ...  newest
                                     ^ compaction target

The target never passes:

- what readers need: the last stable offset, and the positions of queue groups, which read only the log;
- the topic's `min_lag_ms`;
- the entries that a lagging replica still has to receive by appends, as with trims;
- the newest batch, until the partition has been idle for ``LITTLE_MS``. After that the log may end in offsets without
  records. Some clients track only the offsets of batches, so they are sent an empty batch for these offsets. Nodes
  before cluster version ``COMPACTED_END`` send none to Kafka clients, so until then the newest batch always stays.

Compaction runs when enough of a partition is uncompacted (`min_dirty_percent`), or when the uncompacted records have
waited long enough (`max_lag_ms`). The command also says which tombstones have been in the segment long enough to be
removed. A command is proposed for those even if nothing new was written.

A leader proposes nothing until it has reached the previous target itself, so segments are never far behind unless a
disk is. Retention removes old records from the log by trims. ``expiry`` applies retention to the segment, because only
the store knows how old its records are.
"""

from __future__ import annotations

from collections.abc import Callable

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.core.partition import commands
from raftmq.core.partition.commands import CompactCommand
from raftmq.core.partition.compaction import next_command, tombstone_horizon
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.errors import RaftError
from raftmq.node.replica.log import Extents, Proposal, Stamp
from raftmq.node.replica.replica import Replica

LITTLE_BYTES = 1024 * 1024
LITTLE_MS = 15_000
"""Less than ``LITTLE_BYTES`` is compacted only once it is this old, because each command costs a log entry."""


@frozen
class CompactionSettings:
    """A topic's log compaction settings: how long tombstones are kept, the minimum and maximum compaction lag, and the
    minimum dirty ratio. Times are in milliseconds.
    """

    delete_retention_ms: int = 86_400_000
    min_lag_ms: int = 0
    max_lag_ms: int = 0
    """0 means no limit."""
    min_dirty_percent: int = 50
    has_moved_keys: bool = False
    """Whether partitions were added to the topic, so that a key may have records in several of them. Readers then take
    the record with the latest append time. A tombstone is never removed, because the value that it hides may be in
    another partition, where nothing replaces it."""


def plan_compaction(
    extents: Extents,
    compaction: CompactionSettings,
    *,
    folded: Offset,
    base_bytes: int,
    most: Offset,
    wall_ms: int,
    needed_from: LogIndex,
    held_bytes_max: int,
    little_ms: int = LITTLE_MS,
) -> tuple[Offset, LogIndex] | None:
    """Return the offset and the log index up to which the partition should be compacted now, or None if compaction is
    not worthwhile.

    `folded` is the offset up to which the partition is already compacted, and `most` is the highest offset that it may
    be compacted to. `needed_from` is the first entry that a lagging replica lacks. Up to `held_bytes_max` bytes of
    entries are kept for that replica.
    """
    ready = _count_compactable_extents(extents, compaction, most, wall_ms, little_ms)
    ready = extents.deletable_count(ready, needed_from, held_bytes_max)
    new = [extents[at] for at in range(ready) if extents[at].next_offset > folded and extents[at].record_bytes]
    if not new:
        return None
    size = sum(extent.record_bytes for extent in new)
    age_ms = wall_ms - max(new[0].first_wall_ms, extents.restored_ms)
    if not 0 < compaction.max_lag_ms <= age_ms:
        if size < LITTLE_BYTES and age_ms < little_ms:
            return None
        if 100 * size < compaction.min_dirty_percent * (size + base_bytes):
            return None
    last = extents[ready - 1]
    return last.next_offset, LogIndex(last.last_index + 1)


def _count_compactable_extents(
    extents: Extents, compaction: CompactionSettings, most: Offset, wall_ms: int, quiet_ms: int
) -> int:
    """Return how many of the oldest ranges of log entries may be compacted now. They must end by offset `most` and be
    older than the topic's minimum compaction lag.
    """
    end = max((at for at in range(len(extents)) if extents[at].record_bytes), default=0)
    if extents and extents.age_ms(extents[end], wall_ms) >= quiet_ms:
        end += 1
    for at in range(end):
        extent = extents[at]
        if extent.next_offset > most or extents.age_ms(extent, wall_ms) < compaction.min_lag_ms:
            return at
    return end


class Compactor:
    """Proposes compaction targets for the partitions that this node leads. ``log_maintenance`` calls it
    periodically."""

    def __init__(self, hold: Callable[[GroupId, Offset], bool]) -> None:
        """Create the compaction policy. The callback `hold` saves a separate copy of the records that work queues
        (queue groups) still need (see ``LogMaintenance.set_pre_trim_callback``).
        """
        self.settings: dict[GroupId, CompactionSettings] = {}
        """The settings of the partitions of compacted topics."""
        self.little_ms = LITTLE_MS
        self._save_needed_records = hold
        self._groups_with_proposal: set[GroupId] = set()
        """Groups with an undecided ``CompactCommand`` that this node proposed."""

    def propose(self, replica: Replica, stamp: Stamp, needed_from: LogIndex, held_bytes_max: int) -> bool:
        """If compaction is due in the partition that `replica` leads, propose a command with the offset to compact up
        to. Return whether it was proposed. `stamp` holds the current time on the log's monotonic clock and on the wall
        clock.
        """
        machine = replica.machine
        wanted = self.settings.get(replica.id)
        if wanted is None or replica.id in self._groups_with_proposal or not isinstance(machine, PartitionMachine):
            return False
        if replica.compaction_state.is_due(replica):
            return False
        command = self._build_compact_command(replica, machine, wanted, stamp.wall_ms, needed_from, held_bytes_max)
        if command is None:
            return False

        def on_done(_answer: object) -> None:
            self._groups_with_proposal.discard(replica.id)

        try:
            replica.propose_command(
                Proposal(commands.COMPACT_COMMAND_VERSION, 0, commands.encode(command), stamp=stamp), on_done
            )
        except RaftError:
            return False  # leadership is being transferred, or the quorum is slow: retry at the next check
        self._groups_with_proposal.add(replica.id)
        return True

    def _build_compact_command(
        self,
        replica: Replica,
        machine: PartitionMachine,
        wanted: CompactionSettings,
        wall_ms: int,
        needed_from: LogIndex,
        held_bytes_max: int,
    ) -> CompactCommand | None:
        target = machine.compaction_target
        segment = replica.compaction_state.segment
        before, index = (Offset(0), LogIndex(1)) if target is None else (target.before, target.index)
        most = self._compaction_limit(replica.id, machine)
        if most < before:
            return None  # a queue group is reading the compacted part, and needs its tombstones too
        planned = plan_compaction(
            replica.extents,
            wanted,
            folded=before,
            base_bytes=0 if segment is None else segment.size,
            most=most,
            wall_ms=wall_ms,
            needed_from=needed_from,
            held_bytes_max=held_bytes_max,
            little_ms=self.little_ms,
        )
        gone = Offset(0)
        if target is not None and wanted.has_moved_keys:
            gone = target.deletions_before
        elif target is not None:
            gone = tombstone_horizon(target, wall_ms, wanted.delete_retention_ms, replica.extents.restored_ms)
        if planned is None and (target is None or gone == target.deletions_before):
            return None
        if planned is not None:
            before, index = planned
        return next_command(target, before, index, gone, wall_ms)

    def _compaction_limit(self, group_id: GroupId, machine: PartitionMachine) -> Offset:
        """Return the highest offset up to which the log can be compacted. In-flight and delayed messages of work queues
        (queue groups) are first copied to separate storage, because they would hold back compaction.
        """
        most = machine.compactable_before()
        queues = machine.queues
        if queues and most < (idle := min(machine.last_stable_offset, queues.finished_below_offset())):
            self._save_needed_records(group_id, idle)
        return most
