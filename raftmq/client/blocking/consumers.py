"""Provides the blocking versions of the standalone consumer and of the group consumer."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import (
    TYPE_CHECKING,
    Any,
    Self,
)

from raftmq.client.blocking.facade import Facade, Waited, waited
from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.client.blocking.stop import for_event_loop
from raftmq.client.consuming.commits import OwnedPartition
from raftmq.client.consuming.consumer import Consumer
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.membership import Partition
from raftmq.client.handling.functions import Hook
from raftmq.client.handling.jobs import Job
from raftmq.client.handling.stopping import RunUntil
from raftmq.client.queues.message import QueueMessage as QueueMessage
from raftmq.client.types import ConsumedBatch, ConsumedRecord


class BlockingConsumer[V = bytes | None](Facade[Consumer[V]]):
    """The blocking version of `Consumer`. Iterate over it to get records."""

    _what = "consumer"

    def __init__(self, thread: LoopThread, inner: Consumer[V]) -> None:
        super().__init__(thread, inner)
        self._records = Waited(lambda: self._thread, self._fetch_records)
        self._batches = Waited(lambda: self._thread, self._fetch_batch)

    async def _fetch_records(self) -> Sequence[ConsumedRecord[V]]:
        batch = await self._inner.next_batch()
        return () if batch is None else batch.records

    async def _fetch_batch(self) -> Sequence[ConsumedBatch[V]]:
        batch = await self._inner.next_batch()
        return () if batch is None else (batch,)

    @property
    def topic(self) -> str:
        return self._inner.topic

    @property
    def partitions(self) -> tuple[int, ...]:
        return self._inner.partitions

    def position(self, partition: int) -> int:
        """Return the offset of the next record that iteration yields for `partition`. Raises UnknownPartition."""
        position = self._inner.position(partition)
        unseen = self._batches.unseen[0].records if self._batches.unseen else self._records.unseen
        return unseen[0].offset if unseen and unseen[0].partition == partition else position

    def trimmed(self, partition: int) -> int:
        """Return how many offsets were skipped because their records were deleted, for example by retention, before
        they were read. See `Consumer.trimmed`.
        """
        return self._inner.trimmed(partition)

    def processing(self, work: ConsumedRecord[V] | ConsumedBatch[V]) -> AbstractContextManager[object]:
        """Return a context manager that traces the processing of a record or batch. See `Consumer.processing`."""
        return self._inner.processing(work)

    if not TYPE_CHECKING:
        handled_by = run = Consumer.handled_by

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        return self._records

    def __next__(self) -> ConsumedRecord[V]:
        return self._records.__next__()  # unlike `next`, this leaves Ctrl-C no moment in which to lose the record

    def batches(self) -> Iterator[ConsumedBatch[V]]:
        """Iterate over batches instead of records, which is much cheaper per record. Do not mix the two iterations."""
        return self._batches


class BlockingGroupConsumer[V = bytes | None](Facade[GroupConsumer[V]]):
    """The blocking version of `GroupConsumer`. Iteration ends when another thread closes the consumer.

    A record counts as processed once the application asks for the next one. Callbacks run on their own threads, and may
    use the consumer and the client.
    """

    _what = "consumer"
    commit = waited(GroupConsumer[Any].commit)

    def run(
        self,
        handle: Callable[[ConsumedRecord[V]], object],
        *,
        dead_letter_topic: str = "",
        around: Hook | None = None,
        stop: threading.Event | None = None,
        until: RunUntil = None,
    ) -> None:
        """Pass every record to `handle` on another thread, until `stop` is set. See `GroupConsumer.run`."""
        thread = self._thread
        ending = for_event_loop(stop)
        thread.run(
            self._inner.run(handle, dead_letter_topic=dead_letter_topic, around=around, stop=ending, until=until)
        )

    def handled_by(self, handle: Callable[[ConsumedRecord[V]], object], *, dead_letter_topic: str = "") -> Job:
        """Create a job for `BlockingClient.serve`. See `GroupConsumer.handled_by`."""
        self._was_opened = True  # the service opens it, and the handler may use it
        return self._inner.handled_by(handle, dead_letter_topic=dead_letter_topic)

    def close(self) -> None:
        """Close the consumer from any thread. The current record will be redelivered. See `GroupConsumer.close`."""
        super().close()

    @property
    def topics(self) -> tuple[str, ...]:
        return self._inner.topics

    @property
    def group(self) -> str:
        return self._inner.group

    @property
    def member_id(self) -> str:
        return self._inner.member_id

    @property
    def assignment(self) -> tuple[Partition, ...]:
        """The (topic, partition) pairs that this consumer currently reads."""
        return self._inner.assignment

    def position(self, topic: str, partition: int) -> int:
        """Return the offset after the last processed record. See `GroupConsumer.position`."""
        return self._inner.position(topic, partition)

    def trimmed(self, topic: str, partition: int) -> int:
        """Return how many records were deleted, for example by retention, before this consumer could read them. See
        `GroupConsumer.trimmed`.
        """
        return self._inner.trimmed(topic, partition)

    def pause(self, *partitions: Partition) -> None:
        """Stop returning records from these partitions, or from all. See `GroupConsumer.pause`."""
        self._client_thread.check()
        self._client_thread.mailbox.post(self._inner.pause, *partitions)
        self._inner._interrupt_turn()

    def resume(self, *partitions: Partition) -> None:
        """Resume returning records from these partitions, or from all. See `GroupConsumer.resume`."""
        self._client_thread.check()
        self._client_thread.mailbox.post(self._inner.resume, *partitions)

    def processing(self, work: ConsumedRecord[V] | ConsumedBatch[V]) -> AbstractContextManager[object]:
        """Return a context manager that traces the processing of a record or batch. See `Consumer.processing`."""
        return self._inner.processing(work)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ConsumedRecord[V]:
        self._client_thread.check()
        inner = self._inner
        while (record := inner._take_record()) is None:
            if not self._thread.run(inner._begin_turn(OwnedPartition.offset_after_next, threading.get_ident())):
                raise StopIteration
        return record

    def batches(self) -> Iterator[ConsumedBatch[V]]:
        """Iterate over batches instead of records. A batch counts as processed as a whole. Do not mix the two
        iterations."""
        return _GroupBatches(self)


class _GroupBatches[V]:
    """The batches of a group consumer. Unlike a generator, it goes on after an error."""

    def __init__(self, consumer: BlockingGroupConsumer[V]) -> None:
        self._consumer = consumer

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ConsumedBatch[V]:
        inner = self._consumer._inner
        while self._consumer._thread.run(inner._begin_batch_turn(threading.get_ident())):
            if (batch := inner._take_batch()) is not None:
                return batch
        raise StopIteration

    def close(self) -> None:
        """Do nothing. This method exists for ``contextlib.closing``, as on generators."""
