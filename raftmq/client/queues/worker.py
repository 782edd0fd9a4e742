"""Provides the queue consumer (worker). A message is leased to one worker at a time, and redelivered until it is
acknowledged.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from os import getpid
from socket import gethostname
from typing import Self

from raftmq.client.net.connection import CallSize
from raftmq.client.net.event_loop import LoopAffinity
from raftmq.client.net.protobuf_conversion import in_range, select_partition_numbers
from raftmq.client.net.router import Router
from raftmq.client.queues.acknowledgements import AckReceipt as AckReceipt
from raftmq.client.queues.acknowledgements import Results, Settler, SettleResult, tokens_of
from raftmq.client.queues.handler_loop import AsyncHandle, MessageHandler, OnAcknowledged
from raftmq.client.queues.key_ordering import SameKeySequence, first_per_key
from raftmq.client.queues.leases import Lease, LeasedDelivery, LeaseRenewer
from raftmq.client.queues.message import QueueMessage as QueueMessage
from raftmq.client.queues.message import ack_and_publish
from raftmq.client.queues.prefetch import Demand
from raftmq.client.queues.stop_limit import ShutdownTimeout
from raftmq.client.retry import RetryCheck, may_retry_receive, retry_while_throttled
from raftmq.client.types import Acks, NewRecord
from raftmq.common import rpc_methods
from raftmq.errors import InternalError, InvalidArgument, QueuePaused, RaftmqError, Unavailable, UnknownPartition
from raftmq.v1 import queue_pb2

_log = logging.getLogger("raftmq.queue")

POLL_MS = 20_000
"""How long a poll waits for messages at the partition's leader."""
ANSWER_MARGIN_MS = 8_000
RESERVED_MS = 500
PAUSED_MS_MIN = 100
"""A worker of a paused group waits at least this long between two calls."""
ENDING_MS = 2_000
"""How long a closing worker tries to recover the messages of its last polls. Any others are redelivered when their
leases expire.
"""
_delivery_of = attrgetter("delivery")


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The settings of a queue worker. See `Client.queue`."""

    worker: str
    lease_ms: int | None
    prefetch: int | None
    max_bytes: int
    partitions: tuple[int, ...] | None
    unavailable_timeout_ms: int
    key_run_max: int = 1
    create_group: bool = True


class QueueWorker:
    """Consumes messages from a work queue (queue group). Create it with `Client.queue`, and use it in an ``async with``
    block.

        async with client.queue("orders", "billing") as worker:
            async for message in worker:
                async with message:
                    await charge(message.value)

    **Leases.** A message's lease is extended until the application settles it, this process dies, or the cluster's
    consumer timeout (30 minutes by default) ends. With ``lease_ms``, a message that is not settled within that time is
    redelivered.

    **Warnings.** The ``raftmq.queue`` logger warns when processing takes more than ten lease periods, when a message is
    dropped without being settled (it is released after one lease period), and when the event loop is blocked, which
    prevents lease extensions. Run blocking code with ``asyncio.to_thread``, or use `raftmq.blocking`, which extends
    leases on its own thread.

    **Prefetch.** Messages are prefetched while the application is fast. Those that wait behind slow processing are
    released to other workers after a second or, if ``prefetch`` is set, after one lease period. Leaving the block
    releases all messages that the application has not taken. None of these releases counts as a delivery.

    **Keys.** With ``key_run_max``, several messages with one key are leased at once. The application gets each after it
    has finished the previous one. If that one is retried or released, or takes over a second, the rest are released
    unseen.

    **Partitions.** Without a list of partitions, the worker receives from all of them, including those added later.

    The worker survives leader changes and node failures, and waits while its group is paused. Iteration raises fatal
    errors.
    """

    def __init__(self, router: Router, topic: str, group: str, settings: WorkerSettings) -> None:
        self.topic = topic
        self.group = group
        self._router = router
        self._settings = settings
        self._calls = ReceiveCalls(router, self, settings)
        self._ready: deque[QueueMessage] = deque()
        self._same_key_sequences: dict[SameKeySequence, None] = {}
        """The key runs with messages that wait for an earlier one, and so are not in `_ready`."""
        self._prefetch_demand = Demand(settings.prefetch)
        self._prefetch_slots_free = self._prefetch_demand.most
        # Invariant: free capacity + reserved capacity + messages held = the prefetch limit.
        self._prefetch_slots_reserved = 0
        self._changed = asyncio.Event()
        self._wants_messages = asyncio.Event()
        self._poll_tasks: dict[int, asyncio.Task[None]] = {}
        """The poll tasks, keyed by partition."""
        self._long_polls: set[asyncio.Task[int]] = set()
        """Polls that wait for new messages."""
        self._release_tasks: set[asyncio.Task[None]] = set()
        self._settlers: dict[int, Settler] = {}
        self._shutdown_timeout = ShutdownTimeout()
        self._unpolled_partitions: set[int] = set()
        """The partitions that have not yet reported whether they have a message ready."""
        self._error: RaftmqError | None = None
        self._is_closing = False
        self._has_warned_abandoned = False
        """Whether the warning about messages that the application drops without settling them has been logged."""
        self._loop_affinity = LoopAffinity("the worker")
        self._loop: asyncio.AbstractEventLoop
        self._leases: LeaseRenewer
        self._lease_s = 0.0
        self._idle_timer: asyncio.Handle | None = None
        self._idle_check_at = 0.0  # uvloop's handle has no time if the call is due immediately

    # -- messages ----------------------------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> QueueMessage:
        """Return the next message, waiting for as long as it takes."""
        self._loop_affinity.check()
        self._prefetch_demand.note_request(self._loop.time())
        messages = self._next_messages(1) or await self._wait_for_next()
        self._note_handed_out(messages)
        return messages[0]

    def _note_handed_out(self, messages: Sequence[QueueMessage]) -> None:
        """Record that `messages` are being handed to the application."""
        now = self._loop.time()
        for message in messages:
            message.delivery.taken = now
        self._prefetch_demand.note_delivered(now)
        self._wake_pollers()
        self._schedule_idle_check()

    async def _wait_for_next(self) -> list[QueueMessage]:
        """Wait for the next message. Raises StopAsyncIteration once the worker closes."""
        self._prefetch_demand.asking += 1
        self._wake_pollers()
        try:
            while not (messages := self._next_messages(1)):
                if self._error is not None:
                    raise self._error
                if self._is_closing:
                    raise StopAsyncIteration
                self._changed.clear()
                await self._changed.wait()
        except asyncio.CancelledError:
            self._prefetch_demand.leave(self._loop.time())
            raise
        finally:
            self._prefetch_demand.asking -= 1
        return messages

    def _next_messages(self, most: int) -> list[QueueMessage]:
        """Return the next messages whose leases are certainly valid.

        Other workers may already have the remaining messages. Those are released, because their lease may still be
        valid if it was extended for another message, or by the broker's clock.
        """
        messages: list[QueueMessage] = []
        ready = self._ready
        lease = None
        lasts = False
        while ready and len(messages) < most:
            message = ready.popleft()
            if message.delivery.lease is not lease:
                lease = message.delivery.lease
                lasts = lease.left_ms > 0
            if lasts and not (message._key_run and message._key_run.is_broken):
                messages.append(message)
            else:
                self._release_messages([message])
        return messages

    def _make_available(self, message: QueueMessage) -> None:
        """Make a message available that was waiting for an earlier one with the same key."""
        self._ready.append(message)
        self._changed.set()
        self._schedule_idle_check()

    def _release_messages(self, messages: Sequence[QueueMessage]) -> asyncio.Task[None]:
        """Release `messages` in the background; `close` waits for it."""
        task = asyncio.create_task(_release_all(messages))
        self._release_tasks.add(task)
        task.add_done_callback(self._release_tasks.discard)
        return task

    async def get(self, timeout_ms: int) -> QueueMessage | None:
        """Return the next message, or None if none arrives within `timeout_ms`."""
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await anext(self, None)
        except TimeoutError:
            return None

    async def polled(self, timeout_ms: int) -> None:
        """Wait until a message is available, all partitions have been polled and found empty, or `timeout_ms` passes.

        Call this before `get` to take existing messages without waiting for new ones.
        """
        self._loop_affinity.check()
        self._prefetch_demand.leave(self._loop.time())
        self._wake_pollers()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                while self._unpolled_partitions and not (self._ready or self._error or self._is_closing):
                    self._changed.clear()
                    await self._changed.wait()

    async def run(
        self,
        handle: Callable[[QueueMessage], object],
        *,
        concurrency: int = 1,
        stop: asyncio.Event | None = None,
    ) -> None:
        """Pass every message to `handle`, up to `concurrency` at a time, until `stop` is set or the task is cancelled.

        `handle` is an ``async def``, or a plain function that runs on a thread and may block. When it returns, the
        message is acknowledged, unless the handler has settled it. The next message does not wait for the
        acknowledgement, which makes this much faster than a loop. After a crash, messages whose acknowledgement was in
        flight are redelivered.

        If `handle` raises, the error is logged, and the message is retried with the error text until it becomes a dead
        letter. SystemExit instead releases the message and ends this call. An ``async def`` is cancelled if the
        message's lease is lost, or could not be extended for its whole length.
        """
        self._loop_affinity.check()
        in_range(1, 2**31 - 1, concurrency=concurrency)
        self._prefetch_slots_free += self._prefetch_demand.raise_prefetch_limit(
            concurrency * self._settings.key_run_max
        )
        await MessageHandler(_WorkerMessageSource(self), handle, concurrency).run(stop)

    def _wrap_handler(self, handle: AsyncHandle) -> AsyncHandle:
        """Return the function that `run` calls for each message. A traced worker wraps `handle` in a span."""
        return handle

    async def ack_and_publish(
        self,
        messages: Sequence[QueueMessage],
        records: Sequence[NewRecord],
        *,
        processed_keys: Sequence[bytes] = (),
        acks: Acks = Acks.ALL,
    ) -> AckReceipt:
        """Atomically acknowledge `messages` and publish `records` to their partition, as one log entry.

        A call takes 1 to 1,000 messages from one partition, and 1 to 10,000 records.

        `processed_keys` is empty, or has one deduplication key per message (b"" for none). If any key was recorded
        before, nothing is published. The receipt then lists the messages that were acknowledged as duplicates, and the
        others stay leased.

        Raises LeaseExpired if any lease has expired, in which case nothing was published or acknowledged. After
        InvalidArgument, QueueFull, MessageTooLarge and similar errors, the messages stay leased. An error with outcome
        UNKNOWN needs no handling: if the call was not applied, the messages are redelivered.
        """
        if len({message.partition for message in messages}) != 1:
            raise InvalidArgument("must contain at least one message, all from the same partition", field="messages")
        return await ack_and_publish(messages, records, processed_keys, acks)

    # -- start and stop ----------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        with self._loop_affinity.bind_while_opening():
            chosen = self._settings.partitions
            wanted = select_partition_numbers(await self._router.metadata.topic(self.topic, chosen), chosen)
        self._loop = asyncio.get_running_loop()
        self._leases = LeaseRenewer(self._settler, self._free_prefetch_slots, self._settings.lease_ms)
        self._prefetch_demand.leave(self._loop.time())
        self._start_polls(wanted)
        if self._settings.partitions is None:
            self._router.metadata.watchers.add(self._add_new_partitions)
        return self

    def _start_polls(self, partitions: Sequence[int]) -> None:
        self._unpolled_partitions.update(partitions)
        for partition in partitions:
            name = f"raftmq-queue-{self.topic}-{partition}"
            self._poll_tasks[partition] = asyncio.create_task(self._poll(partition), name=name)

    def _add_new_partitions(self) -> None:
        """Start polling the partitions that were added to the topic after this worker was opened."""
        topic = self._router.metadata.image.topics.get(self.topic)
        if topic is not None:
            self._start_polls(range(len(self._poll_tasks), len(topic.partitions)))

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop polling, release the prefetched messages, and wait for pending acknowledgements and releases.

        During an outage, it gives up on those after eight seconds.
        """
        self._is_closing = True
        self._router.metadata.watchers.discard(self._add_new_partitions)
        self._changed.set()
        for poll in self._poll_tasks.values():
            poll.cancel()
        if self._poll_tasks:
            await asyncio.wait(self._poll_tasks.values())
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        for run in list(self._same_key_sequences):
            run.end()
        back = list(self._ready)
        self._ready = deque()
        with self._shutdown_timeout.enforce():
            await asyncio.gather(_release_all(back), *self._release_tasks)
            await asyncio.gather(*(settler.wait_until_drained() for settler in self._settlers.values()))
        if self._poll_tasks:
            await self._leases.close()
        await self._calls.leave(self._poll_tasks, ENDING_MS)

    # -- for messages ------------------------------------------------------------------------------------------------

    def _settler(self, partition: int) -> Settler:
        """Return the object that sends a partition's acknowledgements and rejections, creating it on first use."""
        settler = self._settlers.get(partition)
        if settler is None:
            settler = self._settlers[partition] = Settler(
                self._router,
                self.topic,
                self.group,
                partition,
                self._settings.unavailable_timeout_ms,
                self._shutdown_timeout,
            )
        return settler

    def _forget(self, delivery: LeasedDelivery) -> None:
        """Stop tracking a message that is acknowledged or rejected, or that was handed to another process."""
        self._leases.forget(delivery)

    def _on_message_abandoned(self, delivery: LeasedDelivery) -> None:
        """Handle a message whose object the application discarded without acknowledging or rejecting it. Any thread may
        call this.
        """
        if not self._is_closing:
            with contextlib.suppress(RuntimeError):  # the event loop has ended
                self._loop.call_soon_threadsafe(self._abandon, delivery)

    def _abandon(self, delivery: LeasedDelivery) -> None:
        if not self._is_closing and self._leases.abandon(delivery) and not self._has_warned_abandoned:
            self._has_warned_abandoned = True
            _log.warning(
                "%s was dropped without being settled, and will be released when its lease time ends: settle each "
                "message with ack, release, retry or park, or use `async with message`",
                delivery,
            )

    def _free_prefetch_slots(self, messages: int) -> None:
        """Make room in the prefetch buffer for this many more messages."""
        self._prefetch_slots_free += messages
        self._wake_pollers()

    def _wake_pollers(self) -> None:
        """Poll the partitions, if more messages are wanted."""
        if not self._wants_messages.is_set() and self._is_fetch_due():
            self._wants_messages.set()

    # -- polling -----------------------------------------------------------------------------------------------------

    def _count_to_request(self) -> int:
        """Return how many more messages to request."""
        return min(
            self._prefetch_slots_free,
            self._prefetch_demand.count_to_fetch(len(self._ready) + self._prefetch_slots_reserved),
        )

    def _is_fetch_due(self) -> bool:
        return self._prefetch_demand.is_due(self._count_to_request(), len(self._ready) + self._prefetch_slots_reserved)

    async def _poll(self, partition: int) -> None:
        """Poll a partition until the worker closes.

        A poll for existing messages reserves prefetch capacity, because releasing a surplus would cost a request. A
        long poll reserves none, because that would keep the other partitions from being polled.
        """
        try:
            while True:
                self._unpolled_partitions.add(partition)
                is_due = self._is_fetch_due()
                while not is_due:
                    self._wants_messages.clear()
                    await self._wants_messages.wait()
                    is_due = (
                        self._count_to_request() > 0
                    )  # polls that were woken together may have reserved all capacity
                count = max(
                    1,
                    min(self._count_to_request() // len(self._poll_tasks), self._prefetch_demand.max_messages_per_poll),
                )
                reserved = _PrefetchReservation(self, count)
                try:
                    received = await self._receive(partition, count, reserved)
                finally:
                    reserved.end()
                if received < count:  # the partition has no more messages now
                    self._note_partition_empty(partition)
                while received < count and self._count_to_request() > 0:
                    count = max(1, self._count_to_request() // len(self._poll_tasks))
                    received = await self._long_poll(partition, count)
        except RaftmqError as error:
            self._error = error
        except Exception as error:  # noqa: BLE001 - a bug here must reach the program, which would wait forever
            self._error = InternalError(f"the worker failed: {error!r}")
            self._error.__cause__ = error
        self._changed.set()

    def _reserve_prefetch_slots(self, messages: int) -> None:
        self._prefetch_slots_reserved += messages
        self._free_prefetch_slots(-messages)

    def _note_partition_empty(self, partition: int) -> None:
        self._unpolled_partitions.discard(partition)
        self._changed.set()

    async def _long_poll(self, partition: int, count: int) -> int:
        """Long-poll a partition until messages arrive, and return their number.

        Returns 0 if the application no longer asks for any, so that other workers get the next messages.
        """
        poll = asyncio.create_task(self._receive(partition, count, None), name=f"raftmq-queue-wait-{partition}")
        self._long_polls.add(poll)
        try:
            return await poll
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            return 0
        finally:
            self._long_polls.discard(poll)

    async def _receive(self, partition: int, count: int, reserved: _PrefetchReservation | None) -> int:
        """Send one Receive request to a partition, buffer the messages, and return their number.

        The request is a long poll unless prefetch capacity is `reserved` for it.
        """
        request = self._calls.request(partition, count, wait_ms=POLL_MS if reserved is None else 0)
        try:
            messages = await self._receive_retrying_if_paused(request)
        except asyncio.CancelledError:
            await self._recover_cancelled_receive(request)
            raise
        if reserved is not None:
            reserved.end()
        if surplus := self._buffer_messages(messages):
            await asyncio.shield(self._release_messages(surplus))
            if surplus[0].delivery.lease.is_suspect:  # another poll would only get it again
                self._note_partition_empty(partition)
                await self._leases.has_no_suspect.wait()
        return len(messages)

    def _buffer_messages(self, messages: Sequence[QueueMessage]) -> Sequence[QueueMessage]:
        """Add received messages to the prefetch buffer, and return those that do not fit, for the caller to release."""
        if not messages:
            return messages
        fitting = self._prefetch_slots_free if self._prefetch_demand.is_prefetching else self._count_to_request()
        kept = messages if self._is_closing else messages[: max(0, fitting)]
        self._prefetch_slots_free -= len(messages)
        lease = messages[0].delivery.lease
        self._leases.start_renewing(map(_delivery_of, messages), lease)
        if kept and lease.is_suspect and not self._leases.admit_crash_suspect(kept[0].delivery):
            return messages
        self._lease_s = max(self._lease_s, lease.length_ms / 1000)
        self._ready.extend(kept if self._settings.key_run_max == 1 else first_per_key(self, kept))
        if kept:
            self._changed.set()
            self._schedule_idle_check()
        return messages[len(kept) :]

    def _schedule_idle_check(self) -> None:
        """Set a timer that requeues prefetched messages if the application does not ask for them soon, so that other
        consumers get them.
        """
        due = self._prefetch_demand.idle_at(self._lease_s)
        if self._idle_timer is not None:
            if self._idle_check_at <= due:
                return
            self._idle_timer.cancel()
        self._idle_check_at = due
        self._idle_timer = self._loop.call_at(due, self._requeue_if_idle)

    def _requeue_if_idle(self) -> None:
        self._idle_timer = None
        if self._prefetch_demand.asking or self._is_closing:
            return
        if self._prefetch_demand.idle_at(self._lease_s) > self._loop.time():
            self._schedule_idle_check()
            return
        self._prefetch_demand.become_idle()
        back = list(self._ready)
        self._ready = deque()
        if back:
            self._release_messages(back)
        for poll in self._long_polls:
            poll.cancel()

    async def _receive_retrying_if_paused(self, request: queue_pb2.ReceiveRequest) -> list[QueueMessage]:
        """Send a Receive request and return its messages. While the queue group is paused, keep retrying.

        A pause does not count towards ``unavailable_timeout_ms``. Retries reuse the attempt id, so they recover the
        messages of a lost response.
        """
        while True:
            try:
                return await retry_while_throttled(
                    lambda: self._calls.ask(request, may_retry_receive, self._settings.unavailable_timeout_ms)
                )
            except QueuePaused as paused:
                self._note_partition_empty(request.partition)
                await asyncio.sleep(max(PAUSED_MS_MIN, paused.retry_after_ms) / 1000)

    async def _recover_cancelled_receive(self, request: queue_pb2.ReceiveRequest) -> None:
        """Recover any messages that a cancelled Receive request has leased, so that they need not wait for the lease to
        expire.

        The response may have been in flight with those messages. Repeating the request returns them immediately, and
        they are released.
        """
        request.ClearField("max_wait")
        request.max_messages = 1  # for a leader that does not know the poll's id
        try:
            async with asyncio.timeout(ENDING_MS / 1000):
                messages = await self._calls.ask(request, lambda error: isinstance(error, Unavailable), ENDING_MS)
        except RaftmqError, TimeoutError:
            return  # the lease will expire
        if surplus := self._buffer_messages(messages):
            self._release_messages(surplus)


class ReceiveCalls:
    """Sends the Receive requests of a worker, and piggybacks its pending acknowledgements on them."""

    def __init__(self, router: Router, worker: QueueWorker, settings: WorkerSettings) -> None:
        self._router = router
        self._worker = worker
        self._settings = settings
        self._name = settings.worker or f"{gethostname()[:64]}-{getpid()}-{router.policy.rng.getrandbits(32):08x}"
        self._is_single_active_candidate = False
        """Whether the group has a single active worker, and may consider this one for that role."""
        self._has_received = False
        """Whether the group has delivered messages. Recreating it after a deletion would deliver them all again."""

    def request(self, partition: int, count: int, wait_ms: int) -> queue_pb2.ReceiveRequest:
        """Build a Receive request for at most `count` messages, with a new attempt id."""
        settings = self._settings
        request = queue_pb2.ReceiveRequest(
            topic=self._worker.topic,
            group=self._worker.group,
            partition=partition,
            max_messages=count,
            max_bytes=settings.max_bytes,
            worker=self._name,
            attempt_id=f"{self._router.policy.rng.getrandbits(128):032x}",
            only_existing_group=self._has_received or not settings.create_group,
        )
        request.max_wait.FromMilliseconds(wait_ms)
        if settings.key_run_max > 1:
            request.key_run_max = settings.key_run_max
        if settings.lease_ms is not None:
            request.lease.FromMilliseconds(settings.lease_ms)
        return request

    async def leave(self, partitions: Iterable[int], timeout_ms: int) -> None:
        """Give up the role of a queue's single active consumer, so that the next consumer takes over immediately.

        If this fails, the next worker takes over a few seconds later.
        """

        async def leave_one(partition: int) -> None:
            request = self.request(partition, 1, 0)
            request.leave = True
            with contextlib.suppress(RaftmqError, TimeoutError):
                async with asyncio.timeout(timeout_ms / 1000):
                    await self.ask(request, lambda error: isinstance(error, Unavailable), timeout_ms)

        if self._is_single_active_candidate:
            await asyncio.gather(*map(leave_one, partitions))
            self._is_single_active_candidate = False

    async def ask(
        self, request: queue_pb2.ReceiveRequest, may_retry: RetryCheck, timeout_ms: int
    ) -> list[QueueMessage]:
        """Send a Receive request, and return its messages.

        If the response is lost and `may_retry` allows, the request is repeated and returns the same messages.
        """
        loop = asyncio.get_running_loop()
        settler = self._worker._settler(request.partition)

        async def attempt() -> tuple[queue_pb2.ReceiveResponse, float]:
            sent = loop.time()
            wait_ms = request.max_wait.ToMilliseconds()
            acks = (
                [] if wait_ms else settler.take_acks_to_piggyback()
            )  # a long poll would delay the acknowledgements' results
            request.acks[:] = tokens_of(acks)
            try:
                response = await self._router.to_partition(
                    self._worker.topic,
                    request.partition,
                    rpc_methods.RECEIVE,
                    request,
                    timeout_ms=wait_ms + ANSWER_MARGIN_MS,
                    load=CallSize(received=request.max_bytes),
                )
            except BaseException:
                settler.requeue_acks(acks)
                raise
            settler.report_ack_results(acks, response)
            return response, sent + response.waited.ToMilliseconds() / 1000

        def judge(error: RaftmqError) -> bool:
            """Return whether to retry after an error. A node that does not know a new partition yet is also retried."""
            return may_retry(error) or (
                isinstance(error, UnknownPartition)
                and self._router.metadata.image.has_partition(self._worker.topic, request.partition)
            )

        response, leased = await self._router.policy.call(attempt, judge, timeout_ms=timeout_ms)
        self._is_single_active_candidate = response.single_active_worker
        self._has_received = self._has_received or bool(response.messages)
        lease = Lease(response.lease.ToMilliseconds(), leased, is_suspect=response.is_suspect)
        return [QueueMessage(self._worker, wire, lease) for wire in response.messages[:]]


class _PrefetchReservation:
    """Reserves space in the prefetch buffer for the messages of one Receive request.

    The reservation lasts until `end` is called, or for RESERVED_MS if the partition does not respond.
    """

    def __init__(self, worker: QueueWorker, messages: int) -> None:
        self._worker = worker
        self._message_count = messages
        self._timer = asyncio.get_running_loop().call_later(RESERVED_MS / 1000, self.end)
        worker._reserve_prefetch_slots(messages)

    def end(self) -> None:
        self._timer.cancel()
        messages = self._message_count
        self._message_count = 0
        if messages:
            self._worker._reserve_prefetch_slots(-messages)


class _WorkerMessageSource:
    """Adapts a worker to the `MessageSource` protocol of `MessageHandler`."""

    def __init__(self, worker: QueueWorker) -> None:
        self._worker = worker
        self.changed = worker._changed
        self.request_messages(1)

    @property
    def is_over(self) -> bool:
        return self._worker._is_closing

    def request_messages(self, tasks: int) -> None:
        self._worker._prefetch_demand.note_request(self._worker._loop.time(), tasks)

    def wrap_handler(self, handle: AsyncHandle) -> AsyncHandle:
        return self._worker._wrap_handler(handle)

    def take(self, free: int) -> list[QueueMessage]:
        worker = self._worker
        if messages := worker._next_messages(free):
            worker._note_handed_out(messages)
        elif worker._error is not None:
            raise worker._error
        return messages

    def put_back(self, message: QueueMessage) -> None:
        message.delivery.taken = None
        self._worker._ready.appendleft(message)

    def adjust_waiting_tasks(self, free: int) -> None:
        self._worker._prefetch_demand.asking += free
        self._worker._wake_pollers()

    def free_capacity(self, messages: Sequence[QueueMessage]) -> None:
        self._worker._leases.free_capacity(map(_delivery_of, messages))

    def acknowledge(self, messages: Sequence[QueueMessage], report: OnAcknowledged) -> None:
        by_partition: dict[int, list[QueueMessage]] = defaultdict(list)
        for message in messages:
            if message._key_run is None:
                by_partition[message.partition].append(message)
            else:
                message._key_run.acknowledge(message, _SingleAckCallback(partial(report, [message])))
        for partition, batch in by_partition.items():
            self._worker._settler(partition).ack_in_background(batch, report)

    def settled(self, messages: Sequence[QueueMessage]) -> None:
        # This is `QueueMessage.settled` for a whole batch, whose messages have left their key runs in `acknowledge`.
        for message in messages:
            message.is_settled = True
            message._settle_error = None
        self._worker._leases.forget(*map(_delivery_of, messages))

    @contextlib.contextmanager
    def reporting_lost_leases(self, on_lost: Callable[[Lease], None]) -> Iterator[None]:
        self._worker._leases.on_lost[on_lost] = None
        try:
            yield
        finally:
            del self._worker._leases.on_lost[on_lost]

    def limit_stop_time(self) -> contextlib.AbstractContextManager[None]:
        return self._worker._shutdown_timeout.enforce()


class _SingleAckCallback:
    """Adapts the result of acknowledging a single message to a `report` callback that expects a batch's results."""

    __slots__ = ("_report",)

    def __init__(self, report: Callable[[Results], None]) -> None:
        self._report = report

    def done(self) -> bool:
        return False  # unlike a future, it cannot be cancelled

    def set_result(self, _: SettleResult, /) -> None:
        self._report({})

    def set_exception(self, error: BaseException, /) -> None:
        self._report({0: error})


async def _release_all(messages: Sequence[QueueMessage]) -> None:
    await asyncio.gather(*(message._release_unseen() for message in messages), return_exceptions=True)
