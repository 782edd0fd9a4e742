"""Injects the faults of a run.

Each starts at its scheduled time and heals after its duration, and ``heal`` ends them all.

Except for ``lost_entries``, faults stay within the limits of raftmq's guarantees. Only one disk at a time loses synced
data, and only while no replica is *suspect*, that is, still recovering from such a loss. The loss always reaches back
past the sync checkpoint, which records how far the log was synced, because a smaller loss cannot be detected.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.errors import RaftmqError
from raftmq.internal.v1.transactions_pb2 import TransactionEnd
from raftmq.node.controller.disk_rollback_detection import EPOCHS_KEY, EpochsRow
from raftmq.node.replica.snapshots.installer import SnapshotFetch
from raftmq.testing.sim.faults.file_damage import damage_a_file
from raftmq.testing.sim.faults.lost_entries import LostEntries
from raftmq.testing.sim.scenarios.overload import Overload
from raftmq.testing.sim.scenarios.scenario_generator import KINDS, ScheduledFault
from raftmq.testing.sim.world.disk import DiskSpeed
from raftmq.testing.sim.world.memory_store import Disk
from raftmq.testing.sim.world.network import CutMode
from raftmq.testing.sim.world.node import NodeProcess, SimNode
from raftmq.testing.sim.world.process import TURN_MICROS

if TYPE_CHECKING:
    from raftmq.testing.sim.world.cluster import SimCluster

SLOW_READ = (20_000, 200_000)
_CUTS = (CutMode.DROP, CutMode.HOLD, CutMode.REFUSE, CutMode.DROP)


class Faults:
    """Executes the scheduled faults of a simulation. ``fired`` counts those that had an effect, by kind."""

    def __init__(self, cluster: SimCluster, rng: Random) -> None:
        self.fired: Counter[str] = Counter()
        self._cluster = cluster
        self._agenda = cluster.agenda
        self._network = cluster.network
        self._rng = rng
        self._healed = False
        self._fast = cluster.network.conditions.latency
        self._lost_entries = LostEntries(cluster)
        self._does: dict[str, Callable[[ScheduledFault], bool]] = {kind: getattr(self, f"_{kind}") for kind in KINDS}

    def schedule(self, steps: Sequence[ScheduledFault]) -> None:
        for step in steps:
            self._agenda.after(step.at, self._begin, step)

    def _begin(self, step: ScheduledFault) -> None:
        if not self._healed and self._does[step.kind](step):
            self.fired[step.kind] += 1
            self._cluster.trace_event("fault", f"{step.kind} {step.length} {step.picks}")

    def heal(self) -> None:
        """End all faults: restore the links, reset the clock rates, and start every process."""
        self._healed = True
        self._network.heal_all()
        self._network.conditions.latency = self._fast
        unruly = self._network.conditions.has_peer_message_faults
        self._network.conditions.disable_faults()
        for node in self._nodes:
            node.speed.hung = node.speed.full = False
            node.speed.sync = self._cluster.plan.sync
            node.speed.read = DiskSpeed().read
            node.store.corrupt_next_read(None)
            node.store.disk.files.fails_next_sync = False
            node.store.disk.files.read_error_rate = 0.0
            node.store.refuses_reads = False
            node.clock.set_rate(node.clock_rate)
            if node.needs_restart:
                # The log was unreadable. The error is transient, as with a bad cable, so a restart repairs it.
                node.kill()
                node.store.kill()
            if node.process is not None:
                node.process.turn_micros = TURN_MICROS
            if node.process is None:
                node.boot()
            elif node.process.is_paused:
                node.process.resume()
            else:
                node.process.reschedule_timer()
            if node.process is not None and node.process.links is not None:
                node.process.post(node.process.links.redial_all_now)
        if unruly:
            self._network.reset_all_streams()

    def _later(self, delay: int, call: Callable[..., None], *args: object) -> None:
        """Schedule a call, which is skipped if all faults have been healed by then."""
        self._agenda.after(delay, lambda: None if self._healed else call(*args))

    # -- choosing ----------------------------------------------------------------------------------------------------

    @property
    def _nodes(self) -> list[SimNode]:
        return list(self._cluster.nodes.values())

    def _some_node(self, pick: int) -> SimNode:
        return self._nodes[pick % len(self._nodes)]

    def _victim(self, step: ScheduledFault) -> SimNode:
        """Choose a node, preferring the leader of a Raft group."""
        if step.picks[1] % 3:
            leader = self._leader(step.picks[0])
            if leader is not None:
                return leader
        return self._some_node(step.picks[0])

    def _leader(self, pick: int) -> SimNode | None:
        """Choose the leader of a Raft group. One time in four, this is the controller's leader."""
        led = [
            (group, node)
            for node in self._nodes
            if node.node_core is not None
            for group in node.node_core.replicas.led_groups()
        ]
        if pick % 4 == 0:
            led = [pair for pair in led if pair[0] == CONTROLLER_GROUP] or led
        return led[pick // 4 % len(led)][1] if led else None

    def _minority(self, pick: int) -> list[SimNode]:
        nodes = self._nodes
        size = max(1, (len(nodes) - 1) // 2)
        start = pick % len(nodes)
        return [nodes[(start + step) % len(nodes)] for step in range(size)]

    def _stop(self, node: SimNode, step: ScheduledFault, *, power: bool) -> bool:
        if node.process is None:
            return False
        node.kill(silently=power and bool(step.picks[2] & 1))
        if power:
            node.store.crash(self._rng if step.picks[2] & 2 else None)
        else:
            node.store.kill()
        self._later(step.length, self._cluster.restart_if_stopped, node)
        return True

    # -- disks -------------------------------------------------------------------------------------------------------

    def _slow_disk(self, step: ScheduledFault) -> bool:
        node = self._victim(step)
        node.speed.sync = (10_000, 20_000 + step.picks[2] * 10)
        self._later(step.length, setattr, node.speed, "sync", self._cluster.plan.sync)
        return True

    def _hung_disk(self, step: ScheduledFault) -> bool:
        node = self._victim(step)
        node.speed.hung = True
        self._later(step.length, setattr, node.speed, "hung", False)
        return True

    def _stalled_write(self, step: ScheduledFault) -> bool:
        """Simulate a RocksDB write stall, or a full disk on which all writes wait for free space."""
        node = self._victim(step)
        if step.picks[2] & 1:
            node.store.stall_next_write()
            return True
        node.speed.full = True
        self._later(step.length, setattr, node.speed, "full", False)
        return True

    def _failed_write(self, step: ScheduledFault) -> bool:
        node = self._victim(step)
        if node.process is None:
            return False
        node.store.fail_next_write()
        return True

    def _failed_sync(self, step: ScheduledFault) -> bool:
        node = self._victim(step)
        if node.process is None:
            return False
        if self._cluster.plan.segments is not None and step.picks[2] & 1:
            node.store.disk.files.fails_next_sync = True
        else:
            node.store.fail_next_sync()
        return True

    def storage_failed(self, node: SimNode) -> None:
        """Crash a node whose write or sync failed, and schedule its restart. Unsynced data may or may not survive."""
        node.kill()
        node.store.crash(self._rng)
        self._agenda.after(self._rng.randint(50_000, 500_000), self._cluster.restart_if_stopped, node)

    def _lost_tail(self, step: ScheduledFault) -> bool:
        """Cut a node's power, and make its disk lose the last few write batches although they were synced."""
        node = self._some_node(step.picks[0])
        if not self._may_lose(node):
            return False
        leader = self._leader(step.picks[0])
        if not node.lose_synced_writes(1 + step.picks[1] % 20):
            return False
        self._later(step.length, self._cluster.restart_if_stopped, node)
        if step.picks[2] & 8 and leader is not None and leader is not node:
            # The remaining nodes now need the node that lost data for a majority.
            self._stop(leader, ScheduledFault(0, "kill", 4 * step.length, step.picks), power=False)
        return True

    def _trap(self, step: ScheduledFault) -> bool:
        """Cut a node's power at a critical point: between a write and its sync, or between the sync and the response.

        It restarts immediately or after a delay.
        """
        process = self._victim(step).process
        if process is None or process.driver is None:
            return False
        wanted = ("written", "synced")[step.picks[0] & 1]
        left = step.picks[1] % 20

        def dies(moment: str) -> bool:
            nonlocal left
            if moment != wanted or self._healed:
                return False
            left -= 1
            if left >= 0:
                return False
            length = step.length if step.picks[2] & 4 else 1_000
            self._stop(process.node, ScheduledFault(0, "trap", length, step.picks), power=True)
            return True

        process.driver.trap = dies
        return True

    def _any_replica_suspect(self) -> bool:
        return any(
            node.is_put_back or node.has_unrecovered_replica or any(row.suspect for row in node.durable.rows.values())
            for node in self._nodes
        )

    def _may_lose(self, node: SimNode) -> bool:
        """Return whether a fault may destroy synced data on this node's disk without risking committed records.

        This requires at least three replicas, because with two the majority needs both.
        """
        return (
            node.process is not None and not self._any_replica_suspect() and self._cluster.plan.replication_factor >= 3
        )

    def _torn_write(self, step: ScheduledFault) -> bool:
        """Cut the power during a write.

        Unsynced batches survive up to the torn one, which the next start truncates along with everything after it.
        """
        node = self._victim(step)
        if node.process is None or not node.store.unsynced_batches:
            return False
        node.kill(silently=bool(step.picks[2] & 1))
        node.store.crash(torn=step.picks[1])
        self._later(step.length, self._cluster.restart_if_stopped, node)
        return True

    def _corrupt_log(self, step: ScheduledFault) -> bool:
        """Imitate a flipped bit in the synced part of the write-ahead log, by cutting the power and losing its last
        batches.

        A real recovery silently stops at such damage, and only the sync checkpoint reveals the loss.
        """
        node = self._some_node(step.picks[0])
        if not self._may_lose(node) or not node.lose_synced_writes(1 + step.picks[1] % 64):
            return False
        self._later(step.length, self._cluster.restart_if_stopped, node)
        return True

    def _rotten_log(self, step: ScheduledFault) -> bool:
        """Make a synced entry permanently unreadable.

        Once the node finds it, at its next start or later, it repairs the file or rebuilds the replica.
        """
        node = self._some_node(step.picks[0])
        if (
            node.process is None
            or self._any_replica_suspect()
            or not node.kill_and_corrupt_entry(step.picks[1], step.picks[2])
        ):
            return False
        self._later(step.length, self._cluster.restart_if_stopped, node)
        return True

    def _rotten_files(self, step: ScheduledFault) -> bool:
        """Damage a segment file of a running node. This may hit all nodes at once, but never the last intact copy."""
        node = self._victim(step)
        if any(other.is_put_back or other.store.refuses_reads for other in self._nodes):
            return False
        return damage_a_file(node, (other for other in self._nodes if other is not node), Random(repr(step.picks)))

    def _read_errors(self, step: ScheduledFault) -> bool:
        """Make some or all reads of segment files fail for a while, and sometimes those of the database too, on one
        node or on all. The data stays intact."""
        if self._cluster.plan.segments is None:
            return False
        for node in self._nodes if step.picks[2] % 4 == 0 else [self._victim(step)]:
            files = node.store.disk.files
            files.read_error_rate = 1.0 if step.picks[0] % 2 else 0.3
            self._later(step.length, setattr, files, "read_error_rate", 0.0)
            if step.picks[0] % 4 == 1:
                node.store.refuses_reads = True
                self._later(step.length, setattr, node.store, "refuses_reads", False)
        return True

    def _lost_entry(self, step: ScheduledFault) -> bool:
        """Destroy every copy of an entry, once the nodes have had time to store their state."""

        def destroy() -> None:
            self._cluster.checker.states["entries lost everywhere"] += self._lost_entries.corrupt_all_copies(
                Random(repr(step))
            )

        self._lost_entries.prepare()
        self._later(step.length, destroy)
        return True

    def _old_copy(self, step: ScheduledFault) -> bool:
        """Copy a node's disk, restart the node, and later roll the disk back to that copy, as a restored VM snapshot
        would.

        Half of the time, one other node is then killed for a while.
        """
        node = self._some_node(step.picks[0])
        if not self._may_lose(node):
            return False
        copy = node.store.disk.copy()
        self._stop(node, replace(step, length=1_000), power=False)
        self._later(step.length + 1_000, self._put_back, node, copy, step)
        return True

    def _put_back(self, node: SimNode, copy: Disk, step: ScheduledFault) -> None:
        others = [other for other in self._nodes if other is not node]
        if (
            node.process is None
            or self._any_replica_suspect()
            or not all(_can_detect_rollback(o, node, copy) for o in others)
        ):
            return  # the rollback would be undetectable
        node.put_back(copy)
        self._cluster.checker.states["disks put back"] += 1
        self._later(step.picks[1] * 4, self._cluster.restart_if_stopped, node)
        if step.picks[2] & 8:
            # The remaining nodes now need the node that lost data for a majority.
            down = others[step.picks[2] % len(others)]
            self._stop(down, ScheduledFault(0, "kill", 4 * step.length, step.picks), power=False)

    def _corrupt_read(self, step: ScheduledFault) -> bool:
        """Corrupt the next read.

        A replica halts until its process restarts, a reader gets DATA_LOSS, and the corrupt data is never served.
        """
        node = self._victim(step)
        if node.process is None:
            return False
        node.store.corrupt_next_read(step.picks[1])
        return True

    def _slow_reads(self, step: ScheduledFault) -> bool:
        node = self._victim(step)
        fast = node.speed.read
        node.speed.read = SLOW_READ
        self._later(step.length, setattr, node.speed, "read", fast)
        return fast != SLOW_READ

    # -- processes ---------------------------------------------------------------------------------------------------

    def _kill(self, step: ScheduledFault) -> bool:
        return self._stop(self._victim(step), step, power=False)

    def _power(self, step: ScheduledFault) -> bool:
        return self._stop(self._victim(step), step, power=True)

    def _kill_many(self, step: ScheduledFault, *, power: bool = False) -> bool:
        """Kill a majority of the nodes, or all of them."""
        count = len(self._nodes) if step.picks[1] & 1 else len(self._nodes) // 2 + 1
        start = step.picks[0] % len(self._nodes)
        nodes = [self._nodes[(start + offset) % len(self._nodes)] for offset in range(count)]
        return sum(self._stop(node, step, power=power) for node in nodes) > 0

    def _power_many(self, step: ScheduledFault) -> bool:
        return self._kill_many(step, power=True)

    def _crash_loop(self, step: ScheduledFault) -> bool:
        """Kill a node repeatedly, even while it recovers."""
        node = self._some_node(step.picks[0])
        gap = step.length // 8 + 5_000

        def once(left: int) -> None:
            short = ScheduledFault(0, "power", gap // 2, step.picks)
            self._stop(node, short, power=bool(step.picks[1] & 1))
            if left:
                self._later(gap, once, left - 1)

        once(4)
        return True

    def _pause(self, step: ScheduledFault) -> bool:
        return self._freeze(self._victim(step), step)

    def _pause_many(self, step: ScheduledFault) -> bool:
        return sum(self._freeze(node, step) for node in self._nodes) > 0

    def _freeze(self, node: SimNode, step: ScheduledFault) -> bool:
        process = node.process
        if process is None or process.is_paused:
            return False
        process.pause()
        self._network.on_process_paused(process)
        self._later(step.length, process.resume)
        return True

    def _starved(self, step: ScheduledFault) -> bool:
        """Starve one node or all of them of CPU time for a long period."""
        rng = Random(f"starved {step.picks}")
        nodes = self._nodes if step.picks[0] % 4 else [self._victim(step)]
        longest = self._cluster.plan.election_ms * (300 + step.picks[1] % 2_000)
        end = self._agenda.now + step.length

        def wait(node: SimNode) -> None:
            process = node.process
            if process is not None and not process.is_paused and self._agenda.now < end:
                process.pause()
                self._later(rng.randrange(longest), run, node, process)
            elif self._agenda.now < end:
                self._later(longest, wait, node)

        def run(node: SimNode, process: NodeProcess) -> None:
            process.resume()
            self._later(rng.randrange(1_000, 50_000), wait, node)

        for node in nodes:
            wait(node)
        return True

    def _overloaded(self, step: ScheduledFault) -> bool:
        """Simulate a long CPU overload on all machines, which delays every event loop iteration."""
        Overload(self._cluster, step.picks[0]).begin(step.length)
        return True

    # -- links -------------------------------------------------------------------------------------------------------

    def _cut(self, pairs: Sequence[tuple[int, int]], step: ScheduledFault) -> bool:
        how = _CUTS[step.picks[2] % len(_CUTS)]
        pairs = [pair for pair in pairs if pair[0] != pair[1] and self._network.find_cut(*pair) is None]
        for source, target in pairs:
            self._network.cut(source, target, how)
        for source, target in pairs:
            self._later(step.length, self._network.heal, source, target)
        return bool(pairs)

    def _split(self, left: Sequence[SimNode], step: ScheduledFault) -> bool:
        numbers = {node.number for node in left}
        others = [node.number for node in self._nodes if node.number not in numbers]
        return self._cut([pair for a in sorted(numbers) for b in others for pair in ((a, b), (b, a))], step)

    def _isolate(self, step: ScheduledFault) -> bool:
        """Isolate a node.

        Its clock may also be slowed, so that it keeps leading after the others have elected a new leader.
        """
        victim = self._victim(step)
        if step.picks[0] & 3 == 3:
            self._run_clock(victim, 500, step.length)
        return self._split([victim], step)

    def _deposed(self, step: ScheduledFault) -> bool:
        """Cut a leader off from its peers but not from clients, and almost stop its clock.

        It believes that it leads long after the others have elected a new leader.
        """
        leader = self._leader(step.picks[0] | 1)
        if leader is None:
            return False
        election = self._cluster.plan.election_ms * 1000
        step = replace(step, length=election * 3 + step.picks[1] % (election * 4))
        self._run_clock(leader, 50, step.length)
        return self._split([leader], step)

    def _halves(self, step: ScheduledFault) -> bool:
        return self._split(self._minority(step.picks[0]), step)

    def _one_way(self, step: ScheduledFault) -> bool:
        """Cut a node's links in one direction only."""
        victim = self._victim(step).number
        others = [node.number for node in self._nodes]
        if step.picks[0] & 8:
            return self._cut([(victim, other) for other in others], step)
        return self._cut([(other, victim) for other in others], step)

    def _one_link(self, step: ScheduledFault) -> bool:
        a = self._some_node(step.picks[0]).number
        b = self._some_node(step.picks[1]).number
        return self._cut([(a, b)] if step.picks[0] & 16 else [(a, b), (b, a)], step)

    def _bridge(self, step: ScheduledFault) -> bool:
        """Split the cluster into two sides that are connected through only one node."""
        nodes = self._nodes
        bridge = step.picks[0] % len(nodes)
        rest = [node.number for position, node in enumerate(nodes) if position != bridge]
        left = rest[: len(rest) // 2]
        right = rest[len(rest) // 2 :]
        return self._cut([pair for a in left for b in right for pair in ((a, b), (b, a))], step)

    def _ring(self, step: ScheduledFault) -> bool:
        """Cut the link from each node to the next one, in that direction only."""
        numbers = [node.number for node in self._nodes]
        return self._cut([(a, numbers[(i + 1) % len(numbers)]) for i, a in enumerate(numbers)], step)

    def _flapping(self, step: ScheduledFault) -> bool:
        """Cut and restore a link at about the period of an election."""
        a = self._some_node(step.picks[0]).number
        b = self._some_node(step.picks[0] + 1).number
        period = max(20_000, self._cluster.plan.election_ms * (200 + step.picks[1] % 1200))

        def flap(left: int) -> None:
            self._cut([(a, b), (b, a)], ScheduledFault(0, "flap", period // 2, step.picks))
            if left:
                self._later(period, flap, left - 1)

        flap(4)
        return a != b

    def _cut_client(self, step: ScheduledFault) -> bool:
        """Cut a client off from a node, which may be the leader that it knows."""
        clients = sorted(self._cluster.clients)
        if not clients:
            return False
        return self._cut([(clients[step.picks[0] % len(clients)], self._victim(step).number)], step)

    def _slow_network(self, step: ScheduledFault) -> bool:
        conditions = self._network.conditions
        conditions.latency = (1_000, 5_000 + step.picks[0] % (self._cluster.plan.election_ms * 600))
        self._later(step.length, setattr, conditions, "latency", self._fast)
        return True

    def _lossy_calls(self, step: ScheduledFault) -> bool:
        conditions = self._network.conditions
        usual = self._cluster.plan.conditions.call_loss
        conditions.call_loss = 0.3
        self._later(step.length, setattr, conditions, "call_loss", usual)
        return True

    # -- clocks, leaders ---------------------------------------------------------------------------------------------

    def _clock_rate(self, step: ScheduledFault) -> bool:
        self._run_clock(self._victim(step), 500 + step.picks[2] % 1500, step.length)
        return True

    def _run_clock(self, node: SimNode, per_mille: int, length: int) -> None:

        def run_at(rate: int) -> None:
            node.clock.set_rate(rate)
            if node.process is not None:
                node.process.reschedule_timer()

        run_at(per_mille)
        self._later(length, run_at, node.clock_rate)

    def _clock_jump(self, step: ScheduledFault) -> bool:
        """Advance the monotonic clock as after a suspend, so that all timers are due at once."""
        node = self._victim(step)
        node.clock.jump(self._cluster.plan.election_ms * (100 + step.picks[1] % 3_000))
        if node.process is not None:
            node.process.reschedule_timer()
        return True

    def _wall_jump(self, step: ScheduledFault) -> bool:
        delta = (step.picks[1] - 32_768) * 220
        self._victim(step).clock.jump_wall(delta)
        return True

    def _orphaned_install(self, step: ScheduledFault) -> bool:
        """Depose the leader soon after a replica next requests a snapshot, by a leadership transfer, a crash or a
        network partition."""
        assemblies = self._cluster.node_cores

        def on_ordered(order: SnapshotFetch) -> None:
            for node_core in assemblies:
                node_core.ordered = lambda order: None
            self._later(1 + step.length // 8, self._orphan, step, order.group)

        for node_core in assemblies:
            node_core.ordered = on_ordered
        return bool(assemblies)

    def _orphaned_end(self, step: ScheduledFault) -> bool:
        """Depose the transaction coordinator soon after its next commit or abort decision, so that its successor must
        notify the partitions."""
        assemblies = self._cluster.node_cores

        def on_decided(group: GroupId) -> None:
            for node_core in assemblies:
                node_core.decided = lambda group: None
            self._later(1 + step.length // 16, self._orphan, step, group)

        for node_core in assemblies:
            node_core.decided = on_decided
        return bool(assemblies)

    def _late_ends(self, step: ScheduledFault) -> bool:
        """Start to redeliver transaction coordinators' commit and abort messages to partition leaders, each after a
        random delay of at most ``step.length``.

        This imitates an attempt that the coordinator had given up on.
        """
        rng = Random(f"late ends {step.picks}")
        assemblies = self._cluster.node_cores

        def again(end: TransactionEnd) -> None:
            for node in self._cluster.serving_leaders(end.raft_group):
                assert node.process is not None and node.node_core is not None  # noqa: PT018
                self._cluster.checker.states["ends of transactions that came late"] += 1
                self._cluster.spawn(node.process, node.node_core.end_part(end, self._cluster.plan.election_ms))

        for node_core in assemblies:
            node_core.told = lambda end: self._later(1 + rng.randrange(step.length), again, end)
        return bool(assemblies)

    def _orphan(self, step: ScheduledFault, group: GroupId) -> None:
        leaders = [node for node in self._nodes if node.node_core is not None and node.node_core.replicas.leads(group)]
        for leader in leaders:
            if step.picks[0] % 6 < 4:
                self._hand_over(leader, group)
            elif step.picks[0] % 6 == 4:
                self._stop(leader, replace(step, length=step.length + 100_000), power=False)
            else:
                self._split([leader], replace(step, length=3_000 * self._cluster.plan.election_ms))

    def _transfer(self, step: ScheduledFault) -> bool:
        node = self._leader(step.picks[0])
        if node is None or node.node_core is None:
            return False
        led = node.node_core.replicas.led_groups()
        return self._hand_over(node, led[step.picks[1] % len(led)])

    def _hand_over(self, node: SimNode, group: GroupId) -> bool:
        if node.node_core is None or node.process is None or node.process.is_paused:
            return False
        node_core = node.node_core

        def transfer() -> None:
            try:
                node_core.replicas.transfer(group, None)
            except RaftmqError as error:
                self._cluster.trace_event("fault", f"transfer refused {error.reason}")

        node.process.post(transfer)
        return True


def _can_detect_rollback(other: SimNode, node: SimNode, copy: Disk) -> bool:
    """Return whether node `other` could detect that `node` was rolled back to the old disk image `copy`.

    It can if it has stored an epoch of that disk which is missing from the copy.
    """
    witness = other.store.identity.store_id
    disk = node.store.identity.store_id
    held = EpochsRow.decode(other.store.disk.node_value(EPOCHS_KEY)).witnessed.get(disk)
    shown = EpochsRow.decode(copy.node_value(EPOCHS_KEY)).shown.get(witness)
    return held is not None and (shown is None or held not in (shown.confirmed, shown.pending))
