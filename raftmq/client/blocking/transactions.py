"""Provides transactions for the blocking client."""

from __future__ import annotations

import sys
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
    _earlier_error: BaseException | None = None
    """The exception that was being handled when the transaction began, and so has not interrupted it."""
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

    def close(self) -> None:
        """Commit, as leaving the ``with`` block does.

        In a ``finally`` or ``except`` clause for an exception that has interrupted the transaction, this aborts
        instead, and raises that exception.
        """
        error = sys.exception()
        if error is None or error is self._earlier_error:
            super().close()
        else:
            self.__exit__(type(error), error, error.__traceback__)
            raise error

    def __enter__(self) -> Self:
        self._inner._calling_thread = get_ident()
        self._earlier_error = sys.exception()
        return super().__enter__()

    def __exit__(self, *raised: Any) -> None:
        if raised[1] is None and self._client_thread.is_here:
            self._client_thread.run(self._inner.__aexit__(*raised))  # this raises if the client is closed
        else:
            super().__exit__(*raised)

    def _expect_open(self) -> None:
        self._client_thread.check()
        if not self._inner._is_open:
            raise RuntimeError("the transaction is not open: use it inside `with`")
