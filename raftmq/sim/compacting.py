"""A topic that keeps the newest record of each key, beside the others of a run: a few keys change all the time, and are
deleted, while readers go through it from any replica. What they were given is judged by ``invariants.compaction``.

Its records are not in the history of clients, whose properties are about topics that lose only their beginnings."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING

from raftmq.assembly import NodeCore
from raftmq.errors import DataLoss, NotFound, RaftmqError
from raftmq.frozen import frozen
from raftmq.sim.client import SimChannel
from raftmq.sim.oracle import Keyed, KeyedRead
from raftmq.sim.workload import Task, until_done
from raftmq.v1 import broker_pb2

if TYPE_CHECKING:
    from raftmq.sim.cluster import SimCluster
    from raftmq.sim.plan import Plan

PRICES = "prices"
"""The topic. It has one partition."""
SHARE = 0.2
"""Of the seeds that have neither a consumer group nor a queue group."""


@frozen
class CompactionPlan:
    """Times in milliseconds."""

    keys: int
    deleted: float
    """The share of records that delete their key."""
    delete_retention_ms: int
    pause_ms: float
    look_ms: int
    """How often leaders ask what may be compacted."""
    in_transactions: bool = False
    """Records are written in transactions, of which some are aborted."""

    def tune(self, assembly: NodeCore) -> None:
        """Have a node that is about to start compact as soon as there is anything, whoever is away."""
        assembly.replicas.maintenance.tune(trim_interval=self.look_ms, waited_for=self.look_ms, held_bytes_max=0)
        assembly.replicas.maintenance.compactor.little_ms = 0


def draw_compaction(rng: Random, plan: Plan) -> CompactionPlan | None:
    """That of this seed, if it has one; `plan` then has fewer other clients."""
    if rng.random() >= SHARE:
        return None
    plan.producers, plan.thin, plan.consumers = plan.producers[:1], [], 1
    return CompactionPlan(
        keys=rng.choice((2, 5, 20)),
        deleted=rng.choice((0.1, 0.3)),
        delete_retention_ms=int(plan.election_ms * rng.choice((0.1, 1, 100))),
        pause_ms=plan.safety / 1000 / rng.choice((10, 20)),
        look_ms=int(plan.election_ms * rng.choice((0.1, 0.3))),
        in_transactions=plan.transactions is not None,
    )


class Compacting:
    """The writer and the reader of one run."""

    def __init__(self, cluster: SimCluster, plan: CompactionPlan) -> None:
        self._cluster = cluster
        self._plan = plan
        self._oracle = cluster.checker.oracle
        self._number = 0

    def prime(self, limit: int) -> None:
        """Create the topic, within `limit` microseconds."""
        process, client = self._cluster.client("k-setup")
        plan = self._cluster.plan

        async def create() -> None:
            await until_done(client.__aenter__)
            await until_done(
                lambda: client.admin.create_topic(
                    PRICES, partitions=1, replication_factor=plan.replication_factor, cleanup_policy="compact",
                    delete_retention_ms=self._plan.delete_retention_ms, min_dirty_percent=0, exist_ok=True,
                )
            )  # fmt: skip
            await client.close()

        self._cluster.expect(limit, self._cluster.spawn(process, create()).done, "no compacted topic was created")

    # -- writing -----------------------------------------------------------------------------------------------------

    async def write(self, task: Task) -> None:
        """Until the run is over."""
        while not task.stopping():
            with suppress(RaftmqError, _GivenUp):
                await (self._transact(task) if self._plan.in_transactions else self._send(task))
            await self._rest(task)

    async def _send(self, task: Task) -> None:
        within_ms = 3 * self._cluster.plan.election_ms
        async with task.client.producer(PRICES, delivery_timeout_ms=within_ms, request_timeout_ms=within_ms) as sender:
            while not task.stopping():
                records = self._records(task.rng)
                receipts = await asyncio.gather(*[await sender.enqueue(value, key) for key, value in records])
                self._acknowledged(records, [receipt.offset for receipt in receipts])
                await self._rest(task)

    async def _transact(self, task: Task) -> None:
        records = self._records(task.rng)
        async with task.client.transaction(PRICES, timeout_ms=3_000) as transaction:
            receipts = await asyncio.gather(*[await transaction.send(PRICES, value, key) for key, value in records])
            if task.rng.random() < 0.3:
                await self._rest(task)
                raise _GivenUp
        self._acknowledged(records, [receipt.offset for receipt in receipts])

    def _records(self, rng: Random) -> list[tuple[bytes, bytes | None]]:
        records: list[tuple[bytes, bytes | None]] = []
        for _ in range(rng.randint(1, 4)):
            self._number += 1
            value = None if rng.random() < self._plan.deleted else b"%d" % self._number
            records.append((b"key %d" % rng.randrange(self._plan.keys), value))
        return records

    def _acknowledged(self, records: Sequence[tuple[bytes, bytes | None]], offsets: Sequence[int | None]) -> None:
        for record, offset in zip(records, offsets, strict=True):
            if offset is not None:
                self._oracle.keyed.append(Keyed(offset, *record))

    async def _rest(self, task: Task) -> None:
        await task.rest(task.rng.expovariate(1.0) * self._plan.pause_ms / 1000)

    # -- reading -----------------------------------------------------------------------------------------------------

    async def read(self, task: Task) -> None:
        """In small steps and large ones, each from another node; and again and again from the start."""
        channels, rng, at = self._cluster.channels(), task.rng, 0
        while not task.stopping():
            try:
                answer = await self._fetch(rng.choice(channels), at, rng.choice((1, 100, 0)))
                at = 0 if rng.random() < 0.3 else answer.next_offset
            except RaftmqError as error:
                if not error.retriable and not isinstance(error, (NotFound, DataLoss)):
                    raise
            await self._rest(task)

    async def _fetch(self, channel: SimChannel, at: int, max_bytes: int) -> broker_pb2.FetchResponse:
        request = broker_pb2.FetchRequest(
            topic=PRICES, partition=0, offset=at, max_bytes=max_bytes, any_replica=True, plain_records=True
        )
        answer: broker_pb2.FetchResponse = await channel.call(channel.broker.Fetch, request, timeout_ms=2_000)
        records = tuple(Keyed.of(stored.offset, stored.record) for stored in answer.records)
        history = self._cluster.checker.histories.of_partition(PRICES, 0)
        assert history is not None, "the topic is never deleted"
        self._oracle.keyed_reads.append(KeyedRead(at, answer.next_offset, records, len(history.chains) - 1))
        return answer

    # -- the end -----------------------------------------------------------------------------------------------------

    def end(self, limit: int) -> None:
        """Leaders decide nothing new. Wait until all replicas are as far as they are to be, then read all of it from
        each node, and as a table; either within `limit` microseconds. Raises NotWell."""
        self._cluster.expect_well(limit, self._unfolded, "compaction does not end")
        process, client = self._cluster.client("k-reads")

        async def read() -> None:
            wholes = [await self._whole(channel) for channel in self._cluster.channels()]
            assert all(whole == wholes[0] for whole in wholes), f"K2 equal bases: nodes give {wholes}"
            async with client, client.table(PRICES) as table:
                self._oracle.table = dict(table)

        self._cluster.expect(limit, self._cluster.spawn(process, read()).done, "the compacted topic cannot be read")

    def _unfolded(self) -> str:
        group = self._cluster.checker.histories.metadata().topics[PRICES].partitions[0].group
        for assembly in self._cluster.assemblies:
            replica = assembly.replicas.group(group)
            if replica is not None and (replica.folding.is_due(replica) or not replica.folding.is_settled):
                return f"{replica.me} is at {replica.folding.base}"
        return ""

    async def _whole(self, channel: SimChannel) -> list[Keyed]:
        at, found = 0, list[Keyed]()
        while True:
            answer = await self._fetch(channel, at, 0)
            found += self._oracle.keyed_reads[-1].records
            at = answer.next_offset
            if at >= answer.last_stable_offset:
                return found


class _GivenUp(Exception):
    """A program's own error, which aborts its transaction."""
