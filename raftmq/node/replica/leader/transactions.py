"""What the leader of a partition decides about transactions, for one term of leading it.

A transaction may only leave records where its coordinator knows of it: or nobody would ever end it here, and readers
would wait for ever. So before its first batch the coordinator is told, while the batch waits::

    batch ──> not known here ──begin──> Enlistment ──coordinator: enlisted──> appended
                                            └── void, if the end of the transaction comes first

The coordinator sends the end to every partition that was enlisted, also where nothing was appended. Written or known
already, an end voids the enlistments that wait, in this very term. A batch that would come behind it begins anew, and
hears from the coordinator that its transaction is over. In another term no enlistment of this one counts. So each batch
lies before the end of its transaction, or not in the log at all.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftmq.common.frozen import frozen
from raftmq.common.ids import ProducerId

if TYPE_CHECKING:
    from raftmq.core.partition.producers import ProducerState
    from raftmq.core.records.batch import CheckedBatch


@frozen
class TransactionEnd:
    """What a coordinator tells the partitions of a transaction that is decided."""

    producer_id: ProducerId
    epoch: int
    """Of the producer from there on."""
    commit: bool
    coordinator: int
    """The coordinator's term. Only Kafka's tools ask for it."""
    is_new_epoch: bool = False
    """The transaction was of an earlier epoch: one that is open in this one has begun since, and is not meant. An end
    that comes again, late, could otherwise not be told from that of the next transaction."""
    number: int = 0
    """Tells them apart where the epoch stays: see ``transactions.transaction.End``."""


class NotEnlisted(Exception):
    """Nothing was appended: the coordinator has to know of the partition before the first batch of a transaction."""


@dataclass(slots=True, eq=False)
class Enlistment:
    """The first batch of a producer's transaction is about to come."""

    producer_id: ProducerId
    is_void: bool = False
    """The transaction has ended meanwhile, or this term of leading the partition has."""


class Enlistments:
    """Those that wait for their batch."""

    def __init__(self) -> None:
        self._waiting: dict[ProducerId, list[Enlistment]] = {}

    def begin(self, producer_id: ProducerId) -> Enlistment:
        """To be called before the coordinator is asked; ``end`` has to follow."""
        enlistment = Enlistment(producer_id)
        self._waiting.setdefault(producer_id, []).append(enlistment)
        return enlistment

    def end(self, enlistment: Enlistment) -> None:
        """Its batch was appended, or will not be; who still holds the enlistment can do nothing more with it."""
        enlistment.is_void = True
        waiting = self._waiting.get(enlistment.producer_id, [])
        if enlistment in waiting:
            waiting.remove(enlistment)
        if not waiting:
            self._waiting.pop(enlistment.producer_id, None)

    def void(self, producer_id: ProducerId) -> None:
        """The producer's transaction has ended here."""
        for enlistment in self._waiting.pop(producer_id, []):
            enlistment.is_void = True

    def void_all(self) -> None:
        """This term of leading the partition is over."""
        for producer_id in list(self._waiting):
            self.void(producer_id)

    def expect(self, batch: CheckedBatch, state: ProducerState | None, enlistment: Enlistment | None) -> None:
        """Raises NotEnlisted where `batch` is the first one of its transaction, and the coordinator may not know."""
        if batch.transaction and not self.is_known(state, batch.producer_epoch, enlistment):
            raise NotEnlisted

    @staticmethod
    def is_known(state: ProducerState | None, epoch: int, enlistment: Enlistment | None) -> bool:
        """Whether the coordinator surely knows that the transaction has a part here: it is open, or `enlistment` says
        so."""
        if state is not None and state.epoch == epoch and state.transaction is not None:
            return True
        return enlistment is not None and not enlistment.is_void
