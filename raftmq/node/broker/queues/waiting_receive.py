"""A Receive that waits for messages from any partition of a topic, and asks only those that may have some.

    watched ──news──> asked ──drained──> watched
                        └──keeps its messages back, or has no leader──> long-polled

A partition keeps messages back for a rate limit, a circuit breaker or a suspect, and only its leader knows until when.
Partitions are asked one at a time, so that nothing is leased in vain. One that is slow to answer is not waited for.

Calls that find all partitions watched stand in line, and only the first waits for news. It leaves the line as soon as
it asks a partition or ends, so a message wakes one call however many wait, and no news goes unseen.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from raftmq.core.metadata.image import PartitionRecord, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.errors import RaftmqError, Unavailable
from raftmq.node.broker.dispatch.connection_table import ConnectionTable
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.routing import may_route_again
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.partition_watches import CHECK_S
from raftmq.node.broker.queues.queue_watches import QueueWatches
from raftmq.v1.queue_pb2 import ReceiveResponse

ASKS_MAX = 2
"""A partition that was asked in vain this often during one call is long-polled."""
ASK_WAIT_MS = 1
"""The wait of a call that only asks. Without any, an empty response would cost the leader a read barrier."""
YIELD_S = 0.05
"""How long a worker with a negative priority leaves new messages to the others."""

Ask = Callable[[int, int, CallContext], Awaitable[ReceiveResponse]]
"""Receives from a partition, with a wait in milliseconds. If it is cancelled, it releases what it has leased."""


class WaitingReceive:
    """The state of one call."""

    def __init__(
        self,
        view: MetadataView,
        watches: QueueWatches,
        topic: TopicRecord,
        group: QueueGroupRecord,
        ask: Ask,
        *,
        yields: bool,
    ) -> None:
        self._view = view
        self._watches = watches
        self._topic = topic
        self._group = group
        self._receive_from_partition = ask
        self._yields = yields
        self._line = watches.line((group.id, len(topic.partitions), yields))
        self._is_first_in_line = False
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time()
        self._calls: dict[int, asyncio.Task[ReceiveResponse | RaftmqError]] = {}
        self._attempts_by_partition = Counter[int]()
        self._idle_partitions: set[int] = set()
        """The partitions that were seen to be idle. After their news, only one call of this node asks."""
        self._final_results: dict[int, ReceiveResponse | RaftmqError] = {}
        """The results of the partitions that are not asked again."""

    async def run(
        self, order: Sequence[int], wait_ms: int, context: CallContext, connections: ConnectionTable
    ) -> ReceiveResponse:
        """Return the first response with messages. If all partitions fail, raise one of their errors."""
        until = self._began + wait_ms / 1000
        while not (response := self._take_results()):
            if connections.rejection:  # the watches would stay silent
                raise Unavailable(connections.rejection)
            left_s = until - self._loop.time()
            is_waiting = left_s > 0 and len(self._final_results) < len(order) and not self._has_new_partitions()
            if not is_waiting and (left_s > 0 or not self._calls):
                return self._empty_response_or_raise()
            awaited = (
                self._ask_next_partition(order, round(left_s * 1000), context)
                if is_waiting
                else [*self._calls.values()]
            )
            if self._calls or self._final_results:
                self._leave_line()
            elif not self._is_first_in_line:
                await self._wait_in_line(left_s)
                continue
            timeout_s = min(CHECK_S, left_s) if is_waiting else CHECK_S
            await asyncio.wait(awaited, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if self._yields and not self._calls:
                await asyncio.sleep(YIELD_S)
        return response

    def abandon(self) -> list[ReceiveResponse]:
        """Cancel the remaining calls, and return the responses with messages that `run` has not returned."""
        self._leave_line()
        results = [call.result() for call in self._calls.values() if not call.cancel() and not call.cancelled()]
        return [result for result in results if isinstance(result, ReceiveResponse) and result.messages]

    async def _wait_in_line(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                self._is_first_in_line = await self._line.acquire()

    def _leave_line(self) -> None:
        if self._is_first_in_line:
            self._is_first_in_line = False
            self._line.release()

    def _ask_next_partition(self, order: Sequence[int], left_ms: int, context: CallContext) -> list[asyncio.Task[Any]]:
        """Ask the next partition that may have messages, and return the tasks whose end is worth another step."""
        watches = []
        for number in order:
            if number in self._calls or number in self._final_results:
                continue
            partition = self._topic.partitions[number]
            if (watch := self._watches.find(partition.group, self._group.id)) is not None:
                self._idle_partitions.add(number)
                watches.append(watch)
                continue
            self._attempts_by_partition[number] += 1
            if self._attempts_by_partition[number] > ASKS_MAX:
                self._start_partition_call(partition, left_ms, context)
                continue
            call = self._start_partition_call(partition, ASK_WAIT_MS, replace(context, wait_for_leader=False))
            if number in self._idle_partitions:
                self._watches.claim(partition.group, self._group.id, call)
            return [*self._calls.values()]
        return [*watches, *self._calls.values()]

    def _start_partition_call(
        self, partition: PartitionRecord, wait_ms: int, context: CallContext
    ) -> asyncio.Task[Any]:
        async def receive() -> ReceiveResponse | RaftmqError:
            waited_ms = int((self._loop.time() - self._began) * 1000)
            try:
                response = await self._receive_from_partition(partition.partition, wait_ms, context)
            except RaftmqError as error:
                return error
            response.waited.FromMilliseconds(waited_ms + response.waited.ToMilliseconds())
            if not response.ready:
                self._watches.watch(self._topic, partition, self._group)
            return response

        call = self._calls[partition.partition] = asyncio.create_task(receive(), name="queue-receive")
        return call

    def _take_results(self) -> ReceiveResponse | None:
        """Note the results of the calls that have ended, up to the first with messages, and return that."""
        for number in [number for number, call in self._calls.items() if call.done()]:
            result = self._calls.pop(number).result()
            if isinstance(result, ReceiveResponse) and result.messages:
                return result
            is_final = isinstance(result, RaftmqError) and not may_route_again(result, reads=False)
            if is_final or self._attempts_by_partition[number] > ASKS_MAX:
                self._final_results[number] = result
        return None

    def _has_new_partitions(self) -> bool:
        """Return whether the topic has gained partitions, which the client's next call includes."""
        topic = self._view.topic(self._topic.name, topic_id=self._topic.topic_id)
        return len(topic.partitions) > len(self._topic.partitions)

    def _empty_response_or_raise(self) -> ReceiveResponse:
        errors = [result for result in self._final_results.values() if isinstance(result, RaftmqError)]
        if len(errors) == len(self._topic.partitions):
            raise errors[0]
        return ReceiveResponse(header=self._view.header())
