"""Polls a worker's partitions for as many messages as its buffer wants."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftmq.client.net.protobuf_conversion import select_partition_numbers
from raftmq.client.net.router import Router
from raftmq.client.queues.message import MessageOwner, QueueMessage
from raftmq.client.queues.prefetch_buffer import PrefetchBuffer
from raftmq.client.queues.receive_calls import ReceiveCalls, WorkerSettings
from raftmq.client.retry import may_retry_receive, retry_while_throttled
from raftmq.errors import (
    InternalError,
    NotFound,
    QueuePaused,
    RaftmqError,
    Unavailable,
)
from raftmq.v1 import queue_pb2

POLL_MS = 20_000
"""How long a poll waits for messages at the partition's leader."""
RESERVED_MS = 500
PAUSED_MS_MIN = 100
"""A worker of a paused group waits at least this long between two calls."""
ENDING_MS = 2_000
"""How long a closing worker tries to recover the messages of its last polls. Any others are redelivered when their
leases expire.
"""


class Poller:
    """Runs one polling task for each partition of a worker. Call `start` before use."""

    def __init__(self, router: Router, worker: MessageOwner, settings: WorkerSettings, buffer: PrefetchBuffer) -> None:
        self.unpolled_partitions: set[int] = set()
        """The partitions that have not yet reported whether they have a message ready."""
        self._router = router
        self._topic = worker.topic
        self._topic_id = 0
        self._settings = settings
        self._buffer = buffer
        self._calls = ReceiveCalls(router, worker, settings)
        self._tasks: dict[int, asyncio.Task[None]] = {}

    async def start(self) -> None:
        chosen = self._settings.partitions
        topic = await self._router.metadata.topic(self._topic, chosen)
        self._topic_id = topic.topic_id
        self._start_polls(select_partition_numbers(topic, chosen))
        if chosen is None:
            self._router.metadata.watchers.add(self._add_new_partitions)

    async def stop(self) -> None:
        """End the polls. Those in flight leave their messages in the buffer."""
        self._router.metadata.watchers.discard(self._add_new_partitions)
        for task in self._tasks.values():
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks.values())

    async def leave(self) -> None:
        await self._calls.leave(self._tasks, ENDING_MS)

    def _start_polls(self, partitions: Sequence[int]) -> None:
        self.unpolled_partitions.update(partitions)
        for partition in partitions:
            name = f"raftmq-queue-{self._topic}-{partition}"
            self._tasks[partition] = asyncio.create_task(self._keep_polling(partition), name=name)

    def _add_new_partitions(self) -> None:
        """Start polling the partitions that were added to the topic after this worker was opened."""
        topic = self._router.metadata.image.topics.get(self._topic)
        if topic is not None:
            self._start_polls([number for number in range(len(topic.partitions)) if number not in self._tasks])

    async def _keep_polling(self, partition: int) -> None:
        """Poll a partition until the worker closes. After an error, go on once the application has got it."""
        while True:
            topic_id = self._topic_id
            try:
                await self._poll(partition)
            except RaftmqError as error:
                if not (isinstance(error, NotFound) and await self._is_topic_recreated(topic_id)):
                    await self._buffer.report(error)
                elif self._settings.partitions is None and not self._router.metadata.image.has_partition(
                    self._topic, partition
                ):
                    del self._tasks[partition]
                    self._note_partition_empty(partition)
                    return
            except Exception as error:  # noqa: BLE001 - a bug here must reach the program, which would wait forever
                failure = InternalError(f"the worker failed: {error!r}")
                failure.__cause__ = error
                await self._buffer.report(failure)

    async def _is_topic_recreated(self, topic_id: int) -> bool:
        """Return whether another topic has replaced the one with `topic_id`, and if so, follow it."""
        await self._router.refresh_quietly()
        present = self._router.metadata.image.topic_id(self._topic) or topic_id
        if present != self._topic_id:
            self._topic_id = present
            self._calls.has_received = False
        return present != topic_id

    async def _poll(self, partition: int) -> None:
        """Poll a partition until that fails.

        A poll for existing messages reserves prefetch capacity, because releasing a surplus would cost a request. A
        long poll reserves none, because that would keep the other partitions from being polled.
        """
        buffer = self._buffer
        while True:
            self.unpolled_partitions.add(partition)
            is_due = buffer.is_fetch_due()
            while not is_due:
                buffer.wants_messages.clear()
                await buffer.wants_messages.wait()
                is_due = buffer.count_to_request() > 0  # polls that were woken together may have reserved all capacity
            count = max(1, min(buffer.count_to_request() // len(self._tasks), buffer.demand.max_messages_per_poll))
            reserved = _PrefetchReservation(buffer, count)
            try:
                received = await self._receive(partition, count, reserved)
            finally:
                reserved.end()
            if received < count:  # the partition has no more messages now
                self._note_partition_empty(partition)
            while received < count and buffer.count_to_request() > 0:
                count = max(1, buffer.count_to_request() // len(self._tasks))
                received = await self._long_poll(partition, count)

    def _note_partition_empty(self, partition: int) -> None:
        self.unpolled_partitions.discard(partition)
        self._buffer.changed.set()

    async def _long_poll(self, partition: int, count: int) -> int:
        """Long-poll a partition until messages arrive, and return their number.

        Returns 0 if the application no longer asks for any, so that other workers get the next messages.
        """
        poll = asyncio.create_task(self._receive(partition, count, None), name=f"raftmq-queue-wait-{partition}")
        self._buffer.long_polls.add(poll)
        try:
            return await poll
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            return 0
        finally:
            self._buffer.long_polls.discard(poll)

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
            await asyncio.shield(self._buffer.release(surplus))
            if surplus[0].delivery.lease.is_suspect:  # another poll would only get it again
                self._note_partition_empty(partition)
                await self._buffer.leases.has_no_suspect.wait()
        return len(messages)

    def _buffer_messages(self, messages: Sequence[QueueMessage]) -> Sequence[QueueMessage]:
        """Add received messages to the buffer, and return those that do not fit, for the caller to release."""
        if messages:
            lease = messages[0].delivery.lease
            self._buffer.demand.note_response(lease.received_at - lease.since, self._calls.is_rate_limited)
        return self._buffer.add(messages, has_key_runs=self._settings.key_run_max > 1)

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
            self._buffer.release(surplus)


class _PrefetchReservation:
    """Reserves space in the prefetch buffer for the messages of one Receive request.

    The reservation lasts until `end` is called, or for RESERVED_MS if the partition does not respond.
    """

    def __init__(self, buffer: PrefetchBuffer, messages: int) -> None:
        self._buffer = buffer
        self._message_count = messages
        self._timer = asyncio.get_running_loop().call_later(RESERVED_MS / 1000, self.end)
        buffer.reserve_slots(messages)

    def end(self) -> None:
        self._timer.cancel()
        messages = self._message_count
        self._message_count = 0
        if messages:
            self._buffer.reserve_slots(-messages)
