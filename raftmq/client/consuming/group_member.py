"""Holds the partitions that a consumer group assigns to one member, and commits what the application has processed.

Membership (heartbeats)
    │ assigned, lost      ^ partitions being read, confirmations
    v                     │
_reconcile: revoke (stop, wait for the current record, callback, commit) ──> assign (fetch offsets, callback)
    v
one PartitionFetcher per partition ──> iteration (``group_consumer``) ──> processed ──> OffsetCommitter
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection
from math import inf
from typing import Self

from raftmq.client.completion.open_objects import CommitBarrier, OpenObjects
from raftmq.client.consuming.batch_pace import BatchPace
from raftmq.client.consuming.commits import (
    Ends,
    GroupSettings,
    OffsetCommitter,
    OwnedPartition,
    PausedPartitions,
    high_watermarks,
    is_in_callback,
    raise_first_rejection,
    run_callback,
    starting_offsets,
)
from raftmq.client.consuming.fetcher import FetchSettings, PartitionFetcher, stop
from raftmq.client.consuming.membership import Assignment, MemberSettings, Membership, Partition
from raftmq.client.consuming.transaction_offsets import TransactionOffsets
from raftmq.client.handling.sender import Sender
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.event_loop import LoopAffinity, YieldTimer
from raftmq.client.net.router import Router
from raftmq.errors import (
    InternalError,
    NotFound,
    RaftmqError,
    StaleMember,
    UnknownMember,
)

_log = logging.getLogger("raftmq.client.group_consumer")

RETRY_S = 0.2


class GroupMember:
    """The part of `GroupConsumer` that works in the background."""

    def __init__(
        self,
        topics: tuple[str, ...],
        router: Router,
        calls: CoordinatorClient,
        fetch: FetchSettings,
        member: MemberSettings,
        settings: GroupSettings,
        open_objects: OpenObjects,
        sender: Sender | None = None,
    ) -> None:
        self.topics = topics
        self.group = calls.group
        self._router = router
        self._calls = calls
        self._sender = sender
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
        self._delayed_partitions: set[Partition] = set()
        """The partitions that wait until `GroupConsumer.run` retries their next record."""
        self._processing_partition: OwnedPartition | None = None
        """The partition of the current record. It is set before the first record of a turn is returned."""
        self._processing_ended = asyncio.Event()
        self._transactions = TransactionOffsets(self._owned_partitions, self._committer)
        self._barrier = CommitBarrier(open_objects)
        self._is_commit_withheld = False
        """Whether the last automatic commit was left out because a record had failed."""
        self._may_take_until = -inf
        """The event loop time from which `_take_record` needs `_begin_turn` first."""
        self._time: Callable[[], float] = float
        self._yield_timer = YieldTimer()
        self._round_robin_order: list[OwnedPartition] = []
        self._changed = asyncio.Event()
        self._lost_partitions: list[Partition] = []
        self._due = asyncio.Event()
        self._error: BaseException | None = None
        self._is_closed = False
        self._close_lock = asyncio.Lock()
        self._loop_affinity = LoopAffinity("the consumer")
        self._tasks: list[asyncio.Task[None]] = []

    def _interrupt_turn(self) -> None:
        """Have the next record wait for `_begin_turn`, which looks at everything. Any thread may call this."""
        self._may_take_until = -inf

    def _end_processing(self) -> None:
        self._interrupt_turn()
        self._processing_partition = self._membership.processing_since = None
        self._processing_ended.set()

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
        # A second call waits for the first, unless the first may be waiting for the callback that makes it.
        async with contextlib.nullcontext() if is_in_callback() else self._close_lock:
            await self._commit_and_leave()

    async def _commit_and_leave(self) -> None:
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
