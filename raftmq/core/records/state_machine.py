"""What all state machines share: their base class, the types of persisted state, strict protobuf parsing, and the error
for a committed entry that cannot be applied (PoisonEntry).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from operator import itemgetter
from typing import NamedTuple, Protocol

from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from raftmq.common.ids import LogIndex, Offset, WallMs
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.manifest import Manifest


class StateKind(IntEnum):
    """The type tag in each storage key of a state machine's persisted state. It says what the value holds, such as a
    producer's state.

    The numbers are on disk: never change or reuse one.
    """

    APPLIED = 1
    """The applied index and the offsets and clocks that belong to it. There is one row, with an empty key."""
    PRODUCER = 2
    """One row per producer; the key is its id, 8 bytes big-endian."""
    MESSAGE_ID = 3
    """One row per message id that is remembered; the key is its number, 8 bytes big-endian."""
    ABORTED = 4
    """One row per aborted transaction; the key is the offset of its marker, 8 bytes big-endian."""
    MESSAGE_ID_PAGE = 5
    """One row per page of message ids; the key is its number, 8 bytes big-endian."""
    REMOTE_SEGMENT = 6
    """One row per segment in the object store; the key is its first index, 8 bytes big-endian."""
    MIRROR_COMPARISON = 9
    """The last comparison of a mirrored topic with its source. There is at most one row, with an empty key."""
    CONSUMER_GROUP = 16
    """One row per consumer group; the key is its name."""
    COMMITTED_OFFSET = 17
    """One row per committed offset; the key is the group's name, the topic id and the partition."""
    PENDING_OFFSETS = 18
    """One row per producer whose transaction commits offsets in a group; the key is the group's name and the producer's
    id.
    """
    TRANSACTION = 19
    """One row per transactional id; the key is the id."""
    QUEUE_GROUP = 20
    """One row per queue group. This key, and those of the group's other rows, begin with its number, 8 bytes
    big-endian.
    """
    QUEUE_OPEN = 21
    """One row per page of offsets that are open in a group; the number of the page follows."""
    QUEUE_LEASE = 22
    """One row per lease; its number follows."""
    QUEUE_RECORDS = 23
    """One row per page of record attributes in a group; the number of the page follows."""
    QUEUE_PARKED = 24
    """One row per parked record; its offset follows."""
    QUEUE_PROCESSED = 25
    """One row per key that was processed; its number follows."""
    QUEUE_HELD = 26
    """One row per record that outlives the log; the key is its offset alone, 8 bytes big-endian."""
    QUEUE_PARKED_PAGE = 27
    """One row per page of parked records; the number of the page follows."""
    QUEUE_HELD_PAGE = 28
    """One row per page of the sizes of held records; the key is its number alone, 8 bytes big-endian."""
    METADATA = 32
    """All rows of the controller's group; ``metadata/snapshot_codec.py`` describes their keys."""


VERSION_14_KINDS = frozenset(
    {
        StateKind.MESSAGE_ID_PAGE,
        StateKind.QUEUE_PARKED_PAGE,
        StateKind.QUEUE_HELD_PAGE,
        StateKind.MIRROR_COMPARISON,
        StateKind.REMOTE_SEGMENT,
    }
)
"""The kinds that releases before cluster version 14 cannot read."""


class KeyRange(NamedTuple):
    """The rows of one kind whose keys are in [`begin`, `end`). Every deletion of a range slows later reads a little, so
    a few rows are better deleted one by one.
    """

    kind: StateKind
    begin: bytes
    end: bytes


class TopicKind(IntEnum):
    """Whether a topic holds user records, consumer groups or transactions, which selects the state machine of its
    partitions. The numbers are on disk: never change or reuse one.
    """

    RECORDS = 0
    """An ordinary topic that holds users' records."""
    CONSUMER_GROUPS = 1
    """Internal: each partition coordinates the consumer groups whose names hash to it."""
    TRANSACTIONS = 2
    """Internal: each partition coordinates the transactions whose ids hash to it."""


class PoisonEntry(Exception):
    """A committed log entry cannot be applied, so every replica of its Raft group stops at that entry.

    Skipping the entry would make replicas diverge, because those that understand it would apply it and the others would
    not. The message says what is wrong. The entry has not changed the state.
    """


def poison_entry_error(entry: LogEntry, reason: str) -> PoisonEntry:
    return PoisonEntry(f"entry {entry.index} of term {entry.term} {reason}")


class CompactionTarget(Protocol):
    """How far every replica is to move its log into its compacted segment."""

    @property
    def before(self) -> Offset:
        """Before this offset, only the latest record of each key has to be kept."""

    @property
    def index(self) -> LogIndex:
        """The entry that holds `before`. Earlier entries may leave the log."""

    @property
    def deletions_before(self) -> Offset:
        """Before this offset, tombstones are removed too."""


class StateMachine:
    """The state that a replica derives from its applied log. It does no I/O and is not thread-safe.

    This class is all that a replica knows of its state machine. The replica passes it each committed entry (`apply`),
    stores what has changed (`take_changed_rows`), and loads that again (`load`). In return, the state machine says
    which entries may leave the log: those before `raft_start` are deleted, and those before `compaction_target` move
    into the compacted segment. Records that are still readable then have to be in that segment, or
    `offloaded_manifest`.
    """

    compaction_target: CompactionTarget | None = None
    """How far the log is to be compacted, or None if it never was."""

    def __init__(self) -> None:
        self.applied_index = LogIndex(0)
        self.next_offset = Offset(0)
        """The offset that the next record gets. It and `log_start_offset` are 0 in a log that holds no records."""
        self.log_start_offset = Offset(0)
        self.raft_start = LogIndex(1)
        """The first entry that is still needed, because a replica may not have it yet or it holds readable records."""
        self.log_tick = 0
        """Milliseconds during which the group has had a leader so far."""
        self.wall_ms = WallMs(0)
        """The newest wall-clock time stamp."""
        self.is_busy = False
        """Whether the last entry was expensive, or has left work behind. The caller should then let other tasks run,
        and call `run_deferred_work` until this is false. That is optional: the next entry first does whatever is left.
        """
        self._loaded_rows: list[tuple[StateKind, bytes, bytes]] = []

    @property
    def last_stable_offset(self) -> Offset:
        """The offset at which readers stop: the start of the first open transaction, or else `next_offset`."""
        return self.next_offset

    @property
    def uncompacted_from(self) -> Offset:
        """The offset from which the log has every record. Retention or log compaction may have removed earlier ones."""
        return self.log_start_offset

    @property
    def is_needed_only_on_leader(self) -> bool:
        """Whether clients usually need only the leader's state, so that followers may apply entries late."""
        return False

    @property
    def offloaded_manifest(self) -> Manifest | None:
        """The segments of the log that are in the object store, or None if none was ever uploaded."""
        return None

    def apply(self, entry: LogEntry) -> object:
        """Apply the next committed entry, and return the result for its proposer. Raises PoisonEntry."""
        raise NotImplementedError

    def take_changed_rows(self) -> Sequence[tuple[StateKind, bytes, bytes | None]]:
        """Return the rows that have changed since the last call. They must be written atomically."""
        raise NotImplementedError

    def all_rows(self) -> list[tuple[StateKind, bytes, bytes]]:
        """Return the state that is in memory as rows, sorted by kind and key."""
        raise NotImplementedError

    def log_begins(self, offset: Offset) -> None:
        """Record that compaction has moved the start of this replica's log to `offset`."""

    def _check_next_entry(self, entry: LogEntry) -> None:
        """Raise PoisonEntry if no kind of state machine may apply `entry` next. Every ``apply`` begins with this."""
        assert entry.index == self.applied_index + 1, f"entry {entry.index} cannot follow {self.applied_index}"
        if entry.is_placeholder:
            raise poison_entry_error(entry, "is a placeholder for a lost entry, whose effect is unknown")
        if entry.log_tick < self.log_tick or entry.wall_ms < self.wall_ms:
            raise poison_entry_error(
                entry,
                f"has a timestamp earlier than that of the previous entry: monotonic time {entry.log_tick} after "
                f"{self.log_tick}, wall-clock time {entry.wall_ms} after {self.wall_ms}",
            )

    def run_deferred_work(self) -> None:
        """Do a slice of the work that the last entry has left, and update `is_busy`. No row depends on that work."""
        self.is_busy = False

    def take_deleted_ranges(self) -> list[KeyRange]:
        """Return large ranges of rows that were deleted, which the next ``take_changed_rows`` then leaves out. They
        must be written atomically with its rows, and before them. A caller that never asks gets each deletion as a row.
        """
        return []

    def restore(self, stored: Iterable[tuple[StateKind, bytes, bytes]]) -> None:
        """Restore the state from its persisted key-value pairs, as of their applied index. Without any, the state is
        that of an empty log.

        Raises CorruptState if no state machine could have written them.
        """
        assert self.applied_index == 0, "restore comes before the first entry"
        self.load(sorted(stored, key=itemgetter(0, 1)))
        for _ in self.finish_loading():
            pass

    def load(self, rows: Iterable[tuple[StateKind, bytes, bytes]]) -> None:
        """Restore a part of the state. Pass all rows in order of kind and key, in any number of calls, and then exhaust
        `finish_loading`. Raises CorruptState.
        """
        with _as_corrupt_state():
            self._load(rows)

    def finish_loading(self) -> Iterator[None]:
        """Check the loaded state and build its indexes, yielding after each slice of work. Raises CorruptState."""
        with _as_corrupt_state():
            yield from self._finish_loading()

    def first_key_to_load(self, kind: StateKind) -> bytes:
        """Return the first key of this kind that `load` needs, given the rows of all earlier kinds."""
        return b""

    def _load(self, rows: Iterable[tuple[StateKind, bytes, bytes]]) -> None:
        self._loaded_rows += rows

    def _finish_loading(self) -> Iterable[None]:
        rows = self._loaded_rows
        self._loaded_rows = []
        self._restore(rows)
        return ()

    def _restore(self, stored: Iterable[tuple[StateKind, bytes, bytes]]) -> None:
        """Restore the whole state at once. A subclass implements this, or else `_load` and `_finish_loading`."""
        raise NotImplementedError


@contextmanager
def _as_corrupt_state() -> Iterator[None]:
    try:
        yield
    except (AssertionError, DecodeError, KeyError, OverflowError, ValueError, struct.error) as error:
        raise CorruptState(str(error)) from error


class CorruptState(ValueError):
    """The persisted state of a state machine is damaged. The message says how."""


def parse_strictly[MessageT: Message](message_class: type[MessageT], body: bytes) -> MessageT:
    """Parse a message, and treat any field that this release does not know as an error.

    Raises ValueError with a reason.
    """
    try:
        message = message_class.FromString(body)
    except DecodeError:
        raise ValueError(f"the {len(body)} bytes are not a valid {message_class.DESCRIPTOR.name} message") from None
    size = message.ByteSize()
    message.DiscardUnknownFields()  # This searches nested messages much faster than `first_unknown_field`.
    if message.ByteSize() != size:
        raise ValueError(f"{first_unknown_field(message_class.FromString(body))} is not known to this version")
    return message


def first_unknown_field(message: Message) -> str | None:
    """Return the name of the first unknown field in `message` or in a message nested in it."""
    unknown_fields = UnknownFieldSet(message)
    if len(unknown_fields):
        return f"field {unknown_fields[0].field_number} of {message.DESCRIPTOR.name}"
    for descriptor, value in message.ListFields():
        if descriptor.message_type is None:
            continue
        for inner in value if descriptor.is_repeated else (value,):
            unknown = first_unknown_field(inner)
            if unknown is not None:
                return unknown
    return None
