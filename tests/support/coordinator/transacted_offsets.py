"""A simulated cluster that commits consumer group offsets in transactions."""

from __future__ import annotations

from raftmq.v1 import groups_pb2, types_pb2
from tests.support.coordinator.transactions import Cluster

GROUP = "readers"


class Groups(Cluster):
    def commit(self, offset: int, transaction: types_pb2.Transaction | None = None) -> None:
        request = groups_pb2.CommitOffsetsRequest(group=GROUP, transaction=transaction)
        request.offsets.add(topic="orders", partition=0, offset=offset)
        self.call("Groups.CommitOffsets", request, groups_pb2.CommitOffsetsResponse)

    def committed(self, *, despite: bool = False) -> list[int]:
        request = groups_pb2.FetchOffsetsRequest(group=GROUP, despite_transactions=despite)
        answer = self.call("Groups.FetchOffsets", request, groups_pb2.FetchOffsetsResponse)
        return [one.offset for one in answer.offsets]
