"""The transaction workload: it starts the writers and readers, and checks that every transaction ends."""

from __future__ import annotations

import asyncio
from random import Random

from raftmq.common.ids import NodeId
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.metadata.topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.errors import RaftmqError
from raftmq.testing.sim.models.client_history import Partition, partition_name
from raftmq.testing.sim.models.transaction_history import TransactionHistory
from raftmq.testing.sim.scenarios.transaction_scenario import ORDERS, ProducerLifetime, TransactionPlan
from raftmq.testing.sim.workloads.read_committed import (
    WAYS,
    FetchedRecord,
    ReadMode,
    read_continuously,
    read_whole_partition,
)
from raftmq.testing.sim.workloads.transactional_producers import User
from raftmq.testing.sim.workloads.transactional_workers import TransactionalWorker, create_queue
from raftmq.testing.sim.workloads.workload import ClientTask
from raftmq.testing.sim.world.client import SimChannel
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.process import Process

FAST_CLOCKS = ("clock_rate", "clock_jump")


class TransactionWorkload:
    """Runs all transactional clients of one run, and their readers."""

    def __init__(self, cluster: SimCluster, plan: TransactionPlan) -> None:
        self.plan = plan
        self.cluster = cluster
        oracle = cluster.checker.oracle
        self.history = TransactionHistory(oracle)
        self.is_over = False
        """Whether the faults are over."""
        self.is_timely = all(step.kind not in FAST_CLOCKS for step in cluster.plan.steps)
        """Whether no node can significantly overestimate the age of a transaction."""
        self._producers: list[User] = []
        self._reader_tasks: list[tuple[Process, ClientTask, asyncio.Task[None]]] = []
        self._partitions = [Partition(ORDERS, number) for number in range(cluster.plan.topics[ORDERS])]
        oracle.record.sparse.update(
            oracle.record.partitions.number_for(partition_name(partition)) for partition in self._partitions
        )

    # -- the run -----------------------------------------------------------------------------------------------------

    def set_up_queue_and_coordinator(self, limit: int) -> None:
        """Create the workload's queue if it has one and, if the plan asks for that, run one transaction so that a
        coordinator exists before the faults begin."""
        if self.plan.lease_ms:
            process, client = self.cluster.client("u-queue")
            created = self.cluster.spawn(process, create_queue(client, self.plan.lease_ms))
            self.cluster.expect(limit, created.done, "the queue was not created")
        if self.plan.is_primed:
            self._commit_once_per_id("u-first", [self.plan.lives[0].id], limit)

    def start(self) -> None:
        for number, life in enumerate(self.plan.lives):
            self.cluster.agenda.after(life.at, self._start_producer, life, f"u{number}")
        for partition in self._partitions:
            name = f"r{partition.number}"
            process, client = self.cluster.client(name)
            rng = Random(f"reading {name} {self.cluster.plan.seed}")
            task = ClientTask(name, client, self.cluster.checker.oracle, rng)
            pause_ms = 5 + self.cluster.plan.reader_pause_ms
            reading = self.cluster.spawn(process, read_continuously(task, self._channels(process), partition, pause_ms))
            self._reader_tasks.append((process, task, reading))

    def _channels(self, process: Process) -> list[SimChannel]:
        return [SimChannel(self.cluster.network, process, NodeId(node)) for node in self.cluster.nodes]

    def _start_producer(self, life: ProducerLifetime, name: str) -> None:
        if self.is_over:
            return
        user = (TransactionalWorker if self.plan.lease_ms else User)(self, life, name)
        self._producers.append(user)
        self.cluster.trace_event("users", f"{name} begins with {life.id}")
        self.history.counts["users of transactional ids"] += 1
        user.start()
        after = self.cluster.agenda.after
        if life.nap[1]:
            after(max(0, life.nap[0] - life.at), self._pause_producer, user, life.nap[1])
        if life.end != "stay":
            after(life.length, self._stop_producer, user)

    def _pause_producer(self, user: User, length: int) -> None:
        if not self.is_over and user.is_alive:
            self.history.counts["users stopped for a while"] += 1
            user.process.pause()
            self.cluster.agenda.after(length, user.process.resume)

    def _stop_producer(self, user: User) -> None:
        if self.is_over or not user.is_alive:
            return
        self.cluster.trace_event("users", f"{user.name} {user.life.end}")
        if user.life.end == "kill":
            self.history.counts["users killed"] += 1
            user.process.kill()
        else:
            user.process.post(user.leave)

    def heal(self) -> None:
        """End the faults, and ask all clients to finish."""
        self.is_over = True
        for user in self._producers:
            user.process.resume()
            user.process.post(user.leave)

    def end(self, limit: int) -> None:
        """Wait until no transaction is open, then check that every id is usable.

        Raises RecoveryTimeout if either step takes more than `limit` microseconds.
        """
        expect = self.cluster.expect
        expect(
            limit,
            lambda: not any(user.is_alive for user in self._producers),
            "the transactional producers did not finish",
        )
        self.cluster.expect_well(limit, self.describe_unsettled, "transactions do not end")
        self._commit_once_per_id("u-last", sorted({life.id for life in self.plan.lives}), limit)
        self.cluster.expect_well(limit, self.describe_unsettled, "transactions do not end")
        for process, task, _ in self._reader_tasks:
            process.post(task.end)
        expect(limit, lambda: all(reading.done() for *_, reading in self._reader_tasks), "the readers did not finish")

    def _commit_once_per_id(self, name: str, ids: list[str], limit: int) -> None:
        visits = []
        for number, id_ in enumerate(ids):
            user = User(self, ProducerLifetime(id_, 0, 0, "leave"), f"{name}-{number}")
            visits.append(self.cluster.spawn(user.process, user.visit()))
        self.cluster.expect(limit, lambda: all(visit.done() for visit in visits), "a transactional id cannot be used")

    # -- the end -----------------------------------------------------------------------------------------------------

    def describe_unsettled(self) -> str:
        """Describe the transactions that are open or not yet reported to their partitions. Empty if there are none."""
        image = self.cluster.node_cores[0].controller.image
        topics = [image.topics[name] for name in (ORDERS, TRANSACTIONS_TOPIC, GROUPS_TOPIC) if name in image.topics]
        for group in [partition.group for topic in topics for partition in topic.partitions]:
            for node_core in self.cluster.node_cores:
                replica = node_core.replicas.group(group)
                machine = None if replica is None else replica.machine
                if isinstance(machine, PartitionMachine) and machine.last_stable_offset < machine.next_offset:
                    return (
                        f"group {group}: the last stable offset is {machine.last_stable_offset}, but the end offset is "
                        f"{machine.next_offset}"
                    )
                if isinstance(machine, PartitionMachine) and any(state.transaction for _, state in machine.producers):
                    return f"group {group}: an open transaction still holds messages"
                if isinstance(machine, GroupsMachine) and any(
                    consumer_group.pending for consumer_group in machine.groups.values()
                ):
                    return f"group {group}: transactional offset commits are still pending"
                if isinstance(machine, TransactionsMachine) and machine.unsettled:
                    return f"group {group}: {machine.transactions}"
        return ""

    def read(self, limit: int) -> dict[Partition, list[tuple[int, bytes, int]]]:
        """Read all committed records once in each fetch mode, rotating through the nodes, and check that the results
        agree.
        """
        process = self.cluster.client_process("u-reads")
        records_by_partition: dict[Partition, list[FetchedRecord]] = {}

        async def read() -> None:
            channels = self._channels(process)
            for partition in self._partitions:
                for number, way in enumerate(way for way in WAYS if not way.max_bytes):
                    records = await self._read_partition_with_retries(channels[number % len(channels)], partition, way)
                    first = records_by_partition.setdefault(partition, records)
                    same = [record[:2] for record in records] == [record[:2] for record in first]
                    assert same, f"{partition}: reading with {way} returns {records}, but other reads return {first}"

        reading = self.cluster.spawn(process, read())
        self.cluster.expect(limit, reading.done, "the final read of the transactions did not finish")
        return {
            partition: [(record[0], record[1], record[2]) for record in records]
            for partition, records in records_by_partition.items()
        }

    async def _read_partition_with_retries(
        self, channel: SimChannel, partition: Partition, way: ReadMode
    ) -> list[FetchedRecord]:
        while True:
            try:
                return await read_whole_partition(channel, partition, way)
            except RaftmqError as error:
                if not error.retriable:
                    raise
                await asyncio.sleep(0.05)
