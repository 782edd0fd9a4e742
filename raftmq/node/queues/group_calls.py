"""The async interface through which services use one queue group in a partition that this node leads.

Each method passes events to the group's leader and waits for the results. It keeps no state of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from raftmq.common.ids import LeaseId, Offset, Tick
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import (
    AckInTransaction,
    CancelScheduled,
    Cause,
    ChangeLeaseDeadline,
    Extend,
    LeaseDeadlineChanged,
    LeaseExtended,
    QueueAnswer,
    QueueOp,
    Rejected,
    RejectReason,
    Status,
    Sweep,
    Swept,
)
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.record_state import ProcessedKey
from raftmq.errors import (
    DeadlineExceeded,
    LeadershipLost,
    LeaseExpired,
    NotLeader,
    NotReady,
    OffsetOutOfRange,
    Outcome,
    PreconditionFailed,
    RaftmqError,
    Unavailable,
    with_outcome,
)
from raftmq.node.background_tasks import complete_future
from raftmq.node.partition.leader.append import Ack
from raftmq.node.partition.leader.partition_leader import AlreadyProcessed
from raftmq.node.queues.acknowledgements import restore_original_statuses, statuses_of
from raftmq.node.queues.deliveries import quarter_lease_deadline, read_deliveries
from raftmq.node.queues.driver import QueueDriver
from raftmq.node.queues.outputs import leadership_lost_error
from raftmq.node.queues.pending_receives import PendingReceive, ReceiveLease
from raftmq.node.queues.request_types import (
    Delivery,
    ExtendRequest,
    GroupDepth,
    PublishRequest,
    ReceiveRequest,
    ReceiveResult,
    SettleRequest,
    TransactionalAckRequest,
    group_tokens_by_lease,
)
from raftmq.node.scheduling.memory_budget import UNCOUNTED_BYTES, Purpose, Reservation

CATCH_UP_MS = 1_000
STEP_TIMEOUT_MS = 10_000
NEXT_LEASE_MS = 10
"""While there is a backlog, even an urgent acknowledgement waits this long for the next lease, which is about due."""
RESERVED_MAX = 50_000
"""Maximum number of messages that a transaction acknowledges per partition and group. Every replica applies its end in
one step."""


class GroupCalls:
    """Every call raises NotLeader if leadership ends before it had any effect."""

    def __init__(self, driver: QueueDriver, record: QueueGroupRecord) -> None:
        self.driver = driver
        self.leader = driver.leader.group(record)
        self.queue = self.leader.queue

    @property
    def state(self) -> QueueGroup | None:
        """The queue group's applied state, or None if the partition does not know the group yet."""
        return self.leader.state

    # -- receive -----------------------------------------------------------------------------------------------------

    async def receive(self, request: ReceiveRequest, acks: SettleRequest | None = None) -> ReceiveResult:
        """Lease messages as soon as there are any, or return none after ``request.wait_ms``. Raises QueuePaused.

        `acks` share an entry with the lease if they can. If they fail, or the caller is cancelled, the messages that it
        was about to get are released.

        Once `acks` are committed, NotLeader and Unavailable give a result without messages. The node would otherwise
        repeat the call at the next leader, which may have forgotten their lease, and would report them as rejected.
        Any other error then has an unknown outcome.
        """
        if self.driver.is_closed:
            raise leadership_lost_error()
        acked: list[Status] = []
        try:
            if acks is not None and (request.leaves or self.leader.record.settings.paused):
                acked = await self.settle(acks)
                return replace(await self.receive(request), acked=acked)
            return await self._receive(request, acks, acked)
        except RaftmqError as error:
            if not acked:
                raise
            if isinstance(error, NotLeader | Unavailable):
                return ReceiveResult(b"", 0, 0, [], acked=acked)
            raise with_outcome(error, Outcome.UNKNOWN) from None

    async def _receive(self, request: ReceiveRequest, acks: SettleRequest | None, acked: list[Status]) -> ReceiveResult:
        """Add the statuses of `acks` to `acked` as soon as they are committed, so that they outlast an error."""
        leader = self.leader
        loop = asyncio.get_running_loop()
        if request.leaves:
            leader.on_worker_left(request.worker)
            return ReceiveResult(b"", 0, 0, [], leader.ready)
        answer: asyncio.Future[ReceiveLease | RaftmqError] = loop.create_future()
        arrived = self.driver.tick()
        if leader.record.settings.is_share:
            holds = self.driver.partitions.maintenance.member_holds
            holds.note_share_fetch(self.driver.id, self.queue, Tick(arrived + request.wait_ms))
        respond = partial(_respond, answer)
        call = leader.receive(request, respond)
        timers = [loop.call_later(request.timeout_ms / 1000, _time_out, answer)]
        if request.wait_ms:
            timers.append(loop.call_later(request.wait_ms / 1000, leader.end_wait, call))
        else:
            leader.end_wait(call)
        try:
            if acks is not None:
                acked += await self.settle(acks, call)
                if self.driver.remote_reads:
                    leader.end_empty(call)  # a worker that waits for its acks' results lets its other leases run out
            leased = _lease_or_raise(await answer)
            deliveries = await self._read_lease_deliveries(leased, call)
        except BaseException as error:
            if call.respond is respond:  # otherwise a retry has taken over the call
                leader.abandon(call, has_failed=not isinstance(error, asyncio.CancelledError))
            raise
        finally:
            for timer in timers:
                timer.cancel()
        waited_ms = call.proposed - arrived  # below 0: the lease is older than this attempt
        lease_ms = max(0, call.request.lease_ms + min(0, waited_ms))
        is_suspect = (
            len(deliveries) == 1 and deliveries[0].failures > 0 and leader.suspects.is_suspect(deliveries[0].offset)
        )
        return ReceiveResult(
            leased.secret, lease_ms, max(0, waited_ms), deliveries, leader.ready, acked or None, is_suspect
        )

    async def _read_lease_deliveries(self, leased: ReceiveLease, call: PendingReceive) -> list[Delivery]:
        """Read a lease's records once there is memory for the response. If that takes a quarter of the lease, release
        them as undelivered."""
        records = self.driver.records
        max_bytes = call.request.bytes
        if (size := len(leased.granted.offsets) * records.mean_bytes) <= UNCOUNTED_BYTES:
            return await read_deliveries(self.leader, records, leased, max_bytes)
        with Reservation(self.driver.partitions.budget, Purpose.RESPONSES) as memory:
            if not memory.try_resize(size):
                try:
                    async with asyncio.timeout_at(quarter_lease_deadline(self.leader, leased.granted)):
                        await memory.acquire(size)
                except TimeoutError:
                    self.leader.abandon(call)
                    return []
            return await read_deliveries(self.leader, records, leased, max_bytes)

    # -- settle ------------------------------------------------------------------------------------------------------

    async def settle(self, request: SettleRequest, beside: PendingReceive | None = None) -> list[Status]:
        """Acknowledge, reject or release leased messages, and return the status of each. `beside` is the receive call
        that brought the request, if any.
        """
        leases = self.leader.scope.invalidate_foreign_leases(group_tokens_by_lease(request.tokens), self.state)
        if request.processed_keys and self.state is not None:
            self.driver.partitions.budget.check_state_may_grow(self.state.processed.memory_bytes)
        ops = request.ops(self.queue, leases)
        by = 0 if beside is None else self.leader.linger_until(beside, ops)
        statuses = statuses_of(len(request.tokens), leases, await self.driver.execute(ops, request.timeout_ms, by=by))
        if Status.DUPLICATE in statuses and self.state is not None:
            restore_original_statuses(self.state, request, statuses)
        return statuses

    def begin_acks(self, request: SettleRequest, linger_ms: int, done: Callable[[list[Status] | None], None]) -> bool:
        """Acknowledge messages without a task or a timeout. `done` gets their statuses, or None after an error.

        Return whether they linger until another entry. The caller must then end that within `linger_ms`.
        """
        leader = self.leader
        leases = leader.scope.invalidate_foreign_leases(group_tokens_by_lease(request.tokens), self.state)
        ops = request.ops(self.queue, leases)
        answers: list[QueueAnswer | RaftmqError] = []

        def on_answer(answer: QueueAnswer | RaftmqError) -> None:
            answers.append(answer)
            if len(answers) == len(ops):
                applied = [answer for answer in answers if not isinstance(answer, RaftmqError)]
                done(statuses_of(len(request.tokens), leases, applied) if len(applied) == len(ops) else None)

        lingers = leader.may_linger(ops, linger_ms)
        now = self.driver.tick()
        for op in ops:
            if lingers:
                leader.outputs.add_passenger(op, on_answer, now + linger_ms)
            else:
                leader.outputs.submit(op, on_answer, by=now + NEXT_LEASE_MS if leader.ready else 0)
        return lingers

    async def reserve(self, request: TransactionalAckRequest) -> list[Status]:
        """Reserve messages so that they are acknowledged when a transaction commits. Return the status of each: OK or
        DUPLICATE if it is now reserved.

        Raises FencedProducer, PreconditionFailed if there are too many, or NotReady if the partition first has to be
        enlisted, or enlisted again, with the coordinator. Nothing has happened in these cases.
        """
        state = self.state
        producer_id = request.producer_id
        if state is not None and state.leases.reserved_records[producer_id] + len(request.tokens) > RESERVED_MAX:
            raise PreconditionFailed(
                f"a transaction can acknowledge at most {RESERVED_MAX} messages per partition: "
                "commit or abort it first",
                field="tokens",
            )
        leases = group_tokens_by_lease(request.tokens)
        ops = [
            AckInTransaction(
                self.queue, LeaseId(lease), secret, [request.tokens[position].offset for position in positions],
                producer_id, request.producer_epoch,
            )
            for (lease, secret), positions in leases.items()
        ]  # fmt: skip
        answers = await self.driver.execute(ops, request.timeout_ms, request.enlistment)
        if Rejected(RejectReason.FENCED) in answers:
            raise NotReady(
                "the transaction has already ended in this partition, or the previous one is still open: try again",
                field="transaction",
            )
        return statuses_of(len(request.tokens), leases, answers)

    async def extend(self, request: ExtendRequest) -> tuple[list[Status], int | None]:
        """Extend leases. Return the status of each message, and the milliseconds left on the shortest extended lease,
        or None if none was extended."""
        leases = group_tokens_by_lease(request.tokens)
        tokens = request.tokens
        ops = [
            ChangeLeaseDeadline(
                self.queue, LeaseId(lease), secret, [tokens[at].offset for at in positions], request.lease_ms
            )
            if request.alone
            else Extend(self.queue, LeaseId(lease), secret, self.leader.lease_ms_with_grace(secret, request.lease_ms))
            for (lease, secret), positions in leases.items()
        ]
        answers = await self.driver.execute(ops, request.timeout_ms)
        statuses = [Status.LEASE_EXPIRED] * len(request.tokens)
        deadlines: list[int] = []
        for answer, positions in zip(answers, leases.values(), strict=True):
            if isinstance(answer, LeaseExtended | LeaseDeadlineChanged):
                lease_statuses = (
                    answer.statuses if isinstance(answer, LeaseDeadlineChanged) else [Status.OK] * len(positions)
                )
                deadlines += [answer.deadline] if Status.OK in lease_statuses else []
                for position, status in zip(positions, lease_statuses, strict=True):
                    statuses[position] = status
        return statuses, max(0, min(deadlines) - self.driver.stamp().log_tick) if deadlines else None

    async def publish(self, request: PublishRequest) -> Ack | list[int]:
        """Acknowledge messages and append a batch atomically, in one entry.

        If some of the messages have a key that was already processed, return their positions instead. Those messages
        are acknowledged, and nothing else happens.

        Raises LeaseExpired (nothing has happened), DeadlineExceeded, or an admission error. A request that blocks on a
        full partition delays no other request, and its leases are not extended.
        """
        driver = self.driver
        acks = request.acks
        keys = request.acks.processed_keys
        deadline = Tick(driver.tick() + acks.timeout_ms)
        append = replace(request.append, settled=acks.ops(self.queue, group_tokens_by_lease(acks.tokens)))
        try:
            return await driver.partitions.append(
                driver.id, append, acks.timeout_ms, lambda propose: driver.append_when_idle(propose, deadline)
            )
        except AlreadyProcessed as error:
            processed_positions = [position for position, key in enumerate(keys) if key in error.keys]
        processed = driver.machine.queues.groups[self.queue].processed
        others = [
            position
            for position in processed_positions
            if (entry := processed.get(keys[position])) is None or entry.offset != acks.tokens[position].offset
        ]
        if others:
            tokens = [acks.tokens[at] for at in others]
            others_keys = [keys[at] for at in others]
            left_ms = max(1, deadline - driver.tick())
            statuses = await self.settle(replace(acks, tokens=tokens, processed_keys=others_keys, timeout_ms=left_ms))
            if Status.LEASE_EXPIRED in statuses:
                detail = "the lease has expired for a message whose key was already processed"
                raise LeaseExpired(detail, outcome=Outcome.UNKNOWN)  # other messages were acknowledged
        return processed_positions

    # -- enqueue -----------------------------------------------------------------------------------------------------

    async def register(self) -> QueueGroup:
        """Return the group's applied state, after creating it if the partition does not know the group yet."""
        while (state := self.state) is None:
            await self.driver.execute([self.leader.configure_op()], STEP_TIMEOUT_MS)
        return state

    async def enqueue_step(self, state: QueueGroup, below: int) -> None:
        """Wait for ``Lookahead.step``."""
        if self.driver.is_closed:
            raise leadership_lost_error()
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.leader.lookahead.step(state, below, partial(complete_future, ended))
        await ended

    async def enqueue_through(self, offset: Offset, timeout_ms: int) -> None:
        """Wait until the group has enqueued the stable record at `offset`. Raises DeadlineExceeded."""
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                while (state := await self.register()).frontier <= offset:
                    await self.enqueue_step(state, offset + 1)
        except TimeoutError, DeadlineExceeded:
            detail = "the queue group did not enqueue the record in time"
            raise DeadlineExceeded(detail, outcome=Outcome.NOT_APPLIED) from None

    async def catch_up(self) -> None:
        """Remove the expired and excess records, so that the group's counts are current. Give up after CATCH_UP_MS."""
        with suppress(RaftmqError, TimeoutError):
            async with asyncio.timeout(CATCH_UP_MS / 1000):
                await self.register()
                if not self.driver.is_closed:
                    ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                    self.leader.sweeper.catch_up(partial(complete_future, ended, None))
                    await ended

    # -- other calls -------------------------------------------------------------------------------------------------

    async def execute(self, op: QueueOp, timeout_ms: int) -> QueueAnswer:
        """Replicate one queue operation and return its result. The queue group is registered in the partition first if
        necessary."""
        self.leader.configure()
        (answer,) = await self.driver.execute([op], timeout_ms)
        return answer

    async def look_up_processed(self, keys: Sequence[bytes], timeout_ms: int) -> list[tuple[int, ProcessedKey]]:
        """Look up which of the idempotency `keys` are marked as processed, and return the position in `keys` and the
        stored details of each. The read is linearizable.
        """
        await self.driver.replicas.barrier(self.driver.id, timeout_ms)
        state = self.state
        if state is None:
            return []
        lookups = ((position, state.processed.get(key)) for position, key in enumerate(keys))
        return [(position, processed) for position, processed in lookups if processed is not None]

    def depth(self) -> GroupDepth:
        """Return the number of records in each delivery state, such as ready or leased, as of the last applied log
        entry.
        """
        machine = self.driver.machine
        state = self.state
        hidden = self.driver.extents.hidden
        if state is None:
            return GroupDepth(None, hidden.visible(machine.log_start_offset, machine.next_offset))
        counts = machine.queues.depth(self.queue)
        unseen = hidden.visible(state.frontier, machine.next_offset)
        depth = GroupDepth(counts, unseen, enqueued_from_floor=hidden.visible(counts.floor, state.frontier))
        if (remote := self.driver.partitions.remote) and counts.floor < self.driver.evicted_below:
            lost = remote.lost_offsets(self.driver.id, max(counts.floor, machine.log_start_offset))
            depth = depth._replace(lost=lost[0] if lost else range(0))
        until = state.breaker_until
        if not until:
            return depth
        log_tick, wall_ms = self.driver.stamp()
        return depth._replace(breaker_until_ms=wall_ms + until - log_tick, is_trying=until <= log_tick)

    async def up_to_date_depth(self, timeout_ms: int) -> GroupDepth:
        """Return ``depth`` after all earlier acknowledgements and all timers that are due have been applied."""
        await self.driver.replicas.barrier(self.driver.id, timeout_ms)
        await self.catch_up()
        return self.depth()

    async def purge(self, timeout_ms: int) -> int:
        """Remove all records of the queue group that are neither leased nor dead-lettered, and return their number.
        Some may already be removed if this raises DeadlineExceeded, NotLeader or a similar error.
        """
        op = Sweep(self.queue, Cause.PURGED, self.driver.next_offset)
        purged = 0
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self.catch_up()
                while isinstance(answer := await self.execute(op, timeout_ms), Swept):
                    purged += answer.records
                    if answer.is_done:
                        break
        except TimeoutError:
            raise DeadlineExceeded("not all messages were purged in time: purge again to remove the rest") from None
        except RaftmqError as error:
            raise (DeadlineExceeded(f"{purged} messages are purged: {error.message}") if purged else error) from None
        return purged

    async def cancel(self, offset: Offset, timeout_ms: int) -> bool:
        """Cancel the delivery of a record that is not due yet. Return False if it is too late. Raises OffsetOutOfRange.

        A retry gets the same result until the record would have been due or is deleted, because a record that is final
        before then must have been cancelled.
        """
        driver = self.driver
        machine = self.driver.machine
        if not machine.log_start_offset <= offset < machine.next_offset and offset not in machine.queues.held:
            raise OffsetOutOfRange(f"there is no record at offset {offset}", field="offset")
        if offset >= driver.next_offset:
            raise NotReady(f"a transaction that began before offset {offset} is still open", field="offset")
        await self.enqueue_through(offset, timeout_ms)
        (answer,) = await driver.execute([CancelScheduled(self.queue, offset)], timeout_ms)
        if not isinstance(answer, Rejected):
            return True
        state = self.state
        batch = await driver.records.try_batch_at(offset)
        if state is None or offset in state.open or isinstance(batch, RaftmqError):
            return False
        own_ms = batch.records[offset - batch.base_offset].deliver_at_ms
        return (own_ms or batch.wall_ms + self.leader.lookahead.delay_at(offset)) > driver.stamp().wall_ms


def _respond(answer: asyncio.Future[ReceiveLease | RaftmqError], outcome: ReceiveLease | RaftmqError) -> None:
    if not answer.done():
        answer.set_result(outcome)


def _time_out(answer: asyncio.Future[ReceiveLease | RaftmqError]) -> None:
    late = "messages are ready, but their lease was not committed in time"
    _respond(answer, DeadlineExceeded(late, outcome=Outcome.NOT_APPLIED))


def _lease_or_raise(outcome: ReceiveLease | RaftmqError) -> ReceiveLease:
    if isinstance(outcome, LeadershipLost):
        raise NotLeader(outcome.message)  # if a lease was granted, no client has its secret
    if isinstance(outcome, RaftmqError):
        raise outcome
    return outcome
