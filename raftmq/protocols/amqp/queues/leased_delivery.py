"""A queue whose messages are leased from a source: a topic, or a transient queue on another node.

    source ──receive, up to the consumers' credit──> consumers ──settlements, batched──> source
      ^──────────────── extend the lease until the message is settled ────────────────────┘

All consumers of a queue on this node form one worker. A message is leased before it is delivered, and stays leased
until its settlement is durable at the source. If this node dies, each message is therefore either acknowledged or
redelivered, and none is lost. A message whose acknowledgement was in flight is redelivered, as AMQP allows.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import NamedTuple, Protocol

import structlog

from raftmq.errors import NotFound, QueuePaused, RaftmqError
from raftmq.node.client_context import amqp_worker_name
from raftmq.node.scheduling.memory_budget import Purpose, Reservation
from raftmq.node.scheduling.scheduler import RIDE_ALONG_MS, WorkClass
from raftmq.protocols.amqp.declarations import LEASE_MS, Declaration
from raftmq.protocols.amqp.queues.consumer_selection import Demand, QueueConsumer
from raftmq.protocols.amqp.queues.queue_interface import Queue, Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.shared_state import PAUSE_MAX_S, PAUSE_S, AmqpContext, OperationCounter

_log = structlog.get_logger(__name__)

RECEIVE_MAX = 800
AHEAD_MIN = 100
TOKENS_MAX = 10_000
RETURNED_MAX = 500
"""Messages that one call requeues or rejects. That is much more work for the replicas than an acknowledgement."""
WAIT_MS = 10_000
EXTEND_EVERY_S = LEASE_MS / 5_000
SURPLUS_S = 0.2
"""The longest time that a leased message waits here for a consumer with credit."""
DEAD_LETTER_WAIT_S = 1.0
GATHER_S = 0.01
"""The longest time that a settlement waits for others, or for the next ``basic.get``, to share a call with."""
FLOW_MS = 100
"""While messages arrive at least this often, acknowledgements wait this long for the next receive call to carry them,
and that call waits as long for a message. The source then commits them together with that message. On a loaded
node, both waits are up to ``RIDE_ALONG_MS``."""
ACK_INTERVAL_MS = 250
"""Otherwise, acknowledgements that nobody waits for are sent at multiples of this interval on the node's clock. Those
of all queues then reach their leaders together, and share a write and a sync."""

_body_of = attrgetter("body")


class ReceiveResult(NamedTuple):
    """The result of one ``LeaseSource.receive`` call, which leases messages from a topic or a remote queue."""

    messages: list[Message]
    ready: int
    """The number of further messages that are ready."""
    late: int = 0
    """The number of acknowledgements that arrived after their lease had expired."""
    combines_acks: bool = False
    """Whether the source writes the acknowledgements and the lease of one call in a single log entry."""
    may_delay_acks: bool = False
    """Whether it does so, and no other message or publisher waits for an acknowledgement."""


class LeaseSource(Protocol):
    """The topic or remote transient queue from which this node leases messages for its AMQP consumers. All methods can
    raise RaftmqError.
    """

    @property
    def identity(self) -> object:
        """A value that distinguishes this queue from an earlier or later one with the same name."""

    async def receive(
        self, worker: str, attempt: str, demand: Demand, count: int, wait_ms: int, acks: Sequence[bytes] = ()
    ) -> ReceiveResult:
        """Acknowledge the messages whose lease tokens (receipt handles) are in `acks`, and lease up to `count` new
        messages.

        A retry with the same `attempt` id returns the same messages. If the source combines acknowledgements, the id of
        a call that had none starts a new call.
        """

    async def leave(self, worker: str) -> None:
        """Cancel the pending ``receive`` call of `worker`, which identifies this node's consumers of the queue."""

    async def settle(self, settlement: Settlement, tokens: Sequence[bytes]) -> int:
        """Acknowledge, reject or requeue messages, and return how many of their leases had expired. This is safe to
        repeat.
        """

    async def extend(self, tokens: Sequence[bytes]) -> None:
        """Extend the leases of unacknowledged messages. One lease token is enough for all messages that the same
        ``receive`` call returned.
        """

    async def flush(self) -> None:
        """Wait until all messages that were published through this node have reached the queue."""

    async def has_unrouted_dead_letters(self) -> bool:
        """Return whether this queue has dead letters that have not yet reached their destination queues."""

    async def count(self, *, is_use: bool) -> int: ...

    async def purge(self) -> int: ...


@dataclass(slots=True, eq=False)
class _Lease:
    token: bytes
    left: int
    """The number of its messages without a durable settlement."""
    idle_rounds: int
    """The number of rounds of extensions that still leave it out."""


class LeasedQueue(Queue):
    """Leases messages from `source` for this node's consumers, and sends their acknowledgements, rejections and
    requeues back in batches.
    """

    keeps_content = False

    def __init__(
        self,
        context: AmqpContext,
        key: str,
        declared: Declaration,
        changed: Callable[[Queue], None],
        source: LeaseSource,
    ) -> None:
        super().__init__(key, declared, changed)
        self.source = source
        self._context = context
        self._flow = context.flow()
        """The flow of the newest consumer, which the work for all of this node's consumers is charged to."""
        self._prefetch_memory = Reservation(context.node.budget, Purpose.RESPONSES, self._flow)
        """The memory of `_prefetched`."""
        self._worker_id = self._new_worker_id()
        self._attempt = secrets.token_hex(8)
        """The id of the receive calls until one gets messages. A leader that is deposed may report only a call's
        acknowledgements, although its lease is then committed. The next call collects it, so nothing overtakes it."""
        self._prefetched: deque[Message] = deque()
        """Messages that are leased but not yet delivered."""
        self._prefetch_target = 0
        self._last_receive_s = 0.0
        self._delivered_count = 0
        """The number of messages delivered since `_last_receive_s`."""
        self._leases: dict[_Lease, None] = {}
        self._pending_settlements: dict[Settlement, list[Message]] = {}
        self._settled = OperationCounter()
        self._last_requeue_number = 0
        """The value that `_settled` must reach before all requeued messages are back at the source."""
        self._settlement_lock = asyncio.Lock()
        """This lock is held while settlements are in flight, so that they become durable in order."""
        self._is_awaiting_messages = False
        self._has_backlog = False
        """Whether more messages were ready at the last lease."""
        self._expects_basic_get = False
        """Whether a client is draining a backlog with ``basic.get``, so that its next call can carry the acks."""
        self._may_delay_acks = False
        self._has_steady_traffic = False
        """Whether the last receive call got messages within `FLOW_MS`, and acknowledgements may be delayed."""
        self._is_under_load = False
        """Whether the node was loaded when the last receive call ended."""
        self._piggybacked_acks: list[Message] = []
        """The messages whose acknowledgements went with a receive call that may wait long."""
        self._ack_timer: asyncio.TimerHandle | None = None
        """Sends the delayed acknowledgements, unless a call carries them first."""
        self._acks_delayed_since_s = 0.0
        self._receive_wakeup = asyncio.Event()
        self._batching_wait: tuple[asyncio.Event, asyncio.TimerHandle] | None = None
        self._receive_task: asyncio.Task[None] | None = None
        self._cancel_receive_task: asyncio.Task[None] | None = None
        self._settlement_task: asyncio.Task[None] | None = None
        self._lease_extension_task: asyncio.Task[None] | None = None

    def _new_worker_id(self) -> str:
        return amqp_worker_name(self._context.cluster.node_id, secrets.token_hex(4))

    # -- leasing -----------------------------------------------------------------------------------------------------

    def add(self, consumer: QueueConsumer) -> None:
        self._flow = self._context.flow()
        self._prefetch_memory.release()
        self._prefetch_memory = Reservation(self._context.node.budget, Purpose.RESPONSES, self._flow)
        super().add(consumer)

    def deliver_ready(self) -> None:
        while self._prefetched and (consumer := self.consumers.next()) is not None:
            count = min(len(self._prefetched), consumer.credit() if len(self.consumers) == 1 else 1)
            consumer.deliver([self._prefetched.popleft() for _ in range(count)])
            self._delivered_count += count
        if self._prefetch_memory.size and not self._prefetched:
            self._prefetch_memory.release()
        if self._batching_wait is not None and not self.consumers.have_enough_in_flight():
            self._end_batching_wait()
        self._receive_wakeup.set()
        if self._receive_task is None and self.consumers:
            self._receive_task = self._context.spawn(self._run_receive_loop(), self._flow)

    async def _run_receive_loop(self) -> None:
        try:
            while self.consumers:
                self._receive_wakeup.clear()
                if self._settled.ended < self._last_requeue_number:  # requeued messages come first
                    await self._settled.wait_until(self._last_requeue_number)
                elif len(self._prefetched) < self._prefetch_target // 2:
                    await self._receive(min(RECEIVE_MAX, self._prefetch_target + self.consumers.credit(RECEIVE_MAX)))
                elif self._prefetched or not self.consumers.credit(1):
                    # Otherwise they are sent with the next call, or after SURPLUS_S.
                    if not (self._prefetch_target and self._prefetched):
                        self._send_settlements()
                    await self._wait_for_credit()
                else:
                    await self._wait_to_batch()
                    if self._settled.ended >= self._last_requeue_number and (
                        credit := self.consumers.credit(RECEIVE_MAX)
                    ):
                        await self._receive(credit)
        except RaftmqError as error:
            if not isinstance(error, NotFound):
                _log.warning("amqp consumers cancelled", queue=self.key, reason=error.reason, detail=error.message)
            self.end()
        finally:
            self._receive_task = None
            self._has_backlog = self._has_steady_traffic = self._may_delay_acks = False
            self._send_settlements()
            self._release_prefetched()

    async def _wait_to_batch(self) -> None:
        """Briefly delay the next broker call while all consumers are busy, so that it carries more acknowledgements and
        fetches more messages.

        Acknowledgements arrive one by one, and a call costs as much as a hundred messages within it.
        """
        if self._batching_wait is None and self.consumers.have_enough_in_flight():
            self._batching_wait = (
                asyncio.Event(),
                asyncio.get_running_loop().call_later(GATHER_S, self._end_batching_wait),
            )
        if self._batching_wait is not None:
            await self._batching_wait[0].wait()

    def _end_batching_wait(self) -> None:
        if self._batching_wait is not None:
            (gathered, timer), self._batching_wait = self._batching_wait, None
            timer.cancel()
            gathered.set()

    async def _wait_for_credit(self) -> None:
        try:
            async with asyncio.timeout_at(self._last_receive_s + SURPLUS_S if self._prefetched else None):
                await self._receive_wakeup.wait()
        except TimeoutError:
            self._release_prefetched()

    async def _receive(self, credit: int) -> None:
        call = partial(self.source.receive, self._worker_id, self._attempt, self.consumers.demand(), credit)
        received = None
        began_s = asyncio.get_running_loop().time()
        try:
            if (self._has_backlog or self._has_steady_traffic) and self._can_piggyback_acks():
                self._is_awaiting_messages = not self._has_backlog
                with suppress(RaftmqError):  # both are then retried separately
                    if self._is_awaiting_messages and self._is_under_load:
                        received = await self._long_poll_with_acks(partial(call, RIDE_ALONG_MS))
                    else:
                        wait_ms = self._receive_wait_with_acks_ms() if self._is_awaiting_messages else 0
                        received = await self._receive_with_acks(partial(call, wait_ms))
            if received is None:
                self._has_backlog = False
                self._is_awaiting_messages = True
                if self._ack_timer is None or self._has_steady_traffic:
                    self._send_settlements()
                received = await self._retry(
                    partial(call, 0 if self._prefetch_target else WAIT_MS), lambda: bool(self.consumers)
                )
        finally:
            self._is_awaiting_messages = False
        if received is not None:
            if received.messages or not received.combines_acks:
                self._attempt = secrets.token_hex(8)
            self._is_under_load = self._context.node.scheduler.is_loaded
            flow_ms = RIDE_ALONG_MS if self._is_under_load else FLOW_MS
            is_prompt = asyncio.get_running_loop().time() - began_s < flow_ms / 1000
            self._may_delay_acks = received.may_delay_acks
            self._has_steady_traffic = received.may_delay_acks and is_prompt and bool(received.messages)
            self._has_backlog = received.ready > 0
            self._adjust_prefetch(received)
            self._prefetched += self._track_lease(received.messages)
            self.deliver_ready()
            if self._prefetched:
                self._prefetch_memory.resize(sum(map(len, map(_body_of, self._prefetched))))

    def _receive_wait_with_acks_ms(self) -> int:
        """Return how long a receive call that carries the pending acknowledgements may wait for a message."""
        if self._ack_timer is None:
            return FLOW_MS
        delayed_ms = int((asyncio.get_running_loop().time() - self._acks_delayed_since_s) * 1000)
        return max(0, min(FLOW_MS, ACK_INTERVAL_MS - delayed_ms))

    def _adjust_prefetch(self, received: ReceiveResult) -> None:
        """Adjust how many messages to prefetch, so that they last this node's consumers about `SURPLUS_S` / 2 seconds
        at their current rate.

        Consumers then do not wait for the disks, and there are fewer calls. This needs a backlog deep enough that no
        other node runs out of messages. It is off where a client could observe it: when a particular message must come
        next, or when a delivery would be counted although this node died before making it.
        """
        now = asyncio.get_running_loop().time()
        expected = int(self._delivered_count * SURPLUS_S / 2 / max(0.001, now - self._last_receive_s))
        is_unobservable = self.declared.arguments.keys().isdisjoint(("x-max-priority", "x-delivery-limit"))
        may = (
            is_unobservable and self._settled.ended >= self._last_requeue_number and self._delivered_count >= AHEAD_MIN
        )
        self._prefetch_target = min(expected, RECEIVE_MAX, received.ready // 4) if may and expected >= AHEAD_MIN else 0
        self._delivered_count = 0
        self._last_receive_s = now

    def _can_piggyback_acks(self) -> bool:
        """Return whether a receive call can carry the pending acknowledgements without overtaking an earlier
        acknowledgement, rejection or requeue.
        """
        is_free = self._settlement_task is None and not self._settlement_lock.locked() and not self._piggybacked_acks
        return is_free and 0 < len(self._pending_settlements.get(Settlement.ACK, ())) <= TOKENS_MAX

    async def _receive_with_acks(self, call: Callable[[list[bytes]], Awaitable[ReceiveResult]]) -> ReceiveResult:
        """Lease new messages and send pending acknowledgements in one broker call, which needs only one log entry.

        The call must not wait long for messages, because later settlements wait for its response.
        """
        async with self._settlement_lock:
            messages = self._pending_settlements.pop(Settlement.ACK)
            begun = self._settled.begun
            self._stop_ack_timer()
            try:
                received = await call([message.token for message in messages])
            except BaseException:
                self._pending_settlements.setdefault(Settlement.ACK, []).extend(messages)
                raise
            self._forget_leases(Settlement.ACK, messages, received.late)
            self._settled.advance_to(begun)
            return received

    async def _long_poll_with_acks(self, call: Callable[[list[bytes]], Awaitable[ReceiveResult]]) -> ReceiveResult:
        """Like ``_receive_with_acks``, for a call that may wait long. Later settlements do not wait for it: they send
        its acknowledgements again, which is safe.
        """
        messages = self._piggybacked_acks = self._pending_settlements.pop(Settlement.ACK)
        begun = self._settled.begun
        self._stop_ack_timer()
        try:
            received = await call([message.token for message in messages])
        except BaseException:
            self._reclaim_piggybacked_acks()
            raise
        if self._piggybacked_acks:
            self._piggybacked_acks = []
            self._forget_leases(Settlement.ACK, messages, received.late)
            self._settled.advance_to(begun)
        return received

    def _reclaim_piggybacked_acks(self) -> None:
        if self._piggybacked_acks:
            self._pending_settlements.setdefault(Settlement.ACK, []).extend(self._piggybacked_acks)
            self._piggybacked_acks = []

    async def _retry[T](self, call: Callable[[], Awaitable[T]], is_wanted: Callable[[], bool]) -> T | None:
        """Repeat `call` after retriable errors. Return None once its result is no longer wanted."""
        pause_s = PAUSE_S
        while True:
            try:
                return await call()
            except RaftmqError as error:
                if not error.retriable:
                    raise
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
            if not is_wanted():
                return None

    def _track_lease(self, messages: list[Message]) -> list[Message]:
        if messages:
            # An acknowledgement that rides along takes up to two rounds, and should not make its lease need one.
            lease = _Lease(messages[0].token, len(messages), idle_rounds=1 + self._is_under_load)
            self._leases[lease] = None
            for message in messages:
                message.place = lease
            self._lease_extension_task = self._lease_extension_task or self._context.spawn(
                self._keep_extending_leases(), self._flow, WorkClass.RELEASING
            )
        return messages

    def _release_prefetched(self) -> None:
        self._prefetch_target = 0
        if self._prefetched:
            surplus = self._prefetched
            self._prefetched = deque()
            for message in surplus:
                message.body = b""
            self._prefetch_memory.release()
            self.settle(Settlement.UNDELIVERED, surplus)

    def remove(self, consumer: QueueConsumer) -> None:
        super().remove(consumer)
        if not self.consumers and not self.is_gone:
            self._cancel_receive_task = self._cancel_receive_task or self._context.spawn(
                self._cancel_pending_receive(), self._flow, WorkClass.RELEASING
            )
        self._send_settlements()
        self._end_batching_wait()
        self._receive_wakeup.set()

    async def _cancel_pending_receive(self) -> None:
        """Cancel the pending receive call after the last local consumer has left, so that a consumer on another node
        can become the single active consumer.

        Settlements wait for that. The pending call would otherwise take some of the requeued messages, which would then
        reach the next consumer after the others.
        """
        try:
            if not self._is_awaiting_messages:
                await self._settled.wait_until_caught_up()  # the next worker starts with the requeued messages
            while not self.consumers:
                with suppress(RaftmqError):
                    async with self._settlement_lock:
                        await self.source.leave(self._worker_id)
                if self._receive_task is None or (await asyncio.wait({self._receive_task}, timeout=PAUSE_S))[0]:
                    return  # otherwise the leave overtook the receive that it should end
        finally:
            self._cancel_receive_task = None

    # -- settling ----------------------------------------------------------------------------------------------------

    def settle(self, settlement: Settlement, messages: Sequence[Message]) -> None:
        is_any_due = bool(self._pending_settlements) and self._ack_timer is None
        self._pending_settlements.setdefault(settlement, []).extend(messages)
        self._settled.begun += 1
        if settlement is Settlement.REQUEUE or settlement is Settlement.UNDELIVERED:
            self._last_requeue_number = self._settled.begun
            self._delivered_count = 0
            if self._prefetch_target:
                self._release_prefetched()  # they go behind the requeued messages
        if settlement is Settlement.ACK and self._has_backlog and self._receive_task is not None:
            self._receive_wakeup.set()  # it is sent with the next receive call
        elif settlement is Settlement.ACK and (self._expects_basic_get or self._may_delay_acks) and not is_any_due:
            self._ack_timer = self._ack_timer or self._start_ack_timer()
        else:
            self._send_settlements()

    def _start_ack_timer(self) -> asyncio.TimerHandle:
        loop = asyncio.get_running_loop()
        interval_s = ACK_INTERVAL_MS / 1000
        now = self._acks_delayed_since_s = loop.time()
        if self._has_steady_traffic and not self._is_under_load:
            due = now + FLOW_MS / 1000
        elif self._expects_basic_get:
            due = now + GATHER_S
        else:
            due = (now // interval_s + 1) * interval_s
        return loop.call_at(due, self._on_ack_timer, due)

    def _on_ack_timer(self, due_s: float) -> None:
        """Send the delayed acknowledgements, or wait for one more interval if the node is loaded.

        One long wait would end in the next burst if bursts came at just that interval, and delay its messages.
        """
        self._expects_basic_get = False
        self._ack_timer = None
        next_s = min(due_s + ACK_INTERVAL_MS / 1000, self._acks_delayed_since_s + RIDE_ALONG_MS / 1000)
        if next_s > due_s and self._may_delay_acks and self._context.node.scheduler.is_loaded:
            self._ack_timer = asyncio.get_running_loop().call_at(next_s, self._on_ack_timer, next_s)
        else:
            self._send_settlements()

    def _stop_ack_timer(self) -> None:
        if self._ack_timer is not None:
            self._ack_timer.cancel()
            self._ack_timer = None

    def _send_settlements(self) -> None:
        self._stop_ack_timer()
        self._reclaim_piggybacked_acks()
        if self._settlement_task is None and self._pending_settlements:
            self._settlement_task = self._context.spawn(self._settle_all(), self._flow, WorkClass.RELEASING)

    async def _settle_all(self) -> None:
        try:
            while self._pending_settlements and self._ack_timer is None:
                await self._wait_to_batch()
                async with self._settlement_lock:
                    settlements = self._pending_settlements
                    self._pending_settlements = {}
                    begun = self._settled.begun
                    self._stop_ack_timer()
                    for settlement, messages in settlements.items():
                        step = TOKENS_MAX if settlement is Settlement.ACK else RETURNED_MAX
                        for at in range(0, len(messages), step):
                            await self._settle(settlement, messages[at : at + step])
                    self._settled.advance_to(begun)
                if (
                    self._has_backlog
                    and self._receive_task is not None
                    and self._pending_settlements.keys() == {Settlement.ACK}
                ):
                    self._receive_wakeup.set()
                    return
        finally:
            self._settlement_task = None

    async def _settle(self, settlement: Settlement, messages: Sequence[Message]) -> None:
        tokens = [message.token for message in messages]
        try:
            late = await self._retry(lambda: self.source.settle(settlement, tokens), lambda: not self.is_gone)
        except RaftmqError as error:
            late = 0 if isinstance(error, NotFound) else len(tokens)
        self._forget_leases(settlement, messages, late or 0)

    def _forget_leases(self, settlement: Settlement, messages: Sequence[Message], late: int) -> None:
        """Stop tracking the leases of messages whose acknowledgement, rejection or requeue has been confirmed.

        `late` is the number of leases that had already expired.
        """
        if late and settlement is Settlement.ACK:
            self._context.messages["acknowledged_late"] += late
            for notify in dict.fromkeys(message.too_late for message in messages if message.too_late):
                notify()
            if self._context.log_limiter.should_log("late", self.key):
                _log.warning("amqp acknowledgements came too late", queue=self.key, messages=late)
        for message in messages:
            lease = message.place
            lease.left -= 1
            if not lease.left:
                del self._leases[lease]

    async def _keep_extending_leases(self) -> None:
        try:
            while self._leases and not self.is_gone:
                await asyncio.sleep(EXTEND_EVERY_S)
                tokens = [lease.token for lease in self._leases if not lease.idle_rounds]
                for lease in self._leases:
                    lease.idle_rounds = max(0, lease.idle_rounds - 1)
                for at in range(0, len(tokens), TOKENS_MAX):
                    with suppress(RaftmqError):  # the next round retries, and leases do not expire without a leader
                        await self.source.extend(tokens[at : at + TOKENS_MAX])
        finally:
            self._lease_extension_task = None

    # -- operations of channels --------------------------------------------------------------------------------------

    async def flush(self) -> None:
        await self._flush_publishes_and_requeues()
        self._send_settlements()
        await self._settled.wait_until_caught_up()

    async def wait_for_dead_letters(self) -> None:
        with suppress(RaftmqError, TimeoutError):
            async with asyncio.timeout(DEAD_LETTER_WAIT_S):
                self._send_settlements()
                await self._settled.wait_until_caught_up()
                while await self.source.has_unrouted_dead_letters():  # noqa: ASYNC110  it asks another node
                    await asyncio.sleep(PAUSE_S / 10)

    async def _flush_publishes_and_requeues(self) -> None:
        self._end_batching_wait()
        await self.source.flush()
        if self._cancel_receive_task is not None:
            await asyncio.wait({self._cancel_receive_task})
        self._release_prefetched()
        await self._settled.wait_until(self._last_requeue_number)

    async def get(self) -> tuple[Message | None, int]:
        """Lease one message. Pending acknowledgements go in the same call, so that both need one log entry."""
        await self._flush_publishes_and_requeues()  # the previous acknowledgement may still be pending
        worker = self._new_worker_id()
        received = None
        receive = partial(self.source.receive, worker, secrets.token_hex(8), Demand(), 1)

        async def call() -> ReceiveResult | None:
            with suppress(QueuePaused):
                return await receive(0)
            return None

        self._stop_ack_timer()
        try:
            if self._expects_basic_get and self._can_piggyback_acks():
                with suppress(RaftmqError):  # both are then retried separately
                    received = await self._receive_with_acks(partial(receive, 0))
        finally:
            self._send_settlements()
        received = received or await self._retry(call, lambda: not self.is_gone) or ReceiveResult([], 0)
        self._expects_basic_get = received.combines_acks and received.ready > 0
        if "x-single-active-consumer" in self.declared.arguments:
            with suppress(RaftmqError):
                await self.source.leave(worker)
        return next(iter(self._track_lease(received.messages)), None), received.ready

    async def count(self, *, is_use: bool = False) -> int:
        await self.flush()
        return await self._retry(lambda: self.source.count(is_use=is_use), lambda: not self.is_gone) or 0

    async def purge(self) -> int:
        await self.flush()
        return await self.source.purge()
