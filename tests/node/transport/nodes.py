"""Nodes with a real listener and real links, which record what they receive."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any

from grpc import aio

from raftmq.common.ids import BootCount, GroupId, LogIndex, NodeId, ReplicaId, StoreId, Term
from raftmq.common.tls.node_credentials import PLAIN_TEXT, Security
from raftmq.core.raft.messages import AppendEntries, AppendReply
from raftmq.core.raft.types import Entry
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Channel, Frame, GroupMessage, NodeHeartbeat, PeerInfo, SnapshotPart
from raftmq.node.transport.path_dialer import PathDialer
from raftmq.node.transport.peer_stream import KEEPALIVE_METADATA, OFFERS_METADATA
from raftmq.node.transport.send_queue import SendQueueLimits
from raftmq.node.transport.server import PeerServer
from raftmq.node.transport.transport import GrpcTransport
from tests.node.storage.build import sealed

CLUSTER = "cluster-a"
TIMEOUT_S = 30.0
"""Far more than anything here takes: only a test that has failed waits for it."""


def info(node: int, boot: int = 1) -> PeerInfo:
    return PeerInfo(NodeId(node), StoreId(node * 1_000), BootCount(boot))


def replica(node: int) -> ReplicaId:
    return ReplicaId(NodeId(node), StoreId(node * 1_000))


def heartbeat(sequence: int) -> Frame:
    return Frame(heartbeat=NodeHeartbeat(sequence, 0, None))


def reply(match_index: int, source: int = 1, target: int = 2) -> Frame:
    message = AppendReply(replica(source), replica(target), Term(1), LogIndex(match_index))
    return Frame(messages=(GroupMessage(GroupId(1), message),))


def entry(index: int, payload: bytes = b"", term: int = 1) -> Entry:
    made = sealed(index=index, term=term, base_offset=index, inline=b"header", payload=payload)
    return Entry(made.index, made.term, made.kind, made, made.size)


def append(index: int, payload: bytes = b"", source: int = 1, target: int = 2) -> Frame:
    """A frame with one append of one entry."""
    message = AppendEntries(
        replica(source), replica(target), Term(1), LogIndex(index - 1), Term(1), (entry(index, payload),), LogIndex(0)
    )
    return Frame(messages=(GroupMessage(GroupId(1), message),))


def dial_directly(address: str, node: int):
    return partial(PathDialer(CLUSTER, PLAIN_TEXT, lambda _: address).dial, NodeId(node), ())


class Recorder:
    """A receiver that records its calls and wakes the tasks that wait for them."""

    def __init__(self) -> None:
        self.frames: list[tuple[PeerInfo, Frame]] = []
        self.ups: list[tuple[NodeId, Channel]] = []
        self.losses: list[tuple[NodeId, BootCount]] = []
        self.log: list[str] = []
        self._changed = asyncio.Event()

    def on_frame(self, peer: PeerInfo, frame: Frame) -> None:
        self.frames.append((peer, frame))
        self.log.append("frame")
        self._changed.set()

    def on_peer_up(self, node: NodeId, channel: Channel) -> None:
        self.ups.append((node, channel))
        self.log.append(f"up {channel.name}")
        self._changed.set()

    def on_peer_lost(self, node: NodeId, boot: BootCount) -> None:
        self.losses.append((node, boot))
        self.log.append("lost")
        self._changed.set()

    @property
    def appended(self) -> list[int]:
        """Indexes of all entries received, in order of arrival."""
        return [
            item.index
            for _, frame in self.frames
            for message in frame.messages
            if isinstance(message.message, AppendEntries)
            for item in message.message.entries
        ]

    @property
    def beats(self) -> list[int]:
        return [frame.heartbeat.sequence for _, frame in self.frames if frame.heartbeat is not None]

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for something that a call to this receiver makes true."""
        async with asyncio.timeout(TIMEOUT_S):
            while not condition():
                self._changed.clear()
                await self._changed.wait()


async def echo_forward(request: peer_pb2.ForwardRequest) -> peer_pb2.ForwardResponse:
    return peer_pb2.ForwardResponse(response=request.request)


class Node:
    """One node: a listener, links, a recorder. ``stop`` and ``start`` restart it on its port with the next boot."""

    def __init__(
        self,
        node: int,
        cluster_id: str = CLUSTER,
        limits: SendQueueLimits | None = None,
        security: Security = PLAIN_TEXT,
    ) -> None:
        self.id = NodeId(node)
        self.boot = 0
        self.tunnels_max = 128
        self.port = 0
        self.cluster_id = cluster_id
        self.limits = limits
        self.security: Any = security
        self.removed: set[int] = set()
        """Nodes that belong to the cluster no more."""
        self.recorder = Recorder()
        self.snapshot: list[SnapshotPart | Exception] = []
        self.snapshots_asked: list[tuple[GroupId, LogIndex]] = []
        self.server: PeerServer
        self.transport: GrpcTransport

    async def start(self) -> Node:
        self.boot += 1
        self.recorder = Recorder()
        identity = info(self.id, self.boot)
        self.server = PeerServer(
            f"127.0.0.1:{self.port}",
            identity,
            self.cluster_id,
            self.recorder,
            echo_forward,
            self.identify,
            self.send_snapshot,
            security=self.security,
            has_removed=self.removed.__contains__,
        )
        self.port = await self.server.start()
        self.transport = GrpcTransport(
            identity, self.cluster_id, self.recorder, random.Random(self.id), self.limits, self.security
        )
        self.transport.relay_for_peers(self.server, self.tunnels_max)
        return self

    async def stop(self) -> None:
        await self.transport.close()
        await self.server.close()

    async def send_snapshot(self, group: GroupId, from_index: LogIndex) -> AsyncGenerator[SnapshotPart]:
        self.snapshots_asked.append((group, from_index))
        for part in self.snapshot:
            if isinstance(part, Exception):
                raise part
            yield part

    async def identify(self, request: peer_pb2.IdentifyRequest) -> peer_pb2.IdentifyResponse:
        return peer_pb2.IdentifyResponse(
            me=peer_pb2.ReplicaId(node=self.id, store=self.id * 1_000), seed_digest=request.seed_digest
        )


def hello(
    node: int = 1,
    boot: int = 1,
    *,
    to_node: int = 2,
    cluster_id: str = CLUSTER,
    channel: int = 1,
    version: int = 1,
    store: int | None = None,
) -> bytes:
    """Build the first message of a stream. The arguments can make it invalid."""
    message = peer_pb2.Hello(
        cluster_id=cluster_id,
        boot_count=boot,
        to_node=to_node,
        channel=peer_pb2.Channel.ValueType(channel),
        protocol_version=version,
    )
    sender = getattr(message, "from")
    sender.node, sender.store = node, node * 1_000 if store is None else store
    return peer_pb2.Frame(hello=message).SerializeToString()


RawCall = aio.StreamUnaryCall[bytes, bytes]


def open_stream(channel: aio.Channel, metadata: tuple[str, ...] = (KEEPALIVE_METADATA, OFFERS_METADATA)) -> RawCall:
    """Open a stream of raw bytes, to act as a misbehaving peer."""
    call: RawCall = channel.stream_unary("/raftmq.internal.v1.Peer/Send", None, None)(
        None, metadata=[(name, "1") for name in metadata]
    )
    return call
