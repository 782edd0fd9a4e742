"""The queue workload: random settings for work queues (queue groups), and their simulated workers and operators.

A worker uses the real client. It acknowledges most messages, and retries, releases, dead-letters, extends, settles
twice, holds too long or forgets the others. Every delivery and settlement is recorded with the types of
``testing.history.history``, so that the same checks apply to simulated and real histories. ``queue_workers`` starts the
workers and injects their faults.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import field, replace
from functools import partial
from itertools import count
from random import Random
from typing import Any

from raftmq.client.admin.queues import QueueSettings
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.worker import QueueWorker
from raftmq.client.types import ConsumedRecord
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import RaftmqError
from raftmq.node.broker.queues.receive import unpack_token
from raftmq.testing.clients.outcomes import outcome_of
from raftmq.testing.clients.queue_worker import Action, ErraticWorker, Kind, Timing
from raftmq.testing.history.history import FOREIGN, Delivery, Outcome, Queue
from raftmq.testing.sim.models.client_history import Partition, partition_name
from raftmq.testing.sim.workloads.ack_publish_workload import (
    ResultPlan,
    ResultPublisher,
    draw_result_plan,
    is_result,
    make_settlement,
)
from raftmq.testing.sim.workloads.workload import ClientTask, retry_until_done

SHARE = 0.22
"""The share of seeds with queue groups, among those without a consumer group."""
ACTIONS: Sequence[tuple[Action, int]] = (
    ("ack", 52), ("retry", 12), ("release", 6), ("park", 4), ("slow", 6), ("late", 5), ("contradict", 5),
    ("forget", 4), ("longer", 3), ("shorter", 3),
)  # fmt: skip
"""The actions that a worker takes on a message, with their weights in percent."""
OWN_LEASE_ACTIONS: Sequence[tuple[Action, int]] = (*ACTIONS, ("longer", 9), ("shorter", 22))
"""The same actions for groups that use per-message leases."""
TIMING = Timing(
    late_ms=(1, 60), long_work=(0.5, 2), short_leases_ms=(0, 10, 50), short_work_ms=50, retry_delays_ms=(None, 0, 30)
)
TENDING = ("redrive", "redrive", "pause", "seek", "resume", "cancel", "peek")
"""The actions of operators."""
TIMEOUT_MS = 4_000
LETTERS = "letters"
"""The dead-letter topic, in seeds that have one."""
DEAD = "dead"
"""The dead-letter exchange, which some of those seeds use."""
HONEST_HANDS = 32
"""A worker's concurrency at the end of the run, which is high so that the backlog drains in few steps."""
OWN_AT_LAST = 12
"""The number of messages for which a worker still sets a per-message lease after the faults are over, because most runs
end before it has set many.
"""
TOGETHER_AT_LAST = 8
"""The number of messages that are acknowledged together at the end of the run."""


@frozen
class QueuePlan:
    """The settings of one simulated work queue and of its workers. Times are in milliseconds."""

    topic: str
    group: str
    settings: QueueSettings
    workers: int
    prefetch: int
    hands: int
    """The number of messages that a worker processes concurrently."""
    work_ms: float
    """The average processing time of a message."""
    session_ms: int
    """How long a worker's session lasts before it restarts."""
    timeout_ms: int
    """The timeout of a settlement."""
    tending: tuple[str, ...]
    """The actions that operators perform on this group."""
    keys: int
    """The number of distinct record keys. 0 means that records have no keys."""
    special: float
    """The share of records that have a priority, a scheduled time or an expiry time."""
    results: ResultPlan = field(default_factory=ResultPlan)
    idle_ms: int = 0
    """How long the group has no workers at first."""
    ahead_ms: int = 400
    """How far ahead records are scheduled, at most."""
    own_leases: bool = False
    """Whether its workers often set per-message leases."""
    key_run_max: int = 1
    runs: bool = False
    """Whether workers process their messages through `QueueWorker.run`, which acknowledges most of them."""

    @property
    def name(self) -> str:
        return f"{self.topic}/{self.group}"


def draw_queues(rng: Random, topics: Sequence[str], election_ms: int) -> list[QueuePlan]:
    """Generate random settings for one or two work queues on one topic."""
    topic = rng.choice(topics)
    keys = rng.choice((0, 2, 6))
    special = rng.choice((0.0, 0.0, 0.3))
    return [
        _draw_queue_plan(rng, topic, f"q{number}", election_ms, keys, special)
        for number in range(rng.choice((1, 1, 2)))
    ]


def _draw_queue_plan(rng: Random, topic: str, group: str, election_ms: int, keys: int, special: float) -> QueuePlan:
    lease_ms = max(100, int(election_ms * rng.choice((0.1, 0.3, 0.6))))
    breaker = rng.random() < 0.15
    settings = QueueSettings(
        start="latest" if rng.random() < 0.1 else "earliest",
        ordered_by_key=keys > 0 and rng.random() < 0.6,
        lease_ms=lease_ms,
        attempts_max=rng.choice((1, 2, 3, 8)),
        backoff_first_ms=rng.choice((1, 20, 100)),
        backoff_max_ms=rng.choice((100, 400)),
        backoff_jitter_percent=rng.choice((0, 20)),
        at_end="drop" if rng.random() < 0.25 else "park",
        drain_per_s=rng.choice((0, 0, 0, 100, 400)),
        fair_by=rng.choice(("", "", "key", "header:tenant")),
        retention=rng.choices(("log", "delete_on_ack", "all_groups"), weights=(6, 2, 2))[0],
        processed_keys_max=rng.choice((2, 10_000)),
        breaker_failures=3 if breaker else 0,
        breaker_pause_ms=max(20, election_ms // 4),
        expiry_is_failure=rng.random() < 0.7,
        redrives_max=rng.choice((1, 10)),
    )
    return QueuePlan(
        topic=topic,
        group=group,
        settings=settings,
        workers=rng.randint(1, 3),
        prefetch=rng.choice((1, 3, 8)),
        hands=rng.choice((1, 1, 3)),
        work_ms=rng.choice((2.0, 10.0, 30.0)),
        session_ms=int(election_ms * rng.choice((0.7, 2.0))) + 100,
        timeout_ms=int(election_ms * rng.choice((0.5, 2.0))) + 100,
        tending=tuple(kind for kind in TENDING if rng.random() < 0.35),
        keys=keys,
        special=special,
    )


def draw_optional_features(rng: Random, plans: Sequence[QueuePlan]) -> list[QueuePlan]:
    """Choose optional queue features with a separate random number generator, so the rest of the plan is unchanged."""
    plans = [replace(plan, results=draw_result_plan(rng)) for plan in plans]
    if rng.random() < 0.35:
        # Redrive more often than in other runs, so that some messages are parked again.
        plans = [
            replace(plan, settings=_with_dead_letters(rng, plan.settings), tending=(*plan.tending, "redrive"))
            for plan in plans
        ]
    return plans


def draw_limit_settings(rng: Random, plan: QueuePlan, election_ms: int, partitions: int = 1) -> QueuePlan:
    """With probability one half, add random settings to a work queue for expiry, overflow, delivery limits, priorities
    and a single active worker."""
    if rng.random() < 0.5:
        return plan
    settings = replace(
        plan.settings,
        message_ttl_ms=int(election_ms * rng.choice((0, 0.1, 0.5, 2))),
        at_expiry=rng.choice(("drop", "park")),
        at_overflow=rng.choice(("drop", "park")),
        depth_counts_leased=rng.random() < 0.3,
        deliveries_max=rng.choice((0, 1, 2)),
        priority_turns=rng.choice((0, 3)),
        single_active_worker=rng.random() < 0.25 and partitions == 1,
    )
    if not settings.depth and rng.random() < 0.4:
        settings = replace(settings, max_depth_records=rng.choice((1, 5)), overflow="drop_oldest")
    if settings.dead_letter_topic and rng.random() < 0.5:
        settings = replace(settings, dead_letter_topic="", dead_letter_exchange=DEAD)
    return replace(plan, settings=settings, tending=(*plan.tending, "purge") if rng.random() < 0.3 else plan.tending)


def draw_lease_settings(rng: Random, plan: QueuePlan) -> QueuePlan:
    """With probability one half, enable random lease features for a work queue: per-message leases, acknowledgements
    after the lease has expired, or leasing several messages with one key at once."""
    if rng.random() < 0.5:
        return plan
    key_run_max = rng.choice((1, 3, 8)) if plan.settings.ordered_by_key else 1
    return replace(
        plan,
        settings=replace(plan.settings, late_acks=rng.random() < 0.6),
        own_leases=rng.random() < 0.7,
        key_run_max=key_run_max,
        prefetch=max(plan.prefetch, key_run_max),
        hands=3,
        runs=rng.random() < (0.6 if key_run_max > 1 else 0.2),
    )


def draw_timing_settings(rng: Random, plan: QueuePlan, election_ms: int, *, may_delay: bool) -> QueuePlan:
    """With probability one half, add random settings to a work queue: a delivery delay, a backlog limit in bytes,
    early retries for messages with the same key, or dead-lettering on receive.

    `may_delay` is False if a backlog limit can hold producers back. After a wall clock jumps backwards, delayed
    messages wait until it has caught up, and could keep the partition full beyond the end of the run.
    """
    if rng.random() < 0.5:
        return plan
    settings = replace(
        plan.settings,
        delay_ms=int(election_ms * rng.choice((0, 0.05, 0.3))) * may_delay,
        dead_letter_on_receive=rng.random() < 0.6,
        early_key_retries=rng.random() < 0.5,
    )
    if settings.drops_exactly and rng.random() < 0.6:
        settings = replace(settings, max_depth_bytes=rng.choice((60, 400)), depth_values_only=True)
    return replace(plan, settings=settings)


def delay_worker_start(rng: Random, plans: Sequence[QueuePlan], length_ms: int, *, schedules: bool) -> list[QueuePlan]:
    """Leave the queues without workers for the first part of the run, while scheduled records arrive."""
    idle_ms = int(length_ms * rng.uniform(0.3, 0.8))
    special = max(plans[0].special, 0.3) if schedules else 0.0
    return [replace(plan, idle_ms=idle_ms, ahead_ms=2 * length_ms, special=special) for plan in plans]


def _with_dead_letters(rng: Random, settings: QueueSettings) -> QueueSettings:
    """Add a dead-letter topic to the settings, and lower the attempt limit so that more messages reach that topic."""
    return replace(
        settings,
        dead_letter_topic=LETTERS,
        dead_letter_remove=rng.random() < 0.35,
        attempts_max=min(settings.attempts_max, rng.choice((1, 2))),
    )


def random_message_options(plan: QueuePlan, rng: Random, wall_ms: int) -> dict[str, Any]:
    """Return random values for the optional fields of a message, as ``Producer.enqueue`` arguments."""
    dress: dict[str, Any] = {}
    if plan.keys and rng.random() < 0.9:
        dress["key"] = f"key {rng.randrange(plan.keys)}".encode()
    if rng.random() < 0.7:
        dress["headers"] = (("tenant", b"%d" % rng.randrange(3)),)
    if plan.special and rng.random() < plan.special:
        match rng.randrange(3):
            case 0:
                dress["priority"] = rng.randint(1, 9) * 28
            case 1:
                dress["deliver_at_ms"] = wall_ms + rng.randint(1, plan.ahead_ms)
            case _:
                dress["expires_at_ms"] = wall_ms + rng.randint(50, 1_000)
    return dress


async def create(task: ClientTask, plans: Sequence[QueuePlan]) -> None:
    """Create the work queues of the run, retrying until that succeeds."""
    for plan in plans:

        async def attempt(plan: QueuePlan = plan) -> None:
            await task.client.queues.set_group(plan.topic, plan.group, plan.settings, timeout_ms=10_000)

        await retry_until_done(attempt)
        task.oracle.queues[plan.name] = Queue(
            plan.name,
            plan.settings.attempts_max,
            plan.settings.ordered_by_key,
            expiry_fails=plan.settings.expiry_is_failure,
            deliveries_max=plan.settings.deliveries_max,
            late_acks=plan.settings.late_acks,
            key_runs=plan.key_run_max > 1,
        )
    if any(plan.settings.dead_letter_exchange for plan in plans):
        await retry_until_done(partial(task.client.exchanges.declare, DEAD, "fanout", timeout_ms=10_000))
        await retry_until_done(partial(task.client.exchanges.bind, DEAD, topic=LETTERS, timeout_ms=10_000))


class Worker(ErraticWorker):
    """One worker of a work queue. ``now`` returns the global virtual time in microseconds."""

    def __init__(self, task: ClientTask, plan: QueuePlan, now: Callable[[], int]) -> None:
        super().__init__(task.rng, plan.settings.lease_ms, TIMING)
        self._task = task
        self._plan = plan
        self._now = now
        self._history = task.oracle.queues[plan.name]
        self._publisher = ResultPublisher(task, plan.results, self._history, now)
        self._worker: QueueWorker | None = None
        """The worker of the current session."""
        self._final_lease_changes_left = OWN_AT_LAST if plan.own_leases else 0

    async def work(self) -> None:
        """Run consecutive sessions until cancelled. Once the run is over, the worker makes no more mistakes."""
        task = self._task
        plan = self._plan
        for session in count():
            hands = HONEST_HANDS if task.should_stop() else plan.hands
            name = f"{task.name}/{session}"
            try:
                async with task.client.queue(
                    plan.topic, plan.group, worker=name, prefetch=max(plan.prefetch, hands),
                    unavailable_timeout_ms=plan.timeout_ms, key_run_max=plan.key_run_max,
                ) as worker:  # fmt: skip
                    try:
                        await self._run_session(worker, hands)
                    finally:
                        task.oracle.left_at[name] = self._now()
            except RaftmqError as error:
                task.oracle.counts[f"worker {error.reason}"] += 1
                await asyncio.sleep(0.05)

    async def _run_session(self, worker: QueueWorker, most: int) -> None:
        self._worker = worker
        works = (
            [worker.run(self._handle_message, concurrency=most)]
            if self._plan.runs
            else map(self._consume_messages, [worker] * most)
        )
        hands = [asyncio.create_task(work) for work in works]
        try:
            async with asyncio.timeout(self._plan.session_ms / 1000):
                await asyncio.gather(*hands)
        except TimeoutError:
            self._task.oracle.counts["worker sessions"] += 1
        finally:
            for hand in hands:
                hand.cancel()
            await asyncio.wait(hands)

    async def _consume_messages(self, worker: QueueWorker) -> None:
        async for message in worker:
            await self._process_message(message)

    async def _handle_message(self, message: QueueMessage) -> None:
        """Process a message as the handler that is passed to ``QueueWorker.run``.

        ``run`` sends the acknowledgement and does not report whether it succeeded.
        """
        if await self._process_message(message):
            self._history.settlements.append(make_settlement(message, "ack", self._now()))
            self._task.oracle.counts["messages left to run to acknowledge"] += 1
        else:
            message.settled()

    async def _process_message(self, message: QueueMessage) -> bool:
        """Process a message. Returns True if it is finished and ``QueueWorker.run`` should acknowledge it."""
        self._record_delivery(message)
        try:
            if self._plan.runs and not self._plan.results.share and self._task.rng.random() < 0.6:
                await self._simulate_processing_time()
                return True
            await self._act_on_message(message)
        except asyncio.CancelledError:
            # The worker releases the message without counting a failure, unless its lease expires first.
            self._history.settlements.append(make_settlement(message, "release", self._now()))
            raise
        return False

    async def _simulate_processing_time(self) -> None:
        if not self._task.should_stop():
            await asyncio.sleep(self._task.rng.expovariate(1.0) * self._plan.work_ms / 1000)

    async def _act_on_message(self, message: QueueMessage) -> None:
        if self._task.should_stop() and self._final_lease_changes_left:
            self._final_lease_changes_left -= 1
            await self._perform_random_action(message, (("longer", 1), ("shorter", 3)))
        elif self._task.should_stop() and self._publisher.should_publish_result(message):
            await self._ack_and_publish_batch(message, TOGETHER_AT_LAST)
        elif self._task.should_stop():
            await self.settle(message, "ack")
        else:
            await self._simulate_processing_time()
            await self._perform_random_action(message, OWN_LEASE_ACTIONS if self._plan.own_leases else ACTIONS)

    async def _perform_random_action(self, message: QueueMessage, weights: Sequence[tuple[Action, int]]) -> None:
        action = self.choose(weights)
        if action == "ack" and self._rng.random() < 0.4 and self._publisher.should_publish_result(message):
            await self._ack_and_publish_batch(message, self._rng.choice((2, 2, 4)))
        else:
            await self.perform_action(message, action)

    async def _ack_and_publish_batch(self, message: QueueMessage, most: int) -> None:
        """Receive more messages, up to `most` in total, and acknowledge them and publish their output in one atomic
        call.

        Messages that cannot be included are handled separately.
        """
        assert self._worker is not None
        together: list[QueueMessage] = [message]
        apart: list[QueueMessage] = []
        while len(together) + len(apart) < most:
            other = await self._worker.get(1)
            if other is None:
                break
            self._record_delivery(other)
            fits = other.partition == message.partition and not is_result(other.value)
            (together if fits else apart).append(other)
        if len(together) == 1:
            apart = together + apart
            together = []
        await asyncio.gather(*(self.settle(message, "ack") for message in apart))
        if together and not await self._publisher.ack_several(self._worker, together):
            await asyncio.gather(*(self.settle(message, "release") for message in together))

    def _record_delivery(self, message: QueueMessage) -> None:
        partition = Partition(message.topic, message.partition)
        record = ConsumedRecord(
            *partition, message.offset, message.key, message.value, (), None, message.append_time_ms, 0
        )
        self._task.oracle.note_polled(self._task.name, partition, message.offset, record)
        self._task.oracle.counts["messages handed out"] += 1
        key = f"none {message.offset}" if message.key is None else message.key.decode()
        now = self._now()
        self._history.deliveries.append(
            Delivery(
                now, self._task.name, partition_name(partition), message.offset, unpack_token(message.token).lease,
                message.attempt, message.failures, FOREIGN, key, now + message.lease_left_ms * 1000,
            )
        )  # fmt: skip

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def settle(self, message: QueueMessage, kind: Kind, alone_ms: int | None = None) -> None:
        if kind == "ack" and self._publisher.should_publish_result(message):
            assert self._worker is not None
            if await self._publisher.ack_one(self._worker, message):
                return
            kind = "release"
        recorded = make_settlement(message, kind, self._now())
        recorded.alone_us = None if alone_ms is None else 1000 * alone_ms
        self._history.settlements.append(recorded)
        counts = self._task.oracle.counts
        key = b""
        if kind == "ack":
            key = self._publisher.key(message) or b"%d" % message.offset
            key = key if self._rng.random() < 0.2 else b""
        try:
            recorded.at_end = await self._send_settlement(message, kind, alone_ms, key)
        except RaftmqError as error:
            recorded.outcome = outcome_of(error)
            counts[f"settlement {error.reason}" + ("" if recorded.outcome is Outcome.FAIL else " or not")] += 1
        else:
            recorded.outcome = Outcome.OK
            if kind == "extend" and (left_ms := message.lease_left_ms):  # 0 may be stale if this process was paused
                recorded.until = self._now() + left_ms * 1000
            counts[f"settlement {kind} taken"] += 1
        recorded.returned = self._now()


async def run_admin_actions(task: ClientTask, plan: QueuePlan, partitions: int, pause_ms: float) -> None:
    """Run administrative actions, such as pause, seek or redrive, on a work queue at random times, and resume it at
    the end."""
    counts = task.oracle.counts
    rng = task.rng
    while plan.tending and not task.should_stop():
        await task.rest(rng.uniform(0.3, 1.5) * pause_ms / 1000)
        kind = rng.choice(plan.tending)
        try:
            await _run_admin_action(task, plan, kind, partitions, pause_ms)
            counts[f"queue {kind}"] += 1
        except RaftmqError as error:
            counts[f"queue {kind} {error.reason}"] += 1
    if "pause" in plan.tending:
        await _set_queue_paused(task, plan, paused=False)


async def _run_admin_action(task: ClientTask, plan: QueuePlan, kind: str, partitions: int, pause_ms: float) -> None:
    queues = task.client.queues
    rng = task.rng
    match kind:
        case "redrive":
            await queues.redrive(plan.topic, plan.group, timeout_ms=TIMEOUT_MS)
        case "pause":
            await _set_queue_paused(task, plan, paused=True)
            await task.rest(rng.uniform(0.1, 0.4) * pause_ms / 1000)
            await _set_queue_paused(task, plan, paused=False)
        case "seek":
            position: Any = rng.choice(("earliest", "latest", rng.randrange(20)))
            await queues.seek(plan.topic, plan.group, position, timeout_ms=TIMEOUT_MS)
        case "purge":
            await queues.purge(plan.topic, plan.group, timeout_ms=TIMEOUT_MS)
        case "resume":
            await queues.resume(plan.topic, plan.group, timeout_ms=TIMEOUT_MS)
        case "cancel":
            partition = Partition(plan.topic, rng.randrange(partitions))
            offset = rng.randrange(task.oracle.ends.get(partition, 0) + 1)
            failed = [
                recorded for recorded in task.oracle.queues[plan.name].settlements[-16:] if recorded.kind == "retry"
            ]
            if failed and rng.random() < 0.5:  # it is delayed too, but not scheduled
                partition = Partition(plan.topic, int(failed[-1].partition.rpartition("/")[2]))
                offset = failed[-1].offset
            await queues.cancel_scheduled(*partition, offset, group=plan.group, timeout_ms=TIMEOUT_MS)
        case _:
            await queues.peek(plan.topic, plan.group, rng.randrange(partitions), timeout_ms=TIMEOUT_MS)


async def _set_queue_paused(task: ClientTask, plan: QueuePlan, *, paused: bool) -> None:
    """Pause or resume the queue, with retries. The request is idempotent."""
    while True:
        try:
            settings = replace(plan.settings, paused=paused)
            await task.client.queues.set_group(plan.topic, plan.group, settings, timeout_ms=TIMEOUT_MS)
        except RaftmqError as error:
            task.oracle.counts[f"queue pause {error.reason}"] += 1
            await asyncio.sleep(0.1)
        else:
            return


# -- faults of workers -------------------------------------------------------------------------------------------------


KINDS = ("kill", "pause", "pause", "cut")


@frozen
class WorkerFault:
    """A fault that kills, pauses or cuts off one worker of a queue. Times are in microseconds."""

    at: int
    queue: str
    """The queue's name, as in ``QueuePlan.name``."""
    kind: str
    length: int
    pick: int

    def __str__(self) -> str:
        return f"{self.at / 1e6:.3f} s: {self.kind} a worker of {self.queue} for {self.length / 1e6:.3f} s"


def draw_worker_faults(rng: Random, queues: Sequence[QueuePlan], safety: int) -> list[WorkerFault]:
    """Generate up to four worker faults per queue in the first `safety` microseconds. Each lasts about one lease."""
    worker_faults: list[WorkerFault] = []
    for queue in queues:
        for _ in range(rng.randint(0, 4)):
            kind = rng.choice(KINDS)
            pick = rng.randrange(1 << 16)
            length = int(queue.settings.lease_ms * rng.uniform(0.5, 2.5) * 1000)
            worker_faults.append(WorkerFault(rng.randrange(safety), queue.name, kind, length, pick))
    return worker_faults
