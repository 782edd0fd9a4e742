"""Invariants of the contents of partition logs. ``clients`` checks what clients observe of them."""

from __future__ import annotations

from raftmq.common.ids import GroupId, LogIndex, Offset, Term
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.streams import retention_of
from raftmq.core.partition import commands
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.core.raft.types import EntryKind, Role
from raftmq.core.records.batch import FLAG_CONTROL, FLAG_UNNUMBERED, decode_records
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.mirrored_batch import header_matches_entry
from raftmq.errors import OverflowDropped
from raftmq.testing.sim.invariants.base import FinalState, Invariant, ReplicaObservation
from raftmq.testing.sim.invariants.tiering import EvictionChecker
from raftmq.testing.sim.models.client_history import Operation, OutOfRange, Partition, Send
from raftmq.testing.sim.scenarios.retention_scenario import (
    BacklogLimitPlan,
    CommittedLog,
    CommittedLogs,
    describe_depth_violation,
)
from raftmq.testing.sim.world.node import SimNode
from raftmq.v1 import types_pb2


class ReceiptMatchesEntry(Invariant):
    """L3: the log index in a produce acknowledgement (receipt) refers to a committed entry that contains the
    acknowledged offset.

    The client history checks that the record is still there at the end.
    """

    name = "L3 receipted entry"

    def __init__(self, histories: CommittedLogs) -> None:
        self._histories = histories

    def on_operation_ended(self, operation: Operation) -> None:
        if not isinstance(operation, Send) or not operation.is_durably_acknowledged or operation.offset is None:
            return
        history = self._histories.of_partition(operation.partition.topic, operation.partition.number)
        # An entry that a process commits just before its disk fails is observed later, on other replicas.
        if history is not None and 0 < operation.log_index < len(history.chains):
            entry = history.entry(LogIndex(operation.log_index))
            if not entry.base_offset <= operation.offset < entry.next_offset:
                self.raise_violation(
                    f"{operation.partition}: {operation.value!r} was acknowledged at offset {operation.offset}, which "
                    f"is not in entry {entry.index}, which ends at {entry.next_offset}"
                )


class ProducerSequences(Invariant):
    """L7: a partition stores each producer's epochs in order, and the sequence numbers within an epoch from 0 without a
    gap.

    Exceptions: producers without an id have no order to keep, and transaction markers and batches that the broker
    creates for transactions are not counted.
    """

    name = "L7 producer sequences"

    def __init__(self) -> None:
        self._epoch_and_next_sequence: dict[tuple[GroupId, int], tuple[int, int]] = {}
        """Epoch and next sequence number, by group and producer."""

    def on_commit(self, observation: ReplicaObservation, entry: LogEntry) -> None:
        if entry.kind is not EntryKind.DATA:
            return
        header = types_pb2.BatchHeader.FromString(entry.inline)
        if not header.producer_id:
            return
        epoch, following = self._epoch_and_next_sequence.get((observation.group_id, header.producer_id), (-1, 0))
        wanted = following if header.producer_epoch == epoch else 0
        is_numbered = not header.flags & (FLAG_CONTROL | FLAG_UNNUMBERED)
        if header.producer_epoch < epoch or (is_numbered and header.first_sequence != wanted):
            self.raise_violation(
                f"group {observation.group_id}: entry {entry.index} of producer {header.producer_id} has epoch "
                f"{header.producer_epoch} and sequence {header.first_sequence}, but follows epoch {epoch} with next "
                f"sequence {following}"
            )
        self._epoch_and_next_sequence[observation.group_id, header.producer_id] = (
            header.producer_epoch,
            wanted + header.count * is_numbered,
        )


class MonotonicCommittedTerms(Invariant):
    """L11: terms never decrease along the committed entries of a partition. No exception."""

    name = "L11 committed epochs"

    def __init__(self) -> None:
        self._latest_terms: dict[GroupId, Term] = {}

    def on_commit(self, observation: ReplicaObservation, entry: LogEntry) -> None:
        newest = self._latest_terms.get(observation.group_id, Term(0))
        if entry.term != newest:
            self.require(
                entry.term > newest,
                f"group {observation.group_id}: entry {entry.index} has term {entry.term}, after term {newest}",
            )
            self._latest_terms[observation.group_id] = entry.term


class BatchesWhole(Invariant):
    """L12: a stored batch has as many records as its header says, at consecutive offsets that directly follow the
    previous batch.

    This holds for every entry as it is committed, before any compaction.
    """

    name = "L12 batches whole"

    def __init__(self) -> None:
        self._next_offsets: dict[GroupId, int] = {}

    def on_commit(self, observation: ReplicaObservation, entry: LogEntry) -> None:
        following = self._next_offsets.get(observation.group_id, 0)
        if entry.base_offset != following:
            self.raise_violation(
                f"group {observation.group_id}: entry {entry.index} begins at offset {entry.base_offset}, not "
                f"{following}"
            )
        self._next_offsets[observation.group_id] = entry.next_offset
        if entry.kind is EntryKind.DATA:
            header = types_pb2.BatchHeader.FromString(entry.inline)
            records = decode_records(header, entry.payload)
            if len(records) != header.count or not header_matches_entry(header, entry.version, entry.count):
                self.raise_violation(
                    f"group {observation.group_id}: entry {entry.index} has {len(records)} records, but its header "
                    "counts "
                    f"{header.count}"
                )


class LogStartObeysRetention(Invariant):
    """L13: only a prefix of a log is deleted, and no more than the retention settings or an operator allow.

    The log start offset and the first entry on a disk never decrease. An entry is not removed while it is uncommitted
    or its records are readable. Records are removed by a retention entry (``TrimCommand``), which is checked against
    the entries before it: a topic without limits keeps everything, one with an age limit keeps all younger records, and
    one with a size limit keeps that many bytes. Any other removal must have been requested by an operator. A read below
    the start returns both bounds and never other records.

    A readable entry may leave a disk only if the bucket has it, in an object that the committed manifest names.

    Exceptions: a snapshot may bring back entries that were removed from a disk, but not for readers. When a full
    partition drops its oldest records, or queue groups remove acknowledged ones, ``BacklogWithinLimit`` and
    ``queues.NoMessageLoss`` check the removal instead.
    """

    name = "L13 log start"

    def __init__(self, histories: CommittedLogs) -> None:
        self._histories = histories
        self._eviction_checker = EvictionChecker(histories)
        self._highest_log_starts: dict[GroupId, Offset] = {}
        self._trim_check_progress: dict[GroupId, tuple[LogIndex, Offset]] = {}
        """The index up to which retention entries were checked, and the highest log start that they request."""

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        replica = observation.group
        machine = observation.group.machine
        before = observation.before
        log_start = observation.log_start
        if before is not None and before.process is observation.process:
            if log_start < before.log_start:
                self.raise_violation(f"{observation}: the log start offset decreased to {log_start}")
            if before.generation == observation.generation and observation.start < before.start:
                self.raise_violation(f"{observation}: the index of the first entry decreased to {observation.start}")
        if log_start > self._highest_log_starts.get(observation.group_id, 0):
            self._highest_log_starts[observation.group_id] = log_start
            self._check_trims(observation, log_start)
        has_evicted = replica.row.anchor.offset > machine.uncompacted_from
        if has_evicted and replica.manifest is not None:
            self._expect_in_bucket(observation)
        if (has_evicted and replica.manifest is None) or log_start > machine.next_offset:
            self.raise_violation(
                f"{observation}: inconsistent offsets: entries start at {replica.row.anchor.offset}, compaction ends "
                "at "
                f"{machine.uncompacted_from}, the log start is {log_start}, and the end is {machine.next_offset}"
            )
        if observation.start > machine.applied_index + 1:
            self.raise_violation(
                f"{observation}: the log begins at index {observation.start}, but the applied index is only "
                f"{machine.applied_index}"
            )

    def on_survey(self, observation: ReplicaObservation) -> None:
        if observation.group.manifest is not None:
            self._expect_in_bucket(observation)

    def _expect_in_bucket(self, observation: ReplicaObservation) -> None:
        """Check that the bucket has every readable record that has left the replica's disk."""
        exists = observation.group_id in self._histories.metadata().groups
        if exists and (
            problem := self._eviction_checker.describe_unreadable_record(
                observation, self._highest_log_starts.get(observation.group_id, Offset(0))
            )
        ):
            self.raise_violation(f"{observation}: {problem}")

    def on_operation_ended(self, operation: Operation) -> None:
        if isinstance(operation, OutOfRange):
            group = self._raft_group_of(operation.partition)
            self.require(
                operation.offset < operation.start <= operation.end
                and (group is None or operation.start <= self._highest_log_starts.get(group, 0)),
                f"{operation.partition}: a read at offset {operation.offset} was rejected with the bounds "
                f"[{operation.start}, {operation.end}], but the log starts at "
                f"{self._highest_log_starts.get(group or GroupId(0))}",
            )

    def _check_trims(self, observation: ReplicaObservation, log_start: Offset) -> None:
        """Check that every deletion of old records that advanced a replica's log start offset was allowed.

        Few simulation steps need this check.
        """
        history = self._histories.for_group(observation.group_id)
        judged, asked = self._trim_check_progress.get(observation.group_id, (LogIndex(0), Offset(0)))
        applied = observation.group.machine.applied_index
        for index in range(judged + 1, applied + 1):
            entry = history.entry(LogIndex(index))
            if entry.kind is not EntryKind.COMMAND or entry.version != commands.VERSION:
                continue
            command = commands.decode(entry.inline, entry.version)
            if isinstance(command, commands.TrimCommand) and command.log_start_offset > asked:
                asked = min(command.log_start_offset, entry.base_offset)
                self._check_trim_allowed(observation, history, entry, asked)
        self._trim_check_progress[observation.group_id] = max(applied, judged), asked
        self.require(
            log_start <= asked,
            f"{observation}: the log start offset is {log_start}, but the log's trim entries allow only {asked}",
        )

    def _check_trim_allowed(
        self, observation: ReplicaObservation, history: CommittedLog, trim: LogEntry, start: Offset
    ) -> None:
        """Check that the topic's retention settings allowed deleting the records below offset `start`.

        Extents are removed oldest first, so checking the last removed record is enough.
        """
        image = self._histories.metadata()
        topic_and_partition = image.partition(observation.group_id)
        if start <= self._histories.deleted_below.get(observation.group_id, 0) or topic_and_partition is None:
            return
        if not _is_trimmed_only_by_limits(image, topic_and_partition[0]):
            return
        topic = topic_and_partition[0]
        last = history.entry_containing(Offset(start - 1))
        retention_ms, retention_bytes = retention_of(topic)
        if retention_ms and last.wall_ms <= trim.wall_ms - retention_ms:
            return
        left = 0
        for index in range(trim.index - 1, last.index, -1):
            left += history.entry(LogIndex(index)).stored_bytes
            if 0 < retention_bytes <= left:
                return
        self.raise_violation(
            f"{topic.name}, group {observation.group_id}: entry {trim.index} deletes the records before offset "
            f"{start}, the "
            f"newest of which is {trim.wall_ms - last.wall_ms} ms old, and leaves {left} bytes; the retention is "
            f"{retention_ms} ms and {retention_bytes} bytes (0 means no limit)"
        )

    def _raft_group_of(self, partition: Partition) -> GroupId | None:
        topic = self._histories.metadata().topics.get(partition.topic)
        return None if topic is None else topic.partitions[partition.number].group


def _is_trimmed_only_by_limits(image: MetadataImage, topic: TopicRecord) -> bool:
    """Return whether only the topic's age and size limits remove records."""
    groups = [group for group in image.queue_groups.values() if group.topic_id == topic.topic_id]
    return topic.settings.overflow != "drop_oldest" and all(group.settings.retention == "log" for group in groups)


class ReceiptReplicasDurable(Invariant):
    """L15: every node that a produce acknowledgement (receipt) lists has stored the record durably, and these nodes are
    a majority of the replicas. If the replication factor has changed, that is a majority of a configuration that a
    leader had while its log held the record.

    This is why a record "survives the loss of all but one of its holders".

    Exceptions: a node whose disk has lost synced data or was replaced, and the receipt of a duplicate that is so old
    that its log index is no longer known.
    """

    name = "L15 receipts"

    def __init__(self, nodes: dict[int, SimNode]) -> None:
        self._nodes = nodes
        self._sizes: dict[GroupId, dict[int, LogIndex]] = {}
        """For each number of voters that a leader of the group has had, the end of its log when it last had them."""

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        if observation.role is Role.LEADER:
            membership = observation.group.node.membership
            sizes = self._sizes.setdefault(observation.group_id, {})
            size = max(len(membership.voters), len(membership.outgoing))
            sizes[size] = max(observation.last, sizes.get(size, observation.last))

    def on_operation_ended(self, operation: Operation) -> None:
        if not isinstance(operation, Send) or not operation.is_durably_acknowledged or operation.log_index == 0:
            return
        group_and_count = self._group_and_replica_count(operation.partition)
        if group_and_count is None:
            return
        group, count = group_and_count
        if len(sizes := self._sizes.get(group, {})) > 1 and self._is_resized(operation.partition):
            count = min((size for size, last in sizes.items() if last >= operation.log_index), default=count)
        self.require(
            2 * len(operation.replicas) > count,
            f"{operation.partition}: {operation.value!r} was acknowledged by nodes {operation.replicas}, which are not "
            f"a majority of {count}",
        )
        for number in operation.replicas:
            node = self._nodes[number]
            row = node.durable.rows.get(group)
            held = 0 if row is None else node.durable.last.get(row.generation, 0)
            self.require(
                held >= operation.log_index or node.has_ever_lost_data,
                f"{operation.partition}: the receipt of {operation.value!r} names node {number}, whose disk ends at "
                f"entry {held}, not {operation.log_index}",
            )

    def _is_resized(self, partition: Partition) -> bool:
        images = (node.node_core.controller.image for node in self._nodes.values() if node.node_core is not None)
        return any(
            operation.replication_factor and image.groups.get(operation.group, ("",))[0] == partition.topic
            for image in images
            for operation in image.operations.values()
        )

    def _group_and_replica_count(self, partition: Partition) -> tuple[GroupId, int] | None:
        for node in self._nodes.values():
            if node.node_core is not None:
                image: MetadataImage = node.node_core.controller.image
                topic = image.topics.get(partition.topic)
                if topic is not None:
                    record = topic.partitions[partition.number]
                    return record.group, len(record.replicas)
        return None


class BacklogWithinLimit(Invariant):
    """L16: a partition's backlog of unprocessed records stays within the topic's limit, measured by the state that the
    leader had applied when it accepted each batch.

    Records that are rejected or dropped because of the limit are counted by the nodes that did so. (The property
    no-phantom checks that a rejected record is never read.) Exceptions: when the oldest records are dropped, those that
    workers hold are kept; when records are sampled, twice the limit applies; a blocked producer that times out is not
    counted.
    """

    name = "L16 depth"

    def check_final(self, final: FinalState) -> None:
        plan = final.depth
        if plan is None:
            return
        for partition, logs in final.logs.items():
            if partition.topic == plan.topic and plan.overflow != "drop_oldest":
                amiss = describe_depth_violation(plan, logs[0])
                self.require(not amiss, f"{partition}: {amiss}")
        reasons = [send.reason for send in final.oracle.sends.values() if send.partition.topic == plan.topic]
        dropped = reasons.count(OverflowDropped.reason)
        self.require(
            dropped <= final.dropped,
            f"{plan}: producers got errors for {dropped} dropped records, but the nodes counted {final.dropped}",
        )
        self.require(
            plan.overflow == "block" or final.calls_refused <= 2 * final.refused,
            f"{plan}: {final.calls_refused} calls were rejected, but the nodes counted only {final.refused} rejected "
            "records",
        )
        if plan.overflow == "drop_oldest" and not final.forgets:
            self._check_dropped(plan, final)

    def _check_dropped(self, plan: BacklogLimitPlan, final: FinalState) -> None:
        """Check that a work queue skipped no more records than the nodes dropped to enforce the backlog limit.

        This assumes that nothing else removes records.
        """
        for judged in final.queues:
            skipped = sum(group.state.counters[QueueCounter.SKIPPED] for group in judged.groups.values())
            self.require(
                skipped <= final.dropped,
                f"{plan}: {judged.history.name} skipped {skipped} records, but the nodes counted only {final.dropped} "
                "as dropped",
            )
