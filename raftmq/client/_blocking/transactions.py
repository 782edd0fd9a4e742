"""Transactions of the blocking client. Records are passed on to the client's thread in the background: a program that
waited for each of them would do little else."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from raftmq.client._blocking.parts import BlockingMessage, Facade, waited
from raftmq.client._net.event_loop import LoopThread, Waited
from raftmq.client._produce.transaction_user import TransactionProducer
from raftmq.client.queue_message import QueueMessage
from raftmq.client.transactions import Transaction
from raftmq.client.types import Headers
from raftmq.errors import InvalidArgument, Outcome, RaftmqError, Unavailable

POSTED_MAX = 10_000
"""So many records may wait to be passed on; then `send` waits, too."""


class _Posted(NamedTuple):
    producer: TransactionProducer
    context: object
    record: tuple[Any, ...]
    schedule: dict[str, int]


class BlockingTransaction(Facade[Transaction]):
    """See `Transaction`. `send` returns nothing, and mostly at once; several threads may call it."""

    _what = "transaction"
    commit_offsets = waited(Transaction.commit_offsets)

    def __init__(self, thread: LoopThread, inner: Transaction, reading: Sequence[Waited[Any]]) -> None:
        """`reading`: the iterations over its consumer."""
        super().__init__(thread, inner)
        self._reading = reading
        self._posts: deque[_Posted] = deque()
        self._pump: asyncio.Task[None] | None = None

    @property
    def id(self) -> str:
        return self._inner.id

    def send(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: int | None = None,
        *,
        deliver_at_ms: int = 0,
        deliver_after_ms: int = 0,
        expires_at_ms: int = 0,
        priority: int = 0,
    ) -> None:
        """Append a record to `topic`; see `Transaction.send`. What is known to be wrong with it is raised at once, the
        rest by the end of the block."""
        self._expect_open()
        producer = self._inner.producers.get(topic) or self._thread.run(self._inner._producer(topic))
        producer._check(value, key, partition, headers, timestamp_ms)
        schedule = {}
        if deliver_at_ms or deliver_after_ms or expires_at_ms or priority:
            schedule = {
                "deliver_at_ms": deliver_at_ms, "deliver_after_ms": deliver_after_ms, "expires_at_ms": expires_at_ms,
                "priority": priority,
            }  # fmt: skip
        record = (value, key, partition, headers, timestamp_ms)
        self._posts.append(_Posted(producer, producer._present_context(), record, schedule))
        if len(self._posts) == 1:  # of two threads that wake it at once, or not at all, `_handed_in` makes good
            self._thread.soon(self._start_pump)
        elif len(self._posts) > POSTED_MAX:
            self._thread.run(self._handed_in())

    def ack(self, message: BlockingMessage | QueueMessage) -> None:
        """See `Transaction.ack`."""
        self._expect_open()
        self._inner._take(message.inner if isinstance(message, BlockingMessage) else message)

    def _expect_open(self) -> None:
        if not self._open:
            raise RuntimeError("the transaction is not open: use it inside `with`")

    def __exit__(self, *raised: Any) -> None:
        self._open = False
        if self._client_thread.is_here:
            self._client_thread.run(self._leave(*raised))

    # -- on the client's thread

    def _start_pump(self) -> None:
        if self._pump is None or self._pump.done():
            self._pump = asyncio.create_task(self._hand_in(), name="raftmq-transaction")

    async def _hand_in(self) -> None:
        """Pass the records to their producers, in order; waits for room in the buffers."""
        while self._posts:
            posted = self._posts[0]
            try:
                await posted.producer._enqueue_in(posted.context, *posted.record, **posted.schedule)
            except RaftmqError as error:
                self._inner._fail(error)
            except Exception as error:  # noqa: BLE001  such as a priority that is no number
                self._inner._fail(InvalidArgument(f"{error!r}", field="value"))
            self._posts.popleft()

    async def _handed_in(self) -> None:
        while self._posts:
            self._start_pump()
            assert self._pump is not None
            await asyncio.wait({self._pump})

    async def _leave(self, *raised: Any) -> None:
        error = raised[1]
        try:
            if error is None:
                if any(reading.has_unseen for reading in self._reading):
                    text = "the program was interrupted when it got a record, and has not seen it: nothing counts"
                    raise Unavailable(text, outcome=Outcome.NOT_APPLIED)
                await self._handed_in()
        except BaseException as failure:
            await self._abort(failure)
            raise
        if error is None:
            await self._inner.__aexit__(None, None, None)
        else:
            await self._abort(error)

    async def _abort(self, error: BaseException) -> None:
        if self._pump is not None:
            self._pump.cancel()
        self._posts.clear()
        for reading in self._reading:
            reading.forget_unseen()  # it comes again
        await self._inner.__aexit__(type(error), error, error.__traceback__)
