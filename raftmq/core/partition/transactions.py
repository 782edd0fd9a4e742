"""Transactions within one partition: the last stable offset, and the aborted records that consumers skip.

A transaction is *open* in a partition from its first batch on. It ends with a control record, the *marker*, which the
leader appends at the coordinator's request once the outcome is decided::

    offsets   | plain | T1 | plain | T2 | T1: committed | plain | T2: aborted | plain |
    readers   `- read -' ^ while T1 is open, they end here        `- T2 is left out

Readers stop at the *last stable offset*, where the first open transaction begins. Below it every batch is decided, so
nothing that was read is ever retracted. It never falls, because a transaction begins at the end of the log and a marker
can only advance it. The markers determine which batches were aborted, so all replicas skip the same ones.

The state of each producer (``producer_state.ProducerState``) records whether it has an open transaction.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Protocol

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Offset, ProducerId
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.partition.producer_state import ProducerState
from raftmq.core.records.batch import FLAG_CONTROL, FLAG_TRANSACTIONAL
from raftmq.internal.v1 import storage_pb2
from raftmq.v1 import types_pb2

_END = attrgetter("marker")


class StoredHeader(Protocol):
    """A batch as it is read from the log."""

    @property
    def base_offset(self) -> Offset: ...
    @property
    def header(self) -> bytes:
        """A serialised ``BatchHeader``."""


@frozen
class Aborted:
    """An aborted transaction. It consists of the producer's transactional batches from `first_offset` to the offset of
    its abort marker, `marker`.
    """

    producer_id: ProducerId
    first_offset: Offset
    marker: Offset
    """The offset of its abort marker."""

    def encode(self) -> bytes:
        """Serialise the transaction for storage as the protobuf message ``AbortedTransactionRow``. Its storage key is
        `marker`.
        """
        fields = to_fields(self)
        del fields["marker"]
        return storage_pb2.AbortedTransactionRow(**fields).SerializeToString()

    @classmethod
    def decode(cls, marker: int, row: bytes) -> Aborted:
        return from_message(cls, storage_pb2.AbortedTransactionRow.FromString(row), marker=Offset(marker))


def is_seen(batch: StoredHeader, aborted: Sequence[Aborted]) -> bool:
    """Return whether consumers may see a batch below the last stable offset.

    `aborted` must include every aborted transaction that may contain the batch.
    """
    header = types_pb2.BatchHeader.FromString(batch.header)
    if not header.flags & (FLAG_TRANSACTIONAL | FLAG_CONTROL):
        return True
    return not header.flags & FLAG_CONTROL and not any(
        one.producer_id == header.producer_id and one.first_offset <= batch.base_offset < one.marker for one in aborted
    )


def is_marker(batch: StoredHeader) -> bool:
    """Return whether the batch is a transaction marker."""
    return bool(types_pb2.BatchHeader.FromString(batch.header).flags & FLAG_CONTROL)


class Transactions:
    """The open and aborted transactions of a partition, as of the last applied entry."""

    def __init__(self) -> None:
        self.began: Offset | None = None
        """The first offset that ever belonged to a transaction or to a mirrored gap. If it is None, readers have
        nothing to skip."""
        self._open: dict[ProducerId, Offset] = {}
        """The first offset of each open transaction that has records. The order is ascending, because a transaction
        begins at the end of the log.
        """
        self._aborted: list[Aborted] = []
        """The aborted transactions, in order of marker offset."""

    def load_producer(self, producer_id: ProducerId, state: ProducerState) -> None:
        """Restore a producer's open transaction, if it has one with records. Call `finish_loading` after the last."""
        if state.transaction is not None and state.transaction.first_offset is not None:
            self._open[producer_id] = state.transaction.first_offset

    def load_aborted(self, aborted: Aborted) -> None:
        """Restore the next aborted transaction, in order of marker offset."""
        self._aborted.append(aborted)

    def finish_loading(self) -> None:
        self._open = dict(sorted(self._open.items(), key=lambda item: item[1]))

    def __len__(self) -> int:
        """Return the number of open transactions that have records."""
        return len(self._open)

    def __iter__(self) -> Iterator[Aborted]:
        """Iterate over the aborted transactions in order of marker offset."""
        return iter(self._aborted)

    def last_stable(self, next_offset: Offset) -> Offset:
        """Return the last stable offset of a log that ends at `next_offset`."""
        return next(iter(self._open.values()), next_offset)

    @property
    def oldest(self) -> tuple[ProducerId, Offset] | None:
        """The producer id and first offset of the oldest open transaction, which sets the last stable offset,
        or None.
        """
        return next(iter(self._open.items()), None)

    def wrote(self, producer_id: ProducerId, base_offset: Offset) -> None:
        """Record that a batch of an open transaction was applied."""
        self._open.setdefault(producer_id, base_offset)
        if self.began is None:
            self.began = base_offset

    def skip_from(self, offset: Offset) -> None:
        """Record that the log has a control batch at `offset` that is not a transaction marker, such as a mirror's
        offset gap. Reads from there on must filter out control batches, even if the partition has never had a
        transaction.
        """
        if self.began is None:
            self.began = offset

    def end(self, producer_id: ProducerId, marker: Offset, *, commit: bool) -> Aborted | None:
        """Apply a transaction marker, and return the aborted transaction that readers must now skip, if any."""
        if self.began is None:
            self.began = marker
        first = self._open.pop(producer_id, None)
        if first is None or commit:
            return None
        aborted = Aborted(producer_id, first, marker)
        self._aborted.append(aborted)
        return aborted

    def forget(self, below: Offset) -> list[Aborted]:
        """Remove and return the aborted transactions that ended before the new log start, `below`."""
        gone = bisect_left(self._aborted, below, key=_END)
        forgotten, self._aborted = self._aborted[:gone], self._aborted[gone:]
        return forgotten

    @property
    def aborted(self) -> Sequence[Aborted]:
        """The aborted transactions, in order of their abort markers. The list may grow later, but a caller can keep
        using it, because `forget` does not remove items from it.
        """
        return self._aborted

    def aborted_in(self, first: Offset, end: Offset) -> list[Aborted]:
        """Return the aborted transactions that may have records in [first, end), sorted by first offset."""
        return aborted_in(self._aborted, first, end)


def aborted_in(aborted: Sequence[Aborted], first: Offset, end: Offset) -> list[Aborted]:
    """Return the transactions in `aborted` that may have records in [first, end), sorted by first offset."""
    found = aborted[bisect_left(aborted, first, key=_END) :]
    return sorted((one for one in found if one.first_offset < end), key=attrgetter("first_offset"))
