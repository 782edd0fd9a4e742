"""Provides transactions for the blocking client."""

from __future__ import annotations

from functools import partial
from threading import get_ident
from typing import Any, Self

from raftmq.client.blocking.facade import Facade, waited
from raftmq.client.blocking.producer import wait_for_buffer_space
from raftmq.client.blocking.worker import BlockingMessage
from raftmq.client.producing.receipts import Unwatched
from raftmq.client.queues.message import QueueMessage
from raftmq.client.times import Duration, Time
from raftmq.client.transactions.transaction import Transaction
from raftmq.client.types import Headers, Key, Value

_UNWATCHED = Unwatched()


class BlockingTransaction(Facade[Transaction]):
    """The blocking version of `Transaction`. `send` usually returns immediately, and is safe to call from any
    thread."""

    _what = "transaction"
    commit_offsets = waited(Transaction.commit_offsets)

    @property
    def id(self) -> str:
        return self._inner.id

    def send(
        self,
        topic: str,
        value: Value,
        key: Key = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: Time | None = None,
        *,
        deliver_at_ms: Time = 0,
        deliver_after_ms: Duration = 0,
        expires_at_ms: Time = 0,
        priority: int = 0,
    ) -> None:
        """Append a record to `topic`. See `Transaction.send`.

        Errors that can be detected locally are raised immediately. All others are raised when the block ends.
        """
        self._expect_open()
        producer = self._inner.producers.get(topic) or self._thread.run(self._inner._producer(topic))
        wait_for_space = partial(wait_for_buffer_space, self._client_thread, producer)
        schedule = (deliver_at_ms, expires_at_ms, priority, deliver_after_ms)
        producer._hand_over(_UNWATCHED, wait_for_space, value, key, partition, headers, timestamp_ms, schedule)

    def ack(self, message: BlockingMessage[Any] | QueueMessage[Any]) -> None:
        """Acknowledge a queue message as part of this transaction. See `Transaction.ack`."""
        self._expect_open()
        self._inner._add_message(message.inner if isinstance(message, BlockingMessage) else message)

    def __enter__(self) -> Self:
        self._inner._calling_thread = get_ident()
        return super().__enter__()

    def _expect_open(self) -> None:
        self._client_thread.check()
        if not self._inner._is_open:
            raise RuntimeError("the transaction is not open: use it inside `with`")
