"""A simulated cluster with helpers that begin, fill and end transactions."""

from __future__ import annotations

from typing import Any

from google.protobuf.message import Message

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.topics import TRANSACTIONS_TOPIC, CreateTopic
from raftmq.core.records.batch import partition_for_key
from raftmq.settings import TopicSettings
from raftmq.v1 import broker_pb2, transactions_pb2, types_pb2
from tests.node.controller.nodes import Nodes

SETTLES_S = 3
"""Of virtual time: within it every end is everywhere."""


class Cluster(Nodes):
    """A cluster with one topic of two partitions."""

    def begin(self) -> None:
        leader = self.leader()
        wish = CreateTopic("orders", partitions=2, replication_factor=3, settings=TopicSettings())
        self.do(leader, self.at(leader).create_topic(wish, 20_000))
        for partition in self.image(leader).topics["orders"].partitions:
            self.leader(partition.group)

    def call(self, method: str, request: Message, response: type[Any], node: NodeId | None = None) -> Any:
        dispatcher = self.node_core(self.leader() if node is None else node).dispatcher
        name = f"/raftmq.v1.{method.replace('.', '/')}"
        data = self.do(node or self.leader(), dispatcher.serve(name, request.SerializeToString(), 20_000, ANONYMOUS))
        return response.FromString(data)

    def take_over(self, name: str = "billing", node: NodeId | None = None, **fields: Any) -> types_pb2.Transaction:
        request = transactions_pb2.BeginTransactionRequest(id=name, **fields)
        answer = self.call("Transactions.BeginTransaction", request, transactions_pb2.BeginTransactionResponse, node)
        return types_pb2.Transaction(id=name, producer_id=answer.producer_id, producer_epoch=answer.producer_epoch)

    def produce(self, value: str, transaction: types_pb2.Transaction | None = None, partition: int = 0) -> int:
        records = [types_pb2.Record(value=value.encode())]
        request = broker_pb2.ProduceRequest(
            topic="orders", partition=partition, records=records, transaction=transaction
        )
        return self.call("Broker.Produce", request, broker_pb2.ProduceResponse).receipt.base_offset

    def end(self, transaction: types_pb2.Transaction, *, commit: bool, keep: bool = False) -> types_pb2.Transaction:
        request = transactions_pb2.EndTransactionRequest(transaction=transaction, commit=commit, keep_epoch=keep)
        answer = self.call("Transactions.EndTransaction", request, transactions_pb2.EndTransactionResponse)
        return types_pb2.Transaction(
            id=transaction.id, producer_id=answer.producer_id, producer_epoch=answer.producer_epoch
        )

    def read(self, partition: int = 0, offset: int = 0, **fields: Any) -> list[str]:
        request = broker_pb2.FetchRequest(
            topic="orders", partition=partition, offset=offset, plain_records=True, **fields
        )
        answer = self.call("Broker.Fetch", request, broker_pb2.FetchResponse)
        return [stored.record.value.decode() for stored in answer.records]

    def coordinator(self, name: str = "billing") -> tuple[GroupId, NodeId]:
        """Return the Raft group that coordinates a transactional id, and its leader."""
        partitions = self.image(self.leader()).topics[TRANSACTIONS_TOPIC].partitions
        at = partitions[partition_for_key(name.encode(), len(partitions))].group
        return at, self.leader(at)
