"""Allocates producer ids. Each node gets blocks of ids from the controller leader, and hands them out locally."""

from __future__ import annotations

import asyncio

from raftmq.common.ids import NodeId
from raftmq.core.metadata import events, nodes
from raftmq.errors import NotReady
from raftmq.internal.v1 import storage_pb2
from raftmq.node.controller.metadata_access import MetadataAccess
from raftmq.node.controller.producer_id_ranges import id_offset
from raftmq.node.peer_rpc_registry import PeerMethod

ALLOCATE_PRODUCER_IDS = PeerMethod(
    "raftmq.controller/AllocateProducerIds", storage_pb2.ProducerIdsAllocated, storage_pb2.ProducerIdsAllocated
)


class ProducerIds:
    """Allocates producer ids, in blocks from `controller`. No id is allocated twice: what is left of a block when its
    node stops, or replaces the block, is never used."""

    def __init__(self, controller: MetadataAccess) -> None:
        self._controller = controller
        self._block = range(0)
        self._allocation_lock = asyncio.Lock()

    async def allocate(self, count: int, timeout_ms: int) -> int:
        """Allocate `count` consecutive producer ids and return the first. If this node has too few ids in reserve, it
        requests a new block from the controller leader, and raises RaftmqError if that fails.
        """
        assert 0 < count <= nodes.PRODUCER_ID_BLOCK
        async with self._allocation_lock:
            block = self._block
            if len(block) < count:
                block = _ids_in_block(
                    await self._controller.call_with_retries(ALLOCATE_PRODUCER_IDS, self._block_request(), timeout_ms)
                )
            left = block[count:]
            # Keep the larger remainder, so that a few large requests do not use up the ids for many small requests.
            if len(left) > len(self._block) or block is self._block:
                self._block = left
            return id_offset(self._controller.cluster_id) + block[0]

    async def prefetch_block(self, timeout_ms: int) -> None:
        """Prefetch a block of producer ids when a tenth of the current one is left, so that producers can start while
        the controller has no quorum. Raises RaftmqError if the call to the controller leader fails.
        """
        if len(self._block) <= nodes.PRODUCER_ID_BLOCK // 10:
            block = _ids_in_block(
                await self._controller.ask_leader(ALLOCATE_PRODUCER_IDS, self._block_request(), timeout_ms)
            )
            if len(block) > len(self._block):
                self._block = block

    async def handle(
        self, request: storage_pb2.ProducerIdsAllocated, timeout_ms: int
    ) -> storage_pb2.ProducerIdsAllocated:
        """Allocate a block of producer ids to the requesting node. This runs on the controller leader.

        Raises NotReady if that node has not registered yet, and the errors of ``Controller.decide`` if the allocation
        cannot be committed.
        """
        node = NodeId(request.node)
        if node not in self._controller.image.nodes:
            raise NotReady(f"node {node} has not registered yet: try again")
        decided = await self._controller.decide(lambda image: nodes.allocate_producer_ids(image, node), timeout_ms)
        (block,) = decided
        assert isinstance(block, events.ProducerIdsAllocated)
        return storage_pb2.ProducerIdsAllocated(node=node, first=block.first, count=block.count)

    def _block_request(self) -> storage_pb2.ProducerIdsAllocated:
        return storage_pb2.ProducerIdsAllocated(node=self._controller.node_id)


def _ids_in_block(block: storage_pb2.ProducerIdsAllocated) -> range:
    return range(block.first, block.first + block.count)
