"""The state machine that assigns the messages of one queue group to workers, in a partition that this node leads.

    receive ──> waiting ──grant──> in flight ──applied──> ended, with a lease
                 │  ^──────────────────┘ earlier calls got everything
                 └──> ended, with nothing or an error

A call that has not ended is either waiting or has a grant in flight. If it is abandoned while its grant is in flight,
it ends at once, and the lease is released when it arrives.

Calls are served in order of arrival. The ready records are those in the applied state, minus what grants in flight may
take. A call takes into account everything that was committed when it arrived (its *horizon*). It is granted nothing
while a record that is not enqueued yet may have a priority, or a ready record may be expired or over the limit. It does
not get an empty response before the group has seen all records up to the horizon. Only a backlog that takes longer than
``ARRIVAL_WAIT_MS`` is not waited for.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from math import inf

import structlog

from raftmq.common.ids import Offset, QueueId, Tick
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import (
    GRANT_MAX,
    Configure,
    Grant,
    Granted,
    QueueAnswer,
    Settle,
    SettleKind,
)
from raftmq.core.partition.queues.delivery_state import Now, QueueCounter, QueueGroup, earliest
from raftmq.core.partition.queues.state_machine import NEVER
from raftmq.errors import Outcome, QueuePaused, RaftmqError
from raftmq.node.queues.expiry_sweeper import Sweeper
from raftmq.node.queues.inherited_leases import InheritedLeases
from raftmq.node.queues.lease_grace import GRACE_MS, LapsedLeases
from raftmq.node.queues.lease_secrets import LeaseScope
from raftmq.node.queues.orphaned_leases import OrphanedLeases
from raftmq.node.queues.outputs import Outputs
from raftmq.node.queues.pending_receives import (
    NOTHING,
    PendingReceive,
    PendingReceives,
    ReceiveLease,
    ReceiveRetries,
    Respond,
)
from raftmq.node.queues.preloader import Preloader
from raftmq.node.queues.read_ahead import Lookahead
from raftmq.node.queues.request_types import ReceiveRequest
from raftmq.node.queues.settings import may_acks_unblock_delivery, settings_of, settings_version
from raftmq.node.queues.single_active_worker import WorkerLine
from raftmq.node.queues.suspects import PoisonSuspects
from raftmq.node.queues.views import PartitionView
from raftmq.node.scheduling.scheduler import RIDE_ALONG_MS
from raftmq.settings import LEASE_MS_MAX

_log = structlog.get_logger(__name__)

ARRIVAL_WAIT_MS = 3_000
HELD_MS = 250
"""A call that waits for an enqueue or a sweep is rechecked after this time at the latest, in case that failed."""
PAUSED_RETRY_MS = 1_000
ACK_LINGER_MS = 100
"""How long the acknowledgements of a receive call that waits for messages may wait for the partition's next entry,
unless the node is loaded."""
LEASE_MARGIN_MS = 2_000
"""An acknowledgement does not wait if its lease would then have less time left than this."""


class GroupLeader:
    def __init__(
        self, partition: PartitionView, outputs: Outputs, retries: ReceiveRetries, record: QueueGroupRecord
    ) -> None:
        self.partition = partition
        self.outputs = outputs
        self.queue = QueueId(record.id)
        self.record = record
        self.scope = LeaseScope(partition.settings_context().cluster_id, self.queue)
        self.is_closed = False
        self.import_token = b""
        """The newest fencing token of a mirror (``state_import``)."""
        self._states = partition.machine.queues.groups
        self._retries = retries
        self._inherited_leases = InheritedLeases(self.state)
        self._pending_receives = PendingReceives()
        self._calls_being_granted: dict[PendingReceive, None] = {}
        """Calls with a grant in flight."""
        self._records_being_granted = 0
        """Number of records that the grants in flight may take."""
        self.lookahead = Lookahead(self)
        self.sweeper = Sweeper(self, self.lookahead)
        self.lapsed_leases = LapsedLeases(self, self.scope)
        self.orphaned_leases = OrphanedLeases(self)
        self.suspects = PoisonSuspects(self)
        self.watchers: dict[Callable[[], None], None] = {}
        """Callbacks that run once, as soon as the group is not idle. They are cheaper than waiting receive calls."""
        self._preloader = Preloader(self)
        self._worker_line: WorkerLine | None = None
        self._is_first_call_blocked = False
        """Whether the first call that could be served is waiting for an enqueue, a sweep or the object store."""
        self._last_dead_letter_notice = (0, 0)
        """How many records had been parked, and the version of the settings, when dead letters were last reported."""
        self._is_configuring = False
        self._last_logged_breaker: tuple[int, int] | None = None
        """The circuit breaker's deadline and open count at the last call of ``log_breaker``."""
        self._rejection_error: RaftmqError | None = None
        """The error with which waiting calls fail, while the group is paused and once it is closed."""

    @property
    def state(self) -> QueueGroup | None:
        """The queue group's applied state, or None if the partition does not know the group yet."""
        return self._states.get(self.queue)

    @property
    def has_calls(self) -> bool:
        return bool(self._pending_receives)

    @property
    def ready(self) -> int:
        """Number of messages that are ready for delivery, including those that the queue group has not read from the
        log yet.
        """
        state = self.state
        hidden = self.partition.extents.hidden
        return 0 if state is None else state.ready + hidden.visible(state.frontier, self.partition.next_offset)

    @property
    def is_idle(self) -> bool:
        """Whether a receive call would certainly have to wait."""
        state = self.state
        return state is not None and self._rejection_error is None and self._is_drained(state)

    # -- events ------------------------------------------------------------------------------------------------------

    def update(self, record: QueueGroupRecord) -> None:
        """Apply the queue group settings in `record`, if they are newer."""
        if record.version > self.record.version:
            if record.settings.delay_ms != self.record.settings.delay_ms:
                self.lookahead.remember_delivery_delay()
            self.record = record
            self._rejection_error = None
            if record.settings.paused:
                self._rejection_error = self._paused_error()
                self.fail_pending(self._rejection_error)
            self.outputs.wake()

    def _paused_error(self) -> QueuePaused:
        return QueuePaused(f"group {self.record.name} is paused", field="group", retry_after_ms=PAUSED_RETRY_MS)

    def watch(self, watcher: Callable[[], None]) -> None:
        """Add one of the `watchers`. A pass follows only if the group has a timer, which that pass then sets."""
        self.watchers[watcher] = None
        if self.partition.machine.queues.next_deadlines() != NEVER:
            self.outputs.wake()

    def receive(self, request: ReceiveRequest, respond: Respond) -> PendingReceive:
        """Let a call wait for messages until ``end_wait``. Raises QueuePaused.

        A retry (``request.attempt_id``) gets what is left of the original call's lease, even from an earlier leader.
        If that call is still waiting, the retry waits in its place, and the earlier attempt gets nothing.
        """
        now, (log_tick, wall_ms) = self.partition.tick(), self.partition.stamp()
        call = None
        if request.attempt_id:
            call = self._retries.take(self.queue, request.attempt_id, now)
            if call is None and (leased := self._inherited_leases.take(request.attempt_id, self.state, log_tick)):
                call = self._rebuild_call(request, respond, leased)
        left = (
            call.outcome.unsettled_part(self.state, log_tick)
            if call and isinstance(call.outcome, ReceiveLease)
            else None
        )
        if call is None or (request.reuses_id and left is not None and not left.granted.offsets):
            if self.record.settings.paused:
                raise self._paused_error()
            call = PendingReceive(request, respond, self.partition.next_offset, wall_ms, now, now)
            self._pending_receives.add(call)
            self.outputs.wake()
        else:
            previous = call.respond
            call.respond = respond
            call.is_due = False
            if left is None:
                previous(NOTHING)
            else:
                respond(left)
        if request.attempt_id:
            self._retries.add(self.queue, call, now)
        return call

    def _rebuild_call(self, request: ReceiveRequest, respond: Respond, leased: ReceiveLease) -> PendingReceive:
        """Return the call to which an earlier leader granted `leased`, as if it had ended here."""
        now = self.partition.tick()
        log_tick, wall_ms = self.partition.stamp()
        elapsed_ms = self.lease_ms_with_grace(leased.secret, request.lease_ms) - (leased.granted.deadline - log_tick)
        proposed = Tick(now - max(0, elapsed_ms))
        return PendingReceive(request, respond, self.partition.next_offset, wall_ms, now, proposed, outcome=leased)

    def end_wait(self, call: PendingReceive) -> None:
        """Stop a call from waiting. It returns no messages unless a grant for it is in flight or about to be."""
        self._pending_receives.mark_due(call)
        self.outputs.wake()

    def end_empty(self, call: PendingReceive) -> None:
        """End a call without messages, unless a grant for it is in flight or was applied."""
        if call in self._pending_receives:
            self._end_call(call, NOTHING)

    def end_waits(self) -> None:
        for call in (*self._pending_receives, *self._calls_being_granted):
            self.end_wait(call)

    def abandon(self, call: PendingReceive, *, has_failed: bool = False) -> None:
        """End a call whose caller has gone, and release what it has leased or will lease. A retry gets nothing, unless
        the call `has_failed`: the retry is then a new call.
        """
        if call.outcome is None:
            self._end_call(call, NOTHING)
        elif isinstance(call.outcome, ReceiveLease):
            self.release(call.outcome, call.outcome.granted.offsets)
            call.outcome = NOTHING
        if has_failed:
            self._retries.forget(self.queue, call)

    def on_worker_left(self, worker: str) -> None:
        """Abandon a departing worker's calls, and remove it from the line of workers."""
        for call in [*self._pending_receives, *self._calls_being_granted]:
            if call.request.worker == worker and call.outcome is None:
                self.abandon(call)
        if (line := self._update_worker_line()) is not None:
            line.leave(worker)
        self.outputs.wake()

    def release(self, leased: ReceiveLease, offsets: Sequence[int]) -> None:
        """Release messages that no caller has received."""
        if offsets:
            op = Settle(self.queue, leased.granted.lease, leased.secret, SettleKind.RELEASE, list(offsets))
            self.outputs.submit(replace(op, undelivered=True))

    def linger_until(self, call: PendingReceive, acks: Sequence[Settle]) -> Tick:
        """Return until when the `acks` that came with `call` may wait for another entry, or 0 if they may not.
        Their caller learns nothing before the call ends anyway.
        """
        if call.outcome is not None or not call.request.wait_ms:
            return Tick(0)
        linger_ms = min(RIDE_ALONG_MS, call.request.wait_ms) if self.partition.is_node_loaded else ACK_LINGER_MS
        return Tick(self.partition.tick() + linger_ms if self.may_linger(acks, linger_ms) else 0)

    def may_linger(self, acks: Sequence[Settle], linger_ms: int) -> bool:
        """Return whether `acks` may wait this long for another entry. They do not if they may make other messages
        deliverable or make room for new ones, or if a lease may expire meanwhile.
        """
        state = self.state
        if state is None or state.breaker_until:
            return False
        is_topic_limited = self.partition.settings_context().is_topic_limited
        if may_acks_unblock_delivery(self.record.settings, is_topic_limited=is_topic_limited):
            return False
        leases = state.leases
        later = self.partition.stamp().log_tick + linger_ms + LEASE_MARGIN_MS
        return all(op.lease not in leases.moved and leases.find_live(op.lease, op.secret, later) for op in acks)

    def close(self, error: RaftmqError) -> None:
        """End all that waits with `error`, because the group was deleted or the leadership has ended. A call with a
        grant in flight fails too if that yields no messages."""
        self.is_closed = True
        self._rejection_error = error
        self.fail_pending(error)
        self.sweeper.close()
        self._notify_watchers()

    def _notify_watchers(self) -> None:
        watchers = self.watchers
        self.watchers = {}
        for watcher in watchers:
            watcher()

    def fail_pending(self, error: RaftmqError) -> None:
        for call in list(self._pending_receives):
            self._end_call(call, error.copy())

    def fail_if_refused(self, answer: QueueAnswer | RaftmqError) -> None:
        """Fail the waiting receive calls if `answer` is an error which shows that a queue operation they depend on was
        not applied. Their clients will retry.

        A retry here would be rejected in every pass of the event loop while leadership is being transferred.
        """
        if isinstance(answer, RaftmqError) and answer.outcome is Outcome.NOT_APPLIED:
            self.fail_pending(answer)

    def _end_call(self, call: PendingReceive, outcome: ReceiveLease | RaftmqError) -> None:
        """End a call without messages. Its acknowledgements must not delay its response."""
        assert (call in self._pending_receives) != (call in self._calls_being_granted), (
            "a call either waits or has a grant in flight"
        )
        if call in self._pending_receives:
            self._pending_receives.remove(call)
        self._answer(call, outcome)
        self.outputs.stop_lingering()
        self.outputs.wake()

    def _answer(self, call: PendingReceive, outcome: ReceiveLease | RaftmqError) -> None:
        self._retries.note_end(self.queue, call, self.partition.tick())
        call.end(outcome)

    # -- passes ------------------------------------------------------------------------------------------------------

    def serve(self) -> None:
        """Propose leases for the waiting calls, end those that have timed out, and remove expired or excess records."""
        assert (self._records_being_granted > 0) == bool(self._calls_being_granted)
        state = self.state
        self._is_first_call_blocked = False
        self.sweeper.resume()
        self._inherited_leases.forget_if_ended(state)
        if self.suspects.holders:
            self.suspects.forget_settled()
        if self.watchers and not self.is_idle:
            self._notify_watchers()
        if self._pending_receives:
            is_drained = state is not None and self._is_drained(state)
            if not is_drained:
                self.configure()
            self._update_worker_line()
            if state is not None and not is_drained and (calls := self._eligible_receives()):
                wanted = calls.wanted
                urgent = self.sweeper.must_read_until(state)
                self.lookahead.read_ahead_for_calls(state, wanted, urgent)
                self._grant_ready(state, calls, wanted, urgent)
            for call in [call for call in self._pending_receives.due() if not self._may_get_messages_soon(state, call)]:
                self._end_call(call, NOTHING)
        self._update_worker_line()
        if state is not None:
            self.sweeper.start_round_if_due(state)
            self._report_dead_letters(state)

    def _is_drained(self, state: QueueGroup) -> bool:
        """Return True only if no message can be leased now, not even after an enqueue, a timer or a change of settings.
        That is the usual state of a queue whose workers keep up.
        """
        partition = self.partition
        if state.ready or self.lookahead.is_busy or state.frontier < partition.end_offset:
            return False
        if state.settings.version < self.record.version:
            return False
        due = partition.machine.queues.next_deadlines()
        return due == NEVER or not due.is_over(Now(*partition.stamp()))

    def _update_worker_line(self) -> WorkerLine | None:
        if not self.record.settings.single_active_worker or (state := self.state) is None:
            self._worker_line = None
            return None
        self._worker_line = self._worker_line or WorkerLine(state.leases)
        calling = [
            call.request.worker
            for call in (*self._calls_being_granted, *self._pending_receives)
            if call.outcome is None
        ]
        self._worker_line.update(calling, state.leases, self.partition.tick())
        self._worker_line.preempt(
            [call.request for call in self._pending_receives], state.leases, is_granting=bool(self._calls_being_granted)
        )
        return self._worker_line

    def _is_eligible(self, call: PendingReceive) -> bool:
        worker = call.request.worker
        return worker not in self.suspects.holders and (
            self._worker_line is None or self._worker_line.may_deliver_to(worker)
        )

    @property
    def _serves_all_workers(self) -> bool:
        return self._worker_line is None and not self.suspects.holders

    def _eligible_receives(self) -> PendingReceives:
        """Return the waiting receive calls that are eligible for messages. Those of a worker that holds a suspect are
        not, and a queue group with a single active worker (like RabbitMQ's single active consumer) serves only that.
        """
        return (
            self._pending_receives
            if self._serves_all_workers
            else PendingReceives(filter(self._is_eligible, self._pending_receives))
        )

    def _grant_ready(self, state: QueueGroup, calls: PendingReceives, wanted: int, urgent: int) -> None:
        """Divide the ready messages among the waiting receive calls, and propose a lease for each call.

        Without the division, the first call would take all messages. A single call gets whatever is ready when its
        lease request is applied. Records below offset `urgent` must be enqueued first (see
        ``Sweeper.must_read_until``).
        """
        tick, wall_ms = self.partition.stamp()
        left = state.grantable_count(tick) + self.lookahead.arriving - self._records_being_granted
        if left <= 0 and not self._records_being_granted and _next_leasable_change_ms(state, tick, wall_ms) == 0:
            left = wanted  # records that are due now are ready when the grants are applied
        if left <= 0:
            return
        share = calls.shares(left)
        for pending in list(islice(calls, left)):  # each call takes at least one
            if left <= 0:
                return
            # Wait for records that are being read if the call can take them: one entry and one response serve both.
            needed = pending.horizon if self.lookahead.is_reading and left < pending.request.messages else urgent
            is_early = self.lookahead.tracked_below(state) < min(
                needed, pending.horizon
            ) and self._is_within_arrival_wait(pending)
            if is_early or self.sweeper.must_sweep_first(state, pending):
                self._is_first_call_blocked = True
                return
            fitting = max(1, pending.request.bytes // self.partition.mean_record_bytes)
            run_max = self._same_key_messages_max(pending) or 1
            count = min(pending.request.messages, fitting, share(pending.request) * run_max, GRANT_MAX)
            if self.suspects.is_suspect_next(state):
                count = 1
            if self.partition.evicted_below:
                count = self._preloader.grantable_count(
                    state, self._records_being_granted, count, self.lookahead.arriving, run_max
                )
                if not count:
                    self._is_first_call_blocked = True
                    return
            left -= -(-count // run_max)
            self.sweeper.drop_excess_before_grant(state, pending)
            self._propose_lease(pending, count)

    def _same_key_messages_max(self, call: PendingReceive) -> int:
        """Return the maximum number of messages with the same key that one receive call may lease at once. A result of
        0 means the default of one message."""
        run_max = call.request.run_max
        return run_max if run_max > 1 and self.record.settings.ordered_by_key else 0

    def _may_get_messages_soon(self, state: QueueGroup | None, call: PendingReceive) -> bool:
        if state is None or self._is_configuring:
            return self._is_configuring
        is_looking = self.lookahead.is_busy and state.frontier < call.horizon
        is_open = (
            is_looking
            or self._is_first_call_blocked
            or bool(self.suspects.releasing or (self._records_being_granted and state.ready))
        )
        return is_open and self._is_eligible(call) and self._is_within_arrival_wait(call)

    def _report_dead_letters(self, state: QueueGroup) -> None:
        """Notify the dead-letter routing that this queue group has messages for its dead-letter topic. This happens
        once whenever more messages are dead-lettered or the settings change.
        """
        report = state.counters[QueueCounter.PARKED], self.record.version
        if report != self._last_dead_letter_notice:
            self._last_dead_letter_notice = report
            if state.parked.offsets and self.record.settings.has_dead_letters:
                self.partition.on_dead_letters(self.queue)

    def _propose_lease(self, call: PendingReceive, count: int) -> None:
        assert 0 < count <= call.request.messages
        request = call.request
        secret = self.scope.new_secret(
            self.partition.entropy, has_grace=request.wants_grace, attempt_id=request.attempt_id
        )
        self._pending_receives.remove(call)
        self._calls_being_granted[call] = None
        self._records_being_granted += count
        call.proposed = self.partition.tick()
        lease_ms = self.lease_ms_with_grace(secret, request.lease_ms)
        grant = Grant(self.queue, request.worker, count, secret, lease_ms, self._same_key_messages_max(call))
        self.outputs.submit(grant, partial(self._on_grant_result, call, grant))

    def lease_ms_with_grace(self, secret: bytes, lease_ms: int) -> int:
        """Return how long the lease with this secret is to last in the log, if `lease_ms` were requested."""
        return min(lease_ms + GRACE_MS, LEASE_MS_MAX) if self.scope.has_grace(secret) else lease_ms

    def _on_grant_result(self, call: PendingReceive, grant: Grant, answer: QueueAnswer | RaftmqError) -> None:
        assert call not in self._pending_receives
        self._records_being_granted -= grant.max
        del self._calls_being_granted[call]
        if isinstance(answer, Granted) and answer.offsets:
            assert len(answer.offsets) <= grant.max
            if call.outcome is not None:
                self.release(ReceiveLease(answer, grant.secret), answer.offsets)
            elif (count := self.suspects.deliverable(grant.worker, answer)) < len(answer.offsets):
                answer = self.suspects.trim(ReceiveLease(answer, grant.secret), count)
        if call.outcome is not None:
            pass
        elif isinstance(answer, Granted) and answer.offsets:
            leased = ReceiveLease(answer, grant.secret)
            self._pending_receives.note_grant(call.request, len(answer.offsets))
            self.suspects.note_delivery(grant.worker, leased)
            self._answer(call, leased)
        elif isinstance(answer, RaftmqError):
            self._answer(call, answer)
        elif self._rejection_error is not None:
            self._answer(call, self._rejection_error.copy())
        else:
            self._pending_receives.appendleft(call)  # earlier calls got it all; ``serve`` ends the call if it is due

    def _is_within_arrival_wait(self, call: PendingReceive) -> bool:
        return self.partition.tick() < call.arrived + ARRIVAL_WAIT_MS

    def due_in_ms(self) -> float:
        """Return the time until the group's next timer, such as a message becoming deliverable or expiring."""
        state = self.state
        if state is None:
            return inf
        wait = self.sweeper.due_in_ms(state)
        if self._pending_receives:
            if self._is_first_call_blocked:
                wait = min(wait, HELD_MS)
            elif not self._records_being_granted and (
                self._serves_all_workers or any(map(self._is_eligible, self._pending_receives))
            ):
                wait = min(wait, _next_leasable_change_ms(state, *self.partition.stamp()))
            elif self.suspects.holders:
                wait = min(wait, HELD_MS)  # the suspect's lease may expire
            if self._worker_line is not None:
                wait = min(wait, self._worker_line.next_handover_at - self.partition.tick())
        if self.watchers:
            wait = min(wait, _next_leasable_change_ms(state, *self.partition.stamp()))
        return wait

    # -- partition state ---------------------------------------------------------------------------------------------

    @property
    def is_configured(self) -> bool:
        """Whether the partition has the queue group's latest settings."""
        state = self.state
        return state is not None and state.settings.version_key >= settings_version(
            self.record, self.partition.settings_context()
        )

    def configure(self) -> None:
        """Propose the queue group's settings if the partition does not have the latest."""
        if self._is_configuring or self.is_configured:
            return
        self._is_configuring = True

        def on_done(answer: QueueAnswer | RaftmqError) -> None:
            self._is_configuring = False
            self.fail_if_refused(answer)

        self.outputs.submit(self.configure_op(), on_done)

    def configure_op(self) -> Configure:
        settings = settings_of(self.record, self.partition.settings_context())
        is_latest = self.record.settings.start == "latest" and self.partition.id < self.record.added_from
        return Configure(self.queue, settings, self.partition.next_offset if is_latest else Offset(0))

    def log_breaker(self) -> None:
        """Log that the circuit breaker has opened or closed since the last call, or that it is open when leadership
        begins. Call this after entries were applied."""
        state = self.state
        if state is None:
            return
        until = state.breaker_until
        count = state.counters[QueueCounter.BREAKER_OPENED]
        until_before, count_before = self._last_logged_breaker or (0, count)
        self._last_logged_breaker = (until, count)
        fields = {"group": self.partition.id, "term": self.partition.term, "queue": self.record.name}
        if count > count_before or (until and until != until_before):
            for_ms = max(0, until - self.partition.stamp().log_tick)
            _log.warning("circuit breaker open", **fields, failures=state.breaker.failures, for_ms=for_ms)
        if not until and (until_before or count > count_before):
            _log.info("circuit breaker closed", **fields)


def _next_leasable_change_ms(state: QueueGroup, tick: int, wall_ms: int) -> float:
    """Return the time until a timer changes which messages can be leased, or 0 if one already has."""
    at_tick = earliest(state.next_timer_tick(), state.next_grantable_tick(tick))
    at_wall = state.next_timer_wall_ms()
    return max(0, min(inf if at_tick is None else at_tick - tick, inf if at_wall is None else at_wall - wall_ms))
