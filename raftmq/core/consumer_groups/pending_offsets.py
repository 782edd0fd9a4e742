"""Offsets that were committed in open transactions. They are held back until the transaction commits or aborts.

    commit in a transaction ──> pending ──end: committed──> offsets of the group
                                   └──────end: aborted────> forgotten

Membership is checked at the time of the commit, so the end of the transaction needs no check. In the meantime, no
consumer should start reading a partition whose offset is about to be replaced, or work would be done twice. If one
commits there anyway, outside a transaction or in another one, no offset moves backwards: the highest committed offset
wins.

A transaction ends in a later epoch than it began in, so remembering each producer's epoch fences commits that arrive
after the end. If the epoch stays the same, the number of the last transaction marker identifies a repeated marker.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import ProducerId
from raftmq.core.consumer_groups.types import Position, TopicPartition
from raftmq.errors import FencedProducer, NotReady

EXPIRY_MS = 24 * 60 * 60 * 1000
"""A producer is forgotten after this much log time without a commit or an end, which is longer than any request can be
in flight. Never change it: all replicas must forget the same producers.
"""
RETRY_MS = 5
_NOTHING: Mapping[TopicPartition, Position] = MappingProxyType({})


class PendingOffsets:
    """The offsets that open transactions have committed in one consumer group, which are not in effect yet.

    A transaction whose offsets were all discarded is not listed.
    """

    def __init__(self) -> None:
        self.changed: set[ProducerId] = set()
        """The producers whose offsets have changed since they were stored."""
        self._offsets: dict[ProducerId, dict[TopicPartition, Position]] = {}
        self._producers_by_partition: dict[TopicPartition, set[ProducerId]] = {}

    def __len__(self) -> int:
        """Return the number of partitions with a pending offset."""
        return len(self._producers_by_partition)

    def __contains__(self, key: TopicPartition) -> bool:
        """Return whether an open transaction has a pending offset for this partition."""
        return key in self._producers_by_partition

    def __iter__(self) -> Iterator[TopicPartition]:
        """Iterate over the partitions with a pending offset, each once and in no particular order."""
        return iter(self._producers_by_partition)

    def for_producer(self, producer_id: ProducerId) -> Mapping[TopicPartition, Position]:
        """Return the offsets that this producer's open transaction has committed, if any."""
        return self._offsets.get(producer_id, _NOTHING)

    def lowest(self, key: TopicPartition) -> int:
        """Return the lowest pending offset of a partition."""
        return min(self._offsets[producer_id][key].offset for producer_id in self._producers_by_partition[key])

    def metadata_size(self) -> int:
        """Return the total length of all pending offset metadata, in characters."""
        return sum(len(position.metadata) for offsets in self._offsets.values() for position in offsets.values())

    def put(self, producer_id: ProducerId, key: TopicPartition, position: Position) -> None:
        """Record an offset that this producer's transaction has committed."""
        self._offsets.setdefault(producer_id, {})[key] = position
        self._producers_by_partition.setdefault(key, set()).add(producer_id)
        self.changed.add(producer_id)

    def note_committed(self, key: TopicPartition, offset: int) -> None:
        """Record that `offset` is now the committed offset, and discard the pending offsets at or below it."""
        for producer_id in sorted(self._producers_by_partition.get(key, ())):
            if self._offsets[producer_id][key].offset <= offset:
                self._remove(producer_id, key)

    def forget(self, keys: Iterable[TopicPartition]) -> None:
        """Discard the pending offsets of these partitions, whether their transactions later commit or abort."""
        for key in keys:
            for producer_id in sorted(self._producers_by_partition.get(key, ())):
                self._remove(producer_id, key)

    def take(self, producer_id: ProducerId) -> list[tuple[TopicPartition, Position]]:
        """Remove and return the offsets of a producer whose transaction has ended."""
        taken = sorted(self.for_producer(producer_id).items())
        for key, _ in taken:
            self._remove(producer_id, key)
        return taken

    def _remove(self, producer_id: ProducerId, key: TopicPartition) -> None:
        offsets = self._offsets[producer_id]
        producers = self._producers_by_partition[key]
        del offsets[key]
        producers.discard(producer_id)
        if not offsets:
            del self._offsets[producer_id]
        if not producers:
            del self._producers_by_partition[key]
        self.changed.add(producer_id)


@frozen
class ProducerEpoch:
    """The epoch and last activity of a transactional producer that commits offsets in a consumer group."""

    epoch: int
    """The epoch of its open transaction, or of its next one."""
    log_tick: int
    """The time of its last commit, or of the end of its last transaction."""
    last_end: int = 0
    """The number of the last transaction marker in this epoch, or 0 if no marker had one."""

    def check_may_commit(self, epoch: int, *, is_open: bool) -> None:
        """Raise FencedProducer if `epoch` is stale, or NotReady if the producer's previous transaction is still
        open.
        """
        if epoch < self.epoch:
            raise FencedProducer(
                f"the producer is now in epoch {self.epoch}, so its transaction in epoch {epoch} has ended"
            )
        if is_open and epoch > self.epoch:
            raise NotReady(
                "the producer's previous transaction has not ended in this consumer group yet", retry_after_ms=RETRY_MS
            )

    def has_applied_marker(self, epoch: int, *, is_new_epoch: bool, number: int, is_open: bool) -> bool:
        """Return whether this consumer group has already applied the transaction marker that moves the producer to
        `epoch`.

        `is_new_epoch` means that it had an earlier epoch, so whatever is open in `epoch` began later. `number`
        identifies an end that keeps the epoch: see ``transactions.transaction.End``.
        """
        if self.epoch != epoch:
            return self.epoch > epoch
        return number <= self.last_end if number else is_new_epoch or not is_open
