"""Tracks the registration of a partition with transaction coordinators during one leader term.

A transaction may write only to partitions that are registered (*enlisted*) with its coordinator. Otherwise the
partition would never get a commit or abort marker, and readers would wait forever. So the first batch waits while the
coordinator is notified::

    batch ──> not known here ──begin──> Enlistment ──coordinator: enlisted──> appended
                                            └── void, if the end of the transaction comes first

The coordinator sends its commit or abort decision to every enlisted partition, even if nothing was appended there. That
decision, whether newly written or already known, invalidates the pending enlistments of this term. A later batch must
enlist again, and then learns from the coordinator that its transaction is over. Enlistments do not carry over to
another term. So each batch either precedes its transaction's marker or is not in the log at all.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import ProducerId
from raftmq.core.partition.producer_state import ProducerState
from raftmq.core.records.batch import CheckedBatch


@frozen
class TransactionEnd:
    """The outcome of a decided transaction, which the coordinator sends to its partitions."""

    producer_id: ProducerId
    epoch: int
    """The producer's epoch after the transaction."""
    commit: bool
    coordinator: int
    """The coordinator's term. Only Kafka's tools use it."""
    is_new_epoch: bool = False
    """Whether the transaction belonged to an earlier epoch. If so, a transaction that is open in `epoch` began later
    and is not affected. Without this flag, a late repeat of the end would look like the end of the next transaction."""
    number: int = 0
    """Distinguishes transactions within one epoch. See ``transactions.transaction.End``."""


class NotEnlisted(Exception):
    """The batch was not appended, because the partition must be registered with the transaction coordinator before a
    transaction's first batch."""


@dataclass(slots=True, eq=False)
class Enlistment:
    """A partition's registration with the transaction coordinator, held until the transaction's first batch is
    appended."""

    producer_id: ProducerId
    is_void: bool = False
    """Whether the transaction or this leader's term has ended since."""


class Enlistments:
    """Tracks the transactions that are being registered with their coordinator and have not appended their first batch
    yet."""

    def __init__(self) -> None:
        self._pending_by_producer: dict[ProducerId, list[Enlistment]] = {}

    def begin(self, producer_id: ProducerId) -> Enlistment:
        """Start registering the partition in a transaction. Call this before the request to the coordinator, and always
        call ``end`` afterwards."""
        enlistment = Enlistment(producer_id)
        self._pending_by_producer.setdefault(producer_id, []).append(enlistment)
        return enlistment

    def end(self, enlistment: Enlistment) -> None:
        """Invalidate a transaction registration whose first batch was appended or abandoned."""
        enlistment.is_void = True
        waiting = self._pending_by_producer.get(enlistment.producer_id, [])
        if enlistment in waiting:
            waiting.remove(enlistment)
        if not waiting:
            self._pending_by_producer.pop(enlistment.producer_id, None)

    def invalidate(self, producer_id: ProducerId) -> None:
        """Invalidate the producer's pending registrations, because its transaction has ended in this partition."""
        for enlistment in self._pending_by_producer.pop(producer_id, []):
            enlistment.is_void = True

    def invalidate_all(self) -> None:
        """Invalidate all pending transaction registrations, because this leader's term has ended."""
        for producer_id in list(self._pending_by_producer):
            self.invalidate(producer_id)

    def expect(self, batch: CheckedBatch, state: ProducerState | None, enlistment: Enlistment | None) -> None:
        """Raise NotEnlisted if `batch` is the first of its transaction and the partition may not be registered with the
        coordinator."""
        if batch.transaction and not self.is_enlisted(state, batch.producer_epoch, enlistment):
            raise NotEnlisted

    @staticmethod
    def is_enlisted(state: ProducerState | None, epoch: int, enlistment: Enlistment | None) -> bool:
        """Return whether the partition is certainly registered with the transaction's coordinator: the transaction is
        already open in it, or `enlistment` is valid."""
        if state is not None and state.epoch == epoch and state.transaction is not None:
            return True
        return enlistment is not None and not enlistment.is_void
