"""Records every client request and its response, which is the external view of the cluster.

An operation ends as OK, FAILED (certainly not applied) or UNKNOWN. Values are unique, so every record that is read can
be traced to the call that sent it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Literal, NamedTuple

from raftmq.client.types import Acks, ConsumedRecord, PartitionOffsets, RecordReceipt
from raftmq.common.frozen_dataclass import frozen
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import InternalError, OffsetOutOfRange, Outcome, RaftmqError
from raftmq.testing.clients.outcomes import outcome_of
from raftmq.testing.history.history import (
    History,
    OffsetBoundsResponse,
    Queue,
    ReplicaFingerprint,
    TopicOperation,
    Transaction,
)
from raftmq.testing.history.history import Outcome as Sure
from raftmq.testing.history.properties.log_integrity import fingerprints
from raftmq.testing.sim.models.keyed_records import AckOrCommit, Delivery, Message, PerMessageLease, Write
from raftmq.testing.sim.models.requests import Answer, Request
from raftmq.testing.sim.scenarios.retention_scenario import records
from raftmq.v1 import types_pb2


class Partition(NamedTuple):
    """A topic name and a partition number. It is used only for topics that are never deleted, so it is unambiguous."""

    topic: str
    number: int


@dataclass(slots=True)
class Send(Request):
    value: bytes
    partition: Partition
    acks: Acks
    client: str
    """The sender. Records of one client must keep their order."""
    offset: int | None = None
    epoch: int = 0
    log_index: int = 0
    replicas: tuple[int, ...] = ()
    reason: str = ""
    is_surely_stored: bool = False
    """Whether the send failed with an error that says that it was committed anyway."""

    @property
    def is_durably_acknowledged(self) -> bool:
        """Whether the record was acknowledged at a level that survives the loss of a node."""
        return self.answer is Answer.OK and self.acks in (Acks.ALL, Acks.QUORUM)


@frozen
class OutOfRange:
    """A read below the log start offset, with the start and end offsets that its error reported."""

    partition: Partition
    offset: int
    start: int
    end: int


@dataclass(slots=True, eq=False)
class TopicChange:
    """A client's request to create a topic, or to delete it."""

    action: Literal["create", "delete"]
    name: str
    told: TopicOperation
    """The corresponding operation in the history."""
    topic_id: int = 0
    """The id of the created topic."""
    answer: Answer = Answer.PENDING


@frozen
class PublishedResults:
    """One acknowledge-and-publish attempt: the acknowledged messages, and the output records sent with them."""

    queue: str
    partition: Partition
    claims: tuple[tuple[int, int], ...]
    """Lease and offset of each message."""
    keys: tuple[bytes, ...]
    """The deduplication key of each message, or empty if there are no keys."""
    values: tuple[bytes, ...]
    """The values of the results, which are unique to each attempt."""


@dataclass(slots=True)
class ClientTransaction(Request):
    """A transaction as its client sees it."""

    name: str
    producer: tuple[int, int] = 0, 0
    """The producer id and epoch. Only clients that make their own calls know them, and fill in the next fields."""
    sends: list[tuple[Send, RecordReceipt | None]] = field(default_factory=list)
    """The sends of the transaction, each with its receipt if it was acknowledged."""
    acknowledged: dict[tuple[Partition, int], bool] = field(default_factory=dict)
    """The queue messages that the transaction tried to acknowledge, each with whether that was confirmed."""
    offsets: dict[int, bool] = field(default_factory=dict)
    """The consumer group offsets that it tried to commit, each with whether that was confirmed."""


class KeyedRecord(NamedTuple):
    """A record of a compacted topic. A `value` of None is a tombstone."""

    offset: int
    key: bytes
    value: bytes | None

    @classmethod
    def from_record(cls, offset: int, record: types_pb2.Record) -> KeyedRecord:
        return cls(offset, record.key, record.value if record.HasField("value") else None)


@frozen
class KeyedRead:
    """The records that a reader received for the offsets [first, end) of a compacted topic."""

    first: int
    end: int
    records: tuple[KeyedRecord, ...]
    committed: int
    """The last entry that any replica knew to be committed when the answer came."""


type Operation = Send | OutOfRange | TopicChange


class OperationRecorder:
    """Records the client operations of one run.

    `heard` is called for sends, rejected reads and topic changes, so that invariants can check them immediately.
    """

    def __init__(self, heard: Callable[[Operation], None], clock: Callable[[], int] = lambda: 0) -> None:
        self.record = History()
        """The requests and responses of clients. Sends are added when ``history`` is called."""
        self._clock = clock
        self._last_time = 0
        self.sends: dict[bytes, Send] = {}
        self.ends: dict[Partition, int] = {}
        """One more than the highest offset acknowledged, by partition."""
        self.queues: dict[str, Queue] = {}
        """The deliveries and worker replies of each work queue (queue group), by topic and queue name."""
        self.left_at: dict[str, int] = {}
        """When each worker began to close, by the name under which it held its leases."""
        self.results: list[PublishedResults] = []
        self.transactions: list[ClientTransaction] = []
        self.keyed_reads: list[KeyedRead] = []
        """The reads of the compacted topic. The next field holds its final table."""
        self.table: dict[bytes, bytes] | None = None
        self.writes: list[Write] = []
        """The records with keys, indexed by id. The next three fields hold what consumers did with them."""
        self.deliveries: list[Delivery] = []
        self.completions: list[AckOrCommit] = []
        self.leases: list[PerMessageLease] = []
        self.recreations: list[Request] = []
        """Each lasts from the first attempt to delete the topic of `writes` until the new topic exists."""
        self.counts: Counter[str] = Counter()
        self._numbers_by_value: dict[bytes, int] = {}
        self._consumer_positions: dict[tuple[str, Partition], tuple[int, int]] = {}
        """Maps each consumer to its session and the next offset in that session."""
        self._polled_records_hash = blake2b(digest_size=8)
        """A hash over every record that consumers received, in order."""
        self._operation_listener = heard

    def next_unique_time(self) -> int:
        """Return the current time in microseconds. Each call returns a new value, so events are totally ordered."""
        self._last_time = max(self._clock(), self._last_time + 1)
        return self._last_time

    @contextmanager
    def tolerating_errors(self) -> Iterator[None]:
        """Count and suppress the errors that faults and a deleted topic can cause."""
        try:
            yield
        except InternalError:
            raise
        except RaftmqError as error:
            self.counts[f"tolerated {error.reason}"] += 1

    # -- records -----------------------------------------------------------------------------------------------------

    def begin_send(self, value: bytes, partition: Partition, acks: Acks, client: str = "") -> Send:
        """Record the start of a send.

        Records with the same `client` must keep their order; without one, there is no order.
        """
        assert value not in self.sends, "values are unique"
        client = client or f"client of {value.decode()}"
        send = self.sends[value] = Send(value, partition, acks, client, invoked=self.next_unique_time())
        return send

    def note_send_succeeded(self, send: Send, receipt: RecordReceipt) -> None:
        send.note_success(self.next_unique_time())
        send.offset, send.epoch = receipt.offset, receipt.leader_epoch
        send.log_index, send.replicas = receipt.batch.log_index, receipt.replicas
        self.counts["records acknowledged"] += 1
        if receipt.duplicate:
            self.counts["duplicates answered"] += 1
        if receipt.batch.attempts > 1:
            self.counts["records retried"] += 1
        self._operation_listener(send)
        if send.is_durably_acknowledged and send.offset is not None:
            self.ends[send.partition] = max(self.ends.get(send.partition, 0), send.offset + 1)

    def note_send_failed(self, send: Send, error: BaseException) -> None:
        """Record that a send returned an error, as either a certain failure or an unknown outcome."""
        send.note_failure(self.next_unique_time(), error)
        send.is_surely_stored = isinstance(error, RaftmqError) and error.outcome is Outcome.APPLIED
        send.reason = error.reason if isinstance(error, RaftmqError) else repr(error)
        self.counts[f"records {send.answer.value}"] += 1
        self.counts[f"error {send.reason}"] += 1
        self._operation_listener(send)

    def note_polled(self, client: str, partition: Partition, expected: int, record: ConsumedRecord) -> None:
        """Record that a consumer, which expected the offset `expected`, received a record."""
        self.counts["records consumed"] += 1
        self._polled_records_hash.update(b"%b %d %b\n" % (client.encode(), record.offset, record.value or b""))
        session, following = self._consumer_positions.get((client, partition), (0, -1))
        session += expected != following
        reader = self.record.readers.number_for(f"{client} of {partition_name(partition)} session {session}")
        at = self.record.partitions.number_for(partition_name(partition))
        value = self._number_for_value(record.value or b"")
        self.record.positions.setdefault((reader, at), expected)
        self.record.polls.add(reader, at, self.next_unique_time(), record.offset, value, 0)
        self._consumer_positions[client, partition] = session, record.offset + 1

    def _number_for_value(self, value: bytes) -> int:
        """Return the number that stands for a value in the history."""
        number = self._numbers_by_value.get(value)
        if number is None:
            number = self._numbers_by_value[value] = len(self._numbers_by_value)
            self.record.texts[number] = repr(value)
        return number

    def note_out_of_range(self, partition: Partition, offset: int, error: OffsetOutOfRange) -> int:
        """Record a rejected read and return the offset to continue from.

        Re-raises the error unless `offset` is too low.
        """
        bounds = error.metadata
        answer = OutOfRange(partition, offset, int(bounds["log_start_offset"]), int(bounds["high_watermark"]))
        if answer.start <= offset:
            raise error
        self.counts["reads below the log start"] += 1
        self._operation_listener(answer)
        return answer.start

    def outcomes(self) -> Iterator[bytes]:
        """Yield the outcomes of all client operations as bytes, for the hash that shows whether two runs were
        identical.
        """
        for send in self.sends.values():
            answer = send.answer.value, send.offset, send.epoch, send.log_index, send.replicas, send.reason
            yield send.value + repr(answer).encode()
        yield self._polled_records_hash.digest()
        yield repr(sorted(self.counts.items())).encode()

    # -- records with keys -------------------------------------------------------------------------------------------

    def begin_write(self, key: bytes, *, is_tombstone: bool = False, transaction: int | None = None) -> Write:
        number = len(self.writes)
        value = None if is_tombstone else b"value %d" % number
        write = Write(invoked=self.next_unique_time(), id=number, key=key, value=value, transaction=transaction)
        self.writes.append(write)
        return write

    def write_outcome(self, write: Write) -> Sure:
        return write.outcome if write.transaction is None else self.transactions[write.transaction].outcome

    @property
    def keyed(self) -> list[KeyedRecord]:
        """The acknowledged writes, at their offsets."""
        return [
            KeyedRecord(write.receipt.offset, write.key, write.value)
            for write in self.writes
            if write.receipt and write.receipt.offset is not None and self.write_outcome(write) is Sure.OK
        ]

    def begin_completion(self, group: str, message: Message, transaction: int | None = None) -> AckOrCommit:
        completion = AckOrCommit(invoked=self.next_unique_time(), group=group, message=message, transaction=transaction)
        self.completions.append(completion)
        return completion

    def restore(self, original: OperationRecorder, backup: Request) -> None:
        """Begin the history of a cluster that is restored from `backup`. Deliveries and leases promise nothing here."""
        self.writes = [write.as_of_backup(backup) for write in original.writes]
        self.transactions = [transaction.as_of_backup(backup) for transaction in original.transactions]
        self.completions = [completion.as_of_backup(backup) for completion in original.completions]

    # -- questions ---------------------------------------------------------------------------------------------------

    def begin_offsets_request(self) -> int:
        """Record that a client requests the end offsets of partitions, and return the time of the request."""
        return self.next_unique_time()

    def note_offset_bounds(self, since: int, topic: str, answers: Sequence[PartitionOffsets], least: int = -1) -> None:
        """Record the response to an end offset request. If any replica may answer, `least` is the lowest valid end
        offset.
        """
        self.counts["bounds answered"] += len(answers)
        now = self.next_unique_time()
        for offsets in answers:
            partition = self.record.partitions.number_for(f"{topic}/{offsets.partition}")
            latest = OffsetBoundsResponse(
                since, now, partition, offsets.log_start_offset, offsets.high_watermark, least
            )
            self.record.latest.append(latest)

    # -- topics ------------------------------------------------------------------------------------------------------

    def begin_topic_change(self, action: Literal["create", "delete"], name: str) -> TopicChange:
        change = TopicChange(action, name, TopicOperation(action, name, self.next_unique_time()))
        self.record.topics.append(change.told)
        self._operation_listener(change)
        return change

    def note_topic_changed(self, change: TopicChange, topic_id: int = 0) -> None:
        change.answer = Answer.OK
        change.topic_id = topic_id
        self.counts[f"topics {change.action}d"] += 1
        change.told.returned = self.next_unique_time()
        change.told.outcome = Sure.OK
        change.told.topics = {change.name: topic_id} if topic_id else {}
        self._operation_listener(change)

    def note_topic_change_failed(self, change: TopicChange, error: RaftmqError) -> None:
        """Record that a topic change failed, as far as its client knows."""
        change.answer = Answer.from_error(error)
        self.counts[f"topics {error.reason}"] += 1
        change.told.returned, change.told.outcome = self.next_unique_time(), outcome_of(error)
        self._operation_listener(change)

    # -- all of it ---------------------------------------------------------------------------------------------------

    def history(self) -> History:
        """Return the history for the property checks. Nothing may be sent after this call."""
        history = self.record
        if len(history.sends):
            return history
        for send in self.sends.values():
            # An acknowledgement with acks=LEADER guarantees nothing, and an error may state that the record is stored.
            is_sure = send.is_durably_acknowledged or send.is_surely_stored
            if is_sure:
                outcome = Sure.OK
            elif send.answer is Answer.FAILED:
                outcome = Sure.FAIL
            else:
                outcome = Sure.INFO
            offset = -1 if send.offset is None or not is_sure else send.offset
            history.sends.add(
                history.clients.number_for(send.client),
                history.partitions.number_for(partition_name(send.partition)),
                self._number_for_value(send.value),
                send.invoked,
                send.returned,
                outcome,
                offset,
                send.epoch,
            )
        for unit in self.transactions:
            stored = [self._number_for_value(send.value) for send, receipt in unit.sends if receipt is not None]
            in_doubt = [self._number_for_value(send.value) for send, receipt in unit.sends if receipt is None]
            history.transactions.append(Transaction(unit.name, unit.outcome, stored, in_doubt))
        return history

    def read(self, partition: Partition, records: Sequence[tuple[int, bytes, int]]) -> None:
        """Record the final read of a partition: the offset, value and leader epoch of each record."""
        for offset, value, epoch in records:
            self.record.append_to_final_log(
                partition_name(partition), offset, self._number_for_value(value or b""), epoch
            )

    def note_replica(self, node: int, partition: Partition, entries: Sequence[LogEntry]) -> None:
        """Record a node's copy of a partition once the cluster is idle."""
        rows = [(offset, self._number_for_value(value or b""), term) for offset, value, term in records(entries)]
        chain = blake2b(repr([entry.row for entry in entries]).encode(), digest_size=8).hexdigest()
        end = entries[-1].next_offset if entries else 0
        self.record.replicas.append(
            ReplicaFingerprint(node, partition_name(partition), len(entries), chain, end, fingerprints(rows))
        )


def partition_name(partition: Partition) -> str:
    """Return the name of the partition in histories."""
    return f"{partition.topic}/{partition.number}"
