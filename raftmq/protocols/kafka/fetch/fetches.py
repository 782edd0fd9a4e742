"""The Fetch request, which waits until `min_bytes` of records are available.

    compare each partition's offsets ──nothing new──> watch it ──────────────────┐
             ^      ├── records in memory ──> add them to the response           ├──> one future and one timer
             │      └── other records ──> read them in the background ───────────┘             │
             └───────────────────── only the partitions that have changed <────────────────────┘

Every request, also in a session, is authorized for each topic, and is charged to quotas and counted as one call.

A slow read does not hold up the other partitions. A response waits briefly for the reads that its request has started,
and not at all for a partition whose last read in the session was slow. A later request collects the late records.

Clients filter aborted transactions themselves. They receive every batch, including control batches, and a list of the
aborted transactions. A response is therefore never empty merely because all of its records were aborted. If log
compaction has removed all remaining records, clients get an empty batch that moves their position to the end.
"""

from __future__ import annotations

import asyncio
from functools import partial
from math import ceil
from typing import TYPE_CHECKING, Any

from raftmq.common import rpc_methods
from raftmq.common.ids import Offset
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.records import kafka_batch
from raftmq.errors import DeadlineExceeded, NotLeader, OffsetOutOfRange, RaftmqError, UnknownPartition
from raftmq.node.client_context import MAX_BYTES_MAX, BatchRow, FetchResult, LedPartitions, NodeAccess, Visibility
from raftmq.node.scheduling.memory_budget import Purpose, Reservation
from raftmq.protocols.kafka.admin.topic_configs import uses_log_append_time
from raftmq.protocols.kafka.fetch.fetch_encoding import EncodedPartitionRead, InlineBatchEncoder, encode_paced
from raftmq.protocols.kafka.fetch.fetch_reads import SLOW_S, Read, ReadKey
from raftmq.protocols.kafka.fetch.fetch_sessions import (
    FINAL_EPOCH,
    INITIAL_EPOCH,
    FetchPartition,
    FetchSession,
    FetchSessions,
    Partitions,
    update,
)
from raftmq.protocols.kafka.fetch.leader_epochs import precedes_recovery
from raftmq.protocols.kafka.fetch.offset_lookups import READ_COMMITTED
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.shared_timers import SharedTimers
from raftmq.protocols.kafka.wire.errors import ErrorCode, fetch_error_code
from raftmq.v1 import broker_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


WAIT_MAX_MS = 30_000
WAIT_STEPS = 25
"""A wait ends at a multiple of this fraction of its length, so that the node answers idle consumers in groups."""
GRACE_S = (0.02, SLOW_S)
"""How long a response that is ready waits for the reads that its request has started: the request's own wait, within
this range."""
READ_WAIT_S = 1.0
"""How long a request that has nothing to return waits for its reads, even if its own wait is shorter."""
READ_MAX_S = 60.0
_FETCH = rpc_methods.FETCH


class FetchHandler:
    """Handles Fetch."""

    def __init__(self, node: NodeAccess) -> None:
        self._node = node
        self._timers = SharedTimers()
        self.sessions = FetchSessions(node.budget)

    async def fetch(self, request: request_types.Fetch, _version: int, session: KafkaSession) -> Response:
        now_s = asyncio.get_running_loop().time()
        max_bytes = min(max(request.max_bytes, 1), MAX_BYTES_MAX)
        if is_metered := session.is_subject_to_quota:
            max_bytes = int(min(max_bytes, await session.read_allowance(_FETCH)))
        cached = session.fetch_session
        if request.session_epoch in (INITIAL_EPOCH, FINAL_EPOCH):
            partitions, cached = self._begin_full_fetch(request, session, now_s)
        elif cached is None:
            return {"error_code": ErrorCode.FETCH_SESSION_ID_NOT_FOUND}
        elif code := self.sessions.resume(cached, session.caller.name, request, now_s):
            return {"error_code": code}
        elif not (partitions := cached.partitions):
            return {}  # the client has forgotten the last partition, which ends the session
        fetch = _Fetch(self._node, session, request, partitions, now_s, max_bytes)
        responses = await fetch.run(self._timers)
        if is_metered:
            session.charge_response(_FETCH, fetch.size)
        return {"session_id": 0 if cached is None else cached.id, "responses": responses}

    def _begin_full_fetch(
        self, request: request_types.Fetch, session: KafkaSession, now_s: float
    ) -> tuple[Partitions, FetchSession | None]:
        """Return the partitions of a full fetch, and its new fetch session if it gets one."""
        wants_session = request.session_epoch == INITIAL_EPOCH
        former = session.fetch_session
        if former is not None and (wants_session or former.id == request.session_id):
            former.close()
        partitions: Partitions = {}
        size = update(partitions, request)
        if not wants_session or not partitions:
            return partitions, None
        session.fetch_session = self.sessions.open(session.caller.name, partitions, size, now_s)
        return partitions, session.fetch_session


class _PartitionRecords:
    """The records of one partition in a response."""

    __slots__ = ("aborted", "next_offset", "pieces", "rows", "size")

    def __init__(self, offset: Offset) -> None:
        self.next_offset = offset
        self.pieces: list[bytes] = []
        self.rows: list[BatchRow] = []
        self.size = 0
        self.aborted: set[tuple[int, int]] = set()
        """The first offset and producer id of each aborted transaction. A duplicate would make clients skip later
        records."""

    def add(self, readout: EncodedPartitionRead, max_bytes: int, left: int) -> None:
        """Add the first batch of `readout`, and the following ones while they fit in `max_bytes` as stored, and in the
        `left` bytes of the response as encoded."""
        fetched = readout.fetched
        pieces = self.pieces
        begin = len(pieces)
        next_offset = fetched.next_offset
        for number, row in enumerate(fetched.batches):
            max_bytes -= len(row.header) + len(row.payload)
            left -= sum(map(len, readout.encoded[number]))
            if number and min(max_bytes, left) < 0:  # it was read for another request, or others have taken the space
                next_offset = self.rows[-1].next_offset
                break
            pieces += readout.encoded[number]
            self.rows.append(row)
        if not fetched.batches and next_offset > self.next_offset:
            pieces.append(kafka_batch.encode_gap_batch(next_offset, fetched.bounds.term))
        self.size += sum(map(len, pieces[begin:]))
        self.next_offset = next_offset
        for transaction in fetched.aborted:
            if transaction.first_offset < next_offset:
                self.aborted.add((transaction.first_offset, transaction.producer_id))


class _Fetch:
    """One request in flight."""

    def __init__(
        self,
        node: NodeAccess,
        session: KafkaSession,
        request: request_types.Fetch,
        partitions: Partitions,
        now_s: float,
        max_bytes: int,
    ) -> None:
        self.size = 0
        """The bytes of records in the response."""
        self._node = node
        self._local_partitions = node.partitions
        self._session = session
        self._partitions = partitions
        self._is_read_committed = request.isolation_level == READ_COMMITTED
        self._visibility = Visibility.DECIDED if self._is_read_committed else Visibility.ALL
        self._memory = Reservation(self._node.budget, Purpose.RESPONSES)
        self._max_bytes = self._memory.affordable_bytes(max_bytes)
        self._min_bytes = min(max(request.min_bytes, 1), self._max_bytes)
        self._began_s = now_s
        self._max_wait_s = min(max(request.max_wait_ms, 0), WAIT_MAX_MS) / 1000
        self._topics: dict[str, TopicRecord | RaftmqError] = {}
        self._records: dict[FetchPartition, _PartitionRecords] = {}
        self._encoder: InlineBatchEncoder | None = None
        self._must_respond_now = False
        """Whether there is an error to report, or more records than the response can hold."""
        self._idle_partitions: list[FetchPartition] = []
        """The partitions that have nothing new, and are not watched yet."""
        self._watches: dict[FetchPartition, int] = {}
        self._running_reads: dict[FetchPartition, Read] = {}
        self._awaited_read_bytes: dict[FetchPartition, int] = {}
        """The running reads that the response waits for, each with the bytes that it may return."""
        self._waits_for_new_reads = True
        """Whether the response still waits for the reads that it starts."""
        self._partitions_waiting_to_read: list[FetchPartition] = []
        """The partitions whose reads can start only when others have finished."""
        self._changed: list[FetchPartition] = []
        self._wakeup: asyncio.Future[None] | None = None
        self._timer_deadline_s: float | None = None
        self._has_timed_out = False

    async def run(self, timers: SharedTimers) -> list[Response]:
        """Return the responses by topic. A partition is left out if its session has reported all there is to say."""
        session = self._session
        image = self._node.cluster.image
        readable = self._resolve_readable_partitions()
        topics = [name for name, topic in self._topics.items() if isinstance(topic, TopicRecord)]
        readers = session.node.readers
        activity = session.activity
        delivered = 0
        for name in topics:
            readers.note_reader_joined(name)
        try:
            if session.reads:
                session.reads.keep_only_at_offsets(
                    {(partition.group, partition.fetch_offset) for partition in readable}
                )
            for partition in readable:
                self._read_if_new_records(partition)
            if activity is not None:
                activity.begin_fetch([partition.source for partition in readable if not partition.error])
            if (deadline := self._deadline()) is not None:
                await self._wait(deadline, timers)
                if self._node.cluster.image is not image:
                    self._recheck_topic_access()
                for partition in readable:
                    partition.offsets = self._local_partitions.offsets(partition.group) or partition.offsets
            for partition, records in self._records.items():
                self._local_partitions.traffic.read(partition.group, records.rows)
                delivered += sum(row.count for row in records.rows)
            session.counts.add(_FETCH.path, "OK")
            return self._build_topic_responses()
        finally:
            self._memory.release()
            for read in self._running_reads.values():
                read.notify = None
            for name in topics:
                readers.note_reader_left(name)
            if activity is not None:
                activity.end_fetch(delivered)

    # -- topics and errors -------------------------------------------------------------------------------------------

    def _resolve_readable_partitions(self) -> list[FetchPartition]:
        """Return the partitions that exist and that the client may read. The others get their errors."""
        readable = []
        topics = self._topics
        for partition in self._partitions.values():
            partition.error = ErrorCode.NONE
            partition.offsets = None
            if (topic := topics.get(partition.topic)) is None:
                topic = topics[partition.topic] = self._find_topic(partition.topic)
            if isinstance(topic, RaftmqError):
                self._fail_partition(partition, topic)
            elif 0 <= partition.index < len(topic.partitions):
                partition.group = topic.partitions[partition.index].group
                if self._has_missed_recovery(partition):
                    partition.error = ErrorCode.FENCED_LEADER_EPOCH
                    self._must_respond_now = True
                else:
                    readable.append(partition)
            else:
                self._fail_partition(partition, UnknownPartition(f"the topic has no partition {partition.index}"))
        return readable

    def _has_missed_recovery(self, partition: FetchPartition) -> bool:
        """Return whether the client must first validate its position, because the log may have been truncated."""
        leader = None if partition.leader_epoch < 0 else self._node.leadership.leader_of(partition.group)
        return leader is not None and precedes_recovery(partition.leader_epoch, leader[1])

    def _find_topic(self, name: str, topic_id: int = 0) -> TopicRecord | RaftmqError:
        try:
            if self._session.node.has_access_checks:
                self._session.authorize(_FETCH, broker_pb2.FetchRequest(topic=name))
            return self._node.topic(name, topic_id=topic_id)
        except RaftmqError as error:
            return error.with_traceback(None)

    def _recheck_topic_access(self) -> None:
        """Fail the partitions of topics that were deleted during the wait, or that the client may no longer read."""
        for name, topic in self._topics.items():
            if isinstance(topic, TopicRecord):
                self._topics[name] = self._find_topic(name, topic.topic_id)
        for partition in self._partitions.values():
            if isinstance(error := self._topics[partition.topic], RaftmqError):
                if (records := self._records.pop(partition, None)) is not None:
                    self.size -= records.size
                self._fail_partition(partition, error)

    def _fail_partition(self, partition: FetchPartition, error: RaftmqError) -> None:
        self._must_respond_now = True
        if partition not in self._records:  # otherwise the next request reports it
            if not partition.error:
                self._session.counts.add(_FETCH.path, error.reason)
            partition.error = fetch_error_code(error)

    # -- reading -----------------------------------------------------------------------------------------------------

    def _read_if_new_records(self, partition: FetchPartition) -> None:
        """Compare a partition's offsets with the client's position, and read what is new."""
        records = self._records.get(partition)
        offset = Offset(partition.fetch_offset) if records is None else records.next_offset
        offsets = self._local_partitions.offsets(partition.group)
        if offsets is None:
            if self._node.leadership.leads(partition.group) and offset >= 0:
                self._read(partition, offset, is_in_log=False)  # which waits until the new leader can serve
            else:
                self._fail_partition(partition, NotLeader("this node does not lead the partition"))
            return
        start, stable, end = partition.offsets = offsets
        if offset < start:
            self._fail_partition(partition, OffsetOutOfRange(f"offset {offset} is before the log's start, {start}"))
        elif (stable if self._is_read_committed else end) <= offset <= end:
            self._idle_partitions.append(partition)
        else:  # past the end, the read has a quorum confirm this leader before it reports the error
            self._read(partition, offset, is_in_log=offset < end)

    def _read(self, partition: FetchPartition, offset: Offset, *, is_in_log: bool) -> None:
        records = self._records.get(partition)
        left = self._max_bytes - self.size
        room = min(partition.max_bytes - (0 if records is None else records.size), left)
        if is_in_log and (left <= 0 or (records is not None and room <= 0)):
            self._must_respond_now = True
            return
        room = max(room, 1)
        reads = self._session.reads
        key = ReadKey(partition.group, offset, self._visibility, is_in_log)
        try:
            if (read := reads.get(key)) is None:
                readout = self._start_read(partition, key, room)
            elif read.task.done():
                if read.task.exception() is None and not self._try_admit_first_batch(read.task.result()):
                    return  # the next request collects it
                reads.drop(key)
                partition.is_slow = read.is_slow
                readout = read.task.result()
            else:
                self._track_running_read(partition, read)
                return
        except RaftmqError as error:
            self._fail_partition(partition, error)
            return
        if readout is not None and self._try_admit_first_batch(readout):
            self._add_to_response(partition, readout, offset, room)

    def _try_admit_first_batch(self, readout: EncodedPartitionRead) -> bool:
        """Return whether the first batch of `readout` may join the response. If not, the response counts as full.

        Only the first batch of a whole response may exceed its limit (KIP-74).
        """
        if self.size and readout.encoded and self.size + sum(map(len, readout.encoded[0])) > self._max_bytes:
            self._max_bytes = self.size
            self._must_respond_now = True
            return False
        return True

    def _start_read(self, partition: FetchPartition, key: ReadKey, room: int) -> EncodedPartitionRead | None:
        """Return the records if they are at hand. Otherwise start to read them, or queue the partition."""
        topic = self._topics[partition.topic]
        assert isinstance(topic, TopicRecord)
        by_log = uses_log_append_time(topic.settings.kafka_settings)
        name = f"{partition.topic}/{partition.index}"
        cached = (
            self._local_partitions.fetch_cached(key.group, key.offset, room, key.observation) if key.is_in_log else None
        )
        if cached is not None and not self._memory.fits(self.size + sum(len(row.payload) for row in cached.batches)):
            cached = None  # the read waits for memory
        if cached is not None:
            self._encoder = self._encoder or InlineBatchEncoder()
            if (readout := self._encoder.encode(cached, name, by_log=by_log)) is not None:
                return readout
        reads = self._session.reads
        memory = Reservation(self._node.budget, Purpose.RESPONSES)
        is_promised = self._awaited_read_bytes and self.size + sum(self._awaited_read_bytes.values()) >= self._max_bytes
        if is_promised or not reads.admit(room, memory):
            self._partitions_waiting_to_read.append(partition)
            return None
        if self._waits_for_new_reads and not partition.is_slow:
            self._awaited_read_bytes[partition] = room
        work = _read_in_background(self._local_partitions, key, room, cached, by_log, memory, name)
        self._track_running_read(partition, reads.start(key, work, room, memory))
        return None

    def _track_running_read(self, partition: FetchPartition, read: Read) -> None:
        read.notify = partial(self._on_partition_changed, partition)
        self._running_reads[partition] = read

    def _add_to_response(
        self, partition: FetchPartition, readout: EncodedPartitionRead, offset: Offset, room: int
    ) -> None:
        records = self._records.get(partition) or _PartitionRecords(offset)
        left = self._max_bytes - self.size
        self.size -= records.size
        records.add(readout, room, left)
        self.size += records.size
        self._memory.resize(self.size)
        if records.size:
            self._records[partition] = records
        bounds = readout.fetched.bounds
        if records.next_offset < (bounds.last_stable_offset if self._is_read_committed else bounds.high_watermark):
            self._must_respond_now = True
        elif self.size < self._min_bytes:
            self._read_if_new_records(partition)

    # -- waiting -----------------------------------------------------------------------------------------------------

    def _deadline(self) -> float | None:
        """Return the time at which to respond if nothing changes, or None to respond now."""
        if self._awaited_read_bytes and self.size < self._max_bytes:
            return self._began_s + min(max(self._max_wait_s, GRACE_S[0]), GRACE_S[1])
        if (
            self._must_respond_now
            or self.size >= self._min_bytes
            or (self._partitions_waiting_to_read and not self._running_reads)
        ):
            return None
        if self._running_reads and not self.size and self._max_wait_s < READ_WAIT_S:
            return self._began_s + READ_WAIT_S
        if not self._max_wait_s:
            return None
        step_s = self._max_wait_s / WAIT_STEPS
        return ceil((self._began_s + self._max_wait_s) / step_s) * step_s

    async def _wait(self, deadline: float, timers: SharedTimers) -> None:
        loop = asyncio.get_running_loop()
        authorizer = self._session.node.authorizer
        if authorizer is not None:
            authorizer.on_rules_changed[self._on_acls_changed] = None
        try:
            while True:
                if deadline != self._timer_deadline_s:
                    self._stop_timer(timers)
                    self._timer_deadline_s = deadline
                    timers.add(deadline, self._time_out)
                self._watch_idle_partitions()
                self._wakeup = loop.create_future()
                await self._wakeup
                if self._changed or self._partitions_waiting_to_read:
                    self._check_changed_partitions()
                if self._has_timed_out or (until := self._deadline()) is None:
                    return
                deadline = until
        finally:
            self._stop_timer(timers)
            if authorizer is not None:
                del authorizer.on_rules_changed[self._on_acls_changed]
            for partition, number in self._watches.items():
                self._local_partitions.unwatch_offset(partition.group, number)

    def _stop_timer(self, timers: SharedTimers) -> None:
        if self._timer_deadline_s is not None:
            timers.discard(self._timer_deadline_s, self._time_out)

    def _watch_idle_partitions(self) -> None:
        for partition in self._idle_partitions:
            records = self._records.get(partition)
            offset = Offset(partition.fetch_offset) if records is None else records.next_offset
            changed = partial(self._on_partition_changed, partition)
            self._watches[partition] = self._local_partitions.watch(partition.group, offset, self._visibility, changed)
        self._idle_partitions.clear()

    def _check_changed_partitions(self) -> None:
        changed = self._changed
        self._changed = []
        for partition in changed:
            self._watches.pop(partition, None)
            self._awaited_read_bytes.pop(partition, None)
            if (read := self._running_reads.pop(partition, None)) is not None:
                read.notify = None
            if not partition.error:
                self._read_if_new_records(partition)
        queued = self._partitions_waiting_to_read
        self._partitions_waiting_to_read = []
        for position, partition in enumerate(queued):
            if self._partitions_waiting_to_read:  # no more reads can start
                self._partitions_waiting_to_read += queued[position:]
                break
            if not partition.error:
                self._read_if_new_records(partition)

    def _on_partition_changed(self, partition: FetchPartition, _is_leader: bool = True) -> None:
        self._changed.append(partition)
        self._wake()

    def _on_acls_changed(self) -> None:
        self._recheck_topic_access()
        self._wake()

    def _time_out(self) -> None:
        self._timer_deadline_s = None
        if (
            self._awaited_read_bytes
        ):  # these reads are slow, so they give up their space in the response to the queued ones
            self._awaited_read_bytes.clear()
            self._waits_for_new_reads = False
        else:
            self._has_timed_out = True
        self._wake()

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    # -- responding --------------------------------------------------------------------------------------------------

    def _build_topic_responses(self) -> list[Response]:
        by_topic: dict[str, list[Response]] = {}
        for partition in self._partitions.values():
            offsets = None if partition.error else partition.offsets
            records = self._records.get(partition)
            if offsets is not None and offsets == partition.reported and records is None:
                continue
            partition.reported = offsets
            # Records are never null: librdkafka would fail to parse the response, and retry forever.
            response: dict[str, Any] = {"partition_index": partition.index, "records": b""}
            if offsets is None:
                response["error_code"] = partition.error or ErrorCode.NOT_LEADER_OR_FOLLOWER
            else:
                response["log_start_offset"], response["last_stable_offset"], response["high_watermark"] = offsets
                if records is not None:
                    response["records"] = records.pieces
            if self._is_read_committed:
                aborted = () if records is None else sorted(records.aborted)
                response["aborted_transactions"] = [
                    {"producer_id": producer_id, "first_offset": first} for first, producer_id in aborted
                ]
            by_topic.setdefault(partition.topic, []).append(response)
        for partition in self._records:  # in a session, the others come first next time
            key = partition.topic, partition.index
            self._partitions[key] = self._partitions.pop(key)
        return [{"topic": topic, "partitions": responses} for topic, responses in by_topic.items()]


async def _read_in_background(
    local: LedPartitions,
    key: ReadKey,
    max_bytes: int,
    fetched: FetchResult | None,
    by_log: bool,
    memory: Reservation,
    partition_name: str,
) -> EncodedPartitionRead:
    """Read a partition unless its batches are already `fetched`, and encode them. Raises RaftmqError."""
    if fetched is None:
        try:
            async with asyncio.timeout(READ_MAX_S):
                fetched = await local.fetch(
                    key.group, key.offset, max_bytes, 1, 0, key.observation, is_traffic=False, memory=memory
                )
        except TimeoutError:
            raise DeadlineExceeded("the records could not be read in time") from None
    return await encode_paced(fetched, MAX_BYTES_MAX, memory, partition_name, by_log=by_log)
