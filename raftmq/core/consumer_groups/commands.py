"""The commands of consumer groups, which are the bodies of COMMAND entries.

The format of each version must never change, so a new command needs a new version. One entry holds the changes that
arrived in one pass of the leader's event loop. The outcome of each is decided when it is applied, identically on every
replica.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, ProducerId
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.consumer_groups.coordinator_machine import decode_command
from raftmq.core.consumer_groups.types import Assignor, ClassicMembers, Member, Position, TopicMetadata, TopicPartition
from raftmq.core.records.state_machine import parse_strictly
from raftmq.internal.v1 import groups_pb2, storage_pb2

VERSION = 1
"""The version of all commands that need none of the versions below."""
RESTING_VERSION = 2
"""Commands that mark a group as empty or expire it."""
CLASSIC_VERSION = 3
"""Commands about members that use Kafka's protocol."""
REWIND_VERSION = 4
"""Commands with a commit that may move an offset backwards."""
UNREAD_VERSION = 5
"""Commands that delete offsets while the group has members."""
TRANSACTION_VERSION = 6
"""Commands that commit offsets in a transaction, or end a transaction."""
NUMBERED_VERSION = 7
"""Commands that end a transaction with a numbered marker."""
RANGE_VERSION = 8
"""Commands that select the range assignor."""
VOTE_VERSION = 9
"""Commands in which a member votes for an assignor."""
FORWARDED_VERSION = 10
"""Commands with a commit that must not move an offset backwards in a classic group."""
_VERSIONS = range(VERSION, FORWARDED_VERSION + 1)


@frozen
class Join:
    """Adds a member to a consumer group, or updates the topics or settings of an existing member. `assignor`
    replaces the group's partition assignor. From cluster version 16 on, it is None, and the members vote instead.
    """

    member: Member
    assignor: Assignor | None
    facts: tuple[TopicMetadata, ...]


@frozen
class Leave:
    member_id: str


@frozen
class ExpireMember:
    """Removes a member that missed its heartbeats or did not give up revoked partitions."""

    member_id: str
    reason: str


@frozen
class ConfirmRevocation:
    """Confirms that a group member has stopped reading the revoked `partitions`, so that they can be reassigned.
    `member_epoch` is the latest epoch that the member has seen.
    """

    member_id: str
    member_epoch: int
    partitions: tuple[TopicPartition, ...]


@frozen
class Commit:
    """Commits offsets for a consumer group. `member_id` is empty for a consumer that is not a member of the group."""

    member_id: str
    epoch: int
    offsets: tuple[tuple[TopicPartition, Position], ...]
    rewind: bool = False
    """Whether offsets below the committed ones are accepted."""
    producer_id: ProducerId = ProducerId(0)
    """The offsets take effect when this producer's transaction commits. 0 means immediately."""
    producer_epoch: int = 0
    forbids_rewind: bool = False
    """Whether they are rejected even in a classic group, which otherwise accepts them without `rewind`."""


@frozen
class EndTransaction:
    """Applies or discards the offsets that a consumer group committed in a producer's transaction."""

    producer_id: ProducerId
    producer_epoch: int
    """The producer's epoch from this point on."""
    commit: bool
    is_new_epoch: bool = False
    """Whether the transaction had an earlier epoch. If so, one that is open in this epoch is its successor and stays
    open.
    """
    number: int = 0
    """Distinguishes transactions that keep their epoch: see ``transactions.transaction.End``."""


@frozen
class TopicsChanged:
    """Updates the metadata of the topics that a consumer group subscribes to. The topics in `deleted` no
    longer exist.
    """

    facts: tuple[TopicMetadata, ...]
    deleted: tuple[int, ...]


@frozen
class SetOffsets:
    offsets: tuple[tuple[TopicPartition, Position], ...]


@frozen
class DeleteOffsets:
    """Deletes committed offsets of a consumer group.

    `unread_in` is the group generation in which no member reads these partitions. If it is 0, the group must be empty.
    """

    partitions: tuple[TopicPartition, ...]
    unread_in: int = 0


@frozen
class DeleteGroup:
    """Deletes a consumer group and its offsets."""


@frozen
class MarkEmpty:
    """Records that a consumer group has no members, which starts its expiry timer unless that is running already."""


@frozen
class ExpireGroup:
    """Deletes an expired consumer group and its offsets, provided that it has been empty since `resting_since` and has
    had no offset commit after `as_of`.

    Both times are log ticks.
    """

    resting_since: int
    as_of: int


@frozen
class SetClassicMembers:
    """Replaces the consumer group's members that use Kafka's classic rebalance protocol. None means that there are
    none.
    """

    members: ClassicMembers | None


Change = (
    SetClassicMembers
    | MarkEmpty
    | ExpireGroup
    | Join
    | Leave
    | ExpireMember
    | ConfirmRevocation
    | Commit
    | EndTransaction
    | TopicsChanged
    | SetOffsets
    | DeleteOffsets
    | DeleteGroup
)


@frozen
class TrimRaftLog:
    """Allows the Raft log entries before the index `raft_start` to be deleted, since the persisted state
    covers them.
    """

    raft_start: LogIndex


@frozen
class Changes:
    """The consumer group changes in one log entry, each paired with the name of its group."""

    changes: tuple[tuple[str, Change], ...]


GroupsCommand = TrimRaftLog | Changes


def required_entry_version(command: GroupsCommand) -> int:
    """Return the format version that the log entry for `command` must have. The cluster version must allow it."""
    changes = command.changes if isinstance(command, Changes) else ()
    if any(isinstance(change, Commit) and change.forbids_rewind for _, change in changes):
        return FORWARDED_VERSION
    if any(isinstance(change, Join) and change.member.vote for _, change in changes):
        return VOTE_VERSION
    if any(isinstance(change, Join) and change.assignor is Assignor.RANGE for _, change in changes):
        return RANGE_VERSION
    if any(isinstance(change, EndTransaction) and change.number for _, change in changes):
        return NUMBERED_VERSION
    if any(isinstance(change, EndTransaction) or _is_transactional(change) for _, change in changes):
        return TRANSACTION_VERSION
    if any(isinstance(change, DeleteOffsets) and change.unread_in for _, change in changes):
        return UNREAD_VERSION
    if any(isinstance(change, Commit) and change.rewind for _, change in changes):
        return REWIND_VERSION
    if any(isinstance(change, SetClassicMembers) for _, change in changes):
        return CLASSIC_VERSION
    if any(isinstance(change, MarkEmpty | ExpireGroup) for _, change in changes):
        return RESTING_VERSION
    return VERSION


def _is_transactional(change: Change) -> bool:
    return isinstance(change, Commit) and change.producer_id > 0


def encode(command: GroupsCommand) -> bytes:
    """Encode `command` as an entry body of version ``required_entry_version(command)``."""
    match command:
        case TrimRaftLog(raft_start):
            message = groups_pb2.GroupsCommand(trim=storage_pb2.TrimCommand(raft_start=raft_start))
        case Changes(changes):
            message = groups_pb2.GroupsCommand(changes=groups_pb2.GroupChanges())
            for group, change in changes:
                message.changes.changes.append(_change_to_proto(group, change))
    return message.SerializeToString()


def decode(body: bytes, version: int) -> GroupsCommand:
    """Decode an entry's body. Raises PoisonEntry if this release does not understand all of it."""
    return decode_command(
        lambda: _read(parse_strictly(groups_pb2.GroupsCommand, body)), version, _VERSIONS, required_entry_version
    )


def _read(message: groups_pb2.GroupsCommand) -> GroupsCommand:
    """Convert a message to its command. Raises ValueError if it is invalid."""
    match message.WhichOneof("command"):
        case "trim":
            return TrimRaftLog(LogIndex(message.trim.raft_start))
        case "changes":
            return Changes(tuple((change.group, _change_from_proto(change)) for change in message.changes.changes))
        case _:
            raise ValueError("a consumer group command has no content")


_CLASSES: dict[str, type[Change]] = {
    "join": Join,
    "leave": Leave,
    "expire": ExpireMember,
    "confirm": ConfirmRevocation,
    "commit": Commit,
    "end_transaction": EndTransaction,
    "topics_changed": TopicsChanged,
    "set_offsets": SetOffsets,
    "delete_offsets": DeleteOffsets,
    "delete_group": DeleteGroup,
    "classic": SetClassicMembers,
    "rest": MarkEmpty,
    "forget": ExpireGroup,
}
"""The change classes, keyed by their fields in ``GroupChange``."""
_FIELDS = {cls: name for name, cls in _CLASSES.items()}


def _change_to_proto(group: str, change: Change) -> groups_pb2.GroupChange:
    content: Any
    match change:
        case Join(member, assignor, facts):
            content = {**to_fields(member), "assignor": assignor or 0, "facts": topic_metadata_to_proto(facts)}
            del content["joined_epoch"]
        case Commit(member_id, epoch, offsets, rewind, producer_id, producer_epoch, forbids_rewind):
            content = groups_pb2.CommitOffsets(
                member_id=member_id,
                member_epoch=epoch,
                offsets=offsets_to_proto(offsets),
                rewind=rewind,
                producer_id=producer_id,
                producer_epoch=producer_epoch,
                forbids_rewind=forbids_rewind,
            )
        case TopicsChanged(facts, deleted):
            content = groups_pb2.TopicsChanged(facts=topic_metadata_to_proto(facts), deleted=deleted)
        case SetOffsets(offsets):
            content = groups_pb2.SetOffsets(offsets=offsets_to_proto(offsets))
        case SetClassicMembers(members):
            content = classic_members_to_proto(members)
        case _:
            content = to_fields(change)
    return groups_pb2.GroupChange(group=group, **{_FIELDS[type(change)]: content})


def _change_from_proto(message: groups_pb2.GroupChange) -> Change:
    name = message.WhichOneof("change")
    if name is None:
        raise ValueError("a consumer group command contains a change without content")
    content = getattr(message, name)
    match name:
        case "join":
            if not content.member_id or not content.topics:
                raise ValueError("a joining group member must have an id and subscribe to at least one topic")
            member = from_message(Member, content, joined_epoch=0, vote=content.vote and Assignor(content.vote))
            assignor = Assignor(content.assignor) if content.assignor else None
            return Join(member, assignor, topic_metadata_from_proto(content.facts))
        case "commit":
            offsets = offsets_from_proto(content.offsets)
            producer_id = ProducerId(content.producer_id)
            options = content.rewind, producer_id, content.producer_epoch, content.forbids_rewind
            return Commit(content.member_id, content.member_epoch, offsets, *options)
        case "topics_changed":
            return TopicsChanged(topic_metadata_from_proto(content.facts), tuple(content.deleted))
        case "set_offsets":
            return SetOffsets(offsets_from_proto(content.offsets))
        case "classic":
            return SetClassicMembers(classic_members_from_proto(content))
        case _:
            return from_message(_CLASSES[name], content)


def classic_members_to_proto(members: ClassicMembers | None) -> groups_pb2.ClassicGroup:
    return groups_pb2.ClassicGroup.FromString(b"" if members is None else members.content)


def classic_members_from_proto(message: groups_pb2.ClassicGroup) -> ClassicMembers | None:
    if not message.members:
        return None
    names = frozenset(member.member_id for member in message.members)
    return ClassicMembers(message.generation, names, message.SerializeToString())


def topic_metadata_to_proto(facts: Iterable[TopicMetadata]) -> list[groups_pb2.TopicFacts]:
    return [
        groups_pb2.TopicFacts(
            name=topic.name,
            topic_id=topic.topic_id,
            partitions=topic.partitions,
            racks=[groups_pb2.PartitionRacks(racks=sorted(racks)) for racks in topic.racks],
        )
        for topic in facts
    ]


def topic_metadata_from_proto(messages: Iterable[groups_pb2.TopicFacts]) -> tuple[TopicMetadata, ...]:
    return tuple(
        from_message(TopicMetadata, message, racks=tuple(frozenset(racks.racks) for racks in message.racks))
        for message in messages
    )


def topic_partition_to_proto(key: TopicPartition) -> groups_pb2.PartitionKey:
    return groups_pb2.PartitionKey(topic_id=key.topic_id, partition=key.partition)


def topic_partition_from_proto(message: groups_pb2.PartitionKey) -> TopicPartition:
    return TopicPartition(message.topic_id, message.partition)


def offsets_to_proto(offsets: Iterable[tuple[TopicPartition, Position]]) -> list[groups_pb2.OffsetToSet]:
    return [
        groups_pb2.OffsetToSet(
            partition=topic_partition_to_proto(key),
            offset=position.offset,
            metadata=position.metadata,
            leader_epoch=position.leader_epoch,
        )
        for key, position in offsets
    ]


def offsets_from_proto(messages: Iterable[groups_pb2.OffsetToSet]) -> tuple[tuple[TopicPartition, Position], ...]:
    return tuple(
        (
            topic_partition_from_proto(message.partition),
            Position(message.offset, message.metadata, message.leader_epoch),
        )
        for message in messages
    )
