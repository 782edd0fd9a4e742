"""Merges small batches that arrive together on one connection into one request to the partition leader.

A client without linger sends one request per record, many at a time, and each would cost as much as a large batch.
Order is preserved: a batch for a partition waits behind any small batch that is waiting here, and all of them start in
order in the same event loop iteration.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from raftmq.common import rpc_methods
from raftmq.core.records.batch import HEADER_BYTES
from raftmq.errors import InvalidArgument, NotReady, RaftmqError, UnknownTopic
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.protocols.kafka.append_order import Turn
from raftmq.protocols.kafka.session import Session
from raftmq.v1 import broker_pb2

Key = tuple[int, str, int]
"""The id of a session, a topic and a partition."""


class Appended(NamedTuple):
    """The result of an append. `base_offset` is None for a duplicate whose offset is no longer known."""

    base_offset: int | None
    time_ms: int


@dataclass(slots=True)
class _Append:
    request: broker_pb2.ProduceRequest
    within_ms: int
    response: asyncio.Future[Appended]


class Appends:
    """Appends the batches of Produce requests, and merges the small ones."""

    def __init__(self, view: MetadataView) -> None:
        self._view = view
        self._waiting: dict[Key, list[_Append]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def append(self, request: broker_pb2.ProduceRequest, session: Session, within_ms: int) -> Appended:
        """Append a Produce request's batch, possibly merged with other small batches for the same partition. This can
        raise RaftmqError.
        """
        key = id(session), request.topic, request.partition
        waiting = self._waiting.get(key)
        if waiting is None:
            if not request.records:
                async with session.append_order.turn(request.topic, request.partition) as turn:
                    return await _produce(request, session, within_ms, turn)
            waiting = self._waiting[key] = []
            asyncio.get_running_loop().call_soon(self._begin, key, session)
        append = _Append(request, within_ms, asyncio.get_running_loop().create_future())
        waiting.append(append)
        return await append.response

    def _begin(self, key: Key, session: Session) -> None:
        """Start the appends that are buffered for one partition, merging batches where possible.

        Tasks start in creation order, and ask for the partition's turn before they first wait. Appends that arrive
        before that go into the next round.
        """
        waiting, self._waiting[key] = self._waiting[key], []
        if not waiting:
            del self._waiting[key]
            return
        for appends in _joined(waiting, self._max_bytes(key[1])):
            task = asyncio.create_task(_send(appends, session), name="kafka-append")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        asyncio.get_running_loop().call_soon(self._begin, key, session)

    def _max_bytes(self, name: str) -> int:
        """Return the maximum bytes of Produce requests to merge for a topic, or 0 (no merging) if a backlog limit of
        the topic or of one of its work queues could reject a batch.
        """
        try:
            topic = self._view.topic(name)
            limits = self._view.append_limits(topic)
        except RaftmqError:
            return 0
        return 0 if limits.depth or limits.queue_groups else limits.max_batch_bytes - HEADER_BYTES


def _joined(appends: Sequence[_Append], max_bytes: int) -> Iterator[list[_Append]]:
    """Yield `appends` in order, grouped into runs that can form one request."""
    together: list[_Append] = []
    left = max_bytes
    for append in appends:
        size = append.request.ByteSize()
        last = together[-1] if together else append
        is_alike = last.request.acks == append.request.acks and last.within_ms == append.within_ms
        if together and not (is_alike and size <= left and last.request.records and append.request.records):
            yield together
            together, left = [], max_bytes
        together.append(append)
        left -= size
    yield together


async def _send(appends: Sequence[_Append], session: Session) -> None:
    request = appends[0].request
    try:
        async with session.append_order.turn(request.topic, request.partition) as turn:
            await _send_merged(appends, session, turn)
    except RaftmqError as error:  # from the batch whose turn it was
        _fail(appends, error)


async def _send_merged(appends: Sequence[_Append], session: Session, turn: Turn | None) -> None:
    first = appends[0]
    counts = [len(append.request.records) for append in appends]
    for append in appends[1:]:
        first.request.records.extend(append.request.records)
    try:
        offset, time_ms = await _produce(first.request, session, first.within_ms, turn)
    except InvalidArgument as error:
        if len(appends) == 1:
            _fail(appends, error)
            return
        del first.request.records[counts[0] :]  # retry separately to find the invalid one
        for append in appends:
            await _send_merged([append], session, None)  # keep the turn, or later batches would come in between
        return
    except Exception as error:  # noqa: BLE001  the waiting caller reports the bug
        _fail(appends, error)
        return
    for append, count in zip(appends, counts, strict=True):
        if not append.response.done():
            append.response.set_result(Appended(offset, time_ms))
        offset = None if offset is None else offset + count


def _fail(appends: Sequence[_Append], error: Exception) -> None:
    for append in appends:
        if not append.response.done():
            append.response.set_exception(error.copy() if isinstance(error, RaftmqError) else error)


async def _produce(request: broker_pb2.ProduceRequest, session: Session, within_ms: int, turn: Turn | None) -> Appended:
    """Append a batch, and end `turn` as soon as no later batch can overtake it."""
    try:
        response = await session.call(rpc_methods.PRODUCE, request, within_ms, on_routed=turn.end if turn else None)
    except (UnknownTopic, NotReady) as error:
        if turn is not None:
            turn.end(error)  # otherwise the batches behind it would wait for the metadata one after another
        raise
    receipt = response.receipt
    return Appended(receipt.base_offset if receipt.HasField("base_offset") else None, receipt.append_time_ms)
