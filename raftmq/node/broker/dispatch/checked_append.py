"""The form in which a front end hands validated records to a partition that this node leads."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftmq.core.records.batch import CheckedBatch, PlainRecords
from raftmq.node.partition.leader.append import Acks, Done
from raftmq.v1 import broker_pb2

ANY_SIZE = 2**31
"""The size limit with which a front end checks a batch. The broker compares it with the limit of its topic."""


class CheckedAppend(NamedTuple):
    """The equivalent of a Produce request that names its partition. See ``ClientContext.begin_append``."""

    topic: str
    partition: int
    records: CheckedBatch | PlainRecords
    acks: Acks
    timeout_ms: int
    topic_id: int = 0
    """The id that the topic must have, or 0 for any."""

    def for_authorization(self) -> broker_pb2.ProduceRequest:
        """Return a request without records that needs the same permissions."""
        request = broker_pb2.ProduceRequest(topic=self.topic)
        if isinstance(self.records, CheckedBatch):
            request.batch.header.producer_id = self.records.producer_id
        return request


BeginAppend = Callable[[CheckedAppend, Done], bool]
