"""Simulated nodes behind real gRPC listeners on loopback, for tests of the client and of the command line.

    client ──gRPC──> interceptor (counts calls, injects faults) ──> real node, in virtual time

Virtual time jumps ahead until a call is answered. Only while a call waits, as a long poll does, does it follow the
client's clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc.aio

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.ids import NodeId, StoreId
from raftmq.common.rpc import AnyMethod, Method
from raftmq.core.records.batch import decode_records
from raftmq.errors import InvalidArgument, RaftmqError
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.v1 import broker_pb2, types_pb2

SECOND = 1_000_000
TICK_S = 0.01
SETTLE_S = 0.03
"""Virtual time that suffices for an election in a new partition, or for a commit to reach all replicas."""
CALL_MS = 120_000


@dataclass(frozen=True)
class Fault:
    """What happens to one call. A bare status is one without raftmq's trailers, as the transport gives."""

    first: Callable[[], object] = lambda: None
    """Called when the request arrives."""
    gate: asyncio.Event | None = None
    """The request is held until this is set."""
    refuse: RaftmqError | None = None
    """The request fails with this error, and does not reach the node."""
    bare: grpc.StatusCode | None = None
    """The request fails with this bare status, and does not reach the node."""
    answer: Any = None
    """The request gets this response, and does not reach the node."""
    later: int = 0
    """The request fails with a bare UNAVAILABLE, and reaches the node after this many more calls."""
    lose_answer: bool = False
    """The node handles the request, but the client gets a bare UNAVAILABLE."""
    answer_gate: asyncio.Event | None = None
    """The response is held until this is set."""


class _BareStatus(Exception):
    pass


class Cluster:
    """The nodes, the faults that await their calls, and a record of those calls."""

    def __init__(self, nodes: int) -> None:
        self.sim = SimCluster(Plan(0, nodes, min(3, nodes), heartbeat_ms=100, election_ms=1_000))
        self.ports: dict[int, int] = {}
        """The ports that the nodes advertise."""
        self.calls: list[tuple[int, str]] = []
        self.edits: dict[str, Callable[[Any], object]] = {}
        """By method, a function that changes each response before the client gets it."""
        self._handled: list[tuple[Any, Any]] = []
        self._faults: dict[str, deque[Fault | None]] = defaultdict(deque)
        self._rejections: dict[str, list[RaftmqError]] = {}
        self._late: list[tuple[int, Callable[[], Any]]] = []
        self._servers: dict[int, grpc.aio.Server] = {}
        self._streams = 0
        self._waiting: set[asyncio.Task[bytes]] = set()
        self._changed = asyncio.Event()
        self._lock = threading.RLock()  # tests of the blocking client call from other threads
        self.sim.checker.mute()  # its invariants assume the simulator's own workloads
        self.sim.start()
        self.until(lambda: [len(core.controller.image.nodes) for core in self.sim.node_cores] == [nodes] * nodes)

    # -- the nodes, without the interceptor --------------------------------------------------------------------------

    def until(self, holds: Callable[[], bool]) -> None:
        with self._lock:
            self.sim.expect(200 * SECOND, holds, "the condition did not become true")

    def pass_time(self, seconds: float) -> None:
        with self._lock:
            self.sim.run(int(seconds * SECOND))

    @property
    def time_ms(self) -> int:
        return self.sim.nodes[1].clock.wall_ms()

    def set_time(self, time_ms: int) -> None:
        """Set the wall clocks of all nodes. Append times do not follow a jump at once, so use `pass_time` for those."""
        for node in self.sim.nodes.values():
            node.clock.jump_wall(time_ms - node.clock.wall_ms())

    def _settle(self) -> None:
        """Let all nodes learn of a change, so that it does not matter which one the client asks next."""
        self.until(lambda: len({core.controller.image.version for core in self.sim.node_cores}) == 1)
        self.pass_time(SETTLE_S)

    def call(self, method: AnyMethod, **fields: Any) -> Any:
        task = self._start(1, method, method.request(**fields))
        self.until(task.done)
        if _needs_settling(method):
            self._settle()
        return method.response.FromString(task.result())

    def _start(self, node: int, method: AnyMethod, request: Any) -> asyncio.Task[bytes]:
        process = self.sim.nodes[node].process
        with self._lock:
            return process.start_task(process.serve_client(method.path, request.SerializeToString(), CALL_MS))

    @property
    def topics(self) -> dict[str, list[Partition]]:
        found = self.call(rpc_methods.GET_METADATA).topics
        return {topic.name: [Partition(self, topic.name, one.partition) for one in topic.partitions] for topic in found}

    def create(self, name: str, partitions: int = 1, leader: int = 1) -> list[Partition]:
        self.call(rpc_methods.CREATE_TOPIC, name=name, partitions=partitions, leader_node_id=leader)
        return self.topics[name]

    def alter(self, name: str, **settings: Any) -> list[Partition]:
        self.call(rpc_methods.ALTER_TOPIC, name=name, **settings)
        return self.topics[name]

    def delete(self, name: str) -> None:
        self.call(rpc_methods.DELETE_TOPIC, name=name)

    def start_machine(self) -> tuple[int, str, int]:
        """Start a node that waits to be added, and return its id, peer host and peer port."""
        node = self.sim.add()
        node.boot()
        self.pass_time(SETTLE_S)
        return node.number, node.config.entry.host, node.config.entry.peer_port

    async def replace_disk(self, node: int) -> None:
        """Restart a node with an empty disk, which serves no clients, and wait until the controller knows of that."""
        await self.disconnect(node)
        machine = self.sim.nodes[node]
        machine.kill()
        machine.store = MemoryStore(node=NodeId(node), store_id=StoreId(node))
        machine.store.kill()  # like every disk before its node boots
        machine.boot()
        self.pass_time(2)

    def move_leader(self, name: str, partition: int, node: int) -> None:
        self.call(rpc_methods.TRANSFER_LEADER, topic=name, partition=partition, to_node_id=node)

    def reject(self, topic: str, *errors: RaftmqError) -> None:
        """Fail the next appends to `topic` inside the nodes, where a publish fans out. Replaces earlier errors."""
        if not self._rejections:
            for core in self.sim.node_cores:
                core.dispatcher.call = partial(self._unless_rejected, core.dispatcher.call)
        self._rejections[topic] = list(errors)

    async def _unless_rejected(self, call: Any, method: AnyMethod, request: Any, *more: Any) -> Any:
        if method is rpc_methods.PRODUCE and self._rejections.get(request.topic):
            raise self._rejections[request.topic].pop(0)
        return await call(method, request, *more)

    # -- the interceptor ---------------------------------------------------------------------------------------------

    @property
    def addresses(self) -> str:
        return ",".join(f"127.0.0.1:{port}" for port in self.ports.values())

    def script(self, method: str, *faults: Fault | None) -> None:
        """Apply these faults to the next calls of `method` on any node, one each. None lets a call pass.

        A message of a produce stream counts as "streamed" and as "Produce". A gate for "streamed" holds up the whole
        stream, and one for "Produce" only its message. A bare status ends the stream.
        """
        self._faults[method].extend(faults)

    def forget_script(self, method: str) -> None:
        self._faults[method].clear()

    def count(self, method: str, node_id: int | None = None) -> int:
        return sum(name == method and node_id in (None, node) for node, name in self.calls)

    def requests(self, method: AnyMethod) -> list[Any]:
        return [request for request, _ in self.results(method)]

    def results(self, method: AnyMethod) -> list[tuple[Any, Any]]:
        """Return each request of `method` that reached a node or got a scripted answer, with its response or error."""
        return [(request, result) for request, result in self._handled if isinstance(request, method.request)]

    async def called(self, method: str, times: int) -> None:
        """Wait until `method` has been called this often in total."""
        await self._until_changed(lambda: self.count(method) >= times)

    async def streams_ended(self) -> None:
        await self._until_changed(lambda: not self._streams)

    async def _until_changed(self, holds: Callable[[], bool]) -> None:
        while not holds():
            self._changed.clear()
            await self._changed.wait()

    def _arrived(self, node: int, name: str) -> Fault | None:
        self.calls.append((node, name))
        self._changed.set()
        return self._faults[name].popleft() if self._faults[name] else None

    async def _intercept(self, node: int, method: AnyMethod, request: Any, fault: Fault) -> Any:
        fault.first()
        if fault.gate is not None:
            await fault.gate.wait()
        for late in [late for late in self._late if late[0] <= len(self.calls)]:
            self._late.remove(late)
            with contextlib.suppress(RaftmqError):  # its caller is gone
                await late[1]()
        if fault.later:
            self._late.append((len(self.calls) + fault.later, partial(self._serve, node, method, request)))
        if fault.later or fault.bare:
            raise _BareStatus(fault.bare or grpc.StatusCode.UNAVAILABLE)
        if fault.refuse is not None:
            raise fault.refuse
        if (response := fault.answer) is None:
            response = await self._serve(node, method, request)
        else:
            self._handled.append((request, response))
        if fault.answer_gate is not None:
            await fault.answer_gate.wait()
        if fault.lose_answer:
            raise _BareStatus(grpc.StatusCode.UNAVAILABLE)
        for info in response.nodes if method is rpc_methods.GET_METADATA else ():
            info.port = self.ports.get(info.node_id, 1)
        if method is rpc_methods.RECEIVE:
            response.offers_stream = False  # the interceptor does not serve Work streams
        if edit := self.edits.get(_name(method)):
            edit(response)
        return response

    async def _serve(self, node: int, method: AnyMethod, request: Any) -> Any:
        task = self._start(node, method, request)
        loop = asyncio.get_running_loop()
        done = asyncio.Event()
        task.add_done_callback(lambda _: loop.call_soon_threadsafe(done.set))
        with self._lock:
            self.sim.run(5_000 if method.long_poll else 200 * SECOND, task.done)
        if not task.done():
            self._waiting.add(task)
            try:
                await done.wait()
            finally:
                self._waiting.discard(task)
                task.cancel()
        if _needs_settling(method):
            self._settle()
        self._handled.append((request, task.exception() or method.response.FromString(task.result())))
        return method.response.FromString(task.result())

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            if self._waiting:
                self.pass_time(TICK_S)

    async def _unary(self, node: int, method: AnyMethod, data: bytes, context: Any) -> bytes:
        fault = self._arrived(node, _name(method)) or Fault()
        try:
            return (await self._intercept(node, method, method.request.FromString(data), fault)).SerializeToString()
        except _BareStatus as bare:
            return await context.abort(bare.args[0], "injected")
        except RaftmqError as error:
            wire = grpc_status.encode(error)
            return await context.abort(grpc.StatusCode[wire.code], wire.message, wire.trailers)

    async def _produce_stream(self, node: int, requests: AsyncIterator[bytes], context: Any) -> None:
        """Pass each message of the stream to the node as a call, so that a fault can strike between two of them."""
        results: asyncio.Queue[bytes | grpc.StatusCode | None] = asyncio.Queue()

        async def answer(message: Any, fault: Fault | None) -> bool:
            result = broker_pb2.ProduceStreamResponse(correlation_id=message.correlation_id, accepts_more=True)
            try:
                response = await self._intercept(node, rpc_methods.PRODUCE, message.produce, fault or Fault())
                result.response.CopyFrom(response)
            except RaftmqError as error:
                result.error.CopyFrom(grpc_status.to_message(error))
            except _BareStatus as bare:
                results.put_nowait(bare.args[0])
                return False
            results.put_nowait(result.SerializeToString())
            return True

        async def read() -> None:
            async with asyncio.TaskGroup() as held:
                messages = (broker_pb2.ProduceStreamRequest.FromString(data) async for data in requests)
                async for message in (one async for first in messages for one in (first, *first.more)):
                    of_stream, fault = self._arrived(node, "streamed"), self._arrived(node, "Produce")
                    if fault is not None and fault.gate is not None:
                        held.create_task(answer(message, fault))
                    elif not await answer(message, of_stream or fault):
                        return

        self._arrived(node, "ProduceStream")
        self._streams += 1
        reader = asyncio.create_task(read())
        reader.add_done_callback(lambda _: results.put_nowait(None))
        try:
            while (result := await results.get()) is not None:
                await (context.write(result) if isinstance(result, bytes) else context.abort(result, "injected"))
            reader.result()
        finally:
            reader.cancel()
            self._streams -= 1
            self._changed.set()

    async def listen(self, node: int) -> None:
        server = self._servers[node] = grpc.aio.server(handlers=[_Handlers(self, node)])
        self.ports[node] = server.add_insecure_port("127.0.0.1:0")
        await server.start()

    async def disconnect(self, node: int) -> None:
        """Close a node's listener and its connections, so that it is dead as far as clients can tell."""
        await self._servers.pop(node).stop(grace=None)


class _Handlers(grpc.GenericRpcHandler):
    def __init__(self, cluster: Cluster, node: int) -> None:
        self._cluster = cluster
        self._node = node

    def service(self, details: Any) -> Any:
        method = rpc_methods.BY_PATH.get(details.method)
        if method is rpc_methods.PRODUCE_STREAM:
            return grpc.stream_stream_rpc_method_handler(partial(self._cluster._produce_stream, self._node))
        if isinstance(method, Method):
            return grpc.unary_unary_rpc_method_handler(partial(self._cluster._unary, self._node, method))
        return None


def _needs_settling(method: AnyMethod) -> bool:
    """Cluster operations are left out, so that a test can see them running."""
    return not (method.reads or method.frequent or "operation" in method.response.DESCRIPTOR.fields_by_name)


def _name(method: AnyMethod) -> str:
    return method.path.rpartition("/")[2]


@dataclass(frozen=True)
class Partition:
    """Reads and writes one partition without the interceptor."""

    cluster: Cluster
    topic: str
    number: int

    def _call(self, method: AnyMethod, **fields: Any) -> Any:
        return self.cluster.call(method, topic=self.topic, **fields)

    @property
    def bounds(self) -> broker_pb2.PartitionOffsets:
        return self._call(rpc_methods.LIST_OFFSETS, partitions=[self.number]).partitions[0]

    @property
    def end(self) -> int:
        return self.bounds.high_watermark

    @property
    def batches(self) -> list[types_pb2.StoredBatch]:
        """The batches that a consumer gets."""
        self.cluster.pass_time(SETTLE_S)  # a transaction's end reaches its partitions after the response
        batches = []
        offset = self.bounds.log_start_offset
        while (found := self._call(rpc_methods.FETCH, partition=self.number, offset=offset)).next_offset > offset:
            batches = [*batches, *found.batches]
            offset = found.next_offset
        return [batch for batch in batches if batch.records]

    def values(self) -> list[bytes]:
        return [record.value for batch in self.batches for record in decode_records(batch.header, batch.records)]

    @property
    def violations(self) -> list[InvalidArgument]:
        """The rejections that a correct producer never gets, such as that of other records under a used sequence."""
        return [error for _, error in self.cluster.results(rpc_methods.PRODUCE) if isinstance(error, InvalidArgument)]

    def append(self, batch: types_pb2.RecordBatch) -> None:
        self._call(rpc_methods.PRODUCE, partition=self.number, batch=batch)

    def trim(self, offset: int) -> None:
        self._call(rpc_methods.DELETE_RECORDS, partition=self.number, before_offset=offset)


@contextlib.asynccontextmanager
async def simulated_cluster(nodes: int) -> AsyncIterator[Cluster]:
    cluster = Cluster(nodes)
    ticking = asyncio.create_task(cluster._tick())
    try:
        for node in cluster.sim.nodes:
            await cluster.listen(node)
        yield cluster
    finally:
        ticking.cancel()
        for node in list(cluster._servers):
            await cluster.disconnect(node)
        cluster.sim.close()
