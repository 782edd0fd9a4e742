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

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import islice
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
_ABORTED_BYTES = 170


class StoredHeader(Protocol):
    """A batch as it is read from the log."""

    @property
    def base_offset(self) -> Offset: ...
    @property
    def header(self) -> bytes:
        """A serialised ``BatchHeader``."""


@frozen
class AbortedTransaction:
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
    def decode(cls, marker: int, row: bytes) -> AbortedTransaction:
        return from_message(cls, storage_pb2.AbortedTransactionRow.FromString(row), marker=Offset(marker))


class AbortedHistory:
    """The aborted transactions of a partition, in order of their markers.

    Finding those of a read takes time for the transactions that ended while one of the read's was open, and none for
    the rest of the history.
    """

    def __init__(self) -> None:
        self._aborted: list[AbortedTransaction] = []
        self._suffix_min_first_offsets: list[Offset] = []
        """For each transaction, the lowest first offset of it and all later ones. So this list is ascending."""
        self._start_index = 0
        """Where this history begins in both lists, which it shares with the one that it was split from."""

    def __iter__(self) -> Iterator[AbortedTransaction]:
        return islice(self._aborted, self._start_index, None)

    @property
    def memory_bytes(self) -> int:
        return (len(self._aborted) - self._start_index) * _ABORTED_BYTES

    def append(self, aborted: AbortedTransaction) -> None:
        overlapped = bisect_right(self._suffix_min_first_offsets, aborted.first_offset)
        self._aborted.append(aborted)
        self._suffix_min_first_offsets[overlapped:] = [aborted.first_offset] * (len(self._aborted) - overlapped)

    def split(self, offset: Offset) -> tuple[list[AbortedTransaction], AbortedHistory]:
        """Return the transactions that ended before `offset`, and a history of the others. This one loses nothing.

        The lists are copied only once half of them is gone, so a trim does not take time for what it leaves.
        """
        first = self._first_index_ending_from(offset)
        if first == self._start_index:
            return [], self
        rest = AbortedHistory()
        if 2 * first < len(self._aborted):
            rest._aborted = self._aborted
            rest._suffix_min_first_offsets = self._suffix_min_first_offsets
            rest._start_index = first
        else:
            rest._aborted, rest._suffix_min_first_offsets = (
                self._aborted[first:],
                self._suffix_min_first_offsets[first:],
            )
        return self._aborted[self._start_index : first], rest

    def next_trim_offset(self, wanted: Offset, most: int) -> Offset:
        """Return the highest offset up to `wanted` before which at most `most` transactions ended."""
        following = self._start_index + most
        return min(wanted, self._aborted[following].marker) if following < len(self._aborted) else wanted

    def trim_step_offsets(self, first: Offset, wanted: Offset, most: int) -> list[Offset]:
        """Return offsets that cut the range from `first` to `wanted` into parts in which `most` transactions ended."""
        return [
            transaction.marker
            for transaction in self._aborted[
                self._first_index_ending_from(first) + most : self._first_index_ending_from(wanted) : most
            ]
        ]

    def between(self, first: Offset, end: Offset) -> list[AbortedTransaction]:
        """Return the transactions that may have records in [first, end), sorted by first offset."""
        candidates = self._aborted[
            self._first_index_ending_from(first) : bisect_left(self._suffix_min_first_offsets, end)
        ]
        return sorted(
            (transaction for transaction in candidates if transaction.first_offset < end),
            key=attrgetter("first_offset"),
        )

    def _first_index_ending_from(self, offset: Offset) -> int:
        """Return the position of the first transaction that did not end before `offset`."""
        return bisect_left(self._aborted, offset, self._start_index, key=_END)


class BatchFilter:
    """Decides which batches below the last stable offset consumers may see.

    `aborted` must include every aborted transaction that may contain one of the batches, and have those of each
    producer in log order.
    """

    def __init__(self, aborted: Iterable[AbortedTransaction]) -> None:
        self._aborted_by_producer: dict[int, list[AbortedTransaction]] = {}
        for transaction in aborted:
            self._aborted_by_producer.setdefault(transaction.producer_id, []).append(transaction)

    def is_stored_batch_visible(self, batch: StoredHeader) -> bool:
        return self.is_visible(types_pb2.BatchHeader.FromString(batch.header), batch.base_offset)

    def is_visible(self, header: types_pb2.BatchHeader, offset: Offset) -> bool:
        """Return whether the batch at `offset` is neither a marker nor aborted."""
        if header.flags & FLAG_CONTROL:
            return False
        if not header.flags & FLAG_TRANSACTIONAL:
            return True
        aborted = self._aborted_by_producer.get(header.producer_id, [])
        following = bisect_right(aborted, offset, key=_END)  # the transactions of one producer do not overlap
        return following == len(aborted) or offset < aborted[following].first_offset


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
        self._aborted = AbortedHistory()

    def load_producer(self, producer_id: ProducerId, state: ProducerState) -> None:
        """Restore a producer's open transaction, if it has one with records. Call `finish_loading` after the last."""
        if state.transaction is not None and state.transaction.first_offset is not None:
            self._open[producer_id] = state.transaction.first_offset

    def load_aborted(self, aborted: AbortedTransaction) -> None:
        """Restore the next aborted transaction, in order of marker offset."""
        self._aborted.append(aborted)

    def finish_loading(self) -> None:
        self._open = dict(sorted(self._open.items(), key=lambda item: item[1]))

    def __len__(self) -> int:
        """Return the number of open transactions that have records."""
        return len(self._open)

    def __iter__(self) -> Iterator[AbortedTransaction]:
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

    def note_batch(self, producer_id: ProducerId, base_offset: Offset) -> None:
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

    def end(self, producer_id: ProducerId, marker: Offset, *, commit: bool) -> AbortedTransaction | None:
        """Apply a transaction marker, and return the aborted transaction that readers must now skip, if any."""
        if self.began is None:
            self.began = marker
        first = self._open.pop(producer_id, None)
        if first is None or commit:
            return None
        aborted = AbortedTransaction(producer_id, first, marker)
        self._aborted.append(aborted)
        return aborted

    def forget(self, below: Offset) -> list[AbortedTransaction]:
        """Remove and return the aborted transactions that ended before the new log start, `below`."""
        forgotten, self._aborted = self._aborted.split(below)
        return forgotten

    @property
    def aborted_history(self) -> AbortedHistory:
        """The aborted transactions. A caller can keep using them, because `forget` removes none from this object."""
        return self._aborted

    def aborted_in(self, first: Offset, end: Offset) -> list[AbortedTransaction]:
        """Return the aborted transactions that may have records in [first, end), sorted by first offset."""
        return self._aborted.between(first, end)
