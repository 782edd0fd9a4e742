"""A queue whose messages are leased from a source: a topic, or a transient queue on another node.

    source ──leases, up to the consumers' credit──> consumers ──settlements, batched──> source
      ^──────────────── extend the lease until the message is settled ───────────────────┘

All consumers of a queue on this node form one worker. A message is leased before it is delivered, and stays leased
until its settlement is durable at the source. If this node dies, each message is therefore either acknowledged or
redelivered, and none is lost. A message whose acknowledgement was in flight is redelivered, as AMQP allows.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any

import structlog

from raftmq.errors import NotFound, QueuePaused, RaftmqError
from raftmq.node.client_context import amqp_worker_name
from raftmq.node.scheduling.memory_budget import Purpose, Reservation
from raftmq.node.scheduling.scheduler import WorkClass
from raftmq.protocols.amqp.declarations import Declaration
from raftmq.protocols.amqp.queues.batching_wait import GATHER_S, BatchingWait
from raftmq.protocols.amqp.queues.consumer_selection import Demand, QueueConsumer, SingleActiveConsumer
from raftmq.protocols.amqp.queues.delayed_acks import ACK_INTERVAL_S, LOADED_ACK_INTERVAL_S
from raftmq.protocols.amqp.queues.held_leases import HeldLeases
from raftmq.protocols.amqp.queues.lease_source import LeaseSource, LeaseWorker, ReceiveResult
from raftmq.protocols.amqp.queues.queue_interface import Queue, Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.queues.settlements import Settlements
from raftmq.protocols.amqp.shared_state import PAUSE_S, AmqpContext, retry_while

_log = structlog.get_logger(__name__)

RECEIVE_MAX = 800
AHEAD_MIN = 100
WAIT_MS = 10_000
SURPLUS_S = 0.2
"""The longest time that a leased message waits here for a consumer with credit."""
KEEP_PLACE_S = 2.0
"""A source gives the place of a single active consumer away if its node is silent, and holds no lease, for 5 s."""
DEAD_LETTER_WAIT_S = 1.0

_body_of = attrgetter("body")


class LeasedQueue(Queue):
    """Leases messages from `source` for this node's consumers."""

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
        self._worker = self._new_worker()
        self._prefetched: deque[Message] = deque()
        """Messages that are leased but not yet delivered."""
        self._prefetch_memory = Reservation(context.node.budget, Purpose.RESPONSES, self._flow)
        self._prefetch_target = 0
        self._last_receive_s = 0.0
        self._delivered_count = 0
        """The number of messages delivered since `_last_receive_s`."""
        self._has_backlog = False
        """Whether more messages were ready at the last lease."""
        self._batching = BatchingWait(self.consumers)
        self._leases = HeldLeases(source, self._spawn_releasing, lambda: self.is_gone)
        self._settlements = Settlements(
            source, self._spawn_releasing, self._batching, self._on_settled, lambda: self.is_gone
        )
        self._last_requeue_number = 0
        """The count of settlement calls at which all requeued messages are back at the source."""
        self._awaited_demand: Demand | None = None
        """The demand with which the worker waits for messages, while it does."""
        self._receive_wakeup = asyncio.Event()
        self._receive_task: asyncio.Task[None] | None = None
        self._leave_task: asyncio.Task[None] | None = None

    def _new_worker(self) -> LeaseWorker:
        return self.source.new_worker(amqp_worker_name(self._context.cluster.node_id, secrets.token_hex(4)))

    def _spawn_releasing(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self._context.spawn(work, self._flow, WorkClass.RELEASING)

    # -- leasing -----------------------------------------------------------------------------------------------------

    def add(self, consumer: QueueConsumer) -> None:
        self._flow = self._context.flow()
        self._prefetch_memory.release()
        self._prefetch_memory = Reservation(self._context.node.budget, Purpose.RESPONSES, self._flow)
        self._context.node.readers.note_reader_joined(self.key)  # also while it has no credit, and asks for nothing
        super().add(consumer)

    def deliver_ready(self) -> None:
        while self._prefetched and (consumer := self.consumers.next()) is not None:
            count = min(len(self._prefetched), consumer.credit() if len(self.consumers) == 1 else 1)
            consumer.deliver([self._prefetched.popleft() for _ in range(count)])
            self._delivered_count += count
        if self._prefetch_memory.size and not self._prefetched:
            self._prefetch_memory.release()
        self._batching.end_unless_busy()
        if self._awaited_demand is not None and self._awaited_demand.priority < self.consumers.demand().priority:
            self._worker.interrupt()
        self._receive_wakeup.set()
        if self._receive_task is None and self.consumers:
            self._receive_task = self._context.spawn(self._run_receive_loop(), self._flow)

    @property
    def _is_requeueing(self) -> bool:
        return self._settlements.calls.ended < self._last_requeue_number

    async def _run_receive_loop(self) -> None:
        worker = self._worker
        try:
            while self.consumers or worker.has_credit:
                self._receive_wakeup.clear()
                is_full = bool(self._prefetched) or not self.consumers.credit(1)
                if is_full and worker.has_credit:
                    self._accept(await retry_while(lambda: worker.has_credit, worker.revoke_credit))
                elif self._is_requeueing:  # requeued messages come first
                    await self._settlements.calls.wait_until(self._last_requeue_number)
                elif len(self._prefetched) < self._prefetch_target // 2:
                    await self._receive(min(RECEIVE_MAX, self._prefetch_target + self.consumers.credit(RECEIVE_MAX)))
                elif is_full:
                    await self._wait_for_credit()
                else:
                    await self._batching.wait()
                    if not self._is_requeueing and (credit := self.consumers.credit(RECEIVE_MAX)):
                        await self._receive(credit)
        except RaftmqError as error:
            if not isinstance(error, NotFound):
                _log.warning("amqp consumers cancelled", queue=self.key, reason=error.reason, detail=error.message)
            self.end()
        finally:
            self._receive_task = None
            worker.close()
            self._release_prefetched()

    async def _wait_for_credit(self) -> None:
        """Wait until the consumers have changed, or until it is time to return what they could not take.

        A single active consumer can be out of credit without holding a message of this queue. To keep its place, the
        node then asks for one now and then.
        """
        if self._prefetched:
            if not await self._is_woken_by(self._last_receive_s + SURPLUS_S):
                self._release_prefetched()
        elif isinstance(self.consumers, SingleActiveConsumer):
            is_woken = await self._is_woken_by(asyncio.get_running_loop().time() + KEEP_PLACE_S)
            if not is_woken and not self._leases:
                await self._receive(1)
        else:
            await self._receive_wakeup.wait()

    async def _is_woken_by(self, until_s: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                return await self._receive_wakeup.wait()
        return False

    async def _receive(self, credit: int) -> None:
        if not self._worker.has_credit:  # The request may lead to an entry, which they can share.
            self._settlements.send_acks()
        demand = self._awaited_demand = self.consumers.demand()
        call = partial(self._worker.receive, demand, credit, 0 if self._prefetch_target else WAIT_MS)
        try:
            received = await retry_while(lambda: bool(self.consumers), call)
        finally:
            self._awaited_demand = None
        self._accept(received)

    def _accept(self, received: ReceiveResult | None) -> None:
        if received is None:
            return
        self._has_backlog = received.ready > 0
        self._adjust_prefetch(received)
        for messages in received.leases:
            self._leases.add(messages, is_loaded=self._context.node.scheduler.is_loaded)
            self._prefetched += messages
        self.deliver_ready()
        if self._prefetched:
            self._prefetch_memory.resize(sum(map(len, map(_body_of, self._prefetched))))

    def _adjust_prefetch(self, received: ReceiveResult) -> None:
        """Set how many messages to lease ahead: as many as the consumers take in half of `SURPLUS_S` at their current
        rate.

        Consumers then do not wait for the disks, and there are fewer calls. This needs a backlog deep enough that no
        other node runs out of messages. It is off where a client could observe it: when a particular message must come
        next, or when a delivery would be counted although this node died before making it.
        """
        now = asyncio.get_running_loop().time()
        self._prefetch_target = 0
        if self._delivered_count >= AHEAD_MIN and not self._is_requeueing:
            expected = int(self._delivered_count * SURPLUS_S / 2 / max(0.001, now - self._last_receive_s))
            is_unobservable = self.declared.arguments.keys().isdisjoint(("x-max-priority", "x-delivery-limit"))
            if is_unobservable and expected >= AHEAD_MIN:
                self._prefetch_target = min(expected, RECEIVE_MAX, received.ready // 4)
        self._delivered_count = 0
        self._last_receive_s = now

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
        self._context.node.readers.note_reader_left(self.key)
        if not self.consumers and not self.is_gone:
            self._leave_task = self._leave_task or self._spawn_releasing(self._leave())
        self._settlements.send_all()
        self._batching.end()
        self._worker.interrupt()
        self._receive_wakeup.set()

    async def _leave(self) -> None:
        """End the worker's wait for messages after the last local consumer has left, so that a consumer on another node
        can become the single active consumer.

        Settlements wait for that. The worker would otherwise take some of the requeued messages, which would then reach
        the next consumer after the others.
        """
        try:
            if self._awaited_demand is None and not self._worker.has_credit:
                await self._settlements.calls.wait_until_caught_up()  # the next worker starts with the requeued ones
            while not self.consumers:
                with suppress(RaftmqError):
                    async with self._settlements.lock:
                        await self._worker.leave()
                if self._receive_task is None or (await asyncio.wait({self._receive_task}, timeout=PAUSE_S))[0]:
                    return  # otherwise the leave overtook the receive that it should end
        finally:
            self._leave_task = None

    # -- settling ----------------------------------------------------------------------------------------------------

    def settle(self, settlement: Settlement, messages: Sequence[Message]) -> None:
        settlements = self._settlements
        settlements.add(settlement, messages)
        if settlement is not Settlement.ACK:
            settlements.send_all()
        elif self.source.may_delay_acks:
            interval_s = LOADED_ACK_INTERVAL_S if self._context.node.scheduler.is_loaded else ACK_INTERVAL_S
            self._context.delayed_acks.add(settlements.send_acks, self._flow, interval_s)
        elif self._has_backlog:  # The request for more messages follows at once, and takes them along.
            self._context.delayed_acks.add(settlements.send_acks, self._flow, GATHER_S)
        else:
            settlements.send_acks()
        if settlement is Settlement.REQUEUE or settlement is Settlement.UNDELIVERED:
            self._last_requeue_number = settlements.calls.begun
            self._delivered_count = 0
            if self._prefetch_target:
                self._release_prefetched()  # they go behind the requeued messages

    def _on_settled(self, settlement: Settlement, messages: Sequence[Message], late: int) -> None:
        if late and settlement is Settlement.ACK:
            self._context.messages["acknowledged_late"] += late
            for notify in dict.fromkeys(message.too_late for message in messages if message.too_late):
                notify()
            if self._context.log_limiter.should_log("late", self.key):
                _log.warning("amqp acknowledgements came too late", queue=self.key, messages=late)
        self._leases.forget(messages)

    # -- operations of channels --------------------------------------------------------------------------------------

    async def flush(self) -> None:
        await self._flush_publishes_and_requeues()
        self._settlements.send_all()
        await self._settlements.calls.wait_until_caught_up()

    async def wait_for_dead_letters(self) -> None:
        with suppress(RaftmqError, TimeoutError):
            async with asyncio.timeout(DEAD_LETTER_WAIT_S):
                self._settlements.send_all()
                await self._settlements.calls.wait_until_caught_up()
                while await self.source.has_unrouted_dead_letters():  # noqa: ASYNC110  it asks another node
                    await asyncio.sleep(PAUSE_S / 10)

    async def _flush_publishes_and_requeues(self) -> None:
        self._batching.end()
        await self.source.flush()
        if self._leave_task is not None:
            await asyncio.wait({self._leave_task})
        self._release_prefetched()
        await self._settlements.calls.wait_until(self._last_requeue_number)

    async def get(self) -> tuple[Message | None, int]:
        await self._flush_publishes_and_requeues()
        self._settlements.send_acks()  # They share an entry with this lease or the next.
        worker = self._new_worker()

        async def call() -> ReceiveResult | None:
            with suppress(QueuePaused):
                return await worker.receive(Demand(), 1, 0)
            return None

        received = await retry_while(lambda: not self.is_gone, call)
        leases, ready = received or ReceiveResult([])
        self._has_backlog = ready > 0
        if "x-single-active-consumer" in self.declared.arguments:
            with suppress(RaftmqError):
                await worker.leave()
        if not leases:
            return None, ready
        self._leases.add(leases[0], is_loaded=self._context.node.scheduler.is_loaded)
        return leases[0][0], ready

    async def count(self, *, is_use: bool = False) -> int:
        await self.flush()
        return await retry_while(lambda: not self.is_gone, partial(self.source.count, is_use=is_use)) or 0

    async def purge(self) -> int:
        await self.flush()
        return await self.source.purge()
