"""A node that is downgraded before the cluster version rises must be able to read its disk.

It reads most rows strictly, and stops at an unknown field, kind or format. So what it reads may change only with a new
cluster version, although rows that it never looks for may be added.

``stored-6.txt`` lists what nodes of cluster version 6 read. Do not change that file.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from raftmq.common.auth import audit
from raftmq.core.metadata import events
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.raft.types import EntryKind
from raftmq.core.records import log_entry, raft_membership_codec
from raftmq.internal.v1 import groups_pb2, peer_pb2, queues_pb2, storage_pb2
from raftmq.node.io_interfaces import StateKind
from raftmq.node.storage import row_codec, sync_checkpoint
from raftmq.node.storage.data_directory import _OURS
from raftmq.node.storage.keys import Family
from raftmq.v1 import types_pb2

KNOWN = 6
"""Those who read what ``stored-6.txt`` lists."""
NEWER: dict[str, int] = {
    "MetadataEvent.user_set = 50 UserSet": 7,
    "MetadataEvent.user_deleted = 51 UserDeleted": 7,
    "MetadataEvent.cluster_secret_set = 52 ClusterSecretSet": 7,
    "MetadataEvent.session_ended = 53 SessionEnded": 9,
    "MetadataEvent.access_key_made = 56 AccessKeyMade": 12,
    "MetadataEvent.access_key_withdrawn = 57 AccessKeyWithdrawn": 12,
    "BatchHeader.keeps_nulls = 15 TYPE_BOOL": 13,
    "AppliedRow.paging = 12 PagingState": 14,
    "PartitionCommand.page = 11 PageCommand": 14,
    "QueueOp.align = 19 QueueAlign": 14,
    "state MESSAGE_ID_PAGE = 5": 14,
    "state QUEUE_HELD_PAGE = 28": 14,
    "state QUEUE_PARKED_PAGE = 27": 14,
    "AppliedRow.mirror = 90 MirrorState": 13,
    "BatchHeader.source_end_offset = 90 TYPE_UINT64": 13,
    "MetadataEvent.mirror_source_set = 90 MirrorSourceSet": 13,
    "MetadataEvent.topic_promoted = 91 TopicPromoted": 14,
    "MetadataEvent.topic_demoted = 92 TopicDemoted": 14,
    "PartitionCommand.demote = 91 DemoteCommand": 14,
    "PartitionCommand.comparison = 92 ComparisonCommand": 14,
    "state MIRROR_COMPARISON = 9": 14,
    "AppliedRow.manifest = 100 ManifestState": 14,
    "PartitionCommand.offload = 100 OffloadCommand": 14,
    "PartitionCommand.evict = 101 EvictCommand": 14,
    "PartitionCommand.expire_segments = 102 ExpireSegmentsCommand": 14,
    "PartitionCommand.reset_manifest = 103 ResetManifestCommand": 14,
    "state REMOTE_SEGMENT = 6": 14,
    "TopicCreated.tiered = 100 TYPE_BOOL": 14,
    "TopicCreated.local_retention_ms = 101 TYPE_UINT64": 14,
    "TopicCreated.local_retention_bytes = 102 TYPE_UINT64": 14,
    "TopicAltered.tiered = 100 TYPE_BOOL": 14,
    "TopicAltered.local_retention_ms = 101 TYPE_UINT64": 14,
    "TopicAltered.local_retention_bytes = 102 TYPE_UINT64": 14,
    "MetadataEvent.policy_applied = 82 PolicyApplied": 13,
    "MetadataEvent.policy_deleted = 81 PolicyDeleted": 13,
    "MetadataEvent.policy_set = 80 PolicySet": 13,
    "MetadataEvent.queue_group_overridden = 83 QueueGroupSet": 13,
    "MetadataEvent.virtual_host_created = 70 VirtualHostCreated": 13,
    "MetadataEvent.virtual_host_deleted = 71 VirtualHostDeleted": 13,
    "MetadataEvent.virtual_host_altered = 72 VirtualHostAltered": 14,
    "NodeRegistered.parent = 60 TYPE_UINT32": 13,
    "PartitionCommand.fence_mirror = 90 FenceMirrorCommand": 13,
    "QueueIntroduce.is_gap = 90 TYPE_BOOL": 13,
    "MetadataEvent.seals_required = 58 SealsRequired": 13,
    "MetadataEvent.acl_enforcement_set = 96 AclEnforcementSet": 17,
    "MetadataEvent.definitions_applied = 97 DefinitionsApplied": 17,
    "MetadataEvent.session_key_set = 98 SessionKeySet": 17,
    "AppliedRow.generated_ids = 13 TYPE_UINT64": 17,
    "AppliedRow.expiry_paused_ms = 14 TYPE_UINT64": 17,
    "WindowCommand.counts_only_generated = 3 TYPE_BOOL": 17,
    "QueueSeek.keeps_records = 3 TYPE_BOOL": 17,
    "TopicCreated.keeps_unfinished = 103 TYPE_BOOL": 17,
    "TopicAltered.keeps_unfinished = 103 TYPE_BOOL": 17,
    "MetadataEvent.exchange_relabelled = 24 ExchangeRelabelled": 12,
    "MetadataEvent.rules_set = 55 RulesSet": 7,
    "MetadataEvent.partitions_added = 15 PartitionsAdded": 8,
    "ConsumerGroupRow.classic = 7 ClassicGroup": 7,
    "GroupChange.classic = 13 ClassicGroup": 7,
    "CommitOffsets.rewind = 4 TYPE_BOOL": 8,
    "DeleteOffsets.unread_in = 2 TYPE_UINT64": 9,
    "TopicAltered.kafka_settings = 8 TYPE_STRING": 9,
    "TopicCreated.kafka_settings = 11 TYPE_STRING": 9,
    "TopicAltered.cleanup_policy = 9 TYPE_UINT32": 10,
    "TopicAltered.delete_retention_ms = 10 TYPE_UINT64": 10,
    "TopicAltered.min_compaction_lag_ms = 11 TYPE_UINT64": 10,
    "TopicAltered.max_compaction_lag_ms = 12 TYPE_UINT64": 10,
    "TopicAltered.min_dirty_percent = 13 TYPE_UINT32": 10,
    "TopicCreated.cleanup_policy = 12 TYPE_UINT32": 10,
    "TopicCreated.delete_retention_ms = 13 TYPE_UINT64": 10,
    "TopicCreated.min_compaction_lag_ms = 14 TYPE_UINT64": 10,
    "TopicCreated.max_compaction_lag_ms = 15 TYPE_UINT64": 10,
    "TopicCreated.min_dirty_percent = 16 TYPE_UINT32": 10,
    "TopicAltered.amqp_settings = 14 TYPE_STRING": 11,
    "TopicAltered.unused_ms = 15 TYPE_UINT64": 11,
    "TopicCreated.amqp_settings = 17 TYPE_STRING": 11,
    "TopicCreated.unused_ms = 18 TYPE_UINT64": 11,
    "TopicAltered.sqs_settings = 16 TYPE_STRING": 12,
    "TopicCreated.sqs_settings = 19 TYPE_STRING": 12,
    "ExchangeDeclared.label = 4 TYPE_STRING": 11,
    "Binding.label = 6 TYPE_STRING": 11,
    "AppliedRow.fold = 10 FoldCommand": 10,
    "PartitionCommand.fold = 4 FoldCommand": 10,
    "AppliedRow.transactions_from = 9 TYPE_UINT64": 10,
    "CommitOffsets.producer_epoch = 6 TYPE_UINT32": 10,
    "CommitOffsets.producer_id = 5 TYPE_UINT64": 10,
    "GroupChange.end_transaction = 14 EndGroupTransaction": 10,
    "ProducerRow.in_transaction = 4 TYPE_BOOL": 10,
    "ProducerRow.transaction_first_offset = 5 TYPE_UINT64": 10,
    "ProducerRow.last_end = 6 TYPE_UINT64": 11,
    "QueueIntroduce.hidden = 6 TYPE_UINT64[]": 10,
    "QueueLeaseRow.producer_id = 11 TYPE_UINT64": 10,
    "QueueLeaseRow.reserved = 10 TYPE_BYTES": 10,
    "QueueOp.reserve = 16 QueueReserve": 10,
    "QueueGrant.run_max = 5 TYPE_UINT32": 11,
    "QueueGroupRow.expired_below = 16 TYPE_UINT64": 11,
    "QueueGroupSet.at_expiry = 29 TYPE_UINT32": 11,
    "QueueGroupSet.at_overflow = 27 TYPE_UINT32": 11,
    "QueueGroupSet.dead_letter_exchange = 31 TYPE_STRING": 11,
    "QueueGroupSet.dead_letter_routing_key = 32 TYPE_STRING": 11,
    "QueueGroupSet.deliveries_max = 30 TYPE_UINT32": 11,
    "QueueGroupSet.depth_counts_leased = 26 TYPE_BOOL": 11,
    "QueueGroupSet.late_acks = 35 TYPE_BOOL": 11,
    "QueueGroupSet.message_ttl_ms = 28 TYPE_UINT64": 11,
    "QueueGroupSet.priority_turns = 33 TYPE_UINT32": 11,
    "QueueGroupSet.single_active_worker = 34 TYPE_BOOL": 11,
    "QueueLeaseRow.origin = 12 TYPE_UINT64": 11,
    "QueueLeaseRow.granted_ms = 13 TYPE_UINT64": 12,
    "QueueRecordsRow.first_delivered = 9 TYPE_UINT64[]": 12,
    "QueueOp.retime = 18 QueueRetime": 11,
    "QueueOp.sweep = 17 QueueSweep": 11,
    "QueueSettings.deliveries_max = 22 TYPE_UINT32": 11,
    "QueueSettings.late_acks = 24 TYPE_BOOL": 11,
    "QueueSettings.parks_expired = 20 TYPE_BOOL": 11,
    "QueueSettings.parks_overflowed = 21 TYPE_BOOL": 11,
    "QueueSettings.priority_turns = 23 TYPE_UINT32": 11,
    "QueueSettle.undelivered = 9 TYPE_BOOL": 11,
    "AppliedRow.ids_purged_below = 11 TYPE_UINT64": 13,
    "QueueGroupSet.delay_ms = 36 TYPE_UINT64": 13,
    "QueueGroupSet.depth_values_only = 37 TYPE_BOOL": 13,
    "QueueGroupSet.early_key_retries = 38 TYPE_BOOL": 13,
    "QueueGroupSet.dead_letter_on_receive = 39 TYPE_BOOL": 13,
    "QueueGroupSet.alert_after_ms = 40 TYPE_UINT64": 15,
    "QueueGroupSet.kind = 41 TYPE_UINT32": 16,
    "QueueSettings.is_share = 27 TYPE_BOOL": 16,
    "JoinGroup.vote = 10 TYPE_UINT32": 16,
    "MemberRow.vote = 9 TYPE_UINT32": 16,
    "MoveBegun.replicas = 5 ReplicaId[]": 16,
    "OperationStarted.replication_factor = 14 TYPE_UINT32": 16,
    "MetadataEvent.share_group_set = 95 ShareGroupSet": 15,
    "QueueIntroduce.sizes = 7 TYPE_UINT32[]": 13,
    "QueueRecordsRow.first_due = 10 TYPE_UINT64[]": 13,
    "QueueRecordsRow.sizes = 11 TYPE_UINT32[]": 13,
    "QueueSeek.forgets_ids = 2 TYPE_BOOL": 13,
    "QueueSettings.early_key_retries = 25 TYPE_BOOL": 13,
    "QueueSettings.dead_letter_on_receive = 26 TYPE_BOOL": 13,
    "MetadataRecord.raft_start = 2 TYPE_UINT64": 13,
    "state METADATA = 32": 13,
    "state ABORTED = 4": 10,
    "state PENDING_OFFSETS = 18": 10,
    "state TRANSACTION = 19": 10,
    "CommitOffsets.forbids_rewind = 7 TYPE_BOOL": 16,
    **{f"file {name}": 7 for name in audit.files()},
}
"""Lines that came later, and the cluster version from which on they are written: see ``metadata/feature_gates.py``."""

SENT_ONLY = {
    "EnsureQueueGroup",
    "SetShareGroup",
    "ReadPositionsRequest",
    "ReadPositionsResponse",
    "PositionInPartition",
}
"""Messages beside the stored ones that nodes only send each other: there, unknown fields are ignored."""


def stored() -> Iterator[str]:
    """Yield a line for every field, file, kind and format that a reader has to know."""
    for file in (storage_pb2, queues_pb2, groups_pb2):
        for name, message in file.DESCRIPTOR.message_types_by_name.items():
            if name not in SENT_ONLY:
                yield from _fields(message)
    for message in (peer_pb2.Membership, peer_pb2.ReplicaId, types_pb2.BatchHeader, types_pb2.RecordSet):
        yield from _fields(message.DESCRIPTOR)
    yield from (f"file {name}" for name in _OURS)
    yield from (f"family {family.value}" for family in Family)
    yield from (f"state {kind.name} = {kind.value}" for kind in StateKind)
    yield from (f"entry {kind.name} = {kind.value}" for kind in EntryKind)
    yield f"format of entries = {log_entry.FORMAT}"
    yield f"format of events = {events.VERSION}"
    yield f"format of configurations = {raft_membership_codec.VERSION}"
    yield f"format of replicas = {row_codec.REPLICA_FORMAT}"
    yield f"format of stores = {row_codec.STORE_FORMAT}"
    yield f"format of markers = {sync_checkpoint._FORMAT}"


def _fields(message: Descriptor) -> Iterator[str]:
    for field in message.fields:
        kind = field.message_type or field.enum_type
        named = kind.name if kind is not None else _SCALARS[field.type]
        yield f"{message.name}.{field.name} = {field.number} {named}{'[]' if field.is_repeated else ''}"


_SCALARS = {number: name for name, number in vars(FieldDescriptor).items() if name.startswith("TYPE_")}


def test_every_stored_format_change_is_listed_with_a_newer_cluster_version() -> None:
    then = set(Path(__file__).with_name(f"stored-{KNOWN}.txt").read_text().splitlines())
    messages = {_message(line) for line in then}
    now = {line for line in stored() if _message(line) in messages}
    gone = sorted(then - now)
    assert gone == [], "it looks for what is gone, or means something else now"
    assert sorted(now - then) == sorted(NEWER), "give it a cluster version of its own, and name it in NEWER"
    assert all(KNOWN < version <= CLUSTER_VERSION for version in NEWER.values())


def _message(line: str) -> str:
    """The message that the line is about; "" for files, kinds and formats."""
    name, dot, _ = line.partition(" ")[0].partition(".")
    return name if dot else ""


if __name__ == "__main__":
    print("\n".join(sorted(stored())))
