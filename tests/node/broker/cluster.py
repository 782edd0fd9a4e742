"""Starts nodes with real loopback listeners and fake hosts. Several nodes forward to each other in this process."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import cast

from grpc import aio

from raftmq.common.auth.authentication import Authenticator
from raftmq.common.auth.principals import Caller
from raftmq.common.ids import BootCount, NodeId, StoreId
from raftmq.common.tls.certificate_watch import CertificateWatch
from raftmq.common.tls.node_credentials import Security
from raftmq.errors import RaftmqError, Unavailable
from raftmq.node.broker import CallDispatcher, ClientServer, Forwarder, RoutingCounts, ServerFacts
from raftmq.node.broker.cluster_service import NodeHealth, OtherNodes, SecurityStatus
from raftmq.node.broker.dispatch.deadlines import LEADER_WAIT_MS
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.queues.queue_watches import QueueWatches
from raftmq.node.broker.security.authentication_policy import Admission
from raftmq.node.broker.transactions import TransactionClient
from raftmq.node.client_context import NodeAccess
from raftmq.node.controller.policy_rollout import PolicyRollout
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.node.io_interfaces import Store
from raftmq.node.monitoring.rate_sampler import ActivitySampler
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.snapshots.backup_reader import BackupReader
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.services import register_services
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.v1 import (
    admin_pb2_grpc,
    broker_pb2,
    broker_pb2_grpc,
    cluster_pb2_grpc,
    exchanges_pb2_grpc,
    groups_pb2_grpc,
    queue_pb2_grpc,
)
from tests.node.broker.fakes import (
    NO_RECOVERY,
    NO_REPAIRER,
    FakeCluster,
    FakeHost,
    FakeOperations,
    FakeQueues,
    FakeReplicas,
    image_of,
    topic_record,
    transactions_of,
)
from tests.node.coordinator.fakes import GroupsHost, ManualClock
from tests.statuses import error_of

MAX_MESSAGE_BYTES = 2 * 1024 * 1024
FACTS = ServerFacts(BootCount(3), MAX_MESSAGE_BYTES, 1024 * 1024)
ORDERS = topic_record("orders", [1, 2, 3])
SINGLE = topic_record("single", [4], topic_id=2, max_batch_bytes=4096)
LEADER_WAIT_S = LEADER_WAIT_MS / 1000
LEADERS = {0: 1, 1: 1, 2: 2, 3: 1, 4: 1}
"""Leader of each group unless a test says otherwise: node 2 leads partition 1 of "orders", node 1 the rest."""


@dataclass
class Node:
    """A node with its fakes, and the stubs that call its client port."""

    host: FakeHost
    cluster: FakeCluster
    calls: CallDispatcher
    server: ClientServer
    channel: aio.Channel
    coordinator: Coordinator
    groups_host: GroupsHost
    clock: ManualClock
    port: int
    """For clients."""
    view: MetadataView
    hops: list[tuple[int, str, bytes]] = field(default_factory=list)
    """Calls that this node handed on: to whom, method, request."""

    @property
    def access(self) -> NodeAccess:
        return NodeAccess(self.view, self.calls, self.coordinator)

    def __post_init__(self) -> None:
        self.broker: broker_pb2_grpc.BrokerAsyncStub = broker_pb2_grpc.BrokerStub(self.channel)
        self.admin: admin_pb2_grpc.AdminAsyncStub = admin_pb2_grpc.AdminStub(self.channel)
        self.groups: groups_pb2_grpc.GroupsAsyncStub = groups_pb2_grpc.GroupsStub(self.channel)
        self.operators: cluster_pb2_grpc.ClusterAsyncStub = cluster_pb2_grpc.ClusterStub(self.channel)
        self.queue: queue_pb2_grpc.QueueAsyncStub = queue_pb2_grpc.QueueStub(self.channel)
        self.exchanges: exchanges_pb2_grpc.ExchangesAsyncStub = exchanges_pb2_grpc.ExchangesStub(self.channel)


@asynccontextmanager
async def running(
    *numbers: int, leaders: dict[int, int] | None = None, authorities: bytes = b""
) -> AsyncIterator[list[Node]]:
    """Start the nodes with these numbers. Forwarding to any other number fails as if that node were down.

    `authorities` holds the trusted certificate authorities for client certificates, as PEM.
    """
    nodes: dict[int, Node] = {}
    try:
        for number in numbers:
            nodes[number] = await _start(number, LEADERS if leaders is None else leaders, nodes, authorities)
        yield list(nodes.values())
    finally:
        for node in nodes.values():
            await node.channel.close(grace=None)
            await node.server.stop(0)


def no_copies() -> BackupReader:
    """Return a stand-in for hosts that have no logs to copy."""
    return BackupReader(cast(ReplicaManager, FakeReplicas()), cast(LogReader, None), 1)


def services(
    host: FakeHost,
    cluster: FakeCluster,
    *,
    store: Store,
    coordinator: Coordinator,
    clock: ManualClock,
    forwarder: Forwarder,
    rng: Random,
    nodes: OtherNodes,
    security: SecurityStatus,
) -> tuple[CallDispatcher, MetadataView]:
    """Build the real dispatcher and services on top of fake partitions and a fake controller."""
    authenticator = Authenticator(lambda: cluster.image.users, cluster.cluster_id)
    dispatcher = CallDispatcher(host.replicas, host, cluster, forwarder, rng, Admission(), authenticator)
    view = MetadataView(host.replicas, host, cluster, FakeQueues(), TransactionClient(host, cluster, dispatcher))
    register_services(
        dispatcher,
        view,
        store=store,
        copies=no_copies(),
        operations=FakeOperations(cluster),
        recovery=NO_RECOVERY,
        repairer=NO_REPAIRER,
        rollout=PolicyRollout(cluster),
        coordinator=coordinator,
        transactions=transactions_of(host, coordinator, cluster, clock),
        activity=ActivitySampler(host.replicas, host, cluster, coordinator, clock),
        routed=RoutingCounts(),
        nodes=nodes,
        queue_watches=QueueWatches(view, forwarder),
        facts=FACTS,
        health=NodeHealth(),
        security=security,
        clock=clock,
        rng=rng,
    )
    return dispatcher, view


async def _start(number: int, leaders: dict[int, int], nodes: dict[int, Node], authorities: bytes) -> Node:
    host = FakeHost(number, leaders)
    cluster = FakeCluster(number, image_of(ORDERS, SINGLE))
    hops: list[tuple[int, str, bytes]] = []

    async def forward(node: NodeId, method: str, request: bytes, remaining_ms: int, caller: Caller) -> bytes:
        hops.append((node, method, request))
        if node not in nodes:
            raise Unavailable(f"no connection to node {node}")
        return await nodes[node].calls.serve(method, request, remaining_ms, caller, forwarded=True)

    store = MemoryStore(node=NodeId(number), store_id=StoreId(100 + number))
    groups = GroupsHost(host.leads)
    clock = ManualClock()
    coordinator = Coordinator(groups, groups.scheduler, lambda: cluster.image, lambda: cluster.current, clock)
    watch = CertificateWatch()
    tls = SimpleNamespace(authorities=lambda: authorities, expires_s=int, accepts_both=False, certificate_watch=watch)
    calls, view = services(
        host,
        cluster,
        store=store,
        coordinator=coordinator,
        clock=clock,
        forwarder=Forwarder(forward),
        rng=Random(number),
        nodes=OtherNodes(
            NodeId(number), lambda: {NodeId(1), NodeId(2), NodeId(3)} - {number}, is_connected=nodes.__contains__
        ),
        security=SecurityStatus(tls=cast(Security, tls)),
    )
    server = ClientServer("127.0.0.1:0", calls, max_message_bytes=MAX_MESSAGE_BYTES)
    port = await server.start()
    # Generous: what is too large must be refused by the node, not here.
    options = (("grpc.max_send_message_length", -1), ("grpc.max_receive_message_length", -1))
    channel = aio.insecure_channel(f"127.0.0.1:{port}", options=options)
    return Node(host, cluster, calls, server, channel, coordinator, groups, clock, port, view, hops)


async def rejection[Response](call: Awaitable[Response]) -> RaftmqError:
    """Return the error that `call` raises. Fail if it succeeds."""
    try:
        answer = await call
    except aio.AioRpcError as error:
        return error_of(error)
    raise AssertionError(f"answered instead of refused: {answer}")


async def open_streams(node: Node, count: int) -> None:
    """Wait until the node has `count` open streams."""
    while node.calls.open_streams != count:
        await node.broker.GetServerInfo(broker_pb2.GetServerInfoRequest())
