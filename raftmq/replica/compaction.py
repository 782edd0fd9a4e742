"""When a partition is compacted, and how far: decided by its leader, which proposes a ``FoldCommand``.

Extents of the log move into the base whole, the oldest first::

    base  |  a  |  b  |     c     |  d  |  e  |  ...  newest
                                  ^ no further than

- readers need: the last stable offset, and queue groups, which read the log alone;
- the topic wants: `min_lag_ms`;
- a replica needs that is behind, as with trims: what it still has to get by appends;
- the newest batch, until the partition has been quiet for ``LITTLE_MS``. After that the log may end in offsets without
  records. Some clients go by the offsets of batches alone, so they are sent an empty batch for these offsets. Nodes
  before cluster version ``COMPACTED_END`` send none to Kafka's clients, so until then the newest batch always stays.

It is worth the work where much of a partition is new (`min_dirty_percent`), or where what is new has waited for long
enough (`max_lag_ms`). A command also says which deletions may go, since they have been in the bases for long enough;
for these one is proposed, too, if nothing new was written.

A leader proposes nothing while it has yet to do what was decided before: so bases are never far behind, unless a disk
is. What becomes too old for the topic's retention goes by trims. Of a base that is ``Expiry``'s affair: only the store
knows how old its records are.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from raftmq.errors import RaftmqError
from raftmq.frozen import frozen
from raftmq.ids import Generation, GroupId, LogIndex, Offset
from raftmq.pace import next_turn
from raftmq.partition import commands
from raftmq.partition.commands import FoldCommand, TrimCommand
from raftmq.partition.compaction import following, old_deletions
from raftmq.partition.machine import PartitionMachine
from raftmq.ports import Clock
from raftmq.raft.errors import RaftRefusal
from raftmq.replica.base import expired_before, oldest_record
from raftmq.replica.log import Extents, Proposal

if TYPE_CHECKING:
    from raftmq.replica.manager import ReplicaManager
    from raftmq.replica.replica import Replica
    from raftmq.replica.snapshots import LogReader

LITTLE_BYTES = 1024 * 1024
LITTLE_MS = 15_000
"""Less than that waits until it is so old, and goes together: each command is an entry."""


@frozen
class Compaction:
    """What a compacted topic asks of its partitions: see the settings of the same names. Times in milliseconds."""

    delete_retention_ms: int = 86_400_000
    min_lag_ms: int = 0
    max_lag_ms: int = 0
    """0: no such time."""
    min_dirty_percent: int = 50
    has_moved_keys: bool = False
    """Partitions were added to the topic, so a key may have records in several of them. Readers then take the record
    with the latest append time. A tombstone is never removed, because the value that it hides may be in another
    partition, where nothing replaces it."""
    includes_newest: bool = False
    """Whether the cluster version allows the newest batch of a partition to be compacted."""


def plan_fold(
    extents: Extents,
    compaction: Compaction,
    *,
    folded: Offset,
    base_bytes: int,
    most: Offset,
    wall_ms: int,
    needed_from: LogIndex,
    held_bytes_max: int,
    little_ms: int = LITTLE_MS,
) -> tuple[Offset, LogIndex] | None:
    """(first offset, first entry) that the log is to keep, or None where it would not be worth it.

    `folded`: how far the partition is compacted by now. `most`: the highest offset that it may be compacted to.
    `needed_from`: the first entry that a replica which is waited for does not have. Entries are kept for it as long as
    they are at most `held_bytes_max`.
    """
    ready = _ready(extents, compaction, most, wall_ms, little_ms)
    ready = extents.releasable(ready, needed_from, held_bytes_max)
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


def _ready(extents: Extents, compaction: Compaction, most: Offset, wall_ms: int, quiet_ms: int) -> int:
    """How many of the oldest extents may go, as far as readers and the topic are concerned."""
    end = max((at for at in range(len(extents)) if extents[at].record_bytes), default=0)
    if compaction.includes_newest and extents and extents.age_ms(extents[end], wall_ms) >= quiet_ms:
        end += 1
    for at in range(end):
        extent = extents[at]
        if extent.next_offset > most or extents.age_ms(extent, wall_ms) < compaction.min_lag_ms:
            return at
    return end


class Compactor:
    """Proposes folds for the partitions that this node leads, in the rhythm of ``log_maintenance``."""

    def __init__(self, hold: Callable[[GroupId, Offset], bool]) -> None:
        """`hold`: see ``LogMaintenance.hold_before_trim``."""
        self.settings: dict[GroupId, Compaction] = {}
        """Of compacted topics."""
        self.little_ms = LITTLE_MS
        self._hold = hold
        self._proposed: set[GroupId] = set()
        """With a fold that was proposed here, and is not decided yet."""

    def propose(self, group: Replica, stamp: tuple[int, int], needed_from: LogIndex, held_bytes_max: int) -> bool:
        """Whether there is a proposal for `group`, which is led here. `stamp`: that of a draft made now."""
        machine, wanted = group.machine, self.settings.get(group.id)
        if wanted is None or group.id in self._proposed or not isinstance(machine, PartitionMachine):
            return False
        if group.folding.is_due(group):
            return False
        command = self._command(group, machine, wanted, stamp[1], needed_from, held_bytes_max)
        if command is None:
            return False

        def done(_answer: object) -> None:
            self._proposed.discard(group.id)

        try:
            group.propose_command(Proposal(commands.FOLD_VERSION, 0, commands.encode(command), stamp=stamp), done)
        except RaftRefusal:
            return False  # leadership is being handed over, or the quorum is slow: the next round will do
        self._proposed.add(group.id)
        return True

    def _command(
        self,
        group: Replica,
        machine: PartitionMachine,
        wanted: Compaction,
        wall_ms: int,
        needed_from: LogIndex,
        held_bytes_max: int,
    ) -> FoldCommand | None:
        fold, base = machine.fold, group.folding.base
        before, index = (Offset(0), LogIndex(1)) if fold is None else (fold.before, fold.index)
        planned = plan_fold(
            group.extents,
            wanted,
            folded=before,
            base_bytes=0 if base is None else base.size,
            most=self._most(group.id, machine),
            wall_ms=wall_ms,
            needed_from=needed_from,
            held_bytes_max=held_bytes_max,
            little_ms=self.little_ms,
        )
        gone = Offset(0)
        if fold is not None and wanted.has_moved_keys:
            gone = fold.deletions_before
        elif fold is not None:
            gone = old_deletions(fold, wall_ms, wanted.delete_retention_ms, group.extents.restored_ms)
        if planned is None and (fold is None or gone == fold.deletions_before):
            return None
        if planned is not None:
            before, index = planned
        return following(fold, before, index, gone, wall_ms)

    def _most(self, group_id: GroupId, machine: PartitionMachine) -> Offset:
        """What queue groups have on their hands, or put off, is put aside before: it would hold the rest back."""
        most, queues = machine.foldable_before(), machine.queues
        if queues and most < (idle := min(machine.last_stable_offset, queues.done_below())):
            self._hold(group_id, idle)
        return most


class Expiry:
    """Removes what is too old, or too much, for topics that compact *and* delete, from the bases of partitions that
    this node leads. Older than any entry of the log, it has to go before anything of that does."""

    INTERVAL_S = 5.0

    def __init__(self, replicas: ReplicaManager, reader: LogReader, clock: Clock) -> None:
        self._replicas = replicas
        self._reader = reader
        self._clock = clock
        self._oldest: dict[Generation, Offset] = {}
        """The first record that each base had at the last check. Records are only added after it, so the next check
        starts there and does not pass the rows of replaced records again."""

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await next_turn(self.INTERVAL_S)
            led = self._replicas.led.items()
            self._oldest = {
                one.generation: self._oldest[one.generation] for _, one in led if one.generation in self._oldest
            }
            for group_id in sorted(group_id for group_id, group in led if group.folding.base is not None):
                await self.expire(group_id)

    async def expire(self, group_id: GroupId) -> bool:
        """Whether there is a proposal for the group."""
        group, retention = self._replicas.group(group_id), self._replicas.maintenance.retention(group_id)
        base = None if group is None else group.folding.base
        if group is None or not retention or base is None or not base.records or not group.can_serve():
            return False
        stamp = group.stamp(self._clock.tick(), self._clock.wall_ms())
        until_ms = stamp[1] - retention.age_ms if retention.age_ms else 0
        if group.extents.restored_ms > until_ms:
            until_ms = 0  # the time between a backup and its restore does not count
        spare = base.size + group.extents.size - retention.size_bytes if retention.size_bytes else 0
        generation = group.generation
        try:
            find = partial(oldest_record, generation=generation, begin=self._oldest.get(generation, base.log_start))
            begin = self._oldest[generation] = await self._reader.read(find, generation, "a base")
            work = partial(expired_before, generation=generation, until_ms=until_ms, spare=spare, begin=begin)
            start = await self._reader.read(work, generation, "a base")
        except RaftmqError:
            return False  # whoever folds, or reads, meets it too
        if self._replicas.group(group_id) is not group or not group.can_serve():
            return False
        kept_from = self._replicas.maintenance.consumed_positions.kept_from(group_id, self._clock.tick())
        start = start if kept_from is None else min(start, kept_from)
        if start <= group.machine.log_start_offset:
            return False
        stamp = group.stamp(self._clock.tick(), self._clock.wall_ms())
        command = commands.encode(TrimCommand(start))
        try:
            group.propose_command(Proposal(commands.VERSION, 0, command, stamp=stamp), lambda _: None)
        except RaftRefusal:
            return False
        self._replicas.touch(group_id)
        return True
