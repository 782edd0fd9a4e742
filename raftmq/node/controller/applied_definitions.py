"""Asks the controller leader to remember entries of the definitions file."""

from __future__ import annotations

from collections.abc import Iterable

from google.protobuf.empty_pb2 import Empty

from raftmq.core.metadata.applied_definitions import record_definitions
from raftmq.internal.v1 import storage_pb2
from raftmq.node.controller.metadata_access import MetadataAccess
from raftmq.node.peer_rpc_registry import PeerMethod

RECORD_DEFINITIONS = PeerMethod("raftmq.controller/RecordDefinitions", storage_pb2.DefinitionsApplied, Empty)
DIGESTS_PER_CALL = 1_000


async def remember_definitions(controller: MetadataAccess, digests: Iterable[str], timeout_ms: int) -> None:
    """Raises the errors of an unavailable controller."""
    new = [digest for digest in digests if digest not in controller.image.applied_definitions]
    for start in range(0, len(new), DIGESTS_PER_CALL):
        request = storage_pb2.DefinitionsApplied(digests=new[start : start + DIGESTS_PER_CALL])
        await controller.call_with_retries(RECORD_DEFINITIONS, request, timeout_ms)


async def handle_record_definitions(
    controller: MetadataAccess, request: storage_pb2.DefinitionsApplied, timeout_ms: int
) -> Empty:
    await controller.decide(lambda image: record_definitions(image.applied_definitions, request.digests), timeout_ms)
    return Empty()
