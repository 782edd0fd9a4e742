"""The partitions of which this node has a replica, for callers that await: services above, the pump below."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial

from raftmq.errors import (
    DeadlineExceeded,
    NoLeader,
    NotLeader,
    Overloaded,
    PreconditionFailed,
    QueueFull,
    RaftmqError,
    StorageFull,
)
from raftmq.ids import GroupId, NodeId, Offset, ProducerId, QueueId, ReplicaId, Term, Tick
from raftmq.partition.machine import PartitionMachine
from raftmq.partition.producers import knows_end
from raftmq.ports import Clock, DiskLevel
from raftmq.raft import errors as raft
from raftmq.raft.types import Role
from raftmq.records.batch import PlainRecords
from raftmq.replica.append import Ack, AppendRequest, Done, PendingAppend
from raftmq.replica.backpressure import Backpressure, PartitionOf
from raftmq.replica.depth import RETRY_AFTER_MS
from raftmq.replica.log import Proposal
from raftmq.replica.log_maintenance import trim_draft
from raftmq.replica.manager import ReplicaManager
from raftmq.replica.partition_leader import OVERLOAD_RETRY_MS, PartitionLeader
from raftmq.replica.reading import OffsetBounds, PartitionReader, complete_future, until_serving
from raftmq.replica.replica import Replica
from raftmq.replica.resources import LOOK_EVERY_MS, MemoryBudget
from raftmq.replica.snapshots import LogReader
from raftmq.replica.transactions import Enlistment, TransactionEnd
from raftmq.settings import Overflow

ROOM_LOOK_MS = 20
"""How often the first of the producers that wait for room in a partition checks for it. Trims and consumer groups make
room; checking is simpler than being notified by either."""

Propose = Callable[[], None]
InTurn = Callable[[Propose], Awaitable[None]]
"""Calls what it is given, once, as soon as it may; raises what that raises, or why it has not called it."""


class LocalPartitions(PartitionReader):
    """What a ``PartitionReader`` can do, and all that changes partitions."""

    def __init__(
        self,
        replicas: ReplicaManager,
        reader: LogReader,
        clock: Clock,
        memory_bytes: int,
        limit_bytes: int = 0,
        partition_of: PartitionOf = lambda _: None,
        name_of_queue: Callable[[QueueId], str] = lambda _: "",
    ) -> None:
        super().__init__(replicas, reader, clock)
        self.backpressure = Backpressure(replicas.maintenance, clock, partition_of, name_of_queue)
        self.held_bytes = 0
        """Of records that wait for room in their partition, or for their acknowledgement."""
        self.memory_bytes = memory_bytes
        """What they may take, over all partitions."""
        self.budget = MemoryBudget(limit_bytes, lambda: self.held_bytes)
        """Of the whole node."""
        self._room_queues: dict[GroupId, asyncio.Lock] = {}
        """Of partitions where producers wait for room: one of them tries, the others wait for the lock."""

    # -- who leads -------------------------------------------------------------------------------------------------

    async def until_coordinating(self, kind: type) -> None:
        """Return once this node leads a group whose machine is of that `kind`: until then its upkeep has no work."""
        replicas, began = self.replicas, asyncio.Event()
        replicas.on_coordinating.append(began.set)
        try:
            while not any(isinstance(group.machine, kind) for group in replicas.coordinated.values()):
                began.clear()
                await began.wait()
        finally:
            replicas.on_coordinating.remove(began.set)

    def leads(self, group_id: GroupId) -> bool:
        """This node leads the group (its first entry of the term may still be under way)."""
        group = self.replicas.group(group_id)
        return group is not None and group.is_leader

    def leader_of(self, group_id: GroupId) -> tuple[NodeId, Term] | None:
        """The leader as far as this node knows, by its own replica or by notice: whichever is of the newer term. A
        replica that was taken out of its group, or only half added to it, hears nothing from the leader."""
        group = self.replicas.group(group_id)
        notice = self.replicas.leaders.get(group_id)
        if group is not None and group.halted is None and (notice is None or notice.term <= group.node.term):
            leader = group.node.leader
            return None if leader is None else (leader.node, group.node.term)
        return None if notice is None else (notice.leader, notice.term)

    def in_sync(self, group_id: GroupId) -> tuple[NodeId, ...]:
        """The in-sync set as the leader announced it last; empty if it has not."""
        notice = self.replicas.leaders.get(group_id)
        return () if notice is None else notice.in_sync

    def disk_of(self, node: NodeId) -> DiskLevel:
        """How much room a node's disk has, as far as this one knows."""
        heartbeats = self.replicas.heartbeats
        return heartbeats.disk if node == self.replicas.me.node else heartbeats.peer(node).disk

    def lateness_of(self, node: NodeId) -> int:
        """How late a node expects to be with what it does, in milliseconds, as far as this one knows."""
        heartbeats = self.replicas.heartbeats
        return heartbeats.lateness if node == self.replicas.me.node else heartbeats.peer(node).lateness

    # -- commands --------------------------------------------------------------------------------------------------

    async def command(self, group_id: GroupId, draft: Proposal, timeout_ms: int) -> object:
        """Replicate a command and return what the state machine answered."""
        answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self.begin_command(group_id, draft, partial(complete_future, answer))
        return await self._within(answer, timeout_ms, "the command was appended, but not committed in time")

    def begin_command(self, group_id: GroupId, draft: Proposal, done: Callable[[object], None]) -> None:
        """As ``command``, for a caller that does not await: ``done`` gets the answer, or LeadershipLost."""
        try:
            self._led(group_id).propose_command(draft, done)
        except raft.NotLeader:
            raise NotLeader("leadership is being handed over") from None
        except raft.TooMuchUncommitted:
            raise Overloaded("too much is waiting for a quorum", retry_after_ms=OVERLOAD_RETRY_MS) from None
        self.replicas.touch(group_id)

    # -- records in ------------------------------------------------------------------------------------------------

    async def append(
        self, group_id: GroupId, request: AppendRequest, timeout_ms: int, in_turn: InTurn | None = None
    ) -> Ack:
        """Append as the leader, and wait for the acks that the request asks for, at most `timeout_ms` (then
        DeadlineExceeded with what is known).

        ``in_turn`` calls what proposes the entry, where that must not happen at any time: messages that are settled
        with a batch must not change under it. Besides what refuses records, see ``SettledBatches.draft``.
        """
        arrived = self._clock.tick()
        deadline = Tick(arrived + timeout_ms)
        await until_serving(self.replicas, self._clock, group_id, deadline)
        answer: asyncio.Future[Ack] = asyncio.get_running_loop().create_future()
        append = self._pending(group_id, request, arrived, deadline, partial(complete_future, answer))
        size = request.records.size
        until = self._room_deadline(self._leader_with_memory(group_id, size), request, deadline, timeout_ms)
        is_proposed = False

        def propose() -> None:
            nonlocal is_proposed
            self._propose(group_id, self._leader(group_id), append)
            is_proposed = True

        self.held_bytes += size
        try:
            if until is not None:
                await self._with_room(group_id, propose, until, in_turn or _at_once)
            elif in_turn is not None:
                await in_turn(propose)
            else:
                propose()
        except BaseException:
            if not is_proposed:  # else ``append.done`` releases it, also where the caller was cancelled just then
                self.held_bytes -= size
            self.replicas.touch(group_id)  # records that were accumulated before these were appended all the same
            raise
        return await answer

    def begin_append(self, group_id: GroupId, request: AppendRequest, timeout_ms: int, done: Done) -> bool:
        """As ``append``, for plain records and a caller that does not await. False where something is to be awaited
        first: nothing has happened then."""
        group = self.replicas.group(group_id)
        if group is None or not group.can_serve():
            return False
        arrived = self._clock.tick()
        append = self._pending(group_id, request, arrived, Tick(arrived + timeout_ms), done)
        size = request.records.size
        leader = self._leader_with_memory(group_id, size)
        self.held_bytes += size
        try:
            self._propose(group_id, leader, append)
        except BaseException:
            self.held_bytes -= size
            raise
        return True

    def _pending(
        self, group_id: GroupId, request: AppendRequest, arrived: Tick, deadline: Tick, done: Done
    ) -> PendingAppend:
        """Its memory is released before ``done`` is called: not when the caller goes, but when the records are
        acknowledged, or known not to be."""

        def ended(answer: Ack | RaftmqError) -> None:
            self.held_bytes -= request.records.size
            if isinstance(answer, Ack):
                self.traffic.acknowledged(group_id, request.records, request.acks, answer)
            done(answer)

        return PendingAppend(request, arrived, deadline, ended)

    def _propose(self, group_id: GroupId, leader: PartitionLeader, append: PendingAppend) -> None:
        now, wall_ms = self._clock.tick(), self._clock.wall_ms()
        if leader.append(append, now, wall_ms, self.backpressure.room(group_id, append.request, now)):
            self.replicas.touch(group_id)

    def _leader(self, group_id: GroupId) -> PartitionLeader:
        self._led(group_id)
        leader = self.replicas.leadership(group_id)
        if leader is None:
            raise NoLeader("this node has only just been elected: try again")
        return leader

    def _leader_with_memory(self, group_id: GroupId, size: int) -> PartitionLeader:
        """The leader, if this node has disk and memory for `size` bytes more."""
        if self.replicas.heartbeats.disk is not DiskLevel.AMPLE:
            node = self.replicas.me.node
            raise StorageFull(
                f"the disk of node {node} is almost full: it takes no records until there is room",
                retry_after_ms=LOOK_EVERY_MS,
                metadata={"node": str(node)},
            )
        leader = self._leader(group_id)
        self.budget.check(size)
        if self.held_bytes and self.held_bytes + size > self.memory_bytes:
            raise Overloaded(
                f"batches of {self.held_bytes} bytes wait for their acknowledgement on this node",
                retry_after_ms=OVERLOAD_RETRY_MS,
            )
        return leader

    def _room_deadline(
        self, leader: PartitionLeader, request: AppendRequest, deadline: Tick, timeout_ms: int
    ) -> Tick | None:
        """Until when the records wait for room in their partition: a tenth of their time is left for the ack. None:
        they do not wait, because no limit blocks, or they are a duplicate, which needs no room."""
        records, limits = request.records, request.limits
        if isinstance(records, PlainRecords):
            return None
        depths = (limits.depth, *(group.settings.depth for group in limits.queue_groups))
        if not any(depth and depth.overflow is Overflow.BLOCK for depth in depths):
            return None
        if leader.is_duplicate(records, self._clock.tick(), self._clock.wall_ms()):
            return None
        return Tick(deadline - timeout_ms // 10)

    async def _with_room(self, group_id: GroupId, propose: Propose, until: Tick, in_turn: InTurn) -> None:
        """Propose as soon as there is room, in order of arrival. Raises QueueFull where there is none by `until`."""
        queue = self._room_queues.setdefault(group_id, asyncio.Lock())
        last_refusal = self.backpressure.last_refusal
        try:
            async with asyncio.timeout(max(0, until - self._clock.tick()) / 1000):
                await queue.acquire()
        except TimeoutError:
            first = last_refusal.get(group_id)
            late = "others wait for room in the partition, and there was none in time"
            metadata = {} if first is None else first.metadata
            raise QueueFull(late, retry_after_ms=RETRY_AFTER_MS, metadata=metadata) from None
        try:
            while True:
                try:
                    return await in_turn(propose)
                except QueueFull as full:
                    last_refusal[group_id] = full
                    remaining = until - self._clock.tick()
                    if remaining <= 0 or full.metadata["overflow"] != Overflow.BLOCK.name:
                        raise
                    await asyncio.sleep(min(ROOM_LOOK_MS, remaining) / 1000)
        finally:
            queue.release()

    # -- transactions ----------------------------------------------------------------------------------------------

    @contextmanager
    def enlisting(self, group_id: GroupId, producer_id: ProducerId) -> Iterator[Enlistment]:
        """Around what tells the coordinator that a transaction has records here, and the append of the first of them.
        Raises NotLeader, NoLeader."""
        enlistments = self._leader(group_id).enlistments
        enlistment = enlistments.begin(producer_id)
        try:
            yield enlistment
        finally:
            enlistments.end(enlistment)

    def in_transaction(self, group_id: GroupId, producer_id: ProducerId, epoch: int) -> bool:
        """Whether this transaction is open here, so that its coordinator knows. Raises NotLeader, NoLeader."""
        now, wall_ms = self._clock.tick(), self._clock.wall_ms()
        return self._leader(group_id).in_transaction(producer_id, epoch, now, wall_ms)

    async def end_transaction(self, group_id: GroupId, end: TransactionEnd, timeout_ms: int) -> None:
        """Return when the end of a producer's transaction is committed here, now or before. Raises what refuses
        records, NotLeader, DeadlineExceeded and LeadershipLost.

        A leader that finds nothing to end may have been deposed without knowing it, or have the end still on its way:
        so a quorum confirms it first, and what counts then is what is applied."""
        deadline = Tick(self._clock.tick() + timeout_ms)
        await until_serving(self.replicas, self._clock, group_id, deadline)
        while (now := self._clock.tick()) < deadline:
            written: asyncio.Future[Ack] = asyncio.get_running_loop().create_future()
            leader, done = self._leader(group_id), partial(complete_future, written)
            if leader.end_transaction(end, now, self._clock.wall_ms(), deadline, done):
                self.replicas.touch(group_id)
                await written
                return
            await self.barrier(group_id, deadline - now)
            machine = self._led(group_id).machine
            assert isinstance(machine, PartitionMachine), "only partitions of users have records of transactions"
            known = machine.producers.get(end.producer_id, machine.log_tick)
            if knows_end(known, end.epoch, is_new_epoch=end.is_new_epoch, number=end.number):
                return
            await asyncio.sleep(ROOM_LOOK_MS / 1000)
        raise DeadlineExceeded("the end of the transaction was not committed in time")

    # -- records that go -------------------------------------------------------------------------------------------

    async def delete_records(self, group_id: GroupId, before: Offset, timeout_ms: int) -> OffsetBounds:
        """Move the start of the log to `before`, as retention does, and return the bounds of the partition then. A log
        that begins there or later stays as it is.

        Raises OffsetOutOfRange for an offset above the high watermark, PreconditionFailed where queue groups keep the
        records, and DeadlineExceeded; ready messages may be skipped already then.
        """
        deadline = Tick(self._clock.tick() + timeout_ms)
        bounds = await self.bounds(group_id, timeout_ms)
        if before > bounds.high_watermark:
            text = f"offset {before} is above the high watermark, {bounds.high_watermark}"
            raise bounds.refusal(text, "before_offset")
        while (bounds := self._bounds(self._led(group_id))).log_start_offset < before:
            now = self._clock.tick()
            if now >= deadline:
                raise DeadlineExceeded("queue groups have yet to put aside the messages that they have under way")
            trim = self.replicas.maintenance.deletion(group_id, before, now)
            if trim is None:
                await asyncio.sleep(ROOM_LOOK_MS / 1000)
                continue
            group = self._led(group_id)
            await self.command(group_id, trim_draft(group.machine, trim, self._stamp(group)), deadline - now)
        return bounds

    def _stamp(self, group: Replica) -> tuple[int, int]:
        return group.stamp(self._clock.tick(), self._clock.wall_ms())

    # -- leadership ------------------------------------------------------------------------------------------------

    def transfer(self, group_id: GroupId, to: NodeId | None) -> NodeId:
        """Hand leadership to an in-sync replica: `to`, or the one that is furthest. Returns the target's node.

        Raises NotLeader, or PreconditionFailed where no replica fits.
        """
        group = self._led(group_id)
        if to == group.me.node:
            raise PreconditionFailed(f"node {to} leads it already", field="to_node_id")
        leadership = self.replicas.leadership(group_id)
        members = [] if leadership is None else leadership.in_sync.members(self._clock.tick())
        fit = [member for member in members if member != group.me and to in (None, member.node)]
        if not fit:
            which = "no other replica" if to is None else f"node {to} has no replica that"
            raise PreconditionFailed(f"{which} is in sync: leadership stays here", field="to_node_id")
        target: ReplicaId = max(fit, key=lambda member: (group.node.match_index(member), -member.node))
        self.replicas.maintenance.checkpoint_clock(group, self._clock.tick(), self._clock.wall_ms(), hands_over=True)
        self.replicas.touch(group_id)
        try:
            group.node.transfer_leadership(target, self._clock.tick())
        except raft.RaftRefusal as refusal:
            raise PreconditionFailed(str(refusal), field="to_node_id") from None
        return target.node

    def led_groups(self) -> list[GroupId]:
        return [group_id for group_id, group in self.replicas.groups.items() if group.node.role is Role.LEADER]


async def _at_once(propose: Propose) -> None:
    propose()
