"""Provides the group consumer, which shares the partitions of its topics with the other members of its consumer group.

    Membership (heartbeats)
        │ assigned, lost      ^ partitions being read, confirmations
        v                     │
    _reconcile: revoke (stop, wait for the current record, callback, commit) ──> assign (fetch offsets, callback)
        v
    one PartitionFetcher per partition ──> iteration ──> processed ──> Commits

The application processes one record at a time. The current record is the one that iteration returned last.

Iteration has two parts. `_begin_turn` runs in the event loop, and waits until a partition has records that may be
returned. `_take_record` then returns them one by one on the application's thread, without a wait or a lock, until
anything needs the loop's attention. Only that part returns records, so an interrupted wait has returned nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import AbstractContextManager
from math import inf
from typing import Self

from raftmq.client.completion.open_objects import CommitBarrier, OpenObjects
from raftmq.client.consuming.batch_pace import BatchPace
from raftmq.client.consuming.commits import (
    CommitMetadata,
    Ends,
    GroupSettings,
    OffsetCommitter,
    OwnedPartition,
    PausedPartitions,
    check_may_commit,
    check_metadata_partitions,
    high_watermarks,
    is_in_callback,
    offsets_to_commit,
    raise_first_rejection,
    run_callback,
    starting_offsets,
    topic_ids_of,
)
from raftmq.client.consuming.fetcher import FetchSettings, PartitionFetcher, stop
from raftmq.client.consuming.membership import Assignment, MemberSettings, Membership, Partition
from raftmq.client.consuming.transaction_offsets import TransactionOffsets
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.event_loop import BatchIterator, LoopAffinity
from raftmq.client.net.router import Router
from raftmq.client.tracing import processing
from raftmq.client.types import ConsumedBatch, ConsumedRecord
from raftmq.errors import (
    FencedMember,
    InternalError,
    InvalidArgument,
    NotFound,
    PreconditionFailed,
    RaftmqError,
    StaleMember,
    UnknownMember,
    UnknownPartition,
)
from raftmq.v1 import types_pb2

_log = logging.getLogger("raftmq.client.group_consumer")

TURN_S = 1.0
"""How long the records of one batch are returned before the other partitions get their turn."""

RETRY_S = 0.2


class GroupConsumer:
    """Reads the partitions that a consumer group assigns to it.

    Create it with `Client.consumer`. An ``async with`` block joins and leaves the group. A record counts as *processed*
    once the application asks for the next one, or commits it. After a ``break`` or an exception, the current record is
    therefore redelivered. The commit modes give these guarantees, despite any failure of members or nodes:

    - "after" (the default) commits processed records, so every record is processed at least once. After a crash, the
      records since the last commit are redelivered, possibly to another member.
    - "before" commits a record before returning it, so every record is returned at most once. A crash loses records
      that were returned but not processed. Each record waits for its own commit; `batches` are committed, and lost, as
      a whole.
    - "manual" commits when you call `commit`. The consumer itself commits only the group's starting offsets.
    - "none" never commits, so every run begins at `start`.

    No commit overtakes the records that were enqueued through the same client before it. If one of those has failed,
    nothing is committed and iteration raises its error, until the program takes that error. See `Producer.flush`.

    A consumer that stalls for longer than its session timeout loses its membership. Its partitions go to other members,
    and its commits are rejected. It then calls ``on_lost``, rejoins, and reads its new assignment. Blocking the event
    loop for that long has the same effect, because no heartbeats are sent. With "after", the records processed by then
    are committed when the consumer regains the partition, unless another offset was committed meanwhile. If the
    group has other members, a consumer also loses its membership when one record or batch takes longer than the
    cluster's consumer timeout, which is 30 minutes by default.

    An unavailable partition does not block the others. If records were removed before they were read, the consumer
    skips to the oldest remaining record and logs a warning with the number missed. With ``on_trimmed="error"``, it
    raises OffsetOutOfRange instead.
    """

    def __init__(
        self,
        topics: tuple[str, ...],
        router: Router,
        calls: CoordinatorClient,
        fetch: FetchSettings,
        member: MemberSettings,
        settings: GroupSettings,
        open_objects: OpenObjects,
    ) -> None:
        self.topics = topics
        self.group = calls.group
        self._router = router
        self._fetch_settings = fetch
        self._pace = BatchPace()
        self._settings = settings
        self._is_static_member = bool(member.instance_id)
        self._membership = Membership(calls, member, self)
        self._committer = OffsetCommitter(calls, self._membership, settings.timeout_ms)
        self._owned_partitions: dict[Partition, OwnedPartition] = {}
        self._starting_partitions: Assignment = {}
        self._target_assignment: Assignment = {}
        self._ends: Ends | None = None
        """With start "latest": the high watermarks of the partitions when the block was entered."""
        self._formerly_owned: dict[Partition, OwnedPartition] = {}
        """The state of partitions that this member lost with its session."""
        self._pauses = PausedPartitions()
        self._processing_partition: OwnedPartition | None = None
        """The partition of the current record. It is set before the first record of a turn is returned."""
        self._processing_ended = asyncio.Event()
        self._transactions = TransactionOffsets(self._owned_partitions, self._committer)
        self._barrier = CommitBarrier(open_objects)
        self._is_commit_withheld = False
        """Whether the last automatic commit was left out because a record had failed."""
        self._turn_partition: OwnedPartition | None = None
        self._turn_began_at = 0.0
        self._may_take_until = -inf
        """The event loop time from which `_take_record` needs `_begin_turn` first."""
        self._time: Callable[[], float] = float
        self._round_robin_order: list[OwnedPartition] = []
        self._changed = asyncio.Event()
        self._lost_partitions: list[Partition] = []
        self._due = asyncio.Event()
        self._error: BaseException | None = None
        self._is_closed = False
        self._loop_affinity = LoopAffinity("the consumer")
        self._tasks: list[asyncio.Task[None]] = []

    # -- assignment and positions ----------------------------------------------------------------------------------

    @property
    def assignment(self) -> tuple[Partition, ...]:
        """The (topic, partition) pairs that this consumer currently reads."""
        return tuple(sorted(key for key, owned in self._owned_partitions.items() if not owned.is_leaving))

    @property
    def member_id(self) -> str:
        """This consumer's member id, which changes when it rejoins the consumer group."""
        return self._membership.member_id

    def position(self, topic: str, partition: int) -> int:
        """Return the offset after the last processed record. Raises UnknownPartition if the partition is not
        assigned."""
        return self._require_owned(topic, partition).done

    def trimmed(self, topic: str, partition: int) -> int:
        """Return how many records were removed before this consumer could read them, since the partition was assigned.

        Raises UnknownPartition if the partition is not assigned to this consumer.
        """
        return self._require_owned(topic, partition).fetcher.trimmed

    def _require_owned(self, topic: str, partition: int) -> OwnedPartition:
        owned = self._owned_partitions.get((topic, partition))
        if owned is None:
            raise UnknownPartition(f"this consumer does not read {topic}/{partition} now", field="partition")
        return owned

    def pause(self, *partitions: Partition) -> None:
        """Stop returning records from these partitions until `resume`. Pausing does not change the assignment.

        Without arguments, pause all partitions, including those assigned later.
        """
        self._pauses.add(partitions)
        self._interrupt_turn()

    def resume(self, *partitions: Partition) -> None:
        """Resume returning records from these partitions, or from all partitions if none are given."""
        self._pauses.end(partitions, self.assignment)
        self._changed.set()

    # -- iteration -------------------------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumedRecord:
        if self._loop_affinity.is_outside_loop():
            self._loop_affinity.check()
        while (record := self._take_record()) is None:
            if not await self._begin_turn(OwnedPartition.offset_after_next):
                raise StopAsyncIteration
        return record

    def batches(self) -> AsyncIterator[ConsumedBatch]:
        """Iterate over batches instead of records. A batch counts as processed as a whole. Do not mix the two
        iterations."""
        return BatchIterator(self.next_batch)

    async def next_batch(self) -> ConsumedBatch | None:
        """Return the next batch, or None once the consumer is closed. After an error or cancellation, the next call
        resumes."""
        while await self._begin_batch_turn():
            if (batch := self._take_batch()) is not None:
                return batch
        return None

    def processing(self, work: ConsumedRecord | ConsumedBatch) -> AbstractContextManager[object]:
        """Return a context manager that traces the processing of a record or batch. See `Consumer.processing`."""
        return processing(work, self.group)

    async def commit(
        self, offsets: Mapping[Partition, int] | ConsumedRecord | None = None, *, metadata: CommitMetadata = ""
    ) -> None:
        """Commit all records returned so far, including the current one, or commit explicit `offsets`.

        In a callback such as ``on_revoked``, the current record is left out, because the loop may not finish it.

        `offsets` works in any commit mode. It maps each assigned (topic, partition) to the next offset to read. You can
        also pass a record, which commits it and all earlier records of its partition. A commit does not change the
        consumer's position.

        `metadata` is stored with the offsets until a later commit replaces it, and ``client.groups.committed`` returns
        it. It is one string for all partitions or one per partition, each up to 4,096 bytes of UTF-8. Without
        `offsets`, metadata for partitions that are no longer assigned is ignored.

        Raises StaleMember or UnknownMember if a partition is not, or no longer, assigned to this consumer. Raises
        InvalidArgument for a negative offset or oversized metadata, and PreconditionFailed for an offset below the
        committed one; use ``client.groups.reset`` to go back. After the timeout, the last error is raised. Offsets
        succeed or fail independently: the error lists the rejected partitions in ``metadata["refused"]``, and the
        others are committed.
        """
        self._loop_affinity.check()
        if self._transactions.is_open:
            raise PreconditionFailed(
                "cannot commit while an open transaction manages this consumer's offsets: they are committed with "
                "the transaction"
            )
        if offsets is None:
            await (self._commit_processed if is_in_callback() else self._commit_returned)(metadata)
            return
        topic_ids = topic_ids_of(offsets)
        offsets = dict(offsets_to_commit(offsets))
        check_metadata_partitions(metadata, offsets)
        current = self._processing_partition
        await self._barrier.wait()
        check_may_commit(offsets, self._owned_partitions, current, topic_ids)
        chosen = {self._owned_partitions[key]: offset for key, offset in offsets.items()}
        await self._commit_for_application(chosen, metadata, only_advances=False)

    async def _commit_processed(self, metadata: CommitMetadata) -> None:
        """Commit for a callback, which cannot know whether the loop will finish the current record."""
        processed = {owned: owned.done for owned in self._owned_partitions.values()}
        await self._barrier.wait()
        if self._has_gone_on_after_failures:
            kept = {owned: offset for owned, offset in processed.items() if not owned.is_lost}
            await self._commit_for_application(kept, metadata, only_advances=True)

    async def _commit_returned(self, metadata: CommitMetadata) -> None:
        current = self._processing_partition
        returned = {owned: owned.returned_end for owned in self._owned_partitions.values()}
        await self._barrier.wait()
        self._barrier.forget_taken()
        is_late = current is not None and current.is_lost
        kept = {owned: offset for owned, offset in returned.items() if not owned.is_lost}
        await self._commit_for_application(kept, metadata, only_advances=True)
        self._transactions.note_all_committed()
        if is_late:
            raise StaleMember(
                "the current record's partition may have been reassigned to another consumer, so the record will "
                "be redelivered"
            )

    async def _commit_for_application(
        self, offsets: Mapping[OwnedPartition, int], metadata: CommitMetadata, *, only_advances: bool
    ) -> None:
        by_key = {owned.key: offset for owned, offset in offsets.items()}
        refused = await self._committer.commit(by_key, metadata, only_advances=only_advances)
        for owned, offset in offsets.items():
            if owned.key not in refused:
                owned.confirmed = max(owned.confirmed, offset)
        self._processing_ended.set()
        raise_first_rejection(refused)

    def _may_return_from(self, owned: OwnedPartition) -> bool:
        return not owned.is_leaving and owned.key not in self._pauses

    def _take_record(self) -> ConsumedRecord | None:
        """Mark the current record as processed and return the next one, or return None if `_begin_turn` is due.

        Any thread may call this. Everything after the last call is one atomic step: see ``mailbox``.
        """
        owned = self._processing_partition
        if owned is None:
            return None
        now = self._time()
        pending = owned.pending
        if not pending or now >= self._may_take_until or owned.is_leaving:
            return None
        record = pending[0]
        end = owned.pending_end if record is pending[-1] else record.offset + 1
        if owned.begun is not None and record.offset >= owned.begun:
            return None
        if owned.returned > owned.done:
            owned.done = owned.returned
        owned.returned = end
        self._membership.processing_since = now
        del pending[0]
        return record

    def _take_batch(self) -> ConsumedBatch | None:
        """Return the batch that `_begin_batch_turn` has found, or None if that is due again. See `_take_record`."""
        owned = self._processing_partition
        taken: deque[ConsumedRecord] = deque()
        now = self._time()
        if owned is None or now >= self._may_take_until or owned.is_leaving:
            return None
        owned.pending = taken
        owned.returned = owned.pending_end
        self._membership.processing_since = now
        return owned.batch

    async def _begin_batch_turn(self) -> bool:
        return await self._begin_turn(lambda owned: owned.pending_end)

    async def _begin_turn(self, after: Callable[[OwnedPartition], int]) -> bool:
        """Mark the current record as processed, and wait until a partition has records that may be returned. Return
        False once the consumer is closed.

        `after` gives the offset after the records that will be returned next.
        """
        self._loop_affinity.check()
        self._barrier.forget_taken()
        while True:
            self._mark_processed()
            self._rotate_partitions()
            await self._membership.allow_overdue_heartbeat()
            owned = await self._wait_for_ready_partition(after)
            if owned is None:
                return False
            if self._membership.is_valid and self._may_return_from(owned) and not self._is_closed:
                break
            await self._membership.wait_until_valid()
        if owned is not self._turn_partition or self._time() >= self._turn_began_at + TURN_S:
            self._turn_partition, self._turn_began_at = owned, self._time()
        self._processing_partition = owned
        self._may_take_until = min(self._turn_began_at + TURN_S, self._membership.undisturbed_until)
        return True

    def _interrupt_turn(self) -> None:
        """Have the next record wait for `_begin_turn`, which looks at everything. Any thread may call this."""
        self._may_take_until = -inf

    def _rotate_partitions(self) -> None:
        """Serve the other partitions first once a batch is used up, or has taken TURN_S."""
        owned = self._turn_partition
        if owned is not None and (not owned.pending or self._time() >= self._turn_began_at + TURN_S):
            self._turn_partition = None
            self._round_robin_order = sorted(self._round_robin_order, key=lambda other: other is owned)

    def _mark_processed(self) -> None:
        """Mark the records returned so far as processed, because the application is asking for the next one."""
        owned = self._processing_partition
        self._end_processing()
        if owned is not None:
            owned.done = owned.returned_end
            present = self._owned_partitions.get(owned.key)
            if present is not None and present.former is owned and not self._transactions.is_used:
                present.resume_from(owned)

    def _end_processing(self) -> None:
        self._interrupt_turn()
        self._processing_partition = self._membership.processing_since = None
        self._processing_ended.set()

    async def _wait_for_ready_partition(self, after: Callable[[OwnedPartition], int]) -> OwnedPartition | None:
        """Return the next partition with a record that may be returned, or None once the consumer is closed."""
        while True:
            self._changed.clear()
            if self._error is not None:
                raise self._error
            if self._is_closed:
                return None
            if self._is_commit_withheld:
                self._barrier.check()
            ready = next(
                (
                    owned
                    for owned in self._round_robin_order
                    if self._may_return_from(owned) and self._ensure_record_ready(owned)
                ),
                None,
            )
            if ready is None:
                await self._changed.wait()
            elif await self._precommit_if_at_most_once(ready, after(ready)):
                return ready

    def _ensure_record_ready(self, owned: OwnedPartition) -> bool:
        """Return whether a partition has a fetched record ready. An unreachable leader does not block the other
        partitions: its error is raised only if none of them has responded for ``unavailable_timeout_ms`` either.
        """
        try:
            return owned.fill()
        except RaftmqError as error:
            timeout_s = self._fetch_settings.unavailable_timeout_ms / 1000
            since = asyncio.get_running_loop().time() - timeout_s
            others = [other for other in self._owned_partitions.values() if other is not owned]
            if not error.retriable or not any(other.pending or other.fetcher.has_answered(since) for other in others):
                raise
            _log.warning(
                "group %s: nothing could be read from %s/%d for %.0f s, while other partitions respond; retrying "
                "(%s: %s)",
                self.group,
                *owned.key,
                timeout_s,
                error.reason,
                error.message,
            )
            return False

    async def _precommit_if_at_most_once(self, owned: OwnedPartition, after: int) -> bool:
        """Return whether the records below the offset `after` may be returned to the application. With at-most-once
        delivery (commit mode "before"), this commits that offset first, and returns True only if the commit succeeds.
        """
        if owned.begun is not None and after > owned.begun:
            try:
                if await self._committer.commit({owned.key: after}):
                    return False
            except UnknownMember, StaleMember, FencedMember, NotFound:
                await asyncio.sleep(RETRY_S)  # the next heartbeat response says what this member may read
                return False
            owned.begun = after
        return True

    # -- the block -------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        with self._loop_affinity.bind_while_opening():
            for topic in self.topics:
                await self._router.metadata.topic(topic)
            if self._settings.start == "latest":
                self._ends = await high_watermarks(self._router, self._settings, self.topics)
                if self._settings.commit != "none":
                    await self._commit_starts(self._ends)
        self._is_closed = False
        self._time = asyncio.get_running_loop().time
        self._barrier.open()
        self._tasks = [asyncio.create_task(self._reconcile(), name=f"raftmq-rebalance-{self.group}")]
        if self._settings.commit == "after":
            self._tasks.append(asyncio.create_task(self._auto_commit(), name=f"raftmq-commit-{self.group}"))
        self._membership.start()
        return self

    async def _commit_starts(self, ends: Ends) -> None:
        """Give a new group its starting offsets before joining, in case this member ends before it gets partitions.

        The group's first member to commit has not yet entered its block, so it misses nothing if others commit later
        ends: they have read those before they saw no offset.
        """
        topic_ids = {topic: self._router.metadata.image.topic_id(topic) or 0 for topic in self.topics}
        starts = {
            (topic, number): (topic_id, end)
            for topic, topic_id in topic_ids.items()
            for number, end in ends.get(topic_id, {}).items()
            if end is not None
        }
        with contextlib.suppress(RaftmqError):  # such as GroupNotEmpty; the members commit them when they are assigned
            await self._committer.commit_missing_before_joining(starts)

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if error is None:
            self._barrier.forget_taken()
        await self.close()

    async def close(self) -> None:
        """Stop reading, commit the processed records, and leave the consumer group immediately. Any iteration in
        progress ends.

        With an instance id, the partitions stay reserved for a successor until the session expires.
        """
        has_overslept = self._membership.is_expired_by_loop_stall  # read first: the next heartbeat may reset it
        if self._processing_partition is None and not self._is_closed:
            self._barrier.forget_taken()
        self._is_closed = True
        self._end_processing()
        self._changed.set()
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        unsettled = self._possibly_uncommitted(has_overslept or self._membership.is_expired_by_loop_stall)
        try:
            if self._owned_partitions:
                await self._revoke(self._owned_partitions)
        except RaftmqError:
            pass  # records that are not committed are delivered again
        finally:
            await self._remove_partitions(self._owned_partitions)
            await self._membership.stop()
            if not self._is_static_member:
                await self._membership.leave()
        if unsettled and await self._are_records_stored():
            with contextlib.suppress(RaftmqError):
                await self._committer.commit_after_leaving(unsettled)
        self._barrier.close()

    def _possibly_uncommitted(self, has_overslept: bool) -> list[OwnedPartition]:
        """Return the partitions whose processed offsets may still be uncommitted because the consumer group session
        expired.

        Without that commit, an application that blocks the event loop for a whole session and then exits would repeat
        the same work on every run.
        """
        left = {**self._formerly_owned, **self._owned_partitions}
        self._formerly_owned = {}
        if not self._commits_automatically or not has_overslept:
            return []
        for key, owned in self._owned_partitions.items():
            owned.committed = self._committer.committed.get(key, -1)
        return list(left.values())

    # -- for the membership: none of these waits -------------------------------------------------------------------

    def _on_assignment(self, partitions: Assignment) -> None:
        """Set the new assignment. From now on this consumer may read only `partitions`."""
        self._target_assignment = partitions
        self._due.set()

    def _on_partitions_lost(self) -> None:
        """Stop returning records after the assigned partitions were lost. Commits for them are rejected from now on."""
        self._target_assignment = {}
        self._lost_partitions += sorted(key for key, owned in self._owned_partitions.items() if not owned.is_lost)
        for owned in self._owned_partitions.values():
            owned.is_leaving = owned.is_lost = True
        self._due.set()

    def _fail(self, error: BaseException) -> None:
        """Record the fatal `error` that keeps this consumer out of its consumer group, and wake the iteration."""
        self._error = error
        self._interrupt_turn()
        self._changed.set()

    def _partitions_in_use(self) -> Assignment:
        """Return the partitions that this consumer reads or is about to read."""
        return {key: owned.topic_id for key, owned in self._owned_partitions.items() if not owned.is_lost} | dict(
            self._starting_partitions
        )

    # -- rebalancing -----------------------------------------------------------------------------------------------

    async def _reconcile(self) -> None:
        """Run the loop that stops and starts reading partitions until they match the coordinator's latest
        assignment.
        """
        while True:
            self._due.clear()
            try:
                await self._drop_lost_partitions()
                if gone := [
                    key
                    for key, owned in self._owned_partitions.items()
                    if not owned.is_retained(self._target_assignment.get(key))
                ]:
                    await self._revoke(gone)
                if new := {
                    key: topic_id
                    for key, topic_id in self._target_assignment.items()
                    if key not in self._owned_partitions
                }:
                    await self._assign(new)
            except UnknownMember:
                self._due.set()  # all partitions are lost by now; the heartbeat in flight decides
            except StaleMember, NotFound:
                await asyncio.sleep(RETRY_S)  # the next heartbeat response says what this member may read
                self._due.set()
            except RaftmqError as error:
                if not error.retriable:
                    self._fail(error)
                    return
                await asyncio.sleep(RETRY_S)
                self._due.set()
            except Exception as error:  # noqa: BLE001 - an error of a callback, for example, must reach the program
                failure = InternalError(f"rebalancing failed: {error!r}")
                failure.__cause__ = error
                self._fail(failure)
                return
            except (SystemExit, KeyboardInterrupt) as error:  # raised by a callback to exit the application
                self._fail(error)
                return
            await self._due.wait()

    async def _drop_lost_partitions(self) -> None:
        lost = self._lost_partitions
        self._lost_partitions = []
        if lost:
            for key in lost:
                if (owned := self._owned_partitions.get(key)) is not None:
                    owned.committed = self._committer.committed.get(key, -1)
                    self._formerly_owned[key] = owned
            await self._remove_partitions(lost)
            await run_callback(self._settings.on_lost or self._settings.on_revoked, lost)

    async def _revoke(self, gone: Collection[Partition]) -> None:
        """Revoke partitions: stop returning records, wait for the current record, commit, and notify the
        coordinator."""
        keys = sorted(gone)
        leaving = [self._owned_partitions[key] for key in keys]
        for owned in leaving:
            owned.is_leaving = True
        if worked_on := list(filter(self._is_worked_on, leaving)):
            try:
                async with asyncio.timeout(self._settings.revoke_wait_ms / 1000):
                    while any(map(self._is_worked_on, worked_on)):
                        self._processing_ended.clear()
                        await self._processing_ended.wait()
            except TimeoutError:
                _log.warning(
                    "group %s: work on a record of %s/%d took longer than %.0f s after the partition was revoked "
                    "(half of rebalance_timeout_ms): the record will be redelivered to the partition's next owner",
                    self.group,
                    *worked_on[0].key,
                    self._settings.revoke_wait_ms / 1000,
                )
        await run_callback(self._settings.on_revoked, [owned.key for owned in leaving if not owned.is_revoked])
        for owned in leaving:
            owned.is_revoked = True
        await self._transactions.take_back_commits()
        with contextlib.suppress(UnknownMember, StaleMember, NotFound):  # another member has it, or it was deleted
            await self._committer.commit(await self._processed_offsets(leaving))
        await self._remove_partitions(keys)
        self._membership.confirm()

    def _is_worked_on(self, owned: OwnedPartition) -> bool:
        """Return whether a partition has the current record, or records that wait for a transaction."""
        is_uncommitted = self._transactions.is_used and owned.has_unconfirmed
        return not self._is_closed and (owned is self._processing_partition or is_uncommitted)

    async def _remove_partitions(self, keys: Collection[Partition]) -> None:
        removed = [self._owned_partitions.pop(key) for key in tuple(keys) if key in self._owned_partitions]
        for owned in removed:
            owned.is_leaving = owned.is_lost = True
            self._transactions.note_removed(owned)
        self._round_robin_order = [owned for owned in self._round_robin_order if owned not in removed]
        self._pauses.forget(keys)
        await stop(owned.fetcher for owned in removed)

    async def _assign(self, new: Assignment) -> None:
        """Start reading newly assigned partitions, each at the consumer group's committed offset.

        Nothing is awaited between the last check of the assignment and ``on_assigned``, so the callback is never called
        for a partition that this consumer already knows to be revoked or lost.
        """
        self._starting_partitions, member_id = new, self._membership.member_id
        try:
            await self._committer.fetch(new)
            committed = {} if self._settings.commit == "none" else self._committer.committed
            starts = await starting_offsets(self._router, self._settings, committed, new, self._ends)
            new = {key: new[key] for key in sorted(starts)}
            if self._settings.commit != "none" and self._membership.member_id == member_id:
                # The starting offset is committed now, so that all members that read the partition later use the same
                # one.
                raise_first_rejection(await self._committer.commit(starts))
                starts = {key: self._committer.committed.get(key, start) for key, start in starts.items()}
                await self._commit_regained(new)
            if not new.items() <= self._target_assignment.items() or self._membership.member_id != member_id:
                self._due.set()
                return  # some partitions were revoked in the meantime, so check again
            if not self._membership.is_valid:
                raise StaleMember(
                    "the consumer group session may have expired, so other members may own the partitions now"
                )
            if self._settings.commit == "none":
                self._ends = None  # partitions that are assigned later were read by other members until then
            for key in new:
                self._start_reading_partition(key, new[key], starts[key])
        finally:
            taking = self._starting_partitions
            self._starting_partitions = {}
            if not taking.items() <= self._target_assignment.items():
                self._membership.confirm()  # heartbeats since then have reported all of `taking` as read
        try:
            await run_callback(self._settings.on_assigned, list(new))
        except RaftmqError:
            await self._remove_partitions(new)  # after a retriable error, assign them and run the callback again
            raise
        self._round_robin_order += [
            self._owned_partitions[key] for key in new
        ]  # their records are returned only from here on
        self._changed.set()
        self._due.set()  # leaderless partitions may still have to be started

    def _previous_ownership(self, key: Partition, topic_id: int) -> OwnedPartition | None:
        """Return the state in which this consumer lost a partition, unless an offset was committed or reset since."""
        former = self._formerly_owned.get(key)
        may_skip = self._commits_automatically or self._settings.commit == "none"
        if former is None or not may_skip or former.topic_id != topic_id:
            return None
        return former if former.committed == self._committer.committed.get(key, -1) else None

    async def _commit_regained(self, new: Assignment) -> None:
        """Commit the records that this consumer processed, but could not commit, before it lost partitions of `new`."""
        regained = [
            (former, former.done) for key in new if (former := self._previous_ownership(key, new[key])) is not None
        ]
        if not (regained and await self._are_records_stored() and self._commits_automatically):
            return
        with contextlib.suppress(RaftmqError):  # the commit is tried again in the background
            await self._committer.commit({former.key: offset for former, offset in regained})
        for former, offset in regained:
            if self._committer.committed.get(former.key) == offset:
                former.committed = offset

    def _start_reading_partition(self, key: Partition, topic_id: int, start: int) -> None:
        """Start reading a partition at `start`. If this consumer had the partition earlier, skip the records that it
        processed then.

        This skips nothing: all records before `start` had been processed by then, and this member processed the rest.
        If another offset was committed or reset in the meantime, only that offset is used.
        """
        former = self._previous_ownership(key, topic_id)
        self._formerly_owned.pop(key, None)
        if former is not None:
            start = max(start, former.done)
        fetcher = PartitionFetcher(
            *key,
            self._router,
            self._fetch_settings,
            self._pace,
            start=start,
            end=None,
            on_change=self._changed.set,
            topic_id=topic_id,
        )
        begun = 0 if self._settings.commit == "before" else None
        self._owned_partitions[key] = OwnedPartition(key, fetcher, start, topic_id, begun=begun, former=former)
        fetcher.start()

    # -- commits ---------------------------------------------------------------------------------------------------

    @property
    def _commits_automatically(self) -> bool:
        return self._settings.commit == "after" and not self._transactions.is_used

    async def _auto_commit(self) -> None:
        """Commit the offsets of the processed records every ``commit_interval_ms``."""

        def processed_offsets() -> Awaitable[dict[Partition, int]]:
            return self._processed_offsets([owned for owned in self._owned_partitions.values() if not owned.is_leaving])

        try:
            await self._committer.run_auto_commit(processed_offsets, self._settings.commit_interval_ms)
        except RaftmqError as error:
            self._fail(error)

    async def _processed_offsets(self, partitions: Collection[OwnedPartition]) -> dict[Partition, int]:
        """Return the offsets that may be committed automatically, once the records that they led to are stored."""
        processed = {owned: owned.done for owned in partitions}
        if self._commits_automatically and await self._are_records_stored() and self._commits_automatically:
            return {owned.key: offset for owned, offset in processed.items() if not owned.is_lost}
        return {}

    async def _are_records_stored(self) -> bool:
        """Wait for the records that the client has enqueued so far, and return whether a commit may follow them."""
        try:
            async with asyncio.timeout(self._settings.revoke_wait_ms / 1000):
                await self._barrier.wait()
        except TimeoutError:
            _log.warning("group %s: offsets are not committed while earlier records are unsent", self.group)
            return False
        except RaftmqError:
            self._is_commit_withheld = True
            self._interrupt_turn()
            self._changed.set()
            return False
        self._is_commit_withheld = False
        return self._has_gone_on_after_failures

    @property
    def _has_gone_on_after_failures(self) -> bool:
        """Whether the application has asked for a record since it last took an error. Until then, that error may be
        about to end its loop, as when ``asyncio.gather`` has taken the errors of all receipts and raises the first.
        """
        is_waiting = self._processing_partition is None and not self._is_closed
        return is_waiting or not self._barrier.has_failures

    # -- for transactions ------------------------------------------------------------------------------------------

    def _check_free_for_transaction(self) -> None:
        self._loop_affinity.check()
        if self._settings.commit not in ("after", "manual"):
            text = f'commit="{self._settings.commit}" cannot be used with transactions: remove it'
            raise InvalidArgument(text, field="consumer")
        if self._transactions.is_open:
            raise PreconditionFailed("this consumer is already in use by another open transaction")

    async def _begin_transaction(self) -> None:
        """Begin a transaction. The caller must call `_end_transaction`, also if this raises."""
        await self._transactions.begin(has_committed_automatically=self._commits_automatically)

    async def _commit_in_transaction(self, transaction: types_pb2.Transaction) -> None:
        await self._barrier.wait()
        await self._transactions.commit(transaction)

    def _end_transaction(self, *, is_committed: bool) -> None:
        if is_committed:
            self._mark_processed()
        else:
            self._end_processing()
            self._due.set()
        self._transactions.end(is_committed=is_committed)
