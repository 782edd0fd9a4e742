"""The data model of a test run's history: client requests, their responses, and the states that nodes reported.

The checks in ``properties`` run against it.

``jsonl_recorder.py`` writes a history as JSON lines and reads it. Operations are stored in columns of 64-bit numbers,
so that ten million operations fit in memory. Times are microseconds since the run began, by a single monotonic clock.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import cached_property
from typing import Any, NamedTuple

FOREIGN = -1
"""Stands for the value of a record that no workload wrote."""
FAR = 2**40
"""Each process of a run counts its values up from another multiple of this number."""
NEVER = 2**62
"""The return time of an operation that did not return."""


class Outcome(IntEnum):
    INFO = 0
    OK = 1
    FAIL = 2


class NameInterner:
    """Assigns consecutive integers to names in order of first use, so that names can be stored in integer columns."""

    def __init__(self) -> None:
        self.names: list[str] = []
        self._numbers: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self.names)

    def number_for(self, name: str) -> int:
        number = self._numbers.get(name)
        if number is None:
            number = self._numbers[name] = len(self.names)
            self.names.append(name)
        return number


def _new_int_column() -> array[int]:
    return array("q")


@dataclass(slots=True)
class Sends:
    """Sent records: one row per record, in the order of invocation. ``offset`` and ``epoch`` are -1 if unknown."""

    op: array[int] = field(default_factory=_new_int_column)
    client: array[int] = field(default_factory=_new_int_column)
    partition: array[int] = field(default_factory=_new_int_column)
    value: array[int] = field(default_factory=_new_int_column)
    invoked: array[int] = field(default_factory=_new_int_column)
    returned: array[int] = field(default_factory=_new_int_column)
    outcome: array[int] = field(default_factory=_new_int_column)
    offset: array[int] = field(default_factory=_new_int_column)
    epoch: array[int] = field(default_factory=_new_int_column)

    def add(self, *row: int) -> None:
        """Add a row for a record that was sent as a single-record batch. `row` has the values of all columns except
        ``op``.
        """
        for column, number in zip(self.__slots__, (len(self.op), *row), strict=True):
            getattr(self, column).append(number)

    def __len__(self) -> int:
        return len(self.op)


@dataclass(slots=True)
class Polls:
    """The records that consumers received, with one row per record in time order.

    A ``reader`` is one session of a client.
    """

    reader: array[int] = field(default_factory=_new_int_column)
    partition: array[int] = field(default_factory=_new_int_column)
    time: array[int] = field(default_factory=_new_int_column)
    offset: array[int] = field(default_factory=_new_int_column)
    value: array[int] = field(default_factory=_new_int_column)
    epoch: array[int] = field(default_factory=_new_int_column)

    def add(self, *row: int) -> None:
        for column, number in zip(self.__slots__, row, strict=True):
            getattr(self, column).append(number)

    def __len__(self) -> int:
        return len(self.offset)


@dataclass(slots=True)
class FinalLog:
    """All records of a partition, read after the run when no client was active. The rows are in the order of
    reading."""

    start: int = 0
    high_watermark: int = 0
    offset: array[int] = field(default_factory=_new_int_column)
    value: array[int] = field(default_factory=_new_int_column)
    epoch: array[int] = field(default_factory=_new_int_column)

    def at(self, offset: int) -> int | None:
        """Return the value of the record at an offset, or None if there is no such record."""
        position = offset - self.offset[0] if self.offset else -1
        if not (0 <= position < len(self.offset) and self.offset[position] == offset):
            position = bisect_left(self.offset, offset)
            if position == len(self.offset) or self.offset[position] != offset:
                return None
        return self.value[position]

    def rows(self) -> Iterator[tuple[int, int, int]]:
        """Return (offset, value, epoch) for each record."""
        return zip(self.offset, self.value, self.epoch, strict=True)


class ClientAttempt(NamedTuple):
    """One try of a client to get something done, such as a connection, a request or a transaction."""

    invoked: int
    returned: int
    has_succeeded: bool


class OffsetBoundsResponse(NamedTuple):
    """The response to a request for a partition's start and end offsets."""

    invoked: int
    returned: int
    partition: int
    log_start: int
    high_watermark: int
    least: int = -1
    """The lowest end offset that the request accepts, if any replica may answer it. -1 marks a linearizable request."""


@dataclass(slots=True)
class TopicOperation:
    action: str
    topic: str
    invoked: int
    returned: int = NEVER
    outcome: Outcome = Outcome.INFO
    topics: Mapping[str, int] = field(default_factory=dict)
    """Names and ids in a successful answer: all topics for a list, the new topic for a creation."""
    error: str = ""


class LeadershipObservation(NamedTuple):
    """The partitions that a node reported leading at one time, each with its term, high watermark and Raft group id."""

    time: int
    node: int
    leads: Mapping[str, Sequence[int]]


class Term(NamedTuple):
    """A node's log shows that it has become the leader of a Raft group. `time` is when that line was read."""

    time: int
    group: int
    term: int


class RateSample(NamedTuple):
    """The totals of one load process at one time."""

    time: int
    planned: float
    """The records per second that it should have had acknowledged since its previous sample, or 0 for no plan."""
    acknowledged: int
    unsuccessful: int
    """The records that failed or have an unknown outcome."""


class CapacityMeasurement(NamedTuple):
    """The records per second that the nodes acknowledged to one producer that sent as many as it could."""

    time: int
    rate: float
    multiple: float
    """The multiple of `rate` at which the producer went on."""
    cpu_share: float
    """The share of a core that the producer's event loop used meanwhile."""


@dataclass
class Throughput:
    """The planned and the real rate of one load process."""

    samples: list[RateSample] = field(default_factory=list)
    capacities: list[CapacityMeasurement] = field(default_factory=list)


class ReadBelowLogStart(NamedTuple):
    """The response to a read below the log start offset."""

    partition: str
    offset: int
    start: int
    told: str


class ReplicaFingerprint(NamedTuple):
    node: int
    partition: str
    log_index: int
    chain: str
    end: int
    given: Mapping[int, str] | None = None
    """The fingerprints of the records that this replica serves to readers, or None if the replica was not read."""


class TopicLayout(NamedTuple):
    topic_id: int
    factor: int
    replicas: tuple[tuple[int, ...], ...]
    is_resized: bool = False
    """Whether an operation has changed the replication factor. `factor` is then that of the smallest partition."""


class ReportedMetadata(NamedTuple):
    """The cluster metadata (version, nodes and topics) that a node's process reported at one time."""

    time: int
    node: int
    process: int
    boot: int
    version: int
    nodes: tuple[int, ...]
    topics: Mapping[str, TopicLayout]
    is_last: bool
    """Whether this was reported at the end of the run, when no replica was being replaced any more."""
    store: int = 0
    """The id of the node's disk, or 0 if it is unknown."""
    is_exact: bool = False
    """The list contains exactly the assigned replicas, without replicas that are being added or removed."""
    digest: str = ""
    """The digest of all metadata of this version. It is empty if it is unknown."""


class ResourceMeasurement(NamedTuple):
    """The resources that a node's process uses. Measured before the faults, and again at the end without load."""

    node: int
    threads: int
    files: int
    memory_bytes: int
    file_kinds: Mapping[str, int] | None = None
    """The open files by kind, such as "socket" or ".seg"."""


class NodeUsageSample(NamedTuple):
    """One of the periodic samples of a node's resource usage in a long run."""

    time: int
    threads: int
    files: int
    memory_bytes: int
    disk_bytes: int
    tasks: int | None = None
    """The number of asyncio tasks, or None if the node did not report it."""


class DiskUsageSample(NamedTuple):
    """One of the periodic samples of all nodes' disks together."""

    time: int
    used_bytes: int
    written_bytes: int
    """The bytes that the nodes have written since the run began."""


class MachineLoadSample(NamedTuple):
    """The load on the machine in the second before `time`, in microseconds.

    ``lag`` is the longest delay of the experiment's own timer. ``waited`` is the longest time that the main thread of
    any node waited for a CPU.
    """

    time: int
    lag: int
    waited: int


class FaultWindow(NamedTuple):
    """The time span of a fault, in microseconds. ``healed`` is NEVER if the run was aborted during the fault."""

    name: str
    injected: int
    healed: int


# -- consumer groups ---------------------------------------------------------------------------------------------------

NOTHING = -1
"""Stands for the committed offset of a partition without a committed offset."""


class PartitionOwnership(NamedTuple):
    """The coordinator assigned a partition to a member. From `time` on, the member may read the partition."""

    time: int
    member: str
    epoch: int
    partition: str


class OffsetSpan(NamedTuple):
    """A range of offsets that a consumer group member received or processed."""

    time: int
    member: str
    partition: str
    offset: int
    next_offset: int
    is_timely: bool = True
    """False if the member cannot know yet that its session has ended, because a clock is wrong, or another process has
    joined with the member's instance id."""


@dataclass(slots=True)
class Commit:
    """A consumer group member's request to commit an offset for one partition, and its outcome."""

    member: str
    epoch: int
    partition: str
    offset: int
    invoked: int
    begins: bool | None = None
    """Whether the commit sets the offset at which the group begins, before any member reads the partition. It is None
    if that is unknown."""
    begins_at_most: int | None = None
    """The highest offset at which the group may begin, or None if it is unknown."""
    returned: int = NEVER
    outcome: Outcome = Outcome.INFO


class Read(NamedTuple):
    """An answer to a request for committed offsets."""

    invoked: int
    returned: int
    offsets: Mapping[str, int]
    asked: frozenset[str] | None = None
    """The partitions in the request, or None for all partitions."""


@dataclass
class Group:
    """The history of a consumer group. All lists are in the order of time."""

    name: str
    owned: list[PartitionOwnership] = field(default_factory=list)
    given: list[OffsetSpan] = field(default_factory=list)
    processed: list[OffsetSpan] = field(default_factory=list)
    commits: list[Commit] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    at_most_once: bool = False
    """Whether members commit records before they process them."""

    @cached_property
    def partitions(self) -> list[str]:
        read = {partition for read in self.reads for partition in read.offsets}
        return sorted(
            {ownership.partition for ownership in self.owned} | {commit.partition for commit in self.commits} | read
        )

    def assignments_of(self, partition: str) -> list[PartitionOwnership]:
        """Return the assignments of a partition to members, in time order.

        An assignment is left out if another member already had one with a newer epoch, because its member has then read
        no records from the partition.
        """
        owners: list[PartitionOwnership] = []
        for ownership in self.owned:
            if ownership.partition == partition and (not owners or ownership.epoch >= owners[-1].epoch):
                owners.append(ownership)
        return owners

    def commits_of(self, partition: str, *outcomes: Outcome) -> list[Commit]:
        return [commit for commit in self.commits if commit.partition == partition and commit.outcome in outcomes]

    def reads_of(self, partition: str) -> list[tuple[Read, int]]:
        return [
            (read, read.offsets.get(partition, NOTHING))
            for read in self.reads
            if read.asked is None or partition in read.asked
        ]


# -- queue groups ------------------------------------------------------------------------------------------------------

CLOSING = frozenset({"ack", "park"})
"""The worker requests that *close* a message: the queue is finished with it, and may deliver the next one with its
key."""
ENDED = frozenset({"parked", "gone"})
"""The final states of messages that were not acknowledged.

A "parked" message is dead-lettered and no longer delivered. A "gone" one was dropped, expired, cancelled or removed.
"""
Message = tuple[str, int]
"""A message's partition and offset."""
Value = int | bytes
"""The value of a record. The simulation uses bytes."""


class Delivery(NamedTuple):
    """The delivery of a message to a worker."""

    time: int
    client: str
    partition: str
    offset: int
    lease: int
    attempt: int
    failures: int
    value: int
    key: str
    until: int
    """The time until which the worker certainly holds the lease, by its own clock."""

    @property
    def message(self) -> Message:
        return self.partition, self.offset

    def __str__(self) -> str:
        return f"{self.partition} offset {self.offset}"


@dataclass(slots=True)
class Settlement:
    """A worker's request to acknowledge, release, retry or dead-letter a message, or to extend its lease."""

    kind: str
    partition: str
    offset: int
    lease: int
    invoked: int
    returned: int = NEVER
    outcome: Outcome = Outcome.INFO
    at_end: bool = False
    until: int = 0
    """For a granted extension: the new end of the lease by the worker's own clock."""
    results: tuple[Value, ...] = ()
    """Values of the records to be published atomically with the acknowledgement. Each attempt uses other values."""
    alone_us: int | None = None
    """The requested lease duration, if the request changes the lease of this message only. It may shorten the lease."""

    @property
    def token(self) -> tuple[str, int, int]:
        return self.partition, self.offset, self.lease


class LeftoverMessage(NamedTuple):
    """A queue message that is unfinished at the end of the run, or that finished without an acknowledgement."""

    partition: str
    offset: int
    state: str
    value: int
    attempts: int
    failures: int
    reason: str


@dataclass
class Queue:
    """The history of a work queue (queue group): its deliveries and the workers' replies, both in time order."""

    name: str
    attempts_max: int
    ordered: bool
    deliveries: list[Delivery] = field(default_factory=list)
    settlements: list[Settlement] = field(default_factory=list)
    left: dict[Message, LeftoverMessage] = field(default_factory=dict)
    counts: dict[str, Mapping[str, int]] = field(default_factory=dict)
    """The group's message counts for each partition. Empty if the group could not be described at the end of the
    run."""
    expiry_fails: bool = True
    """Whether an expired lease counts as a failure."""
    deliveries_max: int = 0
    """The maximum number of deliveries of a message. 0 means no limit."""
    late_acks: bool = False
    """Whether an acknowledgement also counts after its lease has expired, unless another worker holds the message."""
    key_runs: bool = False
    """Whether workers lease several messages of one key at once, and process them in order."""
    attempts_repeat: bool = False
    """Whether a delivery that its worker could not settle may go uncounted, as in Kafka's share groups."""

    def may_accept_late_ack(self, settlement: Settlement) -> bool:
        """Return whether this is an acknowledgement that the queue may accept even after its lease expired."""
        return self.late_acks and settlement.kind == "ack" and not settlement.results

    @cached_property
    def deliveries_by_message(self) -> dict[Message, list[Delivery]]:
        """The deliveries of each message, in the order in which its leases were granted."""
        deliveries: dict[Message, list[Delivery]] = {}
        for given in self.deliveries:
            deliveries.setdefault(given.message, []).append(given)
        for same in deliveries.values():
            same.sort(key=lambda delivery: (delivery.lease, delivery.time))
        return dict(sorted(deliveries.items()))

    @cached_property
    def settlements_by_token(self) -> dict[tuple[str, int, int], list[Settlement]]:
        """The workers' acknowledgements, rejections and lease extensions by delivery token, in the order of sending."""
        settlements: dict[tuple[str, int, int], list[Settlement]] = {}
        for settlement in self.settlements:
            settlements.setdefault(settlement.token, []).append(settlement)
        return settlements

    def settlements_of(self, delivery: Delivery) -> list[Settlement]:
        return self.settlements_by_token.get((delivery.partition, delivery.offset, delivery.lease), [])

    def messages_with_outcome(self, kind: str, *outcomes: Outcome) -> set[Message]:
        """Return the messages for which a request of this `kind`, such as "ack", ended with one of the `outcomes`."""
        return {
            (settlement.partition, settlement.offset)
            for settlement in self.settlements
            if settlement.kind == kind and settlement.outcome in outcomes
        }


# -- transactions ------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Transaction:
    """Records that a client sent atomically.

    Each is also a row of ``History.sends``, with the outcome of the transaction.
    """

    name: str
    outcome: Outcome = Outcome.FAIL
    """OK if the client learned that it was committed. FAIL if it was aborted, or if no commit was requested."""
    stored: list[int] = field(default_factory=list)
    """The values of the records that were acknowledged before its end."""
    in_doubt: list[int] = field(default_factory=list)
    """The values of its other records, which may or may not be stored."""


# -- retention, backups and mirrors ------------------------------------------------------------------------------------

SOURCE, RESTORED, STANDBY = "source", "restored", "standby"
"""The names of the cluster under test and of its two copies."""


@dataclass
class BulkTopicHistory:
    """The history of the topic that fills the disks."""

    retained: int = 0
    """The number of records per partition that fit its retention limit."""
    acknowledged: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    """The offset and the value of each acknowledged record, by partition."""
    times: array[int] = field(default_factory=_new_int_column)
    """The times of all acknowledgements."""
    steady_at: int | None = None
    """The time from which the amount of data on the disks and in the bucket is steady."""


class ClusterContents(NamedTuple):
    """What an idle cluster held: the records by partition, and other state by its description."""

    logs: Mapping[str, FinalLog]
    state: Mapping[str, object]


# -- the user's own application ---------------------------------------------------------------------------------------


class ProgressSample(NamedTuple):
    """The broker's counts of a queue or a consumer group at one time. The latter has only ``done`` and ``backlog``."""

    time: int
    done: int
    """The number of messages that are finished in any way, or the sum of the committed offsets."""
    backlog: int
    acknowledged: int = 0
    discarded: int = 0
    retries: int = 0
    expired_leases: int = 0
    takeover_ms: int = 0
    """How long a killed consumer blocks the others: a group's session timeout, or the lease of an ordered queue."""
    dead_letters: int = 0

    @property
    def processed_count(self) -> int:
        """The part of ``done`` that the application has acknowledged or committed."""
        return self.done - self.dead_letters - self.discarded


class MessageTimeline(NamedTuple):
    """What happened to one of the application's messages, as times with descriptions."""

    title: str
    steps: Sequence[tuple[int, str]]


class OutputLine(NamedTuple):
    time: int
    process: str
    text: str


class ProcessEvent(NamedTuple):
    """The start of a process, an exit that no fault caused, or a fault's kill of consumers."""

    time: int
    process: str
    event: str
    """One of "started", "finished", "crashed", "restarted", "killed" and, for the check command, "checked"."""
    status: int = 0
    output: Sequence[str] = ()
    """The last lines that the process printed."""


# -- the whole history -------------------------------------------------------------------------------------------------


@dataclass
class History:
    partitions: NameInterner = field(default_factory=NameInterner)
    clients: NameInterner = field(default_factory=NameInterner)
    readers: NameInterner = field(default_factory=NameInterner)
    at_least_once: set[int] = field(default_factory=set)
    """The clients whose protocol allows a record to be stored twice, as a standard SQS queue does."""
    idempotent: set[int] = field(default_factory=set)
    """Clients whose retries never create duplicates."""
    fences: dict[int, tuple[str, int]] = field(default_factory=dict)
    """For clients that share a producer id with others: the name of the producer, and the client's producer epoch."""
    writers: dict[int, str] = field(default_factory=dict)
    """For clients that should get all their records acknowledged: their name, which stays the same across restarts."""
    attempts: dict[str, list[ClientAttempt]] = field(default_factory=dict)
    """The consecutive attempts of each client whose sends and polls do not show all of its waits."""
    sends: Sends = field(default_factory=Sends)
    due: dict[int, int] = field(default_factory=dict)
    """For the values of scheduled records: the time before which no queue may deliver the record."""
    polls: Polls = field(default_factory=Polls)
    positions: dict[tuple[int, int], int] = field(default_factory=dict)
    """For each reader and partition: the offset at which the reader began to read."""
    copies: set[int] = field(default_factory=set)
    """Partitions of dead-letter topics: their records are copies of other records, with the same values."""
    texts: dict[int, str] = field(default_factory=dict)
    """Texts that replace values in the reports of violations, where the number alone would not help."""
    latest: list[OffsetBoundsResponse] = field(default_factory=list)
    topics: list[TopicOperation] = field(default_factory=list)
    observations: list[LeadershipObservation] = field(default_factory=list)
    terms: list[Term] = field(default_factory=list)
    throughput: dict[str, dict[int, Throughput]] = field(default_factory=dict)
    """The rates of each workload, by its name and the number of its process."""
    unconsumed: set[int] = field(default_factory=set)
    """Partitions that only the final read consumes. No consumer or queue is expected to receive their records."""
    windows: list[FaultWindow] = field(default_factory=list)
    final: dict[int, FinalLog] = field(default_factory=dict)
    replicas: list[ReplicaFingerprint] = field(default_factory=list)
    below: list[ReadBelowLogStart] = field(default_factory=list)
    metadata: list[ReportedMetadata] = field(default_factory=list)
    resources: list[ResourceMeasurement] = field(default_factory=list)
    usage: dict[tuple[int, int], list[NodeUsageSample]] = field(default_factory=dict)
    """The samples of each node's processes, by node and process id."""
    disks: list[DiskUsageSample] = field(default_factory=list)
    bulk: BulkTopicHistory = field(default_factory=BulkTopicHistory)
    contents: dict[str, ClusterContents] = field(default_factory=dict)
    """The final contents of `SOURCE`, `RESTORED` and `STANDBY`."""
    storage: dict[str, Any] = field(default_factory=dict)
    """The figures that show how much the fill, tiered storage and the backup did."""
    strain: list[MachineLoadSample] = field(default_factory=list)
    queues: dict[str, Queue] = field(default_factory=dict)
    groups: dict[str, Group] = field(default_factory=dict)
    transactions: list[Transaction] = field(default_factory=list)
    given_up: dict[str, set[int]] = field(default_factory=dict)
    """The offsets that had lost every copy, and that an operator has given up, by partition. Readers skip them."""
    sparse: set[int] = field(default_factory=set)
    """Partitions in which some offsets have no readable record, because of transaction markers and aborted records."""
    progress: dict[str, list[ProgressSample]] = field(default_factory=dict)
    """The counts of the application's queues and groups, by names such as "queue orders/billing" and "group audit"."""
    consumers: dict[str, frozenset[str]] = field(default_factory=dict)
    """The application's processes that consume each of those queues and groups, where that is known."""
    is_drained: bool | None = None
    """Whether the final counts showed that the application had no backlog. None if there is no application."""
    output: list[OutputLine] = field(default_factory=list)
    process_events: list[ProcessEvent] = field(default_factory=list)
    life: MessageTimeline | None = None
    amiss: list[str] = field(default_factory=list)
    """Errors outside client operations, such as a node that exited unexpectedly or a log that cannot be read."""
    late: list[str] = field(default_factory=list)
    """Errors outside client operations that may be only timeouts."""
    broken: list[str] = field(default_factory=list)
    """Why the run was aborted. An aborted run lacks at least the final logs."""
    events: int = 0
    """The number of records that were sent, polled and read at the end, plus the number of all other lines."""
    end: int = 0
    """The time of the last line."""

    @cached_property
    def send_rows_by_value(self) -> dict[int, array[int]]:
        """Indexes from values to rows in ``sends`` (-1: never sent), one for each multiple of `FAR`. Use
        `find_send_row` to look up a value.
        """
        indexes: dict[int, array[int]] = {}
        for row, value in enumerate(self.sends.value):
            process, number = divmod(value, FAR)
            if (index := indexes.get(process)) is None:
                index = indexes[process] = array("q")
            if number >= len(index):
                index.extend(array("q", [-1]) * (number + 1 - len(index)))
            index[number] = row
        return indexes

    @cached_property
    def fault_spans(self) -> list[tuple[int, int]]:
        """The time spans during which at least one fault was active, in the order of time."""
        spans: list[tuple[int, int]] = []
        for _, injected, healed in sorted(self.windows, key=lambda window: window.injected):
            if spans and injected <= spans[-1][1]:
                spans[-1] = spans[-1][0], max(spans[-1][1], healed)
            else:
                spans.append((injected, healed))
        return spans

    def may_be_duplicated(self, value: int) -> bool:
        """Return whether a value came from a client that is promised only at-least-once delivery."""
        row = self.find_send_row(value)
        return row >= 0 and self.sends.client[row] in self.at_least_once

    def find_send_row(self, value: int) -> int:
        """Return the row in ``sends`` with this value, or -1 if the value was not sent."""
        index = self.send_rows_by_value.get(value // FAR, ())
        number = value % FAR
        return index[number] if number < len(index) else -1

    def cpu_stall_seconds(self, begin: int, end: int) -> float:
        """Return how many seconds the nodes or the experiment waited for a CPU between `begin` and `end`."""
        return (
            sum(max(second.lag, second.waited) for second in self.strain if begin <= second.time <= end + 1_000_000)
            / 1e6
        )

    def add_send(self, client: str, partition: str, value: int, offset: int | None) -> None:
        """Add a send that starts after all earlier ones have returned. An `offset` of None means an unknown outcome."""
        time = 2 * len(self.sends)
        outcome = Outcome.INFO if offset is None else Outcome.OK
        row = self.clients.number_for(client), self.partitions.number_for(partition), value, time, time + 1, outcome
        self.sends.add(*row, -1 if offset is None else offset, -1)

    def final_log_of(self, partition: str) -> FinalLog:
        """Return the final log of a partition, which is created on first use."""
        number = self.partitions.number_for(partition)
        if (log := self.final.get(number)) is None:
            log = self.final[number] = FinalLog()
        return log

    def append_to_final_log(self, partition: str, offset: int, value: int, epoch: int = 0) -> None:
        """Add the next record to the final log of a partition."""
        log = self.final_log_of(partition)
        log.offset.append(offset)
        log.value.append(value)
        log.epoch.append(epoch)
        log.high_watermark = offset + 1

    def value(self, value: int) -> str:
        return self.texts.get(value) or f"value {value}"

    def name(self, partition: int) -> str:
        return self.partitions.names[partition]
