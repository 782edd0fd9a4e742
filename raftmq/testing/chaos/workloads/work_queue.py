"""The queue workload: producers send messages, and workers lease them and acknowledge or reject them.

Most workers process their messages normally. Some fail, some sleep past their lease and then acknowledge, and some
never acknowledge or reject their messages. When the load ends, all of them work normally until only dead letters are
left.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any

from tenacity import AsyncRetrying, retry_if_exception_type, wait_fixed

from raftmq.client import Client, NewRecord
from raftmq.client.admin.queues import QueueSettings
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.worker import QueueWorker
from raftmq.errors import RaftmqError
from raftmq.node.broker.queues.receive import unpack_token
from raftmq.testing.chaos.experiment import WorkQueue
from raftmq.testing.chaos.workloads.shared_state import BACK_OFF_S, LoadContext, decode, encode
from raftmq.testing.clients.queue_worker import Action, ErraticWorker, Kind, Timing

UNAVAILABLE_TIMEOUT_MS = 20_000
READ_TIMEOUT_MS = 30_000
BACKOFF_FIRST_MS = 200
BACKOFF_MAX_MS = 1_500
HANDS = 6
"""The number of messages that an ordinary worker processes concurrently."""
ACTIONS: Sequence[tuple[Action, int]] = (
    ("ack", 78), ("retry", 8), ("release", 5), ("park", 1), ("extend", 4), ("contradict", 4),
)  # fmt: skip
"""The actions that an ordinary worker takes on a message, with their weights in percent."""
OWN_LEASE_ACTIONS: Sequence[tuple[Action, int]] = (*ACTIONS, ("longer", 4), ("shorter", 16))
"""The same actions, and those that change the lease of a single message."""
TIMING = Timing(
    late_ms=(700, 700), long_work=(1.3, 1.3), short_leases_ms=(0, 200), short_work_ms=400, retry_delays_ms=(None,)
)
REST_S = 1.0
RESULT = ("result", b"")
"""The header that marks a result. Results produce no further results."""
STATES = ("ready", "leased", "delayed", "parked")


def start(plan: WorkQueue, load: LoadContext, number: int, seed: int) -> None:
    load.start_worker_task(
        f"work-queue-{number}",
        _create_queue_and_run_workers(plan, WatchedQueue(load, _group_name(number)), number, seed),
    )


def worker(plan: WorkQueue, load: LoadContext, number: int, seed: int, position: int) -> Coroutine[Any, Any, None]:
    """Return the coroutine that runs the worker with index `position` until it is cancelled."""
    kind = _worker_kinds(plan)[position]
    rng = random.Random(f"{seed}/{number}/{position}")
    return _Worker(plan, load, _group_name(number), names(plan, number)[position], kind, rng).run()


def names(plan: WorkQueue, number: int) -> list[str]:
    """Return the names of all workers, in order of position."""
    return [f"{kind}-{number + 1}.{position + 1}" for position, kind in enumerate(_worker_kinds(plan))]


def _worker_kinds(plan: WorkQueue) -> list[str]:
    return ["worker"] * plan.workers + ["late"] * plan.late + ["deserter"] * plan.deserters


def _group_name(number: int) -> str:
    return f"workers-{number + 1}"


async def _create_queue_and_run_workers(plan: WorkQueue, queue: WatchedQueue, number: int, seed: int) -> None:
    load = queue.load
    settings = QueueSettings(
        ordered_by_key=plan.ordered,
        lease_ms=plan.lease_ms,
        attempts_max=plan.attempts_max,
        backoff_first_ms=BACKOFF_FIRST_MS,
        backoff_max_ms=BACKOFF_MAX_MS,
        late_acks=plan.late_acks,
    )
    await queue.create(settings, key_runs=plan.key_run_max > 1)
    async with asyncio.TaskGroup() as workers:
        for position, name in enumerate(names(plan, number)):
            if plan.processes:
                workers.create_task(load.start_worker_process(name, plan, number, seed, position))
            else:
                workers.create_task(worker(plan, load, number, seed, position))


class WatchedQueue:
    """A work queue (queue group) on the workload topic. The run waits until it is drained, then records what is
    left."""

    def __init__(self, load: LoadContext, name: str) -> None:
        self.load = load
        self.name = name
        load.backlogs.append(self.backlog)
        load.last_readings.append(self.record_final_state)

    async def create(
        self, settings: QueueSettings, *, by_value: bool = False, key_runs: bool = False, attempts_repeat: bool = False
    ) -> None:
        """Create the work queue.

        With `by_value`, its workers do not see offsets. ``history.Queue`` describes the other flags.
        """
        load = self.load
        load.recorder.write(
            "queue",
            queue=self.name,
            attempts_max=settings.attempts_max,
            ordered=settings.ordered_by_key,
            expiry_fails=settings.expiry_is_failure,
            by_value=by_value,
            late_acks=settings.late_acks,
            key_runs=key_runs,
            attempts_repeat=attempts_repeat,
        )
        async with load.client() as client:
            retrying = AsyncRetrying(retry=retry_if_exception_type(RaftmqError), wait=wait_fixed(BACK_OFF_S))
            await retrying(client.queues.set_group, load.topic, self.name, settings)

    async def backlog(self, client: Client) -> int:
        """Return the number of unfinished messages that are not dead-lettered. Raises RaftmqError."""
        _, counts = await client.queues.describe_group(self.load.topic, self.name)
        return sum(partition.backlog - partition.parked for partition in counts)

    async def record_final_state(self, client: Client) -> None:
        """Record the remaining messages and the queue's counts. Raises RaftmqError if a request fails."""
        load = self.load
        _, counts = await client.queues.describe_group(load.topic, self.name, timeout_ms=READ_TIMEOUT_MS)
        for bounds in counts:
            partition = load.partition_name(bounds.partition)
            for state in STATES:
                await self._record_messages_in_state(client, bounds.partition, state)
            numbers = {name: getattr(bounds, name) for name in bounds.__slots__ if name != "partition"}
            load.recorder.write("queue-counts", queue=self.name, partition=partition, **numbers)

    async def _record_messages_in_state(self, client: Client, partition: int, state: str) -> None:
        load = self.load
        offset = 0
        while True:
            messages, following = await client.queues.peek(
                load.topic,
                self.name,
                partition,
                state,  # type: ignore[arg-type]
                offset=offset,
                timeout_ms=READ_TIMEOUT_MS,
            )
            for message in messages:
                load.recorder.write(
                    "queue-left",
                    queue=self.name,
                    partition=load.partition_name(partition),
                    offset=message.offset,
                    state=state,
                    value=decode(message.value),
                    attempts=message.attempts,
                    failures=message.failures,
                    reason=message.reason,
                )
            if following is None:
                return
            offset = following


class _Worker(ErraticWorker):
    """One worker with its own client. After the load ends, every kind of worker behaves like an ordinary one."""

    def __init__(
        self, plan: WorkQueue, load: LoadContext, group: str, name: str, kind: str, rng: random.Random
    ) -> None:
        super().__init__(rng, plan.lease_ms, TIMING)
        self.plan = plan
        self.load = load
        self.group = group
        self.name = name
        self.kind = kind

    async def run(self) -> None:
        load = self.load
        hands = HANDS if self.kind == "worker" else 1
        while True:
            try:
                async with (
                    load.client() as client,
                    client.queue(
                        load.topic,
                        self.group,
                        worker=self.name,
                        prefetch=hands * self.plan.key_run_max,
                        unavailable_timeout_ms=UNAVAILABLE_TIMEOUT_MS,
                        key_run_max=self.plan.key_run_max,
                    ) as worker,
                ):
                    await asyncio.gather(*(self._consume_messages(worker) for _ in range(hands)))
            except RaftmqError as error:
                await load.record_client_death(self.name, error)

    async def _consume_messages(self, worker: QueueWorker) -> None:
        async for message in worker:
            self._record_delivery(message)
            if self.load.stopping.is_set():
                await self.perform_action(message, "ack")
            elif self.kind == "late":
                await self.perform_action(message, "late")
            elif self.kind == "deserter":
                await self.perform_action(message, "forget")
                await self.sleep(REST_S)
            else:
                await self.perform_action(message, self.choose(OWN_LEASE_ACTIONS if self.plan.own_leases else ACTIONS))

    async def sleep(self, seconds: float) -> None:
        await self.load.pause(seconds)

    def _record_delivery(self, message: QueueMessage) -> None:
        recorder = self.load.recorder
        recorder.counts["deliver ok"] += 1
        # Read the clock first, so that a process that is paused before it reads the remaining time does not
        # overestimate its lease.
        now = recorder.now_us
        recorder.write(
            "deliver",
            t=now,
            **self._message_fields(message),
            attempt=message.attempt,
            failures=message.failures,
            value=decode(message.value),
            key=(message.key or b"").decode(),
            left=message.lease_left_ms * 1000,
        )

    def _message_fields(self, message: QueueMessage) -> dict[str, object]:
        return {
            "queue": self.group,
            "client": self.name,
            "partition": self.load.partition_name(message.partition),
            "offset": message.offset,
            "lease": unpack_token(message.token).lease,
        }

    async def settle(self, message: QueueMessage, kind: Kind, alone_ms: int | None = None) -> None:
        recorder = self.load.recorder
        publishes = kind == "ack" and self.plan.ack_and_publish and RESULT not in message.headers
        # A repeated acknowledgement has a new result, and only one of the two may be published.
        results = [recorder.new_value()] if publishes else []
        alone = {} if alone_ms is None else {"alone": 1000 * alone_ms}
        operation = self.load.operation(
            "verdict", **self._message_fields(message), verdict=kind, results=results, **alone
        )
        with suppress(RaftmqError), operation as answer:
            if results:
                await self._ack_and_publish(message, results)
            else:
                answer["at_end"] = await self._send_settlement(message, kind, alone_ms)
            if kind == "extend":
                answer |= {"t": recorder.now_us, "left": message.lease_left_ms * 1000}

    async def _ack_and_publish(self, message: QueueMessage, results: list[int]) -> None:
        """Acknowledge a message and, in the same atomic call, publish the output records of processing it.

        Each message counts as a separate producer in the history, because there is no order between results. Raises
        RaftmqError if the call fails.
        """
        partition = self.load.partition_name(message.partition)
        client = f"{self.name} of {partition} offset {message.offset}"
        records = [NewRecord(encode(value, 0), message.key, [RESULT]) for value in results]
        with self.load.operation("send", client=client, partition=partition, values=results) as answer:
            try:
                receipt = await message.ack_and_publish(records)
            finally:
                message.settled()  # otherwise it would count against the prefetch limit until it is redelivered
            assert receipt is not None, "a receipt is missing only if an idempotency key was sent"
            offset = -1 if receipt.base_offset is None else receipt.base_offset
            answer |= {"offset": offset, "epoch": receipt.leader_epoch, "duplicate": receipt.duplicate}
