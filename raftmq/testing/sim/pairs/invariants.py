"""Checks a simulation that uses two features together, such as transactions and compaction, for lost or duplicated
records. It compares the clients' request history, the logs and a final read.

The same properties hold for every set of features. A feature can only add a stated reason why a record may be missing.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest

from raftmq.testing.history.history import NEVER, Outcome
from raftmq.testing.sim.invariants import Violated
from raftmq.testing.sim.models.keyed_records import AckOrCommit, Message
from raftmq.testing.sim.pairs.committed_logs import StoredMessage, TopicLogs, first_committed_offsets
from raftmq.testing.sim.pairs.feature_catalog import (
    COMPACT,
    COMPACT_DELETE,
    CONSUMER_GROUP,
    DEPTH_RECORDS,
    DROP_OLDEST,
    QUEUE_ALL_GROUPS,
    SIZE_RETENTION,
)
from raftmq.testing.sim.pairs.feature_selection import CONSUMER_GROUP_NAME
from raftmq.testing.sim.pairs.shared_state import BURST_RECORDS, Context
from raftmq.testing.sim.workloads.keyed_writer import BATCH_RECORDS_MAX

FAST_CLOCK_FAULTS = ("clock_rate", "clock_jump", "wall_jump")


@dataclass(slots=True)
class FinalRead:
    """What a new client finds in the topic after the run."""

    records: list[tuple[Message, bytes | None, bytes | None]]
    """Each record with its key and value, sorted by partition and offset."""
    table: Mapping[bytes, bytes]
    starts: Mapping[int, int]
    """The first offset of each partition, asked for after the records and the table were read."""


class Checks:
    """Checks properties P1 to P7 for one simulation of combined features.

    `live` has the logs of the topic that exists at the end, and `deleted` has the logs of earlier topics with the same
    name.
    """

    def __init__(self, context: Context, live: TopicLogs, deleted: Sequence[TopicLogs], read: FinalRead) -> None:
        self._context = context
        self._oracle = context.oracle
        self._live_topic_logs = live
        self._read = read
        self._newest_by_key = live.newest()
        self._stored_records_by_id = {record.message.id: record for record in live.records}
        self._visible_messages = {record.message for record in live.visible}
        self._deleted_topic_records = {record.message: record for logs in deleted for record in logs.records}
        self._deleted_topic_record_ids = {message.id for message in self._deleted_topic_records}
        self._committed_transactions = {
            self._oracle.writes[record.message.id].transaction for record in live.records if record.is_visible
        }
        """The transactions that have a visible record."""
        self._group_start_offsets = first_committed_offsets(context.cluster.checker.histories, live.topic.topic_id)
        features = context.features
        self._has_deleting_retention = SIZE_RETENTION in features or COMPACT_DELETE in features
        self._removes_acknowledged = context.removes_acknowledged

    def run(self) -> None:
        """Check all properties. Raises Violated if one does not hold."""
        self._check_writes()
        self._check_transactions()
        self._check_retention()
        self._check_key_value_view()
        self._check_deliveries()
        self._check_completions()
        self._check_no_early_delivery()

    def _check_writes(self) -> None:
        """P1: An acknowledged record is stored once, unchanged, at its reported offset. A rejected one is not stored.

        A record may have gone with a deleted topic, unless it was sent after the new topic had been created.
        """
        name = "P1 writes"
        copies = Counter(record.message.id for record in self._live_topic_logs.records)
        recreated = max((recreation.returned for recreation in self._oracle.recreations), default=NEVER)
        for write in self._oracle.writes:
            record = self._stored_records_by_id.get(write.id)
            if record is None:
                is_deleted = write.id in self._deleted_topic_record_ids and write.invoked < recreated
                is_promised = self._oracle.write_outcome(write) is Outcome.OK
                _require(is_deleted or not is_promised, name, f"{write} was acknowledged and is not in the log")
                continue
            _require(copies[write.id] == 1, name, f"{write} is stored {copies[write.id]} times")
            _require((record.key, record.value) == (write.key, write.value), name, f"{write} is stored as {record}")
            _require(write.outcome is not Outcome.FAIL or not record.is_visible, name, f"{write} failed and is stored")
            is_in_place = write.receipt in (
                None,
                (self._live_topic_logs.topic.topic_id, record.message.partition, record.message.offset),
            )
            _require(is_in_place or write.id in self._deleted_topic_record_ids, name, f"{write} is stored as {record}")

    def _check_transactions(self) -> None:
        """P2: A transaction's records are all visible or all invisible, matching the outcome reported to its client."""
        for write in self._oracle.writes:
            record = self._stored_records_by_id.get(write.id)
            if write.transaction is None or (record is None and write.id in self._deleted_topic_record_ids):
                continue
            outcome = self._oracle.write_outcome(write)
            is_visible = record is not None and record.is_visible
            must_be_visible = (
                write.transaction in self._committed_transactions if outcome is Outcome.INFO else outcome is Outcome.OK
            )
            _require(
                is_visible == must_be_visible,
                "P2 atomic transactions",
                f"record {write.id} is {'' if is_visible else 'not '}visible, but its transaction {write.transaction} "
                f"{'committed' if must_be_visible else 'failed'} (its client was told {outcome.name})",
            )

    def _check_retention(self) -> None:
        """P3: A reader gets the visible records of the log in order, and nothing else.

        It may miss what compaction can remove, what an operator gave up after every copy was destroyed, and the start
        of a partition if a feature removes old records. Nothing removes the start of a topic with
        ``cleanup_policy=compact``.
        """
        name = "P3 retention"
        features = self._context.features
        read_messages = {message for message, _, _ in self._read.records}
        expected = [(r.message, r.key, r.value) for r in self._live_topic_logs.visible if r.message in read_messages]
        for given, wanted in zip_longest(self._read.records, expected):
            _require(given == wanted, name, f"a reader gets {given} instead of {wanted}")
        may_trim = COMPACT not in features and (self._has_deleting_retention or self._removes_acknowledged)
        for record in self._live_topic_logs.visible:
            is_removable = self._is_compactable(record) or self._may_be_dropped_by_overflow(record)
            is_removable = is_removable or (may_trim and self._is_trimmed(record))
            is_removable = is_removable or self._was_given_up(record.message)
            _require(record.message in read_messages or is_removable, name, f"{record} is lost")

    def _check_key_value_view(self) -> None:
        """P4: A key-value view of a compacted topic has the newest value of each key, and no key that was deleted."""
        if not self._context.compacts:
            return
        candidates: dict[bytes, list[StoredMessage]] = defaultdict(list)
        for (_, key), record in self._newest_by_key.items():
            candidates[key].append(record)
        for key, records in candidates.items():
            newest_ms = max(record.append_time_ms for record in records)
            newest = [record for record in records if record.append_time_ms == newest_ms]
            allowed = [record.value for record in newest] + [None for record in newest if self._is_trimmed(record)]
            value = self._read.table.get(key)
            _require(value in allowed, "P4 table", f"a table has {value!r} for {key!r}, whose newest is {newest}")

    def _check_deliveries(self) -> None:
        """P5: A queue or consumer group never receives a record of an open or aborted transaction, a record that is not
        in the log, or one that it had acknowledged or committed before it sent the fetch request."""
        name = "P5 deliveries"
        completed: dict[tuple[str, Message], int] = {}
        for completion in self._oracle.completions:
            key = completion.group, completion.message
            completed[key] = min(completed.get(key, NEVER), self._completed_at(completion))
        for delivery in self._oracle.deliveries:
            if delivery.message in self._deleted_topic_records:
                continue
            _require(delivery.message in self._visible_messages, name, f"{delivery} is not a visible record of the log")
            since = completed.get((delivery.group, delivery.message), NEVER)
            _require(delivery.asked < since, name, f"{delivery} was completed at {since}")

    def _check_completions(self) -> None:
        """P6: Every queue and consumer group acknowledges or commits every readable record, and does so in at most one
        committed transaction."""
        name = "P6 completions"
        attempted = set[tuple[str, Message]]()
        transacted = Counter[tuple[str, Message]]()
        for completion in self._oracle.completions:
            key = completion.group, completion.message
            if completion.transaction is None:
                if completion.outcome is not Outcome.FAIL:
                    attempted.add(key)
            elif completion.transaction in self._committed_transactions:
                attempted.add(key)
                transacted[key] += 1
                _require(transacted[key] == 1, name, f"two transactions have completed {key}")
                is_stored = (
                    completion.message in self._visible_messages or completion.message in self._deleted_topic_records
                )
                _require(is_stored, name, f"a transaction has completed {key}, which is not in the log")
        groups = [*self._context.queue_groups(), *[CONSUMER_GROUP_NAME] * (CONSUMER_GROUP in self._context.features)]
        for group in groups:
            for record in self._live_topic_logs.visible:
                is_done = (group, record.message) in attempted
                is_excused = (
                    is_done or self._may_be_deleted_unprocessed(group, record) or self._was_given_up(record.message)
                )
                _require(is_excused, name, f"group {group} never completed {record}")
                self._context.counts[f"completions by {group}"] += is_done

    def _was_given_up(self, message: Message) -> bool:
        history = self._context.cluster.checker.histories.for_group(
            self._live_topic_logs.topic.partitions[message.partition].group
        )
        return history.is_given_up(message.offset)

    def _check_no_early_delivery(self) -> None:
        """P7: No message is delivered before its scheduled time, or while a per-message lease on it is active.

        Leases are checked only if no clock runs more than 10 % fast, with a margin for that.
        """
        name = "P7 timing"
        plan = self._context.cluster.plan
        for delivery in self._oracle.deliveries:
            record = self._stored_records_by_id.get(delivery.message.id)
            if delivery.attempt and record is not None and record.message == delivery.message and record.deliver_at_ms:
                self._context.counts["scheduled messages delivered"] += 1
                _require(
                    delivery.first_delivery_time_ms >= record.deliver_at_ms, name, f"{delivery} is early: {record}"
                )
        if any(step.kind in FAST_CLOCK_FAULTS for step in plan.steps):
            return
        for held, until in self._oracle.leases:
            surely_until = until - (until - held.time) // 8
            for delivery in self._oracle.deliveries:
                is_later = delivery[:2] == held[:2] and delivery.attempt > held.attempt
                _require(not is_later or delivery.time >= surely_until, name, f"{delivery} is leased until {until}")

    def _completed_at(self, completion: AckOrCommit) -> int:
        """Return the time by which an acknowledgement or offset commit had certainly taken effect, or NEVER."""
        if completion.transaction is None:
            return completion.returned if completion.outcome is Outcome.OK else NEVER
        transaction = self._oracle.transactions[completion.transaction]
        return transaction.returned if transaction.outcome is Outcome.OK else NEVER

    def _is_compactable(self, record: StoredMessage) -> bool:
        is_replaced = self._newest_by_key[record.message.partition, record.key] is not record
        return self._context.compacts and (is_replaced or record.value is None)

    def _is_trimmed(self, record: StoredMessage) -> bool:
        return record.message.offset < self._read.starts[record.message.partition]

    def _may_be_dropped_by_overflow(self, record: StoredMessage) -> bool:
        """Return whether ``overflow=drop_oldest`` may have removed a record, even for a batch that was later lost."""
        partition = record.message.partition
        offset = record.message.offset
        not_stored = len(self._oracle.writes) - len(self._stored_records_by_id)
        lost_batch = min(max(not_stored, BATCH_RECORDS_MAX), BURST_RECORDS)
        is_deep = self._live_topic_logs.ends[partition] + lost_batch - offset > DEPTH_RECORDS
        return DROP_OLDEST in self._context.features and is_deep and self._is_trimmed(record)

    def _may_be_deleted_unprocessed(self, group: str, record: StoredMessage) -> bool:
        """Whether the documented retention rules allow `record` to be deleted before the queue or consumer group
        `group` has processed it."""
        is_consumer_group = group == CONSUMER_GROUP_NAME
        if self._may_be_dropped_by_overflow(record) or (is_consumer_group and self._is_compactable(record)):
            return True
        if not self._is_trimmed(record):
            return False
        if is_consumer_group and record.message.offset < self._group_start_offsets.get(record.message.partition, NEVER):
            return True  # it was removed before the group began to read the partition
        if QUEUE_ALL_GROUPS in self._context.features:
            return False
        if is_consumer_group:
            return self._has_deleting_retention or self._removes_acknowledged
        was_due = record.deliver_at_ms <= self._live_topic_logs.trimmed_ms[record.message.partition]
        return self._has_deleting_retention and group == "log" and was_due


def _require(condition: bool, name: str, complaint: str) -> None:
    if not condition:
        raise Violated(f"{name}: {complaint}")
