"""Copies of parked messages in other topics, sent by the leaders of the partitions where they are parked.

    parked ──Produce, under a message id──> dead-letter topic ──acknowledged──> Routed, in the partition's own log
                                            or the topics of an exchange

Each group has a task in each partition while there is something to send: its leader says when messages are parked, and
when a leadership begins with some. They are sent in the order of their offsets (``Copies.runs``).

At least once: if a leader dies in between, its successor sends the copy again, under the same id. A message that cannot
be copied stays parked and is tried again, and later ones do not wait for it; it is logged, and counted by DescribeGroup
as `unrouted`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby

import structlog

from raftmq.common.auth.callers import NODE
from raftmq.common.ids import GroupId, QueueId
from raftmq.core.exchanges import Router
from raftmq.core.metadata.features import PARKINGS_NAMED
from raftmq.core.metadata.image import PartitionRecord, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import Routed
from raftmq.core.partition.queues.group import RecordState
from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.errors import DataLoss, RaftmqError, Unroutable
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.produce import PRODUCE
from raftmq.node.broker.queues.letter_copies import Copies
from raftmq.node.broker.queues.letter_copies import DeadLetter as DeadLetter
from raftmq.node.broker.view import MetadataView
from raftmq.node.replica.queues.group_leader import QueueGroupLeader
from raftmq.node.replica.queues.peek import Peeked, PeekRequest

INTERVAL_S = 1.0
STUCK_S = 0.000_5
"""For each message that could not be copied, the next attempt comes so much later: there may be a million."""
BATCH = 1_000
"""Most messages that are copied at once, of one partition and group."""
CALLS_MAX = 100
"""Of those that go by themselves, how many are under way at once."""
REMOVE_STEP = 1_000
"""Messages of one entry that are removed, because they were copied before ``dead_letter_remove`` was set."""
LIMIT_MS = 10_000
LOG_INTERVAL_S = 10.0

Carrier = Callable[[Sequence[DeadLetter]], Awaitable[Sequence[bool]]]
"""Sends copies of messages of one partition, in their order, and tells of each whether it is safe. One that is not is
offered again later. May raise RaftmqError: then none is."""

_log = structlog.get_logger(__name__)


class DeadLetters:
    def __init__(self, view: MetadataView, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._router = Router({})
        self._woken: dict[tuple[GroupId, QueueId], asyncio.Event] = {}
        """Of those that have a task, or are about to: set while there may be messages that it has not looked at."""
        self._new: asyncio.Queue[tuple[GroupId, QueueId]] = asyncio.Queue()
        self._logged_at: dict[int, float] = {}
        self.carrier: Callable[[TopicRecord, QueueGroupRecord], Carrier | None] | None = None
        """Asked for each group with a ``dead_letter_exchange``: who sends its copies, instead of this node's way."""
        self.interval_s = INTERVAL_S
        """Between two attempts to copy a message."""
        self.limit_ms = LIMIT_MS
        """Of the call that produces a copy, and of the one that records it."""
        view.queues.on_parked = self.wake

    def wake(self, partition: GroupId, queue: QueueId) -> None:
        """A group has parked messages in a partition that is led here."""
        if (partition, queue) not in self._woken:
            self._new.put_nowait((partition, queue))
        self._woken.setdefault((partition, queue), asyncio.Event()).set()

    async def run(self) -> None:
        """Until cancelled. A topic that does not answer delays no other group."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                partition, queue = await self._new.get()
                tasks.create_task(self._copy_all(partition, queue), name=f"dead-letters-{queue}")

    async def _copy_all(self, partition: GroupId, queue: QueueId) -> None:
        """Until nothing is left to be copied, or the partition is not led here."""
        loop, woken = asyncio.get_running_loop(), self._woken[partition, queue]
        stuck, stuck_since = OffsetSet(), None
        try:
            while True:
                woken.clear()
                has_worked = await self.copy(partition, queue, stuck)
                if has_worked is None or (has_worked and not stuck):
                    if not woken.is_set():
                        return
                    continue
                stuck_since = loop.time() if stuck_since is None else stuck_since
                again = stuck_since + self.interval_s + STUCK_S * len(stuck)
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(again):
                        await woken.wait()
                if loop.time() >= again or not woken.is_set():
                    stuck, stuck_since = OffsetSet(), None
        finally:
            del self._woken[partition, queue]

    async def copy(self, partition: GroupId, queue: QueueId, stuck: OffsetSet) -> bool | None:
        """Copy what is parked now, but for the offsets in `stuck`; those that fail are added to it. False: the
        partition has failed to do its part. None: it is not led here, or the group sends no dead letters."""
        while True:
            image = self._view.controller.image
            group, found = image.queue_groups.get(queue), image.partition(partition)
            if not (
                group and found and group.settings.has_dead_letters and self._view.local_partitions.leads(partition)
            ):
                return None
            try:
                if not await self._copy_batch(*found, group, stuck):
                    return True
            except RaftmqError as error:
                self._failed(group, error)  # most likely the leadership has moved: the next leader copies them
                return False

    async def _copy_batch(
        self, topic: TopicRecord, partition: PartitionRecord, group: QueueGroupRecord, stuck: OffsetSet
    ) -> bool:
        """Returns whether there are further ones."""
        leader = await self._view.queues.group(partition.group, group)
        found, following = await leader.peek(PeekRequest(RecordState.PARKED, 0, BATCH, unrouted=True, without=stuck))
        letters = [_letter(partition, group, parked) for parked in found if parked.record is not None]
        if unreadable := len(found) - len(letters):
            self._failed(group, DataLoss(f"{unreadable} of partition {partition.partition} cannot be read"))
        safe = await self._carry(topic, group, letters) if letters else ()
        copied = [letter for letter, is_safe in zip(letters, safe, strict=True) if is_safe]
        offsets = [letter.offset for letter in copied]
        for offset in {parked.offset for parked in found}.difference(offsets):
            stuck.add(offset)
        if copied:
            # A message that was redriven and parked again meanwhile needs another copy: the ticks tell.
            has_ticks = self._view.controller.image.cluster_version >= PARKINGS_NAMED
            ticks = [letter.parked_tick for letter in copied] if has_ticks else []
            await leader.execute(Routed(leader.queue, offsets, group.settings.dead_letter_remove, ticks), self.limit_ms)
        else:
            await asyncio.sleep(0)  # nothing may have been waited for, and a million others may follow
        if group.settings.dead_letter_remove:
            await self._remove_copied(leader)
        return following is not None

    async def _remove_copied(self, leader: QueueGroupLeader) -> None:
        """Remove messages that were copied before ``dead_letter_remove`` was set. Not in clusters whose nodes do not
        compare the ticks: a message that is parked again at this moment would be removed without a copy."""
        if self._view.controller.image.cluster_version < PARKINGS_NAMED:
            return
        while copied := leader.routed(REMOVE_STEP):
            offsets, ticks = [parked.offset for parked in copied], [parked.parked_tick for parked in copied]
            await leader.execute(Routed(leader.queue, offsets, remove=True, parked_ticks=ticks), self.limit_ms)

    async def _carry(self, topic: TopicRecord, group: QueueGroupRecord, letters: list[DeadLetter]) -> Sequence[bool]:
        """Whether the copy of each is safe."""
        carrier = self.carrier(topic, group) if self.carrier and group.settings.dead_letter_exchange else None
        if carrier is None:
            return await self._produce(topic, group, letters)
        try:
            safe = await carrier(letters)
        except RaftmqError as error:
            self._failed(group, error)
            return [False] * len(letters)
        if not all(safe):
            self._failed(group, Unroutable(f"{len(safe) - sum(safe)} of {len(safe)} could not be delivered"))
        return safe

    async def _produce(self, topic: TopicRecord, group: QueueGroupRecord, letters: list[DeadLetter]) -> list[bool]:
        image = self._view.controller.image
        if group.settings.dead_letter_exchange and image.exchanges is not self._router.exchanges:
            self._router = Router(image.exchanges, self._router)
        copies = Copies(topic, group, self._router)
        routed: dict[tuple[str, ...], list[DeadLetter]] = {}
        for letter in letters:
            try:
                routed.setdefault(copies.targets(letter), []).append(letter)
            except RaftmqError as error:
                self._failed(group, error)
        sent = await asyncio.gather(*(self._send_all(group, copies, *target) for target in routed.items()))
        safe = set[int]().union(*sent)
        return [letter.offset in safe for letter in letters]

    async def _send_all(
        self, group: QueueGroupRecord, copies: Copies, names: Sequence[str], letters: list[DeadLetter]
    ) -> set[int]:
        """The offsets of those that all of these topics have acknowledged. Runs go one after the other, and none
        overtakes one that may get through later; those of messages that go by themselves, side by side,
        but for those of one key in a group that keeps their order."""
        topics, safe = self._view.controller.image.topics, set[int]()
        limit = min((topics[name].settings.max_batch_bytes for name in names if name in topics), default=0)
        for in_order, together in groupby(copies.runs(letters, limit), lambda run: copies.shares(run[0])):
            for at_once in _steps(together, 1 if in_order else CALLS_MAX, by_key=group.settings.ordered_by_key):
                calls = [(name, run) for run in at_once for name in names]
                errors = await asyncio.gather(*(self._send(group, copies, name, run) for name, run in calls))
                failed = {run[0].offset for (_, run), error in zip(calls, errors, strict=True) if error}
                safe.update(letter.offset for _, run in calls if run[0].offset not in failed for letter in run)
                if any(error and error.retriable for error in errors):
                    return safe
        return safe

    async def _send(
        self, group: QueueGroupRecord, copies: Copies, name: str, run: Sequence[DeadLetter]
    ) -> RaftmqError | None:
        """Why the topic has not acknowledged all of these copies; None: it has."""
        for request in copies.requests(name, self._view.controller.image.topics.get(name), run):
            try:
                await self._dispatcher.call(PRODUCE, request, CallContext.starting(self.limit_ms, NODE))
            except RaftmqError as error:
                self._failed(group, error)
                return error
        return None

    def _failed(self, group: QueueGroupRecord, error: RaftmqError) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._logged_at.get(group.id, -LOG_INTERVAL_S) >= LOG_INTERVAL_S:
            self._logged_at[group.id] = now
            target = group.settings.dead_letter_topic or group.settings.dead_letter_exchange
            _log.warning("dead letters wait", queue=group.name, to=target, reason=error.reason, detail=error.message)


def _steps(runs: Iterable[list[DeadLetter]], most: int, *, by_key: bool) -> Iterator[list[list[DeadLetter]]]:
    """`runs` in their order, up to `most` at a time; `by_key`: none together with an earlier one of its key."""
    step: list[list[DeadLetter]] = []
    keys: set[bytes] = set()
    for run in runs:
        own = {letter.record.key for letter in run if letter.record.HasField("key")} if by_key else set()
        if len(step) == most or not keys.isdisjoint(own):
            yield step
            step, keys = [], set()
        step.append(run)
        keys |= own
    if step:
        yield step


def _letter(partition: PartitionRecord, group: QueueGroupRecord, parked: Peeked) -> DeadLetter:
    assert parked.record is not None
    message_id = f"dead-letter-{group.id}-{partition.group}-{parked.offset}-{parked.parked_tick}"
    return DeadLetter(
        parked.record, parked.reason, message_id, partition.partition, parked.offset, parked.error, parked.attempts,
        parked.failures, parked.parked_ms, parked.parked_tick,
    )  # fmt: skip
