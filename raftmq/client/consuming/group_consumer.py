"""Provides the group consumer, which returns the records of the partitions that its `GroupMember` holds.

The application processes one record at a time. The current record is the one that iteration returned last.

Iteration has two parts. `_begin_turn` runs in the event loop, and waits until a partition has records that may be
returned. `_take_record` then returns them one by one on the application's thread, without a wait or a lock, until
anything needs the loop's attention. Only that part returns records, so an interrupted wait has returned nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NamedTuple, Self

from raftmq.client.consuming.commits import (
    CommitMetadata,
    OwnedPartition,
    check_may_commit,
    check_metadata_partitions,
    is_in_callback,
    offsets_to_commit,
    raise_first_rejection,
    topic_ids_of,
)
from raftmq.client.consuming.dead_letters import send_dead_letter
from raftmq.client.consuming.group_member import RETRY_S, GroupMember
from raftmq.client.consuming.lag import ends_if_reached
from raftmq.client.consuming.membership import Partition
from raftmq.client.consuming.record_loop import RecordLoop, SendDeadLetter
from raftmq.client.handling.functions import Handle, Hook, check_handler, check_hook, with_hook
from raftmq.client.handling.jobs import Job, ReaderJob
from raftmq.client.handling.stopping import RunUntil, stop_event
from raftmq.client.net.event_loop import BatchIterator
from raftmq.client.tracing import processing
from raftmq.client.types import ConsumedBatch, ConsumedRecord
from raftmq.errors import (
    FencedMember,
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


class _Waiter(NamedTuple):
    """The task that waits for the next turn, and the thread of the blocking client for which it does so."""

    task: asyncio.Task[Any]
    thread: int | None

    def excludes(self, other: _Waiter) -> bool:
        """A thread that asks again has given up its earlier wait, although Ctrl-C may have left that running."""
        return not self.task.cancelling() and (self.thread is None or self.thread != other.thread)


class GroupConsumer[V = bytes | None](GroupMember):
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

    _turn_partition: OwnedPartition | None = None
    _turn_began_at = 0.0
    _waiter: _Waiter | None = None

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

    async def __anext__(self) -> ConsumedRecord[V]:
        if self._loop_affinity.is_outside_loop():
            self._loop_affinity.check()
        while (record := self._take_record()) is None:
            if not await self._begin_turn(OwnedPartition.offset_after_next):
                raise StopAsyncIteration
        return record

    def batches(self) -> AsyncIterator[ConsumedBatch[V]]:
        """Iterate over batches instead of records. A batch counts as processed as a whole. Do not mix the two
        iterations."""
        return BatchIterator(self.next_batch)

    async def next_batch(self) -> ConsumedBatch[V] | None:
        """Return the next batch, or None once the consumer is closed. After an error or cancellation, the next call
        resumes."""
        while await self._begin_batch_turn():
            if (batch := self._take_batch()) is not None:
                return batch
        return None

    def processing(self, work: ConsumedRecord[V] | ConsumedBatch[V]) -> AbstractContextManager[object]:
        """Return a context manager that traces the processing of a record or batch. See `Consumer.processing`."""
        return processing(work, self.group)

    async def commit(
        self, offsets: Mapping[Partition, int] | ConsumedRecord[V] | None = None, *, metadata: CommitMetadata = ""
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
        return not (owned.is_leaving or owned.key in self._pauses or owned.key in self._delayed_partitions)

    def _take_record(self) -> ConsumedRecord[Any] | None:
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

    def _take_batch(self) -> ConsumedBatch[Any] | None:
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

    async def _begin_batch_turn(self, thread: int | None = None) -> bool:
        return await self._begin_turn(lambda owned: owned.pending_end, thread)

    async def _begin_turn(self, after: Callable[[OwnedPartition], int], thread: int | None = None) -> bool:
        """Mark the current record as processed, and wait until a partition has records that may be returned. Return
        False once the consumer is closed.

        `after` gives the offset after the records that will be returned next.
        """
        self._loop_affinity.check()
        task = asyncio.current_task()
        assert task is not None
        waiter = _Waiter(task, thread)
        if self._waiter is not None and self._settings.commit == "after" and self._waiter.excludes(waiter):
            raise RuntimeError(
                "another task or thread is iterating over this consumer, so one would commit the other's unfinished "
                "records: give each its own consumer, or use a queue"
            )
        self._waiter = waiter
        try:
            return await self._wait_for_turn(after)
        finally:
            if self._waiter is waiter:
                self._waiter = None

    async def _wait_for_turn(self, after: Callable[[OwnedPartition], int]) -> bool:
        self._barrier.forget_taken()
        while True:
            self._mark_processed()
            self._rotate_partitions()
            if self._time() >= self._yield_timer.due_at:
                await self._yield_timer.yield_now()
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

    # -- handlers --------------------------------------------------------------------------------------------------

    async def run(
        self,
        handle: Callable[[ConsumedRecord[V]], object],
        *,
        dead_letter_topic: str = "",
        around: Hook | None = None,
        stop: asyncio.Event | None = None,
        until: RunUntil = None,
    ) -> None:
        """Pass every record to `handle`, one at a time, until `stop` is set or the consumer is closed.

        `handle` and `around` are as in `QueueWorker.run`. A record counts as processed when the handler returns. If it
        raises, the error is logged and the record is retried until it succeeds, after 1 s that doubles up to a minute,
        or after the delay of a `Retry`. Its partition waits meanwhile, and the others go on.

        - dead_letter_topic: where a record is copied if its handler raises `DeadLetter`, which includes InvalidValue.
          Without it, this call raises that exception, and the record is not skipped.
        - until: "empty" also ends this call once this member has processed all records of its partitions, and the group
          has committed those of the others.

        Raises the errors of iteration, and InvalidArgument in commit mode "before", which allows no retry.
        """
        self._loop_affinity.check()
        self._check_run_arguments(handle, dead_letter_topic)
        check_hook(around)
        handle = self._wrap_handler(with_hook(handle, around, self.group))
        dead_letters = await self._dead_letter_sender(dead_letter_topic) if dead_letter_topic else None
        async with stop_event(stop, until, [self]) as ending:
            await RecordLoop(self, handle, ending, dead_letters).run()

    def handled_by(self, handle: Callable[[ConsumedRecord[V]], object], *, dead_letter_topic: str = "") -> Job:
        """Create a job for `Client.serve`, which opens this member, calls `run` with these arguments and closes it."""
        self._check_run_arguments(handle, dead_letter_topic)
        run = partial(self.run, handle, dead_letter_topic=dead_letter_topic)
        return ReaderJob(f"{','.join(self.topics)}/{self.group}", self, run)

    def _check_run_arguments(self, handle: Handle, dead_letter_topic: str) -> None:
        check_handler(handle)
        if self._settings.commit == "before":
            raise InvalidArgument('commit="before" cannot be used with a handler: iterate instead', field="commit")
        if dead_letter_topic in self.topics:
            raise InvalidArgument("must not be a topic that the member reads", field="dead_letter_topic")

    async def _dead_letter_sender(self, topic: str) -> SendDeadLetter:
        assert self._sender is not None
        await self._router.metadata.topic(topic)
        return partial(send_dead_letter, self._router, self._sender, self._fetch_settings.codec, topic, self.group)

    def _wrap_handler(self, handle: Handle) -> Handle:
        """Return the function that `run` calls for each record. A traced consumer wraps `handle` in a span."""
        return handle

    def _finish_record(self) -> None:
        self._barrier.forget_taken()
        self._mark_processed()

    def _put_back_record(self) -> None:
        """Have the current record returned again. A thread that is taking records gets no further one."""
        owned = self._processing_partition
        self._end_processing()
        if owned is not None and owned.batch is not None:
            owned.pending = deque(record for record in owned.batch.records if record.offset >= owned.done)
            owned.returned = owned.done

    def _delay_partition(self, key: Partition, seconds: float) -> None:
        def end_delay() -> None:
            self._delayed_partitions.discard(key)
            self._changed.set()

        self._delayed_partitions.add(key)
        asyncio.get_running_loop().call_later(seconds, end_delay)

    def _may_be_returned_again(self, key: Partition, offset: int) -> bool:
        owned = self._owned_partitions.get(key)
        return self._transactions.is_used and (owned is None or offset >= owned.confirmed)

    @property
    def _is_open(self) -> bool:
        return bool(self._tasks)

    def _check_may_go_on(self) -> None:
        if self._error is not None:
            raise self._error
        self._barrier.check()

    async def _progress_if_drained(self) -> object | None:
        ends = await ends_if_reached(self._router, self._calls, self.topics, self._owned_partitions)
        return ends if self._processing_partition is None else None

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
