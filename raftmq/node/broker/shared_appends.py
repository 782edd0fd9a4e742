"""Joins the appends of requests that arrive together into one Produce, and one log entry, for each partition.

Each request becomes a part of that Produce, and gets the result that it would have got alone. If the Produce is
rejected for good, which one part may have caused, every part is sent again alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from raftmq.core.metadata.feature_gates import BATCH_PARTS
from raftmq.core.records.batch import HEADER_BYTES, partition_for_key
from raftmq.core.records.batch_parts import PART_BYTES
from raftmq.errors import Outcome, RaftmqError
from raftmq.node.broker.deduplication import former_partition_counts
from raftmq.node.broker.metadata_view import MetadataView, positions_by_partition
from raftmq.node.broker.publish import topic_result
from raftmq.v1 import broker_pb2, exchanges_pb2, types_pb2

Result = broker_pb2.ProduceResponse | Exception
Produce = Callable[[broker_pb2.ProduceRequest], Awaitable[Result]]


class SharedAppend:
    """The parts for one partition, or a single part for a topic. After `run`, it has a result for each."""

    def __init__(self, request: broker_pb2.ProduceRequest, room_bytes: int = 0) -> None:
        self.room_bytes = room_bytes
        """How much the parts may still grow."""
        self.size = 0
        self.owners: list[int] = []
        """The position in the call of the request that each part belongs to."""
        self._request = request
        self._parts: list[broker_pb2.ProducePart] = []
        self._separate_results: list[Result] = []
        self._response = broker_pb2.ProduceResponse()
        self._places: list[types_pb2.RecordPlace] = []
        self._template = exchanges_pb2.TopicResult()
        """The result of a new part. Setting two fields of its receipt and copying it is much faster than building one.
        """
        self._template_receipt = types_pb2.Receipt()

    def add(self, owner: int, part: broker_pb2.ProducePart, size: int) -> int:
        """Add a part, and return its index."""
        self.size += size
        self.owners.append(owner)
        self._parts.append(part)
        return len(self._parts) - 1

    async def run(self, produce: Produce) -> None:
        if len(self._parts) > 1:
            request = broker_pb2.ProduceRequest(parts=self._parts)
            request.MergeFrom(self._request)
            result = await produce(request)
            if not isinstance(result, Exception):
                self._keep_response(result)
                return
            if not isinstance(result, RaftmqError) or result.retriable or result.outcome is not Outcome.NOT_APPLIED:
                self._separate_results = [result] * len(self._parts)
                return
        self._separate_results = await asyncio.gather(*(produce(self._request_for(part)) for part in self._parts))

    def _request_for(self, part: broker_pb2.ProducePart) -> broker_pb2.ProduceRequest:
        request = broker_pb2.ProduceRequest(message_id=part.message_id, records=part.record_set.records)
        request.MergeFrom(self._request)
        return request

    def _keep_response(self, response: broker_pb2.ProduceResponse) -> None:
        self._places = response.receipt.places[:]
        self._response.CopyFrom(response)
        self._response.receipt.ClearField("places")
        self._template = topic_result(self._request.topic, self._response)
        self._template_receipt = self._template.partitions[0].receipt

    def result(self, index: int) -> Result:
        """Return what Produce would have returned or raised for a part."""
        if self._separate_results:
            return self._separate_results[index]
        response = broker_pb2.ProduceResponse()
        response.CopyFrom(self._response)
        place, receipt = self._places[index], response.receipt
        receipt.base_offset, receipt.count = place.offset, len(self._parts[index].record_set.records)
        if place.duplicate:
            receipt.duplicate, receipt.queue_us, receipt.append_time_ms = True, 0, place.append_time_ms
            receipt.leader_epoch, receipt.log_index = place.leader_epoch, place.log_index
        return response

    def add_topic_result(self, response: exchanges_pb2.PublishResponse, index: int, count: int) -> bool:
        """Add the result of a part of `count` records to `response`, and return whether it is an error."""
        if self._separate_results or (place := self._places[index]).duplicate:
            result = topic_result(self._request.topic, self.result(index))
            response.results.append(result)
            return result.HasField("error")
        self._template_receipt.base_offset, self._template_receipt.count = place.offset, count
        response.results.append(self._template)
        return False


class SharedAppends:
    """Assigns the parts of one call to appends. `now_ms` is the wall-clock time."""

    def __init__(self, view: MetadataView, now_ms: int) -> None:
        self.appends: list[SharedAppend] = []
        self._view = view
        self._now_ms = now_ms
        self._topics: dict[str, tuple[int, int]] = {}
        self._filling: dict[tuple[str, int, int], SharedAppend] = {}

    def append_for(
        self,
        topic: str,
        part: broker_pb2.ProducePart,
        size: int,
        acks: types_pb2.Acks.ValueType,
        partition: int | None = None,
    ) -> SharedAppend:
        """Return the append to which the caller must add `part`, which has at most `size` bytes."""
        if (known := self._topics.get(topic)) is None:
            known = self._topics[topic] = self._look_up(topic)
        count, room_bytes = known
        if count and partition is None:
            partition = 0 if count == 1 else _only_partition(part, count)
        if not count or partition is None:
            return self._begin(broker_pb2.ProduceRequest(topic=topic, partition=partition, acks=acks))
        append = self._filling.get((topic, partition, acks))
        if append is None or size + PART_BYTES > append.room_bytes:
            request = broker_pb2.ProduceRequest(topic=topic, partition=partition, acks=acks)
            append = self._filling[topic, partition, acks] = self._begin(request, room_bytes)
        append.room_bytes -= size + PART_BYTES
        return append

    def _begin(self, request: broker_pb2.ProduceRequest, room_bytes: int = 0) -> SharedAppend:
        self.appends.append(SharedAppend(request, room_bytes))
        return self.appends[-1]

    def _look_up(self, name: str) -> tuple[int, int]:
        """Return a topic's partition count and the room in an entry, or zeros if each part needs its own Produce."""
        try:
            topic = self._view.topic(name)
            limits = self._view.append_limits(topic)
        except RaftmqError:
            return 0, 0  # Produce waits for the metadata, or reports the error
        is_supported = self._view.image.cluster_version >= BATCH_PARTS
        if not is_supported or limits.is_bounded or former_partition_counts(topic, self._now_ms):
            return 0, 0
        return len(topic.partitions), limits.max_batch_bytes - HEADER_BYTES


def _only_partition(part: broker_pb2.ProducePart, count: int) -> int | None:
    """Return the partition to which Produce sends all the records of `part`, or None if it would split them."""
    by_key = positions_by_partition(part.record_set.records, count)
    first, *others = by_key or [partition_for_key(part.message_id.encode(), count)]
    return None if others else first
