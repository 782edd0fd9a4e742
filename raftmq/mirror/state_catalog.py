"""Lists every kind of state that a cluster replicates, and says what a mirror and a definitions file do with it.

A test fails if a field of the cluster metadata, or a kind of row of a state machine, is missing here. So a new feature
must decide how a standby gets it, or name the limit that every promotion then prints.

Backups and restore points need no such decision, because they copy the whole metadata and every row of every state
machine. They add no state to the cluster.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from raftmq.mirror import definitions
from raftmq.mirror.definitions import DefinitionKind
from raftmq.mirror.findings import Finding, Kind


class FileFormat(Enum):
    """The formats of definitions files, which ``raftmq.server.definitions`` reads."""

    RAFTMQ = auto()
    RABBITMQ_EXPORT = auto()
    """The management API's export, which has no topics but AMQP queues. RabbitMQ's own also has users and ACLs."""


@dataclass(frozen=True)
class StateCategory:
    """A kind of state that clients can observe."""

    kind: Kind
    stored_in: str
    """The fields and row kinds that hold it, separated by spaces."""
    definition: DefinitionKind[Any] | None = None
    """Exports and applies it. ``definition_sync`` compares it."""
    copied_by: str = ""
    """Otherwise, the module of this package that copies it."""
    compared_by: str = ""
    """The module of this package that reports its differences."""
    option: Kind | None = None
    """The value of ``--include`` without which it is not copied."""
    limit: str = ""
    """What is not copied or compared, for users."""
    applies_to_kafka: bool = False
    """Whether a Kafka source has the limit too."""
    files: Collection[FileFormat] = ()
    """The formats of definitions files that carry it. They carry no records, positions or secrets of a cluster."""


_ALL_FORMATS = tuple(FileFormat)


STATES = (
    StateCategory(
        Kind.TOPICS,
        "MetadataImage.topics TopicRecord.name TopicRecord.partitions PartitionRecord.partition StateKind.APPLIED "
        "StateKind.QUEUE_HELD StateKind.QUEUE_HELD_PAGE",
        copied_by="partition_copier",
        compared_by="runner",
        files=_ALL_FORMATS,
    ),
    StateCategory(
        Kind.SETTINGS,  # including the label that makes a topic an AMQP stream, whose consumers store no offsets
        "TopicRecord.settings TopicRecord.replication_factor",
        copied_by="topic_sync",
        compared_by="topic_sync",
        limit="The replication factor, min_in_sync_replicas, unused_ms, LogAppendTime and the settings of tiered "
        "storage are not copied.",
        applies_to_kafka=True,
        files=_ALL_FORMATS,
    ),
    StateCategory(
        Kind.QUEUE_GROUPS,
        "MetadataImage.queue_groups QueueGroupRecord.name QueueGroupRecord.settings StateKind.QUEUE_GROUP",
        copied_by="topic_sync",
        compared_by="topic_sync",
        limit="Transient AMQP queues are not copied, and neither are their bindings.",
        files=_ALL_FORMATS,
    ),
    StateCategory(
        Kind.SHARE_GROUP_CONFIGS,
        "MetadataImage.share_groups",
        limit="The configs of Kafka share groups are not copied. Their queue groups are, with all settings, so the "
        "configs are missing only for topics that a group subscribes to later.",
    ),
    StateCategory(
        Kind.OFFSETS,
        "StateKind.CONSUMER_GROUP StateKind.COMMITTED_OFFSET",
        copied_by="offset_sync",
        compared_by="offset_sync",
        limit="A committed offset that is deleted in the source stays in the copy.",
        applies_to_kafka=True,
    ),
    StateCategory(Kind.OFFSETS_AHEAD, "", compared_by="offset_sync"),
    StateCategory(Kind.ACKNOWLEDGEMENTS, "StateKind.QUEUE_OPEN", copied_by="queue_sync", compared_by="topic_sync"),
    StateCategory(
        Kind.DEAD_LETTERS,
        "StateKind.QUEUE_PARKED StateKind.QUEUE_PARKED_PAGE",
        copied_by="queue_sync",
        compared_by="topic_sync",
    ),
    StateCategory(
        Kind.VIRTUAL_HOSTS,
        "MetadataImage.virtual_hosts MetadataImage.virtual_host_settings",
        definitions.VirtualHosts(),
        files=_ALL_FORMATS,
    ),
    StateCategory(
        Kind.EXCHANGES,  # consistent hashing depends only on the label and the bindings, not on their order
        "MetadataImage.exchanges ExchangeRecord.name ExchangeRecord.kind ExchangeRecord.alternate ExchangeRecord.label",
        definitions.Exchanges(),
        files=_ALL_FORMATS,
    ),
    StateCategory(Kind.BINDINGS, "ExchangeRecord.bindings", definitions.Bindings(), files=_ALL_FORMATS),
    StateCategory(Kind.POLICIES, "MetadataImage.policies", definitions.Policies(), files=[FileFormat.RABBITMQ_EXPORT]),
    StateCategory(
        Kind.USERS,
        "MetadataImage.users Users.by_name",
        definitions.Users(),
        option=Kind.USERS,
        limit="Users and their passwords are not copied.",
        applies_to_kafka=True,
        files=[FileFormat.RAFTMQ],
    ),
    StateCategory(
        Kind.ACCESS_KEYS,
        "Users.keys",
        definitions.AccessKeys(),
        option=Kind.USERS,
        limit="The access keys of SQS and SNS clients are not copied.",
    ),
    StateCategory(
        Kind.ACLS,
        "MetadataImage.rules",
        definitions.Acls(),
        option=Kind.ACLS,
        limit="ACLs are not copied.",
        applies_to_kafka=True,
        files=[FileFormat.RAFTMQ],
    ),
    StateCategory(
        Kind.QUOTAS,
        "MetadataImage.quotas",
        definitions.Quotas(),
        option=Kind.QUOTAS,
        limit="Quotas are not copied.",
        applies_to_kafka=True,
    ),
    StateCategory(
        Kind.SECRETS,
        "Users.secret Users.session_key_fingerprint Users.ended Users.seals_since_ms",
        limit="Sessions are not copied, because each cluster signs with its own secret. A secured cluster trusts the "
        "senders, SQS ids and dead-letter origins of copied messages only if the source had signed them, and an "
        "administrator ran the mirror.",
    ),
    StateCategory(
        Kind.APPEND_TIMES,
        "PartitionRecord.added_ms",
        limit="Retention, TTLs and queue delays count from the time of copying. The times at which partitions were "
        "added are not copied.",
        applies_to_kafka=True,
    ),
    StateCategory(
        Kind.DELIVERIES,
        "StateKind.QUEUE_LEASE StateKind.QUEUE_RECORDS",
        limit="Messages in flight are delivered again, and delivery counts and retry delays start over, because they "
        "belong to the source's leases. Dead letters keep their counts. A message that was not sent through SQS gets a "
        "new SQS MessageId.",
    ),
    StateCategory(
        Kind.DEDUPLICATION,
        "StateKind.PRODUCER StateKind.MESSAGE_ID StateKind.MESSAGE_ID_PAGE StateKind.QUEUE_PROCESSED",
        limit="Producer ids, deduplication ids and processed keys are not copied, because they are not part of the "
        "records. A message that is sent to both clusters is stored twice.",
        applies_to_kafka=True,
    ),
    StateCategory(
        Kind.TRANSACTIONS,
        "StateKind.TRANSACTION StateKind.PENDING_OFFSETS StateKind.ABORTED",
        limit="Open and aborted transactions are not copied.",
        applies_to_kafka=True,
    ),
)
"""In the order in which definitions must be applied."""

KAFKA_STATES = (StateCategory(Kind.SHARE_GROUPS, "", limit="Share groups and the metadata of offsets are not copied."),)

LOCAL: Mapping[str, str] = {
    "It describes the cluster's own nodes, and where its replicas are.": (
        "MetadataImage.nodes MetadataImage.groups MetadataImage.cluster_version MetadataImage.operations "
        "MetadataImage.removed PartitionRecord.group PartitionRecord.replicas PartitionRecord.move "
        "PartitionRecord.moves TopicRecord.had_spare_hosts TopicRecord.kind TopicRecord.mirror_source"
    ),
    "It describes the cluster's own object store. A mirror reads offloaded records like any others.": (
        "TopicRecord.was_tiered TopicRecord.was_compacted StateKind.REMOTE_SEGMENT"
    ),
    "It records what the configuration files of the cluster's own nodes have contained.": (
        "MetadataImage.acl_enforcement MetadataImage.applied_definitions"
    ),
    "It is the history of a copy.": (
        "TopicRecord.mirror_epoch TopicRecord.promoted_from TopicRecord.promoted_at StateKind.MIRROR_COMPARISON"
    ),
    "It is an id or a counter that each cluster assigns itself.": (
        "MetadataImage.version MetadataImage.next_group_id MetadataImage.next_topic_id MetadataImage.next_producer_id "
        "MetadataImage.next_operation_id MetadataImage.next_queue_group_id TopicRecord.topic_id TopicRecord.version "
        "QueueGroupRecord.id QueueGroupRecord.topic_id QueueGroupRecord.version Users.newest_version "
        "ExchangeRecord.incarnation"
    ),
    "It is derived from other state.": (
        "MetadataImage.topic_names MetadataImage.loads MetadataImage.queue_groups_by_topic MetadataImage.ways "
        "MetadataImage.binding_count MetadataImage.ranked_policies TopicRecord.policy ExchangeRecord.policy "
        "QueueGroupRecord.overridden StateKind.METADATA"
    ),
    "It decides where a queue group starts, and the mirror sets the position itself.": "QueueGroupRecord.added_from",
}
"""The state that a standby does not need, by the reason for that."""

OPTIONAL = tuple(state.kind for state in STATES if state.option)
OPTIONS = tuple(dict.fromkeys(state.option for state in STATES if state.option))
"""The values of ``--include``."""


def copied_definitions(included: Collection[str]) -> list[DefinitionKind[Any]]:
    """Return the definitions to copy, given the `OPTIONS` that the operator has chosen."""
    return [state.definition for state in STATES if state.definition and (not state.option or state.option in included)]


def limits(included: Collection[str], *, is_kafka: bool) -> list[Finding]:
    """Return the limits that a mirror has whatever its topics are."""
    states = [*(state for state in STATES if state.applies_to_kafka), *KAFKA_STATES] if is_kafka else STATES
    return [Finding(state.kind, is_limit=True) for state in states if state.limit and state.option not in included]


def explain(finding: Finding) -> str:
    texts: dict[str, str] = {state.kind: state.limit for state in (*STATES, *KAFKA_STATES)}
    return finding.text or texts.get(finding.kind) or "This is not copied."
