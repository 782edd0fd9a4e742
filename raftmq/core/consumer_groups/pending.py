"""Offsets that open transactions have committed: kept aside until the end makes them count, or drops them.

    commit in a transaction ──> pending ──end: committed──> offsets of the group
                                   └──────end: aborted────> forgotten

Members are checked when they commit, so the end asks nobody. Meanwhile nobody should begin to read where such an offset
is about to be replaced: work would be done twice. Whoever commits there all the same, without a transaction or in
another one, takes no offset back: of what is committed after all of it, the highest counts.

What is remembered of a producer, and for how long, keeps commits out that come behind the end of their transaction: it
ends in another epoch than it has begun in. Where the epoch stays, the number of the last end keeps an end out that
comes again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType

from raftmq.common.frozen import frozen
from raftmq.common.ids import ProducerId
from raftmq.core.consumer_groups.types import Position, TopicPartition
from raftmq.errors import FencedProducer, NotReady

EXPIRY_MS = 24 * 60 * 60 * 1000
"""A producer is forgotten after so much log time without a commit or an end. Later than any call can come that was on
its way. Never change it: all replicas must forget the same."""
RETRY_MS = 5
_NOTHING: Mapping[TopicPartition, Position] = MappingProxyType({})


class PendingOffsets:
    """Those of one consumer group. A transaction of which all offsets were forgotten has none."""

    def __init__(self) -> None:
        self.changed: set[ProducerId] = set()
        """Whose offsets are not as they were stored."""
        self._offsets: dict[ProducerId, dict[TopicPartition, Position]] = {}
        self._producers: dict[TopicPartition, set[ProducerId]] = {}

    def __len__(self) -> int:
        """Of how many partitions."""
        return len(self._producers)

    def __contains__(self, key: TopicPartition) -> bool:
        """Whether the end of a transaction may replace the offset of this partition."""
        return key in self._producers

    def __iter__(self) -> Iterator[TopicPartition]:
        """The partitions, each once, in any order."""
        return iter(self._producers)

    def of(self, producer_id: ProducerId) -> Mapping[TopicPartition, Position]:
        """What this producer's transaction has committed; empty: it has none open here."""
        return self._offsets.get(producer_id, _NOTHING)

    def lowest(self, key: TopicPartition) -> int:
        """The lowest offset of a partition that is in here."""
        return min(self._offsets[producer_id][key].offset for producer_id in self._producers[key])

    def metadata_size(self) -> int:
        """Characters of all metadata."""
        return sum(len(position.metadata) for offsets in self._offsets.values() for position in offsets.values())

    def put(self, producer_id: ProducerId, key: TopicPartition, position: Position) -> None:
        """This producer's transaction has committed an offset."""
        self._offsets.setdefault(producer_id, {})[key] = position
        self._producers.setdefault(key, set()).add(producer_id)
        self.changed.add(producer_id)

    def passed(self, key: TopicPartition, offset: int) -> None:
        """An offset counts from now on: forget those that would take the group back behind it."""
        for producer_id in sorted(self._producers.get(key, ())):
            if self._offsets[producer_id][key].offset <= offset:
                self._remove(producer_id, key)

    def forget(self, keys: Iterable[TopicPartition]) -> None:
        """Nothing of these partitions is to count, whatever becomes of the transactions."""
        for key in keys:
            for producer_id in sorted(self._producers.get(key, ())):
                self._remove(producer_id, key)

    def take(self, producer_id: ProducerId) -> list[tuple[TopicPartition, Position]]:
        """The producer's transaction has ended: what it had committed, which is in here no more."""
        taken = sorted(self.of(producer_id).items())
        for key, _ in taken:
            self._remove(producer_id, key)
        return taken

    def _remove(self, producer_id: ProducerId, key: TopicPartition) -> None:
        offsets, producers = self._offsets[producer_id], self._producers[key]
        del offsets[key]
        producers.discard(producer_id)
        if not offsets:
            del self._offsets[producer_id]
        if not producers:
            del self._producers[key]
        self.changed.add(producer_id)


@frozen
class ProducerEpoch:
    """Of a producer that commits offsets in a group."""

    epoch: int
    """Of its open transaction, or of its next one."""
    log_tick: int
    """Of its last commit, or of the end of its last transaction."""
    last_end: int = 0
    """The number of the last end in this epoch; 0: none had one."""

    def expect_turn(self, epoch: int, *, is_open: bool) -> None:
        """Raises what refuses a commit of this `epoch`: FencedProducer, or NotReady while the end of the transaction
        before is on its way."""
        if epoch < self.epoch:
            raise FencedProducer(f"the producer is in epoch {self.epoch} by now: the transaction of {epoch} has ended")
        if is_open and epoch > self.epoch:
            raise NotReady("the producer's transaction before this one has yet to end here", retry_after_ms=RETRY_MS)

    def knows_end(self, epoch: int, *, is_new_epoch: bool, number: int, is_open: bool) -> bool:
        """Whether the transaction has ended that leaves the producer in `epoch`. `is_new_epoch`: it was of an earlier
        one, so that what is open in this one has begun since. `number`: of an end that keeps the epoch; see
        ``transactions.transaction.End``."""
        if self.epoch != epoch:
            return self.epoch > epoch
        return number <= self.last_end if number else is_new_epoch or not is_open
