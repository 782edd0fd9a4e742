"""Tracks how far a consumer group member has read, and commits offsets for both members and non-members."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Literal

from raftmq.client.consuming.consumer import list_offsets
from raftmq.client.consuming.fetcher import PartitionFetcher
from raftmq.client.consuming.membership import Assignment, Membership, Partition, assignment_to_proto
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.event_loop import is_current_task_cancelling
from raftmq.client.net.router import Router
from raftmq.client.retry import OutcomeTracker
from raftmq.client.types import ConsumedBatch, ConsumedRecord, PartitionOffsets
from raftmq.common import grpc_status, rpc_methods
from raftmq.errors import (
    FencedMember,
    GroupNotEmpty,
    InvalidArgument,
    NotFound,
    OffsetOutOfRange,
    PreconditionFailed,
    RaftmqError,
    StaleMember,
    UnknownMember,
)
from raftmq.v1 import groups_pb2, types_pb2

_log = logging.getLogger("raftmq.client.commits")

CommitMode = Literal["after", "before", "manual", "none"]
GroupStart = Literal["earliest", "latest", "error"]
RebalanceCallback = Callable[[Sequence[Partition]], object]
"""Called with (topic, partition) pairs; may be asynchronous."""

BEGIN_WITHIN_MS = 5_000
"""How long the lookup of starting offsets waits for leaderless partitions. That covers a leader election."""


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """The commit and rebalance settings of a group consumer. See `GroupOptions`."""

    commit: CommitMode
    commit_interval_ms: int
    start: GroupStart
    timeout_ms: int
    revoke_wait_ms: int
    """How long a revocation waits for the application to finish its current record."""
    on_assigned: RebalanceCallback | None = None
    on_revoked: RebalanceCallback | None = None
    on_lost: RebalanceCallback | None = None


@dataclass(slots=True, eq=False)
class OwnedPartition:
    """The state of a partition that is assigned to this consumer group member."""

    key: Partition
    fetcher: PartitionFetcher
    done: int
    """The offset after the last processed record."""
    topic_id: int = 0
    is_leaving: bool = False
    """If set, no more of the partition's records are returned to the application."""
    is_lost: bool = False
    """If set, another member may already be reading the partition, and this member's commits are rejected."""
    is_revoked: bool = False
    """Whether ``on_revoked`` has been called for the partition."""
    batch: ConsumedBatch | None = None
    pending: deque[ConsumedRecord] = field(default_factory=deque)
    """The records of `batch` that have not been returned to the application yet."""
    pending_end: int = 0
    """The offset after `batch`."""
    begun: int | None = None
    """In commit mode "before", the committed offset. Only records below it may be returned to the application."""
    committed: int = -1
    """The committed offset when this member lost the partition, or -1 if there was none."""
    former: OwnedPartition | None = None
    """The partition's state when this member last lost it. No offset has been committed since."""
    returned: int = field(init=False)
    """The offset after the last record that was returned to the application."""
    confirmed: int = field(init=False)
    """The offset up to which the application itself has committed, with `commit` or in a transaction."""

    def __post_init__(self) -> None:
        self.returned = self.confirmed = self.done

    @property
    def returned_end(self) -> int:
        """The offset to commit once all returned records are processed."""
        return max(self.done, self.returned)

    @property
    def has_unconfirmed(self) -> bool:
        return self.returned > self.confirmed

    def is_retained(self, wanted: int | None) -> bool:
        """Return whether this consumer keeps the partition: it is still assigned, and no revocation has started.

        `wanted` is the topic id if the partition is currently assigned. Once a revocation has started, it is completed,
        and the partition is then started again.
        """
        return not self.is_leaving and self.topic_id == wanted

    def offset_after_next(self) -> int:
        """Return the offset to resume from once the next fetched record is processed. After a batch's last record, this
        is the batch's end offset.
        """
        return self.pending[0].offset + 1 if len(self.pending) > 1 else self.pending_end

    def fill(self) -> bool:
        """Return whether a record is ready for the application, loading the next fetched batch if necessary.

        If fetching has failed, this raises the fetch error.
        """
        if self.pending:
            return True
        try:
            batch = self.fetcher.take()
            while batch is not None and batch.records[-1].offset < self.done:
                batch = self.fetcher.take()
        except NotFound:
            return False  # the topic was deleted, so the next heartbeat response revokes the partition
        if batch is None:
            # All fetched records are processed. Records that were removed before they were read are skipped, and are
            # not reported as missed again.
            self.done = max(self.done, self.fetcher.passed_to)
            return False
        if batch.records[0].offset < self.done:
            records = tuple(record for record in batch.records if record.offset >= self.done)
            batch = replace(batch, records=records)
        self.batch, self.pending_end = batch, batch.next_offset
        self.pending.extend(batch.records)
        return True

    def resume_from(self, former: OwnedPartition) -> None:
        """Skip the records that this consumer had already processed when it was last assigned this partition."""
        self.former = former
        self.done = max(self.done, former.done)


class PausedPartitions:
    """The set of partitions that the application has paused. Their records are not returned."""

    def __init__(self) -> None:
        self._is_all_paused = False
        """Whether partitions that are assigned later are paused too."""
        self._explicitly_paused: set[Partition] = set()

    def __contains__(self, key: Partition) -> bool:
        return self._is_all_paused or key in self._explicitly_paused

    def add(self, partitions: Collection[Partition]) -> None:
        """Pause `partitions`, or all partitions if it is empty."""
        self._explicitly_paused.update(partitions)
        self._is_all_paused = self._is_all_paused or not partitions

    def end(self, partitions: Collection[Partition], assigned: Iterable[Partition]) -> None:
        """Resume `partitions`, or all partitions if it is empty.

        If the whole consumer was paused, the `assigned` partitions that are not resumed stay paused.
        """
        if self._is_all_paused:
            self._explicitly_paused.update(assigned)
        self._is_all_paused = False
        self._explicitly_paused.difference_update(partitions or tuple(self._explicitly_paused))

    def forget(self, partitions: Collection[Partition]) -> None:
        """Forget the pauses of `partitions`, which are no longer assigned."""
        self._explicitly_paused.difference_update(partitions)


def check_may_commit(
    partitions: Iterable[Partition],
    owned: Mapping[Partition, OwnedPartition],
    hand: OwnedPartition | None,
    topic_ids: Assignment,
) -> None:
    """Check that this consumer group member may commit offsets for `partitions`. Raises StaleMember if one is not
    assigned to it.

    This includes the partition of the current record (`hand`) if the member has lost and regained it since reading the
    record, because it may now belong to another topic of the same name. `topic_ids` has the topics that the offsets
    came from, where known.
    """
    for key in partitions:
        if key in owned and topic_ids.get(key, owned[key].topic_id) != owned[key].topic_id:
            raise StaleMember(
                f"topic {key[0]} has been deleted and created again, so its old offsets cannot be committed",
                field="offsets",
            )
        is_older = hand is not None and hand.key == key and hand.is_lost
        if key not in owned or owned[key].is_lost or is_older:
            raise StaleMember(f"this consumer is not assigned partition {key[0]}/{key[1]}", field="offsets")


Ends = Mapping[int, Mapping[int, int | None]]
"""High watermarks by topic id and partition. None means that the partition's leader did not respond."""


async def _fetch_offset_bounds(
    router: Router, settings: GroupSettings, topic: str, topic_id: int, partitions: Sequence[int]
) -> tuple[dict[int, PartitionOffsets], RaftmqError | None]:
    """Return the start and end offsets of the partitions whose leaders responded, and the retriable error of the
    remaining partitions, or None.
    """
    bounds: dict[int, PartitionOffsets] = {}
    within_ms = min(settings.timeout_ms, BEGIN_WITHIN_MS)
    try:
        await list_offsets(router, topic, partitions, topic_id=topic_id, timeout_ms=within_ms, found=bounds)
    except RaftmqError as error:
        if not error.retriable:
            raise
        return bounds, error
    return bounds, None


async def high_watermarks(router: Router, settings: GroupSettings, topics: Iterable[str]) -> Ends:
    """Return the current high watermarks of the partitions of `topics`. Raises UnknownTopic."""
    await router.refresh_quietly()  # otherwise an unknown partition would be mistaken for one that is created later
    ends: dict[int, dict[int, int | None]] = {}
    for name in topics:
        topic = await router.metadata.topic(name)
        numbers = [partition.partition for partition in topic.partitions]
        bounds, _ = await _fetch_offset_bounds(router, settings, name, topic.topic_id, numbers)
        ends[topic.topic_id] = {
            partition: bounds[partition].high_watermark if partition in bounds else None for partition in numbers
        }
    return ends


async def starting_offsets(
    router: Router,
    settings: GroupSettings,
    committed: Mapping[Partition, int],
    wanted: Assignment,
    ends: Ends | None = None,
) -> dict[Partition, int]:
    """Return each partition's starting offset: the committed offset, or else the one that ``settings.start`` selects.

    Leaderless partitions are omitted, so that they do not delay the others. Raises OffsetOutOfRange if an offset is
    missing and ``settings.start`` is "error", and the last error if no partition has an offset.

    "latest" means the high watermark at the time `ends` was read, so no later record is missed. Partitions created
    since then are read from their first record.
    """
    starts = {key: committed[key] for key in sorted(wanted) if key in committed}
    missing = sorted(wanted.keys() - starts.keys())
    if missing and settings.start == "error":
        raise OffsetOutOfRange(
            f"the consumer group has no committed offset for {missing}, and start is 'error': "
            "commit one, or set start to 'earliest' or 'latest'",
            field="start",
        )
    unled: RaftmqError | None = None
    for topic, topic_id in sorted({(key[0], wanted[key]) for key in missing}):
        numbers = [number for name, number in missing if name == topic]
        bounds, error = await _fetch_offset_bounds(router, settings, topic, topic_id, numbers)
        unled = error or unled
        for number, offsets in bounds.items():
            latest = offsets.high_watermark
            if ends is not None:
                known_end = ends.get(topic_id, {}).get(number, offsets.group_start_offset)
                latest = latest if known_end is None else known_end
            starts[topic, number] = offsets.group_start_offset if settings.start == "earliest" else latest
    if unled is not None and not starts:
        raise unled
    return starts


_is_in_callback = ContextVar("raftmq_is_in_callback", default=False)
is_in_callback = _is_in_callback.get


async def run_callback(callback: RebalanceCallback | None, partitions: Sequence[Partition]) -> None:
    """Run an application callback in the event loop.

    A plain function is not moved to a thread, because it may use thread-bound objects such as a database connection.
    """
    if callback is None or not partitions:
        return
    loop = asyncio.get_running_loop()
    began = loop.time()
    token = _is_in_callback.set(True)
    try:
        result = callback(partitions)
        if (blocked_s := loop.time() - began) > BLOCKED_S:
            _log.warning(
                "a callback of the consumer has blocked the event loop for %.1f s, and no heartbeat was sent: make it "
                "an `async def`, and run blocking code with asyncio.to_thread",
                blocked_s,
            )
        if inspect.isawaitable(result):
            await result
    except asyncio.CancelledError as error:
        if is_current_task_cancelling():
            raise
        raise RuntimeError("a consumer callback failed because a task that it awaited was cancelled") from error
    finally:
        _is_in_callback.reset(token)


def offsets_to_commit(given: object) -> Mapping[Partition, int]:
    """Return the offsets to commit, given a record or a mapping of offsets. Raises InvalidArgument."""
    if isinstance(given, ConsumedRecord):
        return {(given.topic, given.partition): given.offset + 1}
    if not isinstance(given, Mapping):
        text = f"must be a record or {{(topic, partition): next offset to read}}, not {given!r}"
        raise InvalidArgument(text, field="offsets")
    return given


def topic_ids_of(given: object) -> Assignment:
    """Return ``{(topic, partition): topic id}`` if `given` is a consumed record, or {} if it is a mapping of
    offsets.
    """
    if isinstance(given, ConsumedRecord) and given.topic_id:
        return {(given.topic, given.partition): given.topic_id}
    return {}


CommitMetadata = str | Mapping[Partition, str]
"""Application metadata that is stored with offsets: one string for all, or one per partition, up to 4,096 bytes
each."""
METADATA_BYTES_MAX = 4_096
AFTERWARDS_MS = 5_000
MOVING_S = 0.2
BLOCKED_S = 1.0
"""A callback that has blocked the event loop for longer is logged."""


class OffsetCommitter:
    """Commits a member's offsets, one request at a time, so that an earlier commit never overtakes a later one."""

    def __init__(self, calls: CoordinatorClient, membership: Membership, timeout_ms: int) -> None:
        self.committed: dict[Partition, int] = {}
        """Committed offsets, as far as this member knows them."""
        self._topic_ids: dict[Partition, int] = {}
        """The topic id of each partition as of its last `fetch`. Commits are sent with these ids."""
        self._calls = calls
        self._membership = membership
        self._timeout_ms = timeout_ms
        self._commit_lock = asyncio.Lock()

    async def fetch(self, partitions: Assignment) -> None:
        """Fetch the consumer group's committed offsets for `partitions` from the coordinator, and cache them in
        `committed`.

        Raises the coordinator's error, such as UnknownMember.
        """
        self._topic_ids.update(partitions)
        await self._fetch_committed(partitions)

    async def _fetch_committed(self, partitions: Assignment) -> None:
        request = groups_pb2.FetchOffsetsRequest(
            group=self._calls.group,
            topics=assignment_to_proto(partitions.items()),
            member_id=self._membership.member_id,
            member_epoch=self._membership.epoch,
        )
        with self._reporting_eviction(request.member_id):
            response = await self._calls.call(rpc_methods.FETCH_OFFSETS, request, timeout_ms=self._timeout_ms)
        for partition in partitions:
            self.committed.pop(partition, None)
        for committed in response.offsets:
            self.committed[committed.topic, committed.partition] = committed.offset

    async def commit(
        self,
        offsets: Mapping[Partition, int],
        metadata: CommitMetadata = "",
        *,
        only_advances: bool = True,
        rewind: bool = False,
    ) -> dict[Partition, RaftmqError]:
        """Commit `offsets` for this consumer group member, and return the error of each partition that was rejected.

        An offset is sent only if it is higher than the committed one, or is equal to it and carries metadata.

        Raises an error that rejected all offsets: UnknownMember, StaleMember, or the last error after the timeout. An
        error's outcome covers all attempts.

        If `only_advances` is False, the application chose the offsets. All are then sent, so that the coordinator
        rejects those that go backwards. With `rewind`, it accepts those too.
        """
        only_advances = only_advances and not rewind
        beside = _metadata_by_partition(metadata, offsets)
        topic_ids = {key: self._topic_ids.get(key, 0) for key in offsets}
        # Read these before waiting for the lock. Afterwards, this consumer may be a new member that never read
        # `offsets`.
        member_id = self._membership.member_id
        member_epoch = self._membership.epoch
        async with self._commit_lock:
            wanted = dict(offsets)
            if only_advances:
                committed = self.committed
                wanted = {
                    key: offset
                    for key, offset in offsets.items()
                    if committed.get(key, -1) < offset or (committed.get(key) == offset and key in beside)
                }
            if not wanted:
                return {}
            request = groups_pb2.CommitOffsetsRequest(
                group=self._calls.group,
                member_id=member_id,
                member_epoch=member_epoch,
                offsets=_offsets_to_proto(wanted, beside, topic_ids),
                rewind=rewind,
            )
            try:
                with self._reporting_eviction(member_id):
                    refused = await _send_commit(self._calls, request, self._timeout_ms)
            except PreconditionFailed as error:
                if not only_advances or not _is_backward_commit(error):
                    raise
                refused = dict.fromkeys(wanted, error)
            self.committed.update({key: offset for key, offset in wanted.items() if key not in refused})
            if only_advances and any(map(_is_backward_commit, refused.values())):
                # An earlier commit was applied but its response was lost, so these offsets are committed.
                await self._fetch_committed({key: topic_ids[key] for key in refused})
                refused = {key: error for key, error in refused.items() if not _is_backward_commit(error)}
            return refused

    async def commit_in_transaction(self, transaction: types_pb2.Transaction, offsets: Mapping[Partition, int]) -> None:
        """Commit offsets as part of `transaction`. Raises the first error if any offset is rejected."""
        topic_ids = {key: self._topic_ids.get(key, 0) for key in offsets}
        request = groups_pb2.CommitOffsetsRequest(
            group=self._calls.group,
            member_id=self._membership.member_id,
            member_epoch=self._membership.epoch,
            offsets=_offsets_to_proto(offsets, {}, topic_ids),
            transaction=transaction,
        )
        async with self._commit_lock:
            with self._reporting_eviction(request.member_id):
                raise_first_rejection(await _send_commit(self._calls, request, self._timeout_ms))

    async def commit_after_leaving(self, left: Collection[OwnedPartition]) -> None:
        """Commit the processed offsets after this consumer has left its consumer group. A partition is skipped if
        another consumer has committed an offset for it since.

        Raises GroupNotEmpty if the group has members, which may then process the records again.
        """
        uncommitted = [partition for partition in left if self.committed.get(partition.key, -1) < partition.done]
        if not uncommitted:
            return
        stored_offsets = await self._fetch_as_outsider()
        done = {
            pending.key: pending.done
            for pending in uncommitted
            if stored_offsets.get(pending.key, -1) == pending.committed
        }
        await self._commit_as_outsider(done, {partition.key: partition.topic_id for partition in uncommitted})

    async def commit_missing_before_joining(self, starts: Mapping[Partition, tuple[int, int]]) -> None:
        """Commit the (topic id, offset) of each partition that has no offset. Raises GroupNotEmpty."""
        try:
            stored_offsets = await self._fetch_as_outsider()
        except NotFound:
            stored_offsets = {}
        missing = {key: offset for key, (_, offset) in starts.items() if key not in stored_offsets}
        await self._commit_as_outsider(missing, {key: topic_id for key, (topic_id, _) in starts.items()})

    async def _fetch_as_outsider(self) -> dict[Partition, int]:
        request = groups_pb2.FetchOffsetsRequest(group=self._calls.group)
        response = await self._calls.call(rpc_methods.FETCH_OFFSETS, request, timeout_ms=AFTERWARDS_MS)
        return {(stored.topic, stored.partition): stored.offset for stored in response.offsets}

    async def _commit_as_outsider(self, offsets: Mapping[Partition, int], topic_ids: Assignment) -> None:
        if offsets:
            wire = _offsets_to_proto(offsets, {}, topic_ids)
            commit = groups_pb2.CommitOffsetsRequest(group=self._calls.group, offsets=wire)
            await _send_commit(self._calls, commit, AFTERWARDS_MS)

    async def run_auto_commit(self, done: Callable[[], Awaitable[Mapping[Partition, int]]], interval_ms: int) -> None:
        """Run the auto-commit loop, which commits the offsets that `done` returns every `interval_ms`.

        After a retriable error, the next commit tries again. Other errors are raised.
        """
        while True:
            await asyncio.sleep(interval_ms / 1000)
            try:
                await self.commit(await done())
            except UnknownMember, StaleMember, FencedMember, NotFound:
                continue  # the next heartbeat response says what this member may read
            except RaftmqError as error:
                if not error.retriable:
                    raise

    @contextmanager
    def _reporting_eviction(self, member_id: str) -> Iterator[None]:
        """Report this consumer's eviction from its consumer group if a request in the block fails with an unknown or
        fenced member id.
        """
        try:
            yield
        except UnknownMember, FencedMember:
            self._membership.on_member_rejected(member_id)
            raise


async def commit_without_joining(
    calls: CoordinatorClient,
    offsets: Mapping[Partition, int] | ConsumedRecord,
    metadata: CommitMetadata,
    timeout_ms: int,
    transaction: types_pb2.Transaction | None = None,
) -> dict[Partition, RaftmqError]:
    """Commit offsets for a consumer group without joining it, and return the error of each rejected partition.

    If `transaction` is given, the commit is part of it.

    If the whole request fails, this raises GroupNotEmpty, InvalidArgument, or the last error after the timeout.
    Outcomes cover all attempts.
    """
    topic_ids = topic_ids_of(offsets)
    offsets = offsets_to_commit(offsets)
    check_metadata_partitions(metadata, offsets)
    beside = _metadata_by_partition(metadata, offsets)
    request = groups_pb2.CommitOffsetsRequest(
        group=calls.group, offsets=_offsets_to_proto(offsets, beside, topic_ids), transaction=transaction
    )
    return await _send_commit(calls, request, timeout_ms)


async def commit_on_behalf_of_members(
    calls: CoordinatorClient, offsets: Mapping[Partition, int], metadata: CommitMetadata, timeout_ms: int
) -> dict[Partition, RaftmqError]:
    """Commit offsets for a consumer group without joining it, even if the group has active members.

    Each offset is then committed on behalf of the member that reads the partition, because only that member may commit
    it. The member continues reading at its own offset.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_ms / 1000
    while True:
        try:
            return await commit_without_joining(calls, offsets, metadata, timeout_ms)
        except GroupNotEmpty:
            refused = await _try_commit_as_members(calls, offsets, metadata, timeout_ms)
        moving = {key for key, error in refused.items() if isinstance(error, StaleMember | UnknownMember)}
        if not moving or loop.time() + MOVING_S > deadline:
            return refused
        await asyncio.sleep(MOVING_S)  # the partitions are moving to other members


async def _try_commit_as_members(
    calls: CoordinatorClient, offsets: Mapping[Partition, int], metadata: CommitMetadata, timeout_ms: int
) -> dict[Partition, RaftmqError]:
    request = groups_pb2.DescribeConsumerGroupRequest(group=calls.group, without_lag=True)
    group = await calls.call(rpc_methods.DESCRIBE_CONSUMER_GROUP, request, timeout_ms=timeout_ms)
    readers = {(described.topic, described.partition): described.member_id for described in group.partitions}
    read = {topic for member in group.members for topic in member.topics}
    beside = _metadata_by_partition(metadata, offsets)
    refused: dict[Partition, RaftmqError] = {}
    shares: dict[str, dict[Partition, int]] = {}
    for key, offset in offsets.items():
        if reader := readers.get(key):
            shares.setdefault(reader, {})[key] = offset
        elif key[0] in read:
            refused[key] = StaleMember("the partition is not assigned to any member right now", field="offsets")
        else:
            refused[key] = GroupNotEmpty(
                "the group has members, but none of them subscribes to the topic", field="offsets"
            )
    for reader, share in sorted(shares.items()):
        commit = groups_pb2.CommitOffsetsRequest(
            group=calls.group,
            member_id=reader,
            member_epoch=group.group_epoch,
            offsets=_offsets_to_proto(share, beside, {}),
        )
        try:
            refused |= await _send_commit(calls, commit, timeout_ms)
        except (PreconditionFailed, NotFound) as error:
            refused |= dict.fromkeys(share, error)
    return refused


def check_metadata_partitions(metadata: CommitMetadata, offsets: Mapping[Partition, int]) -> None:
    """Check that `metadata` names only partitions that are in `offsets`. Raises InvalidArgument otherwise."""
    if not isinstance(metadata, str) and (strange := sorted(metadata.keys() - offsets.keys())):
        raise InvalidArgument(f"includes partitions that have no offset in this commit: {strange}", field="metadata")


def raise_first_rejection(refused: Mapping[Partition, RaftmqError]) -> None:
    """Raise the first error, if any, with the names of all rejected partitions in ``metadata["refused"]``."""
    for error in refused.values():
        error.metadata["refused"] = " ".join(f"{topic}/{number}" for topic, number in sorted(refused))
        raise error


def _metadata_by_partition(metadata: CommitMetadata, offsets: Mapping[Partition, int]) -> dict[Partition, str]:
    """Return the metadata of each partition that has any. Raises InvalidArgument if a text is too long."""
    if isinstance(metadata, str):
        beside = dict.fromkeys(offsets, metadata) if metadata else {}
    else:
        beside = {key: metadata[key] for key in offsets if key in metadata}
    for text in set(beside.values()):
        if (size := len(text.encode())) > METADATA_BYTES_MAX:
            raise InvalidArgument(f"has {size} bytes in UTF-8, but the limit is {METADATA_BYTES_MAX}", field="metadata")
    return beside


def _is_backward_commit(error: RaftmqError) -> bool:
    """Return whether a commit was rejected because the consumer group has already committed a higher offset."""
    return "committed_offset" in error.metadata


def _offsets_to_proto(
    offsets: Mapping[Partition, int], beside: Mapping[Partition, str], topic_ids: Assignment
) -> list[groups_pb2.OffsetToCommit]:
    """Convert the offsets to protobuf messages, sorted by partition. Raises InvalidArgument for an invalid offset."""
    entries: list[groups_pb2.OffsetToCommit] = []
    for (topic, number), offset in sorted(offsets.items()):
        text = beside.get((topic, number), "")
        topic_id = topic_ids.get((topic, number), 0)
        if isinstance(offset, int) and offset < 0:
            raise InvalidArgument(f"{topic}/{number} at {offset}: offsets cannot be negative", field="offsets")
        make = groups_pb2.OffsetToCommit
        try:
            entries.append(make(topic=topic, partition=number, offset=offset, metadata=text, topic_id=topic_id))
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"{topic}/{number} at {offset!r}: {error}", field="offsets") from error
    return entries


async def _send_commit(
    calls: CoordinatorClient, request: groups_pb2.CommitOffsetsRequest, timeout_ms: int
) -> dict[Partition, RaftmqError]:
    doubt = OutcomeTracker()
    response = await calls.call(rpc_methods.COMMIT_OFFSETS, request, timeout_ms=timeout_ms, doubt=doubt)
    return {
        (offset.topic, offset.partition): doubt.of(grpc_status.from_message(offset.error))
        for offset in response.refused
    }
