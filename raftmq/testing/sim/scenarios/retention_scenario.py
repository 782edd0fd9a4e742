"""Generates a simulation's retention and backlog limits, and keeps a copy of the log entries that they remove.

Retention removes the prefix of a log, but the properties apply to whole logs. Each Raft group therefore has a *history*
of every committed entry, recorded when it is first observed. Entries that a replica no longer has are read from there,
and must match the replica's log. The properties thus cover removed entries too.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Any

from raftmq.client.admin.queues import QueueSettings
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, Offset, Term
from raftmq.core.metadata import events
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import FLAG_COMMIT, FLAG_CONTROL, TRANSACTION_VERSION, decode_records
from raftmq.core.records.log_entry import CHAIN_LOST, CHAIN_START, LogEntry
from raftmq.core.records.mirrored_batch import record_offsets
from raftmq.node.wiring import NodeCore
from raftmq.settings import OverflowPolicy
from raftmq.v1 import types_pb2

if TYPE_CHECKING:
    from raftmq.node.replica.replica import Replica

FOREVER = 1 << 40


@frozen
class RetentionPlan:
    """The retention limits and the snapshot transfer speed of one simulation. Times are in milliseconds."""

    size_bytes: int = 0
    """The size limit of the run's topics. 0 means that they keep everything."""
    age_ms: int = 0
    trim_ms: int = FOREVER
    """The interval at which leaders check for records to remove."""
    waited_for_ms: int = 0
    """How long, and up to how many bytes, entries are kept for an unresponsive replica."""
    held_bytes: int = 0
    part_bytes: int = 1 << 18
    bytes_per_s: int = 1 << 26

    @property
    def removes_records(self) -> bool:
        """Whether retention removes anything in this run."""
        return bool(self.size_bytes or self.age_ms)

    def tune(self, node_core: NodeCore) -> None:
        """Apply the run's retention and snapshot settings to a node that is about to start."""
        if self.trim_ms < FOREVER:
            upkeep = node_core.maintenance
            upkeep.tune(trim_interval=self.trim_ms, waited_for=self.waited_for_ms, held_bytes_max=self.held_bytes)
            node_core.snapshots.part_bytes = self.part_bytes


def draw_retention(rng: Random, election_ms: int) -> RetentionPlan:
    """Generate random retention settings. Four runs in ten delete old records, most by size and some by age."""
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


class CommittedLog:
    """All committed entries of one Raft group, from the first one on."""

    def __init__(self) -> None:
        self.chains: list[bytes] = [CHAIN_START]
        """The chain hashes by log index. Index 0 is the hash before the first entry."""
        self.terms: list[Term] = [Term(0)]
        self._entries: list[LogEntry] = []
        self.given_up: list[range] = []
        """The offsets that an operator has asked to give up."""

    def is_given_up(self, offset: int) -> bool:
        return any(offset in lost for lost in self.given_up)

    def record_up_to(self, commit: LogIndex, entry: Callable[[LogIndex], LogEntry]) -> None:
        """Record the entries up to `commit`. `entry` fetches those that are not recorded yet."""
        for index in range(len(self.chains), commit + 1):
            log_entry = entry(LogIndex(index))
            self._entries.append(log_entry)
            self.chains.append(log_entry.chain)
            self.terms.append(log_entry.term)

    def before(self, replica: Replica) -> tuple[list[bytes], list[Term]]:
        """Return the cumulative checksums and the terms of the log entries that precede the start of `replica`'s log.

        Raises AssertionError if they differ from the committed ones.
        """
        start = replica.row.raft_start
        assert start <= len(self.chains), (
            f"the log of group {replica.id} begins at index {start}, but only {len(self.chains) - 1} entries were "
            "committed"
        )
        chains = self.chains[:start]
        terms = self.terms[:start]
        anchor = replica.row.anchor
        assert anchor.chain == CHAIN_LOST or (chains[-1], terms[-1]) == (anchor.chain, anchor.term), (
            f"the log of group {replica.id} on {replica.me} begins at index {start}, after an entry that differs from "
            "the committed one"
        )
        return chains, terms

    @property
    def end(self) -> Offset:
        """The offset after the last committed record."""
        return self._entries[-1].next_offset if self._entries else Offset(0)

    def entry(self, index: LogIndex) -> LogEntry:
        return self._entries[index - 1]

    def original(self, stored: LogEntry, log_start: int) -> LogEntry:
        """Return `stored`, or the committed entry if it is a placeholder.

        Raises AssertionError if a placeholder has destroyed records that were neither deleted nor given up.
        """
        if not stored.is_placeholder:
            return stored
        entry = self.entry(stored.index)
        start = max(entry.base_offset, log_start)
        end = entry.next_offset
        assert start >= end or any(start in named and end <= named.stop for named in self.given_up), (
            f"there is a placeholder for entry {entry.index}, although its records {start} to {end - 1} were neither "
            "deleted nor given up"
        )
        return entry

    def entry_containing(self, offset: Offset) -> LogEntry:
        """Return the entry that holds the record at `offset`, which must be committed."""
        return self._entries[bisect_right(self._entries, offset, key=lambda entry: entry.next_offset)]


class CommittedLogs:
    def __init__(self) -> None:
        self._histories: dict[GroupId, CommittedLog] = {}
        self._metadata_image = MetadataImage()
        self.deleted_below: dict[GroupId, Offset] = {}
        """The offset up to which operators asked to delete records, by group."""

    def for_group(self, group: GroupId) -> CommittedLog:
        return self._histories.setdefault(group, CommittedLog())

    def of_partition(self, topic: str, number: int) -> CommittedLog | None:
        """Return the history of a partition, or None if its topic no longer exists."""
        topic_record = self.metadata().topics.get(topic)
        return None if topic_record is None else self.for_group(topic_record.partitions[number].group)

    def ends(self) -> Iterator[bytes]:
        """Yield a hash of each Raft group's committed entries."""
        for group, history in sorted(self._histories.items()):
            yield b"%d %d " % (group, len(history.chains)) + history.chains[-1]

    def metadata(self) -> MetadataImage:
        """Return the metadata as of the controller's last committed entry.

        All nodes may still be replaying earlier ones.
        """
        for image in self.metadata_images(self._metadata_image):
            self._metadata_image = image
        return self._metadata_image

    def metadata_images(self, after: MetadataImage | None = None) -> Iterator[MetadataImage]:
        """Yield the metadata after each committed entry of the controller, from the start or following `after`."""
        history = self.for_group(CONTROLLER_GROUP)
        image = MetadataImage() if after is None else after
        for index in range(image.version + 1, len(history.chains)):
            entry = history.entry(LogIndex(index))
            if entry.kind is EntryKind.COMMAND:
                for event in events.decode(entry.inline, entry.version):
                    image = image.replay(event)
            image = image.with_version(entry.index)
            yield image


def hidden_entries(entries: Iterable[LogEntry]) -> set[LogIndex]:
    """Return the entries of a whole log that readers do not see: transaction markers, and aborted or open
    transactions."""
    indexes: set[LogIndex] = set()
    open_: dict[int, list[LogIndex]] = {}
    for entry in entries:
        if entry.kind is not EntryKind.DATA or entry.version != TRANSACTION_VERSION:
            continue
        header = types_pb2.BatchHeader.FromString(entry.inline)
        if header.flags & FLAG_CONTROL:
            indexes.add(entry.index)
            ended = open_.pop(header.producer_id, [])
            indexes.update(() if header.flags & FLAG_COMMIT else ended)
        else:
            open_.setdefault(header.producer_id, []).append(entry.index)
    return indexes.union(*open_.values())


def visible_records(entries: Sequence[LogEntry]) -> Iterator[tuple[int, types_pb2.Record, Term]]:
    """Yield the records of a whole log that readers see, each with its offset and leader epoch."""
    hidden = hidden_entries(entries)
    for entry in entries:
        if entry.kind is EntryKind.DATA and entry.index not in hidden:
            header = types_pb2.BatchHeader.FromString(entry.inline)
            batch = [] if header.flags & FLAG_CONTROL else decode_records(header, entry.payload)
            for offset, record in zip(record_offsets(header, batch, entry.base_offset), batch, strict=True):
                yield offset, record, entry.term


def records(entries: Sequence[LogEntry]) -> list[tuple[int, bytes, int]]:
    """Return the (offset, value, leader epoch) of each record that readers see."""
    return [(offset, record.value, term) for offset, record, term in visible_records(entries)]


# -- depth -------------------------------------------------------------------------------------------------------------


IN_FLIGHT = 64
"""The maximum number of entries between a leader's applied index and a batch that it accepts."""
SAMPLED_UP_TO = 2
"""With sampling, the depth never exceeds the limit times this factor."""
POLICIES: tuple[OverflowPolicy, ...] = ("reject", "block", "drop_oldest", "sample", "drop_lowest_priority")


@frozen
class BacklogLimitPlan:
    """The backlog limits of one topic. 0 means no limit."""

    topic: str
    overflow: OverflowPolicy
    max_records: int = 0
    max_bytes: int = 0
    sample_one_in: int = 2

    def settings(self, topic: str) -> dict[str, Any]:
        """Return the arguments of ``Admin.create_topic`` that apply these limits to `topic`."""
        if topic != self.topic:
            return {}
        return {
            "max_depth_records": self.max_records,
            "max_depth_bytes": self.max_bytes,
            "overflow": self.overflow,
            "sample_one_in": self.sample_one_in,
        }


def draw_topic_backlog_limit(rng: Random, topic: str) -> BacklogLimitPlan | None:
    """Generate a random backlog limit for a topic, in two runs out of five."""
    if rng.random() >= 0.4:
        return None
    overflow = rng.choice(POLICIES)
    by_bytes = rng.random() < 0.3
    return BacklogLimitPlan(
        topic,
        overflow,
        max_records=0 if by_bytes else rng.choice((10, 20)),
        max_bytes=rng.choice((4_000, 8_000)) if by_bytes else 0,
        sample_one_in=rng.choice((2, 5)),
    )


def draw_queue_backlog_limit(rng: Random, settings: QueueSettings) -> QueueSettings:
    """Add a backlog limit to the settings of a work queue, in two runs out of five."""
    if rng.random() >= 0.4:
        return settings
    return replace(
        settings,
        max_depth_records=rng.choice((3, 10)),
        max_depth_age_ms=rng.choice((0, 0, 500)),
        overflow=rng.choice(POLICIES),
        sample_one_in=rng.choice((2, 5)),
    )


def describe_depth_violation(plan: BacklogLimitPlan, entries: Sequence[LogEntry]) -> str:
    """Describe where a partition's log exceeded its backlog limit, or return an empty string if it never did.

    A leader uses the state that it had applied when it accepted a batch, and a seek or a redrive can lower a group's
    position. The check therefore uses the most advanced position among the entries just before the batch.
    """
    machine = PartitionMachine()
    lows = deque([0], IN_FLIGHT)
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
                return f"entry {entry.index} raises the backlog to {records} records; the limit is {plan.max_records}"
            if plan.max_bytes and size > factor * plan.max_bytes:
                return f"entry {entry.index} raises the backlog to {size} bytes; the limit is {plan.max_bytes}"
        lows.append(max(machine.log_start_offset, _lowest_unfinished_offset(machine)))
    return ""


def _lowest_unfinished_offset(machine: PartitionMachine) -> int:
    """Return the lowest unfinished offset of any work queue, ignoring dead letters, or 0 without queues."""
    groups = machine.queues.groups.values()
    return min(
        (next((at for at in group.open if at not in group.parked.offsets), group.frontier) for group in groups),
        default=0,
    )
