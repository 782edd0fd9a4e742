"""The producer that sends the records of transactions to one topic."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from raftmq.client.completion.failures import Failure
from raftmq.client.completion.handler_records import HandlerRecords
from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.net.router import Router
from raftmq.client.producing.accumulator import ProducerSettings
from raftmq.client.producing.producer import Producer
from raftmq.client.producing.receipts import Receiver
from raftmq.client.producing.sender import ProducerIdSource
from raftmq.client.producing.traced import TracedProducer
from raftmq.errors import Outcome, RaftmqError, with_outcome

BUFFER_BYTES = 64 * 1024 * 1024
"""How many bytes of records for a topic may wait for their acknowledgement."""


class TransactionOwner(ProducerIdSource, Protocol):
    """The operations that a `TransactionProducer` needs from the owner of its transactional id."""

    failure: RaftmqError | None

    def fail(self, error: RaftmqError) -> None: ...


class TransactionProducer(Producer):
    """Sends the records of successive transactions to one topic. Their failures abort the transaction, and so do
    not stand.
    """

    def __init__(self, topic: str, router: Router, settings: ProducerSettings, user: TransactionOwner) -> None:
        super().__init__(
            topic, router, settings, buffer_bytes=BUFFER_BYTES, open_objects=OpenObjects(), identities=user
        )
        self._transaction_owner = user

    async def seal(self) -> None:
        """Send all batches immediately, and reject further records, such as those from a task that is still running."""
        self._takes_handovers = False
        await self._take_waiting_records()
        self._open = False
        self._buffer_budget.close()
        for _, sender in sorted(self._senders.items()):
            sender.seal()

    def start_over(self) -> None:
        """Start accepting records again, for the next transaction."""
        for sender in self._senders.values():
            sender.start_over()
        self._open = self._takes_handovers = True

    def fail(self, error: RaftmqError) -> None:
        """Fail all records with `error`, and stop sending permanently. The caller must still await `stop_senders`."""
        self._open = self._takes_handovers = False
        self._buffer_budget.close()
        for _, sender in sorted(self._senders.items()):
            sender.fail(error)

    async def stop_senders(self) -> None:
        self._mailbox.drain()
        await self._take_waiting_records()  # they must not fail the next transaction
        for _, sender in sorted(self._senders.items()):
            await sender.stop()

    def _fail(
        self,
        error: RaftmqError,
        receivers: Sequence[Receiver[Any]],
        owners: Sequence[HandlerRecords | None],
        records_each: int = 1,
    ) -> None:
        unreported = Failure(self.topic, error)
        for receiver in receivers:
            receiver.fail(error, unreported, records_each)
        self._transaction_owner.fail(error)

    def _not_open_error(self, block: str) -> Exception:
        if (failure := self._transaction_owner.failure) is not None:
            return with_outcome(failure, Outcome.NOT_APPLIED)
        return RuntimeError("the transaction has ended, and accepts no more records")


class TracedTransactionProducer(TracedProducer, TransactionProducer):
    """A transaction producer that adds the context of the sending span to each record."""
