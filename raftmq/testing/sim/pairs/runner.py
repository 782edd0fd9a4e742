"""Runs the phases of a simulation that combines several broker features on one topic.

    create the topic -> clients, operator and faults -> drain -> write to every partition -> final read -> checks

If the run took a backup, the backup is then restored to a new cluster, which goes through the same phases without
faults or an operator.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import TypeVar

from raftmq.client.client import Client
from raftmq.core.metadata.image import PartitionRecord
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.errors import QueueFull
from raftmq.testing.history.history import Outcome
from raftmq.testing.sim.invariants import Violated
from raftmq.testing.sim.models.requests import Request
from raftmq.testing.sim.pairs import feature_catalog, policies, tiering
from raftmq.testing.sim.pairs.admin_operations import Operator
from raftmq.testing.sim.pairs.committed_logs import TopicLogs, topic_logs
from raftmq.testing.sim.pairs.consumers import Member, RawRpcQueueWorker, message_of, work_in_transactions
from raftmq.testing.sim.pairs.feature_selection import CONSUMER_GROUP_NAME, TOPIC, PairPlan
from raftmq.testing.sim.pairs.invariants import Checks, FinalRead
from raftmq.testing.sim.pairs.mirror import MirrorRun
from raftmq.testing.sim.pairs.moving_messages import MovingMessages
from raftmq.testing.sim.pairs.restore import restored_cluster
from raftmq.testing.sim.pairs.share_consumer import ShareConsumer
from raftmq.testing.sim.pairs.shared_state import Context
from raftmq.testing.sim.pairs.stream_consumer import StreamConsumer
from raftmq.testing.sim.workloads.workload import ClientTask, retry_until_done
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.process import Process

T = TypeVar("T")
Work = Callable[[ClientTask], Awaitable[T]]

YEAR_MS = 365 * 86_400_000
"""Every second run restores its backup this much later."""
LIMIT_MICROS = 40_000_000
"""The virtual time that each step may take once the faults are over."""
POLL_S = 0.2
AFTER_OPERATIONS_MICROS = 200_000
"""How long clients go on after the last operation, or after a restore."""


class PairRun:
    """Runs and checks the workload of combined features in one simulated cluster."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._cluster = context.cluster
        self._operator = Operator(context)
        self._mirror_run = MirrorRun(context)
        self._stream = StreamConsumer(context)
        self._moving = MovingMessages(context)
        self._tasks: list[tuple[Process, ClientTask]] = []
        self._operator_tasks: list[asyncio.Task[None]] = []
        self._writer_tasks: list[asyncio.Task[None]] = []
        self._waiting_for = ""

    @classmethod
    def of(cls, cluster: SimCluster, plan: PairPlan) -> PairRun:
        return cls(Context(cluster, plan, list(plan.features)))

    def close(self) -> None:
        self._operator.close()

    def create_topic(self) -> None:
        """Create the topic."""
        self._finish("setup", self._operator.set_up)
        if self._context.plan.moves_messages:
            self._finish("moving setup", self._moving.set_up)

    def start(self) -> None:
        """Start the clients, and schedule the operations for random times during the faults."""
        self._start_clients()
        if self._context.plan.moves_messages:
            self._spawn_client("mover", self._moving.keep_moving)
        if feature_catalog.TIERED in self._context.features:
            cluster = self._cluster
            plan = self._cluster.plan
            tiering.schedule_faults(cluster.bucket, cluster.agenda, Random(f"store faults {plan.seed}"), plan.safety)
        for feature, operation in self._operator.operations.items():
            if feature in self._context.features:
                self._operator_tasks.append(
                    self._spawn_client(feature.name, partial(self._run_delayed_admin_operation, operation))
                )

    def end(self) -> None:
        """Once the faults are over, let the clients finish and judge the run. Raises Violated or RecoveryTimeout."""
        context = self._context
        self._wait_for_tasks(self._operator_tasks, "P8 progress: an operation does not finish")
        logs = self._drain_and_check(())
        self._count_feature_coverage(logs)
        for feature, (backup, directory) in self._operator.backups.items():
            context.counts[feature.evidence[0]] += self._check_restore(logs, backup, directory)
        acted = [feature for feature in context.features if all(context.counts[name] for name in feature.evidence)]
        context.counts.update(
            feature_catalog.pair_coverage_name(pair)
            for pair in feature_catalog.pairs_of(acted)
            if pair not in feature_catalog.REJECTED
        )

    # -- clients -----------------------------------------------------------------------------------------------------

    def _spawn_client[T](self, name: str, work: Work[T]) -> asyncio.Task[T]:
        """Run `work` with a connected client, in a process of its own."""
        cluster = self._cluster
        name = self._context.name_prefix + name.replace(" ", "-")
        process, client = cluster.client(name)
        task = ClientTask(name, client, cluster.checker.oracle, Random(f"pairs {name} {cluster.plan.seed}"))
        self._tasks.append((process, task))

        async def connect_and_work() -> T:
            await retry_until_done(client.__aenter__)
            return await work(task)

        return cluster.spawn(process, connect_and_work())

    def _finish[T](self, name: str, work: Work[T]) -> T:
        """Run `work` to its end, and return its result."""
        self._waiting_for = f"{name} does not finish"
        running = self._spawn_client(name, work)
        if not self._cluster.run(LIMIT_MICROS, running.done):
            raise Violated(f"P8 progress: {self._waiting_for}")
        return running.result()

    def _wait_for_tasks(self, tasks: Sequence[asyncio.Task[None]], complaint: str) -> None:
        self._cluster.expect(LIMIT_MICROS, lambda: all(task.done() for task in tasks), complaint)

    def _start_clients(self) -> None:
        context = self._context
        self._writer_tasks.append(self._spawn_client("producer", lambda task: context.writer(task).produce()))
        groups = list(context.queue_groups())
        for group in groups:
            self._spawn_client(f"worker {group}", partial(self._run_queue_worker, group))
        if feature_catalog.SHARE_GROUP in context.features:
            self._spawn_client("share consumer", partial(self._run_share_consumer, groups[0]))
        if feature_catalog.CONSUMER_GROUP in context.features:
            self._spawn_client("member", lambda task: Member(context, task).run())
        if feature_catalog.MIRROR in context.features:
            self._spawn_client("mirror", self._mirror_run.run)
        if feature_catalog.STREAM in context.features:
            self._spawn_client("stream consumer", self._stream.run)
        if feature_catalog.TRANSACTIONS in context.features:
            self._writer_tasks.append(
                self._spawn_client("transactor", lambda task: context.writer(task).transact(records_min=2))
            )
            if groups:
                group = groups[self._cluster.plan.seed % len(groups)]
                self._writer_tasks.append(
                    self._spawn_client("biller", lambda task: work_in_transactions(context, task, group))
                )

    async def _run_queue_worker(self, group: str, task: ClientTask) -> None:
        await RawRpcQueueWorker(self._context, task, group).run()

    async def _run_share_consumer(self, group: str, task: ClientTask) -> None:
        process = next(process for process, its_task in self._tasks if its_task is task)
        await ShareConsumer(self._context, task, group, process).run()

    async def _run_delayed_admin_operation(self, operation: Work[None], task: ClientTask) -> None:
        await asyncio.sleep(task.rng.uniform(0.2, 1.0) * self._cluster.plan.safety / 1e6)
        await operation(task)

    # -- the end -----------------------------------------------------------------------------------------------------

    def _drain_and_check(self, original: Sequence[TopicLogs]) -> list[TopicLogs]:
        """Stop the clients and run the checks. `original` has the logs of the cluster that this one was restored from.

        Returns the logs of every topic that has had the name, oldest first.
        """
        cluster = self._cluster
        cluster.run(AFTER_OPERATIONS_MICROS)
        for process, task in self._tasks:
            process.post(task.end)
        self._wait_for_tasks(self._writer_tasks, "P8 progress: a producer does not finish")
        read = self._finish("final", self._drain)
        if feature_catalog.MIRROR in self._context.features:
            self._finish("promotion", self._mirror_run.promote)
        for process, _ in self._tasks:
            process.kill()
        cluster.checker.check_all_replicas()
        *_, live = logs = topic_logs(cluster.checker.histories)
        deleted = [other for other in original or logs if other.topic.topic_id != live.topic.topic_id]
        Checks(self._context, live, deleted, read).run()
        self._stream.check(live, deleted, read)
        if feature_catalog.MIRROR in self._context.features:
            self._mirror_run.check(logs)
        read_messages = {message for message, _, _ in read.records}
        for record in live.visible:
            if record.message not in read_messages:
                self._context.counts["records removed"] += 1
                is_trimmed = record.message.offset < read.starts[record.message.partition]
                self._context.counts[f"records removed {'from the log start' if is_trimmed else 'by compaction'}"] += 1
        return logs

    async def _drain(self, task: ClientTask) -> FinalRead:
        """P8: Nothing is stuck. Consumers catch up, every partition accepts a record, and retention and compaction
        finish."""
        context = self._context
        client = task.client
        writer = context.writer(task)
        if feature_catalog.DEPTH_LIMIT in context.features and feature_catalog.TRANSACTIONS in context.features:
            await self._poll_until(partial(self._describe_backlog, client))
            await writer.write_aborted_records(0, feature_catalog.DEPTH_RECORDS - 1)
        for partition in range(len(self._partitions())):
            self._waiting_for = f"partition {partition} accepts no record"
            await writer.write_until_accepted(partition, b"last %d" % partition)
            if context.compacts:
                await writer.write_until_accepted(partition, b"last %d" % partition, is_tombstone=True)
        await self._poll_until(partial(self._describe_backlog, client))
        await self._poll_until(partial(self._describe_unremoved_records, client))
        if feature_catalog.POLICIES in context.features:
            await self._poll_until(partial(policies.describe_unapplied_policies, context))
        self._waiting_for = "the topic cannot be read"
        if context.compacts:
            await asyncio.sleep(1.0)  # tombstones expire
        return await self._read(client, with_table=context.compacts)

    def _partitions(self) -> Sequence[PartitionRecord]:
        return self._cluster.checker.histories.metadata().topics[TOPIC].partitions

    async def _poll_until(self, complaint: Callable[[], Awaitable[str]]) -> None:
        """Poll until `complaint` returns an empty string."""
        while True:
            with self._context.oracle.tolerating_errors():
                self._waiting_for = await complaint()
                if not self._waiting_for:
                    return
            await asyncio.sleep(POLL_S)

    async def _count_given_up_dead_letters(self, client: Client, group: str, partition: int) -> int:
        """Return the number of a queue's dead letters whose records the operator has given up. They stay parked."""
        history = self._cluster.checker.histories.for_group(self._partitions()[partition].group)
        if not history.given_up:
            return 0
        parked, _ = await client.queues.peek(TOPIC, group, partition)
        return sum(history.is_given_up(message.offset) for message in parked)

    async def _describe_backlog(self, client: Client) -> str:
        """Describe the backlog that is left in a queue or consumer group, or a transaction that is still open."""
        context = self._context
        for partition in self._partitions():
            for node in self._cluster.serving_leaders(partition.group):
                machine = node.core.replicas.groups[partition.group].machine
                if isinstance(machine, PartitionMachine) and machine.last_stable_offset < machine.next_offset:
                    return (
                        f"a transaction stays open at {machine.last_stable_offset} in partition {partition.partition}"
                    )
        for group in context.queue_groups():
            for counts in (await client.queues.describe_group(TOPIC, group))[1]:
                if counts.backlog and counts.backlog > await self._count_given_up_dead_letters(
                    client, group, counts.partition
                ):
                    return f"queue group {group} does not finish: {counts}"
        if feature_catalog.CONSUMER_GROUP in context.features:
            committed = await client.groups.committed(CONSUMER_GROUP_NAME)
            for message, _, _ in (await self._read(client)).records:
                position = committed.get((TOPIC, message.partition))
                if position is None or position.offset <= message.offset:
                    return f"the consumer group does not get to {message}"
        return self._stream.backlog(await self._read(client)) if feature_catalog.STREAM in context.features else ""

    async def _describe_unremoved_records(self, client: Client) -> str:
        """Describe records that should be removed by now, and can still be read."""
        read = await self._read(client)
        if self._context.compacts:
            newest = {(message.partition, key): message for message, key, _ in read.records}
            for message, key, _ in read.records:
                if newest[message.partition, key] != message:
                    return f"compaction does not remove {message}, which {newest[message.partition, key]} replaces"
        is_due = self._context.removes_acknowledged and not any(read.starts.values())
        return "acknowledged records are not removed" if is_due else ""

    async def _read(self, client: Client, *, with_table: bool = False) -> FinalRead:
        async with client.consumer(TOPIC, start="earliest", until="high_watermark", on_trimmed="earliest") as consumer:
            records = [(message_of(record), record.key, record.value) async for record in consumer]
        records.sort(key=lambda record: record[0].partition)
        values: dict[bytes, bytes] = {}
        if with_table:
            async with client.table(TOPIC) as table:
                values = dict(table)
        starts = {bounds.partition: bounds.log_start_offset for bounds in await client.list_offsets(TOPIC)}
        return FinalRead(records, values, starts)

    # -- backup and evidence -----------------------------------------------------------------------------------------

    def _check_restore(self, original: Sequence[TopicLogs], backup: Request, directory: Path) -> int:
        """Restore a backup into a new cluster, run clients on it briefly, and check the same properties again.

        Returns the number of restored records.
        """
        context = self._context
        pause_ms = self._cluster.plan.seed % 2 * YEAR_MS
        cluster = restored_cluster(self._cluster, directory, context.plan.restored_nodes, pause_ms)
        cluster.checker.oracle.restore(context.oracle, backup)
        run = PairRun(Context(cluster, context.plan, context.features, "restored-", pause_ms))
        try:
            cluster.start()
            if context.plan.moves_messages and not self._moving.has_given_up_records():
                run._finish("finder", lambda task: run._poll_until(partial(run._moving.describe_missing, task)))
            if not run._finish("lister", lambda task: _has_topic(task.client)):
                overlaps = any(
                    recreation.invoked < backup.returned and backup.invoked < recreation.returned
                    for recreation in context.oracle.recreations
                )
                if overlaps:
                    return 0  # a backup leaves out a topic that is deleted or created while it runs
                raise Violated("P1 writes: the topic is missing from the restored backup")
            run._start_clients()
            *_, live = run._drain_and_check(original)
            writes = cluster.checker.oracle.writes
            return sum(writes[record.message.id].invoked < backup.returned for record in live.visible)
        except AssertionError as error:
            raise type(error)(f"{error} (in the restored cluster)") from error
        finally:
            self._cluster.trace.add_to_hash(cluster.digest().encode())
            cluster.close()

    def _count_feature_coverage(self, logs: Sequence[TopicLogs]) -> None:
        context = self._context
        counts = self._context.counts
        counts["records in deleted topics"] += sum(len(deleted.records) for deleted in logs[:-1])
        counts["calls refused for the depth limit"] += self._cluster.network.rejections[QueueFull.reason]
        for process in self._cluster.processes:
            if process.node_core is not None:
                dropped = process.node_core.maintenance.overflows.dropped
                counts["records dropped for newer ones"] += dropped.total()
        for log in logs:
            counts["compactions committed"] += log.compactions
            counts["evictions committed"] += log.evictions
            counts["replicas of the topic moved"] += log.moves
            limit = log.topic.settings.retention_bytes
            counts["partitions above their retention size"] += sum(0 < limit < size for size in log.partition_bytes)
            for record in log.records:
                counts["records in added partitions"] += record.message.partition >= context.plan.partitions
                number = context.oracle.writes[record.message.id].transaction
                if number is not None and record.is_visible:
                    counts["records of committed transactions"] += 1
                elif number is not None and context.oracle.transactions[number].outcome is Outcome.FAIL:
                    counts["records of aborted transactions"] += 1


async def _has_topic(client: Client) -> bool:
    return any(topic.name == TOPIC for topic in await client.admin.list_topics())
