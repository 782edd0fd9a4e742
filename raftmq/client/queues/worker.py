"""Provides the queue consumer (worker). A message is leased to one worker at a time, and redelivered until it is
acknowledged.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from functools import partial
from threading import get_ident
from typing import Self

from raftmq.client.completion.failures import close_at_end_of_block
from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.handling.functions import Handle, Hook, check_handler, check_hook, with_hook
from raftmq.client.handling.jobs import Job, ReaderJob
from raftmq.client.handling.sender import Sender
from raftmq.client.handling.stopping import RunUntil, stop_event
from raftmq.client.net.event_loop import LoopAffinity
from raftmq.client.net.protobuf_conversion import in_range
from raftmq.client.net.router import Router
from raftmq.client.queues.acknowledgements import AckReceipt, Settler
from raftmq.client.queues.background_acks import BackgroundAcks
from raftmq.client.queues.backlog import progress_if_drained
from raftmq.client.queues.handler_loop import HandlerLoop
from raftmq.client.queues.leases import LeasedDelivery, LeaseRenewer
from raftmq.client.queues.message import QueueMessage, ack_and_publish
from raftmq.client.queues.polling import Poller
from raftmq.client.queues.prefetch_buffer import PrefetchBuffer
from raftmq.client.queues.receive_calls import WorkerSettings
from raftmq.client.queues.stop_limit import ShutdownTimeout
from raftmq.client.times import Duration, to_ms
from raftmq.client.types import Acks, NewRecord
from raftmq.errors import InvalidArgument

_log = logging.getLogger("raftmq.queue")


class QueueWorker[V = bytes | None]:
    """Consumes messages from a work queue (queue group). Create it with `Client.queue`, and use it in an ``async with``
    block.

        async with client.queue("orders", "billing") as worker:
            async for message in worker:
                async with message:
                    await charge(message.value)

    **Acknowledgements.** The end of a message's block, and the return of a handler in `run`, acknowledge the message in
    the background, once the records that were enqueued for it are stored. If one of them fails, the message is retried
    with that error. Closing the worker waits for these acknowledgements, and raises an error if any has failed.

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

    **Requests.** A request whose caller has given up is acknowledged without being handed to the application. The
    caller of any other learns when it is retried or dead-lettered. See `Requester.request`.

    **Partitions.** Without a list of partitions, the worker receives from all of them, including those added later.

    The worker survives leader changes and node failures, waits while its group is paused, and follows its topic if that
    is recreated. Iteration and `run` raise other errors, such as that of a long outage, and the next call tries again.
    """

    def __init__(
        self,
        router: Router,
        topic: str,
        group: str,
        settings: WorkerSettings,
        open_objects: OpenObjects,
        sender: Sender | None = None,
    ) -> None:
        self.topic = topic
        self.group = group
        self._router = router
        self._settings = settings
        self._open_objects = open_objects
        self._sender = sender
        self._settlers: dict[int, Settler] = {}
        self._shutdown_timeout = ShutdownTimeout()
        self._was_opened = False
        self._has_warned_abandoned = False
        """Whether the warning about messages that the application drops without settling them has been logged."""
        self._loop_affinity = LoopAffinity("the worker")
        self._buffer: PrefetchBuffer
        self._leases: LeaseRenewer
        self._poller: Poller
        self._acks: BackgroundAcks

    # -- messages ----------------------------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> QueueMessage[V]:
        """Return the next message, waiting for as long as it takes."""
        self._loop_affinity.check()
        if self._buffer.is_yield_due():
            await asyncio.sleep(0)
        return await self._next_message()

    async def _next_message(self) -> QueueMessage[V]:
        """Return the next message, and suspend only if none is ready."""
        buffer = self._buffer
        now = buffer.loop.time()
        buffer.demand.note_request(now)
        while (message := buffer.take(now)) is None:
            if not await buffer.wait_for_message():
                raise StopAsyncIteration
            now = buffer.loop.time()
        buffer.refill_soon(buffer.loop.call_soon)
        message._hold(id(asyncio.current_task()))
        return message

    def _take_on_thread(self, wait: Callable[[], bool]) -> QueueMessage[V] | None:
        """Return the next message to another thread, or None if `wait` returns False. It must block until a message is
        ready.
        """
        buffer = self._buffer
        now = buffer.loop.time()
        buffer.demand.note_request(now)
        while (message := buffer.take(now)) is None:
            if not wait():
                return None
            now = buffer.loop.time()
        buffer.refill_soon(buffer.mailbox.post)
        message._hold(get_ident())
        return message

    async def get(self, timeout_ms: Duration) -> QueueMessage[V] | None:
        """Return the next message, or None if none arrives within `timeout_ms`."""
        self._loop_affinity.check()
        if self._buffer.is_yield_due():
            await asyncio.sleep(0)  # outside the timeout, which must not hide a message that is ready
        try:
            async with asyncio.timeout(to_ms(timeout_ms) / 1000):
                return await self._next_message()
        except TimeoutError, StopAsyncIteration:
            return None

    async def polled(self, timeout_ms: Duration) -> None:
        """Wait until a message is available, all partitions have been polled and found empty, or `timeout_ms` passes.

        Call this before `get` to take existing messages without waiting for new ones.
        """
        self._loop_affinity.check()
        buffer = self._buffer
        buffer.demand.leave(buffer.loop.time())
        buffer.wake_pollers()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(to_ms(timeout_ms) / 1000):
                while self._poller.unpolled_partitions and not (buffer.ready or buffer.error or buffer.is_closing):
                    buffer.changed.clear()
                    await buffer.changed.wait()

    async def run(
        self,
        handle: Callable[[QueueMessage[V]], object],
        *,
        concurrency: int = 1,
        around: Hook | None = None,
        stop: asyncio.Event | None = None,
        until: RunUntil = None,
    ) -> None:
        """Pass every message to `handle`, up to `concurrency` at a time, until `stop` is set or the task is cancelled.

        `handle` is an ``async def``, which runs in the event loop, or a plain function, which always runs on a thread
        and may block. If that returns an awaitable, the event loop awaits it. When the handler returns, the message is
        acknowledged in the background, unless the handler has settled it. After a crash, messages whose
        acknowledgement was in flight are redelivered.

        If `handle` raises, the error is logged, and the message is retried with the error text until it becomes a dead
        letter. `Retry` chooses the delay, and `DeadLetter` parks the message at once. SystemExit instead releases the
        message and ends this call. A message whose handler exceeds the worker's ``lease_ms`` is retried with a
        TimeoutError. An ``async def`` is cancelled then, and also if the message's lease is lost. A thread cannot be
        cancelled, so it keeps its share of `concurrency` until it returns.

        - around: a function that gets each message and the group's name, and returns a context manager in which the
          handler runs, on the same thread or in the same task. It sees the handler's exception, but cannot suppress it.
          A message that does not parse reaches neither.
        - until: "empty" also ends this call once the queue has nothing left but dead letters. That waits for delayed
          messages and retries, and for the messages of other workers.
        """
        self._loop_affinity.check()
        check_handler(handle)
        check_hook(around)
        handle = self._wrap_handler(with_hook(handle, around, self.group))
        in_range(1, 2**31 - 1, concurrency=concurrency)
        self._buffer.raise_limit(concurrency * self._settings.key_run_max)
        limit_ms = self._settings.lease_ms
        async with stop_event(stop, until, [self]) as ending:
            await HandlerLoop(
                self._buffer, self._acks, self._shutdown_timeout, handle, concurrency, limit_ms, ending
            ).run()

    def handled_by(self, handle: Callable[[QueueMessage[V]], object], *, concurrency: int = 1) -> Job:
        """Create a job for `Client.serve`, which opens this worker, calls `run` with these arguments and closes it."""
        check_handler(handle)
        in_range(1, 2**31 - 1, concurrency=concurrency)
        return ReaderJob(f"{self.topic}/{self.group}", self, partial(self._run_as_job, handle, concurrency))

    async def _run_as_job(self, handle: Handle, concurrency: int, *, around: Hook | None, stop: asyncio.Event) -> None:
        """Run for a service. Acknowledgements that failed before it was told to stop are no error of its stopping:
        they were logged, and their messages were delivered again.
        """
        stopping = asyncio.create_task(stop.wait())
        stopping.add_done_callback(lambda _: self._acks.forget_failures())
        try:
            await self.run(handle, concurrency=concurrency, around=around, stop=stop)
        finally:
            stopping.cancel()

    @property
    def _is_open(self) -> bool:
        return self._was_opened and not self._buffer.is_closing

    def _check_may_go_on(self) -> None:
        """Do nothing, because a worker raises each error only once."""

    async def _progress_if_drained(self) -> object | None:
        return await progress_if_drained(self._router, self.topic, self.group, self._settings.partitions)

    def _wrap_handler(self, handle: Handle) -> Handle:
        """Return the function that `run` calls for each message. A traced worker wraps `handle` in a span."""
        return handle

    async def ack_and_publish(
        self,
        messages: Sequence[QueueMessage[V]],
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
            self._buffer = PrefetchBuffer(
                self._settler, self._settings.prefetch, self._settings.lease_ms, self._settings.codec
            )
            self._leases = self._buffer.leases
            self._acks = BackgroundAcks(self._buffer, self._shutdown_timeout)
            self._poller = Poller(self._router, self, self._settings, self._buffer)
            await self._poller.start()
        self._was_opened = True
        self._open_objects.add_worker(self)
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        await close_at_end_of_block(self.close(), error)

    async def close(self) -> None:
        """Stop polling, release the prefetched messages, and wait for pending acknowledgements and releases.

        During an outage, it gives up on those after eight seconds. If any acknowledgement has failed in the background,
        its error is raised, such as LeaseExpired. Those messages may be delivered again.
        """
        if not self._was_opened:
            return
        self._open_objects.discard(self)
        self._buffer.is_closing = True
        self._buffer.changed.set()
        await self._poller.stop()
        with self._shutdown_timeout.enforce():
            await asyncio.gather(self._acks.wait(), self._buffer.release_everything())
            await self._buffer.release_everything()  # an acknowledgement lets the next message of its key in
            await asyncio.gather(*(settler.wait_until_drained() for settler in self._settlers.values()))
        await self._leases.close()
        await self._poller.leave()
        self._acks.raise_failure()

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

    def _acknowledge_in_background(self, message: QueueMessage, *, from_thread: bool = False) -> bool:
        """Acknowledge a handled message, or return False if the worker is closing, so that nobody would wait for it."""
        if self._buffer.is_closing:
            return False
        if from_thread:
            self._buffer.mailbox.post(self._acks.add, message)
        else:
            self._loop_affinity.check()
            self._acks.add(message)
        return True

    def _forget(self, delivery: LeasedDelivery) -> None:
        """Stop tracking a message that is acknowledged or rejected, or that was handed to another process."""
        self._leases.forget(delivery)

    def _on_message_abandoned(self, delivery: LeasedDelivery) -> None:
        """Handle a message whose object the application discarded without acknowledging or rejecting it. Any thread may
        call this.
        """
        if not self._buffer.is_closing:
            with contextlib.suppress(RuntimeError):  # the event loop has ended
                self._buffer.loop.call_soon_threadsafe(self._abandon, delivery)

    def _abandon(self, delivery: LeasedDelivery) -> None:
        if not self._buffer.is_closing and self._leases.abandon(delivery) and not self._has_warned_abandoned:
            self._has_warned_abandoned = True
            _log.warning(
                "%s was dropped without being settled, and will be released when its lease time ends: settle each "
                "message with ack, release, retry or park, or use `async with message`",
                delivery,
            )
