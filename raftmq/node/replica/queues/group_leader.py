"""Serves the calls of one queue group in one partition that this node leads, and assigns messages to workers.

    receive ──> pending ──grant──> log ──applied──> lease ──read──> deliveries
                   ^                                  └─unreadable: parked; too large: released
    records ──enqueue, ahead of demand──> log ──> ready

Calls are served in order of arrival. The ready records are those in the applied state, minus what grants in flight may
take. A call takes into account everything that was committed when it arrived (its *horizon*). It is granted nothing
while a record that is not enqueued yet may have a priority, or a ready record may be expired or over the limit. It does
not get an empty response before the group has seen all records up to the horizon. Only a backlog that takes longer than
``TIMEOUT_S`` is not waited for.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from math import ceil, floor, inf
from typing import TYPE_CHECKING, NamedTuple

import structlog

from raftmq.common.ids import Offset, QueueId, Tick
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues import commands
from raftmq.core.partition.queues.commands import (
    GRANT_MAX,
    Configure,
    Grant,
    Granted,
    QueueAnswer,
    QueueOp,
    Rejected,
    Settle,
    SettleKind,
    Status,
)
from raftmq.core.partition.queues.delivery_state import QueueCounter, QueueGroup
from raftmq.core.partition.queues.record_state import Processed
from raftmq.errors import (
    DeadlineExceeded,
    LeadershipLost,
    LeaseExpired,
    NotLeader,
    NotReady,
    OffsetOutOfRange,
    Outcome,
    QueuePaused,
    RaftmqError,
)
from raftmq.node.replica.leader.append import Ack
from raftmq.node.replica.leader.partition_leader import AlreadyProcessed
from raftmq.node.replica.queues import acknowledgements as settling
from raftmq.node.replica.queues import peek
from raftmq.node.replica.queues.expiry_sweeper import Sweeper
from raftmq.node.replica.queues.lease_secrets import LeaseScope
from raftmq.node.replica.queues.pending_receives import NOTHING, PendingReceive, PendingReceives, still_leased
from raftmq.node.replica.queues.read_ahead import Lookahead
from raftmq.node.replica.queues.request_types import (
    Delivery,
    GroupDepth,
    PublishRequest,
    Received,
    ReceiveRequest,
    SettleRequest,
    by_lease,
    first_deliveries,
)
from raftmq.node.replica.queues.settings import age_of, settings_of
from raftmq.node.replica.queues.single_active_worker import WorkerLine
from raftmq.node.replica.queues.state_import import ImportFence
from raftmq.v1 import types_pb2

if TYPE_CHECKING:
    from raftmq.node.replica.queues.queue_leader import QueueLeader

_log = structlog.get_logger(__name__)

TIMEOUT_S = 3.0
HELD_MS = 250
"""A call that waits for an enqueue or a sweep is rechecked after this time at the latest, in case that failed."""
PAUSED_RETRY_MS = 1_000
UNREADABLE = "UNREADABLE"
"""The reason given for parking a record whose batch does not match its header."""


class _Call(NamedTuple):
    """One attempt of a receive call. Times are by the event loop's clock."""

    pending: PendingReceive
    answer: asyncio.Future[tuple[Granted, bytes]]
    """The lease and its secret. A retry replaces the future in `pending`, but not this one."""
    arrived: float
    deadline: float
    """When the attempt stops waiting for its lease to be committed."""
    is_repeated: bool


class QueueGroupLeader:
    """Serves the receive, acknowledge, reject and other calls of one queue group in one partition that this node leads.
    Every call raises NotLeader if leadership ends before it had any effect.
    """

    def __init__(self, leader: QueueLeader, record: QueueGroupRecord) -> None:
        self.leader = leader
        self.queue = QueueId(record.id)
        self.record = record
        self._states = leader.machine.queues.groups
        self._scope = LeaseScope(leader.settings_context().cluster_id, self.queue)
        self._pending = PendingReceives()
        self._granted: dict[PendingReceive, None] = {}
        """Calls with a grant in flight."""
        self._granting = 0
        """Number of records that the grants in flight may take."""
        self.lookahead = Lookahead(self)
        self.sweeper = Sweeper(self)
        self.import_fence = ImportFence()
        self._line: WorkerLine | None = None
        self._is_held = False
        """Whether the first call that could be served is waiting for an enqueue or a sweep."""
        self._told = (0, 0)
        """How many records had been parked, and the version of the settings, when dead letters were last reported."""
        self._is_configuring = False
        self._breaker: tuple[int, int] | None = None
        """The circuit breaker's deadline and open count at the last call of ``log_breaker``."""
        self._closed: RaftmqError | None = None
        """The error with which pending calls fail, once the group is closed."""

    @property
    def state(self) -> QueueGroup | None:
        """The queue group's applied state, or None if the partition does not know the group yet."""
        return self._states.get(self.queue)

    @property
    def is_watched(self) -> bool:
        """Whether the queue group's timers, such as message expiry, need precise handling even without a waiting
        receive call, because a client may observe their effect. Otherwise they are handled within a second.
        """
        settings = self.record.settings
        is_timed = bool(settings.message_ttl_ms) or self.reads_ahead or settings.drops_exactly
        return is_timed or settings.has_dead_letters or settings.single_active_worker

    @property
    def reads_ahead(self) -> bool:
        """Whether the queue group reads new records from the log without waiting for a receive call. It does so to
        dead-letter expired records on time, or to keep its backlog count accurate.
        """
        settings = self.record.settings
        return settings.at_expiry == "park" or bool(settings.delay_ms or settings.max_value_bytes)

    def update(self, record: QueueGroupRecord) -> None:
        """Apply the queue group settings in `record`, if they are newer."""
        if record.version > self.record.version:
            if record.settings.delay_ms != self.record.settings.delay_ms:
                self.lookahead.keep_delay()
            self.record, self._closed = record, None
            if record.settings.paused:
                self.close(self._paused())
            self.leader.wake()

    def _paused(self) -> QueuePaused:
        return QueuePaused(f"group {self.record.name} is paused", field="group", retry_after_ms=PAUSED_RETRY_MS)

    # -- receive -----------------------------------------------------------------------------------------------------

    async def receive(self, request: ReceiveRequest) -> Received:
        """Lease messages as soon as there are any, or return none after ``request.wait_ms``.

        A cancelled caller releases the messages that it was about to get. A retry (``request.attempt_id``) gets the
        messages of the original call, or waits in its place. Raises QueuePaused.
        """
        if request.leaves:
            self._leave(request.worker)
            return Received(b"", 0, 0, [], self.ready)
        with self._calling(request) as call:
            return await self._received(call)

    async def ack_and_receive(self, acks: SettleRequest, request: ReceiveRequest) -> tuple[list[Status], Received]:
        """Acknowledge messages and receive new ones in one call, sharing one log entry if messages are ready.
        If the acknowledgement fails, the newly leased messages are released.
        """
        if request.leaves or self.record.settings.paused:
            return await self.settle(acks), await self.receive(request)
        with self._calling(request) as call:
            return await self.settle(acks), await self._received(call)

    @contextmanager
    def _calling(self, request: ReceiveRequest) -> Iterator[_Call]:
        """Add a receive call to those that wait for messages, or take over the call that it retries. Abandon the call
        if the block raises. Raises QueuePaused.
        """
        loop, retries = asyncio.get_running_loop(), self.leader.receive_retries
        arrived = loop.time()
        if request.reuses_id:
            retries.forget_spent(self.queue, request.attempt_id, self.state, self.leader.stamp()[0])
        pending = retries.repeat(self.queue, request.attempt_id) if request.attempt_id else None
        is_repeated = pending is not None
        if pending is None:
            if self.record.settings.paused:
                raise self._paused()
            pending = self.add_call(request)
            if request.attempt_id:
                retries.add(self.queue, request.attempt_id, pending)
        answer = pending.answer
        timer = loop.call_later(request.wait_ms / 1000, self.end_wait, pending) if request.wait_ms else None
        if timer is None:
            self.end_wait(pending)
        try:
            yield _Call(pending, answer, arrived, arrived + request.timeout_ms / 1000, is_repeated)
        except BaseException as error:
            if pending.answer is answer:  # otherwise a retry has taken over the call
                self._abandon(pending)
                if not isinstance(error, asyncio.CancelledError):
                    retries.forget(self.queue, request.attempt_id, pending)
            raise
        finally:
            if timer is not None:
                timer.cancel()

    async def _received(self, call: _Call) -> Received:
        """Wait for the lease of a receive call, and read its messages."""
        pending, answer, arrived, deadline, is_repeated = call
        granted, secret = await _granted(answer, deadline)
        if is_repeated:
            granted = still_leased(self.state, granted, secret, self.leader.stamp()[0])
        deliveries = await self._deliver(granted, secret, pending.request.bytes)
        waited_ms = floor((pending.proposed - arrived) * 1000)  # below 0: the lease is older than this call
        lease_ms = max(0, pending.request.lease_ms + min(0, waited_ms))
        return Received(secret, lease_ms, max(0, waited_ms), deliveries, self.ready)

    @property
    def ready(self) -> int:
        """Number of messages that are ready for delivery, including those that the queue group has not read from the
        log yet.
        """
        state, hidden = self.state, self.leader.extents.hidden
        return 0 if state is None else state.ready + hidden.visible(state.frontier, self.leader.next_offset)

    def _leave(self, worker: str) -> None:
        """End a departing worker's receive calls without messages, including those whose lease request is in flight,
        and remove it from the list of workers."""
        for call in [*self._pending, *self._granted]:
            if call.request.worker == worker and not call.is_abandoned:
                self._abandon(call)
                call.answer.set_result((NOTHING, b""))
        if (line := self._update_line()) is not None:
            line.leave(worker)
        self.leader.wake()

    def add_call(self, request: ReceiveRequest) -> PendingReceive:
        """Add a receive call to those that are waiting for messages."""
        loop, leader = asyncio.get_running_loop(), self.leader
        now = loop.time()
        pending = PendingReceive(request, loop.create_future(), now, leader.next_offset, leader.stamp()[1], now)
        self._pending.add(pending)
        self.leader.wake()
        return pending

    def end_wait(self, pending: PendingReceive) -> None:
        """Stop a receive call from waiting. It returns no messages unless a lease request for it is already in
        flight."""
        self._pending.mark_due(pending)
        self.leader.wake()

    def end_waits(self) -> None:
        """Stop all pending receive calls from waiting for messages."""
        for pending in self._pending:
            self.end_wait(pending)

    def _abandon(self, pending: PendingReceive) -> None:
        pending.is_abandoned = True
        answer = pending.answer
        if pending in self._pending:
            self._pending.remove(pending)
            self.leader.wake()
        elif answer.done() and not answer.cancelled() and answer.exception() is None:
            granted, secret = answer.result()
            self._release(granted, secret, granted.offsets)

    async def _deliver(self, granted: Granted, secret: bytes, max_bytes: int) -> list[Delivery]:
        """Read the records of a newly granted lease, and return them as deliveries, in order.

        Messages beyond `max_bytes` are released. Those in an unreadable batch are parked, because redelivery would not
        help. A record that is no longer in the log has left the lease, through a seek or because the lease ended;
        otherwise it would be held outside the log.
        """
        if (whole := self._cached_deliveries(granted, max_bytes)) is not None:
            return whole
        deliveries: list[Delivery] = []
        unreadable: list[int] = []
        offsets = iter(granted.offsets)
        again, lease, records = granted.again, granted.lease, self.leader.records
        batch, base, after = None, 0, 0
        for offset in offsets:
            if batch is None or not base <= offset < after:
                try:
                    batch = await records.at(Offset(offset))
                except OffsetOutOfRange:
                    batch = None
                    continue
                if batch is None:
                    raise NotLeader(
                        "a leased record cannot be read on this node, because the partition's leader has changed"
                    )
                base, after = batch.base_offset, batch.next_offset
            if not batch.is_readable:
                unreadable.append(offset)
                continue
            attempt, failures = again.get(offset, (1, 0))
            record = batch.records[offset - base]
            first_ms = granted.wall_ms if attempt == 1 else granted.first_ms.get(offset, 0)
            deliveries.append(Delivery(lease, offset, record, attempt, failures, batch.wall_ms, first_ms))
            # Use the record's own size, not its batch's mean: several large ones would exceed what a client accepts.
            max_bytes -= record.ByteSize()
            if max_bytes <= 0:
                break
        if unreadable:
            error = "the batch is broken"
            self._submit(Settle(self.queue, lease, secret, SettleKind.PARK, unreadable, reason=UNREADABLE, error=error))
        self._release(granted, secret, list(offsets))
        return deliveries

    def _cached_deliveries(self, granted: Granted, max_bytes: int) -> list[Delivery] | None:
        """Build a lease's deliveries from the record cache, as a fast path with no Python code per message. Return None
        unless they are first deliveries of consecutive cached records that fit within `max_bytes`.
        """
        offsets = granted.offsets
        if not offsets or granted.again or offsets != list(range(offsets[0], offsets[0] + len(offsets))):
            return None
        deliveries: list[Delivery] = []
        first, end = offsets[0], offsets[-1] + 1
        while first < end:
            batch = self.leader.records.known(Offset(first))
            if batch is None or not batch.is_readable:
                return None
            records = batch.records[first - batch.base_offset : end - batch.base_offset]
            max_bytes -= sum(map(types_pb2.Record.ByteSize, records))
            if max_bytes <= 0:
                return None
            deliveries += first_deliveries(granted.lease, first, records, batch.wall_ms, granted.wall_ms)
            first += len(records)
        return deliveries

    def _release(self, granted: Granted, secret: bytes, offsets: Sequence[int]) -> None:
        """Release messages that no caller has received."""
        if offsets:
            op = Settle(self.queue, granted.lease, secret, SettleKind.RELEASE, list(offsets))
            self._submit(replace(op, undelivered=self.leader.settings_context().has_sweeps))

    def _submit(self, op: QueueOp) -> None:
        self.leader.submit(op, lambda _: None)

    # -- settle ------------------------------------------------------------------------------------------------------

    async def settle(self, request: SettleRequest) -> list[Status]:
        """Acknowledge, reject or release leased messages, and return the status of each."""
        tokens, leases = request.tokens, self._scope.without_foreign(by_lease(request.tokens), self.state)
        if request.undelivered and not self.leader.settings_context().has_sweeps:
            request = replace(request, undelivered=False)
        answers = await self.leader.execute_all(request.ops(self.queue, leases), request.timeout_ms)
        statuses = settling.statuses_of(len(tokens), leases, answers)
        if Status.DUPLICATE in statuses and self.state is not None:
            settling.repeat_answers(self.state, request, statuses)
        return statuses

    async def publish(self, request: PublishRequest) -> Ack | list[int]:
        """Acknowledge messages and append a batch atomically, in one entry.

        If some of the messages have a key that was already processed, return their positions instead. Those messages
        are acknowledged, and nothing else happens.

        Raises LeaseExpired (nothing has happened), DeadlineExceeded, or an admission error. A request that blocks on a
        full partition delays no other request, and its leases are not extended.
        """
        leader, acks, keys = self.leader, request.acks, request.acks.processed_keys
        deadline = Tick(leader.clock.tick() + acks.timeout_ms)
        append = replace(request.append, settled=acks.ops(self.queue, by_lease(acks.tokens)))
        try:
            return await leader.partitions.append(
                leader.partition, append, acks.timeout_ms, lambda propose: leader.append_when_idle(propose, deadline)
            )
        except AlreadyProcessed as known:
            found = [position for position, key in enumerate(keys) if key in known.keys]
        processed = self._states[self.queue].processed
        others = [
            position
            for position in found
            if (entry := processed.get(keys[position])) is None or entry.offset != acks.tokens[position].offset
        ]
        if others:
            tokens, others_keys = [acks.tokens[at] for at in others], [keys[at] for at in others]
            left_ms = max(1, deadline - leader.clock.tick())
            statuses = await self.settle(replace(acks, tokens=tokens, processed_keys=others_keys, timeout_ms=left_ms))
            if Status.LEASE_EXPIRED in statuses:
                detail = "the lease has expired for a message whose key was already processed"
                raise LeaseExpired(detail, outcome=Outcome.UNKNOWN)  # other messages were acknowledged
        return found

    # -- other calls -------------------------------------------------------------------------------------------------

    async def execute(self, op: QueueOp, timeout_ms: int) -> QueueAnswer:
        """Replicate one queue operation and return its result. The queue group is registered in the partition first if
        necessary."""
        self.configure()
        (answer,) = await self.leader.execute_all([op], timeout_ms)
        return answer

    async def processed(self, keys: Sequence[bytes], timeout_ms: int) -> list[tuple[int, Processed]]:
        """Look up which of the idempotency `keys` are marked as processed, and return the position in `keys` and the
        stored details of each. The read is linearizable.
        """
        await self.leader.partitions.barrier(self.leader.partition, timeout_ms)
        state = self.state
        if state is None:
            return []
        found = ((position, state.processed.get(key)) for position, key in enumerate(keys))
        return [(position, known) for position, known in found if known is not None]

    def depth(self) -> GroupDepth:
        """Return the number of records in each delivery state, such as ready or leased, as of the last applied log
        entry.
        """
        machine, state, hidden = self.leader.machine, self.state, self.leader.extents.hidden
        if state is None:
            return GroupDepth(None, hidden.visible(machine.whole_from, machine.next_offset))
        counts, unseen = machine.queues.depth(self.queue), hidden.visible(state.frontier, machine.next_offset)
        depth = GroupDepth(counts, unseen, enqueued_from_floor=hidden.visible(counts.floor, state.frontier))
        until = state.breaker_until
        if not until:
            return depth
        log_tick, wall_ms = self.leader.stamp()
        return depth._replace(breaker_until_ms=wall_ms + until - log_tick, is_trying=until <= log_tick)

    counted, reserve, extend = peek.counted, settling.reserve, settling.extend
    peek, routed, redrive, drop_parked = peek.peek, peek.routed, peek.redrive, peek.drop_parked

    async def cancel(self, offset: Offset, timeout_ms: int) -> bool:
        """Cancel the delivery of a record that is not due yet. Return False if it is too late. Raises OffsetOutOfRange.

        A retry gets the same result until the record would have been due, because a record that is final before then
        must have been cancelled.
        """
        leader = self.leader
        if not leader.machine.log_start_offset <= offset < leader.machine.next_offset:
            raise OffsetOutOfRange(f"there is no record at offset {offset}", field="offset")
        if offset >= leader.next_offset:
            raise NotReady(f"a transaction that began before offset {offset} is still open", field="offset")
        await self.lookahead.through(offset, timeout_ms)
        (answer,) = await leader.execute_all([commands.Cancel(self.queue, offset)], timeout_ms)
        if not isinstance(answer, Rejected):
            return True
        state, batch = self.state, await leader.records.attempt(offset)
        if state is None or offset in state.open or isinstance(batch, RaftmqError):
            return False
        own_ms = batch.records[offset - batch.base_offset].deliver_at_ms
        return (own_ms or batch.wall_ms + self.lookahead.delay_at(offset)) > leader.stamp()[1]

    # -- serving pending calls ---------------------------------------------------------------------------------------

    def serve(self) -> None:
        """Propose leases for the pending receive calls, end the calls that have timed out, and start any removal of
        expired or excess records that is due."""
        state, self._is_held = self.state, False
        if self._pending:
            self.configure()
            self._update_line()
            if state is not None and (calls := self._served()):
                wanted = calls.wanted
                urgent = self.sweeper.urgent_below(state)
                self.lookahead.for_calls(state, wanted, urgent)
                self._grant_ready(state, calls, wanted, urgent)
            self._answer_due(state)
        self._update_line()
        if state is not None:
            self.sweeper.tend(state)
            self._report_parked(state)

    def _update_line(self) -> WorkerLine | None:
        state = self.state
        if state is None or not self.record.settings.single_active_worker:
            self._line = None
            return None
        self._line = self._line or WorkerLine(state.leases)
        calling = [call.request.worker for call in (*self._granted, *self._pending) if not call.is_abandoned]
        self._line.update(calling, state.leases, asyncio.get_running_loop().time())
        self._line.preempt([call.request for call in self._pending], state.leases, is_granting=bool(self._granted))
        return self._line

    def _is_served(self, call: PendingReceive) -> bool:
        return self._line is None or self._line.serves(call.request.worker)

    def _served(self) -> PendingReceives:
        """Return the waiting receive calls that are eligible for messages: all of them, or only the active worker's if
        the queue group has a single active worker (like RabbitMQ's single active consumer).
        """
        return self._pending if self._line is None else PendingReceives(filter(self._is_served, self._pending))

    def _grant_ready(self, state: QueueGroup, calls: PendingReceives, wanted: int, urgent: int) -> None:
        """Divide the ready messages among the waiting receive calls, and propose a lease for each call.

        Without the division, the first call would take all messages. A single call gets whatever is ready when its
        lease request is applied. Records below offset `urgent` must be enqueued first (see ``Sweeper.urgent_below``).
        """
        tick, wall_ms = self.leader.stamp()
        left = state.grantable(tick) + self.lookahead.arriving - self._granting
        if left <= 0 and not self._granting and due_in_ms(state, tick, wall_ms) == 0:
            left = wanted  # records that are due now are ready when the grants are applied
        share = calls.shares(left)
        for pending in list(islice(calls, max(0, left))):  # each call takes at least one
            if left <= 0:
                return
            # Wait for records that are being read if the call can take them: one entry and one response serve both.
            needed = pending.horizon if self.lookahead.is_reading and left < pending.request.messages else urgent
            is_early = self.lookahead.covered(state) < min(needed, pending.horizon) and _is_patient(pending)
            if is_early or self.sweeper.holds_back(state, pending):
                self._is_held = True
                return
            fitting = max(1, pending.request.bytes // self.leader.records.mean_bytes)
            run_max = self._run_max(pending) or 1
            count = min(pending.request.messages, fitting, share(pending.request) * run_max, GRANT_MAX)
            left -= -(-count // run_max)
            self._pending.remove(pending)
            self.sweeper.before_grant(state, pending)
            self._grant(pending, count)

    def _run_max(self, call: PendingReceive) -> int:
        """Return the maximum number of messages with the same key that one receive call may lease at once. A result of
        0 means the default of one message."""
        run_max = call.request.run_max
        is_wanted = run_max > 1 and self.record.settings.ordered_by_key
        return run_max if is_wanted and self.leader.settings_context().has_sweeps else 0

    def _answer_due(self, state: QueueGroup | None) -> None:
        """Send an empty response to the receive calls whose wait has timed out and that have no lease request in
        flight."""
        for pending in [call for call in self._pending.due() if not self._may_get_some(state, call)]:
            self._pending.remove(pending)
            pending.answer.set_result((NOTHING, b""))

    def _may_get_some(self, state: QueueGroup | None, call: PendingReceive) -> bool:
        if state is None or self._is_configuring:
            return self._is_configuring
        is_looking = self.lookahead.is_busy and state.frontier < call.horizon
        is_open = is_looking or self._is_held or bool(self._granting and state.ready)
        return is_open and self._is_served(call) and _is_patient(call)

    def _report_parked(self, state: QueueGroup) -> None:
        """Notify the dead-letter routing that this queue group has messages for its dead-letter topic. This happens
        once whenever more messages are dead-lettered or the settings change.
        """
        told = state.counters[QueueCounter.PARKED], self.record.version
        if told != self._told:
            self._told = told
            if state.parked.offsets and self.record.settings.has_dead_letters:
                self.leader.on_parked(self.leader.partition, self.queue)

    def _grant(self, pending: PendingReceive, count: int) -> None:
        secret = self._scope.new_secret(self.leader.entropy)
        self._granting += count
        self._granted[pending] = None

        def done(answer: QueueAnswer | RaftmqError) -> None:
            self._granting -= count
            del self._granted[pending]
            if isinstance(answer, RaftmqError):
                _fail(pending, answer)
            elif isinstance(answer, Granted) and answer.offsets:
                if pending.is_abandoned:
                    self._release(answer, secret, answer.offsets)
                else:
                    self._pending.note_grant(pending.request, len(answer.offsets))
                    pending.answer.set_result((answer, secret))
            elif self._closed is not None:
                _fail(pending, self._closed.copy())
            elif not pending.is_abandoned:
                self._pending.appendleft(pending)  # earlier calls got it all; ``serve`` ends the call if it is due

        pending.proposed = asyncio.get_running_loop().time()
        request = pending.request
        grant = Grant(self.queue, request.worker, count, secret, request.lease_ms, self._run_max(pending))
        self.leader.submit(grant, done)

    def close(self, error: RaftmqError) -> None:
        """Fail the pending receive calls with `error`. A call whose lease request is in flight fails too if that
        request yields no messages."""
        self._closed = error
        self.fail_pending(error)

    def fail_pending(self, error: RaftmqError) -> None:
        pending, self._pending = self._pending, PendingReceives()
        for call in pending:
            _fail(call, error.copy())

    def due_in_ms(self) -> int | None:
        """Return the milliseconds until the queue group's next timer, such as a message becoming deliverable or
        expiring, or None if it has none.
        """
        state = self.state
        if state is None:
            return None
        waits = [self.sweeper.due_in_ms(state)]
        if self._pending:
            now = asyncio.get_running_loop().time()
            if self._is_held:
                waits.append(HELD_MS)
            elif not self._granting and any(map(self._is_served, self._pending)):
                waits.append(due_in_ms(state, *self.leader.stamp()))
            if self._line is not None and self._line.changes_at < inf:
                waits.append(ceil((self._line.changes_at - now) * 1000))
        return min((wait for wait in waits if wait is not None), default=None)

    # -- partition state ---------------------------------------------------------------------------------------------

    @property
    def is_configured(self) -> bool:
        """Whether the partition has the queue group's latest settings."""
        state = self.state
        return state is not None and state.settings.age >= age_of(self.record, self.leader.settings_context())

    def configure(self) -> None:
        """Propose the queue group's settings if the partition does not have the latest."""
        if self._is_configuring or self.is_configured:
            return
        self._is_configuring = True

        def done(answer: QueueAnswer | RaftmqError) -> None:
            self._is_configuring = False
            self.fail_if_refused(answer)

        self.leader.submit(self.configure_op(), done)

    def configure_op(self) -> Configure:
        settings = settings_of(self.record, self.leader.settings_context())
        is_latest = self.record.settings.start == "latest" and self.leader.partition < self.record.added_from
        return Configure(self.queue, settings, self.leader.next_offset if is_latest else Offset(0))

    def fail_if_refused(self, answer: QueueAnswer | RaftmqError) -> None:
        """Fail the waiting receive calls if `answer` is an error which shows that a queue operation they depend on was
        not applied. Their clients will retry.

        A retry here would be rejected in every pass of the event loop while leadership is being transferred.
        """
        if isinstance(answer, RaftmqError) and answer.outcome is Outcome.NOT_APPLIED:
            self.fail_pending(answer)

    def log_breaker(self) -> None:
        """Log that the circuit breaker has opened or closed since the last call, or that it is open when leadership
        begins. Call this after entries were applied."""
        state = self.state
        if state is None:
            return
        until, count = state.breaker_until, state.counters[QueueCounter.BREAKER_OPENED]
        until_before, count_before = self._breaker or (0, count)
        self._breaker = (until, count)
        fields = {"group": self.leader.partition, "term": self.leader.term, "queue": self.record.name}
        if count > count_before or (until and until != until_before):
            for_ms = max(0, until - self.leader.stamp()[0])
            _log.warning("circuit breaker open", **fields, failures=state.breaker.failures, for_ms=for_ms)
        if not until and (until_before or count > count_before):
            _log.info("circuit breaker closed", **fields)


async def _granted(answer: asyncio.Future[tuple[Granted, bytes]], deadline: float) -> tuple[Granted, bytes]:
    try:
        if answer.done():
            return answer.result()
        async with asyncio.timeout_at(deadline):
            return await asyncio.shield(answer)
    except TimeoutError:
        raise DeadlineExceeded(
            "messages are ready, but their lease was not committed in time", outcome=Outcome.NOT_APPLIED
        ) from None
    except LeadershipLost as lost:
        raise NotLeader(lost.message) from None  # if a lease was granted, no client has its secret


def due_in_ms(state: QueueGroup, tick: int, wall_ms: int) -> int | None:
    """Return the time until a timer changes which messages can be leased: 0 if one already has, or None if none
    will."""
    waits = (
        _until(state.next_tick(), tick), _until(state.next_wall(), wall_ms), _until(state.grantable_from(tick), tick)
    )  # fmt: skip
    return min((wait for wait in waits if wait is not None), default=None)


def _is_patient(call: PendingReceive) -> bool:
    return asyncio.get_running_loop().time() < call.arrived + TIMEOUT_S


def _until(at: int | None, now: int) -> int | None:
    return None if at is None else max(0, at - now)


def _fail(pending: PendingReceive, error: RaftmqError) -> None:
    if not pending.answer.done():
        pending.answer.set_exception(error)
        if pending.is_abandoned:
            pending.answer.exception()  # mark the exception as retrieved
