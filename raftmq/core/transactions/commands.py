"""The commands of transaction coordinators, which are the bodies of COMMAND entries.

The format of each version must never change, so a new command needs a new version. One entry holds the changes that
arrived in one pass of the leader's event loop. The outcome of each is decided when it is applied, identically on every
replica.
"""

from __future__ import annotations

from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, ProducerId
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.consumer_groups.commands import topic_partition_from_proto, topic_partition_to_proto
from raftmq.core.consumer_groups.coordinator_machine import decode_command
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.records.state_machine import parse_strictly
from raftmq.internal.v1 import storage_pb2, transactions_pb2

VERSION = 1
NUMBERED_VERSION = 2
"""The version of commands that end a transaction with a numbered marker, or that request one."""


@frozen
class TakeOverId:
    """Assigns a transactional id to a producer that starts or restarts, which fences the previous producer."""

    timeout_ms: int
    new_producer_id: ProducerId
    expected_producer_id: int = 0
    """The producer that must currently hold the id. 0 accepts any."""
    expected_epoch: int = 0


@frozen
class Enlist:
    producer_id: int
    producer_epoch: int
    partitions: tuple[TopicPartition, ...] = ()
    groups: tuple[str, ...] = ()


@frozen
class End:
    producer_id: int
    producer_epoch: int
    commit: bool
    new_producer_id: ProducerId
    keep_epoch: bool = False
    numbered: bool = False
    """Whether the transaction marker gets a number, which applies only with `keep_epoch`. See ``transaction.End``."""


@frozen
class Abort:
    """Aborts the open transaction of this producer, or of any producer if `producer_id` is 0."""

    new_producer_id: ProducerId
    producer_id: int = 0
    producer_epoch: int = 0


@frozen
class MarkComplete:
    """Records that a transaction is complete: all its partitions and consumer groups have applied the commit
    or abort.
    """

    producer_id: int
    producer_epoch: int
    number: int = 0


@frozen
class ExpireId:
    """Expires a transactional id, unless it has an unfinished transaction or was used after `unused_since`, which is a
    time on the log's monotonic clock.
    """

    unused_since: int


Change = TakeOverId | Enlist | End | Abort | MarkComplete | ExpireId


@frozen
class TrimLog:
    """Allows the Raft log entries before the index `raft_start` to be deleted, since the persisted state
    covers them.
    """

    raft_start: LogIndex


@frozen
class Changes:
    """The transaction changes in one log entry, each paired with its transactional id."""

    changes: tuple[tuple[str, Change], ...]


TransactionsCommand = TrimLog | Changes

_CLASSES: dict[str, type[Change]] = {
    "begin": TakeOverId, "enlist": Enlist, "end": End, "abort": Abort, "finish": MarkComplete, "forget": ExpireId,
}  # fmt: skip
"""The change classes, keyed by their fields in ``TransactionChange``."""
_FIELDS = {cls: name for name, cls in _CLASSES.items()}


def format_version_of(command: TransactionsCommand) -> int:
    """Return the format version that the log entry for `command` must have. The cluster version must allow it."""
    changes = command.changes if isinstance(command, Changes) else ()
    return NUMBERED_VERSION if any(_has_marker_number(change) for _, change in changes) else VERSION


def _has_marker_number(change: Change) -> bool:
    return (isinstance(change, End) and change.numbered) or (isinstance(change, MarkComplete) and change.number > 0)


def encode(command: TransactionsCommand) -> bytes:
    match command:
        case TrimLog(raft_start):
            message = transactions_pb2.TransactionsCommand(trim=storage_pb2.TrimCommand(raft_start=raft_start))
        case Changes(changes):
            message = transactions_pb2.TransactionsCommand(changes=transactions_pb2.TransactionChanges())
            message.changes.changes.extend(_change_to_proto(name, change) for name, change in changes)
    return message.SerializeToString()


def decode(body: bytes, version: int) -> TransactionsCommand:
    """Decode an entry's body. Raises PoisonEntry if this release does not understand all of it."""
    return decode_command(
        lambda: _read(parse_strictly(transactions_pb2.TransactionsCommand, body)),
        version,
        range(VERSION, NUMBERED_VERSION + 1),
        format_version_of,
    )


def _read(message: transactions_pb2.TransactionsCommand) -> TransactionsCommand:
    """Convert a message to its command. Raises ValueError if it is invalid."""
    match message.WhichOneof("command"):
        case "trim":
            return TrimLog(LogIndex(message.trim.raft_start))
        case "changes":
            return Changes(tuple((change.id, _change_from_proto(change)) for change in message.changes.changes))
        case _:
            raise ValueError("a transaction command has no content")


def _change_to_proto(name: str, change: Change) -> transactions_pb2.TransactionChange:
    content: Any = to_fields(change)
    if isinstance(change, Enlist):
        content["partitions"] = [topic_partition_to_proto(key) for key in change.partitions]
    return transactions_pb2.TransactionChange(id=name, **{_FIELDS[type(change)]: content})


def _change_from_proto(message: transactions_pb2.TransactionChange) -> Change:
    name = message.WhichOneof("change")
    if name is None or not message.id:
        raise ValueError("a transaction command contains a change without content or without a transactional id")
    content = getattr(message, name)
    if name == "enlist":
        partitions = tuple(topic_partition_from_proto(key) for key in content.partitions)
        return from_message(Enlist, content, partitions=partitions)
    return from_message(_CLASSES[name], content)
