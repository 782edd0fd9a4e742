"""Leases records for one ShareFetch request, from the partitions of its session, and encodes them.

Partitions that have records ready share the request's limits. If none has any, the request waits on all of them, and
the first that gets records ends the others' waits. An idle partition is only watched until that changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from raftmq.common import rpc_methods
from raftmq.common.ids import GroupId
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.records import kafka_batch
from raftmq.errors import QueuePaused, RaftmqError
from raftmq.node.client_context import CALL_MS, IdleQueue, LedQueues
from raftmq.protocols.kafka.admin.topic_configs import uses_log_append_time
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.share.share_configs import DELIVERY_COUNT_MAX, delivery_limit
from raftmq.protocols.kafka.share.share_sessions import SharePartition
from raftmq.v1 import queue_pb2


class SharePartitionSource(NamedTuple):
    """A partition that this node leads, with the queue group through which a share group consumes it."""

    key: SharePartition
    topic: TopicRecord
    raft_group: GroupId
    queue_group: QueueGroupRecord


class Acquisition:
    """The Receive calls of one ShareFetch request. The caller must hold or release all that is `received`."""

    def __init__(self, session: KafkaSession, queues: LedQueues, worker: str) -> None:
        self._session = session
        self._queues = queues
        self._worker_id = worker
        self.received: list[tuple[SharePartitionSource, queue_pb2.ReceiveResponse]] = []
        """The responses that have messages. After a wait, they can exceed the limits together."""
        self.errors: dict[SharePartition, RaftmqError] = {}

    async def run(self, sources: Sequence[SharePartitionSource], records: int, size: int, wait_ms: int) -> None:
        """Lease up to `records` records of about `size` bytes, preferring the first of `sources`."""
        shares = list[tuple[SharePartitionSource, int]]()
        left = records
        for source in sources:
            if left > 0 and (ready := self._queues.ready(source.raft_group, source.queue_group)):
                shares.append((source, min(ready, left)))
                left -= ready
        if len(shares) == 1:  # it can take what arrives until its lease is granted
            await self._receive(shares[0][0], records, size, 0)
        elif shares:
            await asyncio.gather(
                *(self._receive(partition, count, max(1, size // len(shares)), 0) for partition, count in shares)
            )
        waiting = [source for source in sources if source.key not in self.errors]
        if self.received or not waiting:
            return
        if len(waiting) == 1:
            await self._receive(waiting[0], records, size, wait_ms)
            return
        await self._wait_for_first_delivery(waiting, records, size, wait_ms)

    async def _wait_for_first_delivery(
        self, sources: Sequence[SharePartitionSource], records: int, size: int, wait_ms: int
    ) -> None:
        """Wait until a partition has delivered, or the calls have ended. The first partition always gets a call, which
        times the wait."""
        loop = asyncio.get_running_loop()
        changed = asyncio.Event()
        until_s = loop.time() + wait_ms / 1000
        due = [sources[0]]
        calls = list[asyncio.Task[None]]()
        watches = list[tuple[IdleQueue, Callable[[], None]]]()

        def note(source: SharePartitionSource) -> None:
            due.append(source)
            changed.set()

        for source in sources[1:]:
            if (group := self._queues.idle(source.raft_group, source.queue_group)) is None:
                due.append(source)
            else:
                watches.append((group, partial(note, source)))
                group.watch(watches[-1][1])
        try:
            while not self.received and (due or not all(call.done() for call in calls)):
                left_ms = max(0, round((until_s - loop.time()) * 1000))
                for source in due:
                    calls.append(asyncio.create_task(self._receive(source, records, size, left_ms)))
                    calls[-1].add_done_callback(lambda _: changed.set())
                due.clear()
                changed.clear()
                await changed.wait()
        finally:
            for group, watcher in watches:
                group.watchers.pop(watcher, None)
            for call in calls:
                call.cancel()  # the leader releases what the call was about to get
            await asyncio.wait(calls)
        for call in calls:
            if not call.cancelled():
                call.result()

    async def _receive(self, source: SharePartitionSource, records: int, size: int, wait_ms: int) -> None:
        request = queue_pb2.ReceiveRequest(
            topic=source.topic.name,
            topic_id=source.topic.topic_id,
            group=source.queue_group.name,
            partition=source.key.number,
            max_messages=records,
            max_bytes=size,
            worker=self._worker_id,
            no_forward=True,
            only_existing_group=True,
        )
        request.max_wait.FromMilliseconds(wait_ms)
        try:
            response = await self._session.call(rpc_methods.RECEIVE, request, wait_ms + CALL_MS, patient=False)
        except QueuePaused:
            await asyncio.sleep(wait_ms / 1000)
        except RaftmqError as error:
            self.errors[source.key] = error
        else:
            if response.messages:
                self.received.append((source, response))


def first_at_delivery_limit(
    source: SharePartitionSource, messages: Sequence[queue_pb2.QueueMessage]
) -> queue_pb2.QueueMessage | None:
    """Return the first of `messages` that has reached the delivery limit after earlier deliveries, if there is one."""
    limit = delivery_limit(source.queue_group.settings)
    return next((message for message in messages if message.attempt >= limit), None) if limit > 1 else None


def encode(source: SharePartitionSource, messages: Mapping[int, queue_pb2.QueueMessage], leader_epoch: int) -> Response:
    """Return the records and the acquired ranges of a partition's response. `messages` are keyed by offset."""
    offsets = sorted(messages)
    ordered = [messages[offset] for offset in offsets]
    counts = [message.attempt for message in ordered]
    times = [message.append_time_ms for message in ordered]
    by_log = uses_log_append_time(source.topic.settings.kafka_settings)
    batches = [
        kafka_batch.encode_records_as_batch(
            offsets[begin],
            leader_epoch,
            [message.record for message in ordered[begin:end]],
            times[begin],
            by_log=by_log,
        )
        for begin, end in _consecutive_offset_runs(offsets, times)
    ]
    ranges = [
        {
            "first_offset": offsets[begin],
            "last_offset": offsets[end - 1],
            "delivery_count": min(counts[begin], DELIVERY_COUNT_MAX),
        }
        for begin, end in _consecutive_offset_runs(offsets, counts)
    ]
    return {"records": batches, "acquired_records": ranges}


def _consecutive_offset_runs(offsets: Sequence[int], values: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the positions at which each run of consecutive offsets with equal values begins and ends."""
    ends = [at for at in range(1, len(offsets)) if values[at] != values[at - 1] or offsets[at] != offsets[at - 1] + 1]
    return zip([0, *ends], [*ends, len(offsets)], strict=True)
