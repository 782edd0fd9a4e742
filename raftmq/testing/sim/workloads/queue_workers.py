"""Runs the workers of work queues (queue groups) and injects their faults.

Workers are killed and replaced, paused for longer than their leases, and cut off from every node. In the end, they all
work until no message is left. In runs with Work streams, every second worker uses their push mode.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from raftmq.common.ids import GroupId, QueueId
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.partition.queues.delivery_state import QueueCounter, QueueGroup
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.errors import QueueFull
from raftmq.testing.sim.models.queue_model import collect_dead_letters, replay_queue_outcomes, split_at_resets
from raftmq.testing.sim.models.requests import Answer
from raftmq.testing.sim.scenarios.retention_scenario import FOREVER
from raftmq.testing.sim.workloads import queue_workload
from raftmq.testing.sim.workloads.queue_push import push_client
from raftmq.testing.sim.workloads.queue_workload import LETTERS, QueuePlan, WorkerFault
from raftmq.testing.sim.workloads.workload import ClientTask, retry_until_done
from raftmq.testing.sim.world.network import CutMode
from raftmq.testing.sim.world.process import WALL_START_MS, Process

if TYPE_CHECKING:
    import asyncio

    from raftmq.testing.sim.invariants import FinalState
    from raftmq.testing.sim.world.cluster import SimCluster


class QueueWorkers:
    """The workers of all work queues in one simulation."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._plans = cluster.plan.queues
        self._workers: list[tuple[Process, ClientTask, QueuePlan, asyncio.Task[None]]] = []
        self._started_worker_count = 0
        self._is_over = False

    # -- the safety phase --------------------------------------------------------------------------------------------

    def random_message_options(self, topic: str, rng: Random) -> dict[str, Any]:
        """Return random values for the optional fields of a message for `topic`, as ``Producer.enqueue`` arguments."""
        wall_ms = WALL_START_MS + self._cluster.agenda.now // 1000
        plan = next((plan for plan in self._plans if plan.topic == topic), None)
        return {} if plan is None else queue_workload.random_message_options(plan, rng, wall_ms)

    async def create(self, task: ClientTask, topics: Awaitable[None]) -> None:
        await topics
        await queue_workload.create(task, self._plans)

    def start(self, client: Callable[[str, Callable[[ClientTask], Awaitable[None]]], None]) -> None:
        """Start the workers and schedule their faults. ``client`` is called to start each queue's simulated
        administrator.
        """
        for plan in self._plans:
            partitions = self._cluster.plan.topics[plan.topic]
            pause_ms = self._cluster.plan.election_ms
            client(
                f"o{plan.group}",
                partial(queue_workload.run_admin_actions, plan=plan, partitions=partitions, pause_ms=pause_ms),
            )
            for _ in range(plan.workers):
                if plan.idle_ms:
                    self._cluster.agenda.after(1000 * plan.idle_ms, self._replace, plan)
                else:
                    self._start_worker(plan)
            for fault in self._cluster.plan.worker_faults:
                if fault.queue == plan.name:
                    self._cluster.agenda.after(fault.at, self._inject_worker_fault, plan, fault)

    def _start_worker(self, plan: QueuePlan) -> None:
        self._started_worker_count += 1
        name = f"w{self._started_worker_count}.{plan.group}"
        process, client = self._cluster.client(name)
        if self._cluster.plan.receive_streams and (self._cluster.plan.seed + self._started_worker_count) % 2:
            client = push_client(self._cluster, process)
        task = ClientTask(name, client, self._cluster.checker.oracle, Random(f"work {name} {self._cluster.plan.seed}"))
        worker = queue_workload.Worker(task, plan, lambda: self._cluster.agenda.now)

        async def whole() -> None:
            await retry_until_done(client.__aenter__)
            await worker.work()

        if self._is_over:
            task.end()
        self._workers.append((process, task, plan, self._cluster.spawn(process, whole())))

    def _inject_worker_fault(self, plan: QueuePlan, fault: WorkerFault) -> None:
        cluster = self._cluster
        workers = [worker for worker in self._workers if worker[2] is plan and worker[0].is_alive]
        if self._is_over or not workers:
            return
        process = workers[fault.pick % len(workers)][0]
        length = fault.length
        cluster.trace_event("worker", f"{fault.kind} {process.name} for {length}")
        cluster.checker.states[f"workers: {fault.kind}"] += 1
        match fault.kind:
            case "kill":
                process.kill()
                cluster.agenda.after(length, self._replace, plan)
            case "pause":
                if not process.is_paused:
                    process.pause()
                    cluster.agenda.after(length, self._resume_paused_worker, process, plan, cluster.agenda.now)
            case _:
                network = cluster.network
                how = (CutMode.DROP, CutMode.HOLD, CutMode.REFUSE)[fault.pick % 3]
                for node in cluster.nodes:
                    if network.find_cut(process.number, node) is None:
                        network.cut(process.number, node, how)
                        cluster.agenda.after(length, network.heal, process.number, node)

    def _replace(self, plan: QueuePlan) -> None:
        if not self._is_over:
            self._start_worker(plan)

    def _resume_paused_worker(self, process: Process, plan: QueuePlan, since: int) -> None:
        """Resume a paused worker, and count its unacknowledged messages whose leases expired during the pause."""
        now = self._cluster.agenda.now
        history = self._cluster.checker.oracle.queues[plan.name]
        spoken = {settlement.token for settlement in history.settlements}
        deliveries = [
            delivery
            for delivery in history.deliveries
            if delivery.client == process.name and since < delivery.until < now
        ]
        late = [
            delivery for delivery in deliveries if (delivery.partition, delivery.offset, delivery.lease) not in spoken
        ]
        self._cluster.checker.states["leases run out while a worker was stopped"] += len(late)
        process.resume()

    # -- the liveness phase ------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """End the workers' faults and deliberate mistakes, and make sure that every work queue has workers."""
        self._is_over = True
        for process, task, _, _ in self._workers:
            process.resume()
            process.post(task.end)
        for plan in self._plans:
            if not any(worker[2] is plan and worker[0].is_alive for worker in self._workers):
                self._start_worker(plan)

    def describe_unfinished(self) -> str:
        """Describe the first queue partition that still has work to do, or return "" if only dead-lettered and
        scheduled messages are left."""
        for plan in self._plans:
            image = self._metadata_image()
            topic = image.topics[plan.topic]
            number = self._queue_ids_by_name()[plan.name]
            for partition in topic.partitions:
                where = f"queue {plan.name}, partition {partition.partition}"
                led = self._leader_state(partition.group)
                if led is None:
                    return f"{where}: no leader"
                machine, now_wall = led
                group = machine.queues.groups.get(number)
                if group is None:
                    return f"{where}: the partition does not know the group"
                if group.frontier != machine.next_offset:
                    return f"{where}: the group has read up to offset {group.frontier} of {machine.next_offset}"
                # A message that comes due during the final read could expire then, and add a dead letter.
                ahead_ms = 2_000 if plan.settings.has_dead_letters else 0
                if left := unfinished_offsets(group, now_wall + ahead_ms):
                    return f"{where}: {len(left)} messages are not done, including offsets {left[:10]}"
                # A record that was given up has nothing to copy, so its dead letter stays in the queue.
                history = self._cluster.checker.histories.for_group(partition.group)
                unrouted = group.parked.unrouted_offsets(0, 10 + sum(map(len, history.given_up)))
                waiting = [offset for offset in unrouted if not history.is_given_up(offset)]
                if plan.settings.has_dead_letters and waiting:
                    return f"{where}: dead letters {waiting} are not copied"
        return ""

    def finish(self, limit: int) -> None:
        """Finish all messages and stop the workers. Raises RecoveryTimeout after `limit` microseconds."""
        self._cluster.expect_well(limit, self.describe_unfinished, "queues are not done")
        for process, _, _, working in self._workers:
            if process.is_alive:
                process.post(working.cancel)
        self._cluster.expect(
            20_000_000,
            lambda: all(working.done() or not process.is_alive for process, _, _, working in self._workers),
            "the workers did not finish",
        )

    def disable_retention(self) -> None:
        """Turn off retention before the final checks if the run has queues. A deletion that is already scheduled may
        still run."""
        trim_ms = self._cluster.plan.retention.trim_ms
        if self._plans and trim_ms < FOREVER:
            for node in self._cluster.nodes.values():
                node.core.maintenance.tune(trim_interval=FOREVER)
            self._cluster.run(2_000 * trim_ms)

    # -- the settlement ----------------------------------------------------------------------------------------------

    def add_final_states(self, final: FinalState) -> None:
        """Add the work queues' final states and histories to `final`, so that the invariants can check them."""
        if not self._plans:
            return
        plan = self._cluster.plan
        checker = self._cluster.checker
        final.may_lease_end_early = any(rate > 1000 for rate in plan.clock_rates) or any(
            step.kind in ("clock_rate", "clock_jump") for step in plan.steps
        )
        drops = plan.depth is not None and plan.depth.overflow == "drop_oldest"
        forgets = plan.retention.removes_records or drops
        final.queues = replay_queue_outcomes(
            self._plans, checker.oracle.queues, final.logs, self._queue_ids_by_name(), forgets
        )
        for outcome in final.queues:
            final.lives.queues.update(split_at_resets(outcome.history, outcome.groups))
        final.depth = plan.depth
        overflows = [
            process.node_core.local_partitions.backpressure.overflows
            for process in self._cluster.processes
            if process.node_core is not None
        ]
        final.refused = sum(sum(overflow.refused.values()) for overflow in overflows)
        final.calls_refused = self._cluster.network.rejections[QueueFull.reason]
        final.dropped = sum(sum(overflow.dropped.values()) for overflow in overflows)
        if drops:
            checker.states["records dropped for newer ones"] += final.dropped
        final.forgets = plan.retention.removes_records or any(plan.settings.retention != "log" for plan in self._plans)
        for results in checker.oracle.results:
            if checker.oracle.sends[results.values[0]].answer is Answer.UNKNOWN:
                counted = any(value == results.values[0] for _, value, _ in final.read[results.partition])
                checker.states["publications in doubt that " + ("counted" if counted else "did not count")] += 1
        for partition, logs in final.logs.items():
            if partition.topic == LETTERS:
                collect_dead_letters(logs[0], final.letters)
        again = sum(len(letters) - 1 for letters in final.letters.values())
        checker.states["dead letters of a message parked again"] += again
        truths = {name: truth for judged in final.queues for name, truth in judged.truths.items()}
        for truth in truths.values():
            checker.states.update(truth.counts)
            for group in truth.groups.values():
                checker.states["leases run out"] += group.state.counters[QueueCounter.LEASE_EXPIRED]
                checker.states.update(group.holdings.counts)

    def _queue_ids_by_name(self) -> dict[str, QueueId]:
        image = self._metadata_image()
        names = {image.topics[topic].topic_id: topic for topic in self._cluster.plan.topics}
        return {
            f"{names[group.topic_id]}/{group.name}": QueueId(group.id)
            for _, group in sorted(image.queue_groups.items())
            if group.topic_id in names
        }

    def _metadata_image(self) -> MetadataImage:
        return self._cluster.node_cores[0].controller.image

    def _leader_state(self, group_id: GroupId) -> tuple[PartitionMachine, int] | None:
        """Return the state machine of the partition's leader, and its current wall time."""
        for node in self._cluster.serving_leaders(group_id):
            replica = node.core.replicas.groups[group_id]
            if isinstance(replica.machine, PartitionMachine):
                return replica.machine, replica.stamp(node.clock.tick(), node.clock.wall_ms()).wall_ms
        return None


def unfinished_offsets(group: QueueGroup, wall_ms: int) -> Sequence[int]:
    """Return the offsets that are neither done, dead-lettered, nor waiting for a future wall time (their own, or that
    of an earlier record with the same key).
    """
    due = group.records.due
    held_back = {at for at in group.delayed if not due[at] & 1 and due[at] >> 1 > wall_ms}
    keys = {group.records.keys[at] for at in held_back} if group.is_key_ordered else set()
    return [
        at
        for at in group.open
        if at not in group.parked.offsets
        and at not in held_back
        and not (at in group.waiting and group.records.keys[at] in keys)
    ]
