"""The interface through which the parts that a `Controller` owns read and change the metadata."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from raftmq.common.ids import NodeId, ReplicaId
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.image import MetadataImage
from raftmq.node.controller.proposal_batching import Decide
from raftmq.node.peer_rpc_registry import Payload, PeerMethod


class MetadataAccess(Protocol):
    """``Controller`` implements this protocol, and documents each method."""

    @property
    def image(self) -> MetadataImage: ...
    @property
    def node_id(self) -> NodeId: ...
    @property
    def cluster_id(self) -> str: ...
    def members(self) -> list[ReplicaId]: ...
    def preview(self, decide: Decide) -> MetadataImage: ...
    async def change(self) -> None: ...
    async def catch_up(self, timeout_ms: int) -> bool: ...
    async def decide(self, decide: Decide, timeout_ms: int) -> Sequence[Event]: ...
    async def ask_leader[RequestT: Payload, ResponseT: Payload](
        self, method: PeerMethod[RequestT, ResponseT], request: RequestT, timeout_ms: int
    ) -> ResponseT: ...
    async def call_with_retries[RequestT: Payload, ResponseT: Payload](
        self, method: PeerMethod[RequestT, ResponseT], request: RequestT, timeout_ms: int
    ) -> ResponseT: ...
