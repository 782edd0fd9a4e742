"""One simulated node: a machine with a disk and a clock, and the process that runs on it.

The process is a ``NodeCore``, built as the server builds it but with simulated links, a simulated driver and an
in-memory store. It forms its cluster through the real ``Identify`` exchange.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from itertools import count
from random import Random
from typing import TYPE_CHECKING, Any

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.principals import ANONYMOUS
from raftmq.common.ids import BootCount, Generation, GroupId, LogIndex, NodeId, ReplicaId, StoreId, Term
from raftmq.config import NodeConfig
from raftmq.core.metadata.nodes import node_removed_error
from raftmq.core.raft.membership import majority, voter_sets
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.transactions.transaction import Transaction
from raftmq.errors import NotReady, Unavailable
from raftmq.internal.v1 import peer_pb2, transactions_pb2
from raftmq.node import peers
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.overload import work_class_of
from raftmq.node.broker.dispatch.streaming_rpc import Send
from raftmq.node.broker.security.quotas import StreamAllowance
from raftmq.node.controller.cluster_bootstrap import empty_identify_response, join, stored_cluster_identity
from raftmq.node.controller.disk_rollback_detection import HistoryLost, prepare_rejoin, rollback_reason
from raftmq.node.io_interfaces import Channel, PeerInfo, ReplicaRow, StorageError
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.installer import SnapshotFetch
from raftmq.node.replica_events import NodeEvents
from raftmq.node.scheduling.scheduler import BUDGET_S, Flow, Scheduler
from raftmq.node.storage.segments.store import SegmentedStore
from raftmq.node.wiring import NodeCore
from raftmq.protocols.listener import FrontEnd
from raftmq.server.front_ends import FrontEnds
from raftmq.testing.sim.world.disk import DiskSpeed, DurableState, SimDriver
from raftmq.testing.sim.world.memory_store import Disk, MemoryStore
from raftmq.testing.sim.world.network import Stream
from raftmq.testing.sim.world.object_store import SimObjectStore
from raftmq.testing.sim.world.peer_connections import Links
from raftmq.testing.sim.world.process import Process, SimClock
from raftmq.testing.sim.world.segment_mover import SimCheckpointThread
from raftmq.testing.sim.world.sockets import SimSocket

if TYPE_CHECKING:
    from raftmq.testing.sim.world.cluster import SimCluster
    from raftmq.testing.sim.world.network import Call


STEPS_PER_PASS = 50
"""Steps take no virtual time, so the scheduler's clock counts how often it is read. This many readings are a budget."""


class ObservedCore(NodeCore):
    """A broker core (``NodeCore``) that records which replicas changed, and has hooks for fault injection."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.touched: set[GroupId] = set()
        self.orders: dict[GroupId, Term] = {}
        """The term in which each group's latest snapshot transfer began. It may be resumed in later terms."""
        self.resumed = 0
        """The number of interrupted snapshots that were resumed."""
        self.ordered: Callable[[SnapshotFetch], None] = lambda order: None
        """Called for every request to install a snapshot."""
        self.started_over = 0
        """The number of replicas that were reset because their log was unreadable."""
        self.decided: Callable[[GroupId], None] = lambda group: None
        """Called with the coordinator's group when this node starts to send a transaction's end to its partitions."""
        self.told: Callable[[transactions_pb2.TransactionEnd], None] = lambda end: None
        """Called for every transaction end that a partition on this node receives."""
        super().__init__(*args, **kwargs)
        self.client_flow = Flow(self.scheduler, "simulated", "grpc")
        """The flow of all simulated gRPC calls, which have no connections."""
        tell = self.transactions._start_sending_markers
        self.end_part = self._ends._apply_marker

        def observe_end(message: transactions_pb2.TransactionEnd, timeout_ms: int) -> Any:
            self.told(message)
            return self.end_part(message, timeout_ms)

        def observe_decision(raft_group: GroupId, name: str, transaction: Transaction) -> Any:
            self.decided(raft_group)
            return tell(raft_group, name, transaction)

        self.transactions._start_sending_markers = observe_decision  # type: ignore[method-assign]
        self._ends._apply_marker = observe_end  # type: ignore[method-assign]

    def _build_events(self, config: NodeConfig, links: peers.Links) -> NodeEvents:
        return _ObservedEvents(self, config, links)

    def disable_log_cleanup(self) -> None:
        """Turn off retention and log compaction on this node, whatever the current or future topic settings are."""
        maintenance = self.maintenance
        maintenance.apply_settings({}, {})
        maintenance.apply_settings = lambda *settings: None  # type: ignore[method-assign]


class _ObservedEvents(NodeEvents):
    """Records replica events in an ``ObservedCore``."""

    def __init__(self, core: ObservedCore, config: NodeConfig, links: peers.Links) -> None:
        super().__init__(core, config, links)
        self._core = core

    def on_group_progressed(self, replica: Replica) -> None:
        super().on_group_progressed(replica)
        self._core.touched.add(replica.id)

    def on_replica_started_over(self, group: GroupId, reason: str) -> None:
        super().on_replica_started_over(group, reason)
        self._core.started_over += 1

    def snapshot_ordered(self, order: SnapshotFetch) -> None:
        super().snapshot_ordered(order)
        group = self._core.replicas.group(order.group)
        if group is not None and (order.from_index == 0 or order.group not in self._core.orders):
            self._core.orders[order.group] = group.node.term
        self._core.resumed += order.from_index > 0
        self._core.ordered(order)


class SimNode:
    """A simulated machine. ``process`` is None while nothing runs on it."""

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
        """The database, which also injects the disk's faults."""
        self.logs = SegmentedStore(self.store, self.store.disk.files)
        """The database and the segment files together, as the last process opened them."""
        self.durable = DurableState()
        self.process: NodeProcess | None = None
        self.disks = 1
        """The number of disks that the machine has had."""
        self.losses = 0
        """How often the disk has lost synced data."""
        self.is_put_back = False
        """Whether the disk was rolled back to an older copy, and the node has not detected that yet."""
        self._has_booted_since_data_loss = True
        """Whether the node has started since its disk last lost data."""
        self._may_be_damaged = False
        """Whether a log may have damage that the node has not found yet."""
        self._next_damage_check_at = 0
        self._groups_at_data_loss: set[GroupId] = set()
        """The groups that had replicas on the disk when it lost data."""
        self.processes: list[NodeProcess] = []
        """All processes that ever ran here, kept so that the garbage collector ends none of their coroutines."""
        self._rng = rng
        self._cluster = cluster

    def boot(self) -> None:
        assert self.process is None, f"node {self.number} runs already"
        if self.processes:
            self.store = self.store.reopen()
        self._has_booted_since_data_loss = True
        segments = self._cluster.plan.segments
        self.logs = SegmentedStore(self.store, self.store.disk.files, None if segments is None else segments.sizes)
        with self.store.bypassing_faults():
            self.durable.reset_from_store(self.logs)
        self.logs.reader.forget()
        self.process = NodeProcess(self, self._cluster, Random(self._rng.getrandbits(64)))
        self.processes.append(self.process)
        self.process.start()

    def kill(self, *, silently: bool = False) -> None:
        """Kill the process immediately. The disk is unchanged, and the caller decides what happens to it.

        With `silently`, the whole machine goes down, so its connections are not closed.
        """
        process = self.process
        assert process is not None, f"node {self.number} is not running"
        process.kill()
        self.process = None
        self.store.refuses_reads = False
        self._cluster.network.on_process_died(process, silently)
        for call in list(process.calls):
            if silently:
                call.lose_message()
            else:
                call.reset_connection()
        process.calls.clear()
        for socket in process.sockets:
            socket.on_process_died()

    def lose_synced_writes(self, batches: int) -> bool:
        """Cut the power, and make the disk lose at least `batches` synced write batches, or more if the node could not
        detect so small a loss.

        Returns False if the log is too short.
        """
        lost = max(batches, self.store.batches_after_checkpoint + 1)
        if lost > self.store.max_losable_batches:
            return False
        self._kill_and_record_data_loss(self.durable.rows, silently=True)
        self.store.crash(lose_synced=lost)
        return True

    def put_back(self, copy: Disk) -> None:
        """Kill the process and replace the disk with an older copy."""
        self._kill_and_record_data_loss(self.durable.rows)
        self.store.put_back(copy)
        self.is_put_back = True

    def kill_and_corrupt_entry(self, replica: int, entry: int) -> bool:
        """Kill the process and make one entry of one replica unreadable.

        Both numbers wrap around. Returns False if there is no replica that its group can do without.
        """
        me = ReplicaId(NodeId(self.number), self.store.identity.store_id)
        rows = [row for _, row in sorted(self.durable.rows.items()) if _has_majority_without(row, me)]
        rows = [row for row in rows if self.durable.last.get(row.generation, 0) >= row.raft_start]
        if not rows:
            return False
        row = rows[replica % len(rows)]
        index = row.raft_start + entry % (self.durable.last[row.generation] - row.raft_start + 1)
        if self.store.has_failed:
            return False
        with self.store.bypassing_faults():
            if any(written.group == row.group and written.raft_start > index for written in self.store.replicas()):
                return False  # A trim that is not synced yet has removed the entry.
        content = self.peek(row.generation, LogIndex(index)).row
        self._kill_and_record_data_loss((row.group,))
        segments = self.logs.catalog.get(row.generation)
        self.store.kill()
        if segments and index < segments[-1].next_index:
            self.store.disk.files.damage(f"{row.generation}-", content, entry)
        else:
            self.store.damage(row.generation, LogIndex(index))
        return True

    def peek(self, generation: Generation, index: LogIndex) -> LogEntry:
        """Return the entry at `index` as it was written, bypassing all injected faults. Raises StorageError."""
        with self.store.bypassing_faults():
            return self.logs.read_entries(generation, index, index, 0)[0]

    def read_as_stored(self, generation: Generation, first: LogIndex, last: LogIndex) -> None:
        """Read entries as the disk has them now. Raises StorageError if any of them is damaged."""
        self.logs.reader.forget()  # It caches the indexes of files.
        with self.store.bypassing_faults(with_damage=True):
            while first <= last:
                first = LogIndex(self.logs.read_entries(generation, first, last, 1 << 30)[-1].index + 1)

    def mark_damaged(self) -> None:
        """Record that a log has damage that the node may not have found yet."""
        self._may_be_damaged = True
        self.losses += 1

    def _kill_and_record_data_loss(self, groups: Iterable[GroupId], *, silently: bool = False) -> None:
        """Kill the process, and record that the disk loses data of the Raft groups `groups`."""
        self._groups_at_data_loss.update(groups)
        self.kill(silently=silently)
        self._has_booted_since_data_loss = False
        self.mark_damaged()

    @property
    def node_core(self) -> ObservedCore | None:
        return None if self.process is None else self.process.node_core

    @property
    def core(self) -> ObservedCore:
        """The broker core (``NodeCore``) of this node, which must be running and belong to a cluster."""
        assert self.process is not None, f"node {self.number} is not running"
        return self.process.core

    @property
    def has_ever_lost_data(self) -> bool:
        """Whether the disk has ever lost synced data or been replaced."""
        return self.losses > 0 or self.disks > 1

    @property
    def has_unrecovered_replica(self) -> bool:
        """Whether a replica is still missing or recovering after the disk lost synced data."""
        rows = self.durable.rows
        node_core = self.node_core
        if not self._has_booted_since_data_loss or any(
            group not in rows or rows[group].suspect for group in self._groups_at_data_loss
        ):
            return True
        if self.has_damage:
            return True
        # A replica that has just become suspect may not have written that yet, and the disk may hang.
        running = {} if node_core is None else node_core.replicas.groups
        return any(group in running and running[group].row.suspect for group in self._groups_at_data_loss)

    @property
    def has_damage(self) -> bool:
        """Whether a log may have unreadable entries, found or not."""
        now = self._cluster.agenda.now
        if (
            self._may_be_damaged
            and self.process is not None
            and not self.store.has_failed
            and now >= self._next_damage_check_at
        ):
            self._may_be_damaged = not all(map(self._is_readable, self.store.replicas()))
            self._next_damage_check_at = now + 250_000  # Reading all logs takes long.
        return self._may_be_damaged

    def _is_readable(self, row: ReplicaRow) -> bool:
        try:
            with self.store.bypassing_faults():
                last = deque(self.logs.scan_headers(row.generation, row.raft_start), maxlen=1)
            self.read_as_stored(row.generation, row.raft_start, last[0].index if last else LogIndex(0))
        except StorageError:
            return False
        return True

    @property
    def has_hit_read_fault(self) -> bool:
        """Whether a read on this disk has met an injected fault."""
        return bool(self.store.corrupted or self.store.disk.files.failed_reads)

    @property
    def needs_restart(self) -> bool:
        """Whether a replica on this node has halted, except for read errors, from which the node must recover."""
        if self.node_core is None:
            return False
        replicas = self.node_core.replicas
        return any(
            group.status.is_halted and not replicas.damage.is_unreadable(group) for group in replicas.groups.values()
        )

    def describe(self) -> str:
        """Describe the process and its replicas."""
        process = self.process
        if process is None:
            return f"node {self.number}: down"
        head = f"node {self.number}: boot {process.info.boot}" + (" PAUSED" if process.is_paused else "")
        if process.node_core is None:
            return f"{head}, in no cluster yet: {process.waiting_for}"
        lines = [head]
        for group_id, replica in process.node_core.replicas.groups.items():
            status_ = replica.node.status()
            lines.append(
                f"    group {group_id}: {status_.role.value} term {status_.term} leader "
                f"{'-' if status_.leader is None else status_.leader.node} last {status_.last_index} "
                f"persisted {status_.persisted_index} commit {status_.commit_index} applied {status_.applied_index} "
                f"high watermark {replica.machine.next_offset}"
                + (" SUSPECT" if status_.suspect else "")
                + (f" HALTED: {replica.halt_reason}" if replica.status.is_halted else "")
            )
        return "\n".join(lines)


def _has_majority_without(row: ReplicaRow, me: ReplicaId) -> bool:
    """Return whether the other voters of a replica's Raft group are a majority."""
    return all(len(voters - {me}) >= majority(len(voters)) for voters in voter_sets(row.memberships[-1][1]))


class NodeProcess(Process):
    """The process on a node, from one boot to its end."""

    def __init__(self, node: SimNode, cluster: SimCluster, rng: Random) -> None:
        identity = node.store.identity
        name = f"n{node.number}.{identity.boot_count}" + "'" * (node.disks - 1)
        super().__init__(cluster.agenda, name, node.clock, rng)
        self.node = node
        self.number = node.number
        self.info = PeerInfo(NodeId(node.number), identity.store_id, identity.boot_count)
        self.node_core: ObservedCore | None = None
        self.driver: SimDriver | None = None
        self.links: Links | None = None
        self.has_lost_history = False
        self.waiting_for = "nothing asked yet"
        self.calls: dict[Call, None] = {}
        self.listeners: dict[int, FrontEnd] = {}
        """The front ends that accept connections, by port."""
        self.sockets: list[SimSocket] = []
        self._streams: dict[tuple[int, Channel], Stream] = {}
        self._newest_peer_boots: dict[ReplicaId, BootCount] = {}
        self._network = cluster.network
        self._cluster = cluster
        self._replica_id = ReplicaId(NodeId(node.number), identity.store_id)
        # A rolled-back disk reuses boot counts, so the name alone may be that of an earlier process.
        self._entropy_rng = Random(f"secrets of {self.name}, process {len(node.processes)}")
        self._cluster_formation = stored_cluster_identity(node.store, node.config.cluster.cluster)

    @property
    def object_store(self) -> SimObjectStore:
        return self._cluster.bucket

    @property
    def core(self) -> ObservedCore:
        """The broker core (``NodeCore``) of this process, which must belong to a cluster."""
        assert self.node_core is not None, f"{self.name} is in no cluster"
        return self.node_core

    def start(self) -> None:
        self.loop.create_task(self._run_guarded())

    async def _run_guarded(self) -> None:
        try:
            await self._main()  # created here, so that an early kill leaves no coroutine behind
        except HistoryLost:
            self._cluster.on_restart(self)
        except StorageError as error:
            self.storage_failed(error)
        except Exception as error:  # noqa: BLE001  the end of the process's main coroutine is a finding
            self.loop.failures.append(error)

    async def _main(self) -> None:
        config = self.node.config
        store = self.node.logs
        formation = self._cluster_formation
        if formation is None:
            formation = await join(config, self._replica_id, store, self.identify, self._set_waiting_reason)
            self._cluster_formation = formation
        if rollback_reason(store) is not None:
            self.has_lost_history = True
            await prepare_rejoin(config, formation, self._replica_id, store, self.identify, self._set_waiting_reason)
            self.node.is_put_back = False
            raise HistoryLost
        self.driver = SimDriver(self, Random(self.rng.getrandbits(64)))
        links = self.links = Links(self._network, self, Random(self.rng.getrandbits(64)))
        node_core = ObservedCore(
            config,
            formation,
            store=store,
            links=links,
            reader=self.driver,
            wake=self.driver.wake,
            rearm=self.driver.rearm,
            clock=self.clock,
            rng=Random(self.rng.getrandbits(64)),
            entropy=self._entropy_rng.randbytes,
            object_store=self.object_store,
            compute=_compute_at_once,
            scheduler=Scheduler(partial(next, count(0.0, BUDGET_S / STEPS_PER_PASS))),
        )
        node_core.touched = set(node_core.replicas.groups)
        self._cluster.plan.tune(node_core)
        self.node_core = node_core
        self._cluster.on_boot(self)
        node_core.start()
        self.driver.start(node_core.replicas)
        if (segments := self._cluster.plan.segments) is not None:
            SimCheckpointThread(
                self, segments, Random(f"mover of {self.name} {store.identity}"), self._cluster.checker.states
            )
        if self._cluster.plan.front_ends:
            await asyncio.gather(node_core.run_background_tasks(), self._serve_front_ends(node_core, links))
        else:
            await node_core.run_background_tasks()

    async def _serve_front_ends(self, node_core: NodeCore, links: Links) -> None:
        front_ends = FrontEnds(
            self.node.config, node_core, CallCounts(), is_reachable=links.is_reachable, connections_max=CONNECTIONS_MAX
        )
        for front_end in front_ends.by_default_port.values():
            front_end.start()
            await front_end.load()
        self.listeners = front_ends.by_default_port
        await front_ends.run()

    def storage_failed(self, error: BaseException) -> None:
        self._cluster.on_disk_failure(self, error)

    def _set_waiting_reason(self, reason: str) -> None:
        self.waiting_for = reason

    def after_turn(self) -> None:
        node_core = self.node_core
        groups: set[GroupId] = set() if node_core is None else node_core.touched
        if node_core is not None and groups:
            node_core.touched = set()
        self._cluster.on_turn(self, groups)

    # -- what other nodes send ---------------------------------------------------------------------------------------

    def accept(self, stream: Stream) -> bool:
        """Accept or reject a new stream.

        A newer stream of a (node, channel) replaces the older one, and old boots are rejected.
        """
        peer = stream.dialer.source.info
        if self.core.gate.has_removed(peer.node):
            return False
        replica = ReplicaId(peer.node, peer.store)
        newest = self._newest_peer_boots.get(replica, 0)
        if peer.boot < newest:
            return False
        if peer.boot > newest:
            self._newest_peer_boots[replica] = peer.boot
            for channel in Channel:
                self._streams.pop((peer.node, channel), None)
        self._streams[peer.node, stream.dialer.channel] = stream
        return True

    def is_current_connection(self, stream: Stream) -> bool:
        """Return whether this peer connection is still the current one, so that its messages are accepted."""
        dialer = stream.dialer
        return self._streams.get((dialer.source.info.node, dialer.channel)) is stream

    def require_started_core(self, caller: int) -> ObservedCore:
        """Return the running broker (the node core) that serves a call from the peer node `caller`.

        Raises NotReady during startup, and PreconditionFailed if the caller was removed.
        """
        if self.node_core is None:
            raise NotReady("this node is still starting")
        if self.node_core.gate.has_removed(NodeId(caller)):
            raise node_removed_error(NodeId(caller))
        return self.node_core

    async def serve_client(self, method: str, request: bytes, remaining_ms: float) -> bytes:
        """Serve a request as the client listener does. Raises RaftmqError if it fails."""
        calls = self._require_client_dispatcher()
        work_class = work_class_of(rpc_methods.BY_PATH.get(method, rpc_methods.PRODUCE))
        return await self.core.client_flow.run(calls.serve(method, request, remaining_ms, ANONYMOUS), work_class)

    async def serve_client_stream(self, method: str, request: bytes) -> list[bytes]:
        """Serve a stream that has a single request, and return all its answers. Raises RaftmqError."""
        answers: list[bytes] = []

        async def requests() -> AsyncIterator[bytes]:
            yield request

        async def send(answer: bytes) -> None:
            answers.append(answer)

        await self.serve_bidirectional_stream(method, requests(), send)
        return answers

    async def serve_bidirectional_stream(self, method: str, requests: AsyncIterator[bytes], send: Send) -> None:
        """Serve a client's stream until it ends, and pass each response to `send`. Raises RaftmqError."""
        calls = self._require_client_dispatcher()
        allowance = StreamAllowance(calls.quotas, self.core.local_partitions.budget, "", calls.streams[method].method)
        serving = calls.serve_stream(method, requests, send, allowance, ANONYMOUS)
        await self.core.client_flow.run(serving, work_class_of(calls.streams[method].method))

    def _require_client_dispatcher(self) -> CallDispatcher:
        if self.node_core is None:
            raise grpc_status.decode("UNAVAILABLE", "the node is not listening yet", ())
        return self.node_core.dispatcher

    # -- forming a cluster -------------------------------------------------------------------------------------------

    async def identify(
        self, host: str, port: int, request: peer_pb2.IdentifyRequest, timeout_s: float
    ) -> peer_pb2.IdentifyResponse:
        """Ask the node at an address for its identity. Raises RaftmqError."""
        number = port - PEER_PORT
        node = NodeId(number if number in self._cluster.nodes else number % MOVED)

        async def serve(target: NodeProcess) -> bytes:
            if not target.listens_at(port):
                raise Unavailable("no process is listening at the node's address")
            return target.answer_identify(request).SerializeToString()

        data = await self._network.call(self, node, serve, timeout_s)
        return peer_pb2.IdentifyResponse.FromString(data)

    def accepts_clients_at(self, port: int) -> bool:
        return port in self.listeners and not self.core.dispatcher.connections.rejection

    def listens_at(self, peer_port: int) -> bool:
        return peer_port == self.node.config.entry.peer_port

    def answer_identify(self, request: peer_pb2.IdentifyRequest) -> peer_pb2.IdentifyResponse:
        if self._cluster_formation is None:
            return empty_identify_response(self._replica_id, self.node.config.cluster.seed_digest)
        if self.node_core is not None:
            return self.node_core.gate.identify(request)
        return self._cluster_formation.identify_response(self._replica_id, lost_history=self.has_lost_history)


PEER_PORT = 20_000
"""Node n is dialled at this port plus n."""
MOVED = 1_000
"""The amount by which a node's port grows each time that it moves."""
CLIENT_PORT = 10_000
FRONT_END_PORTS = {"kafka_port": 10_200, "amqp_port": 10_400, "sqs_port": 10_600}
"""Node n listens at these ports plus n, if the plan has front ends."""
CONNECTIONS_MAX = 1_000


async def _compute_at_once[T](work: Callable[[], T]) -> T:
    return work()
