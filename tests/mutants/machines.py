"""Bugs of the pure state machines: producers and offsets of a partition, the image of the cluster."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

from raftmq.common.ids import GroupId, Offset
from raftmq.core.metadata import events
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.partition import commands, producer_state
from raftmq.core.partition.message_deduplication import MessageIdOverlay, MessageIdTable
from raftmq.core.partition.named_batch import DeduplicationEntry
from raftmq.core.partition.producer_state import (
    APPEND,
    Duplicate,
    LogPosition,
    ProducerOverlay,
    ProducerTable,
    SentBatch,
)
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.errors import FencedProducer, OutOfOrderSequence, RaftmqError
from tests.mutants.table import Patch, instead, mutant

AREA = "state machines"
DECISIONS = "tests/core/metadata/test_topics_and_nodes.py"
PARTITION_MACHINE = "tests/core/partition/test_state_machine.py"


def _decide(patch: Patch, deciding: Any) -> None:
    patch.setattr(producer_state, "decide", deciding)
    patch.setattr(producer_state, "decide", deciding)


@mutant(AREA)
def skip_deduplication(patch: Patch) -> None:
    """A batch whose sequence was used before is appended again."""
    decide = producer_state.decide

    def deciding(state: Any, batch: Any) -> Any:
        try:
            verdict = decide(state, batch)
        except RaftmqError:
            return APPEND
        return APPEND if isinstance(verdict, Duplicate) else verdict

    _decide(patch, deciding)


@mutant(AREA, "tests/core/partition/test_producer_state.py", "test_sequence_gap_is_rejected_as_out_of_order")
def gap_accepted(patch: Patch) -> None:
    """A batch is appended although the one before it is missing."""
    decide = producer_state.decide

    def deciding(state: Any, batch: Any) -> Any:
        try:
            return decide(state, batch)
        except OutOfOrderSequence:
            return APPEND

    _decide(patch, deciding)


@mutant(AREA, "tests/core/partition/test_producer_state.py", "test_older_producer_epoch_is_fenced_at_any_sequence")
def older_epoch_accepted(patch: Patch) -> None:
    """A producer that was fenced goes on."""
    decide = producer_state.decide

    def deciding(state: Any, batch: Any) -> Any:
        try:
            return decide(state, batch)
        except FencedProducer:
            return APPEND

    _decide(patch, deciding)


@mutant(
    AREA, "tests/core/partition/test_producer_overlay.py", "test_uncommitted_batch_counts_for_producer_sequence_checks"
)
def no_overlay(patch: Patch) -> None:
    """The leader forgets what it has appended and not yet committed."""
    patch.setattr(ProducerOverlay, "note_proposed_batch", lambda self, batch, placement: None)


@mutant(
    AREA,
    "tests/core/partition/test_producer_overlay.py",
    "test_sequence_checks_with_uncommitted_batches_match_those_with_all_batches_applied",
)
def overlay_kept_after_applying(patch: Patch) -> None:
    """The leader's own view of its producers is never brought up to what was applied."""
    patch.setattr(ProducerOverlay, "get", lambda self, producer_id, _: self._states.get(producer_id, (0, None))[1])


@mutant(AREA, PARTITION_MACHINE, "test_noop_log_entry_advances_partition_time_and_expires_idle_producers")
def producers_expire_early(patch: Patch) -> None:
    """A producer is forgotten while its batches may still be sent again."""
    patch.setattr(ProducerTable, "is_expired", lambda self, state, log_tick: log_tick - state.log_tick >= 100)


@mutant(
    AREA, "tests/core/partition/test_producer_state.py", "test_retried_batch_is_a_duplicate_with_its_original_offset"
)
def window_of_two(patch: Patch) -> None:
    """Only the last two batches of a producer are remembered."""
    patch.setattr(producer_state, "WINDOW", 2)


@mutant(AREA)
def offsets_count_entries(patch: Patch) -> None:
    """An entry takes one offset, however many records it holds."""

    @instead(patch, PartitionMachine, "apply")
    def applying(apply: Any, self: PartitionMachine, entry: Any) -> Any:
        applied = apply(self, entry)
        if entry.count > 1:
            self.next_offset = Offset(entry.base_offset + 1)
        return applied


@mutant(AREA, PARTITION_MACHINE, "test_trim_advances_the_log_start_but_not_past_the_committed_end")
def log_start_falls(patch: Patch) -> None:
    """A trim takes the log start wherever it says, back too."""

    @instead(patch, PartitionMachine, "_apply_command")
    def applying(apply: Any, self: PartitionMachine, entry: Any) -> Any:
        command = commands.decode(entry.inline, entry.version)
        if not isinstance(command, commands.TrimCommand):
            return apply(self, entry)
        self.log_start_offset = command.log_start_offset
        return ()


@mutant(AREA)
def forget_message_ids(patch: Patch) -> None:
    """Message ids are ignored, both in the deduplication table and among the batches in flight."""

    def remember(self: MessageIdTable, batch: SentBatch, placement: LogPosition) -> DeduplicationEntry:
        remembered = self._batches[batch.message_id] = DeduplicationEntry.of(self.total, batch, placement)
        self.total += 1
        return remembered

    patch.setattr(MessageIdTable, "remember", remember)
    for kind in (MessageIdTable, MessageIdOverlay):
        patch.setattr(kind, "find", lambda self, batch, log_tick: None)


@mutant(AREA, DECISIONS, "test_random_controller_requests_keep_metadata_consistent_and_never_reuse_raft_group_ids")
def ids_given_again(patch: Patch) -> None:
    """The numbers of the newest topic are free again when it is deleted."""

    @instead(patch, MetadataImage, "_delete_topic")
    def deleting(delete: Any, self: MetadataImage, topic_id: int) -> MetadataImage:
        image = delete(self, topic_id)
        if topic_id != self.next_topic_id - 1:
            return image
        (topic,) = (topic for topic in self.topics.values() if topic.topic_id == topic_id)
        return replace(image, next_topic_id=topic_id, next_group_id=GroupId(topic.partitions[0].group))


@mutant(AREA, DECISIONS, "test_producer_ids_are_allocated_in_disjoint_blocks")
def producer_ids_given_again(patch: Patch) -> None:
    """A block of producer ids is given to more than one node."""

    @instead(patch, MetadataImage, "replay")
    def replaying(replay: Any, self: MetadataImage, event: Any) -> MetadataImage:
        return self if isinstance(event, events.ProducerIdsAllocated) else replay(self, event)


@mutant(AREA, PARTITION_MACHINE, "test_applying_a_duplicate_fenced_or_out_of_order_batch_raises_and_changes_nothing")
def poison_passed_over(patch: Patch) -> None:
    """A committed batch that no honest leader lets in counts all the same, where every replica has to halt."""

    @instead(patch, PartitionMachine, "_apply_batch")
    def applying(apply: Any, self: PartitionMachine, entry: Any) -> Any:
        with suppress(PoisonEntry):
            return apply(self, entry)
        return ()
