"""A fake coordinator and a fake queue that take part in transactions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftmq import errors
from raftmq.common import grpc_status, rpc_methods
from raftmq.v1 import groups_pb2, queue_pb2, types_pb2
from tests.client.fake_group import Coordinator
from tests.support.client.cluster import Cluster
from tests.support.client.leases import Partition


class TransactionalCoordinator(Coordinator):
    """A coordinator that applies a transaction's offsets only once the transaction has committed."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self._cluster = cluster
        self._pending: list[tuple[Any, int]] = []
        self.rejection: errors.RaftmqError | None = None
        self.before_commit: Callable[[], object] = lambda: None

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        ends = self._cluster.results(rpc_methods.END_TRANSACTION)
        committed = [end.transaction for end, result in ends if end.commit and not isinstance(result, Exception)]
        for transaction, offset in self._pending:
            if transaction in committed:
                self.committed = max(self.committed, offset)
        if not isinstance(request, groups_pb2.CommitOffsetsRequest) or not request.HasField("transaction"):
            return await super().call_once(method, request, timeout_ms=timeout_ms)
        self.before_commit()
        [one] = request.offsets
        if self.rejection is not None:
            refused = groups_pb2.RefusedOffset(topic=one.topic, error=grpc_status.to_message(self.rejection))
            return groups_pb2.CommitOffsetsResponse(refused=[refused])
        self._pending.append((request.transaction, one.offset))
        return groups_pb2.CommitOffsetsResponse()


class Queue(Partition):
    """A queue partition that also accepts transactional acknowledgements."""

    def __init__(self, messages: int) -> None:
        super().__init__(messages)
        self.reserved: list[bytes] = []
        self.reserved_for: list[types_pb2.Transaction] = []
        self.retried: list[str] = []
        self.expired: set[bytes] = set()

    async def to_partition(self, _topic: str, _partition: int, _select: Any, request: Any, **_: object) -> Any:
        if isinstance(request, queue_pb2.RetryRequest):
            self.retried.append(request.error)
            return queue_pb2.RetryResponse()
        if not isinstance(request, queue_pb2.AckRequest) or not request.HasField("transaction"):
            return await super().to_partition(_topic, _partition, _select, request)
        self.reserved += request.tokens
        self.reserved_for.append(request.transaction)
        late = errors.LeaseExpired("another worker has it")
        return queue_pb2.AckResponse(
            failures=[
                queue_pb2.VerdictFailure(position=position, error=grpc_status.to_message(late))
                for position, token in enumerate(request.tokens)
                if token in self.expired
            ]
        )
