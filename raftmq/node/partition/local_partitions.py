"""The async interface through which services use the partitions that have a replica on this node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial

from raftmq.common.ids import GroupId, Offset, ProducerId, QueueId, Tick
from raftmq.core.partition.producer_state import needs_marker
from raftmq.core.partition.queues.restore_gap import NEVER_RESTORED
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.batch import PlainRecords
from raftmq.errors import (
    DeadlineExceeded,
    InvalidArgument,
    NoLeader,
    Overloaded,
    QueueFull,
    RaftmqError,
    StorageFull,
)
from raftmq.node.background_tasks import complete_future
from raftmq.node.io_interfaces import Clock, DiskSpaceLevel
from raftmq.node.partition.leader.append import Ack, AppendRequest, Done, PendingAppend
from raftmq.node.partition.leader.backpressure import Backpressure, PartitionOf
from raftmq.node.partition.leader.partition_leader import PartitionLeader
from raftmq.node.partition.leader.transactions import Enlistment, TransactionEnd
from raftmq.node.partition.log_maintenance import LogMaintenance, trim_proposal
from raftmq.node.partition.partition_reader import OffsetBounds, PartitionReader
from raftmq.node.replica.local_replicas import OVERLOAD_RETRY_MS, LocalReplicas
from raftmq.node.replica.log import Stamp
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.resource_limits import LOOK_EVERY_MS
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.replica.tiers.remote_log import RemoteLog
from raftmq.node.scheduling.blocked_writes import BlockedWrites
from raftmq.node.scheduling.memory_budget import COPIES, MemoryBudget, Purpose
from raftmq.node.scheduling.scheduler import Flow, Scheduler, current_flow
from raftmq.settings import Overflow

ROOM_LOOK_MS = 20
"""How often the first producer blocked on a full partition retries. Trims and consumer groups free capacity, and
polling is simpler than being notified by both."""

Propose = Callable[[], None]
InTurn = Callable[[Propose], Awaitable[None]]
"""Calls its argument once, as soon as that is allowed. It raises the argument's error, or the reason for not calling
it."""


class LocalPartitions(PartitionReader):
    """Extends ``PartitionReader`` with appends, transactions and record deletion."""

    def __init__(
        self,
        replicas: LocalReplicas,
        maintenance: LogMaintenance,
        reader: LogReader,
        clock: Clock,
        memory_bytes: int,
        limit_bytes: int = 0,
        partition_of: PartitionOf = lambda _: None,
        name_of_queue: Callable[[QueueId], str] = lambda _: "",
        remote: RemoteLog | None = None,
        scheduler: Scheduler | None = None,
    ) -> None:
        budget = MemoryBudget(limit_bytes, lambda: max(self.held_bytes, replicas.write_backlog.size))
        budget.ceilings = {
            Purpose.PUBLISHES: COPIES * memory_bytes,
            Purpose.COPIES: COPIES * memory_bytes,
            Purpose.BLOCKED: memory_bytes,
            Purpose.TRANSACTIONS: memory_bytes,
        }
        self.blocked_writes = BlockedWrites(budget)
        super().__init__(replicas, maintenance, reader, clock, budget, remote)
        self.scheduler = scheduler or Scheduler()
        replicas.heartbeats.waiting_ms = self.scheduler.waiting_ms
        self.scheduler.paused_s = replicas.paused_s
        replicas.write_backlog.set_limit_from_memory(budget.capacity)
        self.backpressure = Backpressure(maintenance, clock, partition_of, name_of_queue)
        self.restore_gap = NEVER_RESTORED
        """The time that this cluster lost when it was restored from a backup."""
        self.held_bytes = 0
        """Size of the records that are blocked on a full partition or waiting for their acknowledgement."""
        self.memory_bytes = memory_bytes
        """The limit on `held_bytes`, across all partitions."""
        self._early_appends: dict[tuple[GroupId, Flow | None], int] = {}
        """How many appends of each connection are in ``_wait_for_leader_in_order``."""

    # -- appending -------------------------------------------------------------------------------------------------

    async def append(
        self, group_id: GroupId, request: AppendRequest, timeout_ms: int, in_turn: InTurn | None = None
    ) -> Ack:
        """Append as the leader and wait for the requested acks. After `timeout_ms`, raise DeadlineExceeded with the
        outcome as far as it is known.

        `in_turn` controls when the entry is proposed: messages that are settled with a batch must not change meanwhile.
        Besides the admission errors, this raises those of ``SettledBatches.build_proposal``.
        """
        answer: asyncio.Future[Ack] = asyncio.get_running_loop().create_future()
        done = partial(complete_future, answer)
        if in_turn is not None or not self.begin_append(group_id, request, timeout_ms, done):
            await self._begin_after_waiting(group_id, request, timeout_ms, done, in_turn or _propose_now)
        return await answer

    def begin_append(self, group_id: GroupId, request: AppendRequest, timeout_ms: int, done: Done) -> bool:
        """Start appending records as the leader, without waiting. ``done`` receives the acknowledgement or the error.

        Return False, without any effect, if the append might first have to wait.
        """
        group = self._replicas.group(group_id)
        if group is None or not isinstance(group.leadership, PartitionLeader):
            return False
        if not group.can_serve() or request.limits.may_block:
            return False
        if self._early_appends and (group_id, current_flow()) in self._early_appends:
            return False
        now = self._clock.tick()
        append = self._reserve_memory(group_id, request, now, timeout_ms, done)
        try:
            self._propose(group_id, group.leadership, append, now)
        except BaseException:
            self._release_request_memory(group_id, request)
            raise
        return True

    async def _begin_after_waiting(
        self, group_id: GroupId, request: AppendRequest, timeout_ms: int, done: Done, in_turn: InTurn
    ) -> None:
        """Start an append once a new leader can serve, the partition has space, and `in_turn` allows it."""
        arrived = self._clock.tick()
        await self._wait_for_leader_in_order(group_id, Tick(arrived + timeout_ms))
        append = self._reserve_memory(group_id, request, arrived, timeout_ms, done)
        is_proposed = False

        def propose() -> None:
            nonlocal is_proposed
            self._propose(group_id, self._leader(group_id), append, self._clock.tick())
            is_proposed = True

        try:
            until = self._room_deadline(self._leader(group_id), request, append.deadline, timeout_ms)
            if until is None:
                await in_turn(propose)
            elif self.blocked_writes.has_room(group_id, request.records.size):
                with self.blocked_writes.hold(group_id, request.records.size):
                    await self._propose_when_room(group_id, propose, until, in_turn)
            else:
                await self._propose_when_room(group_id, propose, arrived, in_turn)  # which does not wait
        except BaseException:
            if not is_proposed:  # otherwise ``append.done`` releases it, even if the caller was just cancelled
                self._release_request_memory(group_id, request)
            raise

    async def _wait_for_leader_in_order(self, group_id: GroupId, deadline: Tick) -> None:
        """Wait until the leader can serve, and the connection's earlier appends have continued.

        Those are all woken when it begins to serve, but run only later. The steps of a connection keep their order, so
        an append that arrives in between gets behind them by yielding once.
        """
        early = self._early_appends
        key = (group_id, current_flow())
        early[key] = early.get(key, 0) + 1
        try:
            if early[key] > 1 and self._require_leader(group_id).can_serve():
                await asyncio.sleep(0)
            await self._replicas.wait_until_serving(group_id, deadline)
        finally:
            early[key] -= 1
            if not early[key]:
                del early[key]

    def _reserve_memory(
        self, group_id: GroupId, request: AppendRequest, arrived: Tick, timeout_ms: int, done: Done
    ) -> PendingAppend:
        """Reserve memory for a request, or raise an error. The memory is released just before ``done`` is called: when
        the records are acknowledged or have failed, not when the caller is cancelled."""
        size = request.records.size
        self._expect_memory(size)
        self.held_bytes += size

        def on_answer(answer: Ack | RaftmqError) -> None:
            self.held_bytes -= size
            if isinstance(answer, Ack):
                self.traffic.count_acknowledged(group_id, request.records, request.acks, answer)
            done(answer)

        return PendingAppend(request, arrived, Tick(arrived + timeout_ms), on_answer)

    def _release_request_memory(self, group_id: GroupId, request: AppendRequest) -> None:
        """Release the memory of a request that was not proposed."""
        self.held_bytes -= request.records.size
        self._replicas.touch(group_id)  # records that were accumulated before these were appended all the same

    def _propose(self, group_id: GroupId, leader: PartitionLeader, append: PendingAppend, now: Tick) -> None:
        if self.budget.is_full:
            self.budget.check_state_may_grow(leader.growing_state_bytes(append.request, now, self._clock.wall_ms()))
        room = self.backpressure.room(group_id, append.request, now) if append.request.limits.is_bounded else None
        if leader.append(append, now, self._clock.wall_ms(), room):
            self._replicas.touch(group_id)

    def _leader(self, group_id: GroupId) -> PartitionLeader:
        leader = self._require_leader(group_id).leadership
        if leader is None:
            raise NoLeader("this node has only just been elected leader: try again")
        if not isinstance(leader, PartitionLeader):
            raise InvalidArgument("records cannot be appended to the controller's Raft group", field="topic")
        return leader

    def _expect_memory(self, size: int) -> None:
        """Raise an error if this node lacks disk space or memory for `size` more bytes."""
        if self._replicas.heartbeats.disk is not DiskSpaceLevel.AMPLE:
            node = self._replicas.me.node
            raise StorageFull(
                f"the disk of node {node} is almost full: it rejects records until space is freed",
                retry_after_ms=LOOK_EVERY_MS,
                metadata={"node": str(node)},
            )
        self.budget.check(size, is_admitted=True)
        if self.held_bytes and self.held_bytes + size > self.memory_bytes:
            raise Overloaded(
                f"this node is overloaded: {self.held_bytes} bytes of batches are waiting for acknowledgement",
                retry_after_ms=OVERLOAD_RETRY_MS,
            )

    def _room_deadline(
        self, leader: PartitionLeader, request: AppendRequest, deadline: Tick, timeout_ms: int
    ) -> Tick | None:
        """Return the time until which an append may wait for space in a full partition, leaving a tenth of its timeout
        for the acknowledgement. Return None if no backlog limit blocks producers, or if the batch is a duplicate, which
        needs no space."""
        records = request.records
        if not request.limits.may_block or isinstance(records, PlainRecords):
            return None
        if leader.is_duplicate(records, self._clock.tick(), self._clock.wall_ms()):
            return None
        return Tick(deadline - timeout_ms // 10)

    async def _propose_when_room(self, group_id: GroupId, propose: Propose, until: Tick, in_turn: InTurn) -> None:
        """Wait until a full partition has space for an append, and then propose it. Waiting appends go in order of
        arrival. Raises QueueFull if there is no space by `until`."""
        async with self.backpressure.wait_in_line(group_id, until) as line:
            while True:
                try:
                    return await in_turn(propose)
                except QueueFull as full:
                    line.rejection = full.metadata
                    remaining = until - self._clock.tick()
                    if remaining <= 0 or full.metadata["overflow"] != Overflow.BLOCK.name:
                        raise
                    await asyncio.sleep(min(ROOM_LOOK_MS, remaining) / 1000)

    # -- transactions ----------------------------------------------------------------------------------------------

    @contextmanager
    def track_enlistment(self, group_id: GroupId, producer_id: ProducerId) -> Iterator[Enlistment]:
        """A context manager that tracks the partition's registration with a transaction coordinator, from the request
        to the coordinator until the first batch is appended. Raises NotLeader or NoLeader.
        """
        enlistments = self._leader(group_id).enlistments
        enlistment = enlistments.begin(producer_id)
        try:
            yield enlistment
        finally:
            enlistments.end(enlistment)

    def in_transaction(self, group_id: GroupId, producer_id: ProducerId, epoch: int) -> bool:
        """Whether this transaction is open in the partition, which means that the partition is registered with its
        coordinator. Raises NotLeader or NoLeader."""
        now = self._clock.tick()
        wall_ms = self._clock.wall_ms()
        return self._leader(group_id).in_transaction(producer_id, epoch, now, wall_ms)

    async def end_transaction(self, group_id: GroupId, end: TransactionEnd, timeout_ms: int) -> None:
        """Wait until the end of a producer's transaction is committed in this partition, now or earlier. Raises the
        admission errors, NotLeader, DeadlineExceeded or LeadershipLost.

        A leader that finds nothing to end may have been deposed without knowing it, or the marker may still be in
        flight. So a quorum first confirms the leadership, and only the applied state counts after that.
        """
        deadline = Tick(self._clock.tick() + timeout_ms)
        await self._replicas.wait_until_serving(group_id, deadline)
        while (now := self._clock.tick()) < deadline:
            written: asyncio.Future[Ack] = asyncio.get_running_loop().create_future()
            leader = self._leader(group_id)
            done = partial(complete_future, written)
            if leader.end_transaction(end, now, self._clock.wall_ms(), deadline, done):
                self._replicas.touch(group_id)
                await written
                return
            await self._replicas.barrier(group_id, deadline - now)
            machine = self._require_leader(group_id).machine
            assert isinstance(machine, PartitionMachine), "only partitions of users have records of transactions"
            producer = machine.producers.get(end.producer_id, machine.log_tick)
            demoted = machine.mirror.is_demoted
            if not needs_marker(
                producer, end.epoch, is_new_epoch=end.is_new_epoch, number=end.number, is_demoted=demoted
            ):
                return
            await asyncio.sleep(ROOM_LOOK_MS / 1000)
        raise DeadlineExceeded("the end of the transaction was not committed in time")

    # -- deleting records ------------------------------------------------------------------------------------------

    async def delete_records(self, group_id: GroupId, before: Offset, timeout_ms: int) -> OffsetBounds:
        """Delete the records below offset `before` by advancing the log start offset, as retention does, and return the
        partition's new bounds. Nothing changes if the log already begins there or later.

        Raises OffsetOutOfRange for an offset above the high watermark, PreconditionFailed where queue groups keep the
        records, and DeadlineExceeded; some of the records may be deleted already then.
        """
        deadline = Tick(self._clock.tick() + timeout_ms)
        bounds = await self.bounds(group_id, timeout_ms)
        if before > bounds.high_watermark:
            text = f"offset {before} is above the high watermark, {bounds.high_watermark}"
            raise bounds.out_of_range_error(text, "before_offset")
        while (bounds := self._bounds(self._require_leader(group_id))).log_start_offset < before:
            now = self._clock.tick()
            if now >= deadline:
                raise DeadlineExceeded(
                    "the records are not all deleted yet, because work queues (queue groups) are still saving copies "
                    "of their in-flight messages or discarding the others: try again"
                )
            trim = self.maintenance.next_deletion_command(group_id, before, now)
            if trim is None:
                await asyncio.sleep(ROOM_LOOK_MS / 1000)
                continue
            replica = self._require_leader(group_id)
            await self._replicas.command(
                group_id, trim_proposal(replica.machine, trim, self._stamp(replica)), deadline - now
            )
        return bounds

    def hold_for_backup(self, replica: Replica) -> None:
        """Keep the entries that follow the applied ones for a while (``backup_holds``)."""
        self.maintenance.backup_holds.on_end_reported(replica.id, replica.machine.applied_index, self._clock.tick())

    def _stamp(self, replica: Replica) -> Stamp:
        return replica.stamp(self._clock.tick(), self._clock.wall_ms())


async def _propose_now(propose: Propose) -> None:
    propose()
