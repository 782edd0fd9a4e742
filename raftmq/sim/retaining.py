"""Retention and depth: what a seed decides about them, and what became of the records that were removed.

Logs lose their beginnings here, and properties are about whole logs. So each group has a *history*: every entry that
was committed, noted when it was first seen. What a replica no longer has is read from there, and must be what its log
says that it was; a property then holds for all that ever was, removed or not.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Any

from raftmq.assembly import NodeCore
from raftmq.client.queue_admin import QueueSettings
from raftmq.frozen import frozen
from raftmq.ids import CONTROLLER_GROUP, GroupId, LogIndex, Offset, Term
from raftmq.metadata import events
from raftmq.metadata.image import MetadataImage
from raftmq.partition.machine import PartitionMachine
from raftmq.raft.types import EntryKind
from raftmq.records.batch import FLAG_COMMIT, FLAG_CONTROL, TRANSACTION_VERSION, decode_records
from raftmq.records.entry import CHAIN_START, LogEntry
from raftmq.settings import OverflowPolicy
from raftmq.v1 import types_pb2

if TYPE_CHECKING:
    from raftmq.replica.replica import Replica

FOR_EVER = 1 << 40


@frozen
class RetentionPlan:
    """How soon records go, and how slowly those who need a snapshot get one. Times in milliseconds."""

    size_bytes: int = 0
    """Of the topics of the run; 0: they keep everything."""
    age_ms: int = 0
    trim_ms: int = FOR_EVER
    """How often leaders ask what may go."""
    waited_for_ms: int = 0
    """How long a silent replica holds entries back, and how much of them."""
    held_bytes: int = 0
    part_bytes: int = 1 << 18
    bytes_per_s: int = 1 << 26

    @property
    def forgets(self) -> bool:
        """Anything is ever removed."""
        return bool(self.size_bytes or self.age_ms)

    def tune(self, assembly: NodeCore) -> None:
        """Have a node that is about to start behave so."""
        if self.trim_ms < FOR_EVER:
            upkeep = assembly.replicas.maintenance
            upkeep.tune(trim_interval=self.trim_ms, waited_for=self.waited_for_ms, held_bytes_max=self.held_bytes)
            assembly.snapshots.part_bytes = self.part_bytes


def draw_retention(rng: Random, election_ms: int) -> RetentionPlan:
    """Four seeds of ten forget, most of them by size, some by age."""
    if rng.random() >= 0.4:
        return RetentionPlan()
    by_age = rng.random() < 0.25
    return RetentionPlan(
        size_bytes=0 if by_age else rng.choice((200, 500, 2_000, 8_000)),
        age_ms=int(election_ms * rng.choice((0.5, 2))) if by_age else 0,
        trim_ms=int(election_ms * rng.choice((0.1, 0.3, 0.6))),
        waited_for_ms=int(election_ms * rng.choice((0, 0.5, 2))),
        held_bytes=rng.choice((0, 0, 1_000, 1 << 30)),
        part_bytes=rng.choice((1, 500, 1 << 18)),
        bytes_per_s=rng.choice((1_500, 10_000, 1 << 26)),
    )


class History:
    """Of one group: its committed entries from the first one on."""

    def __init__(self) -> None:
        self.chains: list[bytes] = [CHAIN_START]
        """By log index; [0] is the hash before the first entry."""
        self.terms: list[Term] = [Term(0)]
        self._entries: list[LogEntry] = []

    def note(self, commit: LogIndex, entry: Callable[[LogIndex], LogEntry]) -> None:
        """Everything up to `commit` is committed; `entry` has those that are not known here."""
        for index in range(len(self.chains), commit + 1):
            found = entry(LogIndex(index))
            self._entries.append(found)
            self.chains.append(found.chain)
            self.terms.append(found.term)

    def before(self, group: Replica) -> tuple[list[bytes], list[Term]]:
        """Chains and terms of what the log of `group` has lost. Raises AssertionError where that is not what was
        committed."""
        start = group.row.raft_start
        assert start <= len(self.chains), f"group {group.id} begins at {start}, {len(self.chains) - 1} were committed"
        chains, terms = self.chains[:start], self.terms[:start]
        anchor = group.row.anchor
        assert (chains[-1], terms[-1]) == (anchor.chain, anchor.term), (
            f"group {group.id} on {group.me} begins at {start} after another entry than was committed"
        )
        return chains, terms

    @property
    def end(self) -> Offset:
        """Behind the last record that was committed."""
        return self._entries[-1].next_offset if self._entries else Offset(0)

    def entry(self, index: LogIndex) -> LogEntry:
        return self._entries[index - 1]

    def holding(self, offset: Offset) -> LogEntry:
        """The entry with the record at `offset`, which must be committed."""
        return self._entries[bisect_right(self._entries, offset, key=lambda entry: entry.next_offset)]


class Histories:
    def __init__(self) -> None:
        self._histories: dict[GroupId, History] = {}
        self._image = MetadataImage()
        self.deleted_below: dict[GroupId, Offset] = {}
        """Up to where deletions were asked for."""

    def of(self, group: GroupId) -> History:
        return self._histories.setdefault(group, History())

    def of_partition(self, topic: str, number: int) -> History | None:
        """None: there is no such topic any more."""
        found = self.metadata().topics.get(topic)
        return None if found is None else self.of(found.partitions[number].group)

    def ends(self) -> Iterator[bytes]:
        """What each group has committed, in a hash."""
        for group, history in sorted(self._histories.items()):
            yield b"%d %d " % (group, len(history.chains)) + history.chains[-1]

    def metadata(self) -> MetadataImage:
        """As of the last entry that the controller committed: the nodes may all be replaying what came before."""
        for image in self.images(self._image):
            self._image = image
        return self._image

    def images(self, after: MetadataImage | None = None) -> Iterator[MetadataImage]:
        """Yield the metadata after each committed entry of the controller, from the start or following `after`."""
        history, image = self.of(CONTROLLER_GROUP), MetadataImage() if after is None else after
        for index in range(image.version + 1, len(history.chains)):
            entry = history.entry(LogIndex(index))
            if entry.kind is EntryKind.COMMAND:
                for event in events.decode(entry.inline, entry.version):
                    image = image.replay(event)
            image = image.at(entry.index)
            yield image


def left_out(entries: Iterable[LogEntry]) -> set[LogIndex]:
    """The entries of a whole log that hold nothing for readers: ends of transactions, and what belongs to one that was
    aborted, or has not ended."""
    found: set[LogIndex] = set()
    open_: dict[int, list[LogIndex]] = {}
    for entry in entries:
        if entry.kind is not EntryKind.DATA or entry.version != TRANSACTION_VERSION:
            continue
        header = types_pb2.BatchHeader.FromString(entry.inline)
        if header.flags & FLAG_CONTROL:
            found.add(entry.index)
            ended = open_.pop(header.producer_id, [])
            found.update(() if header.flags & FLAG_COMMIT else ended)
        else:
            open_.setdefault(header.producer_id, []).append(entry.index)
    return found.union(*open_.values())


def stored(entries: Sequence[LogEntry]) -> Iterator[tuple[int, types_pb2.Record, Term]]:
    """The records in a whole log that readers are to see, each with its offset and leader epoch."""
    hidden = left_out(entries)
    for entry in entries:
        if entry.kind is EntryKind.DATA and entry.index not in hidden:
            batch = decode_records(types_pb2.BatchHeader.FromString(entry.inline), entry.payload)
            for offset, record in enumerate(batch, entry.base_offset):
                yield offset, record, entry.term


def records(entries: Sequence[LogEntry]) -> list[tuple[int, bytes, int]]:
    """(offset, value, leader epoch) of the same."""
    return [(offset, record.value, term) for offset, record, term in stored(entries)]


# -- depth -------------------------------------------------------------------------------------------------------------


IN_FLIGHT = 64
"""Entries, at most, between what a leader had applied when it took a batch, and that batch."""
SAMPLED_UP_TO = 2
"""Where batches are sampled, the limit times this is what is never exceeded."""
POLICIES: tuple[OverflowPolicy, ...] = ("reject", "block", "drop_oldest", "sample", "drop_lowest_priority")


@frozen
class DepthPlan:
    """Of one topic; 0: no such limit."""

    topic: str
    overflow: OverflowPolicy
    max_records: int = 0
    max_bytes: int = 0
    sample_one_in: int = 2

    def settings(self, topic: str) -> dict[str, Any]:
        """Its arguments of ``Admin.create_topic``."""
        if topic != self.topic:
            return {}
        return {
            "max_depth_records": self.max_records,
            "max_depth_bytes": self.max_bytes,
            "overflow": self.overflow,
            "sample_one_in": self.sample_one_in,
        }


def draw_depth(rng: Random, topic: str) -> DepthPlan | None:
    """A limit in two seeds of five."""
    if rng.random() >= 0.4:
        return None
    overflow, by_bytes = rng.choice(POLICIES), rng.random() < 0.3
    return DepthPlan(
        topic,
        overflow,
        max_records=0 if by_bytes else rng.choice((10, 20)),
        max_bytes=rng.choice((4_000, 8_000)) if by_bytes else 0,
        sample_one_in=rng.choice((2, 5)),
    )


def draw_group_limit(rng: Random, settings: QueueSettings) -> QueueSettings:
    """Of a queue group, in two seeds of five."""
    if rng.random() >= 0.4:
        return settings
    return replace(
        settings,
        max_depth_records=rng.choice((3, 10)),
        max_depth_age_ms=rng.choice((0, 0, 500)),
        overflow=rng.choice(POLICIES),
        sample_one_in=rng.choice((2, 5)),
    )


def too_deep(plan: DepthPlan, entries: Sequence[LogEntry]) -> str:
    """Where a log became deeper than it may; empty: nowhere. A leader goes by what it had applied when it took a batch,
    and positions of groups fall with a seek and a redrive: so the latest position of the entries just before counts."""
    machine, lows = PartitionMachine(), deque([0], IN_FLIGHT)
    behind: deque[LogEntry] = deque()
    factor = SAMPLED_UP_TO if plan.overflow == "sample" else 1
    for entry in entries:
        machine.apply(entry)
        if entry.kind is EntryKind.DATA:
            low = max(lows)
            behind.append(entry)
            while behind[0].base_offset < low and len(behind) > 1:
                behind.popleft()
            records = entry.next_offset - low
            size = sum(replica.stored_bytes for replica in behind if replica.base_offset >= low)
            if plan.max_records and records > factor * plan.max_records:
                return f"entry {entry.index} makes it {records} records deep, {plan.max_records} are allowed"
            if plan.max_bytes and size > factor * plan.max_bytes:
                return f"entry {entry.index} makes it {size} bytes deep, {plan.max_bytes} are allowed"
        lows.append(max(machine.log_start_offset, _lowest(machine)))
    return ""


def _lowest(machine: PartitionMachine) -> int:
    """The first record that some group has yet to be done with, parked ones aside; 0: there is no group."""
    groups = machine.queues.groups.values()
    return min(
        (next((at for at in group.open if at not in group.parked.offsets), group.frontier) for group in groups),
        default=0,
    )
