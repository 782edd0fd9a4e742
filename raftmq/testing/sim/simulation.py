"""Runs the simulation for one random seed, and returns its result.

form the cluster, create topics ─> safety: clients and faults ─> progress ─> faults off ─> liveness ─> final read
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from operator import itemgetter
from random import Random
from typing import Any

from raftmq.client.client import Client
from raftmq.client.types import Acks
from raftmq.common.ids import CONTROLLER_GROUP, LogIndex, NodeId
from raftmq.core.raft.types import Role
from raftmq.core.records.log_entry import CHAIN_LOST
from raftmq.errors import OverflowDropped
from raftmq.node.io_interfaces import StorageError
from raftmq.testing.sim.faults.injector import Faults
from raftmq.testing.sim.faults.membership_changes import Members
from raftmq.testing.sim.invariants import FinalState, Violated
from raftmq.testing.sim.invariants.clients import first_violation
from raftmq.testing.sim.models.client_history import OperationRecorder, Partition, partition_name
from raftmq.testing.sim.models.requests import Answer
from raftmq.testing.sim.pairs.runner import PairRun
from raftmq.testing.sim.progress.runner import ProgressRun
from raftmq.testing.sim.scenarios.retention_scenario import records
from raftmq.testing.sim.scenarios.scenario_generator import MEMBER_KINDS, Plan, draw
from raftmq.testing.sim.workloads import workload
from raftmq.testing.sim.workloads.compaction_workload import CompactionWorkload
from raftmq.testing.sim.workloads.consumer_group_workload import ConsumerGroupWorkload
from raftmq.testing.sim.workloads.queue_workers import QueueWorkers
from raftmq.testing.sim.workloads.stub_clients import (
    StubClientPlan,
    call_random_nodes,
    churn_bindings,
    publish,
    send_with_message_ids,
    send_with_record_ids,
)
from raftmq.testing.sim.workloads.transaction_workload import TransactionWorkload
from raftmq.testing.sim.workloads.workload import ClientTask
from raftmq.testing.sim.world.client import SimChannel
from raftmq.testing.sim.world.cluster import Failure, RecoveryTimeout, SimCluster
from raftmq.testing.sim.world.process import Process

FORM_MICROS = 60_000_000
STORY_EVENTS = 60
HEAL_ELECTIONS = 40
"""A healed cluster must recover within this many election timeouts plus five seconds."""


@dataclass(slots=True)
class Result:
    """The result of one seed. ``error`` is empty if no violation was found."""

    seed: int
    digest: str
    events: int
    virtual_ms: int
    error: str = ""
    details: str = ""
    trace: list[str] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)
    states: Counter[str] = field(default_factory=Counter)

    @property
    def passed(self) -> bool:
        return not self.error

    def describe_failure(self, events: int = STORY_EVENTS) -> str:
        """Describe a failure: the events before it, every node's state, the violation, and how to reproduce it."""
        return "\n".join(
            [
                *self.trace[-events:],
                "",
                self.details,
                f"seed {self.seed} FAILED: {self.error}",
                f"repeat it: raftmq sim --seed {self.seed}    fewest faults: raftmq sim --seed {self.seed} --shrink",
            ]
        )


def run_seed(seed: int, *, keep_trace: bool = False) -> Result:
    return run_plan(draw(seed), keep_trace=keep_trace)


def run_plan(plan: Plan, *, keep_trace: bool = False) -> Result:
    """Run a plan and return its result. A failure of the cluster is returned, never raised."""
    return finish(Simulation(plan, keep_trace=keep_trace))


@contextmanager
def _silence_client_logs() -> Iterator[None]:
    """Silence the warnings of clients, which would only report the planned faults."""
    logger = logging.getLogger("raftmq")
    before = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(before)


def finish(simulation: Simulation) -> Result:
    """Run a simulation to its result, then tear it down."""
    error = ""
    details = ""
    try:
        with _silence_client_logs():
            simulation.run()
    except (Failure, AssertionError, StorageError) as failure:
        error, details = _describe_exception(failure, simulation)
    cluster = simulation.cluster
    states = cluster.checker.states + cluster.checker.oracle.counts
    states += cluster.network.transfers + cluster.network.stream_receives + cluster.network.path_changes
    assemblies = [process.node_core for process in cluster.processes if process.node_core is not None]
    states["snapshots resumed"] += sum(node_core.resumed for node_core in assemblies)
    states["damaged replicas started over"] += sum(node_core.started_over for node_core in assemblies)
    states["segment files repaired"] += sum(node_core.repairer.files.repaired_files for node_core in assemblies)
    for reason, refused in cluster.network.rejections.items():
        states[f"call {reason}"] = refused
    states["catch-ups from disk"] = sum(driver.catch_ups for driver in cluster.storage_drivers)
    result = Result(
        simulation.plan.seed,
        cluster.digest(),
        cluster.events,
        cluster.agenda.now // 1000,
        error,
        details,
        cluster.trace.lines() if error or simulation.keeps_trace else [],
        simulation.faults.fired + simulation.members.fired,
        states,
    )
    with _silence_client_logs():
        cluster.close()
    return result


def _describe_exception(failure: BaseException, simulation: Simulation) -> tuple[str, str]:
    cause = failure.__cause__ if isinstance(failure, Failure) and failure.__cause__ is not None else failure
    text = str(cause) or type(cause).__name__
    if isinstance(cause, AssertionError) and not isinstance(cause, Violated):
        # A property violation is more informative than the error that ended the run.
        violation = first_violation(simulation.cluster.checker.oracle.history())
        if violation:
            return violation, f"{simulation.phase}\n{text}\n{simulation.cluster.describe()}"
    if not isinstance(cause, (Violated, RecoveryTimeout)):
        frames = traceback.extract_tb(cause.__traceback__)
        where = f" ({frames[-1].name} in {frames[-1].filename.rsplit('/', 1)[-1]})" if frames else ""
        text = f"{type(cause).__name__}: {text}{where}"
    details = "".join(traceback.format_exception(cause)) if not isinstance(cause, Violated) else ""
    return text, f"{simulation.phase}\n{simulation.cluster.describe()}\n{details}"


class Simulation:
    def __init__(self, plan: Plan, *, keep_trace: bool = False) -> None:
        self.plan = plan
        self.phase = "forming"
        self.keeps_trace = keep_trace
        self.began: Callable[[], object] = lambda: None
        """Called when the safety phase begins, to inject faults that are not in the plan."""
        self.cluster = SimCluster(plan, keep_trace=keep_trace)
        self.faults = Faults(self.cluster, Random(f"faults {plan.seed}"))
        self.members = Members(self.cluster, Random(f"members {plan.seed}"))
        self.workforce = QueueWorkers(self.cluster)
        self.cluster.storage_failed = self.faults.storage_failed
        self.memberships = None if plan.group is None else ConsumerGroupWorkload(self.cluster, plan.group)
        self.transacting = None if plan.transactions is None else TransactionWorkload(self.cluster, plan.transactions)
        self.compacting = None if plan.compaction is None else CompactionWorkload(self.cluster, plan.compaction)
        self.pairs = None if plan.pairs is None else PairRun.of(self.cluster, plan.pairs)
        self._tasks: list[tuple[Process, ClientTask]] = []
        self._running_client_tasks: list[asyncio.Task[None]] = []
        self._abandonable_clients: list[tuple[Process, asyncio.Task[None]]] = []
        """Clients whose calls may end without an answer: no later step depends on them."""

    def run(self) -> None:
        try:
            self._form_cluster()
            self._run_safety_phase()
            if self.plan.frozen_graphs:
                self._run_progress_phase()
            self._run_liveness_phase()
        finally:
            if self.pairs is not None:
                self.pairs.close()

    # -- phases ------------------------------------------------------------------------------------------------------

    def _form_cluster(self) -> None:
        cluster = self.cluster
        cluster.start()
        process, client = cluster.client("setup")
        task = self._create_client_task(process, client, "setup", 0)
        created = cluster.spawn(process, self.workforce.create(task, workload.create(task, self.plan)))
        cluster.expect(FORM_MICROS, created.done, "no cluster was formed, or its topics were not created")
        if self.memberships is not None:
            self.memberships.warm_up_coordinator(FORM_MICROS)
        if self.transacting is not None:
            self.transacting.set_up_queue_and_coordinator(FORM_MICROS)
        if self.compacting is not None:
            self.compacting.create_topic(FORM_MICROS)
        if self.pairs is not None:
            self.pairs.create_topic()

    def _run_safety_phase(self) -> None:
        self.phase = "safety"
        plan = self.plan
        cluster = self.cluster
        numbers = count()
        for producer in plan.producers:
            dress = partial(self.workforce.random_message_options, producer.topic)
            self._start_client(f"p{next(numbers)}", partial(workload.produce, plan=producer, dress=dress))
        for thin in plan.thin:
            self._start_stub_client(f"t{next(numbers)}", thin, call_random_nodes)
        for position, thin in enumerate(plan.named, plan.seed):
            self._start_stub_client(
                f"m{next(numbers)}", thin, send_with_message_ids if position % 3 else send_with_record_ids
            )
        for published in plan.published:
            self._start_client(f"x{next(numbers)}", partial(publish, plan=published, topics=plan.topics))
        if plan.published:
            churn = partial(churn_bindings, topics=sorted(plan.topics), pause_ms=plan.election_ms / 5)
            self._start_client("binder", churn, asks=True)
        consume = partial(workload.consume, max_bytes=400 if plan.seed % 2 else 100_000, pause_ms=plan.reader_pause_ms)
        for topic, partitions in sorted(plan.topics.items()):
            for partition in range(partitions) if plan.transactions is None else ():
                for _ in range(plan.consumers if partition == 0 else min(1, plan.consumers)):
                    self._start_client(
                        f"c{next(numbers)}", partial(consume, topic=topic, partition=partition), asks=True
                    )
            self._start_client(f"b{next(numbers)}", partial(workload.poll_offset_bounds, topic=topic), asks=True)
        self.workforce.start(self._start_client)
        if self.compacting is not None:
            self._start_client("k-writer", self.compacting.write)
            self._start_client("k-reader", self.compacting.read, asks=True)
        if plan.named:
            alter = partial(workload.alter_topics, topics=sorted(plan.topics), pause_ms=plan.election_ms)
            self._start_client("alter", alter, asks=True)
        if plan.churn:
            for name in ("m0", "m1"):
                self._start_client(name, partial(workload.churn_topics, pause_ms=plan.election_ms), asks=True)
        cluster.network.conditions.call_loss = plan.conditions.call_loss
        self.faults.schedule([step for step in plan.steps if step.kind not in MEMBER_KINDS])
        self.members.schedule([step for step in plan.steps if step.kind in MEMBER_KINDS])
        if self.memberships is not None:
            self.memberships.start()
        if self.transacting is not None:
            self.transacting.start()
        if self.pairs is not None:
            self.pairs.start()
        self.began()
        cluster.run(plan.safety)

    def _run_progress_phase(self) -> None:
        self.phase = "progress"
        progress = ProgressRun(self.cluster)
        progress.start()
        for _ in range(self.plan.frozen_graphs):
            progress.run_with_random_cuts()
        progress.finish()

    def _run_liveness_phase(self) -> None:
        self.phase = "liveness"
        plan = self.plan
        cluster = self.cluster
        self.faults.heal()
        self.members.heal()
        if self.memberships is not None:
            self.memberships.heal()
        if self.transacting is not None:
            self.transacting.heal()
        self.workforce.heal()
        for process, task in self._tasks:
            process.post(task.end)
        if self.pairs is not None:
            self.pairs.end()
        limit = HEAL_ELECTIONS * plan.election_ms * 1000 + 5_000_000
        cluster.expect_well(
            limit,
            self._why_not_recovered,
            f"the cluster has not recovered {limit // 1000} ms after the faults were over",
        )
        for process, asking in self._abandonable_clients:
            process.post(asking.cancel)  # a consumer waits for records until it is stopped
        longest = max((producer.delivery_ms for producer in plan.producers), default=0) * 1000 + 20_000_000
        cluster.expect(
            longest, lambda: all(task.done() for task in self._running_client_tasks), "the clients did not finish"
        )
        self._write_to_every_partition()
        cluster.expect_well(limit, self._why_not_recovered, "the cluster has not recovered after the last write")
        if self.memberships is not None:
            self.memberships.end(limit + 20_000_000)
        if self.transacting is not None:
            self.transacting.end(limit)
        self.workforce.finish(limit)
        self._run_final_checks()

    def _why_not_recovered(self) -> str:
        """Return why the cluster has not recovered, or an empty string if it has."""
        ends: dict[int, tuple[bytes, int]] = {}
        leaders: dict[int, int] = {}
        groups: set[int] = {CONTROLLER_GROUP}
        versions = set()
        for number, node in self.cluster.nodes.items():
            node_core = node.node_core
            if node_core is None:
                return f"node {number} is not running"
            image = node_core.controller.image
            versions.add(image.version)
            if sorted(image.nodes) != list(self.cluster.nodes) or any(n.fenced for n in image.nodes.values()):
                return f"the metadata of node {number} has a fenced node or the wrong set of nodes"
            groups |= set(image.groups)
            for group_id, replica in node_core.replicas.groups.items():
                raft = replica.node
                if raft.role is Role.LEADER and replica.can_serve():
                    leaders[group_id] = number
                where = f"group {group_id} on node {number}"
                if raft.status().suspect:
                    return f"{where} is suspect"
                if not raft.last_index == raft.persisted_index == raft.commit_index == replica.machine.applied_index:
                    return (
                        f"{where}: last {raft.last_index} persisted {raft.persisted_index} commit {raft.commit_index}"
                    )
                history = self.cluster.checker.histories.for_group(group_id)
                is_lost = replica.end_chain_hash == CHAIN_LOST  # Another replica may have got the entry back.
                end = history.chains[raft.last_index] if is_lost else replica.end_chain_hash, raft.last_index
                if ends.setdefault(group_id, end) != end:
                    return f"{where} differs from another replica"
        if unwell := self.members.unrecovered_reason():
            return unwell
        if len(versions) > 1:
            return f"the nodes have different metadata versions: {sorted(versions)}"
        missing = sorted(groups - leaders.keys())
        if missing:
            return f"groups {missing} have no leader"
        nodes = () if self.plan.segments is None else self.cluster.nodes.values()  # Only then is damage sought.
        return next((f"node {node.number} has not repaired its disk" for node in nodes if node.has_damage), "")

    def _write_to_every_partition(self) -> None:
        process, client = self.cluster.client("last")
        task = self._create_client_task(process, client, "last", 7)

        async def write() -> None:
            async with client:
                for topic, partitions in sorted(self.plan.topics.items()):
                    async with client.producer(topic, acks=Acks.ALL) as producer:
                        for partition in range(partitions):
                            value = f"last:{topic}:{partition}".encode()
                            send = task.oracle.begin_send(value, Partition(topic, partition), Acks.ALL)
                            while send.answer is Answer.PENDING:
                                try:
                                    task.oracle.note_send_succeeded(
                                        send, await producer.send(value, partition=partition)
                                    )
                                except OverflowDropped:
                                    await asyncio.sleep(0.05)  # until workers have freed capacity

        written = self.cluster.spawn(process, write())
        self.cluster.expect(20_000_000, written.done, "a fresh write is not acknowledged")

    # -- the verdict -------------------------------------------------------------------------------------------------

    def _run_final_checks(self) -> None:
        self.phase = "final read"
        cluster = self.cluster
        oracle = self.cluster.checker.oracle
        final = FinalState(list(cluster.nodes.values()), oracle)
        process, client = cluster.client("final")

        async def read() -> None:
            async with client:
                for partition in self.plan.partitions if self.transacting is None else ():
                    final.read[partition] = await workload.read_whole_partition(client, *partition)

        # An injected write failure may have hit one of the last writes.
        cluster.expect_well(60_000_000, self._why_not_recovered, "the cluster has not recovered after the last clients")
        for node_core in cluster.node_cores:
            node_core.disable_log_cleanup()  # the final read is checked as a whole
        self.workforce.disable_retention()
        cluster.expect_well(
            60_000_000, self._why_not_recovered, "the cluster has not recovered before the final read"
        )  # a trim may be in progress
        cluster.expect(60_000_000, cluster.spawn(process, read()).done, "the final read did not finish")
        if self.transacting is not None:
            final.read.update(self.transacting.read(60_000_000))
        if self.compacting is not None:
            self.compacting.end(60_000_000)
        # A change of settings may still have been in flight to a leader.
        cluster.expect_well(60_000_000, self._why_not_recovered, "the cluster has not recovered after the final read")
        self._read_logs(final)
        self.workforce.add_final_states(final)
        cluster.checker.check_all_replicas()
        pending = [send for send in oracle.sends.values() if send.answer is Answer.PENDING]
        if pending:
            raise RecoveryTimeout(f"{len(pending)} sends were never answered, the first is {pending[0].value!r}")
        for invariant in cluster.checker.invariants:
            invariant.check_final(final)

    def _read_logs(self, final: FinalState) -> None:
        """Read each replica's log, preceded by the entries that it has deleted, because checks need the whole log."""
        for node in final.nodes:
            topics = node.core.controller.image.topics
            for key in self.plan.partitions:
                replica = node.core.replicas.group(topics[key.topic].partitions[key.number].group)
                if replica is not None:
                    history = self.cluster.checker.histories.for_group(replica.id)
                    start = replica.row.raft_start
                    last = replica.node.last_index
                    with node.store.bypassing_faults():
                        stored = node.logs.read_entries(replica.generation, start, last, 1 << 40)
                    stored = self.cluster.checker.resolve_placeholders(replica, stored)
                    removed = [history.entry(LogIndex(index)) for index in range(1, start)]
                    final.logs.setdefault(key, []).append(removed + stored)
                    final.starts[key] = replica.machine.log_start_offset
        for key, start_offset in final.starts.items():
            read = final.read[key]
            # A record may be removed after it was read.
            before = min([start_offset, *(offset for offset, _, _ in read[:1])])
            given_up = final.oracle.record.given_up.get(partition_name(key), set()) - {offset for offset, _, _ in read}
            gone = [record for record in records(final.logs[key][0]) if record[0] < before or record[0] in given_up]
            final.read[key] = list(heapq.merge(gone, read, key=itemgetter(0)))

    # -- clients -----------------------------------------------------------------------------------------------------

    def _create_client_task(self, process: Process, client: Client, name: str, salt: int) -> ClientTask:
        oracle: OperationRecorder = self.cluster.checker.oracle
        task = ClientTask(name, client, oracle, Random(f"work {name} {salt} {self.plan.seed}"))
        self._tasks.append((process, task))
        return task

    def _start_stub_client(
        self, name: str, plan: StubClientPlan, call: Callable[..., Coroutine[Any, Any, None]]
    ) -> None:
        process, client = self.cluster.client(name)
        channels = [SimChannel(self.cluster.network, process, NodeId(node)) for node in self.cluster.nodes]
        task = self._create_client_task(process, client, name, 2)
        self._running_client_tasks.append(self.cluster.spawn(process, call(task, plan, channels)))

    def _start_client(self, name: str, work: Callable[[ClientTask], Awaitable[None]], *, asks: bool = False) -> None:
        process, client = self.cluster.client(name)
        task = self._create_client_task(process, client, name, 1)

        async def whole() -> None:
            await workload.retry_until_done(client.__aenter__)
            await work(task)

        spawned = self.cluster.spawn(process, whole())
        self._running_client_tasks.append(spawned)
        if asks:
            self._abandonable_clients.append((process, spawned))
