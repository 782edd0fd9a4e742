"""One simulated node: a machine with a disk and a clock, and the process that runs on it, if one does.

The process is ``assembly.NodeCore``, as ``server`` builds it, around simulated links, a simulated driver and a store in
memory; it forms its cluster by the real exchange of ``Identify``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from random import Random
from typing import TYPE_CHECKING, Any

from raftmq import status
from raftmq.access.callers import ANONYMOUS
from raftmq.assembly import NodeCore
from raftmq.broker.dispatcher import CallDispatcher
from raftmq.broker.quotas import Allowance
from raftmq.config import NodeConfig
from raftmq.controller.disk_epochs import HistoryLost, lost_history, regain
from raftmq.controller.formation import empty_answer, join, known_formation
from raftmq.errors import NotReady, Unavailable
from raftmq.ids import BootCount, GroupId, LogIndex, NodeId, ReplicaId, StoreId, Term
from raftmq.internal.v1 import peer_pb2, transactions_pb2
from raftmq.metadata.nodes import was_removed
from raftmq.ports import Channel, PeerInfo, StorageError
from raftmq.replica.installing import SnapshotFetch
from raftmq.replica.replica import Replica
from raftmq.replica.rows import may_rebuild
from raftmq.sim.disk import DiskSpeed, DurableState, SimDriver
from raftmq.sim.links import Links
from raftmq.sim.network import Stream
from raftmq.sim.process import Process, SimClock
from raftmq.storage.memory import Disk, MemoryStore
from raftmq.transactions.transaction import Transaction

if TYPE_CHECKING:
    from raftmq.sim.cluster import SimCluster
    from raftmq.sim.network import Call


class ObservedCore(NodeCore):
    """Remembers which replicas something happened to."""

    def __init__(self, *parts: Any) -> None:
        self.touched: set[GroupId] = set()
        self.orders: dict[GroupId, Term] = {}
        """In which term each group's newest snapshot was begun; it may be resumed in later ones."""
        self.resumed = 0
        """How often it went on with a snapshot that had broken off."""
        self.ordered: Callable[[SnapshotFetch], None] = lambda order: None
        """Answer of every order to install a snapshot."""
        self.started_over = 0
        """Replicas whose log could not be read, and that began anew."""
        self.decided: Callable[[GroupId], None] = lambda group: None
        """Answer of every end of a transaction that this node begins to tell, with the coordinator's group."""
        self.told: Callable[[transactions_pb2.TransactionEnd], None] = lambda end: None
        """Answer of every end that a part on this node is told."""
        super().__init__(*parts)
        tell, self.end_part = self.transactions._tell, self._ends._end

        def ending(message: transactions_pb2.TransactionEnd, timeout_ms: int) -> Any:
            self.told(message)
            return self.end_part(message, timeout_ms)

        def telling(at: GroupId, name: str, known: Transaction) -> Any:
            self.decided(at)
            return tell(at, name, known)

        self.transactions._tell = telling  # type: ignore[method-assign]
        self._ends._end = ending  # type: ignore[method-assign]

    def keep_everything(self) -> None:
        """From now on nothing is trimmed or compacted by this node's decision, whatever topics say, now or later."""
        maintenance = self.replicas.maintenance
        maintenance.apply_settings({}, {})
        maintenance.apply_settings = lambda *settings: None  # type: ignore[method-assign]

    def group_progressed(self, group: Replica) -> None:
        super().group_progressed(group)
        self.touched.add(group.id)

    def replica_started_over(self, group: GroupId, reason: str) -> None:
        super().replica_started_over(group, reason)
        self.started_over += 1

    def snapshot_ordered(self, order: SnapshotFetch) -> None:
        super().snapshot_ordered(order)
        group = self.replicas.group(order.group)
        if group is not None and (order.from_index == 0 or order.group not in self.orders):
            self.orders[order.group] = group.node.term
        self.resumed += order.from_index > 0
        self.ordered(order)


class SimNode:
    """The machine. ``process`` is None while nothing runs on it."""

    def __init__(
        self, config: NodeConfig, cluster: SimCluster, rng: Random, store_id: StoreId, clock_rate: int
    ) -> None:
        self.number = config.node_id
        self.config = config
        self.clock = SimClock(cluster.agenda, rng.randint(1, 10**10))
        self.clock.set_rate(clock_rate)
        self.clock_rate = clock_rate
        """How fast the clock runs without a fault, in thousandths."""
        self.speed = DiskSpeed()
        self.store = MemoryStore(node=config.node_id, store_id=store_id)
        self.durable = DurableState()
        self.process: NodeProcess | None = None
        self.disks = 1
        """How many it has had so far."""
        self.losses = 0
        """How often its disk has lost what it synced."""
        self.is_put_back = False
        """Its disk is an older copy of itself, and has yet to be found out."""
        self._has_started_since = True
        """Since its disk last lost something."""
        self._held: set[GroupId] = set()
        """Whose replicas were on the disk when it did."""
        self.processes: list[NodeProcess] = []
        """All that ever ran here. Kept, so that the garbage collector ends no coroutine of theirs during the run."""
        self._rng = rng
        self._cluster = cluster

    def boot(self) -> None:
        assert self.process is None, f"node {self.number} runs already"
        if self.processes:
            self.store = self.store.reopen()
        self._has_started_since = True
        self.durable.reread(self.store)
        self.process = NodeProcess(self, self._cluster, Random(self._rng.getrandbits(64)))
        self.processes.append(self.process)
        self.process.start()

    def kill(self, *, silently: bool = False) -> None:
        """End the process, now. ``silently``: the machine goes with it, and its connections are not closed. The disk is
        left as it is: the caller decides what becomes of it."""
        process = self.process
        assert process is not None, f"node {self.number} does not run"
        process.kill()
        self.process = None
        self._cluster.network.died(process, silently)
        for call in list(process.calls):
            if silently:
                call.lost()
            else:
                call.broken()
        process.calls.clear()

    def lose_tail(self, batches: int) -> bool:
        """Power is cut, and about so many synced batches are gone, far enough back to be noticed. False: too young."""
        lost = max(batches, self.store.unmarked + 1)
        if lost > self.store.losable:
            return False
        self._lose(self.durable.rows, silently=True)
        self.store.crash(lose_synced=lost)
        return True

    def put_back(self, copy: Disk) -> None:
        """The process is killed, and the disk is an older copy of itself."""
        self._lose(self.durable.rows)
        self.store.put_back(copy)
        self.is_put_back = True

    def rot(self, replica: int, entry: int) -> bool:
        """The process is killed, and one entry of one replica, by numbers that are counted around, cannot be read any
        more. False: there is no replica that the others could do without."""
        me = ReplicaId(NodeId(self.number), self.store.identity.store_id)
        rows = [row for _, row in sorted(self.durable.rows.items()) if may_rebuild(row, me)]
        rows = [row for row in rows if self.durable.last.get(row.generation, 0) >= row.raft_start]
        if not rows:
            return False
        row = rows[replica % len(rows)]
        index = row.raft_start + entry % (self.durable.last[row.generation] - row.raft_start + 1)
        self._lose((row.group,))
        self.store.kill()
        self.store.damage(row.generation, LogIndex(index))
        return True

    def _lose(self, groups: Iterable[GroupId], *, silently: bool = False) -> None:
        """End the process: what the disk holds of `groups` will not be what it was."""
        self._held.update(groups)
        self.kill(silently=silently)
        self._has_started_since = False
        self.losses += 1

    @property
    def assembly(self) -> ObservedCore | None:
        return None if self.process is None else self.process.assembly

    @property
    def core(self) -> ObservedCore:
        """``assembly``, of a node that runs and belongs to a cluster."""
        assert self.process is not None, f"node {self.number} does not run"
        return self.process.core

    @property
    def has_ever_lost(self) -> bool:
        """Its disk has lost what it synced, or took the place of another one."""
        return self.losses > 0 or self.disks > 1

    @property
    def is_missed(self) -> bool:
        """Some replica is suspect, or not even there again, since the disk lost what it had synced."""
        rows, assembly = self.durable.rows, self.assembly
        if not self._has_started_since or any(group not in rows or rows[group].suspect for group in self._held):
            return True
        # One that has just found out has yet to write it down, and the disk may hang.
        running = {} if assembly is None else assembly.replicas.groups
        return any(group in running and running[group].row.suspect for group in self._held)

    @property
    def is_halted(self) -> bool:
        """Some replica here takes no further part."""
        assembly = self.assembly
        return assembly is not None and any(group.halted for group in assembly.replicas.groups.values())

    def describe(self) -> str:
        """For people: the process and its replicas."""
        process = self.process
        if process is None:
            return f"node {self.number}: down"
        head = f"node {self.number}: boot {process.info.boot}" + (" PAUSED" if process.is_paused else "")
        if process.assembly is None:
            return f"{head}, in no cluster yet: {process.waiting_for}"
        lines = [head]
        for group_id, group in process.assembly.replicas.groups.items():
            status_ = group.node.status()
            lines.append(
                f"    group {group_id}: {status_.role.value} term {status_.term} leader "
                f"{'-' if status_.leader is None else status_.leader.node} last {status_.last_index} "
                f"persisted {status_.persisted_index} commit {status_.commit_index} applied {status_.applied_index} "
                f"high watermark {group.machine.next_offset}"
                + (" SUSPECT" if status_.suspect else "")
                + (f" HALTED: {group.halted}" if group.halted else "")
            )
        return "\n".join(lines)


class NodeProcess(Process):
    """The process on a node, from one boot to its end."""

    def __init__(self, node: SimNode, cluster: SimCluster, rng: Random) -> None:
        identity = node.store.identity
        name = f"n{node.number}.{identity.boot_count}" + "'" * (node.disks - 1)
        super().__init__(cluster.agenda, name, node.clock, rng)
        self.node = node
        self.number = node.number
        self.info = PeerInfo(NodeId(node.number), identity.store_id, identity.boot_count)
        self.assembly: ObservedCore | None = None
        self.driver: SimDriver | None = None
        self.links: Links | None = None
        self.has_lost_history = False
        self.waiting_for = "nothing asked yet"
        self.calls: dict[Call, None] = {}
        self._streams: dict[tuple[int, Channel], Stream] = {}
        self._boots: dict[ReplicaId, BootCount] = {}
        self._network = cluster.network
        self._cluster = cluster
        self._me = ReplicaId(NodeId(node.number), identity.store_id)
        # A disk that was put back counts its starts from there: the name alone may be that of an earlier process.
        self._secrets = Random(f"secrets of {self.name}, process {len(node.processes)}")
        self._seed = known_formation(node.store, node.config.cluster.cluster)

    @property
    def core(self) -> ObservedCore:
        """``assembly``, of a process that belongs to a cluster."""
        assert self.assembly is not None, f"{self.name} is in no cluster"
        return self.assembly

    def start(self) -> None:
        self.loop.create_task(self._guarded())

    async def _guarded(self) -> None:
        try:
            await self._main()  # made here: who is killed before its first step must leave no coroutine behind
        except HistoryLost:
            self._cluster.starts_anew(self)
        except StorageError as error:
            self.storage_failed(error)
        except Exception as error:  # noqa: BLE001  the end of the process's main coroutine is a finding
            self.loop.failures.append(error)

    async def _main(self) -> None:
        config, store = self.node.config, self.node.store
        formation = self._seed
        if formation is None:
            formation = await join(config, self._me, store, self.identify, self._waits)
            self._seed = formation
        if lost_history(store) is not None:
            self.has_lost_history = True
            await regain(config, formation, self._me, store, self.identify, self._waits)
            self.node.is_put_back = False
            raise HistoryLost
        self.driver = SimDriver(self, Random(self.rng.getrandbits(64)))
        links = self.links = Links(self._network, self, Random(self.rng.getrandbits(64)))
        assembly = ObservedCore(
            config, formation, store, links, self.driver, self.driver.wake, self.clock,
            Random(self.rng.getrandbits(64)), self._secrets.randbytes,
        )  # fmt: skip
        assembly.touched = set(assembly.replicas.groups)
        self._cluster.plan.tune(assembly)
        self.assembly = assembly
        self._cluster.booted(self)
        assembly.start()
        self.driver.start(assembly.replicas)
        await assembly.upkeep()

    def storage_failed(self, error: BaseException) -> None:
        self._cluster.failed(self, error)

    def _waits(self, reason: str) -> None:
        self.waiting_for = reason

    def after_turn(self) -> None:
        assembly = self.assembly
        groups: set[GroupId] = set() if assembly is None else assembly.touched
        if assembly is not None and groups:
            assembly.touched = set()
        self._cluster.turned(self, groups)

    # -- what other nodes send ---------------------------------------------------------------------------------------

    def accept(self, stream: Stream) -> bool:
        """A hello arrived. Of two streams of one (node, channel) the newer one counts; an old boot is over."""
        peer = stream.dialer.source.info
        if self.core.has_removed(peer.node):
            return False
        replica = ReplicaId(peer.node, peer.store)
        newest = self._boots.get(replica, 0)
        if peer.boot < newest:
            return False
        if peer.boot > newest:
            self._boots[replica] = peer.boot
            for channel in Channel:
                self._streams.pop((peer.node, channel), None)
        self._streams[peer.node, stream.dialer.channel] = stream
        return True

    def takes(self, stream: Stream) -> bool:
        """Frames of this stream are still wanted."""
        dialer = stream.dialer
        return self._streams.get((dialer.source.info.node, dialer.channel)) is stream

    def started(self, caller: int) -> ObservedCore:
        """For the peer listener, whom node `caller` calls. Raises NotReady, and PreconditionFailed for one that was
        removed."""
        if self.assembly is None:
            raise NotReady("this node is still starting")
        if self.assembly.has_removed(NodeId(caller)):
            raise was_removed(NodeId(caller))
        return self.assembly

    async def serve_client(self, method: str, request: bytes, remaining_ms: float) -> bytes:
        """What the client listener does. Raises RaftmqError."""
        return await self._client_calls().serve(method, request, remaining_ms, ANONYMOUS)

    async def serve_client_stream(self, method: str, request: bytes) -> list[bytes]:
        """Serve a stream that has a single request, and return all its answers. Raises RaftmqError."""
        calls, answers = self._client_calls(), list[bytes]()

        async def requests() -> AsyncIterator[bytes]:
            yield request

        async def send(answer: bytes) -> None:
            answers.append(answer)

        allowance = Allowance(calls.quotas, self.core.host.budget, "", method)
        await calls.serve_stream(method, requests(), send, allowance, ANONYMOUS)
        return answers

    def _client_calls(self) -> CallDispatcher:
        if self.assembly is None:
            raise status.decode("UNAVAILABLE", "no listener yet", ())
        return self.assembly.calls

    # -- forming a cluster -------------------------------------------------------------------------------------------

    async def identify(
        self, host: str, port: int, request: peer_pb2.IdentifyRequest, timeout_s: float
    ) -> peer_pb2.IdentifyResponse:
        """Ask who listens at an address. Raises RaftmqError."""
        node = NodeId((port - PEER_PORT) % MOVED)

        async def serve(target: NodeProcess) -> bytes:
            if not target.listens_at(port):
                raise Unavailable("no process listens there")
            return target.identified(request).SerializeToString()

        data = await self._network.call(self, node, serve, timeout_s)
        return peer_pb2.IdentifyResponse.FromString(data)

    def listens_at(self, peer_port: int) -> bool:
        return peer_port == self.node.config.entry.peer_port

    def identified(self, request: peer_pb2.IdentifyRequest) -> peer_pb2.IdentifyResponse:
        if self._seed is None:
            return empty_answer(self._me, self.node.config.cluster.seed_digest)
        if self.assembly is not None:
            return self.assembly.identified(request)
        return self._seed.answer(self._me, lost_history=self.has_lost_history)


PEER_PORT = 20_000
"""Node n is dialled at this port plus n ..."""
MOVED = 1_000
"""... and so much more each time that it has moved."""
CLIENT_PORT = 10_000
