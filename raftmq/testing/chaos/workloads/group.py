"""The consumer group workload, whose members join, read, commit and leave.

Some members pause for longer than their session timeout while processing, and commit when they resume. When the load
ends, the remaining members work until everything is committed.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from raftmq.client import Client, GroupConsumer
from raftmq.client.admin.groups import CommittedOffset
from raftmq.client.consuming.membership import Partition
from raftmq.errors import RaftmqError, UnknownGroup
from raftmq.testing.chaos.experiment import ConsumerGroup
from raftmq.testing.chaos.workloads.shared_state import LoadContext, lag_of
from raftmq.testing.clients.group_member import OffsetCommit, RecordedOffsetCalls, simulate_process_pause, try_commit

ASK_EVERY_S = 0.3
ASK_TIMEOUT_MS = 5_000
READ_TIMEOUT_MS = 30_000
OVERSLEPT_S = 1.5
"""How long a zombie stays paused beyond its session timeout."""
FREEZES = 0.04
"""The fraction of batches after which a zombie member pauses."""


def start(plan: ConsumerGroup, load: LoadContext, number: int, seed: int) -> None:
    for position, name in enumerate(names(plan, number)):
        if plan.processes:
            work = load.start_worker_process(name, plan, number, seed, position)
        else:
            work = member(plan, load, number, seed, position)
        load.start_worker_task(f"group-{number}-{position}", work)
    CommittedOffsetPoller(load, group_name(number)).watch(f"group-{number}-ask")


def member(plan: ConsumerGroup, load: LoadContext, number: int, seed: int, position: int) -> Coroutine[Any, Any, None]:
    """Return the coroutine that runs the consumer group member with index `position` until it is cancelled."""
    rng = random.Random(f"{seed}/{number}/{position}")
    return _Member(plan, load, group_name(number), names(plan, number)[position], position >= plan.members, rng).run()


def names(plan: ConsumerGroup, number: int) -> list[str]:
    """Return the names of all members, in order of position."""
    return [f"member-{number + 1}.{position + 1}" for position in range(plan.members + plan.zombies)]


def group_name(number: int) -> str:
    return f"readers-{number + 1}"


@dataclass
class CommittedOffsetPoller:
    """Polls a consumer group's committed offsets and records them in the history."""

    load: LoadContext
    name: str

    def watch(self, task: str) -> None:
        """Poll in a task with this name, and once more at the end."""
        self.load.start(task, self._keep_polling())
        self.load.backlogs.append(self._fetch_lag)
        self.load.last_readings.append(self._record_final_offsets)

    async def _keep_polling(self) -> None:
        async with self.load.client() as client:
            while await self.load.pause(ASK_EVERY_S):
                await self._fetch_offsets(client, ASK_TIMEOUT_MS)

    async def _fetch_offsets(self, client: Client, timeout_ms: int) -> None:
        with suppress(RaftmqError), self.load.operation("committed", group=self.name) as answer:
            committed_offsets: Mapping[Partition, CommittedOffset] = {}
            with suppress(UnknownGroup):
                committed_offsets = await client.groups.committed(self.name, timeout_ms=timeout_ms)
            offsets = {
                self.load.partition_name(number): committed.offset
                for (_, number), committed in committed_offsets.items()
            }
            answer |= {"group": self.name, "offsets": offsets}

    async def _fetch_lag(self, client: Client) -> int:
        """Return the consumer group's lag, based on its committed offsets. Raises RaftmqError."""
        committed = await client.groups.committed(self.name)
        offsets = {partition: commit.offset for (_, partition), commit in committed.items()}
        return await lag_of(client, self.load.topic, offsets)

    async def _record_final_offsets(self, client: Client) -> None:
        await self._fetch_offsets(client, READ_TIMEOUT_MS)


class _RecordedOffsetCalls(RecordedOffsetCalls):
    def __init__(self, consumer: GroupConsumer, load: LoadContext) -> None:
        super().__init__(consumer)
        self._load = load

    @contextmanager
    def record_commit(self, commit: OffsetCommit) -> Iterator[None]:
        name = self._load.partition_name
        with self._load.operation(
            "commit",
            group=self.group,
            member=commit.member_id,
            epoch=commit.epoch,
            offsets={name(number): offset for (_, number), offset in commit.offsets.items()},
            begins=sorted(name(number) for _, number in commit.starts),
        ) as response:
            yield
            if commit.refused and commit.is_doubtful:
                response["error"] = "REFUSED"
            else:
                response["refused"] = {name(number): reason for (_, number), reason in commit.refused.items()}


@dataclass
class _Member:
    """A member that repeatedly joins and leaves, with a new member id each time."""

    plan: ConsumerGroup
    load: LoadContext
    group: str
    name: str
    is_zombie: bool
    rng: random.Random
    consumer: GroupConsumer | None = None

    async def run(self) -> None:
        load = self.load
        async with load.client() as client:
            while True:
                try:
                    await self._run_session(client)
                    await load.pause(self.rng.uniform(0.0, 0.5))
                except RaftmqError as error:
                    await load.record_client_death(self.name, error)

    async def _run_session(self, client: Client) -> None:
        """Join the consumer group, read, and leave after a while. Once the load has ended, stay in the group."""
        consumer = client.group_consumer(
            self.load.topic,
            self.group,
            commit="manual",
            client_id=self.name,
            session_timeout_ms=self.plan.session_timeout_ms,
            rebalance_timeout_ms=self.plan.session_timeout_ms * 2,
            on_assigned=self._record_assignment,
            on_revoked=lambda _: None,
            on_lost=lambda _: None,
        )
        _RecordedOffsetCalls(consumer, self.load).install()
        self.consumer = consumer
        async with consumer:
            reading = asyncio.create_task(self._read(consumer), name=f"read-{self.name}")
            try:
                life_s = self.plan.life_ms / 1000 * self.rng.uniform(0.5, 1.5)
                stays = self.is_zombie or self.load.stopping.is_set()
                await asyncio.wait({reading}, timeout=None if stays else life_s)
                if self.load.stopping.is_set():
                    await asyncio.wait({reading})
            finally:
                reading.cancel()
                (ended,) = await asyncio.gather(reading, return_exceptions=True)
            if isinstance(ended, Exception):
                raise ended

    def _record_assignment(self, partitions: Sequence[Partition]) -> None:
        assert self.consumer is not None
        membership = self.consumer._membership
        self.load.recorder.write(
            "owns",
            group=self.group,
            member=membership.member_id,
            epoch=membership.epoch,
            partitions=[self.load.partition_name(number) for _, number in partitions],
        )

    async def _read(self, consumer: GroupConsumer) -> None:
        load = self.load
        async for batch in consumer.batches():
            load.recorder.write(
                "given",
                group=self.group,
                member=consumer.member_id,
                partition=load.partition_name(batch.partition),
                offset=batch.records[0].offset,
                next=batch.next_offset,
            )
            if self.is_zombie and not load.stopping.is_set() and self.rng.random() < FREEZES:
                load.recorder.counts["freezes"] += 1
                await simulate_process_pause(
                    consumer, lambda: load.pause(self.plan.session_timeout_ms / 1000 + OVERSLEPT_S)
                )
            else:
                await try_commit(consumer)
