"""A cluster of fake nodes in this process: real gRPC on loopback, no Raft, no disk.

All nodes share one `FakeCluster`: logs per partition, and the idempotence rule of the real partition machine (window,
gap, fence, duplicate). A test scripts what goes wrong with `FakeCluster.script`: one fault per matching call, in order.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, TypeVar

import grpc
import grpc.aio

from raftmq.core.records.batch import make_batch
from raftmq.errors import NoLeader, NotLeader, OffsetOutOfRange, RaftmqError, UnknownPartition, UnknownTopic
from raftmq.v1 import (
    admin_pb2,
    admin_pb2_grpc,
    broker_pb2,
    broker_pb2_grpc,
    cluster_pb2,
    cluster_pb2_grpc,
    exchanges_pb2_grpc,
    transactions_pb2_grpc,
    types_pb2,
)
from tests.client.fake_admin import FakeAdmin
from tests.client.fake_exchanges import FakeExchanges, FakeExchangeState
from tests.client.fake_operations import FakeClusterService
from tests.client.fake_partition import FakePartition
from tests.client.fake_service import FakeService, served
from tests.client.fake_service import Fault as Fault
from tests.client.fake_streams import FakeStreams
from tests.client.fake_transactions import FakeTransactions, FakeTransactionsService

Reply = TypeVar("Reply")


class FakeCluster:
    """Shared state of all nodes, the script of faults, and a count of what was called."""

    def __init__(self) -> None:
        self.cluster_id = "c1"
        self.topics: dict[str, list[FakePartition]] = {}
        self.topic_ids: dict[str, int] = {}
        """A recreated topic gets a new id."""
        self.quotas: dict[str, admin_pb2.Quota] = {}
        self.kept_from: dict[tuple[str, int], int] = {}
        """Before which offsets records were deleted."""
        self.operations: list[cluster_pb2.Operation] = []
        self.cluster_version = cluster_pb2.ClusterVersion(version=5, newest=5)
        self.exchanges = FakeExchangeState()
        self.transactions = FakeTransactions()
        self.ports: dict[int, int] = {}
        self.version, self.time_ms = 1, 0
        self.streams = FakeStreams(self)
        self.calls: list[tuple[int, str]] = []
        self.next_producer_id = 1
        self.policies: dict[str, broker_pb2.CleanupPolicy.ValueType] = {}
        """Of topics; DELETE unless it is here."""
        self.epochs: dict[int, int] = {}
        self._servers: dict[int, grpc.aio.Server] = {}
        self._called = asyncio.Event()
        self._late: list[tuple[int, Callable[[], Awaitable[object]]]] = []
        self._faults: dict[str, deque[Fault | None]] = {}

    def script(self, method: str, *faults: Fault | None) -> None:
        """The next calls of `method`, on any node, meet these faults, one each; None: none."""
        self._faults.setdefault(method, deque()).extend(faults)

    def forget_script(self, method: str) -> None:
        self._faults.pop(method, None)

    def next_fault(self, method: str) -> Fault | None:
        faults = self._faults.get(method)
        return faults.popleft() if faults else None

    def postpone(self, calls: int, work: Callable[[], Awaitable[object]]) -> None:
        self._late.append((len(self.calls) + calls, work))

    async def do_postponed(self) -> None:
        due = [work for at, work in self._late if at <= len(self.calls)]
        self._late = [(at, work) for at, work in self._late if at > len(self.calls)]
        for work in due:
            with contextlib.suppress(RaftmqError):  # There is nobody to be told.
                await work()

    def note_call(self, node_id: int, method: str) -> None:
        self.calls.append((node_id, method))
        self._called.set()

    def count(self, method: str, node_id: int | None = None) -> int:
        return sum(1 for node, name in self.calls if name == method and node_id in (None, node))

    async def called(self, method: str, times: int) -> None:
        """Return when `method` has been called so often, in all."""
        while self.count(method) < times:
            self._called.clear()
            await self._called.wait()

    def create(self, name: str, partitions: int = 1, leader: int = 1) -> list[FakePartition]:
        self.topics[name] = [FakePartition(leader) for _ in range(partitions)]
        self.version += 1
        self.topic_ids[name] = self.version
        return self.topics[name]

    def alter(self, name: str, max_batch_bytes: int) -> None:
        for partition in self.topics[name]:
            partition.max_batch_bytes = max_batch_bytes
        self.version += 1

    def grow(self, name: str, partitions: int) -> list[FakePartition]:
        """Returns the new ones."""
        added = [FakePartition(leader=2) for _ in range(partitions - len(self.topics[name]))]
        self.topics[name] += added
        self.version += 1
        return added

    def move_leader(self, name: str, partition: int, node: int) -> None:
        moved = self.partition(name, partition)
        moved.leader, moved.epoch = node, moved.epoch + 1
        moved.notify()

    def partition(self, name: str, number: int) -> FakePartition:
        topic = self.topics.get(name)
        if topic is None:
            raise UnknownTopic(f"no topic {name}", field="topic")
        if number >= len(topic):
            raise UnknownPartition(f"no partition {number}", field="partition")
        return topic[number]

    @property
    def addresses(self) -> str:
        return ",".join(f"127.0.0.1:{port}" for port in self.ports.values())

    async def start_node(self, node_id: int) -> None:
        server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        broker_pb2_grpc.add_BrokerServicer_to_server(FakeBroker(self, node_id), server)
        admin_pb2_grpc.add_AdminServicer_to_server(FakeAdmin(self, node_id), server)
        cluster_pb2_grpc.add_ClusterServicer_to_server(FakeClusterService(self, node_id), server)
        exchanges_pb2_grpc.add_ExchangesServicer_to_server(FakeExchanges(self, node_id), server)
        transactions_pb2_grpc.add_TransactionsServicer_to_server(FakeTransactionsService(self, node_id), server)
        self.ports[node_id] = server.add_insecure_port(f"127.0.0.1:{self.ports.get(node_id, 0)}")
        await server.start()
        self._servers[node_id] = server

    async def stop_node(self, node_id: int) -> None:
        """Drop all connections, and with them the calls in flight."""
        await self._servers.pop(node_id).stop(grace=None)

    async def stop(self) -> None:
        for node_id in list(self._servers):
            await self.stop_node(node_id)

    def header(self, node_id: int, partition: FakePartition | None = None) -> types_pb2.ResponseHeader:
        header = types_pb2.ResponseHeader(cluster_id=self.cluster_id, node_id=node_id)
        if partition is not None:
            header.leader_epoch, header.leader_node_id = partition.epoch, partition.leader
            here = (topic for topic in self.topics.values() if any(partition is one for one in topic))
            header.topic_partitions = len(next(here, ()))
        return header

    def topic_info(self, name: str) -> broker_pb2.TopicInfo:
        return broker_pb2.TopicInfo(
            name=name,
            topic_id=self.topic_ids[name],
            partitions=[
                broker_pb2.PartitionInfo(
                    partition=number,
                    group_id=number + 1,
                    leader_node_id=p.leader,
                    leader_epoch=p.epoch,
                    replicas=[1, 2],
                )
                for number, p in enumerate(self.topics[name])
            ],
            replication_factor=2,
            min_in_sync_replicas=1,
            max_batch_bytes=self.topics[name][0].max_batch_bytes,
            cleanup_policy=self.policies.get(name, broker_pb2.CLEANUP_POLICY_DELETE),
        )


class FakeBroker(FakeService, broker_pb2_grpc.BrokerServicer):
    async def ProduceStream(self, request_iterator: Any, context: Any) -> Any:
        async for told in self._cluster.streams.serve(self._node_id, request_iterator, context, self._appended):
            yield told

    async def Subscribe(self, request_iterator: Any, context: Any) -> Any:  # type: ignore[override]
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "the client does not use it")

    @served
    async def Produce(self, request: broker_pb2.ProduceRequest) -> broker_pb2.ProduceResponse:
        return self._appended(request)

    def _appended(self, request: broker_pb2.ProduceRequest) -> broker_pb2.ProduceResponse:
        partition = self._led(request.topic, request.partition)
        transaction = request.transaction if request.HasField("transaction") else None
        if transaction is not None:
            self._cluster.transactions.enlist(transaction)
        batch = request.batch
        if request.records:
            batch = make_batch(request.records, message_id=request.message_id)
        expected = request.expected_offset if request.HasField("expected_offset") else None
        offset, duplicate = partition.append(batch, expected, transaction)
        receipt = types_pb2.Receipt(
            topic=request.topic,
            partition=request.partition,
            base_offset=offset,
            count=batch.header.count,
            leader_epoch=partition.epoch,
            log_index=offset + 1,
            append_time_ms=1_700_000_000_000,
            replicas=[1, 2],
            duplicate=duplicate,
        )
        return broker_pb2.ProduceResponse(
            header=self._cluster.header(partition.leader, partition), receipt=receipt, high_watermark=partition.end
        )

    @served
    async def Fetch(self, request: broker_pb2.FetchRequest) -> broker_pb2.FetchResponse:
        partition = self._led(request.topic, request.partition, request.topic_id)
        leader = partition.leader
        if request.offset == partition.end and request.max_wait.ToMilliseconds():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(partition.changed.wait(), request.max_wait.ToMilliseconds() / 1000)
        if partition.leader != leader:
            raise NotLeader("leadership moved during the wait")
        if not partition.log_start <= request.offset <= partition.end:
            bounds = {"log_start_offset": str(partition.log_start), "high_watermark": str(partition.end)}
            raise OffsetOutOfRange(f"{request.offset} is outside", metadata=bounds)
        batches = list(_from(partition, request.offset, request.max_bytes))
        next_offset = batches[-1].base_offset + batches[-1].header.count if batches else request.offset
        return broker_pb2.FetchResponse(
            header=self._cluster.header(leader, partition),
            batches=batches,
            high_watermark=partition.end,
            last_stable_offset=partition.end,
            log_start_offset=partition.log_start,
            next_offset=next_offset,
        )

    @served
    async def ListOffsets(self, request: broker_pb2.ListOffsetsRequest) -> broker_pb2.ListOffsetsResponse:
        answer = broker_pb2.ListOffsetsResponse()
        for number in request.partitions:
            p = self._led(request.topic, number, request.topic_id)
            told = answer.partitions.add(
                partition=number, log_start_offset=p.log_start, high_watermark=p.end, leader_epoch=p.epoch
            )
            if request.HasField("appended_at"):
                at_ms = request.appended_at.ToMilliseconds()
                later = (b.base_offset for b in p.batches if b.append_time_ms >= at_ms)
                told.offset_appended_at = next(later, p.end)
        return answer

    @served
    async def InitProducer(self, request: broker_pb2.InitProducerRequest) -> broker_pb2.InitProducerResponse:
        producer_id, epoch = request.producer_id, request.producer_epoch + 1
        if not producer_id:
            producer_id, epoch = self._cluster.next_producer_id, 0
            self._cluster.next_producer_id += 1
        return broker_pb2.InitProducerResponse(producer_id=producer_id, producer_epoch=epoch)

    @served
    async def DescribeProducers(
        self, request: broker_pb2.DescribeProducersRequest
    ) -> broker_pb2.DescribeProducersResponse:
        answer = broker_pb2.DescribeProducersResponse()
        partitions = self._cluster.topics[request.topic]
        known = [(number, one) for number, p in enumerate(partitions) for one in sorted(p.accepted)]
        after = (request.after.partition, request.after.producer_id)
        behind = [one for one in known if one > after or not request.HasField("after")]
        for number, producer_id in behind[: request.page_size]:
            epoch, window = partitions[number].accepted[producer_id]
            first, count, _, offset = window[-1]
            told = answer.partitions.add(partition=number, leader_epoch=partitions[number].epoch).producers.add(
                producer_id=producer_id,
                producer_epoch=epoch,
                first_sequence=window[0][0],
                last_sequence=first + count - 1,
                last_offset=offset + count - 1,
            )
            told.last_appended.FromMilliseconds(1_700_000_000_000)
            told.expires_in.FromMilliseconds(5_000)
        if len(behind) > request.page_size:
            answer.next.partition, answer.next.producer_id = behind[request.page_size - 1]
        return answer

    @served
    async def GetMetadata(self, request: broker_pb2.GetMetadataRequest) -> broker_pb2.GetMetadataResponse:
        ports = self._cluster.ports.items()
        return broker_pb2.GetMetadataResponse(
            nodes=[broker_pb2.NodeInfo(node_id=n, host="127.0.0.1", port=port) for n, port in ports],
            topics=[self._cluster.topic_info(name) for name in sorted(self._cluster.topics)],
            controller_node_id=1,
            metadata_version=self._cluster.version,
            time_ms=self._cluster.time_ms,
        )

    @served
    async def GetServerInfo(self, request: broker_pb2.GetServerInfoRequest) -> broker_pb2.GetServerInfoResponse:
        return broker_pb2.GetServerInfoResponse(version="0.1.0", api_level=1, boot_count=self._node_id)

    def _led(self, topic: str, number: int, topic_id: int = 0) -> FakePartition:
        """Any node answers, as if it had forwarded; but nobody can while the leader's node is down or unknown."""
        if topic_id not in (0, self._cluster.topic_ids.get(topic)):
            raise UnknownTopic("another one now", field="topic_id")
        partition = self._cluster.partition(topic, number)
        if partition.leader not in self._cluster._servers:
            raise NoLeader(f"no leader for {topic}/{number}")
        return partition


def _from(partition: FakePartition, offset: int, max_bytes: int) -> Iterator[types_pb2.StoredBatch]:
    size = 0
    for batch in partition.batches:
        if batch.base_offset + batch.header.count > offset:
            size += len(batch.records)
            if size > max_bytes and size > len(batch.records):
                return
            yield batch


@contextlib.asynccontextmanager
async def fake_cluster(nodes: int = 2) -> AsyncIterator[FakeCluster]:
    cluster = FakeCluster()
    for node_id in range(1, nodes + 1):
        await cluster.start_node(node_id)
    try:
        yield cluster
    finally:
        await cluster.stop()
