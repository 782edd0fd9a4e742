"""The work that leaders do for their queue groups in the background, whether or not a worker calls.

- Groups: new, altered and deleted groups are registered in the partition. This happens at once when the metadata
  changes or a leadership begins.
- Time: leases expire and records become due even if no worker requests messages.
- Overflow: groups beyond their depth limit drop records, if their settings say so.
- Holding: records that a queue still needs are copied out of the log (*held*) before a trim removes them. So
  are a few undelivered records that keep many acknowledged ones in the log.

Once a second, the task visits the partitions that need it. What a visit does depends only on the partition's applied
state, the metadata and the time. So a partition is visited only after one of the first two has changed, or when the
deadline that its last visit returned has passed. A visit that leaves work unfinished returns a deadline of now. Idle
queues cost nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

import structlog

from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, NodeId, Offset, QueueId, Term
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.immutable_maps import differences
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import Drop, HoldRecordCopy, OverflowDropped
from raftmq.core.partition.queues.delivery_state import Now
from raftmq.core.partition.queues.state_machine import Queues
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.errors import RaftmqError
from raftmq.node.background_tasks import start_supervised
from raftmq.node.partition.leader.depth_limits import QueueGroupDepth, depth_calculators
from raftmq.node.partition.log_maintenance import LogMaintenance
from raftmq.node.partition.maintenance_schedule import Deadlines
from raftmq.node.queues.driver import QueueDriver
from raftmq.node.queues.group_calls import STEP_TIMEOUT_MS, GroupCalls
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.queues.lease_grace import is_excused_by_overload
from raftmq.node.queues.outputs import ENTRY_BYTES
from raftmq.node.queues.read_ahead import WAITING_MAX
from raftmq.node.queues.record_cache import encode_held_record
from raftmq.node.replica.log import Extents
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.node.scheduling.scheduler import RIDE_ALONG_MS, iterate_with_pauses

_log = structlog.get_logger(__name__)

INTERVAL_S = 1.0
COMMIT_NOTICE_MS = 250
"""How long the followers of a pure queue may wait to learn of a commit, unless the node is loaded. Nobody reads from
them, and the notice can usually share a message with the next acknowledgement or record."""
ENQUEUE_STEP = 10_000
"""Number of records that are enqueued before it is decided again what a group drops."""
HOLD_STEP = 64
"""Number of records that one entry copies out of the log before a trim. Each is written to the log again in full."""
HOLD_STEPS_MAX = 8
"""Number of such entries that the partitions of a node have in flight together."""
SPARSE_SHARE, SPARSE_RECORDS_MAX, SPARSE_BYTES_MIN = 16, 8_192, 4 * 1024 * 1024
"""Undelivered records are copied out of a range of the log if they are at most one in SPARSE_SHARE of its records, and
it has at least SPARSE_BYTES_MIN. One visit looks at no more than SPARSE_RECORDS_MAX of them."""
HELD_BYTES_MAX = 64 * 1024 * 1024
"""Maximum size of the records that one partition keeps outside its log."""


@frozen
class TopicQueueGroups:
    """The queue groups of a partition's topic, according to the cluster metadata."""

    groups: Sequence[QueueGroupRecord]
    known_below: int
    """A group with a lower id that is not among `groups` was deleted, or belongs to another topic."""


class QueueMaintenance:
    """The background task for the queue groups of the partitions that this node leads.

    ``groups_of`` returns the groups of a partition, or None if this node cannot tell. `held_bytes_max` limits the
    records that one partition holds outside its log.
    """

    def __init__(
        self,
        queues: LocalQueues,
        replicas: ReplicaManager,
        maintenance: LogMaintenance,
        groups_of: Callable[[GroupId], TopicQueueGroups | None],
        held_bytes_max: int = HELD_BYTES_MAX,
    ) -> None:
        self.held_bytes_max = held_bytes_max
        self._queues = queues
        self._replicas = replicas
        self._log_maintenance = maintenance
        self._groups_of = groups_of
        self._deadlines = Deadlines()
        self._groups_warned_as_blocked: set[tuple[GroupId, int]] = set()
        """Groups for which the warning about too many waiting records was logged."""
        self._drops_in_flight: dict[tuple[GroupId, QueueId], Term] = {}
        self._hold_tasks: dict[GroupId, asyncio.Task[None]] = {}
        self._hold_step_semaphore = asyncio.Semaphore(HOLD_STEPS_MAX)
        self._full_held_storage: dict[GroupId, tuple[int, Offset | None]] = {}
        """The bytes kept outside the log when a record last did not fit, and the offset of that record."""
        self._unreadable_offsets: dict[GroupId, Offset] = {}
        """The record that could not be read when it was to be copied out of the log."""
        maintenance.set_pre_trim_callback(self.hold)

    async def run(self) -> None:
        """Run every second until cancelled."""
        while True:
            await sleep_until_aligned(INTERVAL_S)
            self._queues.expire()
            async for partition in iterate_with_pauses(self._take_due_partitions()):
                self._check_partition(partition)

    def _take_due_partitions(self) -> list[GroupId]:
        """Return the partitions that have changed or whose deadline has passed."""
        replicas = self._replicas
        clock = self._queues.clock
        changed = self._log_maintenance.changed_queues
        self._log_maintenance.changed_queues = set()
        changed.update(self._deadlines.take_due(clock.tick(), clock.wall_ms()))
        return sorted(replicas.led_replicas.keys() & changed)

    def on_metadata_changed(self, before: MetadataImage, image: MetadataImage) -> None:
        """Apply a change of the cluster metadata. New and altered queue groups are updated at once, and other changes
        are handled in the next maintenance run."""
        groups = differences(before.queue_groups, image.queue_groups)
        for topic in map(image.topic_by_id, sorted({group.topic_id for _, group in groups if group})):
            for partition in () if topic is None else topic.partitions:
                self._check_partition(partition.group)
        # A group's stored settings also depend on the number of partitions and on the cluster version.
        topics = [new for _, new in differences(before.topics, image.topics)]
        topics += [image.topic_by_id(old.topic_id) for old, new in groups if old and not new]
        changed = self._log_maintenance.changed_queues
        changed.update(partition.group for topic in topics if topic for partition in topic.partitions)
        if image.cluster_version != before.cluster_version:
            changed.update(self._replicas.led_replicas)

    def on_leadership_began(self, replica: Replica) -> None:
        """Maintain a partition's queue groups as soon as this node starts serving as its leader."""

        def serves(_is_leader: bool) -> None:
            asyncio.get_running_loop().call_soon(self._check_partition, replica.id)  # after the current round

        if isinstance(replica.machine, PartitionMachine):
            self._replicas.barriers.when_serving(replica, serves)

    def _check_partition(self, partition: GroupId) -> None:
        replica = self._replicas.led_replicas.get(partition)
        clock = self._queues.clock
        if replica is None or not isinstance(replica.machine, PartitionMachine):
            return
        wait_ms: int | None = 0
        if replica.can_serve():
            delay_ms = RIDE_ALONG_MS if self._queues.flow.scheduler.was_loaded else COMMIT_NOTICE_MS
            replica.node.delay_commit_notices(delay_ms if replica.machine.queues.deletes_on_ack() else 0)
            wait_ms = self._maintain(partition, replica.machine, replica.extents)
        self._deadlines.set(replica, wait_ms, clock.tick(), clock.wall_ms())

    def _maintain(self, partition: GroupId, machine: PartitionMachine, extents: Extents) -> int | None:
        """Start the maintenance of a partition's queue groups that is due. Return the milliseconds until more will be
        due if nothing changes, or None if none will.
        """
        topic = self._groups_of(partition)
        if topic is None:
            return 0
        if not (topic.groups or machine.queues):
            return None
        driver = self._queues.driver(partition)
        waits = list[int]()
        for record in topic.groups:
            group = driver.leader.group(record)
            if not group.is_configured:
                group.configure()
                waits.append(0)
            if (lapses_in_ms := group.lapsed_leases.end(self._is_excused_by_overload)) is not None:
                waits.append(lapses_in_ms)
            if group.orphaned_leases.release():
                waits.append(0)
            group.log_breaker()
            self._warn_of_blocked_records(partition, machine, record)
        wanted = {record.id for record in topic.groups}
        for queue in sorted(machine.queues.groups.keys() - wanted):
            waits.append(0)
            if queue < topic.known_below:
                driver.leader.remove_group(queue)
        waits += self._enforce_backlog_limits(partition, topic.groups, extents, driver)
        if self._hold_stragglers(partition, machine.queues, extents):
            waits.append(0)
        driver.leader.fire_timers(Now(*driver.stamp()))
        waits += [
            at - now for at, now in zip(machine.queues.next_deadlines(), driver.stamp(), strict=True) if at is not None
        ]
        return min(waits, default=None)

    def _is_excused_by_overload(self, holder: NodeId) -> bool:
        return is_excused_by_overload(
            self._replicas.heartbeats, self._replicas.me.node, self._queues.clock.tick(), holder
        )

    def _warn_of_blocked_records(self, partition: GroupId, machine: PartitionMachine, record: QueueGroupRecord) -> None:
        """Warn once that a queue group has stopped reading new records, because too many are blocked behind earlier
        records with the same key.
        """
        key = (partition, record.id)
        state = machine.queues.groups.get(QueueId(record.id))
        if state is None or len(state.waiting) < WAITING_MAX:
            self._groups_warned_as_blocked.discard(key)
        elif key not in self._groups_warned_as_blocked:
            self._groups_warned_as_blocked.add(key)
            _log.warning(
                "too many messages wait for others of their key", group=partition, queue=record.name, most=WAITING_MAX
            )

    # -- overflow ----------------------------------------------------------------------------------------------------

    def _enforce_backlog_limits(
        self, partition: GroupId, records: Sequence[QueueGroupRecord], extents: Extents, driver: QueueDriver
    ) -> list[int]:
        """Start dropping records from queue groups whose backlog exceeds their limit. Return the milliseconds until
        each group will exceed its limit without new records, if it ever will."""
        end = driver.next_offset
        wall_ms = driver.stamp().wall_ms
        waits = list[int]()
        for record in records:
            key = partition, QueueId(record.id)
            for room in depth_calculators(driver.machine.queues, [record], drops=True):
                depth = room.depth(extents, end, 0, wall_ms)
                if depth.exceeded_limit(room.limit):
                    waits.append(0)
                    if self._drops_in_flight.get(key) != driver.term:
                        self._drops_in_flight[key] = driver.term
                        driver.spawn(self._drop_excess_backlog(partition, record, extents, driver))
                elif depth.records and room.limit.max_age_ms:
                    waits.append(room.limit.max_age_ms - depth.age_ms)
        return waits

    async def _drop_excess_backlog(
        self, partition: GroupId, record: QueueGroupRecord, extents: Extents, driver: QueueDriver
    ) -> None:
        """Drop the records that exceed the limit now. Records that arrive meanwhile are left to the next run.

        Only enqueued records can be dropped, and scheduled ones never are. To drop by priority or to sample, the group
        must first enqueue all of its records; otherwise only those that are over the limit or too old.
        """
        end = driver.next_offset
        queue = QueueId(record.id)
        try:
            while depths := depth_calculators(driver.machine.queues, [record], drops=True):
                room = depths[0]
                op = _backlog_drop_op(room, extents, end, driver.stamp().wall_ms)
                below: int
                if op is not None:
                    below = op.below
                elif room.drops_selectively:
                    below = end
                else:
                    below = 0
                if room.state.frontier < below:
                    through = Offset(min(room.state.frontier + ENQUEUE_STEP, below) - 1)
                    await GroupCalls(driver, record).enqueue_through(through, STEP_TIMEOUT_MS)
                    continue
                (answer,) = [None] if op is None else await driver.execute([op], STEP_TIMEOUT_MS)
                if not isinstance(answer, OverflowDropped) or not answer.records:
                    return
                self._log_maintenance.overflows.note_dropped(partition, room.limit.overflow, room.name, answer.records)
        except RaftmqError:
            return  # retry in the next run
        finally:
            self._drops_in_flight.pop((partition, queue), None)

    # -- holding -----------------------------------------------------------------------------------------------------

    def _hold_stragglers(self, partition: GroupId, queues: Queues, extents: Extents) -> bool:
        """Start copying the few undelivered records that keep many acknowledged ones in the log, such as one that waits
        for its key, and return whether there are any that fit.
        """
        if extents.size < SPARSE_BYTES_MIN or queues.first_needed_offset() is None:
            return False
        first, below = queues.mostly_finished_range(SPARSE_SHARE, SPARSE_RECORDS_MAX)
        if below == first or below <= (done_below := queues.finished_below_offset()):
            return False
        size = sum(extent.size for extent in extents if done_below < extent.next_offset <= below)
        return size >= SPARSE_BYTES_MIN and self.hold(partition, below, with_idle=True)

    def hold(self, partition: GroupId, below: Offset, *, with_idle: bool = False) -> bool:
        """Start saving separate copies of the records below an offset that queue groups still need, so that this part
        of the log can be deleted. Return False if a record cannot be read or there is no capacity for it. That record
        then stays in the log, with all later records. Ready and waiting records are copied only `with_idle`.
        """
        machine = self._replicas.led_replicas[partition].machine
        assert isinstance(machine, PartitionMachine)
        pinned = partial(machine.queues.pinned_offsets, below, HOLD_STEP, with_idle=with_idle)
        size, offset = self._full_held_storage.pop(partition, (machine.queues.held.bytes + 1, None))
        if machine.queues.held.bytes >= size and offset in pinned():
            self._full_held_storage[partition] = size, offset
            return False
        if self._unreadable_offsets.pop(partition, None) in pinned():
            return False  # the next call tries it again
        if partition not in self._hold_tasks:
            work = self._queues.flow.task(self._hold_records_below(partition, below, with_idle))
            task = self._hold_tasks[partition] = start_supervised(work, f"queue-hold-{partition}")
            task.add_done_callback(lambda _: self._hold_tasks.pop(partition, None))
        return True

    async def _hold_records_below(self, partition: GroupId, below: Offset, with_idle: bool) -> None:
        try:
            driver = self._queues.driver(partition)
            await self._enqueue_all(partition, driver, below)
            queues = driver.machine.queues
            while not driver.is_closed:
                async with self._hold_step_semaphore:
                    step = max(1, min(HOLD_STEP, ENTRY_BYTES // driver.mean_record_bytes))
                    if not (pinned := queues.pinned_offsets(below, step, with_idle=with_idle)):
                        return
                    async with asyncio.timeout(STEP_TIMEOUT_MS / 1000):
                        ops = await self._hold_ops(partition, driver, pinned)
                    await driver.execute(ops, STEP_TIMEOUT_MS)
                if len(ops) < len(pinned):
                    return
        except RaftmqError, TimeoutError:
            return  # the trim will be tried again

    async def _enqueue_all(self, partition: GroupId, driver: QueueDriver, below: Offset) -> None:
        """Make every queue group read and track all records before an offset, because scheduled records also have to be
        copied to separate storage before that part of the log is deleted.
        """
        topic = self._groups_of(partition)
        below = min(below, driver.next_offset)
        for record in () if topic is None else topic.groups:
            group = GroupCalls(driver, record)
            if record.id in driver.machine.queues.retaining_groups() and group.state and group.state.frontier < below:
                await group.enqueue_through(Offset(below - 1), STEP_TIMEOUT_MS)

    async def _hold_ops(
        self, partition: GroupId, driver: QueueDriver, pinned: Sequence[Offset]
    ) -> list[HoldRecordCopy]:
        """Return the queue operations that save separate copies of the given records for the partition's queue groups,
        up to the first record that cannot be read or for which there is no capacity. That record and all later ones
        stay in the log.
        """
        ops: list[HoldRecordCopy] = []
        size = driver.machine.queues.held.bytes
        for offset in pinned:
            batch = await driver.records.try_batch_at(offset)
            if isinstance(batch, RaftmqError):
                self._unreadable_offsets[partition] = offset
                fields = {"offset": offset, "reason": batch.reason, "detail": batch.message}
                _log.warning("a queue needs a record that cannot be read: the log stays", group=partition, **fields)
                break
            record = encode_held_record(batch, offset)
            if size + len(record) > self.held_bytes_max:
                self._full_held_storage[partition] = size, offset
                _log.warning("no more records are held for queues", group=partition, bytes=size)
                break
            ops.append(HoldRecordCopy(offset, record))
            size += len(record)
        return ops


def _backlog_drop_op(room: QueueGroupDepth, extents: Extents, end: Offset, wall_ms: int) -> Drop | None:
    below = room.drop_boundary_offset(extents, end, wall_ms)
    if below is not None:
        return Drop(room.queue, below)
    least = room.offsets_to_drop(extents, end, wall_ms) if room.drops_selectively else []
    return Drop(room.queue, offsets=least) if least else None
