"""Small batches that arrive together on one connection: one request to the partition's leader for all of them.

A client that does not linger sends a request for each record, and many at once. By itself each would take as long as a
large batch. Their order stays: what follows a small batch that waits here, to the same partition, waits behind it, and
all of them begin one after the other, in the same turn of the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from raftmq.core.records.batch import HEADER_BYTES
from raftmq.errors import InvalidArgument, RaftmqError
from raftmq.node.broker.view import MetadataView
from raftmq.protocols.kafka.session import Session
from raftmq.v1 import broker_pb2

Key = tuple[int, str, int]
"""A session, a topic and a partition."""


@dataclass(slots=True)
class _Append:
    request: broker_pb2.ProduceRequest
    within_ms: int
    answer: asyncio.Future[int | None]


class Appends:
    """`view`: what this node knows of topics."""

    def __init__(self, view: MetadataView) -> None:
        self._view = view
        self._waiting: dict[Key, list[_Append]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def append(self, request: broker_pb2.ProduceRequest, session: Session, within_ms: int) -> int | None:
        """The offset of the first record; None: it is not known (any more). Raises RaftmqError."""
        key = id(session), request.topic, request.partition
        waiting = self._waiting.get(key)
        if waiting is None:
            if not request.records:
                return _offset(await session.call("Broker.Produce", request, within_ms))
            waiting = self._waiting[key] = []
            asyncio.get_running_loop().call_soon(self._begin, key, session)
        append = _Append(request, within_ms, asyncio.get_running_loop().create_future())
        waiting.append(append)
        return await append.answer

    def _begin(self, key: Key, session: Session) -> None:
        """Tasks start in the order in which they are made, and reach the partition before they wait for anything. What
        comes before they have is for the next time."""
        waiting, self._waiting[key] = self._waiting[key], []
        if not waiting:
            del self._waiting[key]
            return
        for appends in _joined(waiting, self._room(key[1])):
            task = asyncio.create_task(_send(appends, session), name="kafka-append")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        asyncio.get_running_loop().call_soon(self._begin, key, session)

    def _room(self, name: str) -> int:
        """How many bytes of requests may be joined. Where a partition or a queue group may be too deep for a batch,
        each is judged by itself."""
        try:
            topic = self._view.topic(name)
            limits = self._view.append_limits(topic)
        except RaftmqError:
            return 0
        return 0 if limits.depth or limits.queue_groups else limits.max_batch_bytes - HEADER_BYTES


def _joined(appends: Sequence[_Append], room: int) -> Iterator[list[_Append]]:
    """`appends` in order, those together that can be one request."""
    together: list[_Append] = []
    left = room
    for append in appends:
        size = append.request.ByteSize()
        last = together[-1] if together else append
        is_alike = last.request.acks == append.request.acks and last.within_ms == append.within_ms
        if together and not (is_alike and size <= left and last.request.records and append.request.records):
            yield together
            together, left = [], room
        together.append(append)
        left -= size
    yield together


async def _send(appends: Sequence[_Append], session: Session) -> None:
    first = appends[0]
    counts = [len(append.request.records) for append in appends]
    for append in appends[1:]:
        first.request.records.extend(append.request.records)
    try:
        offset = _offset(await session.call("Broker.Produce", first.request, first.within_ms))
    except InvalidArgument as error:
        if len(appends) == 1:
            _fail(appends, error)
            return
        del first.request.records[counts[0] :]  # one of them is at fault: each hears of its own
        for append in appends:
            await _send([append], session)
        return
    except Exception as error:  # noqa: BLE001  a bug is reported where the answer is waited for
        _fail(appends, error)
        return
    for append, count in zip(appends, counts, strict=True):
        if not append.answer.done():
            append.answer.set_result(offset)
        offset = None if offset is None else offset + count


def _fail(appends: Sequence[_Append], error: Exception) -> None:
    for append in appends:
        if not append.answer.done():
            append.answer.set_exception(error.copy() if isinstance(error, RaftmqError) else error)


def _offset(answer: broker_pb2.ProduceResponse) -> int | None:
    receipt = answer.receipt
    return receipt.base_offset if receipt.HasField("base_offset") else None
