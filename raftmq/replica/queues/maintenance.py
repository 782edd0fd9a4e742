"""What leaders do for the queues of their partitions every second, whether a worker calls or not.

groups      new, altered and deleted groups are made known to the partition: at once where the change, or the
            beginning of the leadership, is noticed
time        leases end and records become due although no worker asks for messages
overflow    groups that are too deep lose records, if their settings say so
holding     records that a trim would take from a queue are held beside the log first
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence

import structlog

from raftmq.errors import RaftmqError
from raftmq.frozen import frozen
from raftmq.ids import GroupId, Offset, QueueId, Term
from raftmq.metadata.image import MetadataImage
from raftmq.metadata.maps import differences
from raftmq.metadata.queue_groups import QueueGroupRecord
from raftmq.pace import next_turn
from raftmq.partition.machine import PartitionMachine
from raftmq.partition.queues.commands import Drop, Hold, Overflowed
from raftmq.partition.queues.group import Now
from raftmq.raft.errors import RaftRefusal
from raftmq.replica.checkpoints import tick_draft
from raftmq.replica.depth import QueueGroupDepth, rooms
from raftmq.replica.log import Extents
from raftmq.replica.manager import ReplicaManager
from raftmq.replica.queues.local_queues import LocalQueues
from raftmq.replica.queues.lookahead import WAITING_MAX
from raftmq.replica.queues.queue_leader import QueueLeader
from raftmq.replica.queues.records import pack_held
from raftmq.replica.replica import Replica

_log = structlog.get_logger(__name__)

INTERVAL_S = 1.0
ENQUEUE_STEP = 10_000
"""Records that are made known to a group before it is decided again what it loses."""
HOLD_STEP = 64
"""Records of one entry: each goes into the log once more, whole."""
STEP_TIMEOUT_MS = 10_000
HELD_BYTES_MAX = 64 * 1024 * 1024
"""Of one partition. Held records are in memory, on each of its replicas."""


@frozen
class TopicGroups:
    """The queue groups of a partition's topic, as the metadata has them."""

    groups: Sequence[QueueGroupRecord]
    known_below: int
    """A group with a lower id that is not among `groups` was deleted, or belongs to another topic."""


class QueueMaintenance:
    """``groups_of`` a partition: None where this node cannot tell. ``with_groups``: all partitions that have queue
    groups, led here or not. `held_bytes_max`: of the records that are held beside the log of one partition."""

    def __init__(
        self,
        queues: LocalQueues,
        replicas: ReplicaManager,
        groups_of: Callable[[GroupId], TopicGroups | None],
        with_groups: Callable[[], Iterable[GroupId]],
        held_bytes_max: int = HELD_BYTES_MAX,
    ) -> None:
        self.held_bytes_max = held_bytes_max
        self._queues = queues
        self._replicas = replicas
        self._groups_of = groups_of
        self._with_groups = with_groups
        self._ticking: set[GroupId] = set()
        """Partitions with a tick in flight."""
        self._too_many_waiting: set[tuple[GroupId, int]] = set()
        """Groups of which this was logged."""
        self._dropping: dict[tuple[GroupId, QueueId], Term] = {}
        self._holding: dict[GroupId, asyncio.Task[None]] = {}
        self._full: dict[GroupId, tuple[int, Offset | None]] = {}
        """How many bytes were held when another record did not fit, and which."""
        self._unreadable: dict[GroupId, Offset] = {}
        """The record that could not be read when it was to be held."""
        replicas.maintenance.hold_before_trim(self.hold)

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await next_turn(INTERVAL_S)
            self._queues.expire()
            self.run_once()

    def run_once(self) -> None:
        """Only for partitions that have queues or should have some: others cost nothing."""
        replicas = self._replicas
        for partition in sorted(replicas.led.keys() & {*replicas.maintenance.queued, *self._with_groups()}):
            self._look_at(partition)

    def follow(self, before: MetadataImage, image: MetadataImage) -> None:
        """The metadata has changed: new and altered groups do not wait for the next run."""
        changed = {group.topic_id for _, group in differences(before.queue_groups, image.queue_groups) if group}
        for topic in map(image.topic_by_id, sorted(changed)):
            for partition in () if topic is None else topic.partitions:
                self._look_at(partition.group)

    def leadership_began(self, replica: Replica) -> None:
        """Nor do the groups of a partition that is led here from now on."""

        def serves(_is_leader: bool) -> None:
            asyncio.get_running_loop().call_soon(self._look_at, replica.id)  # not inside the pump

        if isinstance(replica.machine, PartitionMachine):
            self._replicas.barriers.when_serving(replica, serves)

    def _look_at(self, partition: GroupId) -> None:
        replica = self._replicas.led.get(partition)
        if replica is not None and replica.can_serve() and isinstance(replica.machine, PartitionMachine):
            self._maintain(partition, replica.machine, replica.extents)
            if not replica.machine.queues:
                self._replicas.maintenance.has_no_queues(partition)

    def _maintain(self, partition: GroupId, machine: PartitionMachine, extents: Extents) -> None:
        topic = self._groups_of(partition)
        if topic is None or not (topic.groups or machine.queues):
            return
        leader = self._queues.leader(partition)
        for record in topic.groups:
            group = leader.group(record)
            group.configure()
            group.log_breaker()
            self._log_waiting(partition, machine, record)
        wanted = {record.id for record in topic.groups}
        for queue in sorted(machine.queues.groups.keys() - wanted):
            if queue < topic.known_below:
                leader.remove_group(queue)
        self._relieve(partition, topic.groups, extents, leader)
        self._tick(partition, leader)

    def _log_waiting(self, partition: GroupId, machine: PartitionMachine, record: QueueGroupRecord) -> None:
        """Log once that a group is given no further records, because too many wait for others of their key."""
        key, state = (partition, record.id), machine.queues.groups.get(QueueId(record.id))
        if state is None or len(state.waiting) < WAITING_MAX:
            self._too_many_waiting.discard(key)
        elif key not in self._too_many_waiting:
            self._too_many_waiting.add(key)
            _log.warning(
                "too many messages wait for others of their key", group=partition, queue=record.name, most=WAITING_MAX
            )

    # -- time --------------------------------------------------------------------------------------------------------

    def _tick(self, partition: GroupId, leader: QueueLeader) -> None:
        """Propose an entry that lets time pass, if leases have run out or records are due or too late."""
        replica, stamp = self._replicas.led.get(partition), leader.stamp()
        if replica is None or partition in self._ticking or not leader.machine.queues.due().is_over(Now(*stamp)):
            return

        def applied(_answer: object) -> None:
            self._ticking.discard(partition)
            asyncio.get_running_loop().call_soon(self._tick_again, partition, leader)

        try:
            replica.propose_command(tick_draft(stamp), applied)
        except RaftRefusal:
            return  # the next run will do
        self._ticking.add(partition)
        self._replicas.touch(partition)

    def _tick_again(self, partition: GroupId, leader: QueueLeader) -> None:
        """An entry handles a limited number of what was due when it was proposed; the next one follows at once if that
        was not all. What has become due since waits for the next run."""
        machine = leader.machine
        if machine.queues.due().is_over(Now(machine.log_tick, machine.wall_ms)):
            self._tick(partition, leader)

    # -- overflow ----------------------------------------------------------------------------------------------------

    def _relieve(
        self, partition: GroupId, records: Sequence[QueueGroupRecord], extents: Extents, leader: QueueLeader
    ) -> None:
        """Begin to drop records of groups that are deeper than their limit."""
        end, wall_ms = leader.next_offset, leader.stamp()[1]
        for record in records:
            key = partition, QueueId(record.id)
            for room in rooms(leader.machine.queues, [record], drops=True):
                if self._dropping.get(key) != leader.term and room.depth(extents, end, 0, wall_ms).beyond(room.limit):
                    self._dropping[key] = leader.term
                    leader.spawn(self._drop(partition, record, extents, leader))

    async def _drop(self, partition: GroupId, record: QueueGroupRecord, extents: Extents, leader: QueueLeader) -> None:
        """Drop what is too much now; records that arrive meanwhile are left to the next run.

        Only records that the group knows can be dropped, and scheduled ones never are. To drop by priority, or to take
        a sample, the group has to know all of its records first; otherwise only those that are too many, or too old.
        """
        end, queue = leader.next_offset, QueueId(record.id)
        try:
            while found := rooms(leader.machine.queues, [record], drops=True):
                room = found[0]
                op = _drop_op(room, extents, end, leader.stamp()[1])
                below = op.below if op is not None else end if room.chooses else 0
                if room.state.frontier < below:
                    through = Offset(min(room.state.frontier + ENQUEUE_STEP, below) - 1)
                    await leader.group(record).lookahead.through(through, STEP_TIMEOUT_MS)
                    continue
                answer = None if op is None else await leader.execute(op)
                if not isinstance(answer, Overflowed) or not answer.records:
                    return
                self._replicas.maintenance.overflows.passed_over(
                    partition, room.limit.overflow, room.name, answer.records
                )
        except RaftmqError:
            return  # the next run will do
        finally:
            self._dropping.pop((partition, queue), None)

    # -- holding -----------------------------------------------------------------------------------------------------

    def hold(self, partition: GroupId, below: Offset) -> bool:
        """Begin to hold what queues need below an offset. False: there is no room for it, or it cannot be read: it
        stays in the log, with everything behind it."""
        machine = self._replicas.led[partition].machine
        assert isinstance(machine, PartitionMachine)
        size, offset = self._full.pop(partition, (machine.queues.held.bytes + 1, None))
        if machine.queues.held.bytes >= size and offset in machine.queues.pinned(below, HOLD_STEP):
            self._full[partition] = size, offset
            return False
        if self._unreadable.pop(partition, None) in machine.queues.pinned(below, HOLD_STEP):
            return False  # the next call tries it again
        if partition not in self._holding:
            task = asyncio.get_running_loop().create_task(self._hold(partition, below), name=f"queue-hold-{partition}")
            self._holding[partition] = task
            task.add_done_callback(lambda _: self._holding.pop(partition, None))
        return True

    async def _hold(self, partition: GroupId, below: Offset) -> None:
        try:
            leader = self._queues.leader(partition)
            await self._enqueue_all(partition, leader, below)
            while not leader.is_closed and (pinned := leader.machine.queues.pinned(below, HOLD_STEP)):
                async with asyncio.timeout(STEP_TIMEOUT_MS / 1000):
                    ops = await self._hold_ops(partition, leader, pinned)
                await leader.execute_all(ops, STEP_TIMEOUT_MS)
                if len(ops) < len(pinned):
                    return
        except (RaftmqError, TimeoutError):
            return  # the trim will be tried again

    async def _enqueue_all(self, partition: GroupId, leader: QueueLeader, below: Offset) -> None:
        """Make all records before an offset known to the groups: scheduled ones have to be held, too."""
        topic, below = self._groups_of(partition), min(below, leader.next_offset)
        for record in () if topic is None else topic.groups:
            group = leader.group(record)
            if group.state is not None and group.state.frontier < below:
                await group.lookahead.through(Offset(below - 1), STEP_TIMEOUT_MS)

    async def _hold_ops(self, partition: GroupId, leader: QueueLeader, pinned: Sequence[Offset]) -> list[Hold]:
        """What holds these records, up to the first that does not fit or cannot be read: the log is trimmed no
        further."""
        ops: list[Hold] = []
        size = leader.machine.queues.held.bytes
        for offset in pinned:
            batch = await leader.records.attempt(offset)
            if isinstance(batch, RaftmqError):
                self._unreadable[partition] = offset
                fields = {"offset": offset, "reason": batch.reason, "detail": batch.message}
                _log.warning("a queue needs a record that cannot be read: the log stays", group=partition, **fields)
                break
            record = pack_held(batch, offset)
            if size + len(record) > self.held_bytes_max:
                self._full[partition] = size, offset
                _log.warning("no more records are held for queues", group=partition, bytes=size)
                break
            ops.append(Hold(offset, record))
            size += len(record)
        return ops


def _drop_op(room: QueueGroupDepth, extents: Extents, end: Offset, wall_ms: int) -> Drop | None:
    below = room.drop_below(extents, end, wall_ms)
    if below is not None:
        return Drop(room.queue, below)
    least = room.least(extents, end, wall_ms) if room.chooses else []
    return Drop(room.queue, offsets=least) if least else None
