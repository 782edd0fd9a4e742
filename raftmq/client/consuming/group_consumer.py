"""Provides the group consumer, which shares the partitions of its topics with the other members of its consumer group.

    Membership (heartbeats)
        │ assigned, lost      ^ partitions being read, confirmations
        v                     │
    _reconcile: revoke (stop, wait for the current record, callback, commit) ──> assign (fetch offsets, callback)
        v
    one PartitionFetcher per partition ──> iteration ──> processed ──> Commits

The application processes one record at a time. The current record is the one that iteration returned last.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import Self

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
    offsets_to_commit,
    raise_first_rejection,
    run_callback,
    starting_offsets,
    topic_ids_of,
)
from raftmq.client.consuming.fetcher import FetchSettings, PartitionFetcher, stop
from raftmq.client.consuming.membership import Assignment, MemberSettings, Membership, Partition
from raftmq.client.consuming.transaction_offsets import TransactionReads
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
    once the application asks for the next one, or leaves the block without an exception. The commit modes give these
    guarantees, despite any failure of members or nodes:

    - "after" (the default) commits processed records, so every record is processed at least once. After a crash, the
      records since the last commit are redelivered, possibly to another member.
    - "before" commits a record before returning it, so every record is returned at most once. A crash loses records
      that were returned but not processed. Each record waits for its own commit; `batches` are committed, and lost, as
      a whole.
    - "manual" commits when you call `commit`. The consumer itself commits only the group's starting offsets.
    - "none" never commits, so every run begins at `start`.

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
    ) -> None:
        self.topics = topics
        self.group = calls.group
        self._router = router
        self._fetch_settings = fetch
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
        self._processing_end_offset = 0
        self._transaction_reads: TransactionReads | None = None
        """The records that an open transaction has consumed, or None if there is no transaction."""
        self._processing_done = asyncio.Event()
        self._processing_done.set()
        self._turn_timer: asyncio.TimerHandle | None = None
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

    def resume(self, *partitions: Partition) -> None:
        """Resume returning records from these partitions, or from all partitions if none are given."""
        self._pauses.end(partitions, self.assignment)
        self._changed.set()

    # -- iteration -------------------------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumedRecord:
        while True:
            self._mark_processed()
            await self._membership.allow_overdue_heartbeat()
            owned = await self._wait_for_ready_partition(OwnedPartition.offset_after_next)
            if self._membership.is_valid and self._may_return_from(owned):
                self._note_returned(owned, owned.offset_after_next())
                return owned.pending.popleft()
            await self._membership.wait_until_valid()

    def batches(self) -> AsyncIterator[ConsumedBatch]:
        """Iterate over batches instead of records. A batch counts as processed as a whole. Do not mix the two
        iterations."""
        return BatchIterator(self.next_batch)

    async def next_batch(self) -> ConsumedBatch | None:
        """Return the next batch, or None once the consumer is closed. After an error or cancellation, the next call
        resumes."""
        while True:
            self._mark_processed()
            await self._membership.allow_overdue_heartbeat()
            try:
                owned = await self._wait_for_ready_partition(lambda owned: owned.pending_end)
            except StopAsyncIteration:
                return None
            batch = owned.batch
            if self._membership.is_valid and self._may_return_from(owned) and batch is not None:
                self._note_returned(owned, batch.next_offset)
                owned.pending.clear()
                return batch
            await self._membership.wait_until_valid()

    def processing(self, work: ConsumedRecord | ConsumedBatch) -> AbstractContextManager[object]:
        """Return a context manager that traces the processing of a record or batch. See `Consumer.processing`."""
        return processing(work, self.group)

    async def commit(
        self, offsets: Mapping[Partition, int] | ConsumedRecord | None = None, *, metadata: CommitMetadata = ""
    ) -> None:
        """Commit all records returned so far, including the current one, or commit explicit `offsets`.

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
        if self._transaction_reads is not None:
            raise PreconditionFailed(
                "cannot commit while an open transaction manages this consumer's offsets: they are committed with "
                "the transaction"
            )
        if offsets is None:
            is_late = self._processing_partition is not None and self._processing_partition.is_lost
            raise_first_rejection(await self._committer.commit(self._returned_offsets(), metadata))
            if is_late:
                raise StaleMember(
                    "the current record's partition may have been reassigned to another consumer, so the record will "
                    "be redelivered"
                )
        else:
            topic_ids = topic_ids_of(offsets)
            offsets = offsets_to_commit(offsets)
            check_metadata_partitions(metadata, offsets)
            check_may_commit(offsets, self._owned_partitions, self._processing_partition, topic_ids)
            raise_first_rejection(await self._committer.commit(offsets, metadata, only_advances=False))

    def _returned_offsets(self) -> dict[Partition, int]:
        """Return the offset after the last record returned to the application, for each partition."""
        offsets = {key: owned.done for key, owned in self._owned_partitions.items() if not owned.is_lost}
        if self._processing_partition is not None and not self._processing_partition.is_lost:
            offsets[self._processing_partition.key] = self._processing_end_offset
        return offsets

    def _may_return_from(self, owned: OwnedPartition) -> bool:
        return not owned.is_leaving and owned.key not in self._pauses

    def _note_returned(self, owned: OwnedPartition, after: int) -> None:
        """Record that the application has received a partition's records up to the offset `after`, exclusive.

        Once a batch is used up, or has taken TURN_S, the other partitions are served first.
        """
        self._processing_partition = owned
        self._processing_end_offset = after
        self._processing_done.clear()
        self._membership.processing_since = asyncio.get_running_loop().time()
        if self._transaction_reads is not None:
            self._transaction_reads.add(owned, after)
        if after == owned.pending_end:
            self._end_partition_turn(owned)
        elif self._turn_timer is None:
            self._turn_timer = asyncio.get_running_loop().call_later(TURN_S, self._end_partition_turn, owned)

    def _end_partition_turn(self, owned: OwnedPartition) -> None:
        if self._turn_timer is not None:
            self._turn_timer.cancel()
            self._turn_timer = None
        self._round_robin_order = sorted(self._round_robin_order, key=lambda other: other is owned)

    def _mark_processed(self) -> None:
        """Mark the records returned so far as processed, because the application is asking for the next one."""
        self._membership.processing_since = None
        if self._processing_partition is not None:
            self._processing_partition.done = max(self._processing_partition.done, self._processing_end_offset)
            present = self._owned_partitions.get(self._processing_partition.key)
            if present is not None and present.former is self._processing_partition:
                present.resume_from(self._processing_partition)
            self._processing_partition = None
            if self._transaction_reads is None:
                self._processing_done.set()

    async def _wait_for_ready_partition(self, after: Callable[[OwnedPartition], int]) -> OwnedPartition:
        """Wait for the next partition with a record that may be returned to the application, and return it.

        `after` gives the offset after the records that will be returned. Raises StopAsyncIteration once the consumer is
        closed.
        """
        self._loop_affinity.check()
        while True:
            self._changed.clear()
            if self._error is not None:
                raise self._error
            if self._is_closed:
                raise StopAsyncIteration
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
            owned.fetcher.start()
            return False

    async def _precommit_if_at_most_once(self, owned: OwnedPartition, after: int) -> bool:
        """Return whether the records below the offset `after` may be returned to the application. With at-most-once
        delivery (commit mode "before"), this commits that offset first, and returns True only if the commit succeeds.
        """
        if self._settings.commit == "before" and after > owned.begun:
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
        self._is_closed = False
        self._tasks = [asyncio.create_task(self._reconcile(), name=f"raftmq-rebalance-{self.group}")]
        if self._settings.commit == "after":
            self._tasks.append(asyncio.create_task(self._auto_commit(), name=f"raftmq-commit-{self.group}"))
        self._membership.start()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self._mark_processed()
        await self.close()

    async def close(self) -> None:
        """Stop reading, commit the processed records, and leave the consumer group immediately. Any iteration in
        progress ends.

        With an instance id, the partitions stay reserved for a successor until the session expires.
        """
        has_overslept = self._membership.is_expired_by_loop_stall  # read first: the next heartbeat may reset it
        self._is_closed = True
        self._changed.set()
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._processing_partition = self._membership.processing_since = None
        self._processing_done.set()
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
        if unsettled:
            with contextlib.suppress(RaftmqError):
                await self._committer.commit_after_leaving(unsettled)

    def _possibly_uncommitted(self, has_overslept: bool) -> list[OwnedPartition]:
        """Return the partitions whose processed offsets may still be uncommitted because the consumer group session
        expired.

        Without that commit, an application that blocks the event loop for a whole session and then exits would repeat
        the same work on every run.
        """
        left = {**self._formerly_owned, **self._owned_partitions}
        self._formerly_owned = {}
        if self._settings.commit != "after" or not has_overslept:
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
        if worked_on := [owned for owned in leaving if owned is self._processing_partition or owned.held is not None]:
            try:
                async with asyncio.timeout(self._settings.revoke_wait_ms / 1000):
                    await self._processing_done.wait()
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
        try:
            if self._settings.commit == "after":
                await self._committer.commit({owned.key: owned.settled for owned in leaving if not owned.is_lost})
        except UnknownMember, StaleMember, NotFound:
            pass  # the partition already belongs to another member, or was deleted
        await self._remove_partitions(keys)
        self._membership.confirm()

    async def _remove_partitions(self, keys: Collection[Partition]) -> None:
        removed = [self._owned_partitions.pop(key) for key in tuple(keys) if key in self._owned_partitions]
        for owned in removed:
            owned.is_lost = True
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
                if self._settings.commit == "after":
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
        if former is None or self._settings.commit not in ("after", "none") or former.topic_id != topic_id:
            return None
        return former if former.committed == self._committer.committed.get(key, -1) else None

    async def _commit_regained(self, new: Assignment) -> None:
        """Commit the records that this consumer processed, but could not commit, before it lost partitions of `new`."""
        regained = [
            (former, former.settled) for key in new if (former := self._previous_ownership(key, new[key])) is not None
        ]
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
            start = max(start, former.settled)
        fetcher = PartitionFetcher(
            *key,
            self._router,
            self._fetch_settings,
            start=start,
            end=None,
            on_change=self._changed.set,
            topic_id=topic_id,
        )
        self._owned_partitions[key] = OwnedPartition(key, fetcher, start, topic_id, former=former)
        fetcher.start()

    # -- commits ---------------------------------------------------------------------------------------------------

    async def _auto_commit(self) -> None:
        """Commit the offsets of the processed records every ``commit_interval_ms``."""

        def processed_offsets() -> dict[Partition, int]:
            return {key: owned.settled for key, owned in self._owned_partitions.items() if not owned.is_leaving}

        try:
            await self._committer.run_auto_commit(processed_offsets, self._settings.commit_interval_ms)
        except RaftmqError as error:
            self._fail(error)

    # -- for transactions ------------------------------------------------------------------------------------------

    def _begin_transaction(self) -> None:
        """Begin tracking consumed records, including the current one, for a transaction. They count as processed only
        when it commits.
        """
        self._loop_affinity.check()
        if self._settings.commit not in ("after", "manual"):
            text = f'commit="{self._settings.commit}" cannot be used with transactions: remove it'
            raise InvalidArgument(text, field="consumer")
        if self._transaction_reads is not None:
            raise PreconditionFailed("this consumer is already in use by another open transaction")
        self._transaction_reads = TransactionReads()
        if self._processing_partition is not None:
            self._transaction_reads.add(self._processing_partition, self._processing_end_offset)

    async def _commit_in_transaction(self, transaction: types_pb2.Transaction) -> None:
        """Add the consumed offsets to the transaction. If this raises, as with StaleMember, the caller must abort."""
        assert self._transaction_reads is not None
        self._transaction_reads.check()
        if self._transaction_reads.ends:
            await self._committer.commit_in_transaction(transaction, self._transaction_reads.ends)
            # Any member that has fetched the committed offsets in the meantime, including this one, starts before these
            # records. From now on, the coordinator withholds the offsets until the transaction ends.
            self._transaction_reads.check()

    def _end_transaction(self, *, is_committed: bool) -> None:
        """End the transaction. If it was aborted or its outcome is unknown, its records are redelivered unless the
        consumer group has committed their offsets.
        """
        reads = self._transaction_reads
        self._transaction_reads = None
        assert reads is not None
        if is_committed:
            self._committer.committed.update(reads.ends)
            self._mark_processed()
        else:
            self._processing_partition = self._membership.processing_since = None
            self._due.set()
        reads.end(is_committed=is_committed)
        self._processing_done.set()
