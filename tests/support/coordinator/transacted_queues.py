"""A simulated cluster that acknowledges queue messages in transactions."""

from __future__ import annotations

from raftmq.server.observe.metrics import Readings
from raftmq.server.observe.monotonic_counters import MessageOutcomeCounters
from raftmq.server.observe.queue_metrics import collect
from raftmq.v1 import queue_pb2, types_pb2
from tests.support.coordinator.transactions import Cluster
from tests.support.observe.scraping import families

GROUP = "packing"


class Queues(Cluster):
    """A cluster whose queue messages are all in partition 0."""

    def receive(self, wait_s: int = 1) -> list[queue_pb2.QueueMessage]:
        request = queue_pb2.ReceiveRequest(topic="orders", group=GROUP, partition=0, max_messages=100)
        request.max_wait.FromSeconds(wait_s)
        return list(self.call("Queue.Receive", request, queue_pb2.ReceiveResponse).messages)

    def ack(
        self, messages: list[queue_pb2.QueueMessage], transaction: types_pb2.Transaction | None = None
    ) -> list[str]:
        """Acknowledge messages, and return the error reason of each one that failed."""
        tokens = [message.token for message in messages]
        request = queue_pb2.AckRequest(topic="orders", group=GROUP, tokens=tokens, transaction=transaction)
        answer = self.call("Queue.Ack", request, queue_pb2.AckResponse)
        return [failure.error.reason for failure in answer.failures]

    def counts(self) -> tuple[int, int, int, int]:
        """Return the numbers of unseen, ready, leased and done messages."""
        request = queue_pb2.DescribeGroupRequest(topic="orders", group=GROUP, partitions=[0])
        (found,) = self.call("Queue.DescribeGroup", request, queue_pb2.DescribeGroupResponse).partitions
        return found.unseen, found.ready, found.leased, found.done

    def metrics(self) -> tuple[float, float]:
        """Return the number of messages in any state and the total number, from the metrics of partition 0's leader."""
        group = self.image(self.leader()).topics["orders"].partitions[0].group
        readings = Readings()
        collect(readings, self.node_core(self.leader(group)), MessageOutcomeCounters())
        found = {family.name: sum(sample.value for sample in family.samples) for family in families(readings)}
        return found["raftmq_queue_records"], found["raftmq_queue_offsets"]


def values(messages: list[queue_pb2.QueueMessage]) -> list[str]:
    return [message.record.value.decode() for message in messages]
