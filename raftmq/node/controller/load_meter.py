"""Measures the size and traffic of the replicas on each node, and collects the results on the controller leader."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial

import structlog
from google.protobuf.empty_pb2 import Empty

from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.balance import Measurements
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import RaftmqError
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Clock, DiskSpaceLevel, Forward
from raftmq.node.partition.leader.append import Traffic
from raftmq.node.peer_rpc_registry import PeerMethod
from raftmq.node.replica.local_replicas import LocalReplicas

_log = structlog.get_logger(__name__)

MEASURE_NODE = PeerMethod("raftmq.controller/MeasureNode", Empty, peer_pb2.MeasureNodeResponse)
ASK_WITHIN_MS = 2_000
UPTIME_LEAST_S = 600
"""Traffic is averaged over the uptime of the process, but over at least this long, because a shorter average is
unreliable."""


class LoadMeter:
    """Reports this node's load, and collects that of all nodes.

    `free_bytes` returns the free space on this node's disk, or 0 if it is not known yet.
    """

    def __init__(
        self, replicas: LocalReplicas, traffic: Traffic, forward: Forward, clock: Clock, free_bytes: Callable[[], int]
    ) -> None:
        self._replicas = replicas
        self._traffic = traffic
        self._forward = forward
        self._clock = clock
        self._free_bytes = free_bytes
        self._began = clock.tick()
        self.peer_methods = MEASURE_NODE.handled_by(self.handle)

    async def handle(self, _request: Empty, _timeout_ms: int) -> peer_pb2.MeasureNodeResponse:
        """Report the free disk space, and the size and traffic of each local replica."""
        traffic = self._traffic
        uptime_s = (self._clock.tick() - self._began) // 1000
        answer = peer_pb2.MeasureNodeResponse(free_bytes=self._free_bytes())
        for group_id, replica in sorted(self._replicas.groups.items()):
            moved = sum(flows[group_id].bytes for flows in (traffic.produced, traffic.fetched) if group_id in flows)
            per_s = moved // max(uptime_s, UPTIME_LEAST_S)
            answer.replicas.add(group=group_id, size=replica.stored_bytes, traffic_bytes_per_s=per_s)
        return answer

    async def measure_all_nodes(self, image: MetadataImage) -> Measurements:
        """Collect the measurements of all live nodes, except those that do not respond."""
        live = [number for number, node in sorted(image.nodes.items()) if not node.fenced]
        answers = dict(zip(live, await asyncio.gather(*map(self._measure_node, live)), strict=True))
        size = dict[GroupId, int]()
        traffic = Counter[GroupId]()
        for answer in answers.values():
            for replica in answer.replicas:
                group = GroupId(replica.group)
                size[group] = max(size.get(group, 0), replica.size)
                traffic[group] += replica.traffic_bytes_per_s
        free = {node: answer.free_bytes for node, answer in answers.items()}
        short = [node for node in live if self._replicas.disk_level_of(node) is not DiskSpaceLevel.AMPLE]
        return Measurements(size, traffic, free, short)

    async def _measure_node(self, node: NodeId) -> peer_pb2.MeasureNodeResponse:
        if node == self._replicas.me.node:
            return await self.handle(Empty(), ASK_WITHIN_MS)
        try:
            return await MEASURE_NODE.call(partial(self._forward, node), Empty(), ASK_WITHIN_MS)
        except RaftmqError as error:
            _log.info("a node was not measured", node=node, reason=error.reason, detail=error.message)
            return peer_pb2.MeasureNodeResponse()
