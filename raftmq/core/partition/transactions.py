"""Transactions as one partition sees them: how far readers may read, and what they are not to see.

A transaction is *open* here from its first batch on. Its end is a record of its own, the *marker*, which the
coordinator has the leader append once the transaction is decided::

    offsets   | plain | T1 | plain | T2 | T1: committed | plain | T2: aborted | plain |
    readers   `- read -' ^ while T1 is open, they end here        `- T2 is left out

Readers end at the *last stable offset*, where the first open transaction begins. Below it every batch is decided, so
what is told is never taken back. It never falls: a transaction begins at the end of the log, and a marker only opens
the way. Which batches were aborted follows from the markers, so all replicas leave out the same.

Which transactions are open is a part of what the partition knows of their producers (``producers.ProducerState``).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Protocol

from raftmq.common.frozen import frozen
from raftmq.common.ids import Offset, ProducerId
from raftmq.common.protobuf import from_message, to_fields
from raftmq.core.partition.producers import ProducerState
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
    """A transaction that was aborted. It consists of the transactional batches of this producer between the two."""

    producer_id: ProducerId
    first_offset: Offset
    marker: Offset
    """Where its end stands."""

    def encode(self) -> bytes:
        """A serialised AbortedTransactionRow; `marker` is its key."""
        fields = to_fields(self)
        del fields["marker"]
        return storage_pb2.AbortedTransactionRow(**fields).SerializeToString()

    @classmethod
    def decode(cls, marker: int, row: bytes) -> Aborted:
        return from_message(cls, storage_pb2.AbortedTransactionRow.FromString(row), marker=Offset(marker))


def is_seen(batch: StoredHeader, aborted: Sequence[Aborted]) -> bool:
    """Whether readers are to see a batch below the last stable offset, of which `aborted` has all that concerns it."""
    header = types_pb2.BatchHeader.FromString(batch.header)
    if not header.flags & (FLAG_TRANSACTIONAL | FLAG_CONTROL):
        return True
    return not header.flags & FLAG_CONTROL and not any(
        one.producer_id == header.producer_id and one.first_offset <= batch.base_offset < one.marker for one in aborted
    )


def is_marker(batch: StoredHeader) -> bool:
    """Whether it is the end of a transaction, and no records."""
    return bool(types_pb2.BatchHeader.FromString(batch.header).flags & FLAG_CONTROL)


class Transactions:
    """Those of a partition, as applied."""

    def __init__(self) -> None:
        self.began: Offset | None = None
        """The first record that ever belonged to one. None: readers need to leave out nothing."""
        self._open: dict[ProducerId, Offset] = {}
        """Where each open one begins, if it has records. Ascending, as a transaction begins at the end of the log."""
        self._aborted: list[Aborted] = []
        """By their ends."""

    def restore(
        self, began: Offset | None, producers: Iterable[tuple[ProducerId, ProducerState]], aborted: Iterable[Aborted]
    ) -> None:
        """Take over the state of an earlier run."""
        self.began = began
        self._open.clear()
        found = [
            (state.transaction.first_offset, producer_id)
            for producer_id, state in producers
            if state.transaction is not None and state.transaction.first_offset is not None
        ]
        self._open.update((producer_id, first) for first, producer_id in sorted(found))
        self._aborted = sorted(aborted, key=_END)

    def __len__(self) -> int:
        """How many are open, and have records."""
        return len(self._open)

    def __iter__(self) -> Iterator[Aborted]:
        """Those that were aborted, by their ends."""
        return iter(self._aborted)

    def last_stable(self, next_offset: Offset) -> Offset:
        """Where readers end in a log that ends at `next_offset`."""
        return next(iter(self._open.values()), next_offset)

    @property
    def oldest(self) -> tuple[ProducerId, Offset] | None:
        """The one that holds readers back, and where it begins."""
        return next(iter(self._open.items()), None)

    def wrote(self, producer_id: ProducerId, base_offset: Offset) -> None:
        """A batch of an open transaction was applied."""
        self._open.setdefault(producer_id, base_offset)
        if self.began is None:
            self.began = base_offset

    def end(self, producer_id: ProducerId, marker: Offset, *, commit: bool) -> Aborted | None:
        """The end of a transaction was applied. Returns what readers are to leave out from now on, if anything."""
        if self.began is None:
            self.began = marker
        first = self._open.pop(producer_id, None)
        if first is None or commit:
            return None
        aborted = Aborted(producer_id, first, marker)
        self._aborted.append(aborted)
        return aborted

    def forget(self, below: Offset) -> list[Aborted]:
        """The log begins at `below` now. Returns the aborted transactions that nobody can meet any more."""
        gone = bisect_left(self._aborted, below, key=_END)
        forgotten, self._aborted = self._aborted[:gone], self._aborted[gone:]
        return forgotten

    @property
    def aborted(self) -> Sequence[Aborted]:
        """Those that were aborted, by their ends. More may come, but what is forgotten later is not taken out of it."""
        return self._aborted

    def aborted_in(self, first: Offset, end: Offset) -> list[Aborted]:
        """The aborted transactions that may have records in [first, end), by their beginnings."""
        return aborted_in(self._aborted, first, end)


def aborted_in(aborted: Sequence[Aborted], first: Offset, end: Offset) -> list[Aborted]:
    """Those of `aborted` that may have records in [first, end), by their beginnings."""
    found = aborted[bisect_left(aborted, first, key=_END) :]
    return sorted((one for one in found if one.first_offset < end), key=attrgetter("first_offset"))
