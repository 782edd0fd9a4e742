"""The commands of a partition, which are the bodies of its COMMAND entries.

The format of each version must never change, so a new command needs a new version. Unlike a batch, a command has no
offsets assigned to it when it is proposed. Its outcome can therefore be decided when it is applied, and every replica
reaches the same one.
"""

from __future__ import annotations

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, Offset
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.partition.message_deduplication import Window
from raftmq.core.partition.queues.command_codec import command_from_proto, command_to_proto
from raftmq.core.partition.queues.commands import (
    AckInTransaction,
    AlignWithMirrorSource,
    ChangeLeaseDeadline,
    Configure,
    Drop,
    Enqueue,
    Grant,
    MarkDeadLettersRouted,
    QueueCommand,
    QueueOp,
    Seek,
    Settle,
    Sweep,
)
from raftmq.core.partition.queues.settings import DUE_RULES, TIMED_RULES, WHOLE_LOG_RULES, QueueSettings
from raftmq.core.records.batch import BASIC_PRIORITY_MAX
from raftmq.core.records.manifest import RemoteSegment
from raftmq.core.records.state_machine import PoisonEntry, parse_strictly
from raftmq.internal.v1 import storage_pb2

VERSION = 1
"""The version of tick, trim and window commands."""
QUEUE_VERSION = 2
"""The first version of queue commands."""
PARKINGS_VERSION = 3
"""Queue commands that say when each dead-lettered record was parked."""
SHARES_VERSION = 4
"""Queue commands with a drain rate that several partitions share."""
DEPTHS_VERSION = 5
"""Queue commands that drop records from a group that exceeds its depth limit."""
RULES_VERSION = 6
"""Queue commands that switch a group to newer rules (``queues.settings.RULES``)."""
RESERVE_VERSION = 7
"""Queue commands that acknowledge messages in a transaction, or hide transaction markers and aborted records."""
COMPACT_COMMAND_VERSION = 7
"""The version of `CompactCommand`."""
SWEEP_VERSION = 8
"""Queue commands that sweep records, release them undelivered, grant them in runs or give them their own deadlines, and
the group settings that came with these features.
"""
TIMED_VERSION = 9
"""Queue commands that make a group record first delivery times."""
DUE_VERSION = 10
"""Queue commands that need ``queues.settings.DUE_RULES``, have priorities above 9 or the sizes of values, or forget
record ids.
"""
MIRROR_VERSION = 10
"""`FenceMirrorCommand`, and queue commands that skip a gap. Only the partitions of mirrored topics get them."""
PAGE_VERSION = 11
"""The version of `PageStateCommand`."""
ALIGN_VERSION = 11
"""Queue commands with an `AlignWithMirrorSource`."""
DEMOTE_VERSION = 12
"""`DemoteCommand`, `MirrorDivergenceCommand`, and a `FenceMirrorCommand` with an epoch.
"""
TIER_VERSION = 13
"""Every `TierCommand`. They follow only from the topic setting `tiered`."""
SHARE_VERSION = 14
"""Queue commands that configure a share group. They follow only from the setting `kind`, of cluster version 16."""
WHOLE_LOG_VERSION = 15
"""Queue commands that need ``queues.settings.WHOLE_LOG_RULES`` or keep records in a seek, and deduplication
windows that count only generated ids. Allowed from cluster version 17 on.
"""
NEWEST_VERSION = WHOLE_LOG_VERSION


@frozen
class TickCommand:
    """A no-op command whose log entry only carries a timestamp, which advances the partition's clock. The leader
    proposes it only when a timer, such as a message's visibility timeout, is due.
    """


@frozen
class TrimCommand:
    """Removes old records from the log. Records before `log_start_offset` become unreadable, and Raft entries before
    `raft_start` may be deleted.
    """

    log_start_offset: Offset
    raft_start: LogIndex = LogIndex(0)
    """This is never above the entry that holds `log_start_offset`. 0 leaves the Raft start unchanged."""
    makes_room: bool = False
    """The trim frees space for the next batch, so it does not wait until queue groups have enqueued the records."""


@frozen
class DeduplicationWindowCommand:
    """Sets the deduplication window for message ids, from this entry on."""

    window: Window


@frozen
class CompactionPoint:
    """Records the time (`wall_ms`) at which log compaction up to the offset `before` was proposed. The retention period
    of the tombstones before that offset is measured from this time.
    """

    before: Offset
    wall_ms: int


@frozen
class CompactCommand:
    """Sets the offset up to which every replica of the partition should compact its log.

    Before offset `before`, only the latest value per key must be kept. Before `deletions_before`, tombstones may be
    removed too. ``partition.compaction`` describes how and when replicas reach the target.
    """

    before: Offset
    index: LogIndex
    """The index of the entry that holds `before`. Earlier entries may leave the log."""
    deletions_before: Offset = Offset(0)
    """At most `before`."""
    points: tuple[CompactionPoint, ...] = ()
    """Earlier targets and their times, in ascending order of offset."""


@frozen
class FenceMirrorCommand:
    """Stops mirroring into the partition: from this entry on, batches copied from the source cluster are rejected. See
    ``partition.mirror``.
    """

    epoch: int = 0


@frozen
class DemoteCommand:
    """Lets a mirror continue at the end of the partition, and stops all other writers. See ``partition.mirror``."""

    epoch: int


@frozen
class MirrorDivergenceCommand:
    """Stores how a mirror found the copy to differ from its source, so that later leaders know it too."""

    comparison: bytes
    """An encoded ``raftmq.v1.Comparison``, or empty if none is known."""


@frozen
class PageStateCommand:
    """Makes the partition store its state in pages from this entry on, and converts a limited part of the existing
    state. The leader repeats it for as long as ``PartitionMachine.needs_paging``.
    """


@frozen
class OffloadCommand:
    """Lists an uploaded segment in the manifest, if it continues it. See ``partition.manifest``."""

    segment: RemoteSegment
    cluster_id: str
    """The cluster in whose folder the object is."""


@frozen
class EvictCommand:
    """Lets the entries before `raft_start` leave the disks, as far as the manifest covers them."""

    raft_start: LogIndex


@frozen
class ExpireSegmentsCommand:
    """Drops the segments that were marked as expired at least `delay_ms` ago, and marks those that are expired now."""

    delay_ms: int


@frozen
class ResetManifestCommand:
    """Empties the manifest of a restored partition, whose disks have all entries from `raft_start` on."""

    raft_start: LogIndex


TierCommand = OffloadCommand | EvictCommand | ExpireSegmentsCommand | ResetManifestCommand
PartitionCommand = (
    TickCommand
    | TrimCommand
    | DeduplicationWindowCommand
    | CompactCommand
    | FenceMirrorCommand
    | DemoteCommand
    | MirrorDivergenceCommand
    | PageStateCommand
    | TierCommand
    | QueueCommand
)


def required_entry_version(command: PartitionCommand) -> int:
    """Return the format version that the log entry for `command` must have. The cluster version must allow it."""
    if isinstance(command, QueueCommand):
        return max(map(_version_of_op, command.ops), default=QUEUE_VERSION)
    if isinstance(command, CompactCommand):
        return COMPACT_COMMAND_VERSION
    if isinstance(command, TierCommand):
        return TIER_VERSION
    if isinstance(command, DeduplicationWindowCommand) and command.window.counts_only_generated:
        return WHOLE_LOG_VERSION
    if isinstance(command, PageStateCommand):
        return PAGE_VERSION
    if isinstance(command, DemoteCommand | MirrorDivergenceCommand) or (
        isinstance(command, FenceMirrorCommand) and command.epoch
    ):
        return DEMOTE_VERSION
    return MIRROR_VERSION if isinstance(command, FenceMirrorCommand) else VERSION


def _version_of_op(op: QueueOp) -> int:
    match op:
        case Settle():
            return SWEEP_VERSION if op.undelivered else QUEUE_VERSION
        case Grant():
            return SWEEP_VERSION if op.run_max else QUEUE_VERSION
        case Enqueue():
            if op.sizes or (op.options and any(options.priority > BASIC_PRIORITY_MAX for options in op.options)):
                return DUE_VERSION
            if op.is_gap:
                return MIRROR_VERSION
            return RESERVE_VERSION if op.hidden else QUEUE_VERSION
        case Configure():
            return _version_of_settings(op.settings)
        case Sweep():
            return DUE_VERSION if op.keep_bytes or op.due_by_ms else SWEEP_VERSION
        case Seek(keeps_records=True):
            return WHOLE_LOG_VERSION
        case Seek():
            return DUE_VERSION if op.forgets_ids else QUEUE_VERSION
        case ChangeLeaseDeadline():
            return SWEEP_VERSION
        case MarkDeadLettersRouted(parked_ticks=ticks) if ticks:
            return PARKINGS_VERSION
        case Drop():
            return DEPTHS_VERSION
        case AckInTransaction():
            return RESERVE_VERSION
        case AlignWithMirrorSource():
            return ALIGN_VERSION
        case _:
            return QUEUE_VERSION


def _version_of_settings(settings: QueueSettings) -> int:
    if settings.rules >= WHOLE_LOG_RULES:
        return WHOLE_LOG_VERSION
    if settings.is_share:
        return SHARE_VERSION
    if settings.rules >= DUE_RULES or settings.early_key_retries or settings.dead_letter_on_receive:
        return DUE_VERSION
    if settings.rules >= TIMED_RULES:
        return TIMED_VERSION
    if settings.needs_sweeps:
        return SWEEP_VERSION
    if settings.rules:
        return RULES_VERSION
    return SHARES_VERSION if settings.drain_parts > 1 else QUEUE_VERSION


def encode(command: PartitionCommand) -> bytes:
    """Encode `command` as an entry body of version ``required_entry_version(command)``."""
    match command:
        case QueueCommand():
            message = storage_pb2.PartitionCommand(queue=command_to_proto(command))
        case TickCommand():
            message = storage_pb2.PartitionCommand(tick=storage_pb2.TickCommand())
        case TrimCommand():
            message = storage_pb2.PartitionCommand(trim=to_fields(command))
        case DeduplicationWindowCommand(window):
            message = storage_pb2.PartitionCommand(window=to_fields(window))
        case CompactCommand():
            message = storage_pb2.PartitionCommand(fold=to_fields(command))
        case FenceMirrorCommand():
            message = storage_pb2.PartitionCommand(fence_mirror=to_fields(command))
        case DemoteCommand():
            message = storage_pb2.PartitionCommand(demote=to_fields(command))
        case MirrorDivergenceCommand():
            message = storage_pb2.PartitionCommand(comparison=to_fields(command))
        case PageStateCommand():
            message = storage_pb2.PartitionCommand(page=storage_pb2.PageCommand())
        case OffloadCommand():
            message = storage_pb2.PartitionCommand(offload=to_fields(command))
        case EvictCommand():
            message = storage_pb2.PartitionCommand(evict=to_fields(command))
        case ExpireSegmentsCommand():
            message = storage_pb2.PartitionCommand(expire_segments=to_fields(command))
        case ResetManifestCommand():
            message = storage_pb2.PartitionCommand(reset_manifest=to_fields(command))
    return message.SerializeToString()


def decode(body: bytes, version: int) -> PartitionCommand:
    """Decode an entry's body. Raises PoisonEntry if this release does not understand all of it."""
    if not VERSION <= version <= NEWEST_VERSION:
        raise PoisonEntry(
            f"a command of version {version}, but this node supports only up to {NEWEST_VERSION} and must be upgraded"
        )
    try:
        message = parse_strictly(storage_pb2.PartitionCommand, body)
    except ValueError as error:
        raise PoisonEntry(f"a command that cannot be read: {error}") from None
    try:
        command = _read(message)
    except ValueError as error:
        raise PoisonEntry(str(error)) from None
    if version != required_entry_version(command):
        raise PoisonEntry(f"a {type(command).__name__} that is wrongly marked as command version {version}")
    return command


def _read(message: storage_pb2.PartitionCommand) -> PartitionCommand:
    """Convert a message to its command. Raises ValueError if it is invalid."""
    match message.WhichOneof("command"):
        case "queue":
            return command_from_proto(message.queue)
        case "tick":
            return TickCommand()
        case "trim":
            return from_message(TrimCommand, message.trim)
        case "window":
            if not (message.window.count and message.window.age_ms):
                raise ValueError("a deduplication window whose maximum number of ids or maximum age is 0")
            return DeduplicationWindowCommand(from_message(Window, message.window))
        case "fold":
            return checked_compact_command(from_message(CompactCommand, message.fold))
        case "fence_mirror":
            return FenceMirrorCommand(message.fence_mirror.epoch)
        case "demote":
            return DemoteCommand(message.demote.epoch)
        case "comparison":
            return MirrorDivergenceCommand(message.comparison.comparison)
        case "page":
            return PageStateCommand()
        case "offload":
            return OffloadCommand(
                from_message(RemoteSegment, message.offload.segment).validate(), message.offload.cluster_id
            )
        case "evict":
            return from_message(EvictCommand, message.evict)
        case "expire_segments":
            return from_message(ExpireSegmentsCommand, message.expire_segments)
        case "reset_manifest":
            return from_message(ResetManifestCommand, message.reset_manifest)
        case _:
            raise ValueError("an empty command")


def checked_compact_command(target: CompactCommand) -> CompactCommand:
    """Validate a log compaction command and return it. Raises ValueError if its offsets contradict each other."""
    offsets = [point.before for point in target.points]
    if not target.index or target.deletions_before > target.before or offsets != sorted({*offsets}):
        raise ValueError(f"a log compaction command with an invalid log index or inconsistent offsets: {target}")
    if offsets and not target.deletions_before < offsets[0] <= offsets[-1] <= target.before:
        raise ValueError(f"a log compaction command whose tombstone checkpoint offsets are out of range: {target}")
    return target
