"""The consumer that shares its topics with the other members of its group.

                                 Membership (heartbeats)
    assigned, lost ──────────────────┘        ^ reading, confirm
        v                                     │
    _Reconcile: give up (stop, wait for the record in hand, callback, commit) ──> take up (committed offsets, callback)
        v
    PartitionFetcher each ──> iteration ──> done ──> Commits

The program works on a single record at a time ("in hand"): the record that the iteration returned last.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Self

from raftmq.client.commits import (
    CommitMetadata,
    Commits,
    Ends,
    GroupSettings,
    Owned,
    Pauses,
    ends_of,
    expect_offsets_of,
    expect_read,
    offsets_of,
    raise_first,
    run_callback,
    starting_offsets,
    topic_ids_of,
)
from raftmq.client.consumed import Consumed
from raftmq.client.event_loop import Batches, Opened
from raftmq.client.fetcher import FetchSettings, PartitionFetcher, stop
from raftmq.client.membership import Assignment, CoordinatorCalls, MemberSettings, Membership, Partition
from raftmq.client.router import Router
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

_log = logging.getLogger(__name__)

RETRY_S = 0.2


class GroupConsumer:
    """Reads, in a group, the partitions that it is assigned. Made by `Client.consumer`; an ``async with`` block joins
    and leaves.

    A record that the iteration returned is *done* once the program asks for the next record, or leaves the block
    without an exception. What the commit modes guarantee, whatever members and nodes do:

    after    (default) commits records that are done: every record is processed at least once. After a crash, records
             since the last commit are delivered again, perhaps to another member.
    before   commits a record before it is returned: every record is returned at most once. A crash loses records that
             were returned and not processed. Each record waits for a commit of its own; `batches` are committed, and
             lost, as a whole.
    manual   commits when `commit` is called. The consumer itself commits only the offsets at which the group begins.
    none     commits nothing; every run begins where `start` says.

    A consumer that pauses for longer than its session is no longer a member: its partitions belong to other members,
    and its commits are refused. The consumer calls ``on_lost``, joins anew, and reads the partitions that it then gets.
    The same happens when the program's work blocks the event loop for that long, because no heartbeat is sent
    meanwhile. With "after", the records that were done by then are committed once the consumer has the partition again,
    if no offset of the partition has been committed since.

    A partition that cannot be read does not hold up the others. Where records were removed before they were read, the
    consumer continues with the oldest record left, and logs a warning with the number of records missed;
    ``on_trimmed="error"`` raises OffsetOutOfRange instead.
    """

    def __init__(
        self,
        topics: tuple[str, ...],
        router: Router,
        calls: CoordinatorCalls,
        fetch: FetchSettings,
        member: MemberSettings,
        settings: GroupSettings,
    ) -> None:
        self.topics = topics
        self.group = calls.group
        self._router = router
        self._fetch = fetch
        self._settings = settings
        self._is_static = bool(member.instance_id)
        self._membership = Membership(calls, member, self)
        self._commits = Commits(calls, self._membership, settings.timeout_ms)
        self._owned: dict[Partition, Owned] = {}
        self._taking: Assignment = {}
        self._wanted: Assignment = {}
        self._ends: Ends | None = None
        """With start "latest": the high watermarks of the partitions when the block was entered."""
        self._left: dict[Partition, Owned] = {}
        """The state of partitions that this member lost with its session."""
        self._pauses = Pauses()
        self._hand: Owned | None = None
        self._after_hand = 0
        self._consumed: Consumed | None = None
        """What an open transaction has of this consumer; None: there is none."""
        self._hand_free = asyncio.Event()
        self._hand_free.set()
        self._turn: list[Owned] = []
        self._changed = asyncio.Event()
        self._lost: list[Partition] = []
        self._due = asyncio.Event()
        self._error: BaseException | None = None
        self._is_closed = False
        self._opened = Opened("the consumer")
        self._tasks: list[asyncio.Task[None]] = []

    # -- assignment and positions ----------------------------------------------------------------------------------

    @property
    def assignment(self) -> tuple[Partition, ...]:
        """(topic, partition) of all partitions that this consumer reads now."""
        return tuple(sorted(key for key, owned in self._owned.items() if not owned.is_leaving))

    @property
    def member_id(self) -> str:
        return self._membership.member_id

    def position(self, topic: str, partition: int) -> int:
        """The offset after the last record that is done. Raises UnknownPartition for partitions of other members."""
        return self._reading(topic, partition).done

    def trimmed(self, topic: str, partition: int) -> int:
        """How many records were removed before this consumer could read them, since the partition was assigned to it.
        Raises UnknownPartition where this consumer does not read the partition."""
        return self._reading(topic, partition).fetcher.trimmed

    def _reading(self, topic: str, partition: int) -> Owned:
        owned = self._owned.get((topic, partition))
        if owned is None:
            raise UnknownPartition(f"this consumer does not read {topic}/{partition} now", field="partition")
        return owned

    def pause(self, *partitions: Partition) -> None:
        """Return no records of these partitions until `resume`. They stay assigned to this member for as long as it
        keeps them. Without arguments: pause all partitions, also those that are assigned later."""
        self._pauses.add(partitions)

    def resume(self, *partitions: Partition) -> None:
        """Return records of these partitions again. Without arguments: of all partitions."""
        self._pauses.end(partitions, self.assignment)
        self._changed.set()

    # -- iteration -------------------------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumedRecord:
        while True:
            self._free_hand()
            await self._membership.catch_up()
            owned = await self._ready(Owned.after_next)
            if self._membership.is_valid and self._may_give(owned):
                self._give(owned, owned.after_next())
                return owned.pending.popleft()
            await self._membership.valid()

    def batches(self) -> AsyncIterator[ConsumedBatch]:
        """The same records in batches: a batch is done as a whole. Do not use both iterations together."""
        return Batches(self.next_batch)

    async def next_batch(self) -> ConsumedBatch | None:
        """The next batch, or None once this consumer is closed. After an error, or a cancelled call, the next call
        continues where this one stopped."""
        while True:
            self._free_hand()
            await self._membership.catch_up()
            try:
                owned = await self._ready(lambda owned: owned.pending_end)
            except StopAsyncIteration:
                return None
            batch = owned.batch
            if self._membership.is_valid and self._may_give(owned) and batch is not None:
                self._give(owned, batch.next_offset)
                owned.pending.clear()
                return batch
            await self._membership.valid()

    def processing(self, work: ConsumedRecord | ConsumedBatch) -> AbstractContextManager[object]:
        """As `Consumer.processing`."""
        return processing(work, self.group)

    async def commit(
        self, offsets: Mapping[Partition, int] | ConsumedRecord | None = None, *, metadata: CommitMetadata = ""
    ) -> None:
        """Commit all records that the iteration has returned so far, the last record included. Or, in any commit mode,
        commit `offsets`: for each (topic, number) that this consumer reads, the next offset to be read; or a record,
        with all that come before it in its partition. The commit does not change where this consumer reads.

        `metadata` is stored with the offsets until a later commit replaces it: at most 4,096 bytes in UTF-8, a text for
        all partitions or for each. Without `offsets`, texts for partitions that this consumer no longer reads are
        ignored. ``client.groups.committed`` returns the metadata.

        Raises StaleMember or UnknownMember where a partition belongs to another member by now, or is not read here;
        InvalidArgument for a negative offset, or too much metadata; PreconditionFailed for an offset before the
        committed one, since only ``client.groups.reset`` goes back; the last error after the timeout. Each offset is
        committed or refused by itself: where some are refused, the error names their partitions in
        ``metadata["refused"]``, and the others are committed.
        """
        self._opened.check()
        if self._consumed is not None:
            raise PreconditionFailed("a transaction is open that commits what this consumer has read")
        if offsets is None:
            is_late = self._hand is not None and self._hand.is_lost
            raise_first(await self._commits.commit(self._given(), metadata))
            if is_late:
                raise StaleMember("what this consumer has in hand may be others' by now, and comes again")
        else:
            topic_ids, offsets = topic_ids_of(offsets), offsets_of(offsets)
            expect_offsets_of(metadata, offsets)
            expect_read(offsets, self._owned, self._hand, topic_ids)
            raise_first(await self._commits.commit(offsets, metadata, only_advances=False))

    def _given(self) -> dict[Partition, int]:
        """For each partition, the offset after the last record that was returned to the program."""
        offsets = {key: owned.done for key, owned in self._owned.items() if not owned.is_lost}
        if self._hand is not None and not self._hand.is_lost:
            offsets[self._hand.key] = self._after_hand
        return offsets

    def _may_give(self, owned: Owned) -> bool:
        return not owned.is_leaving and owned.key not in self._pauses

    def _give(self, owned: Owned, after: int) -> None:
        """Note that the program now works on the records of `owned` below the offset `after`. Once a batch is used up,
        the other partitions come first."""
        self._hand, self._after_hand = owned, after
        self._hand_free.clear()
        if self._consumed is not None:
            self._consumed.add(owned, after)
        if after == owned.pending_end:
            self._turn = [other for other in self._turn if other is not owned] + [owned]

    def _free_hand(self) -> None:
        """The program asks for the next record: the records that it got before are done."""
        if self._hand is not None:
            self._hand.done = max(self._hand.done, self._after_hand)
            present = self._owned.get(self._hand.key)
            if present is not None and present.former is self._hand:
                present.go_on_from(self._hand)
            self._hand = None
            if self._consumed is None:
                self._hand_free.set()

    async def _ready(self, after: Callable[[Owned], int]) -> Owned:
        """The first partition in turn that has a record which may be returned to the program. `after`: the offset after
        the records that will be returned. Raises StopAsyncIteration once this consumer is closed."""
        self._opened.check()
        while True:
            self._changed.clear()
            if self._error is not None:
                raise self._error
            if self._is_closed:
                raise StopAsyncIteration
            ready = next((owned for owned in self._turn if self._may_give(owned) and self._fill(owned)), None)
            if ready is None:
                await self._changed.wait()
            elif await self._may_begin(ready, after(ready)):
                return ready

    def _fill(self, owned: Owned) -> bool:
        """Whether there is a record of `owned` to return. A partition whose leader does not answer does not hold up the
        others: its error is raised only when no other partition has answered for ``unavailable_timeout_ms`` either."""
        try:
            return owned.fill()
        except RaftmqError as error:
            patience_s = self._fetch.unavailable_timeout_ms / 1000
            since = asyncio.get_running_loop().time() - patience_s
            others = [other for other in self._owned.values() if other is not owned]
            if not error.retriable or not any(other.pending or other.fetcher.has_answered(since) for other in others):
                raise
            _log.warning(
                "group %s: nothing could be read of %s/%d for %.0f s, while other partitions answer; it is tried again "
                "(%s: %s)",
                self.group, *owned.key, patience_s, error.reason, error.message,
            )  # fmt: skip
            owned.fetcher.start()
            return False

    async def _may_begin(self, owned: Owned, after: int) -> bool:
        """With commit "before": commit the offset `after` first. False: records below it must wait."""
        if self._settings.commit == "before" and after > owned.begun:
            try:
                if await self._commits.commit({owned.key: after}):
                    return False
            except (UnknownMember, StaleMember, FencedMember, NotFound):
                await asyncio.sleep(RETRY_S)  # the answer to the next heartbeat says what this member may read
                return False
            owned.begun = after
        return True

    # -- the block -------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        with self._opened.opening():
            for topic in self.topics:
                await self._router.metadata.topic(topic)
            if self._settings.start == "latest":
                self._ends = await ends_of(self._router, self._settings, self.topics)
        self._is_closed = False
        self._tasks = [asyncio.create_task(self._reconcile(), name=f"raftmq-rebalance-{self.group}")]
        if self._settings.commit == "after":
            self._tasks.append(asyncio.create_task(self._commit_often(), name=f"raftmq-commit-{self.group}"))
        self._membership.start()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self._free_hand()
        await self.close()

    async def close(self) -> None:
        """Stop reading, commit the records that are done, and leave the group at once; an iteration under way ends.
        With an instance id the partitions are kept for a successor while the session lasts."""
        has_overslept = self._membership.has_overslept  # read first: the next heartbeat may reset it
        self._is_closed = True
        self._changed.set()
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._hand = None
        self._hand_free.set()
        unsettled = self._unsettled(has_overslept or self._membership.has_overslept)
        try:
            if self._owned:
                await self._give_up(self._owned)
        except RaftmqError:
            pass  # records that are not committed are delivered again
        finally:
            await self._remove(self._owned)
            await self._membership.stop()
            if not self._is_static:
                await self._membership.leave()
        if unsettled:
            with contextlib.suppress(RaftmqError):
                await self._commits.commit_afterwards(unsettled)

    def _unsettled(self, has_overslept: bool) -> list[Owned]:
        """Partitions that may have to be committed after the membership has ended. Otherwise a program that ends after
        its work has blocked the event loop for a whole session would do the same work again in each run."""
        left, self._left = {**self._left, **self._owned}, {}
        if self._settings.commit != "after" or not has_overslept:
            return []
        for key, owned in self._owned.items():
            owned.committed = self._commits.committed.get(key, -1)
        return list(left.values())

    # -- for the membership: none of these waits -------------------------------------------------------------------

    def _take_assignment(self, partitions: Assignment) -> None:
        """`partitions` are all that this consumer may read from now on."""
        self._wanted = partitions
        self._due.set()

    def _lose(self) -> None:
        """Return no more records of the assigned partitions, whose commits are refused from now on."""
        self._wanted = {}
        self._lost += sorted(key for key, owned in self._owned.items() if not owned.is_lost)
        for owned in self._owned.values():
            owned.is_leaving = owned.is_lost = True
        self._due.set()

    def _fail(self, error: BaseException) -> None:
        """This consumer cannot be a member of the group, because of `error`."""
        self._error = error
        self._changed.set()

    def _read_now(self) -> Assignment:
        """The partitions that this consumer reads, or is about to read."""
        return {key: owned.topic_id for key, owned in self._owned.items() if not owned.is_lost} | dict(self._taking)

    if not TYPE_CHECKING:  # names of former versions, which no editor is to suggest
        assigned, lost, failed, reading = _take_assignment, _lose, _fail, _read_now

    def __dir__(self) -> list[str]:
        return [name for name in super().__dir__() if name not in ("assigned", "lost", "failed", "reading")]

    # -- rebalancing -----------------------------------------------------------------------------------------------

    async def _reconcile(self) -> None:
        """Give up and take up partitions as they are assigned, one change after the other."""
        while True:
            self._due.clear()
            try:
                await self._drop_lost()
                if gone := [key for key, owned in self._owned.items() if not owned.stays(self._wanted.get(key))]:
                    await self._give_up(gone)
                if new := {key: topic_id for key, topic_id in self._wanted.items() if key not in self._owned}:
                    await self._take_up(new)
            except UnknownMember:
                self._due.set()  # all partitions are lost by now; the answer to a heartbeat under way decides
            except (StaleMember, NotFound):
                await asyncio.sleep(RETRY_S)  # the answer to the next heartbeat says what this member may read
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
            except (SystemExit, KeyboardInterrupt) as error:  # of a callback: it ends the program, not this task alone
                self._fail(error)
                return
            await self._due.wait()

    async def _drop_lost(self) -> None:
        lost, self._lost = self._lost, []
        if lost:
            for key in lost:
                if (owned := self._owned.get(key)) is not None:
                    owned.committed = self._commits.committed.get(key, -1)
                    self._left[key] = owned
            await self._remove(lost)
            await run_callback(self._settings.on_lost or self._settings.on_revoked, lost)

    async def _give_up(self, gone: Collection[Partition]) -> None:
        """Give up partitions: return no more records, wait for the record in hand, commit, and tell the coordinator."""
        keys = sorted(gone)
        leaving = [self._owned[key] for key in keys]
        for owned in leaving:
            owned.is_leaving = True
        if worked_on := [owned for owned in leaving if owned is self._hand or owned.held is not None]:
            try:
                async with asyncio.timeout(self._settings.revoke_wait_ms / 1000):
                    await self._hand_free.wait()
            except TimeoutError:
                _log.warning(
                    "group %s: work on a record of %s/%d took longer than %.0f s after the partition was to be given "
                    "up, half of rebalance_timeout_ms: the record comes again, to whoever gets the partition",
                    self.group, *worked_on[0].key, self._settings.revoke_wait_ms / 1000,
                )  # fmt: skip
        await run_callback(self._settings.on_revoked, [owned.key for owned in leaving if not owned.is_revoked])
        for owned in leaving:
            owned.is_revoked = True
        try:
            if self._settings.commit == "after":
                await self._commits.commit({owned.key: owned.settled for owned in leaving if not owned.is_lost})
        except (UnknownMember, StaleMember, NotFound):
            pass  # the partition belongs to another member already, or was deleted
        await self._remove(keys)
        self._membership.confirm()

    async def _remove(self, keys: Collection[Partition]) -> None:
        removed = [self._owned.pop(key) for key in tuple(keys) if key in self._owned]
        for owned in removed:
            owned.is_lost = True
        self._turn = [owned for owned in self._turn if owned not in removed]
        self._pauses.forget(keys)
        await stop(owned.fetcher for owned in removed)

    async def _take_up(self, new: Assignment) -> None:
        """Begin to read newly assigned partitions, each at the group's offset."""
        self._taking, member_id = new, self._membership.member_id
        try:
            await self._commits.fetch(new)
            known = {} if self._settings.commit == "none" else self._commits.committed
            starts = await starting_offsets(self._router, self._settings, known, new, self._ends)
            new = {key: new[key] for key in sorted(starts)}
            if self._settings.commit != "none" and self._membership.member_id == member_id:
                # The offset at which a group begins is decided once, for all members that read the partition later.
                raise_first(await self._commits.commit(starts))
                starts = {key: self._commits.committed.get(key, start) for key, start in starts.items()}
            if not new.items() <= self._wanted.items() or self._membership.member_id != member_id:
                self._due.set()
                return  # some or all of the partitions were taken back meanwhile: look again
            if not self._membership.is_valid:
                raise StaleMember("the session may be over: it may be others' by now")
            if self._settings.commit == "none":
                self._ends = None  # partitions that are assigned later were read by other members until then
            for key in new:
                self._begin(key, new[key], starts[key])
        finally:
            taking, self._taking = self._taking, {}
            if not taking.items() <= self._wanted.items():
                self._membership.confirm()  # heartbeats since then have reported all of `taking` as read
        if self._settings.commit == "after":
            regained = {key: self._owned[key].done for key in new if self._owned[key].former is not None}
            with contextlib.suppress(RaftmqError):  # the commit is tried again in the background
                await self._commits.commit(regained)
        try:
            await run_callback(self._settings.on_assigned, list(new))
        except RaftmqError:
            await self._remove(new)  # after a retriable error they are taken up, and the callback is called, once more
            raise
        self._turn += [self._owned[key] for key in new]  # no record of them is returned before this line
        self._changed.set()
        self._due.set()  # partitions without a leader may be left to take up

    def _begin(self, key: Partition, topic_id: int, start: int) -> None:
        """Read a partition from `start` on. If this member lost it with its session, go on after what it had processed.

        That skips nothing: all records before `start` were processed by then, and the others by this member. If another
        offset has been committed since, or the offset was reset, only that offset counts.
        """
        former = self._left.pop(key, None)
        if former is not None and (
            self._settings.commit not in ("after", "none")
            or former.topic_id != topic_id
            or former.committed != self._commits.committed.get(key, -1)
        ):
            former = None
        if former is not None:
            start = max(start, former.settled)
        fetcher = PartitionFetcher(
            *key, self._router, self._fetch, start=start, end=None, on_change=self._changed.set, topic_id=topic_id
        )
        self._owned[key] = Owned(key, fetcher, start, topic_id, former=former)
        fetcher.start()

    # -- commits ---------------------------------------------------------------------------------------------------

    async def _commit_often(self) -> None:
        """Commit the records that are done, every ``commit_interval_ms``."""

        def done() -> dict[Partition, int]:
            return {key: owned.settled for key, owned in self._owned.items() if not owned.is_leaving}

        try:
            await self._commits.keep(done, self._settings.commit_interval_ms)
        except RaftmqError as error:
            self._fail(error)

    # -- for transactions ------------------------------------------------------------------------------------------

    def _begin_transaction(self) -> None:
        """What the program has in hand, and gets from now on, is done when the transaction is committed."""
        self._opened.check()
        if self._settings.commit not in ("after", "manual"):
            text = f'commit="{self._settings.commit}" does not go with transactions: leave it out'
            raise InvalidArgument(text, field="consumer")
        if self._consumed is not None:
            raise PreconditionFailed("another transaction is open that commits what this consumer has read")
        self._consumed = Consumed()
        if self._hand is not None:
            self._consumed.add(self._hand, self._after_hand)

    async def _commit_in(self, transaction: types_pb2.Transaction) -> None:
        """Have the transaction commit what the program has got. Raises StaleMember and the like: abort it then."""
        assert self._consumed is not None
        self._consumed.check()
        if self._consumed.ends:
            await self._commits.commit_in(transaction, self._consumed.ends)
            # Whoever has read the committed offsets meanwhile, this consumer included, begins before these records.
            # From now on nobody is told them before the transaction ends.
            self._consumed.check()

    def _end_transaction(self, *, is_committed: bool) -> None:
        """The transaction has ended. If it is not committed, or nobody knows, its records come again unless the group
        has committed them."""
        consumed, self._consumed = self._consumed, None
        assert consumed is not None
        if is_committed:
            self._commits.committed.update(consumed.ends)
            self._free_hand()
        else:
            self._hand = None
            self._due.set()
        consumed.end(is_committed=is_committed)
        self._hand_free.set()
