"""The producer that sends the records of transactions to one topic."""

from __future__ import annotations

from typing import Protocol

from raftmq.client.net.router import Router
from raftmq.client.producing.accumulator import ProducerBatch, ProducerSettings
from raftmq.client.producing.producer import Producer
from raftmq.client.producing.sender import ProducerIdSource
from raftmq.client.producing.traced import TracedProducer
from raftmq.errors import RaftmqError

BUFFER_BYTES = 64 * 1024 * 1024
"""How many bytes of records for a topic may wait for their acknowledgement."""


class TransactionOwner(ProducerIdSource, Protocol):
    """The operations that a `TransactionProducer` needs from the owner of its transactional id."""

    def fail(self, error: RaftmqError) -> None: ...
    def raise_failure(self) -> None: ...


class TransactionProducer(Producer):
    """Sends the records of successive transactions to one topic."""

    def __init__(self, topic: str, router: Router, settings: ProducerSettings, user: TransactionOwner) -> None:
        super().__init__(topic, router, settings, buffer_bytes=BUFFER_BYTES, identities=user)
        self._transaction_owner = user

    def seal(self) -> None:
        """Send all batches immediately, and reject further records, such as those from a task that is still running."""
        self._open = False
        self._buffer_budget.close()
        for _, sender in sorted(self._senders.items()):
            sender.seal()

    def start_over(self) -> None:
        """Start accepting records again, for the next transaction."""
        for sender in self._senders.values():
            sender.start_over()
        self._open = True

    def fail(self, error: RaftmqError) -> None:
        """Fail all records with `error`, and stop sending permanently. The caller must still await `stop_senders`."""
        self._open = False
        self._buffer_budget.close()
        for _, sender in sorted(self._senders.items()):
            sender.fail(error)

    async def stop_senders(self) -> None:
        for _, sender in sorted(self._senders.items()):
            await sender.stop()

    def _on_batch_finished(self, batch: ProducerBatch) -> None:
        super()._on_batch_finished(batch)
        if batch.error is not None:
            batch.mark_errors_retrieved()
            self._transaction_owner.fail(batch.error)

    def _check_open(self) -> None:
        if not self._open:
            self._transaction_owner.raise_failure()
            raise RuntimeError("the transaction has ended, and accepts no more records")
        super()._check_open()


class TracedTransactionProducer(TracedProducer, TransactionProducer):
    """A transaction producer that adds the context of the sending span to each record."""
