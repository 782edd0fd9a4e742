"""Faults of the whole cluster: a duplicate node, constant leader transfers, replica moves, and a node that falls behind
the retained log.

A move has taken effect when the cluster reports its operation as done. A node has fallen behind when the log start
offsets have passed the end of its own logs, and it then logs that it fetched a snapshot.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections import Counter
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from functools import partial

from raftmq.client.types import OperationDescription
from raftmq.common.ids import NodeId
from raftmq.common.polling import poll_until
from raftmq.config import dump
from raftmq.config.default_paths import environment_without_overrides
from raftmq.errors import PreconditionFailed, RaftmqError
from raftmq.testing.chaos.fault_schema import Cut, DrainNode, Kill, LeaderStorm, MoveReplicas, Outlive, Twin
from raftmq.testing.chaos.fault_targets import TOPIC, RunContext
from raftmq.testing.chaos.faults.base import Fault, InNodeFault, NotAsPlanned
from raftmq.testing.chaos.faults.network import CutFault
from raftmq.testing.chaos.faults.peer_messages import SilenceFault
from raftmq.testing.chaos.faults.processes import KillFault

TWIN_HOST = "127.0.0.2"
STARTS_SECONDS = 15


class DuplicateNodeIdFault(Fault[Twin]):
    """Starts a second process with the id of a running node, which must never serve.

    The twin has the same cluster.yml except for its bind addresses, so it contacts the real cluster. The proof is that
    it runs and reports what it is waiting for.
    """

    words = "start a duplicate of {where}"
    injected_by = "a second process"
    _process: subprocess.Popen[bytes] | None = None

    async def inject(self) -> None:
        (node,) = self.targets = self.choose()
        self._directory = self.run_context.folder / f"twin-{node}"
        self._directory.mkdir(exist_ok=True)
        config = self.run_context.topology.config
        nodes = tuple(
            entry.model_copy(update={"bind": TWIN_HOST, "data": self._directory.resolve() / "data"})
            if entry.id == node
            else entry
            for entry in config.nodes
        )
        file = self._directory / "cluster.yml"
        file.write_text(dump(config.model_copy(update={"nodes": nodes})))
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(  # noqa: ASYNC220, S603  done in a millisecond; arguments are ours
                [self.run_context.python, "-m", "raftmq", "serve", "--node", str(node), "--config", str(file)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env=environment_without_overrides(),
            )
        twin = self._process
        await poll_until(lambda: "disk opened" in self._log() or twin.poll() is not None, STARTS_SECONDS, every_s=0.1)
        self.proof.fired = "disk opened" in self._log() and twin.poll() is None

    async def heal(self) -> None:
        if self._process is None:
            return
        self.proof.evidence["ran_to_the_end"] = self._process.poll() is None
        self._process.kill()
        await asyncio.to_thread(self._process.wait)
        self.proof.evidence["said"] = self._log().rstrip().rpartition("\n")[2][:300]
        if "serving clients" in self._log():
            self.proof.violation = f"a second process with the id of {self.where} served clients"

    def _log(self) -> str:
        return (self._directory / "log").read_text(errors="replace")


class LeaderStormFault(Fault[LeaderStorm]):
    """Transfers leadership repeatedly. The number of successful transfers confirms that the fault took effect."""

    words = "move leaders every {plan.every_ms} ms"
    injected_by = "operations"
    _task: asyncio.Task[None] | None = None
    _moved = 0
    _refused = 0

    async def inject(self) -> None:
        self._task = asyncio.create_task(self._keep_transferring_leadership(), name="leader-storm")

    async def _keep_transferring_leadership(self) -> None:
        partitions = len((await self.run_context.admin.admin.describe_topic(TOPIC)).partitions)
        while True:
            for partition in range(partitions):
                try:
                    await self.run_context.admin.cluster.transfer_leader(TOPIC, partition, timeout_ms=2_000)
                    self._moved += 1
                except RaftmqError:
                    self._refused += 1
                await asyncio.sleep(self.plan.every_ms / 1000)

    async def heal(self) -> None:
        if self._task is None:
            raise NotAsPlanned("the leader transfers never started")
        self._task.cancel()
        await asyncio.wait([self._task])
        self.proof.evidence = {"moved": self._moved, "refused": self._refused}
        self.proof.fired = self._moved > 0


# -- replicas that move ------------------------------------------------------------------------------------------------


OPERATION_MS = 600_000
"""The time limit for a move or a drain, which copies logs that grow throughout a long run."""
BACK_OFF_S = 0.5


class MoveReplicasFault(Fault[MoveReplicas]):
    """Moves replicas one at a time to nodes that do not hold their partition, and waits for the last move to finish."""

    injected_by = "operations"
    _task: asyncio.Task[None] | None = None
    _resized = 0

    @property
    def title(self) -> str:
        return "move replicas" + (" and change their number" if self.plan.resize else "")

    async def inject(self) -> None:
        self._ended: Counter[str] = Counter()
        self._stopping = asyncio.Event()
        self._task = asyncio.create_task(self._keep_moving_replicas(), name="move-replicas")

    async def _keep_moving_replicas(self) -> None:
        turn = 0
        factor = self.run_context.topology.config.replication_factor
        while not self._stopping.is_set():
            turn += 1
            await self._run_operation(self._start_replica_move(turn))
            if self.plan.resize:
                await self._change_replication_factor(factor)

    async def _change_replication_factor(self, factor: int) -> None:
        resize = partial(self.run_context.admin.cluster.change_replication_factor, TOPIC)
        self._resized += await self._run_operation(resize(factor + 1))
        while not await self._run_operation(resize(factor)):  # the run must end with the original factor
            pass

    async def _run_operation(self, beginning: Awaitable[OperationDescription]) -> bool:
        """Start an operation, wait for its end, and return whether it succeeded."""
        try:
            ended = await self.run_context.admin.cluster.wait((await beginning).operation_id, timeout_ms=OPERATION_MS)
        except RaftmqError as error:
            self._ended[error.reason] += 1
            await asyncio.sleep(BACK_OFF_S)
            return False
        self._ended[ended.state] += 1
        return ended.state == "done"

    async def _start_replica_move(self, turn: int) -> OperationDescription:
        partitions = (await self.run_context.admin.admin.describe_topic(TOPIC)).partitions
        moved = partitions[turn % len(partitions)]
        free = [node for node in self.run_context.nodes if node not in moved.replicas]
        if not free:
            raise NotAsPlanned("no replica can be moved, because every node already hosts the partition")
        # The leader's own replica is moved in turn too.
        leaves = moved.replicas[turn // len(partitions) % len(moved.replicas)]
        return await self.run_context.admin.cluster.move_replica(
            TOPIC, moved.partition, leaves, self.run_context.rng.choice(free)
        )

    async def heal(self) -> None:
        if self._task is None:
            return
        self._stopping.set()
        await asyncio.wait([self._task], timeout=2 * OPERATION_MS / 1000)
        if not self._task.done():
            self._task.cancel()
            await asyncio.wait([self._task])
        self.proof.evidence = {"operations": dict(self._ended), "factor_raised": self._resized}
        self.proof.fired = (self._resized if self.plan.resize else self._ended["done"]) > 0
        if not self._task.cancelled() and (error := self._task.exception()) is not None:
            raise error


class DrainNodeFault(Fault[DrainNode]):
    """Drains a node, and undrains it when healed. The fault took effect if the node had replicas, the drain
    finished, and the node has no replica of the default topic left.
    """

    words = "drain {where}"
    injected_by = "operations"
    _drain: OperationDescription | None = None

    async def inject(self) -> None:
        cluster = self.run_context.admin.cluster
        partitions = (await self.run_context.admin.admin.describe_topic(TOPIC)).partitions
        holders = sorted({NodeId(node) for partition in partitions for node in partition.replicas})
        # An undrained node stays empty, so a random choice among all nodes could drain nothing.
        (node,) = self.targets = (
            (self.run_context.rng.choice(holders),) if self.plan.target == "random" else self.choose()
        )
        had = [r.topic for r in await cluster.list_replicas(node) if r.topic]
        self.confirm_role()
        self._drain = await cluster.drain_node(node)
        drained = await self._wait_for_operation(self._drain)
        held = [r.topic for r in await cluster.list_replicas(node) if r.topic == TOPIC]
        self.proof.evidence |= {"drained": drained, "replicas_before": len(had), "replicas_left": len(held)}
        self.proof.fired = drained == "done" and bool(had) and not held

    async def heal(self) -> None:
        """A drain that has timed out is cancelled. It would otherwise finish later, and leave the node drained."""
        cluster = self.run_context.admin.cluster
        evidence = self.proof.evidence
        if self._drain is not None and "drained" not in evidence:
            with suppress(PreconditionFailed):  # it has ended meanwhile
                await cluster.cancel_operation(self._drain.operation_id)
            evidence["drained"] = await self._wait_for_operation(self._drain)
        if evidence.get("drained") != "cancelled":
            for node in self.targets:
                evidence["taken_back"] = await self._wait_for_operation(await cluster.add_node(node))

    async def _wait_for_operation(self, operation: OperationDescription) -> str:
        ended = await self.run_context.admin.cluster.wait(operation.operation_id, timeout_ms=OPERATION_MS)
        return ended.state


# -- outlived nodes ----------------------------------------------------------------------------------------------------


REMOVED_SECONDS = 90.0
FETCHED_SECONDS = 60.0
BEGUN, DONE = "fetching snapshot", "snapshot fetched"
"""The log messages of a node that fetches a snapshot."""


class ForceSnapshotFault(Fault[Outlive]):
    """Disconnects or kills a node until the other nodes have deleted the log entries that it needs to catch up."""

    words = "keep {where} offline until it needs a snapshot ({plan.manner})"
    _outage: Fault[Cut] | Fault[Kill] | None = None

    async def inject(self) -> None:
        (node,) = self.targets = self.choose()
        had = {
            r.partition: r.log_end_offset for r in await self.run_context.admin.cluster.list_replicas(node, (TOPIC,))
        }
        self._outage = _build_outage_fault(self.plan, node, self.run_context)
        self._outage.proof.role = self.proof.role
        self.injected_by = self._outage.injected_by
        await self._outage.inject()
        deadline = asyncio.get_running_loop().time() + REMOVED_SECONDS
        while not _is_behind_log_start(had, await self._log_start_offsets()):
            if asyncio.get_running_loop().time() > deadline:
                raise NotAsPlanned(
                    f"the other nodes did not delete the old log entries that node {node} needs within "
                    f"{REMOVED_SECONDS:.0f} s"
                )
            await asyncio.sleep(0.25)
        self.proof.evidence |= {"had_up_to": had, "others_begin_at": await self._log_start_offsets()}

    async def _log_start_offsets(self) -> dict[int, int]:
        try:
            return {
                bounds.partition: bounds.log_start_offset for bounds in await self.run_context.admin.list_offsets(TOPIC)
            }
        except RaftmqError:
            return {}

    async def heal(self) -> None:
        if self._outage is None:
            return
        (node,) = self.targets
        begun = self._count_in_log(BEGUN)
        done = self._count_in_log(DONE)
        await self._outage.heal()
        self.proof.evidence["away"] = self._outage.proof.evidence
        interrupted = 0
        while interrupted < self.plan.interrupt and await self._wait_for_log(BEGUN, begun):
            begun = self._count_in_log(BEGUN)
            await self.run_context.processes.kill(node)
            interrupted += 1
            await self.run_context.processes.start(node)
        fetched = await self._wait_for_log(DONE, done)
        self.proof.evidence |= {"interrupted": interrupted, "snapshots_fetched": fetched}
        is_complete = "others_begin_at" in self.proof.evidence and interrupted == self.plan.interrupt
        self.proof.fired = self._outage.proof.fired and fetched > 0 and is_complete

    def _count_in_log(self, words: str) -> int:
        """Return how often `words` appears in the node's log since the run began."""
        return self.run_context.processes.log_file(self.targets[0]).read_text(errors="replace").count(words)

    async def _wait_for_log(self, words: str, before: int) -> int:
        """Wait until the node has logged `words` more than `before` times.

        Returns the number of additional occurrences, or 0 on timeout.
        """
        await poll_until(lambda: self._count_in_log(words) > before, FETCHED_SECONDS, every_s=0.05)
        return self._count_in_log(words) - before


class InNodeForceSnapshotFault(ForceSnapshotFault, InNodeFault[Outlive]):
    """Cuts off a node until it needs a snapshot, by dropping peer messages inside the nodes, without proxies."""


def _is_behind_log_start(had: Mapping[int, int], starts: Mapping[int, int]) -> bool:
    """Return whether, in every partition of a lagging node, the cluster's log start offset (`starts`) is beyond the end
    of that node's log (`had`)."""
    return all(partition in starts and starts[partition] > end for partition, end in had.items())


def _build_outage_fault(plan: Outlive, node: NodeId, run_context: RunContext) -> Fault[Cut] | Fault[Kill]:
    if plan.manner == "kill":
        return KillFault(Kill(fault="kill", target=node, at=0), run_context)
    cut = Cut(fault="cut", shape="isolate", target=node, at=0)
    return CutFault(cut, run_context) if run_context.proxies is not None else SilenceFault(cut, run_context)
