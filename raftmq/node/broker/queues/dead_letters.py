"""Dead-letter forwarding: partition leaders copy dead-lettered messages to other topics.

    parked ──Produce, with a message id──> dead-letter topic ──acknowledged──> Routed, in the partition's own log
                                           or the topics of an exchange

A queue group has one task per partition while it has messages to send. The leader wakes it when messages are
dead-lettered, and on election if some already are. Messages are sent in offset order
(``CopyBuilder.split_into_batches``).

Delivery is at least once: if a leader fails midway, its successor sends the copy again with the same id. A message that
cannot be copied stays in its queue group as a dead letter and is retried without blocking later ones. It is logged, and
DescribeGroup counts it as `unrouted`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby

import structlog

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import GroupId, QueueId
from raftmq.core.exchanges import Router
from raftmq.core.metadata.image import PartitionRecord, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import MarkDeadLettersRouted
from raftmq.core.partition.queues.delivery_state import RecordState
from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.errors import DataLoss, RaftmqError, Unroutable
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.queues.dead_letter_copies import CopyBuilder
from raftmq.node.broker.queues.dead_letter_copies import DeadLetter as DeadLetter
from raftmq.node.net.interceptor import drop_tracebacks
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.peek import PeekedRecord, PeekRequest, peek, routed_dead_letters
from raftmq.node.scheduling.memory_budget import CopyReservation
from raftmq.node.scheduling.scheduler import pause

INTERVAL_S = 1.0
STUCK_S = 0.000_5
"""Extra retry delay per message that could not be copied, since there may be a million of them."""
BATCH = 1_000
"""Maximum number of messages copied at once per partition and group."""
CALLS_MAX = 100
"""Maximum number of single-message copies in flight at once."""
REMOVE_STEP = 1_000
"""Number of messages removed per log entry, of those copied before ``dead_letter_remove`` was set."""
LIMIT_MS = 10_000
LOG_INTERVAL_S = 10.0

Carrier = Callable[[Sequence[DeadLetter]], Awaitable[Sequence[bool]]]
"""Sends copies of one partition's messages in order, and returns for each whether it was delivered. The others are
offered again later. Raising RaftmqError means that none was delivered.
"""

_log = structlog.get_logger(__name__)


class DeadLetterCopier:
    def __init__(self, view: MetadataView, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._router = Router({})
        self._wakeup_events: dict[tuple[GroupId, QueueId], asyncio.Event] = {}
        """One event per running or pending task. It is set while there may be messages that the task has not seen."""
        self._tasks_to_start: asyncio.Queue[tuple[GroupId, QueueId]] = asyncio.Queue()
        self._recently_logged_groups: set[int] = set()
        """The queue groups whose failure was logged in the last `LOG_INTERVAL_S`."""
        self.carrier: Callable[[TopicRecord, QueueGroupRecord], Carrier | None] | None = None
        """Returns a carrier that replaces the default delivery for a group with a ``dead_letter_exchange``, or None."""
        self.interval_s = INTERVAL_S
        """Pause between attempts to copy a message."""
        self.limit_ms = LIMIT_MS
        """Timeout for producing a copy, and for recording that it was made."""
        view.queues.on_parked = self.wake

    def wake(self, partition: GroupId, queue: QueueId) -> None:
        """Start or wake the task that copies a queue group's dead letters in a partition that this node leads."""
        if (partition, queue) not in self._wakeup_events:
            self._tasks_to_start.put_nowait((partition, queue))
        self._wakeup_events.setdefault((partition, queue), asyncio.Event()).set()

    async def run(self) -> None:
        """Forward dead letters until cancelled. An unresponsive destination topic does not delay other queue groups."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                partition, queue = await self._tasks_to_start.get()
                tasks.create_task(self._copy_until_drained(partition, queue), name=f"dead-letters-{queue}")

    async def _copy_until_drained(self, partition: GroupId, queue: QueueId) -> None:
        """Keep copying a queue group's dead letters to their dead-letter topics, and retry failures, until none are
        left or this node no longer leads the partition.
        """
        loop = asyncio.get_running_loop()
        woken = self._wakeup_events[partition, queue]
        stuck = OffsetSet()
        stuck_since = None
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
                    stuck = OffsetSet()
                    stuck_since = None
        finally:
            del self._wakeup_events[partition, queue]

    async def copy(self, partition: GroupId, queue: QueueId, stuck: OffsetSet) -> bool | None:
        """Copy a queue group's dead letters in one partition to their dead-letter topics. Offsets in `stuck` are
        skipped, and offsets that fail are added to it.

        Returns True when done, False if the source partition failed, and None if it is not led here or the group does
        not forward dead letters. A mirrored topic returns False too, because its source forwards them until the
        promotion.
        """
        while True:
            image = self._view.image
            group = image.queue_groups.get(queue)
            topic_and_partition = image.partition(partition)
            if not (
                group
                and topic_and_partition
                and group.settings.has_dead_letters
                and self._view.replicas.leads(partition)
            ):
                return None
            if topic_and_partition[0].mirror_source:
                return False
            try:
                if not await self._copy_batch(*topic_and_partition, group, stuck):
                    return True
            except RaftmqError as error:
                self._log_failure(group, error)  # most likely the leadership has moved: the next leader copies them
                return False

    async def _copy_batch(
        self, topic: TopicRecord, partition: PartitionRecord, group: QueueGroupRecord, stuck: OffsetSet
    ) -> bool:
        """Copy the next batch of dead letters to their dead-letter topics, and return whether more remain."""
        leader = await self._view.queues.group(partition.group, group)
        parked_messages, following = await peek(
            leader, PeekRequest(RecordState.PARKED, 0, BATCH, unrouted=True, without=stuck)
        )
        gone = [parked.offset for parked in parked_messages if parked.is_gone]
        if gone and (group.settings.is_share or topic.settings.compacts):
            await leader.execute(
                MarkDeadLettersRouted(leader.queue, gone, remove=True), self.limit_ms
            )  # removed while in flight
            return True
        letters = [_to_dead_letter(partition, group, parked) for parked in parked_messages if parked.record is not None]
        if unreadable := len(parked_messages) - len(letters):
            self._log_failure(
                group, DataLoss(f"{unreadable} dead letters of partition {partition.partition} cannot be read")
            )
        safe = await self._deliver_copies(topic, group, letters) if letters else ()
        copied = [letter for letter, is_safe in zip(letters, safe, strict=True) if is_safe]
        offsets = [letter.offset for letter in copied]
        for offset in {parked.offset for parked in parked_messages}.difference(offsets):
            stuck.add(offset)
        if copied:
            # A message that was redriven and parked again meanwhile needs another copy. The ticks detect that.
            ticks = [letter.parked_tick for letter in copied]
            await leader.execute(
                MarkDeadLettersRouted(leader.queue, offsets, group.settings.dead_letter_remove, ticks), self.limit_ms
            )
        else:
            await pause()  # nothing may have awaited and a million more may follow
        if group.settings.dead_letter_remove:
            await self._remove_copied(leader)
        return following is not None

    async def _remove_copied(self, leader: GroupCalls) -> None:
        """Remove dead letters from their source queue that were copied to a dead-letter topic before the setting
        ``dead_letter_remove`` was enabled.
        """
        while copied := routed_dead_letters(leader, REMOVE_STEP):
            offsets = [parked.offset for parked in copied]
            ticks = [parked.parked_tick for parked in copied]
            await leader.execute(
                MarkDeadLettersRouted(leader.queue, offsets, remove=True, parked_ticks=ticks), self.limit_ms
            )

    async def _deliver_copies(
        self, topic: TopicRecord, group: QueueGroupRecord, letters: list[DeadLetter]
    ) -> Sequence[bool]:
        """Send copies of `letters` to the queue group's dead-letter topic or exchange, and return for each whether it
        was delivered.
        """
        carrier = self.carrier(topic, group) if self.carrier and group.settings.dead_letter_exchange else None
        if carrier is None:
            return await self._produce(topic, group, letters)
        try:
            safe = await carrier(letters)
        except RaftmqError as error:
            self._log_failure(group, error)
            return [False] * len(letters)
        if not all(safe):
            self._log_failure(
                group, Unroutable(f"{len(safe) - sum(safe)} of {len(safe)} dead letters could not be delivered")
            )
        return safe

    async def _produce(self, topic: TopicRecord, group: QueueGroupRecord, letters: list[DeadLetter]) -> list[bool]:
        image = self._view.image
        if group.settings.dead_letter_exchange and image.exchanges is not self._router.exchanges:
            self._router = Router(image.exchanges, self._router)
        copies = CopyBuilder(topic, group, self._router, image.users.seals)
        routed: dict[tuple[str, ...], list[DeadLetter]] = {}
        for letter in letters:
            try:
                routed.setdefault(copies.targets(letter), []).append(letter)
            except RaftmqError as error:
                self._log_failure(group, error)
        sent = await asyncio.gather(*(self._send_all(group, copies, *target) for target in routed.items()))
        safe = set[int]().union(*sent)
        return [letter.offset in safe for letter in letters]

    async def _send_all(
        self, group: QueueGroupRecord, copies: CopyBuilder, names: Sequence[str], letters: list[DeadLetter]
    ) -> set[int]:
        """Send copies to all of the topics `names`, and return the offsets that every topic acknowledged.

        Runs are sent in order, and none overtakes one that may succeed on retry. Single-message copies are sent
        concurrently, except for messages with the same key in a group ordered by key.
        """
        topics = self._view.image.topics
        safe = set[int]()
        limit = min((topics[name].settings.max_batch_bytes for name in names if name in topics), default=0)
        for in_order, together in groupby(
            copies.split_into_batches(letters, limit), lambda run: copies.can_share_request(run[0])
        ):
            for at_once in _concurrent_batch_groups(
                together, 1 if in_order else CALLS_MAX, by_key=group.settings.ordered_by_key
            ):
                calls = [(name, run) for run in at_once for name in names]
                errors = await asyncio.gather(*(self._send(group, copies, name, run) for name, run in calls))
                failed = {run[0].offset for (_, run), error in zip(calls, errors, strict=True) if error}
                safe.update(letter.offset for _, run in calls if run[0].offset not in failed for letter in run)
                if any(error and error.retriable for error in errors):
                    return safe
        return safe

    async def _send(
        self, group: QueueGroupRecord, copies: CopyBuilder, name: str, run: Sequence[DeadLetter]
    ) -> RaftmqError | None:
        """Send one batch of dead-letter copies to a topic. Return the error, or None if all were acknowledged."""
        try:
            async with CopyReservation(self._dispatcher.budget, sum(letter.record.ByteSize() for letter in run)):
                for request in copies.requests(name, self._view.image.topics.get(name), run):
                    context = CallContext.for_new_call(self.limit_ms, NODE)
                    await self._dispatcher.call(rpc_methods.PRODUCE, request, context)
        except RaftmqError as error:
            self._log_failure(group, error)
            drop_tracebacks(error)
            return error
        return None

    def _log_failure(self, group: QueueGroupRecord, error: RaftmqError) -> None:
        if group.id not in self._recently_logged_groups:
            self._recently_logged_groups.add(group.id)
            asyncio.get_running_loop().call_later(LOG_INTERVAL_S, self._recently_logged_groups.discard, group.id)
            target = group.settings.dead_letter_topic or group.settings.dead_letter_exchange
            _log.warning("dead letters wait", queue=group.name, to=target, reason=error.reason, detail=error.message)


def _concurrent_batch_groups(
    runs: Iterable[list[DeadLetter]], most: int, *, by_key: bool
) -> Iterator[list[list[DeadLetter]]]:
    """Yield the batches of dead letters (`runs`) in order, in lists of at most `most` that can be sent concurrently.

    With `by_key`, runs yielded together share no key.
    """
    step: list[list[DeadLetter]] = []
    keys: set[bytes] = set()
    for run in runs:
        run_keys = {letter.record.key for letter in run if letter.record.HasField("key")} if by_key else set()
        if len(step) == most or not keys.isdisjoint(run_keys):
            yield step
            step = []
            keys = set()
        step.append(run)
        keys |= run_keys
    if step:
        yield step


def _to_dead_letter(partition: PartitionRecord, group: QueueGroupRecord, parked: PeekedRecord) -> DeadLetter:
    assert parked.record is not None
    message_id = f"dead-letter-{group.id}-{partition.group}-{parked.offset}-{parked.parked_tick}"
    return DeadLetter(
        parked.record,
        parked.reason,
        message_id,
        partition.partition,
        parked.offset,
        parked.error,
        parked.attempts,
        parked.failures,
        parked.parked_ms,
        parked.parked_tick,
        parked.append_time_ms,
    )
