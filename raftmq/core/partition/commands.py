"""Commands of a partition: bodies of its COMMAND entries. Frozen per version; a new command needs a new version.

Commands carry no offsets that a leader has given away, so they are requests: what becomes of one is decided when it is
applied, by every replica alike.
"""

from __future__ import annotations

from raftmq.common.frozen import frozen
from raftmq.common.ids import LogIndex, Offset
from raftmq.common.protobuf import from_message, to_fields
from raftmq.core.partition.message_ids import Window
from raftmq.core.partition.queues.codec import command_from_proto, command_to_proto
from raftmq.core.partition.queues.commands import (
    Configure,
    Drop,
    Enqueue,
    Grant,
    QueueCommand,
    QueueOp,
    Reserve,
    Retime,
    Routed,
    Settle,
    Sweep,
)
from raftmq.core.partition.queues.settings import TIMED_RULES
from raftmq.core.records.state import PoisonEntry, parse_strictly
from raftmq.internal.v1 import storage_pb2

VERSION = 1
"""Of ticks, trims and windows."""
QUEUE_VERSION = 2
"""Of what is asked of queue groups."""
PARKINGS_VERSION = 3
"""The same, where it tells which parking of a record a copy was made of."""
SHARES_VERSION = 4
"""The same, where a drain rate is one of several partitions together."""
DEPTHS_VERSION = 5
"""The same, where a group that has too much before it loses some of it."""
RULES_VERSION = 6
"""The same, where a group is told to go by newer rules (``queues.settings.RULES``)."""
RESERVE_VERSION = 7
"""The same, where messages are acknowledged in transactions, or offsets have none because of transactions."""
COMPACT_COMMAND_VERSION = 7
"""Of a fold. Leaders may propose it from cluster version ``metadata.features.COMPACTION`` on."""
SWEEP_VERSION = 8
"""Of what is asked of queue groups, where records are swept, released undelivered, granted in runs or given deadlines
of their own, or a group gets settings that came with that. From ``metadata.features.SWEEPS`` on."""
TIMED_VERSION = 9
"""The same, where a group is told to keep the times of first deliveries. From ``features.FIRST_DELIVERIES`` on."""
NEWEST_VERSION = TIMED_VERSION


@frozen
class TickCommand:
    """Time passes without records; the entry's own stamps say how much. Proposed only when something is due."""


@frozen
class TrimCommand:
    """Records before `log_start_offset` can no longer be read; entries before `raft_start` are not needed any more."""

    log_start_offset: Offset
    raft_start: LogIndex = LogIndex(0)
    """Never above the entry that holds `log_start_offset`; 0: as before."""
    makes_room: bool = False
    """The batch behind it needs the room: it does not wait until queue groups know what goes."""


@frozen
class WindowCommand:
    """Message ids are remembered so long from here on."""

    window: Window


@frozen
class CompactionPoint:
    """A fold up to `before`, proposed at `wall_ms` by the log's clock."""

    before: Offset
    wall_ms: int


@frozen
class CompactCommand:
    """Of the records before `before` no more than the newest of each key is needed from here on, and of those before
    `deletions_before` no deletions. What replicas make of it, and when: ``partition.compaction``."""

    before: Offset
    index: LogIndex
    """The entry that holds `before`: those before it may leave the log."""
    deletions_before: Offset = Offset(0)
    """At most `before`."""
    points: tuple[CompactionPoint, ...] = ()
    """Ascending."""


PartitionCommand = TickCommand | TrimCommand | WindowCommand | CompactCommand | QueueCommand


def version_of(command: PartitionCommand) -> int:
    """The one version in which `command` may be proposed, once the cluster version allows it."""
    if isinstance(command, CompactCommand):
        return COMPACT_COMMAND_VERSION
    if not isinstance(command, QueueCommand):
        return VERSION
    return max((_version_of_op(op) for op in command.ops), default=QUEUE_VERSION)


def _version_of_op(op: QueueOp) -> int:
    match op:
        case Configure(settings=settings) if settings.rules >= TIMED_RULES:
            return TIMED_VERSION
        case Sweep() | Retime() | Settle(undelivered=True):
            return SWEEP_VERSION
        case Grant(run_max=run_max) if run_max:
            return SWEEP_VERSION
        case Configure(settings=settings) if settings.needs_sweeps:
            return SWEEP_VERSION
        case Routed(parked_ticks=ticks) if ticks:
            return PARKINGS_VERSION
        case Configure(settings=settings) if settings.rules:
            return RULES_VERSION
        case Configure(settings=settings) if settings.drain_parts > 1:
            return SHARES_VERSION
        case Drop():
            return DEPTHS_VERSION
        case Reserve():
            return RESERVE_VERSION
        case Enqueue(hidden=hidden) if hidden:
            return RESERVE_VERSION
        case _:
            return QUEUE_VERSION


def encode(command: PartitionCommand) -> bytes:
    """The body of `command`, of the version that ``version_of`` says."""
    match command:
        case TickCommand():
            message = storage_pb2.PartitionCommand(tick=storage_pb2.TickCommand())
        case TrimCommand():
            message = storage_pb2.PartitionCommand(trim=to_fields(command))
        case WindowCommand(window):
            message = storage_pb2.PartitionCommand(window=to_fields(window))
        case CompactCommand():
            message = storage_pb2.PartitionCommand(fold=to_fields(command))
        case QueueCommand():
            message = storage_pb2.PartitionCommand(queue=command_to_proto(command))
    return message.SerializeToString()


def decode(body: bytes, version: int) -> PartitionCommand:
    """The command in an entry's body. Raises PoisonEntry where this version does not understand all of it."""
    if not VERSION <= version <= NEWEST_VERSION:
        raise PoisonEntry(
            f"a command of version {version}; this node understands {NEWEST_VERSION} and must be upgraded"
        )
    try:
        message = parse_strictly(storage_pb2.PartitionCommand, body)
    except ValueError as error:
        raise PoisonEntry(f"a command that cannot be read: {error}") from None
    try:
        command = _read(message)
    except ValueError as error:
        raise PoisonEntry(str(error)) from None
    if version != version_of(command):
        raise PoisonEntry(f"a {type(command).__name__} in a command of version {version}")
    return command


def _read(message: storage_pb2.PartitionCommand) -> PartitionCommand:
    """Raises ValueError."""
    match message.WhichOneof("command"):
        case "tick":
            return TickCommand()
        case "trim":
            return from_message(TrimCommand, message.trim)
        case "window":
            if not (message.window.count and message.window.age_ms):
                raise ValueError("a window in which nothing is remembered")
            return WindowCommand(from_message(Window, message.window))
        case "fold":
            return checked_compact_command(from_message(CompactCommand, message.fold))
        case "queue":
            return command_from_proto(message.queue)
        case _:
            raise ValueError("a command without content")


def checked_compact_command(target: CompactCommand) -> CompactCommand:
    """`target`. Raises ValueError where it contradicts itself."""
    offsets = [point.before for point in target.points]
    if not target.index or target.deletions_before > target.before or offsets != sorted({*offsets}):
        raise ValueError(f"a fold that cannot be: {target}")
    if offsets and not target.deletions_before < offsets[0] <= offsets[-1] <= target.before:
        raise ValueError(f"a fold with points that cannot be: {target}")
    return target
